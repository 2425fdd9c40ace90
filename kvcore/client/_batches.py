"""Batches: packing operations into requests, and retrying the ones that failed."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from functools import partial

from msgspec.structs import replace

from kvcore.client._arguments import to_str
from kvcore.client._batch_operations import (
    Check,
    Get,
    Operation,
    Patch,
    Put,
    Result,
    Written,
    build_batch_call,
    encode_operation,
    needs_single_read,
    parse_results,
)
from kvcore.client._responses import SeenVersions
from kvcore.client._retry import Call, Retrier, RetryWindow, Steps
from kvcore.errors import (
    AccessError,
    ConditionFailedError,
    KvcoreError,
    RequestError,
    UnavailableError,
    ValueGoneError,
    ValueTooLargeError,
)
from kvcore.model import Ack
from kvcore.wire.idempotency import generate_idempotency_key, is_short_lived
from kvcore.wire.kv import Value

__all__ = ("BatchSender",)

Chunk = list[tuple[Operation, bytes]]
"""The operations of one request, each with its JSON."""


class BatchSender:
    """Runs many operations in batches. `read` reads a single key."""

    def __init__(
        self,
        retrier: Retrier,
        seen_versions: SeenVersions,
        read: Callable[[str], Steps[Value | None]],
        *,
        ack: Ack | None,
        from_store: bool,
    ) -> None:
        self._retrier = retrier
        self._seen_versions = seen_versions
        self._read = read
        self._ack = ack
        self._from_store = from_store

    def run(self, operations: Iterable[Operation], max_operations: int, max_bytes: int) -> Steps[list[Result]]:
        """Return the result of each operation. See `Operations.batch`."""
        results: list[Result] = []
        chunks = deque(_split_into_chunks(operations, max_operations, max_bytes))
        is_single = sum(map(len, chunks)) == 1
        while chunks:
            chunk = chunks.popleft()
            try:
                results += yield from self._run_chunk(chunk)
            except ValueTooLargeError as error:
                if is_single:
                    raise
                if len(chunk) == 1:
                    results.append(error)
                else:  # the node has lower limits
                    middle = len(chunk) // 2
                    chunks.extendleft((chunk[middle:], chunk[:middle]))
            except KvcoreError as error:
                if not results:
                    raise
                results += [error] * len(chunk)
                not_sent = UnavailableError("not sent, because an earlier request failed", outcome="not-applied")
                results += [not_sent for remaining in chunks for _ in remaining]
                break
        return results

    def _run_chunk(self, chunk: Chunk) -> Steps[list[Result]]:
        window = RetryWindow()
        call = self._build_call(chunk, window)
        attempts = self._retrier.begin(call)
        results = yield from self._send(chunk, call)
        while failed_indexes := [
            index for index, result in enumerate(results) if _should_retry(chunk[index][0], result)
        ]:
            retry_chunk = [chunk[index] for index in failed_indexes]
            if not all(_was_not_applied(results[index]) for index in failed_indexes):
                window.open()
            try:
                yield attempts.next_delay_s(UnavailableError("some operations failed", outcome="not-applied"))
                retry_results = yield from self._send(retry_chunk, self._build_call(retry_chunk, window))
            except KvcoreError as error:
                for index in failed_indexes:
                    results[index] = _merge_outcome(
                        chunk[index][0], results[index], may_have_applied=not _was_not_applied(error)
                    )
                break
            for index, result in zip(failed_indexes, retry_results, strict=True):
                results[index] = _merge_outcome(
                    chunk[index][0], result, may_have_applied=not _was_not_applied(results[index])
                )
        for index, (operation, _) in enumerate(chunk):
            if isinstance(operation, Get) and needs_single_read(
                results[index], self._seen_versions.newest(operation.key)
            ):
                try:
                    results[index] = yield from self._read(operation.key)
                except KvcoreError as error:
                    results[index] = error
            result = results[index]
            if isinstance(result, Written | Value | ConditionFailedError | ValueGoneError) and result.version:
                self._seen_versions.record(operation.key, result.version)
        return results

    def _send(self, chunk: Chunk, call: Call[list[Result]]) -> Steps[list[Result]]:
        """Return the results in the first response that arrives. They also cover the attempts without a response."""
        attempts = self._retrier.begin(call)
        results = yield from self._retrier.run(call, attempts)
        return [
            _merge_outcome(operation, result, may_have_applied=attempts.may_have_applied)
            for (operation, _), result in zip(chunk, results, strict=True)
        ]

    def _build_call(self, chunk: Chunk, window: RetryWindow) -> Call[list[Result]]:
        operations = [operation for operation, _ in chunk]
        parse = partial(parse_results, operations, exact_values=True)
        return replace(
            build_batch_call([payload for _, payload in chunk], parse, ack=self._ack, from_store=self._from_store),
            is_write=any(not isinstance(operation, Get) for operation in operations),
            idempotent=all(map(_is_idempotent, operations)),
            window=window if any(map(_has_short_lived_key, operations)) else None,
        )


def _split_into_chunks(operations: Iterable[Operation], max_operations: int, max_bytes: int) -> Iterator[Chunk]:
    """Divide operations into requests. Each has a key only once, so that operations on one key keep their order."""
    chunk: Chunk = []
    keys: set[str] = set()
    size = 0
    for operation in map(_prepare, operations):
        payload = encode_operation(operation)
        if chunk and (len(chunk) == max_operations or size + len(payload) > max_bytes or operation.key in keys):
            yield chunk
            chunk, keys, size = [], set(), 0
        chunk.append((operation, payload))
        keys.add(operation.key)
        size += len(payload) + 1
    if chunk:
        yield chunk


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
    return operation.if_match is None and not (isinstance(operation, Put) and operation.if_absent)


def _should_retry(operation: Operation, result: Result) -> bool:
    """Return True if an operation failed, may succeed later, and is safe to repeat."""
    return isinstance(result, UnavailableError) and (result.outcome == "not-applied" or _is_idempotent(operation))


def _was_not_applied(result: Result) -> bool:
    """Return True if an attempt has certainly changed nothing.

    A `RequestError` can stand for an unreadable response.
    """
    return result.outcome == "not-applied" if isinstance(result, UnavailableError) else isinstance(result, AccessError)


def _merge_outcome(operation: Operation, result: Result, *, may_have_applied: bool) -> Result:
    """Return the result of an operation, given whether another attempt may have been applied."""
    if isinstance(result, UnavailableError) and not isinstance(operation, Get):
        return result.after(may_have_applied=may_have_applied)
    return result
