"""The request and the response of a write, which several operations share."""

from collections.abc import Callable
from typing import Final

from kvcore.client._calls.batch_operations import Written
from kvcore.client._calls.responses import ReceivedResponse, parse_json, raise_for_status
from kvcore.client._calls.retry import Call, Join, RetryWindow
from kvcore.client._values.arguments import build_headers, to_str
from kvcore.model import JSON
from kvcore.wire.idempotency import generate_idempotency_key, is_short_lived
from kvcore.wire.kv import WriteResponse

_MAX_JOINED_BODY_BYTES: Final = 16 << 10
"""A larger write gains nothing from a batch."""


def build_write[T](
    method: str,
    target: str,
    parse: Callable[[ReceivedResponse], T],
    body: bytes | None,
    idempotency_key: str | None,
    if_match: str | None = None,
    if_absent: bool = False,
    *,
    media_type: str | None = JSON,
    needs_key: bool = True,
    join: Join | None = None,
) -> Call[T]:
    """Return the request for a write. `needs_key`: repeating the write is safe only with an idempotency key."""
    headers = {} if body is None else {"Content-Type": media_type}
    if if_match is not None:
        headers["If-Match"] = "*" if if_match == "*" else f'"{to_str("if_match", if_match)}"'
    if if_absent:
        headers["If-None-Match"] = "*"
    if idempotency_key is not None:
        headers["Idempotency-Key"] = idempotency_key

    return Call(
        method=method,
        target=target,
        headers=build_headers(headers),
        body=body,
        is_write=True,
        idempotent=not needs_key or idempotency_key is not None,
        window=RetryWindow() if idempotency_key and is_short_lived(idempotency_key) else None,
        parse=parse,
        join=join if len(body or b"") <= _MAX_JOINED_BODY_BYTES else None,
    )


def parse_written(response: ReceivedResponse) -> Written:
    raise_for_status(response)
    result = parse_json(response, WriteResponse)
    return Written(
        key=result.data.key,
        version=result.data.version,
        stored=result.detail == "stored",
        created=response.status == 201,
    )


def resolve_idempotency_key(idempotency_key: str | bool, *, is_needed: bool) -> str | None:
    """Return the caller's own key. For True, return a new key if the request needs one. Otherwise return None."""
    if idempotency_key is not True and not isinstance(idempotency_key, bool | None):
        return to_str("idempotency_key", idempotency_key)
    return generate_idempotency_key() if idempotency_key and is_needed else None
