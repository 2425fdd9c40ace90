"""What clients did and saw while something failed, and the rules that it must obey.

`tests.consistency.checker` checks the values and their order. The rules here add what it does not know: versions,
sessions, and the cache at rest.
"""

from collections import defaultdict
from collections.abc import Iterator
from enum import StrEnum

import msgspec

from kvcore.model import ZERO
from tests.consistency import checker


class WriteStatus(StrEnum):
    """The result of a write, as its client saw it."""

    ACKNOWLEDGED = "acknowledged"
    CONFLICT = "conflict"
    REFUSED = "refused"
    UNKNOWN = "unknown"


class Write(msgspec.Struct, frozen=True, kw_only=True):
    """A PUT of `value`, or a DELETE (None). Times are monotonic seconds, `version` is that of the acknowledgement.

    `expected` is the condition: None for an unconditional write, `ZERO` for "must not exist", else the version in
    If-Match.
    """

    client: str
    key: str
    value: str | None
    started_at: float
    ended_at: float
    status: WriteStatus
    version: str = ZERO
    expected: str | None = None
    accepted: bool = False


class KeyState(msgspec.Struct, frozen=True):
    """A key's value and version; (None, ZERO) where it does not exist: the API gives no version then."""

    value: str | None = None
    version: str = ZERO


class Read(msgspec.Struct, frozen=True, kw_only=True):
    """A GET; `state` is None if the status was not 200 or 404.

    `in_session`: it sent the newest version that its client knew.
    """

    client: str
    key: str
    started_at: float
    ended_at: float
    state: KeyState | None
    in_session: bool = False
    mode: checker.ReadMode = "cached"


class History(msgspec.Struct, kw_only=True):
    """Everything that clients did, and the final state of each key.

    `stored` is what the store has, by key; a key is absent there if it did not reach the highest version acknowledged
    for it. `cached` is what the cache has, where it has anything.
    """

    writes: list[Write] = []
    reads: list[Read] = []
    stored: dict[str, KeyState] = {}
    cached: dict[str, KeyState] = {}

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
    NON_MONOTONIC_READ = "a session is shown something older than it has seen"
    OUT_OF_ORDER = "a write is older than one that was acknowledged before it began"


class Violation(msgspec.Struct, frozen=True):
    """A rule that a key's history breaks, and how."""

    rule: Rule
    key: str
    detail: str


class _KeyHistory(msgspec.Struct, kw_only=True):
    """The part of a history that is about one key."""

    writes: list[Write]
    reads: list[Read]
    stored: KeyState | None
    cached: KeyState | None

    @property
    def acknowledged(self) -> list[Write]:
        return [write for write in self.writes if write.status is WriteStatus.ACKNOWLEDGED]

    @property
    def observed_states(self) -> list[KeyState]:
        """The values that were seen."""
        states = [*(read.state for read in self.reads), self.stored, self.cached]
        return [state for state in states if state is not None and state.value is not None]


def check(history: History) -> list[Violation]:
    """Return every violation; none means that all guarantees held."""
    rules = (
        _check_consistency,
        _check_lost_writes,
        _check_versions_match,
        _check_stale_cache,
        _check_monotonic_reads,
        _check_write_order,
    )
    return [
        Violation(rule, name, detail)
        for name, key in sorted(_by_key(history).items())
        for check_rule in rules
        for rule, detail in check_rule(key)
    ]


def _by_key(history: History) -> dict[str, _KeyHistory]:
    writes: defaultdict[str, list[Write]] = defaultdict(list)
    reads: defaultdict[str, list[Read]] = defaultdict(list)
    for write in history.writes:
        writes[write.key].append(write)
    for read in history.reads:
        reads[read.key].append(read)
    return {
        key: _KeyHistory(
            writes=writes[key], reads=reads[key], stored=history.stored.get(key), cached=history.cached.get(key)
        )
        for key in {*writes, *reads, *history.stored, *history.cached}
    }


_Violations = Iterator[tuple[Rule, str]]


_RESULTS: dict[WriteStatus, checker.Result] = {
    WriteStatus.ACKNOWLEDGED: "ok",
    WriteStatus.CONFLICT: "condition-failed",
    WriteStatus.REFUSED: "not-applied",
    WriteStatus.UNKNOWN: "unknown",
}


def _check_consistency(key: _KeyHistory) -> _Violations:
    operations: list[checker.Operation] = [_to_checker_write(write) for write in key.writes]
    operations += [
        _to_checker_read(read.state, read.started_at, read.ended_at, read.mode) for read in key.reads if read.state
    ]
    if key.stored is not None:
        end_s = max((operation.end for operation in operations), default=0.0) + 1
        operations.append(_to_checker_read(key.stored, end_s, end_s, "final"))
    for violation in checker.check(operations, faults=True).violations:
        yield Rule.INCONSISTENT, violation


def _to_checker_write(write: Write) -> checker.Write:
    return checker.Write(
        key="",
        start=write.started_at,
        end=write.ended_at,
        value=write.value,
        result=_RESULTS[write.status],
        accepted=write.accepted,
        condition=None if write.expected is None else "absent" if write.expected == ZERO else "match",
        if_match=write.expected,
        etag=None if write.version == ZERO else write.version,
    )


def _to_checker_read(state: KeyState, started_at: float, ended_at: float, mode: checker.ReadMode) -> checker.Read:
    return checker.Read(key="", start=started_at, end=ended_at, value=state.value, mode=mode, etag=state.version)


def _check_lost_writes(key: _KeyHistory) -> _Violations:
    """The store reaches the highest version that was acknowledged."""
    if key.acknowledged and key.stored is None:
        newest = max(key.acknowledged, key=lambda write: write.version)
        yield Rule.LOST, f"{_format_write(newest)}, and the store has not reached that version"


def _check_versions_match(key: _KeyHistory) -> _Violations:
    """Each value keeps its version."""
    value_by_version: dict[str, str | None] = {}
    version_by_value: dict[str, str] = {}
    for write in key.acknowledged:
        if write.version in value_by_version:
            yield Rule.MISMATCH, f"version {write.version} was given to two writes"
        value_by_version[write.version] = write.value
        if write.value is not None:
            version_by_value[write.value] = write.version
    for state in key.observed_states:
        assert state.value is not None
        if version_by_value.setdefault(state.value, state.version) != state.version:
            yield Rule.MISMATCH, f"{state.value!r} is at {state.version} and at {version_by_value[state.value]}"
        elif value_by_version.setdefault(state.version, state.value) != state.value:
            yield Rule.MISMATCH, f"version {state.version} is {state.value!r} and {value_by_version[state.version]!r}"


def _check_stale_cache(key: _KeyHistory) -> _Violations:
    if key.cached is not None and key.stored is not None and key.cached != key.stored:
        yield Rule.STALE_CACHE, f"the cache has {key.cached}, the store {key.stored}"


def _check_monotonic_reads(key: _KeyHistory) -> _Violations:
    """A read in a session is at least as new as all that its client had seen or been acknowledged before."""
    known: defaultdict[str, str] = defaultdict(lambda: ZERO)
    operations: list[Write | Read] = [*key.writes, *key.reads]
    for operation in sorted(operations, key=lambda operation: operation.ended_at):
        client = operation.client
        if isinstance(operation, Write):
            known[client] = max(known[client], operation.version)
        elif operation.state is not None:
            state = operation.state
            if operation.in_session and _is_older(key, state, known[client], operation.ended_at):
                yield Rule.NON_MONOTONIC_READ, f"{client} knew {known[client]} and was shown {state}"
            known[client] = max(known[client], state.version)


def _is_older(key: _KeyHistory, state: KeyState, known: str, at_s: float) -> bool:
    if state.value is not None:
        return state.version < known
    deletes = (write for write in key.writes if write.value is None and write.started_at <= at_s)
    return known != ZERO and not any(
        write.status is WriteStatus.UNKNOWN or (write.status is WriteStatus.ACKNOWLEDGED and write.version >= known)
        for write in deletes
    )


def _check_write_order(key: _KeyHistory) -> _Violations:
    by_end_time = sorted(key.acknowledged, key=lambda write: write.ended_at)
    index, newest = 0, None
    for write in sorted(key.acknowledged, key=lambda write: write.started_at):
        while by_end_time[index].ended_at < write.started_at:
            newest = max(newest or by_end_time[index], by_end_time[index], key=lambda write: write.version)
            index += 1
        if newest is not None and write.version < newest.version:
            yield Rule.OUT_OF_ORDER, f"{_format_write(write)} began after {_format_write(newest)}"


def _format_write(write: Write) -> str:
    what = "a delete" if write.value is None else repr(write.value)
    return f"{what} ({write.status}{f' as {write.version}' if write.version != ZERO else ''})"
