"""`/keys`: listing and deleting the keys that begin with a prefix."""

from __future__ import annotations

from base64 import b64decode, urlsafe_b64encode
from collections.abc import Sequence
from hashlib import blake2b
from typing import Final

import msgspec
from litestar import Controller

from kvcore.access import Grant
from kvcore.backends import KeyMetadata, ScanPage
from kvcore.config.settings import LimitSettings
from kvcore.errors import KvcoreError
from kvcore.http.endpoint import endpoint
from kvcore.http.headers import parse_read_headers, parse_write_headers
from kvcore.http.requests import AnyRequest
from kvcore.http.responses import NO_CACHE
from kvcore.model import JSON, to_datetime
from kvcore.node.service import KeyValueService
from kvcore.validation.errors import InvalidRequestError
from kvcore.wire.keys import DeletedCount, DeletedPage, DeletePageQuery, KeyPage, ListedKey, ListQuery
from kvcore.wire.kv import embed_value

__all__ = ("KeysController", "decode_cursor", "encode_cursor", "truncate_page")

_DIGEST_BYTES: Final = 6
_WRONG_CURSOR: Final = "the cursor does not belong to this prefix: send it unchanged, or start again without it"
_encode: Final = msgspec.json.Encoder().encode


class KeysController(Controller):
    """The keys that begin with a prefix."""

    tags = ("many keys",)

    @endpoint("GET", "/keys", operation_id="listKeys", access="token", cache_control=NO_CACHE)
    async def list_keys(
        self, request: AnyRequest, query: ListQuery, service: KeyValueService, grant: Grant, limits: LimitSettings
    ) -> KeyPage:
        """List the keys that begin with a prefix.

        The keys are in the order of their bytes. A page can have fewer keys than `limit`. Continue until `cursor` is null.
        """
        parse_read_headers(request.scope["headers"])  # refuses conditions; a page has no ETag
        grant.check("read", query.prefix)
        page = await service.scan(query.prefix, after=_start_after(query), limit=min(query.limit, limits.page_keys))
        page = truncate_page(page, limits.page_bytes, with_values=query.values)
        if query.values:
            items = await _read_items_with_values(service, [metadata.key for metadata in page.items])
        else:
            items = [_build_item(metadata) for metadata in page.items]
        return KeyPage(items, _next_cursor(query, page))

    @endpoint("DELETE", "/keys", operation_id="deleteKeys", access="token", cache_control=NO_CACHE)
    async def delete_keys(
        self, request: AnyRequest, query: DeletePageQuery, service: KeyValueService, grant: Grant, limits: LimitSettings
    ) -> DeletedPage:
        """Delete the keys that begin with a prefix.

        Each request deletes one page. Continue until `cursor` is null. Together, the pages cover every write that was
        acknowledged before the first request.
        """
        parse_write_headers(request.scope["headers"]).refuse_condition("a request for many keys")
        grant.check("write", query.prefix)
        limit = min(query.limit, limits.page_keys)
        page = await service.delete_prefix(query.prefix, after=_start_after(query), limit=limit, ack=query.ack)
        return DeletedPage(DeletedCount(len(page.items)), _next_cursor(query, page))


def _start_after(query: ListQuery | DeletePageQuery) -> str | None:
    return None if query.cursor is None else decode_cursor(query.prefix, query.cursor)


def _next_cursor(query: ListQuery | DeletePageQuery, page: ScanPage) -> str | None:
    return None if page.after is None else encode_cursor(query.prefix, page.after)


def truncate_page(page: ScanPage, max_bytes: int, *, with_values: bool) -> ScanPage:
    """Return the first keys that have at most `max_bytes` together, but at least one. This includes the values, if wanted."""
    total = 0
    for count, metadata in enumerate(page.items):
        total += len(_encode(metadata.key)) + with_values * metadata.size_bytes  # JSON escapes control characters
        if count and total > max_bytes:
            return ScanPage(page.items[:count], page.items[count - 1].key)
    return page


def _build_item(metadata: KeyMetadata) -> ListedKey:
    return ListedKey(
        metadata.key, metadata.version, metadata.size_bytes, metadata.media_type, to_datetime(metadata.expires_at_ms)
    )


async def _read_items_with_values(service: KeyValueService, keys: Sequence[str]) -> list[ListedKey]:
    """Return keys with their current values. Keys that were deleted since the scan are missing."""
    items = []
    for key, result in zip(keys, await service.read(keys, from_store=True), strict=True):
        if isinstance(result, KvcoreError):
            raise result
        if (entry := result.entry) is not None:
            size, expires_at = len(entry.value or b""), to_datetime(entry.expires_at_ms)
            value = embed_value(entry.value or b"", as_json=entry.media_type == JSON)
            items.append(ListedKey(key, entry.version, size, entry.media_type, expires_at, **value))
    return items


# --- cursors ----------------------------------------------------------------------------------------------------------

# A cursor has a digest of the prefix, and the rest of the last key. It does not depend on the node, and does not expire.
# The console relies on this format to skip folders (static/console/folders.js).


def encode_cursor(prefix: str, after: str) -> str:
    """Return the cursor for the keys after `after`, which begins with `prefix`."""
    return urlsafe_b64encode(_digest(prefix) + after.removeprefix(prefix).encode()).decode().rstrip("=")


def decode_cursor(prefix: str, cursor: str) -> str:
    """Return the key after which a listing continues.

    Raises:
        InvalidRequestError: the cursor does not belong to this prefix.
    """
    try:
        decoded = b64decode(cursor + "=" * (-len(cursor) % 4), altchars=b"-_", validate=True)
        after = prefix + decoded[_DIGEST_BYTES:].decode()
    except ValueError:
        raise InvalidRequestError(_WRONG_CURSOR) from None
    if "\0" in after or encode_cursor(prefix, after) != cursor:
        raise InvalidRequestError(_WRONG_CURSOR)
    return after


def _digest(prefix: str) -> bytes:
    return blake2b(prefix.encode(), digest_size=_DIGEST_BYTES).digest()
