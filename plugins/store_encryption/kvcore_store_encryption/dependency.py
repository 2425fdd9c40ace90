"""Keeps a process that lacks the encryption keys of its store from serving that store."""

import time
from functools import partial
from typing import Final

from kvcore.plugin import Capability, Dependency, DependencyState, KeyMetadata, KeyRange, Store, require
from kvcore_store_encryption.settings import (
    PLAINTEXT,
    SETTING,
    WRAPPER_NAME,
    EncryptionSettings,
    parse_keys,
    read_key_id,
)

_PAGE_KEYS: Final = 1000
_MAX_PAGES: Final = 20
_SEARCH_S: Final = 0.5
_SAMPLE_VALUES: Final = 10
_MAX_SAMPLE_BYTES: Final = 64 << 10
_WITHOUT_KEYS: Final = (
    f"this store is encrypted, but this process has no encryption keys. Set {SETTING}_file as before. To turn"
    f" encryption off, put `{PLAINTEXT}` on the first line of that file, and run `kvctl encryption rewrite`"
)


def build_dependency(settings: EncryptionSettings | None) -> Dependency:
    """Return the dependency of a process with these settings, or of a process in which the plugin is off."""
    if settings is None:
        return Dependency(name=WRAPPER_NAME, get_state=lambda: "missing", refusal=_WITHOUT_KEYS, inspect=_find_values)

    def get_state() -> DependencyState:
        first_key_id = next(iter(parse_keys(settings.keys.reveal())))
        return "given-up" if first_key_id == PLAINTEXT else "used"

    inspect = partial(_find_other_keys, settings)
    return Dependency(name=WRAPPER_NAME, get_state=get_state, refusal=_WITHOUT_KEYS, inspect=inspect)


async def _find_values(store: Store) -> str:
    """Refuse a store that has encrypted values."""
    return _WITHOUT_KEYS if await _sample_encrypted(store) else ""


async def _find_other_keys(settings: EncryptionSettings, store: Store) -> str:
    """Refuse a store whose newest values all need encryption keys that this process lacks."""
    own_ids = parse_keys(settings.keys.reveal()).keys()
    if PLAINTEXT in own_ids:  # the way to go on after a key was lost
        return ""

    small = [item for item in await _sample_encrypted(store) if item.size_bytes <= _MAX_SAMPLE_BYTES]
    newest = sorted(small, key=lambda item: item.version)[-_SAMPLE_VALUES:]
    entries = await store.get([item.key for item in newest]) if newest else ()
    stored_ids = {
        read_key_id(entry.value) for entry in entries if entry and entry.value and _is_encrypted(entry.media_type)
    }
    if not stored_ids or not stored_ids.isdisjoint(own_ids):
        return ""

    return (
        f"this store is encrypted with the key {', '.join(sorted(stored_ids))}, but this process has"
        f" {', '.join(own_ids)}. Add that key to {SETTING}. If it is lost, add `{PLAINTEXT}` to the end instead, and do"
        " without the values that need it"
    )


async def _sample_encrypted(store: Store) -> list[KeyMetadata]:
    """Return encrypted values from the last keys, which include kvcore's own rows, and from the first keys.

    Every start pays for this search, so it ends early in a large store. That matters only for a store of release 0.5 or
    earlier, which has no row for its dependency, and only if most of its values are not encrypted.
    """
    if Capability.LISTING not in store.capabilities:
        return []

    listing = require(store, Capability.LISTING)
    found: dict[str, KeyMetadata] = {}

    async def search(key_range: KeyRange) -> str | None:
        page = await listing.scan(key_range, _PAGE_KEYS)
        found.update((item.key, item) for item in page.items if _is_encrypted(item.media_type))
        return page.after

    await search(KeyRange(reverse=True))
    ends_at = time.monotonic() + _SEARCH_S
    after = None
    for _ in range(_MAX_PAGES):
        after = await search(KeyRange().after(after))
        if after is None or found or time.monotonic() > ends_at:
            break
    return list(found.values())


def _is_encrypted(media_type: str) -> bool:
    return media_type.startswith(f"@{WRAPPER_NAME}:")
