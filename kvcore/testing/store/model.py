"""The reference for stores: a dictionary of entries, one of results, and `kvcore.model.evaluate_mutation`."""

from __future__ import annotations

from collections.abc import Sequence
from hashlib import sha256
from typing import Final

import msgspec
from hypothesis import strategies as st

from kvcore.backends import KeyMetadata
from kvcore.model import (
    NEVER,
    PRESENT,
    ZERO,
    ApplyResult,
    ApplyStatus,
    Entry,
    Mutation,
    Version,
    evaluate_mutation,
    is_final,
    successor,
)
from kvcore.testing.samples import version

__all__ = ("CONDITIONS", "FUTURE_MS", "NOW_MS", "PAST_MS", "STORED_ENTRIES", "StoreModel", "histories", "with_prefix")

PAST_MS = 1_000_000_000_000
"""In 2001: an entry that expires then has expired."""
NOW_MS = 1_800_000_000_000
FUTURE_MS = 4_000_000_000_000
"""In 2096."""

STORED_ENTRIES: Final[dict[str, Entry | None]] = {
    "nothing": None,
    "live": Entry(version(5), b"five"),
    "live-for-now": Entry(version(5), b"five", expires_at_ms=FUTURE_MS),
    "expired": Entry(version(5), b"five", expires_at_ms=PAST_MS),
    "tombstone": Entry(version(5)),
}

CONDITIONS: Final[dict[str, Version | None]] = {
    "always": None,
    "if-absent": ZERO,
    "if-present": PRESENT,
    "if-this-version": version(5),
    "if-another-version": version(4),
    "never": NEVER,
}

KEYS = ("a", "ab", "b", "\uffff", "\U00010000")


class StoreModel:
    """What a store holds. Expiries are in the past or in the future of every test, so that it needs no clock."""

    def __init__(self) -> None:
        self.entries: dict[str, Entry] = {}
        self.results: dict[bytes, ApplyResult] = {}

    def apply(self, mutations: Sequence[Mutation]) -> list[ApplyResult]:
        """Decide on mutations, keep those that are applied, and remember the results of requests."""
        return [self.results.get(mutation.idempotency_digest) or self._apply(mutation) for mutation in mutations]

    def _apply(self, mutation: Mutation) -> ApplyResult:
        result = evaluate_mutation(mutation, self.entries.get(mutation.key), NOW_MS)
        if result.status is ApplyStatus.APPLIED:
            self.entries[mutation.key] = mutation.entry
        if mutation.idempotency_digest and is_final(mutation, result):
            self.results[mutation.idempotency_digest] = result
        return result

    def listing(self, prefix: str) -> list[KeyMetadata]:
        """Return the metadata of every key that exists, in the byte order of UTF-8."""
        return [
            KeyMetadata(key, entry.version, len(entry.value), entry.media_type, entry.expires_at_ms)
            for key, entry in sorted(self.entries.items(), key=lambda item: item[0].encode())
            if key.startswith(prefix) and entry.value is not None and entry.is_live(NOW_MS)
        ]


def with_prefix(prefix: str, mutation: Mutation) -> Mutation:
    """Return the same mutation for a key below a prefix, with a new idempotency digest if it has one."""
    idempotency_digest = mutation.idempotency_digest and sha256(prefix.encode() + mutation.idempotency_digest).digest()
    return msgspec.structs.replace(mutation, key=prefix + mutation.key, idempotency_digest=idempotency_digest)


def histories(*, requests: bool = False) -> st.SearchStrategy[list[list[Mutation]]]:
    """Draw calls of mutations, in each of which a key appears once, on few keys and versions, so that they collide.

    A version has one content only, as in production: what differs is whether it is a delete, and when it expires. With `requests`
    some mutations belong to few requests, each of one key and one condition.
    """
    expiries = {1: None, 2: PAST_MS, 3: FUTURE_MS, 4: None, 5: None, 6: FUTURE_MS}
    values = {1: b"one", 2: b"two", 3: b"", 4: None, 5: b"five", 6: b"six"}
    versions = {n: version(n) for n in values} | {n: successor(version(2), version(n + 4)) for n in (3, 5)}
    entries = st.sampled_from([Entry(versions[n], values[n], expires_at_ms=expiries[n]) for n in values])
    expected = st.one_of(st.none(), st.sampled_from((ZERO, PRESENT)), st.sampled_from(list(versions.values())))
    mutations = st.builds(Mutation, st.sampled_from(KEYS), entries, expected)
    if requests:
        mutations = st.one_of(mutations, mutations.filter(lambda mutation: mutation.expected is not None).map(_request))
    calls = st.lists(mutations, min_size=1, max_size=5, unique_by=lambda mutation: mutation.key)
    return st.lists(calls, min_size=1, max_size=10)


def _request(mutation: Mutation) -> Mutation:
    return msgspec.structs.replace(mutation, idempotency_digest=f"{mutation.expected} {mutation.key}".encode())
