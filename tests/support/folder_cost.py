"""Checks that the work to list folders does not depend on the number of keys."""

from functools import partial

from kvcore.backends.key_range import KeyRange
from kvcore.node.prefixes.folders import FolderRequest, scan_folder


async def assert_folder_cost_is_constant(load, count_work):
    """Compare a thousand keys with a million.

    `load` fills the folders `00/` to `99/` with that many keys each. `count_work` calls its argument with the store,
    and returns the work of the database meanwhile.
    """
    listings = [partial(_list_folders, reverse=reverse) for reverse in (False, True)]
    await load(10)
    small = [await count_work(listing) for listing in listings]
    await load(10_000)
    large = [await count_work(listing) for listing in listings]

    for small_work, large_work in zip(small, large, strict=True):
        assert 0 < large_work <= 3 * small_work, (small, large)


async def _list_folders(store, *, reverse):
    folders = []
    rest = KeyRange(reverse=reverse)
    while rest is not None:
        request = FolderRequest(prefix="", delimiters=["/"], key_range=rest, limit=100, max_bytes=1 << 20)
        page = await scan_folder(store.scan, request)
        folders += page.folders
        rest = page.rest
    assert folders == sorted((f"{number:02}/" for number in range(100)), reverse=reverse)
