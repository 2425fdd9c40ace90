"""The operations on keys, without I/O: what to send, and what the responses mean."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, Final, TypeVar, overload
from uuid import uuid4

import httpx

from kvcore.client._arguments import build_headers, build_key_path, build_query, check_type, encode_body
from kvcore.client._batch_operations import (
    Check,
    Expire,
    Get,
    Increment,
    Merge,
    Operation,
    Patch,
    Result,
    Written,
    build_patch,
    encode_json,
    encode_operation,
    parse_results,
)
from kvcore.client._batches import BatchRunner
from kvcore.client._responses import (
    SeenVersions,
    get_media_type,
    get_version,
    has_problem,
    json_parser,
    parse_expiry,
    parse_json,
    parse_retry_after,
    raise_for_status,
    unexpected_response_error,
)
from kvcore.client._retry import Attempt, Call, Retrier, Steps
from kvcore.client._watch import build_changes_call
from kvcore.errors import ConditionFailedError, RequestError, UnavailableError, unwrap
from kvcore.model import JSON, Ack
from kvcore.wire.changes import MAX_CHANGES, NOW, ChangePage
from kvcore.wire.health import CacheStats, Health, Ready
from kvcore.wire.keys import DeletedPage, KeyPage, ListedKey
from kvcore.wire.kv import PatchResponse, Value, WriteResponse

__all__ = ("Operations",)

T = TypeVar("T")

MAX_WAIT_S: Final = 10.0
MAX_OPERATIONS: Final = 1000
MAX_BATCH_BYTES: Final = (8 << 20) - 1024


class Operations:
    """The operations of `Client` and `AsyncClient`."""

    def __init__(self, retrier: Retrier, seen_versions: SeenVersions) -> None:
        self._retrier = retrier
        self._seen_versions = seen_versions

    # --- one key ------------------------------------------------------------------------------------------------------

    @overload
    def get(
        self,
        key: str,
        *,
        min_version: str | None = ...,
        wait_s: float = ...,
        from_store: bool = ...,
        if_none_match: Value | None = ...,
    ) -> Steps[Value | None]: ...

    @overload
    def get(
        self,
        key: str,
        *,
        min_version: str | None = ...,
        wait_s: float = ...,
        from_store: bool = ...,
        if_none_match: str,
    ) -> Steps[Value | str | None]: ...

    def get(
        self,
        key: str,
        *,
        min_version: str | None = None,
        wait_s: float = MAX_WAIT_S,
        from_store: bool = False,
        if_none_match: Value | str | None = None,
    ) -> Steps[Value | str | None]:
        """Return the value of a key, or None if the key does not exist.

        `min_version`: return this version or a newer one, and wait up to `wait_s` (at most 10) for it.
        `from_store`: read from the store, not from the cache.
        `if_none_match`: a value that you have, or its version. If the key still has this version, the node does not send the
        value again, and this returns what you passed.

        Raises:
            VersionNotReachedError: the key did not reach `min_version` in time.
        """
        return self._retrier.run(self._build_get_call(key, min_version, wait_s, if_none_match, from_store=from_store))

    def head(
        self, key: str, *, min_version: str | None = None, wait_s: float = MAX_WAIT_S, from_store: bool = False
    ) -> Steps[ListedKey | None]:
        """Return the version, size, media type and expiry of a key, or None if the key does not exist.

        The parameters are those of `get`.
        """

        def parse(response: httpx.Response) -> ListedKey | None:
            if response.status_code == httpx.codes.TOO_MANY_REQUESTS or response.is_server_error:
                raise UnavailableError(
                    f"responded with {response.status_code}", retry_after_s=parse_retry_after(response)
                )
            version, size = get_version(response), str(response.headers.get("content-length", ""))
            if response.status_code != httpx.codes.OK or version is None or not size.isdecimal():
                return None
            self._seen_versions.record(key, version)
            media_type = response.headers.get("content-type", "application/octet-stream")
            return ListedKey(key, version, int(size), media_type, parse_expiry(response))

        headers: dict[str, str | None] = {"Accept-Encoding": "identity"}  # a compressed response has another size
        call = self._build_read_call("HEAD", key, parse, headers, min_version, wait_s, from_store=from_store)
        attempts = self._retrier.begin(call)
        metadata = None
        try:
            yield from self._retrier.check_url(attempts)
            metadata = call.parse((yield Attempt(call, attempts.timeout_s())))
        except UnavailableError as error:
            delay_s = attempts.next_delay_s(error)
            yield delay_s
        if metadata is not None:
            return metadata
        # A response to HEAD has no body, so it does not say what is wrong. GET does.
        remaining_s = max(wait_s - attempts.elapsed_s(), 0.0)
        get = self._build_get_call(key, min_version, remaining_s, None, from_store=from_store)
        value = yield from self._retrier.run(get, attempts)
        if value is None:
            return None
        return ListedKey(key, value.version, len(value.data), value.media_type, value.expires_at)

    def put(
        self,
        key: str,
        value: Any,
        *,
        media_type: str | None = None,
        ttl_s: int | None = None,
        ack: Ack | None = None,
        if_match: str | None = None,
        if_absent: bool = False,
        idempotency_key: str | bool = True,
    ) -> Steps[Written]:
        """Write a value. Bytes are stored unchanged, with `media_type`. Everything else is stored as JSON.

        `ttl_s`: the key expires after this number of seconds.
        `ack`: return as soon as a durable queue has the write ("accepted"), or when the store has it ("stored"). By default
        the node decides.
        `if_match`: write only if the key has this version, or exists at all ("*").
        `if_absent`: write only if the key does not exist.
        `idempotency_key`: makes it safe to repeat a conditional write. True creates one for this call, and False sends none.
        Pass your own to repeat the write in another call.

        Raises:
            ConditionFailedError: the key has another version, which is in `version`.
            UnsupportedError: the store does not support idempotency keys.
        """
        check_type("ttl_s", ttl_s, int | None)
        body, media_type = encode_body(value, media_type)
        if if_absent and if_match is not None:
            raise RequestError("a write can have either if_match or if_absent")
        headers = {"Content-Type": media_type, "If-None-Match": "*" if if_absent else None}
        return self._write("PUT", key, build_query(ttl=ttl_s, ack=ack), headers, if_match, idempotency_key, body)

    def delete(
        self, key: str, *, ack: Ack | None = None, if_match: str | None = None, idempotency_key: str | bool = True
    ) -> Steps[Written]:
        """Delete a key. Deleting a key that does not exist succeeds. The parameters are those of `put`."""
        return self._write("DELETE", key, build_query(ack=ack), {}, if_match, idempotency_key, None)

    def increment(
        self,
        key: str,
        by: int = 1,
        *,
        ttl_s: int | None = None,
        if_match: str | None = None,
        if_absent: bool = False,
        idempotency_key: str | bool = True,
    ) -> Steps[Value]:
        """Add to a counter, and return its new value. A counter is a signed 64-bit integer, and starts at 0.

        `ttl_s` applies only if this creates the key. The other parameters are those of `put`, but `idempotency_key` needs no
        condition. So an increment counts once, even if the client retries it.

        Raises:
            WrongTypeError: the value is not a JSON integer.
            CounterOverflowError: the result does not fit into 64 bits.
            ConditionFailedError: the key has another version.
        """
        return self._patch(Increment(key, by, ttl_s, if_match), idempotency_key, if_absent=if_absent)

    def merge(
        self,
        key: str,
        patch: Any,
        *,
        ttl_s: int | None = None,
        if_match: str | None = None,
        if_absent: bool = False,
        idempotency_key: str | bool = True,
    ) -> Steps[Value]:
        """Apply a JSON merge patch (RFC 7396), and return the new value. A member that is None is removed.

        A missing key is created. The other parameters are those of `increment`.

        Raises:
            WrongTypeError: the value is not JSON.
            ConditionFailedError: the key has another version.
        """
        return self._patch(Merge(key, patch, ttl_s, if_match), idempotency_key, if_absent=if_absent)

    def expire(
        self, key: str, ttl_s: int | None, *, if_match: str | None = None, idempotency_key: str | bool = True
    ) -> Steps[Value]:
        """Let a key expire `ttl_s` seconds from now, or never if that is None. Return its value, which has a new version.

        Raises:
            KeyNotFoundError: the key does not exist.
            ConditionFailedError: the key has another version.
        """
        return self._patch(Expire(key, ttl_s, if_match), idempotency_key, if_absent=False)

    # --- many keys ----------------------------------------------------------------------------------------------------

    def batch(
        self,
        operations: Iterable[Operation],
        *,
        ack: Ack | None = None,
        from_store: bool = False,
        max_operations: int = MAX_OPERATIONS,
        max_bytes: int = MAX_BATCH_BYTES,
    ) -> Steps[list[Result]]:
        """Do many operations in a few requests, and return the result of each, in the same order.

        This is not a transaction: an operation that fails has its error as its result, and the others continue. Operations
        are retried under the same rules as single ones. Operations on the same key are done in their order.

        `max_operations` and `max_bytes` limit one request. The defaults match those of a node. If a node has lower limits,
        the client sends smaller requests.

        Raises:
            RequestError: an operation is invalid. Nothing was sent.
            KvcoreError: the first request failed. If a later request fails, its error is the result of its operations, and
                the remaining operations are not sent.
        """

        def read(key: str) -> Steps[Value | None]:
            return self.get(key, from_store=from_store)

        runner = BatchRunner(self._retrier, self._seen_versions, read, ack=ack, from_store=from_store)
        return runner.run(operations, max_operations, max_bytes)

    def transaction(
        self, operations: Iterable[Operation], *, idempotency_key: str | bool = True
    ) -> Steps[list[Written | Value | None]]:
        """Do up to 1,000 operations in one request, all or none. Return the result of each, in the same order.

        The operations run in order on one snapshot of the store, and see the writes before them.

        `idempotency_key` covers the whole transaction, so the operations must not have their own. True creates one if the
        transaction writes, and False sends none. Pass your own to repeat the transaction in another call.

        Raises:
            ConditionFailedError: nothing was changed. `operations` lists the conditions that failed.
            RequestError: an operation failed, or the transaction is too large. Nothing was changed.
            UnsupportedError: the store does not support transactions.
        """
        operation_list = list(operations)
        if not operation_list:
            return []
        is_write = any(not isinstance(operation, Get | Check) for operation in operation_list)
        effective_key = _resolve_idempotency_key(idempotency_key, is_needed=is_write)

        def parse(response: httpx.Response) -> list[Written | Value | None]:
            try:
                results = parse_results(operation_list, response)
            except ConditionFailedError as error:
                for failure in error.operations:
                    if failure.version:
                        self._seen_versions.record(failure.key, failure.version)
                raise
            for operation, result in zip(operation_list, results, strict=True):
                if isinstance(result, Written | Value):
                    self._seen_versions.record(operation.key, result.version)
            return [unwrap(result) for result in results]

        call = Call(
            method="POST",
            target="/batch",
            headers=build_headers({"Content-Type": JSON, "Idempotency-Key": effective_key}),
            body=b'{"atomic":true,"operations":[%s]}' % b",".join(map(encode_operation, operation_list)),
            is_write=is_write,
            idempotent=not is_write or effective_key is not None,
            parse=parse,
        )
        return (yield from self._retrier.run(call))

    def page(
        self,
        prefix: str = "",
        *,
        start: str | None = None,
        end: str | None = None,
        reverse: bool = False,
        delimiter: str | None = None,
        values: bool = False,
        limit: int = 1000,
        cursor: str | None = None,
    ) -> Steps[KeyPage]:
        """Return a page of the keys that begin with a prefix, in the order of their bytes.

        `start`, `end`: only keys with `start <= key < end`, also with `reverse`, which lists in descending order.
        `delimiter`: keys that have it after the prefix are left out, and their folders are in the `prefixes` of the page.

        Pass the `cursor` of a page to get the next one. It is None on the last page, works on every node, and does not
        expire. A page can be empty and not be the last.
        """
        check_type("prefix", prefix, str)
        for name, text in (("start", start), ("end", end), ("delimiter", delimiter)):
            if text is not None:
                check_type(name, text, str)
        query = build_query(
            prefix=prefix,
            start=start,
            end=end,
            reverse="true" if reverse else None,
            delimiter=delimiter,
            limit=limit,
            cursor=cursor,
            values="true" if values else None,
        )
        return self._retrier.run(Call(method="GET", target=f"/keys{query}", parse=json_parser(KeyPage)))

    def delete_prefix(
        self, prefix: str, *, ack: Ack | None = None, progress: Callable[[int], object] | None = None
    ) -> Steps[int]:
        """Delete all keys that begin with a prefix, and return their number. An empty prefix deletes all keys.

        The client calls `progress` with the number of deleted keys after each request. If this fails, call it again.
        """
        check_type("prefix", prefix, str)
        deleted, cursor = 0, None
        while True:
            query = build_query(prefix=prefix, limit=1000, cursor=cursor, ack=ack)
            call = Call(method="DELETE", target=f"/keys{query}", is_write=True, parse=json_parser(DeletedPage))
            page = yield from self._retrier.run_part(call, may_have_applied=cursor is not None)
            deleted += page.data.deleted
            if progress:
                progress(deleted)
            cursor = page.cursor
            if cursor is None:
                return deleted

    def changes(
        self, prefix: str = "", *, after: str = NOW, values: bool = False, wait_s: int = 0, limit: int = MAX_CHANGES
    ) -> Steps[ChangePage]:
        """Return one page of the changes of the keys that begin with a prefix.

        `after`: the `cursor` of a page or a change, "now", or "beginning" to get all existing keys first.
        `wait_s`: wait up to this long (at most 60) for a change. This time is added to the limits of `Retries`.

        Raises:
            CursorExpiredError: the feed cannot continue without a gap. Start again from "beginning".
        """
        call = build_changes_call(prefix, after, values=values, wait_s=wait_s, limit=limit)
        return self._retrier.run(call, self._retrier.begin(call, extra_s=call.wait_s))

    # --- the node -----------------------------------------------------------------------------------------------------

    def health(self) -> Steps[Health]:
        """Return the health of the node, even if it is unhealthy."""

        def parse(response: httpx.Response) -> Health:
            if get_media_type(response) != JSON:  # an unhealthy node returns 503, but not with a problem
                raise_for_status(response)
            return parse_json(response, Health)

        return self._retrier.run(Call(method="GET", target="/health", parse=parse))

    def is_ready(self) -> Steps[bool]:
        """Return False if the node is starting or stopping."""

        def parse(response: httpx.Response) -> bool:
            if has_problem(response, "draining"):
                return False
            raise_for_status(response)
            parse_json(response, Ready)  # any web server could return 200
            return True

        return self._retrier.run(Call(method="GET", target="/health/ready", parse=parse))

    def metrics(self) -> Steps[str]:
        """Return the metrics of the node in the Prometheus text format."""

        def parse(response: httpx.Response) -> str:
            raise_for_status(response)
            return response.text

        return self._retrier.run(Call(method="GET", target="/metrics", parse=parse))

    def cache_stats(self) -> Steps[CacheStats]:
        """Return the size and the hit rate of the cache."""
        return self._retrier.run(Call(method="GET", target="/cache/stats", parse=json_parser(CacheStats)))

    # ------------------------------------------------------------------------------------------------------------------

    def _build_get_call(
        self, key: str, min_version: str | None, wait_s: float, if_none_match: Value | str | None, *, from_store: bool
    ) -> Call[Any]:
        known_version = if_none_match.version if isinstance(if_none_match, Value) else if_none_match

        def parse(response: httpx.Response) -> Value | str | None:
            if response.status_code == httpx.codes.NOT_MODIFIED and known_version is not None:
                self._seen_versions.record(key, known_version)
                return if_none_match
            if has_problem(response, "key-not-found"):
                return None
            raise_for_status(response)
            version = get_version(response)
            if version is None or response.status_code != httpx.codes.OK:
                raise unexpected_response_error(response)
            self._seen_versions.record(key, version)
            media_type = response.headers.get("content-type", "application/octet-stream")
            return Value(
                data=response.content, media_type=media_type, version=version, expires_at=parse_expiry(response)
            )

        headers = {"If-None-Match": None if known_version is None else f'"{known_version}"'}
        return self._build_read_call("GET", key, parse, headers, min_version, wait_s, from_store=from_store)

    def _build_read_call(
        self,
        method: str,
        key: str,
        parse: Callable[[httpx.Response], T],
        headers: dict[str, str | None],
        min_version: str | None,
        wait_s: float,
        *,
        from_store: bool,
    ) -> Call[T]:
        path = build_key_path(key)
        newest = max(min_version or "", self._seen_versions.newest(key))
        query = build_query(min_version=newest, wait=round(wait_s * 1000)) if newest else ""
        headers["Cache-Control"] = "no-cache" if from_store else None
        return Call(
            method=method,
            target=path + query,
            headers=build_headers(headers),
            parse=parse,
            wait_s=wait_s if newest else 0.0,
        )

    def _write(
        self,
        method: str,
        key: str,
        query: str,
        headers: dict[str, str | None],
        if_match: str | None,
        idempotency_key: str | bool,
        body: bytes | None,
    ) -> Steps[Written]:
        headers["If-Match"] = _format_if_match(if_match)
        is_conditional = if_match is not None or headers.get("If-None-Match") is not None
        headers["Idempotency-Key"] = effective_key = _resolve_idempotency_key(idempotency_key, is_needed=is_conditional)

        def parse(response: httpx.Response) -> Written:
            self._raise_for_write(key, response)
            result = parse_json(response, WriteResponse)
            self._seen_versions.record(key, result.data.version)
            return Written(
                key=result.data.key,
                version=result.data.version,
                stored=result.detail == "stored",
                created=response.status_code == httpx.codes.CREATED,
            )

        call = Call(
            method=method,
            target=build_key_path(key) + query,
            headers=build_headers(headers),
            body=body,
            is_write=True,
            idempotent=not is_conditional or isinstance(effective_key, str),
            parse=parse,
        )
        return self._retrier.run(call)

    def _patch(self, patch: Patch, idempotency_key: str | bool, *, if_absent: bool) -> Steps[Value]:
        check_type("key", patch.key, str)
        effective_key = _resolve_idempotency_key(idempotency_key, is_needed=True)
        headers = {
            "Content-Type": JSON,
            "If-Match": _format_if_match(patch.if_match),
            "If-None-Match": "*" if if_absent else None,
            "Idempotency-Key": effective_key,
        }

        def parse(response: httpx.Response) -> Value:
            self._raise_for_write(patch.key, response)
            data = parse_json(response, PatchResponse).data
            value = data.to_value(data.media_type, data.version, data.expires_at)
            if value is None:
                raise unexpected_response_error(response)
            self._seen_versions.record(patch.key, value.version)
            return value

        call = Call(
            method="PATCH",
            target="/kv",
            headers=build_headers(headers),
            body=encode_json(patch.key, {"data": {"key": patch.key, **build_patch(patch)}}),
            is_write=True,
            idempotent=effective_key is not None,
            parse=parse,
        )
        return self._retrier.run(call)

    def _raise_for_write(self, key: str, response: httpx.Response) -> None:
        try:
            raise_for_status(response)
        except ConditionFailedError as error:
            if error.version is not None:
                self._seen_versions.record(key, error.version)  # the next read must see it
            raise


def _format_if_match(if_match: str | None) -> str | None:
    check_type("if_match", if_match, str | None)
    return if_match if if_match in (None, "*") else f'"{if_match}"'


def _resolve_idempotency_key(idempotency_key: str | bool, *, is_needed: bool) -> str | None:
    if isinstance(idempotency_key, str):
        return idempotency_key
    return uuid4().hex if idempotency_key and is_needed else None
