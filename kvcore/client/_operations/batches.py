"""Batches: packing operations into requests, and retrying the ones that failed."""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from functools import partial

import msgspec
from msgspec.structs import replace

from kvcore.client._calls.batch_operations import (
    Check,
    Get,
    Operation,
    Patch,
    Put,
    Result,
    build_batch_call,
    encode_operation,
    needs_single_read,
    parse_results,
)
from kvcore.client._calls.retry import Call, Retrier, RetryWindow, Steps, cover_attempts
from kvcore.client._operations.tracker import Tracker
from kvcore.client._values.arguments import to_str
from kvcore.errors import KvcoreError, RequestError, UnavailableError, ValueTooLargeError
from kvcore.model import Ack
from kvcore.wire.idempotency import generate_idempotency_key, is_short_lived
from kvcore.wire.kv import Value


class _PendingOperation(msgspec.Struct):
    """An operation with its JSON. `result` is from its last response, and `may_have_applied` covers all attempts."""

    operation: Operation
    payload: bytes
    result: Result = None
    may_have_applied: bool = False

    def should_retry(self) -> bool:
        """Return True if the operation has failed, may succeed later, and is safe to repeat."""
        is_safe = not self.may_have_applied or _is_idempotent(self.operation)
        return isinstance(self.result, UnavailableError) and is_safe

    def cover(self, result: Result) -> Result:
        """Return what to report for a final result, given that an earlier attempt may have been applied."""
        is_write = not isinstance(self.operation, Get)
        return cover_attempts(result, is_write=is_write, may_have_applied=self.may_have_applied)


class BatchSender(msgspec.Struct):
    """Runs any number of operations. A *chunk* is the operations of one request. `read` reads a single key."""

    retrier: Retrier
    tracker: Tracker
    read: Callable[[str], Steps[Value | None]]
    ack: Ack | None
    from_store: bool

    def run(self, operations: Iterable[Operation], max_operations: int, max_bytes: int) -> Steps[list[Result]]:
        """Return the result of each operation. See `Operations.batch`."""
        results: list[Result] = []
        chunks = deque(_split_into_chunks(operations, max_operations, max_bytes))
        is_single_operation = sum(map(len, chunks)) == 1

        while chunks:
            chunk = chunks.popleft()
            try:
                steps = self._run_chunk(chunk)
                results += yield from self.tracker.track(
                    [item.operation for item in chunk], steps, from_store=self.from_store
                )
            except ValueTooLargeError as error:
                # The node has refused the whole request for its size. Halve the chunk until it fits or has one
                # operation.
                if is_single_operation:
                    raise
                if len(chunk) == 1:
                    results.append(error)
                else:  # the node has lower limits
                    middle = len(chunk) // 2
                    chunks.appendleft(chunk[middle:])
                    chunks.appendleft(chunk[:middle])
            except KvcoreError as error:
                # Once earlier chunks have results, raising would lose them. So the error becomes a result too.
                if not results:
                    raise
                results += [item.cover(error) for item in chunk]
                not_sent = UnavailableError("not sent, because an earlier request failed", outcome="not-applied")
                results += [not_sent for remaining in chunks for _ in remaining]
                break

        return results

    def _run_chunk(self, chunk: list[_PendingOperation]) -> Steps[list[Result]]:
        """Send a chunk, retry its failed operations, and repeat alone each read whose result is not usable."""
        # `_send` retries a request that fails as a whole. `rounds` limits how often the operations that have failed
        # inside a response are sent again. `window` ends both before the store may forget their idempotency keys.
        window = RetryWindow()
        call = self._build_call(chunk, window)
        rounds = self.retrier.begin(call)
        yield from self._send(chunk, call)

        while failed := [item for item in chunk if item.should_retry()]:
            if any(item.may_have_applied for item in failed):
                window.open()

            is_failover = any(isinstance(item.result, UnavailableError) and item.result.is_failover for item in failed)
            failure = UnavailableError("some operations failed", outcome="not-applied", is_failover=is_failover)
            try:
                # Pause before the next round. `pause` raises the error if no tries or no time are left.
                yield from rounds.pause(failure)
                yield from self._send(failed, self._build_call(failed, window))
            except KvcoreError as error:
                # Give up. Each operation keeps the error from its last response.
                for item in failed:
                    item.may_have_applied |= error.outcome == "unknown"
                break

        # A read in a batch may lack the exact bytes, or be older than a version that the session has seen.
        for item in chunk:
            key = item.operation.key
            if isinstance(item.operation, Get) and needs_single_read(item.result, self.tracker.get_newest_version(key)):
                try:
                    item.result = yield from self.read(key)
                except KvcoreError as error:
                    item.result = error

        return [item.cover(item.result) for item in chunk]

    def _send(self, items: list[_PendingOperation], call: Call[list[Result]]) -> Steps[None]:
        """Send a request until a response arrives, and give each item its result."""
        attempts = self.retrier.begin(call)
        results = yield from self.retrier.run(call, attempts)

        for item, result in zip(items, results, strict=True):
            item.result = result
            if attempts.may_have_applied or (isinstance(result, UnavailableError) and result.outcome == "unknown"):
                item.may_have_applied = True

    def _build_call(self, items: list[_PendingOperation], window: RetryWindow) -> Call[list[Result]]:
        operations = [item.operation for item in items]
        parse = partial(parse_results, operations, exact_values=True)
        return replace(
            build_batch_call([item.payload for item in items], parse, ack=self.ack, from_store=self.from_store),
            is_write=any(not isinstance(operation, Get) for operation in operations),
            idempotent=all(map(_is_idempotent, operations)),
            window=window if any(map(_has_short_lived_key, operations)) else None,
        )


def _split_into_chunks(
    operations: Iterable[Operation], max_operations: int, max_bytes: int
) -> Iterator[list[_PendingOperation]]:
    """Divide operations into requests. A request has each key only once, so operations on a key keep their order."""
    chunk: dict[str, _PendingOperation] = {}
    size = 0
    for operation in map(_prepare, operations):
        payload = encode_operation(operation)
        needs_new_chunk = len(chunk) == max_operations or size + len(payload) > max_bytes or operation.key in chunk
        if chunk and needs_new_chunk:
            yield list(chunk.values())
            chunk = {}
            size = 0

        chunk[operation.key] = _PendingOperation(operation, payload)
        size += len(payload) + 1  # with the comma between operations

    if chunk:
        yield list(chunk.values())


def _prepare(operation: Operation) -> Operation:
    """Give a patch an idempotency key, so that its retries count once."""
    if isinstance(operation, Check):
        raise RequestError("a check works only in a transaction")

    if type(operation.key) is not str:
        operation = replace(operation, key=to_str("key", operation.key))
    if isinstance(operation, Patch) and not operation.idempotency_key:
        return replace(operation, idempotency_key=generate_idempotency_key())
    return operation


def _has_short_lived_key(operation: Operation) -> bool:
    return not isinstance(operation, Get | Check) and is_short_lived(operation.idempotency_key)


def _is_idempotent(operation: Operation) -> bool:
    if isinstance(operation, Get | Check) or operation.idempotency_key:
        return True

    is_conditional = operation.if_match is not None or (isinstance(operation, Put) and operation.if_absent)
    return not is_conditional
