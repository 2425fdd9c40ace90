"""Runs operations through the service: on entries that were read, or in a transaction.

Every write is a transaction, even a plain `SET`. `Service.write` would be faster, but it counts a write as stored if a
concurrent `DEL` has a higher version. That `DEL` may have replied that the key did not exist, and then no client would
ever see the `SET`.
"""

import asyncio
import sys
from collections.abc import Mapping, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext
from functools import partial
from typing import Final

import msgspec

from kvcore.plugin import (
    ZERO,
    Claim,
    Draft,
    Entry,
    Gateway,
    Get,
    Grant,
    KvcoreError,
    RefusedByPluginError,
    RequestError,
    ResponseTooLargeError,
    Service,
    TransactionRequest,
    ValueTooLargeError,
    Version,
    Write,
    detect_media_type,
    unwrap,
)
from kvcore_resp.allowance import MAX_S, QUICK_S, Allowance, ScriptTimeoutError
from kvcore_resp.memory import ENTRY_BYTES, SMALL_BYTES, ScriptLoan, ScriptPool
from kvcore_resp.operations import Database, KeyOperation, now_ms
from kvcore_resp.outage import Outage, PausingRequester, is_outage
from kvcore_resp.replies import CommandError, Reply, repeated_bytes, reply_bytes
from kvcore_resp.watches import Watched, has_changed, read_state
lazy from kvcore.plugin import Settings

_OWN_PREFIX: Final = "kvcore/resp/"
_OWN_CALLER: Final = "plugin:resp"
_NO_KEY: Final = _OWN_PREFIX + "none"
"""Stands in for the keys of a script that has none, so that the script takes turns in the commits like any other."""
_OVERFLOW_TURNS: Final = 256
"""This many transactions can run at once after they have found `ScriptPool` full. Together they hold at most 16 MiB."""

type _ReadResults = dict[str, Entry | KvcoreError | None]


class RespRequester(PausingRequester, eq=False, gc=False):
    """The client of a connection. `has_slow_scripts` says whether its last script was slow: see `allowance`."""

    has_slow_scripts: bool = False


class RespCaller(msgspec.Struct, frozen=True):
    """Whom a task serves: what the token allows, the claim that counts the memory, and the client."""

    grant: Grant
    claim: Claim
    requester: RespRequester


class WatchError(RequestError):
    """A watched key has changed."""


class _SlowScriptError(RequestError):
    """A script has used up its first allowance of time, so its transaction must start again as slow."""


class _FullPoolError(RequestError):
    """The replies of scripts do not fit into `ScriptPool`, so their transaction must start again in its turn."""


class _UnclaimedMemoryError(RequestError):
    """The service has not counted the replies of a transaction, because they repeat values or come from scripts."""

    def __init__(self, size_bytes: int) -> None:
        super().__init__("the replies need more memory")
        self.size_bytes = size_bytes


class ReadEntries:
    """A `Draft` for the operations that only read."""

    def __init__(self, entries: Mapping[str, Entry | None]) -> None:
        self.now_ms = now_ms()
        self.purge_horizon = ZERO
        self._entries = entries

    def get(self, key: str) -> Entry | None:
        """Return the entry of a key, or None if the key does not exist."""
        return self._entries[key]

    def exists(self, key: str) -> bool:
        """Return True if a key exists."""
        return self._entries[key] is not None

    def version(self, key: str) -> Version:
        """Refuse, because only a transaction knows the version of a missing key."""
        raise NotImplementedError

    def write(self, *writes: Write) -> None:
        """Refuse, because a command that writes runs in a transaction."""
        raise NotImplementedError


class _ObservedDraft:
    """A `Draft` that notes whether anything was written. For example, a `SET` with `NX` may write nothing."""

    def __init__(self, draft: Draft) -> None:
        self.now_ms = draft.now_ms
        self.purge_horizon = draft.purge_horizon
        self.has_written = False
        self._draft = draft

    def get(self, key: str) -> Entry | None:
        return self._draft.get(key)

    def exists(self, key: str) -> bool:
        return self._draft.exists(key)

    def version(self, key: str) -> Version:
        return self._draft.version(key)

    def write(self, *writes: Write) -> None:
        self._draft.write(*writes)
        self.has_written |= bool(writes)


class CommandTransaction:
    """Operations that run in order, and are stored together. An error of Redis fails only its own operation.

    A batch of a pipeline has no `watched`. If a later operation of such a batch reaches a limit of kvcore, the
    transaction ends before it, and that operation begins the next batch. In all other cases, a limit fails the whole
    transaction. So do `watched` keys that have changed, and replies that would exceed `max_bytes`.

    Attributes:
        replies: The replies of the operations that have run, once the service has run the request without an error.
        claimed_bytes: The memory for replies that the service does not count. If they exceed it by more than
            `SMALL_BYTES`, nothing is written.
        loan: Counts what scripts hold beyond `claimed_bytes`. None: the transaction has a turn, which limits that.
        has_overflowed: Its scripts have found `ScriptPool` full.
        is_slow: Its scripts wait for their turn, and then get their full time: see `allowance`.
        may_write: False if the operations only read.
        has_written: Whether the operations have written anything, once `replies` is set.
        size_bytes: The size of the commands. It stays 0 for a pipeline, which has only short commands.
    """

    _grant: Grant
    _requester: RespRequester

    def __init__(
        self,
        operations: Sequence[KeyOperation],
        max_bytes: int,
        watched: Mapping[str, Watched] | None = None,
        size_bytes: int = 0,
    ) -> None:
        self.replies: list[Reply] = []
        self.claimed_bytes = 0
        self.loan: ScriptLoan | None = None
        self.has_overflowed = False
        self.is_slow = False
        self.may_write = True
        self.has_written = False
        self.size_bytes = size_bytes
        self._operations = operations
        self._max_bytes = max_bytes
        self._is_pipeline = watched is None
        self._watched = watched or {}

    def build_request(self, grant: Grant, requester: RespRequester) -> TransactionRequest:
        """Return the request for the service."""
        self._grant = grant
        self._requester = requester
        keys = {key for operation in self._operations for key in operation.keys}.union(self._watched)
        if (not keys or requester.has_slow_scripts) and any(item.script is not None for item in self._operations):
            self.is_slow |= requester.has_slow_scripts
            self.may_write &= bool(keys)
            keys = keys or {_NO_KEY}

        value_keys = {key for operation in self._operations for key in operation.value_keys}
        gets = [Get(key, key in value_keys) for key in keys]
        return TransactionRequest(
            gets, caller=grant.name, requester=requester, compute=self.compute, computed_bytes=self.size_bytes
        )

    def adjust(self, error: KvcoreError) -> KvcoreError:
        """Return the error of the request. The service cannot know that a request in a lost commit has only read."""
        return error if self.may_write else error.with_outcome("not-applied")

    def compute(self, draft: Draft) -> None:
        """Run the operations. See `TransactionRequest.compute`."""
        for key, watched in self._watched.items():
            if has_changed(draft, key, watched):
                raise WatchError

        allowance = Allowance(self._grant, MAX_S if self.is_slow else QUICK_S)
        observed = _ObservedDraft(draft)
        try:
            replies = self._apply(observed, allowance)
        except ScriptTimeoutError:
            if self.is_slow:
                raise
            raise _SlowScriptError from None
        finally:
            if allowance.longest_s:
                self._requester.has_slow_scripts = allowance.longest_s >= QUICK_S

        self._count_memory(replies, allowance.size_bytes + allowance.error_bytes)
        self.replies = replies
        self.has_written = observed.has_written

    def _count_memory(self, replies: list[Reply], script_bytes: int) -> None:
        """Raise `RequestError` unless the replies may stay in memory until the commit has ended."""
        size_bytes = reply_bytes(replies)
        _check_reply_size(size_bytes, self._max_bytes)

        spare_bytes = SMALL_BYTES + self.claimed_bytes
        uncounted_bytes = script_bytes + (repeated_bytes(replies) if size_bytes > spare_bytes else 0)
        if uncounted_bytes > spare_bytes:
            raise _UnclaimedMemoryError(max(size_bytes, uncounted_bytes))

        if script_bytes and self.loan is not None:
            is_taken = self.loan.take(script_bytes - self.claimed_bytes)
            if not is_taken:
                raise _FullPoolError

    def _apply(self, draft: Draft, allowance: Allowance) -> list[Reply]:
        replies: list[Reply] = []
        for operation in self._operations:
            is_script = operation.script is not None
            try:
                replies.append(operation.apply(draft, allowance) if is_script else self._run(operation, draft))
            except (CommandError, RefusedByPluginError) as error:
                replies.append(error.with_traceback(None))  # a traceback would keep all values in a reference cycle
                if is_script:  # an error of the compiler can quote the whole source
                    allowance.error_bytes += sys.getsizeof(str(error))
            except RequestError:
                if self._is_pipeline and replies:
                    break
                raise
        return replies

    def _run(self, operation: KeyOperation, draft: Draft) -> Reply:
        try:
            return operation.apply(draft)
        except (RefusedByPluginError, ValueTooLargeError) as error:
            # `EXPIRE` writes the stored value again, so the reason can quote that value or give its size.
            if operation.hides_values and "read" not in self._grant.scopes:
                raise error.with_message(
                    "this change of the expiry is refused: a token with the scope read gets the reason"
                ) from None
            raise


class Storage:
    """The service of the node, with its limits. The methods wait during a short outage, and raise the service's errors.

    Attributes:
        max_keys: The keys of one transaction.
        max_command_bytes: The size of a command, or of all commands in a `MULTI`.
        max_reply_bytes: The size of the values in one reply.
    """

    def __init__(
        self, service: Service, gateway: Gateway, settings: Settings, prefix: str, outage_wait_s: float | None
    ) -> None:
        limits = settings.limits
        self.service = service
        self.gateway = gateway
        self.outage = Outage(outage_wait_s)
        self.script_pool = ScriptPool()
        self.history = settings.history
        self.max_keys = limits.batch_operations
        self.max_command_bytes = max(limits.batch_bytes, limits.max_value_bytes + limits.max_key_bytes + 1024)
        self.max_reply_bytes = max(limits.page_bytes, limits.max_value_bytes)
        self._prefix = prefix
        self._token_outage = Outage(outage_wait_s)  # apart, so that a client without a token cannot use up the pause
        self._slow_turn = asyncio.Lock()
        self._overflow_turn = asyncio.Semaphore(_OVERFLOW_TURNS)

    def database(self, number: int) -> Database:
        """Return a database by its number."""
        return Database(number, f"{self._prefix}{number}/", self.gateway.check_entry)

    async def authenticate(self, token: str, requester: RespRequester) -> Grant | None:
        """Return what a token allows. A node that has started during an outage does not know the stored tokens yet."""
        return await self._token_outage.repeat(partial(self.gateway.authenticate, token), requester)

    def stop_waiting(self) -> None:
        """Let all commands fail at once during an outage, because the node stops."""
        self.outage.wait_s = self._token_outage.wait_s = 0

    async def read(
        self, operations: Sequence[KeyOperation], caller: RespCaller, *, from_store: bool = False
    ) -> list[Reply]:
        """Return the replies of operations that only read."""
        keys = list({key for operation in operations for key in operation.keys})
        value_keys = {key for operation in operations for key in operation.value_keys}
        results = await self._read_keys(keys, value_keys, caller, from_store=from_store)

        errors = {key: result for key, result in results.items() if isinstance(result, KvcoreError)}
        draft = ReadEntries({key: result for key, result in results.items() if not isinstance(result, KvcoreError)})
        replies: list[Reply] = []
        for operation in operations:
            error = next(filter(None, map(errors.get, operation.keys)), None)
            replies.append(error or operation.apply(draft))

        size_bytes = reply_bytes(replies)
        _check_reply_size(size_bytes, self.max_reply_bytes)
        uncounted_bytes = size_bytes - _value_bytes(results)  # the service has counted each value only once
        if uncounted_bytes > 0:
            caller.claim.take(uncounted_bytes)
        return replies

    async def _read_keys(
        self, keys: Sequence[str], value_keys: set[str], caller: RespCaller, *, from_store: bool
    ) -> _ReadResults:
        """Return the entry or the error of each key. Only `value_keys` keep their values.

        After a pause, read all keys again, and not only those that have failed. Otherwise `GET ready` and `GET data`
        could return the `ready` from after the pause, and then the cached `data` from before the pause.
        """
        results: _ReadResults = {}
        claimed_bytes = caller.claim.size_bytes

        async def attempt() -> None:
            results.clear()
            caller.claim.add(claimed_bytes - caller.claim.size_bytes)  # frees the values of the previous attempt

            value_bytes = 0
            for part in self._split(keys):
                found = await self._read_part(part, value_keys, from_store=from_store)
                results.update(found)
                value_bytes += _value_bytes(found)
                _check_reply_size(value_bytes, self.max_reply_bytes)
                caller.claim.take(ENTRY_BYTES * len(part))

                error = next(filter(is_outage, found.values()), None)
                if isinstance(error, KvcoreError):
                    raise error.with_outcome("not-applied")  # a copy, because the traceback refers to the results

        try:
            await self.outage.repeat(attempt, caller.requester)
        except KvcoreError as error:
            has_all_results = is_outage(error) and len(results) == len(keys)  # so that cached keys stay readable
            if not has_all_results:
                raise
        return results

    async def _read_part(self, keys: Sequence[str], value_keys: set[str], *, from_store: bool) -> _ReadResults:
        async with self.gateway.turn("read", len(keys)):
            results = await self.service.read(keys, from_store=from_store, max_bytes=self.max_reply_bytes)

        found: _ReadResults = {}
        left_out = []
        for key, result in zip(keys, results, strict=True):
            if isinstance(result, ResponseTooLargeError):
                left_out.append(key)
            elif isinstance(result, KvcoreError):
                found[key] = result
            elif result.entry is None or key in value_keys:
                found[key] = result.entry
            else:
                found[key] = msgspec.structs.replace(result.entry, value=b"")

        if value_keys.intersection(left_out):
            raise _reply_size_error(self.max_reply_bytes)
        if left_out:  # `EXISTS` must work however large the values are
            found |= await self._read_metadata(left_out)
        return found

    async def read_states(self, keys: Sequence[str], caller: RespCaller) -> dict[str, Watched]:
        """Return what `WATCH` remembers of each key."""
        entries = await self.outage.repeat(partial(self._read_metadata, keys), caller.requester)
        states: dict[str, Watched] = {key: entry.version for key, entry in entries.items() if entry is not None}
        missing = [key for key in keys if key not in states]

        # Only a draft shows the versions of missing keys. It locks its keys, so the other keys do without one.
        def read_missing(draft: Draft) -> Reply:
            states.update({key: read_state(draft, key) for key in missing})
            return None

        transaction = CommandTransaction([KeyOperation(missing, read_missing)], self.max_reply_bytes)
        transaction.may_write = False
        await self.transact(transaction, caller)
        return states

    async def _read_metadata(self, keys: Sequence[str]) -> dict[str, Entry | None]:
        async with self.gateway.turn("read", len(keys)):
            entries = await self.service.transact([Get(key, needs_value=False) for key in keys])
        return dict(zip(keys, entries, strict=True))

    async def load_own(self, name: str, caller: RespCaller) -> bytes | None:
        """Return the value of one of the plugin's own keys from the store, or None."""
        key = _OWN_PREFIX + name
        results = await self._read_keys([key], {key}, caller, from_store=True)
        entry = unwrap(results[key])
        return None if entry is None else entry.value

    async def save_own(self, name: str, value: bytes, ttl_s: int, caller: RespCaller) -> None:
        """Store one of the plugin's own keys. The name must determine the value, so that a second write is harmless."""
        write = Write(_OWN_PREFIX + name, value, detect_media_type(value), ttl_s)

        async def save() -> None:
            (result,) = await self.service.write([write], ack="stored", caller=_OWN_CALLER)
            if isinstance(result, KvcoreError):
                raise result.with_outcome("not-applied")  # none of the client's keys has changed

        await self.outage.repeat(save, caller.requester, has_written=lambda: True)

    async def transact(
        self, transaction: CommandTransaction, caller: RespCaller, failure: KvcoreError | None = None
    ) -> list[Reply]:
        """Run a transaction, and return its replies. `failure` is the error of a first attempt, if there was one."""
        request = transaction.build_request(caller.grant, caller.requester)
        self.check_key_count(len(request.operations))

        if not request.operations:
            transaction.compute(ReadEntries({}))
            return transaction.replies

        async def attempt() -> None:
            script_turn = self._get_script_turn(transaction)
            async with script_turn or nullcontext(), self.gateway.turn("write", len(request.operations)):
                with ScriptLoan(self.script_pool) as loan:
                    transaction.loan = loan if script_turn is None else None
                    (result,) = await self.service.transact_many([request])

            if isinstance(result, KvcoreError):
                transaction.replies = []  # nothing would count them during a pause
                raise transaction.adjust(result)

        while True:
            try:
                failure = failure and transaction.adjust(failure)
                await self.outage.repeat(
                    attempt, caller.requester, failure, has_written=lambda: transaction.has_written
                )
            except _UnclaimedMemoryError as error:
                # Claim the memory before the commit. Afterwards, the only way to refuse is to close the connection.
                await caller.claim.wait_for(error.size_bytes)
                transaction.claimed_bytes += error.size_bytes
            except _FullPoolError:
                transaction.has_overflowed = True
            except _SlowScriptError:
                transaction.is_slow = True
            else:
                return transaction.replies
            failure = None

    def _get_script_turn(self, transaction: CommandTransaction) -> AbstractAsyncContextManager[None] | None:
        if transaction.is_slow:
            return self._slow_turn
        return self._overflow_turn if transaction.has_overflowed else None

    async def write(self, operation: KeyOperation, caller: RespCaller, size_bytes: int = 0) -> Reply:
        """Run the operation of a command of `size_bytes`, in parts if it has too many keys and allows that."""
        parts = [operation] if operation.for_part is None else map(operation.for_part, self._split(operation.keys))
        replies: list[Reply] = []
        for part in parts:
            transaction = CommandTransaction([part], self.max_reply_bytes, size_bytes=size_bytes)
            try:
                (reply,) = await self.transact(transaction, caller)
                replies.append(unwrap(reply))
            except KvcoreError as error:
                return error.with_traceback(None).after(may_have_applied=bool(replies))

        counts = [reply for reply in replies if isinstance(reply, int)]
        return sum(counts) if counts else replies[0]

    def check_key_count(self, count: int) -> None:
        """Raise `RequestError` if one transaction cannot have this many keys."""
        if count > self.max_keys:
            raise RequestError(f"at most {self.max_keys} keys can be used atomically (limits.batch_operations)")

    def _split(self, keys: Sequence[str]) -> list[Sequence[str]]:
        return [keys[start : start + self.max_keys] for start in range(0, len(keys), self.max_keys)]


def _value_bytes(results: _ReadResults) -> int:
    return sum(len(result.value or b"") for result in results.values() if isinstance(result, Entry))


def _check_reply_size(size_bytes: int, max_bytes: int) -> None:
    if size_bytes > max_bytes:
        raise _reply_size_error(max_bytes)


def _reply_size_error(max_bytes: int) -> ResponseTooLargeError:
    return ResponseTooLargeError(f"a reply may have {max_bytes} bytes (limits.page_bytes): ask for fewer keys")
