"""Finds the fences of keys by index, however many fences there are."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from os.path import commonprefix

import apsw

from kvcore.plugin import ZERO, Version
from kvcore_store_sqlite.sql import statement

__all__ = ("find_fences",)


def find_fences(connection: apsw.Connection, bounds: Iterable[tuple[str, Version]]) -> dict[str, Version]:
    """Return the highest fence of each key, if it is above the version that comes with the key."""
    newest = connection.execute(statement("newest_fence")).get
    if newest is None:
        return {}
    return {
        key: fence
        for key, bound in bounds
        if newest > bound and (fence := max(_find_fences(connection, key), default=ZERO)) > bound
    }


def _find_fences(connection: apsw.Connection, key: str) -> Iterator[Version]:
    """Yield the highest fence of each prefix of a key."""
    while row := connection.execute(statement("nearest_fence"), (key,)).get:
        prefix, version = row
        if key.startswith(prefix):
            yield version
            if not prefix:
                return
            key = prefix[:-1]
        else:
            # No fence sorts between the two, so every fence of the key covers both.
            key = commonprefix((key, prefix))  # noqa: RUF071 - keys are not paths
