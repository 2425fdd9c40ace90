"""The size of the requests of an import or a copy.

The first requests are small, because the client repeats a request that has timed out with the same size.
"""

from typing import Final

from kvcore.system.page_size import PageSize

_ROW_BYTES: Final = 2048
"""Each key counts as at least this size, so that a database that is slow for each row gets fewer keys too.

The first request thus has at most 128 keys. A transaction of 1,000 could time out, because a key with a history locks
up to 102 rows.
"""
_MAX_LATENCY_S: Final = 5.0
"""Half of the time that the client waits for a response by default."""


def create_request_size() -> PageSize:
    """Return the size of the requests of one command, in the bytes of `count_bytes`."""
    return PageSize(start=256 << 10, minimum=16 << 10, maximum=2 << 20, max_latency_s=_MAX_LATENCY_S)


def count_bytes(key: str, value_bytes: int) -> int:
    """Return how much a key adds to a request."""
    return max(len(key) + value_bytes, _ROW_BYTES)
