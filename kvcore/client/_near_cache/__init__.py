"""The near cache, which keeps the keys of `cache_prefixes` in the process and follows the change feed.

`memory` has the entries and decides which of them may be served. `requests` fills them, and polls the feed.
"""

import msgspec


# This class is here so that the name of its module stays: see `_values.stored_names`.
class NearCacheStats(msgspec.Struct, frozen=True, kw_only=True):
    """The near cache of this process.

    `hits` and `misses` count the keys that were read from memory, and from a node. `keys` and `size_bytes` say what is
    in memory. `is_following` is True if at least one prefix is being read, and the feeds of all such prefixes work.
    `stale_hits` counts the misses that got the last known value, or absence, because of `stale_if_error_s`.
    """

    hits: int = 0
    misses: int = 0
    stale_hits: int = 0
    keys: int = 0
    size_bytes: int = 0
    is_following: bool = False
