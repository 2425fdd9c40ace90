"""`/batch`: many operations in one request, independent or as a transaction."""

import asyncio
from collections.abc import Awaitable, Collection, Sequence
from itertools import chain
from typing import Any, Final, cast

import msgspec
from litestar import Controller
from msgspec import UNSET, Raw

from kvcore.backends.authenticator import Grant
from kvcore.backends.operations import (
    ABSENT,
    PRESENT,
    Check,
    Condition,
    Get,
    Patch,
    ReadResult,
    Requester,
    TransactionRequest,
    Write,
    WriteResult,
)
from kvcore.config.settings import LimitSettings
from kvcore.errors import ForbiddenError, KvcoreError
from kvcore.http.bodies import Body
from kvcore.http.endpoint import endpoint
from kvcore.http.headers import RawHeaders, bypasses_cache, check_json_type, is_idempotency_key, parse_write_headers
from kvcore.http.problems import KEY_NOT_FOUND, problem, problem_response
from kvcore.http.requests import AnyRequest, convert_many, decode_many
from kvcore.http.responses import NO_CACHE, Response, json_response
from kvcore.http.writes import convert_patch, embed_entry, require_stored, write_status
from kvcore.model import JSON, ZERO, Ack, Entry, Version, is_version, to_unix_ms
from kvcore.node.auth.usage import TokenUsage
from kvcore.node.memory import NoMemoryError
from kvcore.node.metrics.families import Metrics
from kvcore.node.service import KeyValueService
from kvcore.node.transactions.operations import TransactionOperation
from kvcore.wire.batch import (
    Batch,
    BatchHeaders,
    BatchOperation,
    BatchResult,
    BatchResults,
    CheckOperation,
    DeleteOperation,
    GetOperation,
    PatchOperation,
    PutOperation,
)
from kvcore.wire.decoding import json_decoder
from kvcore.wire.kv import WriteQuery
from kvcore.wire.validation.entries import parse_embedded_value
from kvcore.wire.validation.errors import InvalidRequestError

_DECODER: Final = json_decoder(Batch)
_NOT_FOUND: Final = problem("key-not-found", KEY_NOT_FOUND)
_NAMES: Final = {Get: "get", Check: "check", Patch: "patch", Write: "put"}


class BatchController(Controller):
    """Many operations in one request."""

    tags = ("many keys",)

    @endpoint(
        "POST",
        "/batch",
        operation_id="runBatch",
        access="token",
        headers=BatchHeaders,
        responses={200: BatchResults},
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
        metrics: Metrics,
        token_usage: TokenUsage,
    ) -> Response:
        """Do many operations.

        With `atomic`, they are a transaction: they run in order, and all take effect or none. If conditions fail, the
        response is 412 and lists them. Without `atomic`, each operation succeeds or fails alone, and they have no
        order. So only increments can share a key.
        """
        runner = BatchRunner(service, limits, metrics, token_usage, grant, query.ack)
        headers = request.scope["headers"]
        idempotency_key = runner.check_head(headers)
        async with body.parse_many(parse_batch, idempotency_key) as (operations, is_atomic):
            return await runner.run(operations, is_atomic, idempotency_key, headers)


class BatchRunner(msgspec.Struct, frozen=True):
    """The steps of a batch, which the handler and the fast path share."""

    service: KeyValueService
    limits: LimitSettings
    metrics: Metrics
    token_usage: TokenUsage
    grant: Grant
    ack: Ack | None

    def check_head(self, headers: RawHeaders) -> bytes:
        """Check a request before its body is read, and return its idempotency key.

        Raises:
            InvalidRequestError: a header is invalid.
            ForbiddenError: the token can neither read nor write.
        """
        parsed = parse_write_headers(headers)
        if parsed.condition is not None:
            raise InvalidRequestError("a batch cannot have a condition as a header: add it to an operation")
        check_json_type(parsed.content_type)

        if "write" not in self.grant.scopes:
            self.grant.check_scope("read")  # each operation is checked later, when the body is parsed
        return parsed.idempotency_key

    async def run(
        self, operations: Sequence[TransactionOperation], is_atomic: bool, idempotency_key: bytes, headers: RawHeaders
    ) -> Response:
        """Run a parsed batch of either kind. Raises the errors of `build_transaction`."""
        if not is_atomic:
            return await self.run_independently(operations, headers)
        (result,) = await self.service.transact_many([self.build_transaction(operations, idempotency_key)])
        return self.build_transaction_response(operations, result)

    def build_transaction(
        self, operations: Sequence[TransactionOperation], idempotency_key: bytes, requester: Requester | None = None
    ) -> TransactionRequest:
        """Return a transaction for the service.

        Raises:
            InvalidRequestError: the request has `ack=accepted`.
            ForbiddenError: the token does not allow an operation.
        """
        require_stored(self.ack)
        for index, operation in enumerate(operations):
            try:
                self._authorize(operation)
            except ForbiddenError as error:
                raise error.with_message(f"operation {index}: {error}") from None

        if "write" not in self.grant.scopes:
            idempotency_key = b""  # if its result were saved, a read-only token could fill the store and lock keys
        return TransactionRequest(operations, idempotency_key, self.grant.name, requester)

    def build_transaction_response(
        self, operations: Sequence[TransactionOperation], result: Sequence[Entry | None] | KvcoreError
    ) -> Response:
        """Return the response to a transaction, and count its operations if it has committed."""
        if isinstance(result, KvcoreError):
            return problem_response(result)
        return self._respond(operations, list(map(_build_result, operations, result, strict=True)))

    async def run_independently(self, operations: Sequence[TransactionOperation], headers: RawHeaders) -> Response:
        """Run a batch that is not atomic, with one call to the service for each kind of operation."""
        # Sort the allowed operations by kind. Each is kept under its position in the batch, where its result belongs.
        results: list[Entry | WriteResult | KvcoreError | None] = [None] * len(operations)
        read_keys: dict[int, str] = {}
        writes: dict[int, Write] = {}
        patches: dict[int, Patch] = {}

        for index, operation in enumerate(operations):
            try:
                self._authorize(operation)
            except ForbiddenError as error:
                results[index] = error
                continue
            if type(operation) is Write:
                writes[index] = operation
            elif isinstance(operation, Get):
                read_keys[index] = operation.key
            elif isinstance(operation, Patch):
                patches[index] = operation

        calls: list[Awaitable[Sequence[Any]]] = []
        caller = self.grant.name
        max_bytes = self.limits.page_bytes
        if read_keys:
            calls.append(
                self.service.read([*read_keys.values()], from_store=bypasses_cache(headers), max_bytes=max_bytes)
            )
        if writes:
            calls.append(self.service.write([*writes.values()], ack=self.ack, caller=caller))
        if patches:
            calls.append(self.service.patch(patches.values(), caller=caller, max_bytes=max_bytes))

        # Most batches have only one kind of operation. A single call needs no task of its own.
        returned = await calls[0] if len(calls) == 1 else chain.from_iterable(await asyncio.gather(*calls))
        # The results come in the order of the calls: reads, writes, patches.
        for index, result in zip([*read_keys, *writes, *patches], returned, strict=True):
            results[index] = result.entry if type(result) is ReadResult else result

        refusal = _refuse_without_memory(results)
        return refusal or self._respond(operations, list(map(_build_result, operations, results, strict=True)))

    def _authorize(self, operation: TransactionOperation) -> None:
        kind = type(operation)
        if kind is not Write:
            self.grant.check("read", operation.key)
        if kind is Write or kind is Patch:
            self.grant.check("write", operation.key)

    def _respond(self, operations: Sequence[TransactionOperation], results: Sequence[BatchResult]) -> Response:
        """Count the operations in the metrics, by kind and status, and return the response with their results."""
        counts: dict[tuple[str, int], int] = {}  # creating a Counter would take longer than counting a small batch
        for operation, result in zip(operations, results, strict=True):
            is_delete = isinstance(operation, Write) and operation.value is None
            name = "delete" if is_delete else _NAMES[type(operation)]
            labels = (name, result.status)
            counts[labels] = counts.get(labels, 0) + 1

        has_forbidden = False
        for (name, status), count in counts.items():
            self.metrics.http.batch_operations.labels(name, str(status)).inc(count)
            has_forbidden = has_forbidden or status == 403

        if has_forbidden:  # the status of the whole batch does not show this
            self.token_usage.count_refusal(self.grant.name, "forbidden")
        return json_response(BatchResults(results), NO_CACHE)


# --- results ----------------------------------------------------------------------------------------------------------


def _refuse_without_memory(results: Collection[object]) -> Response | None:
    """Return 503 for the whole batch if there was no memory for any operation. Only that response has `Retry-After`.

    A retried write may have been applied before, and lack only the memory for its result. The batch is then not
    refused as a whole, because that would say "not-applied".
    """
    first = next(iter(results), None)
    is_refused = isinstance(first, NoMemoryError) and all(
        isinstance(result, NoMemoryError) and result.outcome == "not-applied" for result in results
    )
    return problem_response(cast("NoMemoryError", first)) if is_refused else None


def _build_result(operation: TransactionOperation, result: Entry | WriteResult | KvcoreError | None) -> BatchResult:
    """Return what the response says about one operation. A `result` of None means that the key does not exist."""
    key = operation.key
    if isinstance(result, KvcoreError):
        return _build_error_result(key, problem_response(result))

    if type(operation) is Write and result is not None:
        # A transaction returns the entry that it has stored.
        written = result if type(result) is WriteResult else WriteResult(result.version, stored=True)
        status = write_status(operation.condition, written, is_put=operation.value is not None)
        return BatchResult(status, key, written.version, "stored" if written.stored else "queued")

    if isinstance(operation, Check):
        return BatchResult(status=200, key=key, version=UNSET if result is None else result.version)
    if result is None:
        return _build_error_result(key, _NOT_FOUND)

    # What remains is a read or a patch. Both return the value.
    entry = cast("Entry", result)
    members = embed_entry(entry)
    # A client's parser drops the white space around a JSON value, so the client could not work out the stored size.
    if isinstance(operation, Get) and entry.value and entry.media_type == JSON and entry.value.strip() != entry.value:
        members["size"] = len(entry.value)
    return BatchResult(status=200, key=key, detail="stored" if isinstance(operation, Patch) else UNSET, **members)


def _build_error_result(key: str, response: Response) -> BatchResult:
    """Return the result of an operation that failed, from the response that it would get as a request."""
    return BatchResult(status=response.status, key=key, problem=Raw(response.body))


# --- parsing ----------------------------------------------------------------------------------------------------------


def parse_batch(
    body: bytes, limits: LimitSettings, idempotency_key: bytes = b""
) -> tuple[list[TransactionOperation], bool]:
    """Return the operations of a batch, and True if it is atomic. `idempotency_key` is from the header.

    Raises:
        InvalidRequestError: the batch is invalid.
    """
    batch = decode_many(body, _DECODER, limits)
    if idempotency_key and not batch.atomic:
        raise InvalidRequestError(
            'Idempotency-Key needs "atomic": true; in other batches, each operation can have an idempotency_key'
        )

    def convert(operation: BatchOperation) -> TransactionOperation:
        return _parse_operation(operation, is_atomic=batch.atomic)

    return convert_many("operations", batch.operations, convert, unique_keys=not batch.atomic), batch.atomic


def _parse_operation(operation: BatchOperation, *, is_atomic: bool) -> TransactionOperation:
    """Convert an operation from its JSON form to the form that the service takes, or raise InvalidRequestError."""
    # This uses `type(…) is`, because an `isinstance` that fails takes five times as long for a Struct, and a batch has
    # up to thousands of operations.
    if type(operation) is GetOperation:
        return Get(operation.key)

    condition = _parse_condition(operation)
    if type(operation) is CheckOperation:
        if not is_atomic:
            raise InvalidRequestError('a check needs "atomic": true')
        return _parse_check(operation, condition)

    text = operation.idempotency_key
    idempotency_key = b"" if text is None else _parse_idempotency_key(text, is_atomic=is_atomic)
    if type(operation) is PatchOperation:
        return convert_patch(operation, condition, idempotency_key)

    if idempotency_key and condition is None:
        raise InvalidRequestError("an idempotency_key needs a condition: other writes are safe to repeat without it")
    if type(operation) is DeleteOperation:
        return Write(operation.key, condition=condition, idempotency_key=idempotency_key)

    value, media_type = parse_embedded_value(operation, operation.media_type)
    expires_at_ms = to_unix_ms(operation.expires_at)
    return Write(
        operation.key, value, media_type, operation.ttl, condition, idempotency_key, expires_at_ms=expires_at_ms
    )


def _parse_check(operation: CheckOperation, condition: Condition | None) -> Check:
    has_value = operation.json_value is not UNSET or operation.binary_value is not UNSET
    if has_value == (condition is not None):
        raise InvalidRequestError("a check needs exactly one of if_match, if_none_match, value and value_base64")
    return Check(operation.key, condition, parse_embedded_value(operation, None)[0] if has_value else None)


def _parse_idempotency_key(text: str, *, is_atomic: bool) -> bytes:
    if is_atomic:
        raise InvalidRequestError("a transaction has one idempotency key: send it as the header Idempotency-Key")
    if not is_idempotency_key(text):
        raise InvalidRequestError("idempotency_key must have 1 to 255 visible ASCII characters, without quotes")
    return text.encode()


def _parse_condition(operation: PutOperation | DeleteOperation | PatchOperation | CheckOperation) -> Condition | None:
    match = operation.if_match
    if type(operation) is not DeleteOperation and operation.if_none_match is not None:
        if match is not None:
            raise InvalidRequestError("an operation can have either if_match or if_none_match")
        return ABSENT

    if match is None:
        return None
    if match == "*":
        return PRESENT
    if not is_version(match) or match == ZERO:
        raise InvalidRequestError("if_match must be a version of this service, or *")
    return Condition(Version(match))
