"""Listing with a delimiter, which shows the keys below a prefix as keys and folders.

A store can only scan a range of keys. One key is enough to show that its folder exists, so the next scan starts after
that folder. For example, after finding `a/1`, the listing reports `a/` and continues with the first key after all that
begin with `a/`. The cost therefore depends on the number of folders, and not on their size.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

import msgspec

from kvcore.backends import KeyMetadata, KeyRange, ScanPage

__all__ = ("FolderPage", "FolderRequest", "scan_folder")

_MAX_PAGE_S: Final = 1.0
"""After this time, a page starts no further scan."""
_SCAN_GROWTH: Final = 4


class FolderRequest(msgspec.Struct, frozen=True, kw_only=True):
    """A request for the keys and folders directly below `prefix`. Only the keys in `key_range` count.

    A folder ends with the first of the `delimiters` after the prefix.
    A page has at most `limit` keys and folders. It ends before their names exceed `max_bytes` in JSON, but has at least
    one name. With `with_values`, the values of the keys count towards `max_bytes` too.
    """

    prefix: str
    delimiters: Sequence[str]
    key_range: KeyRange = KeyRange()
    limit: int
    max_bytes: int
    with_values: bool = False


class FolderPage(msgspec.Struct, frozen=True):
    """A page of keys and folders. `rest` is the range for the next page, or None on the last page."""

    items: Sequence[KeyMetadata]
    folders: Sequence[str]
    rest: KeyRange | None


async def scan_folder(scan: Callable[[KeyRange, int], Awaitable[ScanPage]], request: FolderRequest) -> FolderPage:
    """Return a page of keys and folders. `scan` lists the store, as `kvcore.backends.Listing.scan` does."""
    loop = asyncio.get_running_loop()
    deadline_at = loop.time() + _MAX_PAGE_S
    # `rest` is the range that is still to be listed. It shrinks past each key, and past each whole folder.
    rest = request.key_range.with_prefix(request.prefix)
    items: list[KeyMetadata] = []
    folders: list[str] = []
    page_bytes = 0
    scan_limit = 1

    while True:
        page = await scan(rest, scan_limit)
        folder = None
        for item in page.items:
            if item.key not in rest:  # in the folder that was just listed
                continue

            folder = _get_folder(item.key, request)
            value_bytes = item.size_bytes if request.with_values and folder is None else 0
            page_bytes += len(msgspec.json.encode(folder or item.key)) + value_bytes
            count = len(items) + len(folders)
            is_page_full = count == request.limit or (count > 0 and page_bytes > request.max_bytes)
            if is_page_full:
                return FolderPage(items, folders, rest)

            if folder is None:
                items.append(item)
                rest = rest.after(item.key)
            else:
                folders.append(folder)
                rest = rest.after_prefix(folder)

        rest = rest.after(page.after)
        if page.after is None or rest.is_empty:
            return FolderPage(items, folders, None)
        if not page.items or loop.time() > deadline_at:  # an empty scan has spent its time on expired keys
            return FolderPage(items, folders, rest)

        # After a folder, the next key is probably in a folder too, so one key is enough. After a plain key, scan more
        # at once. One item beyond the limit shows whether there is another page.
        wanted_count = request.limit - len(items) - len(folders) + 1
        scan_limit = min(scan_limit * _SCAN_GROWTH, wanted_count) if folder is None else 1
        await asyncio.sleep(0)  # an embedded store never yields to other requests


def _get_folder(key: str, request: FolderRequest) -> str | None:
    """Return the folder directly below the prefix that a key is in, or None."""
    ends = []
    for delimiter in request.delimiters:
        index = key.find(delimiter, len(request.prefix))
        if index >= 0:
            ends.append(index + len(delimiter))

    # Take the shortest candidate, so that all keys in a folder agree on its name even if the delimiters overlap.
    return key[: min(ends)] if ends else None
