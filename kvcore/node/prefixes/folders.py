"""Listing with a delimiter, which shows the keys below a prefix as keys and folders.

A store can only scan a range of keys. One key is enough to show that its folder exists, so the next scan starts after
that folder. For example, after finding `a/1`, the listing reports `a/` and continues with the first key after all that
begin with `a/`. The cost therefore depends on the number of folders, and not on their size.

But a scan costs much more than a key, so small folders must share a scan. Each name that a scan finds therefore allows
the next scan to read 8 keys. Among folders of one key, the scans grow to 8, 64 and 512 keys. Among large folders, each
scan finds one name, so the scans stay at 8 keys. No mix of folders costs more than 8 keys and one scan for each name.
A scan also passes over the expired keys in between, but the purge removes those within seconds.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, Self

import msgspec

from kvcore.backends.key_range import KeyRange
from kvcore.backends.store import KeyMetadata, ScanPage

MAX_PAGE_S: Final = 1.0
"""After this time, a page starts no further scan. Reading its values has the same limit."""
_MAX_SCAN_KEYS: Final = 1000
_KEYS_PER_NAME: Final = 8
_LONG_KEYS_PER_NAME: Final = 2
_LONG_KEY_CHARACTERS: Final = 400
"""Longer keys are slow to read, so a scan reads fewer of them ahead."""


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

    def first(self, count: int, request: FolderRequest) -> Self:
        """Return the page up to its first `count` keys. Unless the page has no keys, `count` must be at least 1."""
        if count >= len(self.items):
            return self

        last_key = self.items[count - 1].key
        is_reverse = request.key_range.reverse
        folders = [folder for folder in self.folders if (folder > last_key if is_reverse else folder < last_key)]
        rest = request.key_range.with_prefix(request.prefix).after(last_key)
        return type(self)(self.items[:count], folders, rest)


async def scan_folder(scan: Callable[[KeyRange, int], Awaitable[ScanPage]], request: FolderRequest) -> FolderPage:
    """Return a page of keys and folders. `scan` lists the store, as `kvcore.plugin.Listing.scan` does."""
    loop = asyncio.get_running_loop()
    deadline_at = loop.time() + MAX_PAGE_S
    rest = request.key_range.with_prefix(request.prefix)
    items: list[KeyMetadata] = []
    folders: list[str] = []
    page_bytes = 0
    scan_limit = 1

    while True:
        page = await scan(rest, scan_limit)
        count_before = len(items) + len(folders)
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
            return FolderPage(items, folders, rest=None)
        if not page.items or loop.time() > deadline_at:  # an empty scan has spent its time on expired keys
            return FolderPage(items, folders, rest)

        count = len(items) + len(folders)
        wanted_names = request.limit - count + 1  # one name beyond the limit shows whether there is another page
        scan_limit = _next_scan_limit(page.items, count - count_before, wanted_names)
        await asyncio.sleep(0)  # an embedded store never yields to other requests


def _next_scan_limit(scanned: Sequence[KeyMetadata], found_names: int, wanted_names: int) -> int:
    """Return how many keys to scan next, after the `scanned` keys have added `found_names` names to the page."""
    has_long_key = any(len(item.key) > _LONG_KEY_CHARACTERS for item in scanned)
    allowed_keys = found_names * (_LONG_KEYS_PER_NAME if has_long_key else _KEYS_PER_NAME)
    needed_keys = wanted_names * len(scanned) // found_names
    return min(allowed_keys, needed_keys, _MAX_SCAN_KEYS)


def _get_folder(key: str, request: FolderRequest) -> str | None:
    """Return the folder directly below the prefix that a key is in, or None."""
    ends = []
    for delimiter in request.delimiters:
        index = key.find(delimiter, len(request.prefix))
        if index >= 0:
            ends.append(index + len(delimiter))

    # Take the shortest candidate, so that all keys in a folder agree on its name even if the delimiters overlap.
    return key[: min(ends)] if ends else None
