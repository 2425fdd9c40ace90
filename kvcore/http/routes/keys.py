"""`/keys`: listing and deleting the keys that begin with a prefix."""

import asyncio
import re
from collections.abc import Sequence
from typing import Final

import msgspec
from litestar import Controller

from kvcore.backends.authenticator import Grant
from kvcore.backends.key_range import KeyRange
from kvcore.backends.operations import DeletionPosition, ReadResult
from kvcore.backends.store import KeyMetadata
from kvcore.config.settings import LimitSettings
from kvcore.errors import OverloadedError, ResponseTooLargeError
from kvcore.http.endpoint import endpoint
from kvcore.http.headers import parse_read_headers, parse_write_headers
from kvcore.http.requests import AnyRequest
from kvcore.http.responses import NO_CACHE
from kvcore.http.turns import Turns
from kvcore.model import JSON, Version, to_datetime
from kvcore.node.prefixes.folders import MAX_PAGE_S, FolderRequest
from kvcore.node.scanner import truncate_page
from kvcore.node.service import KeyValueService
from kvcore.system.page_size import PageSize, count_fitting
from kvcore.wire.cursors import decode_cursor, encode_cursor
from kvcore.wire.keys import (
    DeletedCount,
    DeletedPage,
    DeletePageHeaders,
    DeletePageQuery,
    KeyPage,
    ListedKey,
    ListQuery,
)
from kvcore.wire.validation.errors import InvalidRequestError

_MAX_GROWTH_BYTES: Final = 8 << 20
"""Values can grow between the scan and the read. If a page grows by more than this, the request gets 503."""
_PART_BYTES: Final = 1 << 20
"""A page reads its values from the store in parts. The first part has this size, and quick parts grow."""
_DELETION_CURSOR: Final = re.compile(r"([0-9a-f]{24})\.(.*)")
_encode: Final = msgspec.json.Encoder().encode


class KeysController(Controller):
    """The keys that begin with a prefix."""

    tags = ("many keys",)

    @endpoint("GET", "/keys", operation_id="listKeys", access="token", cache_control=NO_CACHE)
    async def list_keys(
        self,
        *,
        request: AnyRequest,
        query: ListQuery,
        service: KeyValueService,
        turns: Turns,
        grant: Grant,
        limits: LimitSettings,
    ) -> KeyPage:
        """List the keys that begin with a prefix.

        The keys are in the order of their bytes. A page can have fewer keys than `limit`. Continue until `cursor` is
        null. With `delimiter`, the keys in a folder are left out, and the folder appears once in `prefixes`.
        """
        parse_read_headers(request.scope["headers"])  # refuses conditions; a page has no ETag
        grant.check("read", query.prefix)

        async with turns.listing(query.limit):
            delimiters = [text for text in (query.delimiter, query.other_delimiter) if text]
            if delimiters:
                return await _list_folder(service, query, delimiters, limits)
            return await _list_range(service, query, limits)

    @endpoint(
        "DELETE", "/keys", operation_id="deleteKeys", access="token", headers=DeletePageHeaders, cache_control=NO_CACHE
    )
    async def delete_keys(
        self, request: AnyRequest, query: DeletePageQuery, service: KeyValueService, turns: Turns, grant: Grant
    ) -> DeletedPage:
        """Delete the keys that begin with a prefix.

        Each request deletes one page. Continue until `cursor` is null. Together, the pages cover every write that was
        acknowledged before the first request. `POST /undo` brings the keys back if the response has a `deletion_id`. It
        has none if `undo` is false, or if the node keeps no deletions (`history.undo_s = 0`).
        """
        headers = parse_write_headers(request.scope["headers"])
        if headers.condition is not None:
            raise InvalidRequestError("a request for many keys cannot have a condition")
        grant.check_prefix_write(query.prefix)

        async with turns.deletion(is_first_page=query.cursor is None):
            page = await service.delete_prefix(
                query.prefix,
                after=None if query.cursor is None else _parse_deletion_cursor(query.prefix, query.cursor),
                limit=query.limit,
                ack=query.ack,
                caller=grant.name,
                undo=query.undo,
                idempotency_key=headers.idempotency_key,
            )

        cursor = None if page.after is None else _build_deletion_cursor(query.prefix, page.after)
        return DeletedPage(DeletedCount(len(page.keys), page.deletion_id), cursor)


async def _list_range(service: KeyValueService, query: ListQuery, limits: LimitSettings) -> KeyPage:
    key_range = KeyRange(query.start, query.end, query.reverse)
    page = await service.scan(query.prefix, key_range=key_range, after=_parse_position(query), limit=query.limit)
    page = truncate_page(page, limits.page_bytes, with_values=query.values)
    items, count = await _build_items(service, query, page.items)
    return KeyPage(items, _build_cursor(query, page.first(count).after))


async def _list_folder(
    service: KeyValueService, query: ListQuery, delimiters: Sequence[str], limits: LimitSettings
) -> KeyPage:
    """Return a page of the keys and folders that are directly below the prefix."""
    key_range = KeyRange(query.start, query.end, query.reverse)
    # Here a cursor holds a bound of the range that remains to be listed: its start, or its end in reverse order.
    bound = _parse_position(query)
    if bound is not None:
        key_range = key_range.within(end=bound) if query.reverse else key_range.within(start=bound)

    request = FolderRequest(
        prefix=query.prefix,
        delimiters=delimiters,
        key_range=key_range,
        limit=query.limit,
        max_bytes=limits.page_bytes,
        with_values=query.values,
    )
    page = await service.scan_folder(request)
    items, count = await _build_items(service, query, page.items)
    page = page.first(count, request)

    cursor = None
    if page.rest is not None:
        cursor = _build_cursor(query, page.rest.end if query.reverse else page.rest.start)
    return KeyPage(items, cursor, page.folders)


async def _build_items(
    service: KeyValueService, query: ListQuery, listed: Sequence[KeyMetadata]
) -> tuple[list[ListedKey], int]:
    """Return the items of a response, and how many of the listed keys they cover. The page must end after those."""
    if query.values:
        return await _read_in_parts(service, listed)

    items = [
        ListedKey(item.key, item.version, item.size_bytes, item.media_type, to_datetime(item.expires_at_ms))
        for item in listed
    ]
    return items, len(listed)


async def _read_in_parts(service: KeyValueService, listed: Sequence[KeyMetadata]) -> tuple[list[ListedKey], int]:
    """Read values until the page is complete or its time is over. So a slow link to the store makes pages shorter."""
    loop = asyncio.get_running_loop()
    deadline_at = loop.time() + MAX_PAGE_S
    sizes = [metadata.size_bytes for metadata in listed]
    free_bytes = sum(sizes) + _MAX_GROWTH_BYTES
    part_size = PageSize(start=_PART_BYTES, minimum=_PART_BYTES, maximum=free_bytes, clock=loop.time)

    items: list[ListedKey] = []
    count = 0
    while count < len(listed):
        end = count + count_fitting(sizes[count:], part_size.limit)
        with part_size.measure(sum(sizes[count:end])):
            part = await _read_items_with_values(service, listed[count:end], free_bytes)
        items += part
        count = end

        free_bytes -= sum(item.size_bytes for item in part)
        if loop.time() > deadline_at or free_bytes <= 0:
            break

    return items, count


async def _read_items_with_values(
    service: KeyValueService, listed: Sequence[KeyMetadata], max_bytes: int
) -> list[ListedKey]:
    """Return keys with their current values. Keys that were deleted since the scan are missing."""
    keys = [metadata.key for metadata in listed]
    results = await service.reads.read_listed(keys, max_bytes=max_bytes)

    items = []
    for key, result in zip(keys, results, strict=True):
        if not isinstance(result, ReadResult):
            if isinstance(result, ResponseTooLargeError):
                raise OverloadedError("the values have grown while they were listed: try again")
            raise result

        entry = result.entry
        if entry is None:
            continue

        value = entry.value or b""
        expires_at = to_datetime(entry.expires_at_ms)
        if entry.media_type == JSON:
            items.append(ListedKey(key, entry.version, len(value), JSON, expires_at, json_value=msgspec.Raw(value)))
        else:
            items.append(ListedKey(key, entry.version, len(value), entry.media_type, expires_at, binary_value=value))
    return items


# --- cursors ----------------------------------------------------------------------------------------------------------

# A cursor has a digest of the parameters, and a position without the prefix. It works on any node, and does not
# expire. The position is the last key of the page. With a delimiter, the position is the bound of the remaining range
# instead, because the last key would not tell whether its folder has been listed.


def _parse_position(query: ListQuery) -> str | None:
    return None if query.cursor is None else decode_cursor(query.prefix, query.cursor, _encode_options(query))


def _build_cursor(query: ListQuery, position: str | None) -> str | None:
    return None if position is None else encode_cursor(query.prefix, position, _encode_options(query))


def _encode_options(query: ListQuery) -> bytes:
    """Return the parameters that a cursor depends on besides the prefix. With the defaults, the result is empty."""
    options = (query.start, query.end, query.reverse, query.delimiter, query.other_delimiter)
    return b"" if options == ("", None, False, None, None) else b"\0" + _encode(options)


def _build_deletion_cursor(prefix: str, position: DeletionPosition) -> str:
    """Return the cursor of a deletion. It begins with the id of the deletion, if that can be undone."""
    if position.deletion_id is None:
        return encode_cursor(prefix, position.key)
    return f"{position.deletion_id}.{encode_cursor(prefix, position.key, position.deletion_id.encode())}"


def _parse_deletion_cursor(prefix: str, cursor: str) -> DeletionPosition:
    match = _DELETION_CURSOR.fullmatch(cursor)
    if match is None:
        return DeletionPosition(decode_cursor(prefix, cursor), None)

    deletion_id, key_cursor = match.groups()
    return DeletionPosition(decode_cursor(prefix, key_cursor, deletion_id.encode()), Version(deletion_id))
