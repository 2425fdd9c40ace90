"""Reading and writing one key."""

from collections.abc import Iterable
from datetime import datetime, timedelta
from typing import Any, Final, overload

from msgspec.structs import replace

from kvcore.client._calls.batch_operations import (
    Delete,
    Expire,
    Get,
    Increment,
    Merge,
    Patch,
    Put,
    Written,
    build_patch,
    encode_json,
    needs_single_read,
    value_gone_error,
)
from kvcore.client._calls.responses import (
    ReceivedResponse,
    check_value_size,
    get_media_type,
    get_version,
    has_problem,
    naming_key,
    parse_expiry,
    parse_json,
    parse_retry_after,
    raise_for_status,
    unexpected_response_error,
)
from kvcore.client._calls.retry import Call, Join, Retrier, Steps
from kvcore.client._operations.tracker import Tracker
from kvcore.client._operations.writes import build_write, parse_written, resolve_idempotency_key
from kvcore.client._values.arguments import (
    build_headers,
    build_query,
    encode_body,
    percent_encode,
    to_expiry,
    to_float,
    to_key,
    to_optional_str,
    to_str,
    to_whole_seconds,
)
from kvcore.errors import RequestError, UnavailableError
from kvcore.model import Ack
from kvcore.wire.keys import ListedKey
from kvcore.wire.kv import PatchResponse, Value

MAX_WAIT_S: Final = 10.0
_NO_CACHE: Final = {"Cache-Control": "no-cache"}
_LONGEST_SENT_WAIT_S: Final = 1e9


class OneKeyOperations:
    """The operations on one key."""

    def __init__(self, retrier: Retrier, tracker: Tracker) -> None:
        self._retrier = retrier
        self._tracker = tracker
        self._near_cache = tracker.near_cache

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

        `min_version`: return this version or a newer one, and wait up to `wait_s` (at most 10) for it. `from_store`:
        read from the store, not from a cache. `if_none_match`: a value from an earlier read, or its version. If the key
        still has this version, the node does not send the value again, and this returns what you passed.

        Raises:
            VersionNotReachedError: the key did not reach `min_version` in time.
        """
        key = to_key(key)
        # This only prepares the request. It is not sent if the near cache has a value that is new enough.
        steps = self._retrier.run(self._build_get_call(key, min_version, wait_s, if_none_match, from_store))
        steps = self._tracker.track((Get(key),), steps, from_store=from_store)

        if from_store or self._near_cache is None or not key.startswith(self._near_cache.prefixes):
            return steps
        return self._get_near(key, min_version, wait_s, if_none_match, steps)

    def head(
        self, key: str, *, min_version: str | None = None, wait_s: float = MAX_WAIT_S, from_store: bool = False
    ) -> Steps[ListedKey | None]:
        """Return the version, size, media type and expiry of a key, or None if the key does not exist.

        The parameters are those of `get`.
        """
        key = to_key(key)
        steps = self._head(key, min_version, to_float("wait_s", wait_s), from_store)
        return self._tracker.track([Get(key)], steps, from_store=from_store)

    def _head(self, key: str, min_version: str | None, wait_s: float, from_store: bool) -> Steps[ListedKey | None]:
        """Try HEAD once. If that does not return the metadata, read the key with GET, within the same retry limits."""

        def parse(response: ReceivedResponse) -> ListedKey | None:
            if response.status == 429 or response.status >= 500:
                if get_media_type(response) != "application/problem+json":
                    raise unexpected_response_error(response)
                raise UnavailableError(f"responded with {response.status}", retry_after_s=parse_retry_after(response))

            version = get_version(response)
            size = response.headers.get("content-length", "")
            if response.status != 200 or version is None or not size.isdecimal():
                return None

            media_type = response.headers.get("content-type", "application/octet-stream")
            return ListedKey(key, version, int(size), media_type, parse_expiry(response))

        get_call = self._build_get_call(key, min_version, wait_s, if_none_match=None, from_store=from_store)
        headers = {**get_call.headers, "Accept-Encoding": "identity"}  # a compressed response has another size
        head_call = Call(method="HEAD", target=get_call.target, headers=headers, parse=parse, wait_s=get_call.wait_s)

        attempts = self._retrier.begin(head_call)
        metadata = None
        try:
            yield from self._retrier.check_url(attempts)
            response = yield attempts.next_attempt(head_call)
            metadata = head_call.parse(response)
        except UnavailableError as error:
            yield from attempts.pause(error)  # this raises if no retry is allowed
        if metadata is not None:
            return metadata

        # A response to HEAD has no body that could tell a missing key from another problem, so ask again with GET.
        remaining_s = max(wait_s - attempts.elapsed_s(), 0.0)
        get_call = self._build_get_call(key, min_version, remaining_s, if_none_match=None, from_store=from_store)
        value = yield from self._retrier.run(get_call, attempts)
        if value is None:
            return None
        return ListedKey(key, value.version, len(value.data), value.media_type, value.expires_at)

    def put(
        self,
        key: str,
        value: Any,
        *,
        media_type: str | None = None,
        ttl_s: float | timedelta | None = None,
        expires_at: datetime | None = None,
        ack: Ack | None = None,
        if_match: str | None = None,
        if_absent: bool = False,
        idempotency_key: str | bool = True,
    ) -> Steps[Written]:
        """Write a value. Bytes are stored unchanged, with `media_type`. Everything else is stored as JSON.

        This includes dataclasses, Pydantic models and msgspec Structs. `Value.json` reads them back by type. If a field
        would come back changed, such as a time in a named zone, this raises `RequestError`.

        `ttl_s`: the key expires after this number of seconds, rounded up to whole ones. `expires_at`: the key expires
        at this time instead, which needs a time zone. `ack`: return as soon as a durable queue has the write
        ("accepted"), or when the store has it ("stored"). By default the node decides.
        `if_match`: write only if the key has this version, or exists at all ("*"). `if_absent`: write only if the key
        does not exist. `idempotency_key`: makes it safe to repeat a conditional write. True creates one for this call,
        and False sends none. Pass your own to repeat the write in another call, within a day.

        Raises:
            ConditionFailedError: the key has another version, which is in `version`.
            IdempotencyKeyReusedError: another request has used `idempotency_key`. Nothing was changed.
        """
        key = to_key(key)
        ttl_s = to_whole_seconds("ttl_s", ttl_s)
        expires_at = to_expiry(expires_at)
        body, media_type = encode_body(value, media_type)
        if if_absent and if_match is not None:
            raise RequestError("a write can have either if_match or if_absent")

        resolved_idempotency_key = resolve_idempotency_key(idempotency_key, is_needed=if_absent or if_match is not None)
        operation = Put(key, body, media_type, ttl_s, if_match, if_absent, resolved_idempotency_key, expires_at)

        expiry_text = expires_at.isoformat() if expires_at else None
        target = f"/raw{build_query(key=key, ttl=ttl_s, expires_at=expiry_text, ack=ack)}"
        return self._put_or_delete("PUT", target, operation, ack)

    def delete(
        self, key: str, *, ack: Ack | None = None, if_match: str | None = None, idempotency_key: str | bool = True
    ) -> Steps[Written]:
        """Delete a key. Deleting a key that does not exist succeeds. The parameters are those of `put`."""
        key = to_key(key)
        operation = Delete(key, if_match, resolve_idempotency_key(idempotency_key, is_needed=if_match is not None))
        return self._put_or_delete("DELETE", f"/kv{build_query(key=key, ack=ack)}", operation, ack)

    def increment(
        self,
        key: str,
        by: int = 1,
        *,
        minimum: int | None = None,
        maximum: int | None = None,
        ttl_s: float | timedelta | None = None,
        if_match: str | None = None,
        if_absent: bool = False,
        idempotency_key: str | bool = True,
    ) -> Steps[Value]:
        """Add to a counter, and return its new value. A counter is a signed 64-bit integer, and starts at 0.

        `minimum` and `maximum` are conditions on the result, which may equal them. `ttl_s` applies only if this creates
        the key. The other parameters are those of `put`, but `idempotency_key` needs no condition. So an increment
        counts once, even if the client retries it.

        Raises:
            WrongTypeError: the value is not a JSON integer.
            CounterOverflowError: the result does not fit into 64 bits.
            ConditionFailedError: the result would be outside the bounds, or the key has another version.
            ValueGoneError: the increment has succeeded, but its value was erased before a retry could get it.
        """
        operation = Increment(to_key(key), by, ttl_s, if_match, if_absent, minimum=minimum, maximum=maximum)
        return self._patch(operation, idempotency_key)

    def merge(
        self,
        key: str,
        patch: Any,
        *,
        ttl_s: float | timedelta | None = None,
        if_match: str | None = None,
        if_absent: bool = False,
        idempotency_key: str | bool = True,
    ) -> Steps[Value]:
        """Apply a JSON merge patch (RFC 7396), and return the new value. A member that is None is removed.

        A missing key is created. The other parameters are those of `increment`, except for the bounds.

        Raises:
            WrongTypeError: the value or the patch is not a JSON object.
            TooMuchWorkError: the value or the patch is too large for a merge of this depth.
            ConditionFailedError: the key has another version.
            ValueGoneError: the merge has succeeded, but a retry could not get its value.
        """
        return self._patch(Merge(to_key(key), patch, ttl_s, if_match, if_absent), idempotency_key)

    def expire(
        self,
        key: str,
        ttl_s: float | timedelta | None,
        *,
        if_match: str | None = None,
        idempotency_key: str | bool = True,
    ) -> Steps[Value]:
        """Set the expiry of a key to `ttl_s` seconds from now, or remove it with None.

        Return the value and its new version.

        Raises:
            KeyNotFoundError: the key does not exist.
            ConditionFailedError: the key has another version.
            ValueGoneError: the expiry was set, but a retry could not get the value.
        """
        return self._patch(Expire(to_key(key), ttl_s, if_match), idempotency_key)

    def _read_near(self, keys: Iterable[str], min_version: str, wait_s: float) -> Steps[dict[str, Value | None]]:
        """Return the values of the keys that the near cache covers, unless they are too old for the caller."""
        near = self._near_cache
        if near is None:
            return {}
        covered = [key for key in keys if key.startswith(near.prefixes)]
        if not covered:
            return {}

        def is_too_old(key: str, value: Value | None) -> bool:
            # The value must be as new as the caller asks for, and as the session has seen. Versions sort as strings.
            return needs_single_read(value, max(min_version, self._tracker.get_newest_version(key)))

        values = yield from near.read(covered, wait_s, is_too_old)
        for key, value in list(values.items()):
            if is_too_old(key, value):
                del values[key]
            elif value is not None:
                self._tracker.record_version(key, value.version)
        return values

    def _get_near(
        self, key: str, min_version: str | None, wait_s: float, if_none_match: Value | str | None, otherwise: Steps[Any]
    ) -> Steps[Any]:
        """Read a key through the near cache. If that value is too old for the caller, run the steps `otherwise`."""
        values = yield from self._read_near([key], to_optional_str("min_version", min_version) or "", wait_s)
        if key not in values:
            return (yield from otherwise)

        value = values[key]
        if value is not None and isinstance(if_none_match, Value) and value.is_stale != if_none_match.is_stale:
            return value

        known_version = if_none_match.version if isinstance(if_none_match, Value) else if_none_match
        is_unchanged = value is not None and value.version == known_version
        return if_none_match if is_unchanged else value

    def _build_get_call(
        self, key: str, min_version: str | None, wait_s: float, if_none_match: Value | str | None, from_store: bool
    ) -> Call[Any]:
        """Return the request that reads a key, no older than `min_version` and than what the session has seen."""
        # The key is in the query, because proxies change paths: they merge slashes and resolve dots.
        target = f"/raw?key={percent_encode('key', key)}"

        required_version = self._tracker.get_newest_version(key)
        if min_version is not None:
            required_version = max(to_str("min_version", min_version), required_version)
        if required_version:
            # Only make the number finite, because `round` refuses infinity. The node checks the range.
            wait_s = min(max(to_float("wait_s", wait_s), -1.0), _LONGEST_SENT_WAIT_S)
            target += f"&min_version={percent_encode('min_version', required_version)}&wait={round(wait_s * 1000)}"
        else:
            wait_s = 0.0

        headers = _NO_CACHE if from_store else {}
        # Only a read without If-None-Match can be joined with other calls into a batch.
        if if_none_match is None:
            join = Join(Get(key), "read", None, bool(from_store), required_version)
            return Call(method="GET", target=target, headers=headers, parse=parse_value, wait_s=wait_s, join=join)

        version = if_none_match.version if isinstance(if_none_match, Value) else to_str("if_none_match", if_none_match)
        return Call(
            method="GET",
            target=target,
            headers=headers | build_headers({"If-None-Match": f'"{version}"'}),
            parse=lambda response: if_none_match if response.status == 304 else parse_value(response),
            wait_s=wait_s,
        )

    def _put_or_delete(self, method: str, target: str, operation: Put | Delete, ack: Ack | None) -> Steps[Written]:
        body = media_type = None
        if_absent = False
        if isinstance(operation, Put):
            body = operation.value
            media_type = operation.media_type
            if_absent = operation.if_absent

        is_conditional = if_absent or operation.if_match is not None
        # `join` describes the same write as an operation, so that it can share a batch with concurrent calls.
        join = Join(operation, "conditional" if is_conditional else "write", to_optional_str("ack", ack))
        call = build_write(
            method,
            target,
            naming_key(parse_written, operation.key) if is_conditional else parse_written,
            body,
            operation.idempotency_key,
            operation.if_match,
            if_absent,
            media_type=media_type,
            needs_key=is_conditional,
            join=join,
        )
        return self._tracker.track((operation,), self._retrier.run(call))

    def _patch(self, patch: Patch, idempotency_key: str | bool) -> Steps[Value]:
        """Send an increment, a merge or a new expiry, and return the new value."""
        resolved_idempotency_key = resolve_idempotency_key(idempotency_key, is_needed=True)
        members = build_patch(patch)
        body = encode_json(patch.key, {"data": {"key": patch.key, **members}})

        # The call may share a batch with others. It is then sent as this operation, and not as `body`.
        patch = replace(patch, idempotency_key=resolved_idempotency_key)
        if isinstance(patch, Merge):  # keep the encoded patch, because the caller may change its object meanwhile
            patch = replace(patch, patch=members["merge"])

        if_absent = not isinstance(patch, Expire) and patch.if_absent
        join = Join(patch, "conditional")
        parse = naming_key(_parse_patched_value, patch.key)
        call = build_write("PATCH", "/kv", parse, body, resolved_idempotency_key, patch.if_match, if_absent, join=join)
        return self._tracker.track((patch,), self._retrier.run(call))


def parse_value(response: ReceivedResponse) -> Value | None:
    if response.status != 200:
        if has_problem(response, "key-not-found"):
            return None
        raise_for_status(response)

    version = get_version(response)
    if version is None or response.status != 200:
        raise unexpected_response_error(response)
    check_value_size(response)

    media_type = response.headers.get("content-type", "application/octet-stream")
    return Value(data=response.body, media_type=media_type, version=version, expires_at=parse_expiry(response))


def _parse_patched_value(response: ReceivedResponse) -> Value:
    raise_for_status(response)
    data = parse_json(response, PatchResponse).data
    if data.value_gone:
        raise value_gone_error(data.version)

    value = data.to_value(data.media_type or "", data.version, data.expires_at or None)
    if value is None or not data.media_type:
        raise unexpected_response_error(response)
    return value
