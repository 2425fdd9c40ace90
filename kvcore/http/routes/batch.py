"""`/batch`: many operations in one request."""

from __future__ import annotations

import asyncio
import collections
from collections.abc import Mapping, Sequence

from litestar import Controller
from msgspec import Raw

from kvcore.access import Grant
from kvcore.config.settings import LimitSettings
from kvcore.errors import ForbiddenError, KvcoreError
from kvcore.http.endpoint import Body, endpoint
from kvcore.http.headers import bypasses_cache, check_json_headers, is_idempotency_key
from kvcore.http.large_bodies import BodyParser
from kvcore.http.problems import KEY_NOT_FOUND, problem, problem_response
from kvcore.http.requests import AnyRequest
from kvcore.http.responses import NO_CACHE, Response
from kvcore.http.routes.kv import write_status
from kvcore.model import JSON, PRESENT, ZERO, Ack, Version, is_version, to_datetime
from kvcore.node.metrics import Metrics
from kvcore.node.service import KeyValueService, ReadResult, Write, WriteResult
from kvcore.validation.entries import parse_embedded_value
from kvcore.validation.errors import InvalidRequestError
from kvcore.wire.batch import Batch, BatchResult, BatchResults, DeleteOperation, GetOperation, Operation, PutOperation
from kvcore.wire.kv import ReadHeaders, WriteQuery, embed_value

__all__ = ("BatchController", "parse_operation")


class BatchController(Controller):
    """Many operations in one request."""

    tags = ("many keys",)

    @endpoint(
        "POST",
        "/batch",
        operation_id="runBatch",
        access="token",
        headers=ReadHeaders,
        cache_control=NO_CACHE,
        direct=True,
    )
    async def run_batch(
        self,
        *,
        request: AnyRequest,
        query: WriteQuery,
        body: Body[Batch],
        service: KeyValueService,
        grant: Grant,
        limits: LimitSettings,
        parser: BodyParser,
        metrics: Metrics,
    ) -> BatchResults:
        """Do many operations.

        This is not a transaction: each operation succeeds or fails alone, and they have no order.
        """
        scope = request.scope
        check_json_headers(scope["headers"], "a batch")
        from_store = bypasses_cache(scope["headers"])
        if "write" not in grant.scopes:
            grant.check_scope("read")  # enough until the operations are known
        operations = list((await body.parse_many(parser, limits, parse_operation)).values())
        results = await _run(service, grant, operations, query.ack, from_store=from_store, max_bytes=limits.page_bytes)
        for (name, status), count in _count_results(operations, results).items():
            metrics.http.batch_operations.labels(name, str(status)).inc(count)
        return BatchResults(results)


async def _run(
    service: KeyValueService,
    grant: Grant,
    operations: Sequence[GetOperation | Write],
    ack: Ack | None,
    *,
    from_store: bool,
    max_bytes: int,
) -> list[BatchResult]:
    """Do all reads in one call to the service, and all writes in another."""
    results: dict[str, BatchResult] = {}
    reads: list[str] = []
    writes: list[Write] = []
    for operation in operations:
        try:
            grant.check("write" if isinstance(operation, Write) else "read", operation.key)
        except ForbiddenError as error:
            results[operation.key] = _build_error_result(operation.key, problem_response(error))
        else:
            if isinstance(operation, Write):
                writes.append(operation)
            else:
                reads.append(operation.key)
    read_results, write_results = await asyncio.gather(
        service.read(reads, from_store=from_store, max_bytes=max_bytes),
        service.write(writes, ack=ack, caller=grant.name),
    )
    results |= {key: _build_read_result(result, key) for key, result in zip(reads, read_results, strict=True)}
    results |= {
        write.key: _build_write_result(write, result) for write, result in zip(writes, write_results, strict=True)
    }
    return [results[operation.key] for operation in operations]


def _build_write_result(write: Write, result: WriteResult | KvcoreError) -> BatchResult:
    if isinstance(result, KvcoreError):
        return _build_error_result(write.key, problem_response(result))
    return BatchResult(
        status=write_status(write, result),
        key=write.key,
        version=result.version,
        detail="stored" if result.stored else "queued",
    )


def _build_read_result(result: ReadResult | KvcoreError, key: str) -> BatchResult:
    if isinstance(result, KvcoreError):
        return _build_error_result(key, problem_response(result))
    entry = result.entry
    if entry is None:
        return _build_error_result(key, problem("key-not-found", KEY_NOT_FOUND))
    return BatchResult(
        status=200,
        key=key,
        version=entry.version,
        media_type=entry.media_type,
        expires_at=to_datetime(entry.expires_at_ms),
        **embed_value(entry.value or b"", as_json=entry.media_type == JSON),
    )


def _build_error_result(key: str, response: Response) -> BatchResult:
    """Return the result of an operation that failed, from the response that it would have had alone."""
    return BatchResult(status=response.status, key=key, problem=Raw(response.body))


def _count_results(
    operations: Sequence[GetOperation | Write], results: Sequence[BatchResult]
) -> Mapping[tuple[str, int], int]:
    """Count the results by operation and status."""
    kinds = (
        "get" if isinstance(operation, GetOperation) else "delete" if operation.value is None else "put"
        for operation in operations
    )
    return collections.Counter(zip(kinds, (result.status for result in results), strict=True))


def parse_operation(operation: Operation) -> GetOperation | Write:
    """Check an operation of a batch, and convert it for the service.

    Raises:
        InvalidRequestError: it is invalid.
    """
    if isinstance(operation, GetOperation):
        return operation
    expected, idempotency_key = _parse_condition(operation), b""
    if operation.idempotency_key is not None:
        if not is_idempotency_key(operation.idempotency_key):
            raise InvalidRequestError("idempotency_key must have 1 to 255 visible ASCII characters, without quotes")
        if expected is None:
            raise InvalidRequestError(
                "an idempotency_key needs a condition: other writes are safe to repeat without it"
            )
        idempotency_key = operation.idempotency_key.encode()
    if isinstance(operation, DeleteOperation):
        return Write(operation.key, expected=expected, idempotency_key=idempotency_key)
    value, media_type = parse_embedded_value(operation, operation.media_type)
    return Write(operation.key, value, media_type, operation.ttl, expected, idempotency_key)


def _parse_condition(operation: PutOperation | DeleteOperation) -> Version | None:
    """Return the condition of an operation as the `expected` of a mutation."""
    match = operation.if_match
    if isinstance(operation, PutOperation) and operation.if_none_match is not None:
        if match is not None:
            raise InvalidRequestError("a put can have either if_match or if_none_match")
        return ZERO
    if match is None or match == "*":
        return None if match is None else PRESENT
    if not is_version(match) or match == ZERO:
        raise InvalidRequestError("if_match must be a version of this service, or *")
    return Version(match)
