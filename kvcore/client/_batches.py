"""Batches: packing operations into requests, and repeating the ones that failed."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import httpx
import msgspec

from kvcore.client._answers import Memory, foreign, parsed, refuse
from kvcore.client._arguments import body_of, check_type, embedded_value, query_of
from kvcore.client._retrying import Call, Retrying, Steps
from kvcore.errors import (
    AccessError,
    AnswerTooLargeError,
    ConditionFailedError,
    KvcoreError,
    RequestError,
    UnavailableError,
    ValueTooLargeError,
)
from kvcore.model import JSON, Ack
from kvcore.wire.batch import BatchResult, BatchResults, DeleteOperation, GetOperation, PutOperation
from kvcore.wire.kv import Value
from kvcore.wire.problems import Problem, error_of

__all__ = ("Batches", "Delete", "Get", "Operation", "Put", "Result", "Written")


class Written(msgspec.Struct, frozen=True, kw_only=True):
    """The result of a write or delete.

    `stored` is True if the store has it, and False if a durable queue has it. `created` is True for a write with `if_absent`.
    """

    key: str
    version: str
    stored: bool
    created: bool = False


class Put(msgspec.Struct, frozen=True):
    """Write a value, as `Client.put` does. `idempotency_key` is not created for you."""

    key: str
    value: Any
    media_type: str | None = None
    ttl_s: int | None = None
    if_match: str | None = None
    if_absent: bool = False
    idempotency_key: str | None = None


class Get(msgspec.Struct, frozen=True):
    """Read a value, as `Client.get` does."""

    key: str


class Delete(msgspec.Struct, frozen=True):
    """Delete a key, as `Client.delete` does. `idempotency_key` is not created for you."""

    key: str
    if_match: str | None = None
    idempotency_key: str | None = None


Operation = Put | Get | Delete

Result = Written | Value | KvcoreError | None
"""A write returns `Written`. A read returns the value, or None if the key does not exist. Both can return an error."""

Chunk = list[tuple[Operation, bytes]]
"""The operations of one request, each with its JSON."""


class Batches:
    """Does many operations. `read` reads a single key."""

    def __init__(
        self,
        retrying: Retrying,
        memory: Memory,
        read: Callable[[str], Steps[Value | None]],
        *,
        ack: Ack | None,
        from_store: bool,
    ) -> None:
        self._retrying = retrying
        self._memory = memory
        self._read = read
        self._target = "/batch" + query_of(ack=ack)
        self._headers = {"Content-Type": JSON} | ({"Cache-Control": "no-cache"} if from_store else {})

    def results(self, operations: Iterable[Operation], max_operations: int, max_bytes: int) -> Steps[list[Result]]:
        """Return the result of each operation. See `Operations.batch`."""
        results: list[Result] = []
        chunks = deque(_chunks(operations, max_operations, max_bytes))
        is_single = sum(map(len, chunks)) == 1
        while chunks:
            chunk = chunks.popleft()
            try:
                results += yield from self._chunk_results(chunk)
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

    def _chunk_results(self, chunk: Chunk) -> Steps[list[Result]]:
        call = self._call(chunk)
        attempts = self._retrying.begin(call)
        results = yield from self._send(chunk, call)
        while failed := [at for at, result in enumerate(results) if _must_repeat(chunk[at][0], result)]:
            again = [chunk[at] for at in failed]
            try:
                yield attempts.pause_after(UnavailableError("some operations failed", outcome="not-applied"))
                repeated = yield from self._send(again, self._call(again))
            except KvcoreError as error:
                for at in failed:
                    results[at] = _after(chunk[at][0], results[at], may_have_applied=not _is_refusal(error))
                break
            for at, result in zip(failed, repeated, strict=True):
                results[at] = _after(chunk[at][0], result, may_have_applied=not _is_refusal(results[at]))
        for at, (operation, _) in enumerate(chunk):
            if isinstance(operation, Get) and self._must_read_alone(operation.key, results[at]):
                try:
                    results[at] = yield from self._read(operation.key)
                except KvcoreError as error:
                    results[at] = error
            result = results[at]
            if isinstance(result, Written | Value | ConditionFailedError) and result.version:
                self._memory.note(operation.key, result.version)
        return results

    def _send(self, chunk: Chunk, call: Call[list[Result]]) -> Steps[list[Result]]:
        """Return the results in the first response that arrives. They also cover the attempts without a response."""
        attempts = self._retrying.begin(call)
        results = yield from self._retrying.result(call, attempts)
        return [
            _after(operation, result, may_have_applied=attempts.may_have_applied)
            for (operation, _), result in zip(chunk, results, strict=True)
        ]

    def _call(self, chunk: Chunk) -> Call[list[Result]]:
        operations = [operation for operation, _ in chunk]

        def read(answer: httpx.Response) -> list[Result]:
            refuse(answer)
            results = parsed(answer, BatchResults).data
            if len(results) != len(chunk):
                raise foreign(answer)
            return list(map(_result, results))

        return Call(
            method="POST",
            target=self._target,
            headers=self._headers,
            body=b'{"operations":[%s]}' % b",".join(line for _, line in chunk),
            writes=any(not isinstance(operation, Get) for operation in operations),
            repeatable=all(map(_is_repeatable, operations)),
            read=read,
        )

    def _must_read_alone(self, key: str, result: Result) -> bool:
        """Return True if the value was too large for the answer, or is older than a version that the session knows."""
        if isinstance(result, KvcoreError):
            return isinstance(result, AnswerTooLargeError)
        return (result.version if isinstance(result, Value) else "") < self._memory.newest(key)


def _chunks(operations: Iterable[Operation], max_operations: int, max_bytes: int) -> Iterator[Chunk]:
    """Divide operations into requests. A request can have each key only once."""
    chunk: Chunk = []
    keys: set[str] = set()
    size = 0
    for operation in operations:
        line = _encoded(operation)
        if chunk and (len(chunk) == max_operations or size + len(line) > max_bytes or operation.key in keys):
            yield chunk
            chunk, keys, size = [], set(), 0
        chunk.append((operation, line))
        keys.add(operation.key)
        size += len(line) + 1
    if chunk:
        yield chunk


def _encoded(operation: Operation) -> bytes:
    check_type("key", operation.key, str)
    sent: PutOperation | GetOperation | DeleteOperation
    if isinstance(operation, Put):
        sent = _put(operation)
    elif isinstance(operation, Delete):
        check_type("if_match", operation.if_match, str | None)
        sent = DeleteOperation(
            key=operation.key, if_match=operation.if_match, idempotency_key=operation.idempotency_key
        )
    else:
        sent = GetOperation(key=operation.key)
    try:
        return msgspec.json.encode(sent)
    except UnicodeEncodeError:
        raise RequestError(f"the key {operation.key!r} is not valid Unicode") from None


def _put(put: Put) -> PutOperation:
    check_type("ttl_s", put.ttl_s, int | None)
    check_type("if_match", put.if_match, str | None)
    body, media_type = body_of(put.value, put.media_type)
    value = embedded_value(put.key, body, media_type)
    return PutOperation(
        key=put.key,
        media_type=media_type if "other_value" in value else None,
        ttl=put.ttl_s,
        if_match=put.if_match,
        if_none_match="*" if put.if_absent else None,
        idempotency_key=put.idempotency_key,
        **value,
    )


def _result(line: BatchResult) -> Result:
    if line.problem:
        problem = msgspec.json.decode(line.problem, type=Problem)
        if problem.type == "/problems/key-not-found":
            return None
        return error_of(problem)
    version = line.version or ""
    if line.detail:
        return Written(key=line.key, version=version, stored=line.detail == "stored", created=line.status == 201)
    return line.value_as(line.media_type or "", version, line.expires_at or None)


def _is_repeatable(operation: Operation) -> bool:
    if isinstance(operation, Get) or operation.idempotency_key:
        return True
    return operation.if_match is None and not (isinstance(operation, Put) and operation.if_absent)


def _must_repeat(operation: Operation, result: Result) -> bool:
    """Return True if an operation failed, may succeed later, and is safe to repeat."""
    return isinstance(result, UnavailableError) and (result.outcome == "not-applied" or _is_repeatable(operation))


def _is_refusal(result: Result) -> bool:
    """Return True if an attempt has certainly changed nothing. A `RequestError` can stand for an unreadable response."""
    return result.outcome == "not-applied" if isinstance(result, UnavailableError) else isinstance(result, AccessError)


def _after(operation: Operation, result: Result, *, may_have_applied: bool) -> Result:
    """Return the result of an operation, given whether another attempt may have been applied."""
    if isinstance(result, UnavailableError) and not isinstance(operation, Get):
        return result.after(may_have_applied=may_have_applied)
    return result
