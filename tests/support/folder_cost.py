"""Measures how the time to list folders depends on the number of keys."""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable

from kvcore.backends.key_range import KeyRange
from kvcore.backends.store import Listing
from kvcore.node.prefixes.folders import FolderRequest, scan_folder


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
