"""Re-encrypts one page of old values. A value is *old* if it is not encrypted with the current key.

This runs inside a node, not in kvctl, because only one process can open a SQLite store.

A rewritten value keeps its version and expiry. So ETags, conditions, locks and cached entries stay valid, and a newer
write that is still queued replaces it as usual. The commit skips each key whose version has changed since it was read,
so it never overwrites a concurrent write.
"""

from collections.abc import Iterable, Mapping
from itertools import accumulate
from typing import Final

import msgspec

from kvcore.plugin import (
    WRITER_ROWS,
    Capability,
    Entry,
    KeyRange,
    Mutation,
    RequestError,
    UnreadableEntry,
    require,
)
from kvcore_store_encryption.settings import RECORD_ROWS
lazy from kvcore_store_encryption.store import EncryptedStore

_PAGE_KEYS: Final = 500
_PAGE_BYTES: Final = 1 << 20
"""The size limit of a page. It is small, because other writes of the page's keys wait for its commit."""


class RewriteRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """A request to rewrite one page.

    `key_id` is the id of the encryption key that the node must use. `after` comes from the previous `RewritePage`.
    """

    key_id: str
    after: str | None = None


class RewritePage(msgspec.Struct, frozen=True, kw_only=True):
    """The result of rewriting one page.

    Attributes:
        checked: How many values were read.
        old: How many of them were old.
        rewritten: How many old values were rewritten. The others have been replaced by concurrent writes.
        failures: For each key whose value cannot be decrypted or rewritten, the reason.
        after: Where the next page begins. None: this is the last page.
    """

    checked: int
    old: int
    rewritten: int
    failures: dict[str, str]
    after: str | None


async def rewrite_page(store: EncryptedStore, request: RewriteRequest) -> RewritePage:
    """Check that the next values can be decrypted, and rewrite those that do not have the current key.

    Raises:
        RequestError: this node encrypts with another key, or the store cannot list keys.
        UnavailableError: the store does not respond.
    """
    page = await require(store.inner, Capability.LISTING).scan(KeyRange().after(request.after), _PAGE_KEYS)

    keys = [item.key for item in page.items]
    # Take the first keys that fit into `_PAGE_BYTES`, but at least one. The store may return even fewer.
    totals = accumulate(len(item.key) + item.size_bytes for item in page.items)
    wanted = [key for key, total in zip(keys, totals, strict=True) if total <= _PAGE_BYTES] or keys[:1]
    entries = dict(zip(wanted, await store.inner.get(wanted), strict=False))

    if store.current_key_id != request.key_id:
        raise RequestError(f"a node encrypts with {store.current_key_id}, not {request.key_id}: run the command again")

    writes, failures = _reencode(store, entries)
    rewritten = await store.write_if_unchanged(writes) if writes else []

    return RewritePage(
        checked=_count_values(entries),
        old=_count_values(write.key for write in writes),
        rewritten=_count_values(write.key for write in rewritten),
        failures=failures,
        # If only a part of the page was read, the next request continues after the last key of that part.
        after=page.after if len(entries) == len(keys) else keys[len(entries) - 1],
    )


def _count_values(keys: Iterable[str]) -> int:
    """Count keys, except the rows that say what the store depends on, which an operator knows nothing of."""
    return sum(not key.startswith(RECORD_ROWS) for key in keys)


def _reencode(store: EncryptedStore, entries: Mapping[str, Entry | None]) -> tuple[list[Mutation], dict[str, str]]:
    """Return the writes that re-encrypt the old values, and the reason for each key that fails."""
    writes, failures = [], {}
    for key, stored in entries.items():
        if stored is None or stored.value is None:
            continue

        entry = store.decode_entry(key, stored)
        if key.startswith(WRITER_ROWS) and isinstance(entry, UnreadableEntry) and entry.is_damaged:
            # No request can replace this row, and it would keep its lost key on the list for ever.
            writes.append(Mutation(key, store.encode_entry(key, Entry(stored.version, b"true"))))
        elif isinstance(entry, UnreadableEntry):
            failures[key] = entry.reason
        elif store.get_key_id(stored) != store.current_key_id:
            write = Mutation(key, store.encode_entry(key, entry))
            reason = store.inner.limits.size_error(write)
            if reason:
                failures[key] = f"once it is encrypted, {reason}"
            else:
                writes.append(write)

    return writes, failures
