"""Counts the work of listings before and after many keys were removed."""

from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from kvcore.backends.capabilities import Capability
from kvcore.backends.factory import require
from kvcore.backends.key_range import KeyRange
from kvcore.backends.store import Store
from kvcore.model import ZERO, Entry, Mutation
from kvcore.node.prefixes.folders import FolderRequest, scan_folder
from kvcore.testing.samples import version
from kvcore.testing.store.fixtures import commit_entries

REMOVALS: Final = ("delete", "transaction", "expiry", "never written")
_LIVE_KEYS: Final = ("jobs/3/live", "jobs/6/live")
_RANGES: Final = (KeyRange(), KeyRange("jobs/1"), KeyRange("jobs/1", "jobs/8"), KeyRange().with_prefix("jobs/5/"))


async def add_live_keys(store: Store, value: bytes = b"value", number: int = 1) -> None:
    """Write the keys that `list_in_every_way` expects, with the version of this number."""
    await store.apply([Mutation(key, Entry(version(number), value)) for key in _LIVE_KEYS])


async def add_removed_keys(store: Store, removal: str, padding: str = "") -> None:
    """Leave 3,000 tombstones before, between and after the live keys. `padding` ends each key."""

    async def apply(entries: dict[str, Entry]) -> None:
        await store.apply([Mutation(key, entry) for key, entry in entries.items()])

    write: Callable[[dict[str, Entry]], Awaitable[object]] = (
        (lambda entries: commit_entries(store, entries)) if removal == "transaction" else apply
    )
    keys = [f"jobs/{number % 10}/{number:04}{padding}" for number in range(3000)]
    if removal != "never written":
        await write(dict.fromkeys(keys, Entry(version(1), b"x", expires_at_ms=1 if removal == "expiry" else None)))
    if removal != "expiry":
        await write(dict.fromkeys(keys, Entry(version(2))))
    while (await store.purge(ZERO, 1000)).more:
        pass


async def list_in_every_way(store: Store) -> None:
    """List keys and folders, in several ranges and both directions. Each listing must be complete in one page."""
    scan = require(store, Capability.LISTING).scan
    for reverse in (False, True):
        for bounds in _RANGES:
            key_range = KeyRange(bounds.start, bounds.end, reverse)
            expected: Sequence[str] = sorted((key for key in _LIVE_KEYS if key in key_range), reverse=reverse)
            page = await scan(key_range, 100)
            assert [item.key for item in page.items] == expected
            assert page.after is None
            request = FolderRequest(prefix="jobs/", delimiters=["/"], key_range=key_range, limit=100, max_bytes=1000)
            folders = await scan_folder(scan, request)
            assert folders.folders == [key.removesuffix("live") for key in expected]
            assert folders.rest is None
