"""`/keys`: listing and deleting the keys that begin with a prefix."""

from __future__ import annotations

from base64 import b64decode, urlsafe_b64encode
from collections.abc import Sequence
from hashlib import blake2b
from typing import Final

import msgspec
from litestar import delete, get
from litestar.handlers import HTTPRouteHandler
from litestar.types import ASGIApp

from kvcore.backends import Listed, Scanned
from kvcore.config.settings import LimitSettings
from kvcore.errors import KvcoreError
from kvcore.http.admission.gate import grant_of
from kvcore.http.answers import NO_CACHE, json_answer
from kvcore.http.openapi import described
from kvcore.http.operations.entries import moment
from kvcore.http.problems import InvalidRequestError
from kvcore.http.reading.headers import read_headers, write_headers
from kvcore.http.reading.requests import AnyRequest, read_query
from kvcore.model import JSON
from kvcore.node.service import KeyValueService
from kvcore.wire.keys import DeletedCount, DeletedPage, DeletePageQuery, KeyPage, ListedKey, ListQuery
from kvcore.wire.kv import embedded

__all__ = ("cursor_at", "listing_handlers", "place_of", "within")

_DIGEST_BYTES: Final = 6
_WRONG_CURSOR: Final = "the cursor does not belong to this prefix: send it unchanged, or start again without it"
_encode: Final = msgspec.json.Encoder().encode


def listing_handlers(service: KeyValueService, limits: LimitSettings) -> list[HTTPRouteHandler]:
    """Return the handlers of `/keys`."""

    @get(
        "/keys", operation_class=described({200: KeyPage}, query=ListQuery), operation_id="listKeys", tags=["many keys"]
    )
    async def list_keys(request: AnyRequest) -> ASGIApp:
        """List the keys that begin with a prefix.

        The keys are in the order of their bytes. A page can have fewer keys than `limit`. Continue until `cursor` is null.
        """
        query = read_query(request.scope["query_string"], ListQuery)
        read_headers(request.scope["headers"])  # refuses conditions; a page has no ETag
        grant_of(request.scope).check("read", query.prefix)
        scanned = await service.scan(query.prefix, after=_after(query), limit=min(query.limit, limits.page_keys))
        scanned = within(scanned, limits.page_bytes, with_values=query.values)
        if query.values:
            lines = await _full_lines(service, [listed.key for listed in scanned.listed])
        else:
            lines = [_line(listed) for listed in scanned.listed]
        return json_answer(KeyPage(lines, _cursor(query, scanned)), NO_CACHE)

    @delete(
        "/keys",
        status_code=200,
        operation_class=described({200: DeletedPage}, query=DeletePageQuery),
        operation_id="deleteKeys",
        tags=["many keys"],
    )
    async def delete_keys(request: AnyRequest) -> ASGIApp:
        """Delete the keys that begin with a prefix.

        Each request deletes one page. Continue until `cursor` is null. Together, the pages cover every write that was
        acknowledged before the first request.
        """
        query = read_query(request.scope["query_string"], DeletePageQuery)
        write_headers(request.scope["headers"]).refuse_condition("a request for many keys")
        grant_of(request.scope).check("write", query.prefix)
        limit = min(query.limit, limits.page_keys)
        scanned = await service.delete_prefix(query.prefix, after=_after(query), limit=limit, ack=query.ack)
        return json_answer(DeletedPage(DeletedCount(len(scanned.listed)), _cursor(query, scanned)), NO_CACHE)

    return [list_keys, delete_keys]


def _after(query: ListQuery | DeletePageQuery) -> str | None:
    return None if query.cursor is None else place_of(query.prefix, query.cursor)


def _cursor(query: ListQuery | DeletePageQuery, scanned: Scanned) -> str | None:
    return None if scanned.after is None else cursor_at(query.prefix, scanned.after)


def within(scanned: Scanned, most_bytes: int, *, with_values: bool) -> Scanned:
    """Return the first keys that have at most `most_bytes` together, but at least one. This includes the values, if wanted."""
    total = 0
    for count, listed in enumerate(scanned.listed):
        total += len(_encode(listed.key)) + with_values * listed.size_bytes  # JSON escapes control characters
        if count and total > most_bytes:
            return Scanned(scanned.listed[:count], scanned.listed[count - 1].key)
    return scanned


def _line(listed: Listed) -> ListedKey:
    return ListedKey(listed.key, listed.version, listed.size_bytes, listed.media_type, moment(listed.expires_at_ms))


async def _full_lines(service: KeyValueService, keys: Sequence[str]) -> list[ListedKey]:
    """Return keys with their current values. Keys that were deleted since the scan are missing."""
    lines = []
    for key, found in zip(keys, await service.read(keys, from_store=True), strict=True):
        if isinstance(found, KvcoreError):
            raise found
        if (entry := found.entry) is not None:
            size, expires_at = len(entry.value or b""), moment(entry.expires_at_ms)
            value = embedded(entry.value or b"", as_json=entry.media_type == JSON)
            lines.append(ListedKey(key, entry.version, size, entry.media_type, expires_at, **value))
    return lines


# --- cursors ----------------------------------------------------------------------------------------------------------

# A cursor has a digest of the prefix, and the rest of the last key. It does not depend on the node, and does not expire.
# The console relies on this format to skip folders (pages/static/console/folders.js).


def cursor_at(prefix: str, after: str) -> str:
    """Return the cursor for the keys after `after`, which begins with `prefix`."""
    return urlsafe_b64encode(_digest(prefix) + after.removeprefix(prefix).encode()).decode().rstrip("=")


def place_of(prefix: str, cursor: str) -> str:
    """Return the key after which a listing continues.

    Raises:
        InvalidRequestError: the cursor does not belong to this prefix.
    """
    try:
        decoded = b64decode(cursor + "=" * (-len(cursor) % 4), altchars=b"-_", validate=True)
        after = prefix + decoded[_DIGEST_BYTES:].decode()
    except ValueError:
        raise InvalidRequestError(_WRONG_CURSOR) from None
    if "\0" in after or cursor_at(prefix, after) != cursor:
        raise InvalidRequestError(_WRONG_CURSOR)
    return after


def _digest(prefix: str) -> bytes:
    return blake2b(prefix.encode(), digest_size=_DIGEST_BYTES).digest()
