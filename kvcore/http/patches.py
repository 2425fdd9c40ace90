"""The checks and responses of patches, which the handlers, batches and the fast path share."""

from __future__ import annotations

from typing import Any

from msgspec import UNSET, Raw, UnsetType

from kvcore.access import Grant
from kvcore.errors import KvcoreError
from kvcore.http.problems import problem_response
from kvcore.http.responses import Response, json_response
from kvcore.model import JSON, Ack, Entry, to_datetime
from kvcore.node.service import Condition, Patch
from kvcore.validation.errors import InvalidRequestError
from kvcore.wire.batch import PatchOperation
from kvcore.wire.kv import (
    PatchData,
    PatchedValue,
    PatchResponse,
    WriteQuery,
    embed_value,
)

__all__ = (
    "build_patch",
    "build_patch_response",
    "check_patch_request",
    "embed_entry",
    "require_stored",
)


def check_patch_request(query: WriteQuery, grant: Grant) -> None:
    """Check a `PATCH` before its body is read. Raise ForbiddenError or InvalidRequestError."""
    grant.check_scope("read")  # the response has the value
    grant.check_scope("write")
    require_stored(query.ack)


def require_stored(ack: Ack | None) -> None:
    """Raise InvalidRequestError if a patch or a transaction asks for the queue."""
    if ack == "accepted":
        raise InvalidRequestError("patches and transactions are always stored: remove ack=accepted")


def build_patch(data: PatchData | PatchOperation, condition: Condition | None, idempotency_key: bytes) -> Patch:
    """Convert the body of a patch to a `Patch`.

    Raises:
        InvalidRequestError: it changes nothing, or has both `increment` and `merge`.
    """
    increment = None if isinstance(data.increment, UnsetType) else data.increment
    merge = bytes(data.merge) if isinstance(data.merge, Raw) else None
    if increment is not None and merge is not None:
        raise InvalidRequestError("a patch can have either increment or merge: keep a counter in a separate key")
    if increment is None and merge is None and data.ttl is UNSET:
        raise InvalidRequestError("a patch needs increment, merge or ttl")
    return Patch(data.key, increment, merge, data.ttl, condition, idempotency_key)


def build_patch_response(key: str, result: Entry | KvcoreError) -> Response:
    """Return the response to a `PATCH`."""
    if isinstance(result, KvcoreError):
        return problem_response(result)
    body = PatchResponse(PatchedValue(key=key, **embed_entry(result)), "stored")
    return json_response(body, b'etag: "%s"\r\n' % result.version.encode())


def embed_entry(entry: Entry) -> dict[str, Any]:
    """Return the members of a response that describe an entry with its value."""
    return {
        "version": entry.version,
        "media_type": entry.media_type,
        "expires_at": to_datetime(entry.expires_at_ms),
        **embed_value(entry.value or b"", as_json=entry.media_type == JSON),
    }
