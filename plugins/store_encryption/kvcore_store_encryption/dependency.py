"""Keeps a process that could not read the values of its store from serving that store.

Each process writes a row under `WRITER_ROWS` with its first key, and that row needs this key until a rewrite has
replaced it. So these rows show every key that values may need. A sample of the values covers the stores whose writers
have left no such rows, because they ran without the plugin or with an earlier release.
"""

import time
from collections.abc import Sequence
from functools import partial
from typing import Final

from kvcore.plugin import (
    WRITER_ROWS,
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
    RECORD_ROWS,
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

    def get_first_key_id() -> str:
        return next(iter(parse_keys(settings.keys.reveal())))

    def get_state() -> DependencyState:
        return "given-up" if get_first_key_id() == PLAINTEXT else "used"

    inspect = partial(_find_unreadable_values, settings)
    return build(get_state=get_state, inspect=inspect, describe_writes=get_first_key_id)


def _name_key(entry: Entry) -> str:
    return read_key_id(entry.value or b"") if _is_encrypted(entry) else PLAINTEXT


async def _find_values(store: Store) -> str:
    """Refuse a store that has encrypted values."""
    return _WITHOUT_KEYS if any(map(_is_encrypted, await _sample(store))) else ""


async def _find_unreadable_values(settings: EncryptionSettings, store: Store) -> str:
    """Refuse a store whose values this process could not read with its list of keys."""
    own_ids = parse_keys(settings.keys.reveal()).keys()
    sample = await _sample(store)
    writer_ids = await _read_key_ids(store, [item for item in sample if item.key.startswith(WRITER_ROWS)])
    values = [item for item in sample if not item.key.startswith(RECORD_ROWS)]
    if own_ids == {PLAINTEXT}:
        return _ONLY_PLAINTEXT if writer_ids - {PLAINTEXT} or any(map(_is_encrypted, values)) else ""

    known_ids = list_known_ids(own_ids)
    missing_ids = writer_ids - known_ids - {PLAINTEXT} or await _find_other_keys(store, sample, known_ids)
    if missing_ids:
        return (
            f"this store is encrypted with the key {', '.join(sorted(missing_ids))}, but this process has"
            f" {', '.join(own_ids)}. Add that key to {SETTING}. Only if it is lost for good, add"
            f" `{LOST}{min(missing_ids)}` to the end instead, and do without the values and the history that need it"
        )

    lacks_plaintext = PLAINTEXT not in own_ids and (PLAINTEXT in writer_ids or await _has_plain_values(store, values))
    return _WITHOUT_PLAINTEXT if lacks_plaintext else ""


async def _has_plain_values(store: Store, values: Sequence[KeyMetadata]) -> bool:
    """Read some of the values that are not encrypted, because a listing shows damaged ones as plain."""
    plain = sorted((item for item in values if not _is_encrypted(item)), key=lambda item: item.size_bytes)
    chosen = [item for item in plain[:_SAMPLE_VALUES] if item.size_bytes <= _MAX_SAMPLE_BYTES] or plain[:1]
    return PLAINTEXT in await _read_key_ids(store, chosen)


async def _find_other_keys(store: Store, sample: Sequence[KeyMetadata], known_ids: set[str]) -> set[str]:
    """Return the ids of the keys that the newest values need, if this process has none of them."""
    small = [item for item in sample if _is_encrypted(item) and item.size_bytes <= _MAX_SAMPLE_BYTES]
    newest = sorted(small, key=lambda item: item.version)[-_SAMPLE_VALUES:]
    stored_ids = await _read_key_ids(store, newest) - {PLAINTEXT}
    return stored_ids if stored_ids.isdisjoint(known_ids) else set()


async def _read_key_ids(store: Store, items: Sequence[KeyMetadata]) -> set[str]:
    """Return the ids of the keys that some values need. Damaged values do not count."""
    entries = await store.get([item.key for item in items]) if items else ()
    intact = (entry for entry in entries if entry and not isinstance(entry, UnreadableEntry))
    return {_name_key(entry) for entry in intact if entry.value is not None}


async def _sample(store: Store) -> list[KeyMetadata]:
    """Return the last keys, which include kvcore's own rows, and the first keys up to a page with an encrypted value.

    Every start pays for this search, so it ends early in a large store. It always has the `WRITER_ROWS`, which sort
    last.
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
