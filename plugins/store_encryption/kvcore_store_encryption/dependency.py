"""Keeps a process that could not read the values of its store from serving that store."""

import time
from collections.abc import Collection, Sequence
from functools import partial
from typing import Final

from kvcore.plugin import (
    DEPENDENCY_ROWS,
    Capability,
    Dependency,
    DependencyState,
    Entry,
    KeyMetadata,
    KeyRange,
    Store,
    UnreadableEntry,
    require,
)
from kvcore_store_encryption.settings import (
    LOST,
    PLAINTEXT,
    SETTING,
    WRAPPER_NAME,
    EncryptionSettings,
    list_known_ids,
    parse_keys,
    read_key_id,
)

_PAGE_KEYS: Final = 1000
_MAX_PAGES: Final = 20
_SEARCH_S: Final = 0.5
_SAMPLE_VALUES: Final = 10
_MAX_SAMPLE_BYTES: Final = 64 << 10
_WITHOUT_KEYS: Final = (
    f"this store is encrypted, but this process has no encryption keys. Set {SETTING} as before. To turn"
    f" encryption off, put `{PLAINTEXT}` on the first line of that file, keep the keys below it, and run"
    " `kvctl encryption rewrite`"
)
_ONLY_PLAINTEXT: Final = (
    f"this store has encrypted values, but {SETTING} has only `{PLAINTEXT}`. Keep the keys below it until"
    " `kvctl encryption rewrite` has finished. If they are lost, see the plugin's README"
)
_WITHOUT_PLAINTEXT: Final = (
    "this store has values that are not encrypted, and this process would refuse to read them. If they are from before"
    f" encryption was on, add the line `{PLAINTEXT}` to the end of {SETTING}, and run `kvctl encryption rewrite`"
)


def build_dependency(settings: EncryptionSettings | None) -> Dependency:
    """Return the dependency of a process with these settings, or of a process in which the plugin is off."""
    build = partial(Dependency, name=WRAPPER_NAME, refusal=_WITHOUT_KEYS, describe_need=_name_key)
    if settings is None:
        return build(get_state=lambda: "missing", inspect=_find_values)

    def get_state() -> DependencyState:
        first_key_id = next(iter(parse_keys(settings.keys.reveal())))
        return "given-up" if first_key_id == PLAINTEXT else "used"

    return build(get_state=get_state, inspect=partial(_find_unreadable_values, settings))


def _name_key(entry: Entry) -> str:
    return read_key_id(entry.value or b"") if _is_encrypted(entry) else PLAINTEXT


async def _find_values(store: Store) -> str:
    """Refuse a store that has encrypted values."""
    return _WITHOUT_KEYS if any(map(_is_encrypted, await _sample(store))) else ""


async def _find_unreadable_values(settings: EncryptionSettings, store: Store) -> str:
    """Refuse a store whose values this process could not read with its list of keys."""
    own_ids = parse_keys(settings.keys.reveal()).keys()
    sample = await _sample(store)
    # A process repairs the rows of dependencies itself, so they need not be readable.
    values = [item for item in sample if not item.key.startswith(DEPENDENCY_ROWS)]
    if own_ids == {PLAINTEXT}:
        return _ONLY_PLAINTEXT if any(map(_is_encrypted, values)) else ""

    refusal = await _find_other_keys(store, sample, own_ids)
    return refusal if refusal or PLAINTEXT in own_ids else await _find_plain_values(store, values)


async def _find_plain_values(store: Store, values: Sequence[KeyMetadata]) -> str:
    """Refuse a store with values that are not encrypted. Read some, because a listing shows damaged ones as plain."""
    plain = sorted((item for item in values if not _is_encrypted(item)), key=lambda item: item.size_bytes)
    chosen = [item for item in plain[:_SAMPLE_VALUES] if item.size_bytes <= _MAX_SAMPLE_BYTES] or plain[:1]
    entries = await store.get([item.key for item in chosen]) if chosen else ()
    intact = [
        entry for entry in entries if entry and entry.value is not None and not isinstance(entry, UnreadableEntry)
    ]
    has_plain = not all(map(_is_encrypted, intact))
    return _WITHOUT_PLAINTEXT if has_plain else ""


async def _find_other_keys(store: Store, sample: Sequence[KeyMetadata], own_ids: Collection[str]) -> str:
    """Refuse a store whose newest values all need encryption keys that this process lacks."""
    small = [item for item in sample if _is_encrypted(item) and item.size_bytes <= _MAX_SAMPLE_BYTES]
    newest = sorted(small, key=lambda item: item.version)[-_SAMPLE_VALUES:]
    entries = await store.get([item.key for item in newest]) if newest else ()
    stored_ids = {read_key_id(entry.value) for entry in entries if entry and entry.value and _is_encrypted(entry)}
    if not stored_ids or not stored_ids.isdisjoint(list_known_ids(own_ids)):
        return ""

    return (
        f"this store is encrypted with the key {', '.join(sorted(stored_ids))}, but this process has"
        f" {', '.join(own_ids)}. Add that key to {SETTING}. Only if it is lost for good, add `{LOST}{min(stored_ids)}`"
        " to the end instead, and do without the values and the history that need it"
    )


async def _sample(store: Store) -> list[KeyMetadata]:
    """Return the last keys, which include kvcore's own rows, and the first keys up to a page with an encrypted value.

    Every start pays for this search, so it ends early in a large store. It can miss a few plain values among encrypted
    ones, or the reverse. A read of such a value then says what is missing.
    """
    if Capability.LISTING not in store.capabilities:
        return []

    listing = require(store, Capability.LISTING)
    found: dict[str, KeyMetadata] = {}

    async def search(key_range: KeyRange) -> str | None:
        page = await listing.scan(key_range, _PAGE_KEYS)
        found.update((item.key, item) for item in page.items)
        return page.after

    await search(KeyRange(reverse=True))
    ends_at = time.monotonic() + _SEARCH_S
    after = None
    for _ in range(_MAX_PAGES):
        after = await search(KeyRange().after(after))
        if after is None or any(map(_is_encrypted, found.values())) or time.monotonic() > ends_at:
            break
    return list(found.values())


def _is_encrypted(value: KeyMetadata | Entry) -> bool:
    return value.media_type.startswith(f"@{WRAPPER_NAME}:")
