"""What `WATCH` remembers of a key, and how `EXEC` finds out whether the key has changed.

A key that exists is unchanged as long as it has the same version and has not expired. A missing key may be created and
deleted again, so that it is missing both times. But the store keeps the version of its last delete, or of its expired
value, and the `change_id` of that version then differs. If a `WATCH` lasts so long that the store may have purged such
a version, the key counts as changed.
"""

import msgspec

from kvcore.plugin import ZERO, Draft, Version, change_id, version_ms


class Missing(msgspec.Struct, frozen=True, gc=False):
    """A watched key that did not exist. The attributes are from the `Draft` of the `WATCH`."""

    version: Version
    purge_horizon: Version
    at_ms: int


type Watched = Version | Missing
"""The state of a key at its `WATCH`: its version if it existed."""


def read_state(draft: Draft, key: str) -> Watched:
    """Return what `WATCH` remembers of a key."""
    version = draft.version(key)
    return version if draft.exists(key) else Missing(version, draft.purge_horizon, draft.now_ms)


def has_changed(draft: Draft, key: str, watched: Watched) -> bool:
    """Return True if a key was written or deleted since its `WATCH`, or has expired."""
    entry = draft.get(key)  # unlike `exists`, this orders the writes of `EXEC` after the state that it has checked
    if not isinstance(watched, Missing):
        return entry is None or entry.version != watched
    if entry is not None:
        return True

    current_id = change_id(draft.version(key))
    if current_id != change_id(ZERO):
        return current_id != change_id(watched.version)
    # The time alone does not show a purge, because the horizon is in the future after a clock was set back.
    return draft.purge_horizon != watched.purge_horizon and version_ms(draft.purge_horizon) >= watched.at_ms
