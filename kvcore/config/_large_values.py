"""The defaults that follow `limits.max_value_bytes`, so that raising this one setting is enough."""

from collections.abc import Mapping
from typing import Any, Final

from kvcore.config.settings import CacheSettings, LimitSettings, StoreSettings
from kvcore.model import LARGE_VALUE_BYTES
from kvcore.wire.decoding import convert

_OPERATION_BYTES: Final = 1 << 20
"""The size of an operation of a batch without its value. JSON needs up to 384 KiB for a key."""
_BUFFERED_VALUES: Final = 16
"""Bodies may use half of the memory budget, and a write holds its value twice, so four large writes run at once."""
_MAX_FACTOR: Final = 16
"""Deadlines stop growing at values of 64 MiB, so that a call to the store ends before `worker.deadline_s` and before
the timeout of the database.
"""


def add_large_value_defaults(tree: dict[str, Any], sources: dict[str, str]) -> None:
    """Add the settings that large values need, unless they are set. `tree` has checked values, in tables."""
    default_limits = LimitSettings()
    value_bytes = tree.get("limits", {}).get("max_value_bytes", default_limits.max_value_bytes)
    if value_bytes <= LARGE_VALUE_BYTES:
        return

    # All deadlines grow, because a read does not know its size in advance, and small calls wait behind large calls.
    factor = min(value_bytes / LARGE_VALUE_BYTES, _MAX_FACTOR)
    # A batch must have room for the largest value in base64, which takes 4 bytes for every 3.
    base64_bytes = (value_bytes + 2) // 3 * 4
    defaults = {
        ("limits", "batch_bytes"): max(default_limits.batch_bytes, base64_bytes + _OPERATION_BYTES),
        ("limits", "buffered_bytes"): max(default_limits.buffered_bytes, _BUFFERED_VALUES * value_bytes),
        ("limits", "read_deadline_s"): round(factor * default_limits.read_deadline_s, 2),
        ("limits", "write_deadline_s"): round(factor * default_limits.write_deadline_s, 2),
        ("store", "deadline_s"): round(factor * StoreSettings(backend="").deadline_s, 2),
        # The cache holds no large values, but its replies are read late while the event loop copies a large value.
        ("cache", "deadline_s"): round(factor * CacheSettings(backend="").deadline_s, 2),
    }

    for (table, name), value in defaults.items():
        if name not in tree.setdefault(table, {}):
            tree[table][name] = value
            sources[f"{table}.{name}"] = "default with limits.max_value_bytes"


def build_limits(table: Mapping[str, Any]) -> LimitSettings:
    """Return the limits of a node that has this table `[limits]`.

    Raises:
        ValueError: a setting is unknown or wrong.
    """
    convert(table, LimitSettings)  # the defaults need checked values
    tree = {"limits": dict(table)}
    add_large_value_defaults(tree, {})
    return convert(tree["limits"], LimitSettings)
