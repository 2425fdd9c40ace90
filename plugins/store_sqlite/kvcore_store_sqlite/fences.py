"""Finds the prefix fences that cover a key. It uses an index, so it stays fast when there are many fences."""

from collections.abc import Iterable, Iterator

import apsw

from kvcore.plugin import ZERO, Version
from kvcore_store_sqlite.sql import statement


def find_fences(connection: apsw.Connection, bounds: Iterable[tuple[str, Version]]) -> dict[str, Version]:
    """Return the version of the highest prefix fence that covers each key.

    `bounds` has pairs of a key and a version. A key is left out unless it has a fence above that version.
    """
    newest = connection.execute(statement("newest_fence")).get
    if newest is None:
        return {}

    fences = {}
    for key, bound in bounds:
        if newest > bound:  # otherwise no fence can be above the bound, so the search is not needed
            fence = max(_find_fences(connection, key), default=ZERO)
            if fence > bound:
                fences[key] = fence
    return fences


def _find_fences(connection: apsw.Connection, key: str) -> Iterator[Version]:
    """Yield the highest fence of each prefix of a key that has a fence, starting with the longest prefix."""
    while row := connection.execute(statement("nearest_fence"), (key,)).get:
        prefix, version = row
        if key.startswith(prefix):
            yield version
            if not prefix:
                return
            key = prefix[:-1]  # go on with the shorter prefixes
        else:
            # `prefix` is the nearest fence before the key, but does not cover it. Any fence that covers the key sorts
            # even earlier, so it must be a prefix of both. For example, if the key "a/c" finds the fence "a/b", the
            # search continues with "a/".
            key = _common_prefix(key, prefix)


def _common_prefix(first: str, second: str) -> str:
    shorter, longer = sorted((first, second), key=len)
    for position, character in enumerate(shorter):
        if character != longer[position]:
            return shorter[:position]
    return shorter
