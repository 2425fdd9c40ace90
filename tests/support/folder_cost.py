"""Measures how the time to list folders depends on the number of keys."""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable

from kvcore.backends import Capability, KeyRange, Listing, ScanPage, Store, require
from kvcore.model import Entry, Mutation
from kvcore.node.prefixes.folders import FolderRequest, scan_folder
from kvcore.testing.samples import version

__all__ = ("assert_expired_keys_are_not_read_ahead", "assert_folder_cost_is_constant")


async def assert_expired_keys_are_not_read_ahead(store: Store) -> None:
    """List folders in which only the first key has not expired. No scan may go deep into a folder."""
    live = Entry(version(1), b"")
    expired = Entry(version(1), b"", expires_at_ms=1)
    folders = ["a/", "b/", "c/"]
    for folder in folders:
        await store.apply([Mutation(f"{folder}{number:02}", expired if number else live) for number in range(50)])

    last_keys = []

    async def scan(key_range: KeyRange, limit: int) -> ScanPage:
        page = await require(store, Capability.LISTING).scan(key_range, limit)
        last_keys.append(page.after)
        return page

    page = await scan_folder(scan, FolderRequest(prefix="", delimiters=["/"], limit=100, max_bytes=1 << 20))
    assert page.folders == folders
    assert last_keys == ["a/00", "b/07", "c/07", None]


async def assert_folder_cost_is_constant(store: Listing, load: Callable[[int], Awaitable[None]]) -> None:
    """Compare a thousand keys with a million. `load` fills the folders `00/` to `99/` with that many keys each."""
    await load(10)
    small_ms = {reverse: await _best_time_ms(store, reverse=reverse) for reverse in (False, True)}
    await load(10_000)
    for reverse in (False, True):
        large_ms = await _best_time_ms(store, reverse=reverse)
        print(f"{reverse=}: {small_ms[reverse]:.1f} ms over a thousand keys, {large_ms:.1f} ms over a million")
        assert large_ms <= 3 * small_ms[reverse]


async def _best_time_ms(store: Listing, *, reverse: bool) -> float:
    times_s = []
    for _ in range(15):
        folders: list[str] = []
        rest: KeyRange | None = KeyRange(reverse=reverse)
        started_at = time.perf_counter()
        while rest is not None:
            request = FolderRequest(prefix="", delimiters=["/"], key_range=rest, limit=100, max_bytes=1 << 20)
            page = await scan_folder(store.scan, request)
            folders += page.folders
            rest = page.rest
        times_s.append(time.perf_counter() - started_at)
        assert folders == sorted((f"{number:02}/" for number in range(100)), reverse=reverse)
    return min(times_s) * 1000
