"""The defaults that follow other settings, so that raising one setting is enough."""

from collections.abc import Mapping
from typing import Any, Final

import msgspec

from kvcore.config._layers import build_layers
from kvcore.config.settings import MAX_DURATION_S, NO_QUEUE, CacheSettings, LimitSettings, StoreSettings, TierSettings
from kvcore.model import LARGE_VALUE_BYTES
from kvcore.registry import KINDS

_OPERATION_BYTES: Final = 1 << 20
"""The size of an operation of a batch without its value. JSON needs up to 384 KiB for a key."""
_BUFFERED_VALUES: Final = 16
"""Bodies may use half of the memory budget, and a write holds its value twice, so four large writes run at once."""
_MAX_FACTOR: Final = 16
"""Deadlines stop growing at values of 64 MiB, so that a call to the store ends before `worker.deadline_s` and before
the timeout of the database.
"""
_PATIENT_STORE_DEADLINE_S: Final = 3.0
"""A node without a queue has no other tier to turn to, so it waits for a distant database or a disk that stalls.

The deadline of its requests is then 7.5 s. That must stay below three other limits, which are 10 s by default: the
clients' wait for a response, `http.shutdown_s`, and the lifetime of a lease in the cache.
"""
_REQUEST_DEADLINE_FACTOR: Final = 2.5
"""A request may have to wait for a running call before its own call begins, and it also uses the cache."""

_Defaults = Mapping[tuple[str, str], float]
"""Values by the table and the name of their setting."""


def add_derived_defaults(tree: dict[str, Any], sources: dict[str, str]) -> None:
    """Add the defaults that follow other settings, unless they are set. `tree` has checked values, in tables."""
    set_paths = {(table, name) for table in ("limits", *KINDS) for name in tree.get(table, {})}

    def add(defaults: _Defaults, source: str) -> None:
        """Add defaults. If a setting follows several others, the highest of its defaults applies."""
        for (table, name), value in defaults.items():
            is_higher = value > tree.setdefault(table, {}).get(name, 0)
            if is_higher and (table, name) not in set_paths:
                tree[table][name] = value
                sources[f"{table}.{name}"] = source

    if tree["queue"]["backend"] == NO_QUEUE:
        add({("store", "deadline_s"): _PATIENT_STORE_DEADLINE_S}, "default without a queue")

    add(_follow_large_values(tree.get("limits", {})), "default with limits.max_value_bytes")

    for kind in KINDS:
        add(_follow_tier(tree[kind]), f"default with {kind}.deadline_s")


def _follow_large_values(limits: Mapping[str, Any]) -> _Defaults:
    default_limits = LimitSettings()
    value_bytes = limits.get("max_value_bytes", default_limits.max_value_bytes)
    if value_bytes <= LARGE_VALUE_BYTES:
        return {}

    # All deadlines grow, because a read does not know its size in advance, and small calls wait behind large calls.
    factor = min(value_bytes / LARGE_VALUE_BYTES, _MAX_FACTOR)
    # A batch must have room for the largest value in base64, which takes 4 bytes for every 3.
    base64_bytes = (value_bytes + 2) // 3 * 4
    return {
        ("limits", "batch_bytes"): max(default_limits.batch_bytes, base64_bytes + _OPERATION_BYTES),
        ("limits", "buffered_bytes"): max(default_limits.buffered_bytes, _BUFFERED_VALUES * value_bytes),
        ("limits", "read_deadline_s"): round(factor * default_limits.read_deadline_s, 2),
        ("limits", "write_deadline_s"): round(factor * default_limits.write_deadline_s, 2),
        ("store", "deadline_s"): round(factor * StoreSettings(backend="").deadline_s, 2),
        # The cache holds no large values, but its replies are read late while the event loop copies a large value.
        ("cache", "deadline_s"): round(factor * CacheSettings(backend="").deadline_s, 2),
    }


def _follow_tier(tier: Mapping[str, Any]) -> _Defaults:
    deadline_s = round(_REQUEST_DEADLINE_FACTOR * tier.get("deadline_s", 0), 2)
    if deadline_s <= LimitSettings().write_deadline_s:
        return {}

    deadline_s = min(deadline_s, MAX_DURATION_S)
    return {("limits", "read_deadline_s"): deadline_s, ("limits", "write_deadline_s"): deadline_s}


def build_limits(settings: Mapping[str, Any]) -> LimitSettings:
    """Return the limits of a node with these settings, which have the tables of a TOML file.

    This needs no plugin and reads no secret, so it also works on the machine of a proxy.

    Raises:
        ValueError: a limit is unknown or wrong, or the deadline of a tier is wrong.
        SettingsError: the profile does not exist.
    """
    values = {path: value.raw for layer in build_layers(settings) for path, value in layer.items()}

    # The defaults need checked values.
    msgspec.convert(settings.get("limits", {}), LimitSettings)
    tree = {"limits": dict(settings.get("limits", {}))}
    for kind in KINDS:
        # A URL or a name can stand in place of the table, as in `queue = "none"`.
        tree[kind] = {"backend": values.get((kind,)) or values[kind, "backend"]}
        if (kind, "deadline_s") in values:
            tree[kind]["deadline_s"] = values[kind, "deadline_s"]
        msgspec.convert(tree[kind], TierSettings)

    add_derived_defaults(tree, {})
    return msgspec.convert(tree["limits"], LimitSettings)
