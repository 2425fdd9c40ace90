"""Serves the connections in rounds, so that commands which arrive together share their calls to the service.

A *round* has the connections with one token that became ready in one iteration of the event loop. It checks the token
once, so a revocation also applies to open connections. Then it takes a *batch* from each connection: the next commands
on keys, as many as can go together.

* All batches of reads share one call to the cache. A batch with a miss goes on alone, so no hit waits for the store.
* Every other batch is one transaction. The short transactions share calls of `transact_many`.

A connection without a batch, for example because its next command is `KEYS`, gets a task of its own.

Most clients send one `GET` and wait for its reply, or send a pipeline of `GET`s. Both are a *run* of `GET`s. If the
cache has all its keys, a run needs no `CommandCall` and no `KeyOperation`, which saves most of its CPU time. After a
refusal or a miss, or if the values are too large, the run becomes ordinary calls, so it needs no rules of its own.
"""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Sequence
from contextvars import Context
from functools import partial
from typing import Final

import msgspec

from kvcore.plugin import Grant, KvcoreError
from kvcore_resp.connection import Connection
from kvcore_resp.memory import SMALL_BYTES, ScriptLoan
from kvcore_resp.operations import KeyOperation
from kvcore_resp.outage import is_outage
from kvcore_resp.replies import Reply, reply_bytes
from kvcore_resp.session import NO_TOKEN
from kvcore_resp.storage import CommandTransaction, ReadEntries, RespCaller, Storage

logger = logging.getLogger(__name__)

_MAX_BATCH_CALLS: Final = 256
_MAX_ROUND_CALLS: Final = 2048
"""The connections of a round share this many commands, so that long pipelines do not hold the event loop."""
_MAX_PARSING_S: Final = 0.02
"""After this time, connections with a backlog go to the next round. The others must not wait behind them."""
_MAX_ROUND_REPLY_BYTES: Final = 16 << 20
"""After a round has sent this much, it postpones large replies. The memory budget does not limit a round, because
the kernel takes megabytes for each connection. Copying them for a thousand connections holds the loop for seconds."""
_MAX_SHARED_TRANSACTIONS: Final = 128
"""A call to the service keeps the values and replies of all its transactions until the last transaction has ended, and
the memory budget never refuses `SMALL_BYTES` for each. Several calls still share their commits."""
_FEW_KEYS: Final = 10
"""A transaction with more keys waits for its turn, like a batch over HTTP."""


class _Batch(msgspec.Struct):
    connection: Connection
    operations: list[KeyOperation]


class Scheduler:
    """Collects connections into rounds.

    Attributes:
        tasks: All work in progress.
    """

    def __init__(self, storage: Storage) -> None:
        self.storage = storage
        self.tasks: set[asyncio.Task[None]] = set()
        self._loop = asyncio.get_running_loop()
        self._waiting: dict[str, list[Connection]] = {}  # by token
        self._turn = asyncio.Lock()

    def schedule(self, connection: Connection) -> None:
        """Add a connection to the next round of its token."""
        token = connection.session.state.token
        connections = self._waiting.get(token)
        if connections is None:
            connections = self._waiting[token] = []
            self.start(partial(self._serve_round, token), connections)
        connections.append(connection)

    def start(self, work: Callable[[], Awaitable[None]], connections: Sequence[Connection]) -> asyncio.Task[None]:
        """Run work in a new task. If it has a bug, close its connections, because they would wait for ever."""

        async def run() -> None:
            try:
                await work()
            except Exception:  # nobody awaits this task, so nothing else would see the error
                logger.exception("serving Redis clients failed, so their connections are closed")
                for connection in connections:
                    connection.abort("bug")
                    connection.proceed()
            finally:
                self.tasks.discard(task)  # a callback would need another iteration of the event loop

        task = self._loop.create_task(run(), context=Context())  # the current context may belong to another client
        self.tasks.add(task)
        return task

    async def postpone(self, connection: Connection) -> None:
        """Move a connection to a later round, which checks its token again. Postponed connections return one by one."""
        async with self._turn:
            await asyncio.sleep(0)
        connection.proceed()

    async def _serve_round(self, token: str) -> None:
        connections = self._waiting.pop(token)
        gateway = self.storage.gateway
        try:
            grant = await gateway.authenticate(token) if token or not gateway.needs_token else None
        except KvcoreError as error:
            # Refusing only the next command is not safe, because that could be the `SELECT` or `MULTI` of a pipeline.
            for connection in connections:
                connection.close("auth-outage", error.with_outcome("not-applied"))
                connection.proceed()
            return

        if token and grant is None:
            for connection in connections:
                connection.revoke(may_reply=True)
                connection.proceed()
        else:
            await _Round(self, grant or NO_TOKEN).serve(connections)


class _Round:
    def __init__(self, scheduler: Scheduler, grant: Grant) -> None:
        self._scheduler = scheduler
        self._storage = scheduler.storage
        self._grant = grant
        self._started_at = time.monotonic()
        self._sent_bytes = 0
        self._runs: list[tuple[Connection, list[bytes]]] = []  # with the keys as the client names them
        self._run_keys: list[str] = []  # the keys of all runs, as kvcore names them
        self._reads: list[_Batch] = []
        self._transactions: list[_Batch] = []

    async def serve(self, connections: Sequence[Connection]) -> None:
        """Serve the next commands of each connection, and then call its `proceed` once."""
        max_calls = min(_MAX_BATCH_CALLS, 1 + _MAX_ROUND_CALLS // len(connections))
        deadline_at = self._started_at + _MAX_PARSING_S
        is_late = False
        for connection in connections:
            if (is_late and connection.has_backlog) or connection.is_closing:
                connection.proceed()
            elif self._grant is not NO_TOKEN and (names := connection.take_gets(max_calls)):
                self._add_run(connection, names)
            else:
                connection.read_calls(self._grant, max_calls)
                self._dispatch(connection)
                is_late = time.monotonic() > deadline_at

        while self._transactions:
            batches = self._transactions[:_MAX_SHARED_TRANSACTIONS]
            del self._transactions[:_MAX_SHARED_TRANSACTIONS]
            self._scheduler.start(partial(self._transact_together, batches), [batch.connection for batch in batches])
        if self._reads:
            self._scheduler.start(self._read_together, [batch.connection for batch in self._reads])
        if self._runs:
            await self._get_together()

    def _dispatch(self, connection: Connection) -> None:
        if not connection.calls or connection.is_closing:
            if connection.needs_memory:
                self._start_alone(partial(self._wait_for_memory, connection), connection)
            else:
                connection.proceed()
            return

        operations, has_writes = connection.session.admit_batch(connection.calls, self._grant)
        batch = _Batch(connection, operations)
        if not operations:
            self._start_alone(partial(self._execute, connection), connection)
        elif not has_writes:
            self._reads.append(batch)
        elif (
            sum(len(operation.keys) for operation in operations) <= _FEW_KEYS
            and not connection.requester.has_slow_scripts
        ):
            self._transactions.append(batch)
        else:
            self._start_batch(
                batch, partial(self._storage.transact, CommandTransaction(operations, self._storage.max_reply_bytes))
            )

    def _start_alone(self, work: Callable[[], Awaitable[None]], connection: Connection) -> None:
        """Run work for a single connection, which cancels the work if it is lost."""

        def end(task: asyncio.Task[None]) -> None:
            if task.cancelled():  # perhaps before it began
                self._scheduler.tasks.discard(task)
                self._storage.gateway.count_traffic(self._grant, 1)
                connection.proceed()

        connection.task = self._scheduler.start(work, [connection])
        connection.task.add_done_callback(end)

    def _add_run(self, connection: Connection, names: list[bytes]) -> None:
        session = connection.session
        keys = self._run_keys
        start = len(keys)
        try:
            for name in names:
                key = session.state.database.prefix + name.decode()
                self._storage.gateway.check_rate(self._grant, session.address)
                self._grant.check("read", key)
                keys.append(key)
        except KvcoreError as error:
            admitted_count = len(keys) - start
            del keys[start:]
            connection.keep_gets(names, admitted_count)
            refused = connection.calls[admitted_count]
            refused.refusal = error.with_traceback(None)
            refused.runs_alone = True
            self._dispatch(connection)
        else:
            self._runs.append((connection, names))

    async def _get_together(self) -> None:
        runs, self._runs = self._runs, []
        keys, self._run_keys = self._run_keys, []
        hits = await self._storage.service.read_cached(keys)

        now = time.monotonic()
        served: dict[str, int] = {}  # the number of `GET`s by address
        end = 0
        for connection, names in runs:
            index, end = end, end + len(names)
            values = []
            size_bytes = 0
            while index < end and (hit := hits[index]) is not None:
                value = None if hit.entry is None else hit.entry.value
                values.append(value)
                size_bytes += len(value) if value else 0
                index += 1

            is_cached = index == end
            if is_cached and (size_bytes <= SMALL_BYTES or self._fits(size_bytes)):
                self._sent_bytes += size_bytes
                address = connection.session.address
                served[address] = served.get(address, 0) + len(names)
                connection.reply_to_gets(values, now)
                connection.proceed()
                continue

            connection.keep_gets(names, admitted_count=len(names))
            if connection.is_closing:
                connection.proceed()
            elif is_cached and self._is_full:
                self._start_alone(partial(self._scheduler.postpone, connection), connection)
            else:
                self._read_alone(connection)

        for address, count in served.items():
            self._storage.gateway.count_request("read", self._grant, address, now - self._started_at, None, count=count)

    def _read_alone(self, connection: Connection) -> None:
        """Serve the next reads of a connection in a task of its own, which may wait for the store or for memory."""
        operations, _ = connection.session.admit_batch(connection.calls, self._grant)
        if operations:
            self._start_batch(_Batch(connection, operations), partial(self._storage.read, operations))
        else:
            self._start_alone(partial(self._execute, connection), connection)

    async def _read_together(self) -> None:
        batches, self._reads = self._reads, []  # a slow batch must not keep the others in memory
        keys = [key for batch in batches for operation in batch.operations for key in operation.keys]
        hits = await self._storage.service.read_cached(keys)
        entries = {key: hit.entry for key, hit in zip(keys, hits, strict=True) if hit is not None}
        missed = set(keys).difference(entries)
        draft = ReadEntries(entries)

        for batch in batches:
            is_cached = not missed or all(missed.isdisjoint(operation.keys) for operation in batch.operations)
            if is_cached:
                replies = [operation.apply(draft) for operation in batch.operations]
                if self._fits(reply_bytes(replies)):
                    self._finish(batch.connection, replies)
                    continue
                if self._is_full:
                    self._start_alone(partial(self._scheduler.postpone, batch.connection), batch.connection)
                    continue
            self._start_batch(batch, partial(self._storage.read, batch.operations))

    @property
    def _is_full(self) -> bool:
        return self._sent_bytes > _MAX_ROUND_REPLY_BYTES

    def _fits(self, size_bytes: int) -> bool:
        """Return True if a reply can be sent now. It needs room in the memory budget, in case it stays unread."""
        if size_bytes <= SMALL_BYTES:
            return True
        if size_bytes > self._storage.max_reply_bytes or self._is_full:
            return False
        return self._storage.gateway.new_claim().fits(size_bytes)

    async def _transact_together(self, batches: Sequence[_Batch]) -> None:
        transactions = [CommandTransaction(batch.operations, self._storage.max_reply_bytes) for batch in batches]
        requests = [
            transaction.build_request(self._grant, batch.connection.requester)
            for batch, transaction in zip(batches, transactions, strict=True)
        ]
        with self._storage.gateway.serving(None), ScriptLoan(self._storage.script_pool) as loan:
            for transaction in transactions:
                transaction.loan = loan
            results = await self._storage.service.transact_many(requests)

        for batch, transaction, result in zip(batches, transactions, results, strict=True):
            if isinstance(result, KvcoreError):
                transaction.replies = []  # nothing would count them during a pause
                self._start_batch(batch, partial(self._storage.transact, transaction, failure=result))
            else:
                self._finish(batch.connection, transaction.replies)

    def _start_batch(self, batch: _Batch, serve: Callable[[RespCaller], Awaitable[list[Reply]]]) -> None:
        """Serve a batch in a task of its own."""

        async def work() -> None:
            requester = batch.connection.requester
            try:
                with self._storage.gateway.serving(requester) as claim:
                    replies = await serve(RespCaller(self._grant, claim, requester))
            except KvcoreError as error:
                self._fail(batch, error.with_traceback(None))
            else:
                self._finish(batch.connection, replies)

        self._start_alone(work, batch.connection)

    async def _execute(self, connection: Connection) -> None:
        """Run the next command. If it begins a transaction, also run the commands up to `EXEC` that have arrived."""
        if connection.calls[0].runs_alone and self._is_full:  # its batch may have failed because of large replies
            await self._scheduler.postpone(connection)
            return

        replies = []
        with self._storage.gateway.serving(connection.requester) as claim:
            state = connection.session.state
            caller = RespCaller(self._grant, claim, connection.requester)
            for call in connection.calls:
                replies.append(await connection.session.execute(call, caller))
                if not state.multi.is_open or state.has_quit:
                    break
        self._finish(connection, replies)

    async def _wait_for_memory(self, connection: Connection) -> None:
        await connection.wait_for_memory()
        connection.proceed()

    def _fail(self, batch: _Batch, error: KvcoreError) -> None:
        """Give each command of a batch the error of an outage. After another error, let the commands run one by one.

        For example, the values of a batch may be too large together, or only one of them may be damaged.
        """
        count = len(batch.operations)
        if count == 1 or is_outage(error) or error.outcome == "unknown":
            self._finish(batch.connection, [error] * count)
            return

        for call in batch.connection.calls[:count]:
            call.runs_alone = True
        batch.connection.proceed()

    def _finish(self, connection: Connection, replies: Sequence[Reply]) -> None:
        self._sent_bytes += connection.reply(replies, self._grant, self._started_at)
        connection.proceed()
