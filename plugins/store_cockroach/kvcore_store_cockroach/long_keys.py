"""How PostgreSQL stores keys that are too long for an index. CockroachDB needs none of this.

A row of an index must fit into a third of a page, which is about 2,700 bytes:
https://www.postgresql.org/docs/current/btree.html. So a key of 2,048 bytes or more is *long*, and takes two columns.
The column `long_key` has the whole key. The indexed column `key` has the *index key*: the first 2,048 bytes, called the
*head*, followed by the SHA-256 of the whole key in hex. A short key is its own index key, and its `long_key` is NULL.

The index key of a long key never equals a short key, because it has more than 2,048 bytes. Index keys sort as their
keys do, except that long keys with the same head sort by their hashes. `scan` corrects that order.
"""

from collections.abc import Iterable
from hashlib import sha256
from typing import Any, Final

from kvcore.plugin import KeyRange
from kvcore_store_cockroach.sql import TextArray

_HEAD_BYTES: Final = 2048
"""This is a part of the stored format. Changing it hides existing keys."""
_MIN_LONG_CHARACTERS: Final = _HEAD_BYTES // 4
"""A key with fewer characters is short, because a character has at most four bytes."""
_HIGHEST_HASH: Final = "f" * 64
_KEY_PARAMETERS: Final = ("keys", "value_keys", "other_keys")
"""The parameters of statements that are compared with the column `key`."""


def _is_long(key: str) -> bool:
    return len(key.encode()) >= _HEAD_BYTES


def has_long_key(keys: Iterable[str]) -> bool:
    """Return True if any of the keys, or index keys, is long."""
    return any(_is_long(key) for key in keys if len(key) >= _MIN_LONG_CHARACTERS)


def head(key: str) -> str:
    """Return the first 2,048 bytes of a key, rounded up to a whole character. A short key is returned as it is."""
    longest_short_prefix = key.encode()[: _HEAD_BYTES - 1].decode(errors="ignore")
    return key[: len(longest_short_prefix) + 1]


def _index_key(key: str) -> str:
    return head(key) + sha256(key.encode()).hexdigest() if _is_long(key) else key


def highest_index_key(key: str) -> str:
    """Return the highest index key that a key with the same head can have."""
    return head(key) + _HIGHEST_HASH if _is_long(key) else key


def to_index_range(key_range: KeyRange) -> KeyRange:
    """Return the index keys of a range. If a bound is long, the result includes all keys with the same head."""
    end = key_range.end
    if end:
        end = highest_index_key(end)
    return KeyRange(head(key_range.start), end, key_range.reverse)


def with_index_keys(parameters: dict[str, Any]) -> dict[str, Any]:
    """Return the parameters of a statement with index keys in place of the keys, and with the parameter `long_keys`.

    `long_keys` has the column `long_key` for each item of `keys`. If no key is long, the array is empty, which is
    faster and means the same, because `unnest` pads a shorter array with NULL.
    """
    changed: dict[str, TextArray] = {
        name: TextArray(map(_index_key, parameters[name]))
        for name in _KEY_PARAMETERS
        if name in parameters and has_long_key(parameters[name])
    }

    long_keys = TextArray()
    if "keys" in changed:
        long_keys.extend(key if _is_long(key) else None for key in parameters["keys"])

    return {**parameters, **changed, "long_keys": long_keys}
