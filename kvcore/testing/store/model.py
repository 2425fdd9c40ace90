"""The reference for stores: a dictionary of entries, and `kvcore.model.evaluate_mutation`."""

from collections.abc import Sequence
from typing import Final

import msgspec
from hypothesis import strategies as st

from kvcore.backends.store import KeyMetadata
from kvcore.model import (
    ZERO,
    ApplyResult,
    ApplyStatus,
    Entry,
    Mutation,
    evaluate_mutation,
    successor,
)
from kvcore.testing.samples import version

PAST_MS = 1_000_000_000_000
"""In 2001: an entry that expires then has expired."""
NOW_MS = 1_800_000_000_000
FUTURE_MS = 4_000_000_000_000
"""In 2096."""
SOON_MS = 300
"""The TTL of an entry whose expiry a test waits for."""

STORED_ENTRIES: Final[dict[str, Entry | None]] = {
    "nothing": None,
    "live": Entry(version(5), b"five"),
    "live-for-now": Entry(version(5), b"five", expires_at_ms=FUTURE_MS),
    "expired": Entry(version(5), b"five", expires_at_ms=PAST_MS),
    "tombstone": Entry(version(5)),
}

KEYS = ("a", "ab", "b", "\uffff", "\U00010000")


class StoreModel:
    """What a store holds. Expiries are in the past or in the future of every test, so that it needs no clock."""

    def __init__(self) -> None:
        self.entries: dict[str, Entry] = {}

    def apply(self, mutations: Sequence[Mutation]) -> list[ApplyResult]:
        """Decide on mutations, and keep those that are applied."""
        return [self._apply(mutation) for mutation in mutations]

    def _apply(self, mutation: Mutation) -> ApplyResult:
        result = evaluate_mutation(mutation, self.entries.get(mutation.key), NOW_MS)
        if result.status is ApplyStatus.APPLIED:
            self.entries[mutation.key] = mutation.entry
        return result

    def listing(self, prefix: str) -> list[KeyMetadata]:
        """Return the metadata of every key that exists, in the byte order of UTF-8."""
        return [
            KeyMetadata(key, entry.version, len(entry.value), entry.media_type, entry.expires_at_ms)
            for key, entry in sorted(self.entries.items(), key=lambda item: item[0].encode())
            if key.startswith(prefix) and entry.value is not None and entry.is_live(NOW_MS)
        ]


def with_prefix(prefix: str, mutation: Mutation) -> Mutation:
    """Return the same mutation for a key below a prefix."""
    return msgspec.structs.replace(mutation, key=prefix + mutation.key)


def histories() -> st.SearchStrategy[list[list[Mutation]]]:
    """Draw calls of mutations, in each of which a key appears once, on few keys and versions, so that they collide.

    A version has one content only, as in production.
    """
    expiries = {1: None, 2: PAST_MS, 3: FUTURE_MS, 4: None, 5: None, 6: FUTURE_MS}
    values = {1: b"one", 2: b"two", 3: b"", 4: None, 5: b"five", 6: b"six"}
    versions = {n: version(n) for n in values} | {n: successor(version(2), version(n + 4)) for n in (3, 5)}
    entries = [Entry(ZERO), *(Entry(versions[n], values[n], expires_at_ms=expiries[n]) for n in values)]
    mutations = st.builds(Mutation, st.sampled_from(KEYS), st.sampled_from(entries), restored=st.booleans())
    calls = st.lists(mutations, min_size=1, max_size=5, unique_by=lambda mutation: mutation.key)
    return st.lists(calls, min_size=1, max_size=10)
