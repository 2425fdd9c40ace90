"""What clients did and saw while something failed, and the rules that it must obey.

`tests.consistency.checker` checks the values and their order. The rules here add what it does not know: versions, sessions,
and the cache at rest.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from enum import StrEnum

import msgspec

from kvcore.model import ZERO
from tests.consistency import checker

__all__ = ("Fate", "Found", "History", "Read", "Rule", "Violation", "Write", "check")


class Fate(StrEnum):
    """What the client of a write was told."""

    ACKNOWLEDGED = "acknowledged"
    CONFLICT = "conflict"
    REFUSED = "refused"
    UNKNOWN = "unknown"


class Write(msgspec.Struct, frozen=True, kw_only=True):
    """A PUT of `value`, or a DELETE (None). Times are monotonic seconds, `version` is that of the acknowledgement.

    `expected` is the condition: None for a plain write, `ZERO` for "must not exist", else the version in If-Match.
    """

    client: str
    key: str
    value: str | None
    began_s: float
    ended_s: float
    fate: Fate
    version: str = ZERO
    expected: str | None = None
    accepted: bool = False


class Found(msgspec.Struct, frozen=True):
    """A key's value and version; (None, ZERO) where it does not exist: the API gives no version then."""

    value: str | None = None
    version: str = ZERO


class Read(msgspec.Struct, frozen=True, kw_only=True):
    """A GET; `found` is None if it was not answered 200 or 404. `in_session`: it sent the newest version that its client knew."""

    client: str
    key: str
    began_s: float
    ended_s: float
    found: Found | None
    in_session: bool = False
    mode: checker.ReadMode = "cached"


class History(msgspec.Struct, kw_only=True):
    """Everything that clients did, and what was found when all was at rest.

    `stored` is what the store has, by key; a key is absent there if it did not reach the highest version acknowledged for it.
    `cached` is what the cache has, where it has anything.
    """

    writes: list[Write] = []
    reads: list[Read] = []
    stored: dict[str, Found] = {}
    cached: dict[str, Found] = {}

    @property
    def operations(self) -> list[Write | Read]:
        """All that clients did, in no order."""
        return [*self.writes, *self.reads]


class Rule(StrEnum):
    """What must never happen."""

    LOST = "an acknowledged write is lost"
    INCONSISTENT = "no order of the operations explains what was seen"
    MISMATCH = "a version and a value belong to different writes"
    STALE_CACHE = "the cache differs from the store at rest"
    WENT_BACK = "a session is shown something older than it has seen"
    OUT_OF_ORDER = "a write is older than one that was acknowledged before it began"


class Violation(msgspec.Struct, frozen=True):
    """A rule that a key's history breaks, and how."""

    rule: Rule
    key: str
    how: str


class _Key(msgspec.Struct, kw_only=True):
    """The part of a history that is about one key."""

    writes: list[Write]
    reads: list[Read]
    stored: Found | None
    cached: Found | None

    @property
    def acknowledged(self) -> list[Write]:
        return [write for write in self.writes if write.fate is Fate.ACKNOWLEDGED]

    @property
    def sightings(self) -> list[Found]:
        """The values that were seen."""
        seen = [*(read.found for read in self.reads), self.stored, self.cached]
        return [found for found in seen if found is not None and found.value is not None]


def check(history: History) -> list[Violation]:
    """Return every violation; none means that what was promised was kept."""
    rules = (_inconsistent, _lost, _mismatch, _stale_cache, _went_back, _out_of_order)
    return [
        Violation(rule, name, how)
        for name, key in sorted(_by_key(history).items())
        for found in rules
        for rule, how in found(key)
    ]


def _by_key(history: History) -> dict[str, _Key]:
    writes: defaultdict[str, list[Write]] = defaultdict(list)
    reads: defaultdict[str, list[Read]] = defaultdict(list)
    for write in history.writes:
        writes[write.key].append(write)
    for read in history.reads:
        reads[read.key].append(read)
    return {
        key: _Key(writes=writes[key], reads=reads[key], stored=history.stored.get(key), cached=history.cached.get(key))
        for key in {*writes, *reads, *history.stored, *history.cached}
    }


_Broken = Iterator[tuple[Rule, str]]


_RESULTS: dict[Fate, checker.Result] = {
    Fate.ACKNOWLEDGED: "ok",
    Fate.CONFLICT: "condition-failed",
    Fate.REFUSED: "not-applied",
    Fate.UNKNOWN: "unknown",
}


def _inconsistent(key: _Key) -> _Broken:
    operations: list[checker.Operation] = [_checked_write(write) for write in key.writes]
    operations += [_checked_read(read.found, read.began_s, read.ended_s, read.mode) for read in key.reads if read.found]
    if key.stored is not None:
        end_s = max((operation.end for operation in operations), default=0.0) + 1
        operations.append(_checked_read(key.stored, end_s, end_s, "final"))
    for violation in checker.check(operations, faults=True).violations:
        yield Rule.INCONSISTENT, violation


def _checked_write(write: Write) -> checker.Write:
    return checker.Write(
        key="",
        start=write.began_s,
        end=write.ended_s,
        value=write.value,
        result=_RESULTS[write.fate],
        accepted=write.accepted,
        condition=None if write.expected is None else "absent" if write.expected == ZERO else "match",
        if_match=write.expected,
        etag=write.version,
    )


def _checked_read(found: Found, began_s: float, ended_s: float, mode: checker.ReadMode) -> checker.Read:
    return checker.Read(key="", start=began_s, end=ended_s, value=found.value, mode=mode, etag=found.version)


def _lost(key: _Key) -> _Broken:
    """The store reaches the highest version that was acknowledged."""
    if key.acknowledged and key.stored is None:
        newest = max(key.acknowledged, key=lambda write: write.version)
        yield Rule.LOST, f"{_told(newest)}, and the store has not reached that version"


def _mismatch(key: _Key) -> _Broken:
    """Each value keeps its version."""
    value_of: dict[str, str | None] = {}
    version_of: dict[str, str] = {}
    for write in key.acknowledged:
        if write.version in value_of:
            yield Rule.MISMATCH, f"version {write.version} was given to two writes"
        value_of[write.version] = write.value
        if write.value is not None:
            version_of[write.value] = write.version
    for found in key.sightings:
        assert found.value is not None
        if version_of.setdefault(found.value, found.version) != found.version:
            yield Rule.MISMATCH, f"{found.value!r} is at {found.version} and at {version_of[found.value]}"
        elif value_of.setdefault(found.version, found.value) != found.value:
            yield Rule.MISMATCH, f"version {found.version} is {found.value!r} and {value_of[found.version]!r}"


def _stale_cache(key: _Key) -> _Broken:
    if key.cached is not None and key.stored is not None and key.cached != key.stored:
        yield Rule.STALE_CACHE, f"the cache has {key.cached}, the store {key.stored}"


def _went_back(key: _Key) -> _Broken:
    """A read in a session is at least as new as all that its client had seen or been acknowledged before."""
    known: defaultdict[str, str] = defaultdict(lambda: ZERO)
    operations: list[Write | Read] = [*key.writes, *key.reads]
    for operation in sorted(operations, key=lambda operation: operation.ended_s):
        client = operation.client
        if isinstance(operation, Write):
            known[client] = max(known[client], operation.version)
        elif operation.found is not None:
            found = operation.found
            if operation.in_session and _is_older(key, found, known[client], operation.ended_s):
                yield Rule.WENT_BACK, f"{client} knew {known[client]} and was shown {found}"
            known[client] = max(known[client], found.version)


def _is_older(key: _Key, found: Found, known: str, at_s: float) -> bool:
    if found.value is not None:
        return found.version < known
    deletes = (write for write in key.writes if write.value is None and write.began_s <= at_s)
    return known != ZERO and not any(
        write.fate is Fate.UNKNOWN or (write.fate is Fate.ACKNOWLEDGED and write.version >= known) for write in deletes
    )


def _out_of_order(key: _Key) -> _Broken:
    ended = sorted(key.acknowledged, key=lambda write: write.ended_s)
    before, newest = 0, None
    for write in sorted(key.acknowledged, key=lambda write: write.began_s):
        while ended[before].ended_s < write.began_s:
            newest = max(newest or ended[before], ended[before], key=lambda write: write.version)
            before += 1
        if newest is not None and write.version < newest.version:
            yield Rule.OUT_OF_ORDER, f"{_told(write)} began after {_told(newest)}"


def _told(write: Write) -> str:
    what = "a delete" if write.value is None else repr(write.value)
    return f"{what} ({write.fate}{f' as {write.version}' if write.version != ZERO else ''})"
