"""Calls that wait for a connection, and how they are joined into batches. There is no I/O here."""

from collections import deque
from collections.abc import Hashable
from typing import Any, Final, cast

import msgspec

from kvcore.client._calls.batch_operations import (
    Get,
    Increment,
    build_batch_call,
    encode_operation,
    needs_single_read,
    parse_results,
)
from kvcore.client._calls.responses import ReceivedResponse, is_foreign_outage
from kvcore.client._calls.retry import SEND_ALONE, Attempt, Call, Join
from kvcore.errors import KvcoreError, RequestError, copy_error
from kvcore.wire.kv import Value

_MAX_OPERATIONS: Final = 250
_MAX_BYTES: Final = 256 << 10
"""The limits of a joined batch. They are low, so that a node can work on one batch while the next is on its way."""
_SHARED_REFUSALS: Final = (401, 429)
"""If a batch is refused with one of these statuses, each of its calls would be refused alone too."""
_UNJOINABLE: Final = "unjoinable"
_URGENT: Final = "urgent"


class _InvalidBatchError(RequestError):
    """A batch was not sent, because one of its calls is invalid."""


class Waiter(msgspec.Struct, eq=False):
    """An attempt that waits. The dispatcher wakes its caller through `future`, which is done once the caller leaves."""

    attempt: Attempt
    deadline_at: float
    future: Any
    group: Group | None = None
    timer: Any = None

    def get_limits(self, now: float) -> tuple[float, float]:
        """Return the timeout and the deadline of a request that starts now, in seconds."""
        deadline_s = max(self.deadline_at - now, 0.001)
        return min(self.attempt.timeout_s, deadline_s), deadline_s


class Group(msgspec.Struct, eq=False):
    """The calls that share one request. A group of one call sends that call's own request instead of a batch."""

    queue_key: Hashable
    waiters: list[Waiter] = []
    callers_waiting: int = 0
    has_reply: bool = False
    has_sender: bool = False
    deadline_at: float = 0.0
    task: Any = None
    _joins: list[Join] = []
    _operations: list[Any] = []

    def build_batch(self) -> Call[ReceivedResponse]:
        """Return the request of the joined calls, or raise `RequestError` if one of them is invalid.

        Reads of one key share an operation. Increments of one key do not: each increment keeps its own
        idempotency key, so that it counts once even if its retry is joined with other calls.
        """
        joins = self._joins = cast("list[Join]", [waiter.attempt.call.join for waiter in self.waiters])
        self._operations = [join.operation for join in joins]
        if joins[0].kind == "read":
            self._operations = list({operation.key: operation for operation in self._operations}.values())

        try:
            payloads = list(map(encode_operation, self._operations))
        except RequestError as error:
            raise _InvalidBatchError(str(error)) from None
        return build_batch_call(payloads, lambda response: response, ack=joins[0].ack, from_store=joins[0].from_store)

    def split_reply(self, reply: ReceivedResponse | KvcoreError) -> list[object]:
        """Return what each call gets from the response to the batch, or from its error."""
        self.has_reply = True

        # A proxy may have passed the batch on before such a response, so each call must count it as a failed attempt.
        if isinstance(reply, ReceivedResponse) and reply.status in (200, 408) and is_foreign_outage(reply):
            return [reply] * len(self.waiters)

        if isinstance(reply, ReceivedResponse) and reply.status == 200:
            try:
                results = parse_results(self._operations, reply, exact_values=True)
            except KvcoreError as error:
                reply = error
            else:
                if len(results) < len(self._joins):  # some reads have shared an operation
                    by_key = dict(zip((operation.key for operation in self._operations), results, strict=True))
                    results = [by_key[join.operation.key] for join in self._joins]
                return list(map(_get_reply, self._joins, results, strict=True))

        if isinstance(reply, _InvalidBatchError):
            return [SEND_ALONE] * len(self.waiters)
        if isinstance(reply, KvcoreError):
            return [copy_error(reply) for _ in self.waiters]

        # A refused batch has changed nothing. The cause may be one call or a limit on batches, so send each call alone.
        # Any other response, such as 401 or 503, concerns all calls, and each of them parses it as its own.
        is_refused = 400 <= reply.status < 500 and reply.status not in _SHARED_REFUSALS
        return [SEND_ALONE if is_refused else reply] * len(self.waiters)


def _get_reply(join: Join, result: object) -> object:
    """Return the reply to a joined call: its result in the batch, or `SEND_ALONE` if that result is not usable."""
    if type(result) is Value and not join.min_version:
        return result
    if isinstance(join.operation, Get) and needs_single_read(result, join.min_version):
        return SEND_ALONE
    return copy_error(result) if isinstance(result, KvcoreError) else result


class RequestQueue:
    """Allows `max_requests` requests in progress, and among them `max_joinable` for each kind of joinable call.

    Only calls of one kind are joined, so a cached read never waits for a write, and an accepted write never waits
    for the store.
    """

    def __init__(self, max_requests: int, max_joinable: int) -> None:
        self._max_requests = max_requests
        self._max_joinable = max_joinable
        self._max_operations = _MAX_OPERATIONS
        self._waiting: dict[Hashable, deque[Waiter]] = {}
        self._active: set[Group] = set()
        self._abandoned_keys: dict[Group, set[str]] = {}
        self._held: list[Waiter] = []

    def __bool__(self) -> bool:
        """Return True if calls are waiting."""
        return bool(self._waiting)

    def add(self, waiter: Waiter) -> None:
        """Let a call wait for `take`."""
        # Hold a write back while an abandoned write may still overwrite it. `release` adds it again.
        if self._abandoned_keys and self._could_be_undone(waiter.attempt):
            self._held.append(waiter)
            return

        # Calls that can share a batch wait in the same queue.
        join = waiter.attempt.call.join
        queue_key: Hashable = _UNJOINABLE
        if join is not None:
            queue_key = (join.kind, join.ack, join.from_store, waiter.attempt.call.wait_s)
        elif waiter.attempt.is_urgent:
            queue_key = _URGENT

        try:
            self._waiting[queue_key].append(waiter)
        except KeyError:
            self._waiting[queue_key] = deque((waiter,))

    def take(self) -> Group | None:
        """Return the next calls to send, or None if no request may start. The kinds take turns."""
        if len(self._active) >= self._max_requests:
            return None

        for queue_key in list(self._waiting):
            if queue_key is _UNJOINABLE or not self._is_full(queue_key):
                waiters = self._waiting.pop(queue_key)
                group = self._take_group(queue_key, waiters)
                if waiters:  # the remaining calls of this kind go behind the other kinds
                    self._waiting[queue_key] = waiters

                # The group is empty if all callers of this kind have left.
                if group.waiters:
                    self._active.add(group)
                    return group
        return None

    def release(self, group: Group) -> None:
        """Note that the request of a group has ended."""
        self._active.discard(group)

        abandoned_keys = self._abandoned_keys.pop(group, None)
        if abandoned_keys:
            held, self._held = self._held, []
            for waiter in held:
                self.add(waiter)

    def abandon(self, waiter: Waiter, group: Group) -> None:
        """Note that a caller has left a batch that has no reply yet.

        The connection stays open for the other callers, so the node may still apply the abandoned write. Later writes
        of its key wait until the request has ended, because the abandoned write could otherwise overwrite them.
        """
        call = waiter.attempt.call
        if call.is_write and call.join is not None and group in self._active:
            self._abandoned_keys.setdefault(group, set()).add(call.join.operation.key)

    def adapt(self, group: Group, reply: object) -> None:
        """Send smaller batches from now on, if the node has refused this one for its size."""
        if isinstance(reply, ReceivedResponse) and reply.status == 413:
            self._max_operations = max(min(self._max_operations, len(group.waiters) // 2), 2)

    def _could_be_undone(self, attempt: Attempt) -> bool:
        """Return True if an attempt may write an abandoned key. A call that cannot be joined may write any key."""
        if not attempt.call.is_write or attempt.is_urgent:
            return False
        join = attempt.call.join
        return join is None or any(join.operation.key in keys for keys in self._abandoned_keys.values())

    def _is_full(self, queue_key: Hashable) -> bool:
        return (
            len(self._active) >= self._max_joinable
            and sum(group.queue_key == queue_key for group in self._active) >= self._max_joinable
        )

    def _take_group(self, queue_key: Hashable, waiters: deque[Waiter]) -> Group:
        """Remove as many calls from the front of `waiters` as can share one request, and return them as a group."""
        group = Group(queue_key)
        first_by_key: dict[str, object] = {}
        operation_count = size_bytes = 0

        while waiters and operation_count < self._max_operations and size_bytes < _MAX_BYTES:
            waiter = waiters[0]
            call = waiter.attempt.call
            if waiter.future.done():  # the caller has left
                waiters.popleft()
                continue

            if call.join is not None:
                operation = call.join.operation
                # A further read of a key takes none of these branches, because it shares the operation of the first.
                first = first_by_key.get(operation.key)
                if first is None:
                    first_by_key[operation.key] = operation
                    operation_count += 1
                elif isinstance(first, Increment) and isinstance(operation, Increment):
                    operation_count += 1
                elif call.is_write:  # in a batch, only increments can share a key
                    break
                size_bytes += len(operation.key) + len(call.body or b"")
            elif group.waiters:  # a call that cannot be joined is sent alone
                break

            waiter.group = group
            group.waiters.append(waiter)
            waiters.popleft()

        group.callers_waiting = len(group.waiters)
        return group
