"""A workload for the history and for undo, which the simulation and the run on real servers share.

Several clients write a few keys with a history. Each acknowledged write must be among the versions once, in order,
unless ten newer ones are. Other clients each fill a prefix, delete it, write some keys again, and undo the deletion. In
the end, each key must have its last write, as if there had been no deletion.
"""

import asyncio
import itertools
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from random import Random
from typing import Any, Final, Protocol

from kvcore.errors import UnavailableError
from kvcore.model import Ack
from tests.consistency.transactions import to_document

HISTORY_PREFIX: Final = "history/"
_VERSIONS: Final = 10
_WRITES_PER_KEY: Final = 14


class HistoryApi(Protocol):
    """Each method makes one attempt on some node. If that fails, it raises `UnavailableError` with the outcome."""

    async def write(self, key: str, value: bytes | None, ack: Ack) -> str:
        """Put or delete a key, and return its version."""

    async def merge(self, key: str, value: bytes, idempotency_key: bytes) -> str:
        """Give a key a value with a patch, and return its version."""

    async def versions(self, key: str) -> Sequence[tuple[str, bytes | None]]:
        """Return the versions of a key with their values, newest first."""

    async def read(self, key: str, *, from_store: bool) -> bytes | None:
        """Return the value of a key."""

    async def delete_page(self, prefix: str, cursor: Any, limit: int, *, undo: bool) -> tuple[str | None, Any]:
        """Return the id and the next cursor. The idempotency key is the prefix."""

    async def undo_page(self, deletion_id: str, cursor: Any) -> Any:
        """Return the next cursor."""


@dataclass
class _Write:
    value: bytes | None
    start: float
    end: float = 0.0
    version: str | None = None
    outcome: str = "unknown"


class HistoryWorkload:
    """The workload on new keys with `name`. Clocks differ by at most `skew_s`.

    Attributes:
        counts: How much was checked.
    """

    def __init__(self, api: HistoryApi, name: str, rng: Random, *, has_faults: bool, skew_s: float = 0.0) -> None:
        self.counts: Counter[str] = Counter()
        self._api, self._name, self._rng, self._has_faults, self._skew_s = api, name, rng, has_faults, skew_s
        self._now = asyncio.get_running_loop().time
        self._numbers, self._write_numbers = itertools.count(), itertools.count()
        self._writes: dict[str, list[_Write]] = defaultdict(list)
        self._expected: list[dict[str, set[bytes | None]]] = []  # the values that keys may have, by deletion
        self._violations: list[str] = []

    async def write_version(self) -> None:
        """Write a key with a history. Only a patch is repeated, with its idempotency key."""
        key = f"{HISTORY_PREFIX}{self._name}/{next(self._write_numbers) // _WRITES_PER_KEY}"
        write, roll = _Write(self._new_value(), self._now()), self._rng.random()
        self._writes[key].append(write)
        try:
            if roll < 0.3:
                assert write.value is not None
                write.version = await _retry(partial(self._api.merge, key, write.value, key.encode() + write.value))
            else:
                write.value = None if roll < 0.45 else write.value
                write.version = await self._api.write(key, write.value, self._rng.choice(("accepted", "stored")))
            write.outcome = "ok"
        except UnavailableError as error:
            write.outcome = error.outcome
        write.end = self._now()

    async def delete_and_undo(self) -> None:
        """Fill a prefix, delete it, and undo that while some keys are written again."""
        rng = self._rng
        prefix = f"{rng.choice(('undo/', 'undo/', HISTORY_PREFIX))}{self._name}/deletion{next(self._numbers)}/"
        expected: dict[str, set[bytes | None]] = {f"{prefix}{name}": {None} for name in "abcd"}
        unsure: set[str] = set()

        async def write_some(key: str, count: int) -> None:
            for _ in range(count):
                await self._write(key, self._new_value() if rng.random() < 0.75 else None, expected, unsure)

        if rng.random() < 0.2:
            await asyncio.gather(*(write_some(key, 1) for key in expected))
            failures = self.counts["repeated pages"]
            await self._delete(prefix, undo=False)
            if failures != self.counts["repeated pages"]:  # a late attempt may delete anything
                return
            for key in expected.keys() - unsure:
                expected[key] = {None}
        await asyncio.gather(*(write_some(key, rng.randint(0, 2)) for key in expected))
        deletion_id = await self._delete(prefix, undo=True)
        assert deletion_id is not None
        later_writes = {key: rng.choice((0, 0, 1, 2)) for key in expected}
        later = asyncio.gather(*(write_some(key, count) for key, count in later_writes.items()))
        if rng.random() < 0.5:
            await later
        await self._undo(deletion_id)
        await later
        self._expected.append(expected)
        if not self._has_faults:
            await self._check_values(expected, from_store=False)
        for key in [key for key in expected if not later_writes[key] and key not in unsure]:
            # The key must keep what the undo has given it.
            expected[key] &= {await _retry(partial(self._api.read, key, from_store=True))}

    async def violations(self) -> list[str]:
        """Check everything, after the faults have ended and the queue is empty."""
        for key, writes in self._writes.items():
            versions = await _retry(partial(self._api.versions, key))
            if problem := _check_versions(writes, versions):
                self._violations.append(f"{key}: {problem}: {versions}, after {writes}")
            self.counts["versions in histories"] += len(versions)
        for expected in self._expected:
            await self._check_values(expected, from_store=True)
            self.counts["deletions that were undone"] += 1
            self.counts["keys with one right value after an undo"] += sum(len(one) == 1 for one in expected.values())
        return self._violations

    def _new_value(self) -> bytes:
        return to_document(next(self._numbers))

    async def _write(
        self, key: str, value: bytes | None, expected: dict[str, set[bytes | None]], unsure: set[str]
    ) -> None:
        """Write a key until that is acknowledged, and note what it may have then."""
        while True:
            ack: Ack = self._rng.choice(("accepted", "accepted", "stored"))
            try:
                await self._api.write(key, value, ack)
                break
            except UnavailableError as error:
                if error.outcome == "unknown":  # it may still overtake later writes
                    unsure.add(key)
            await asyncio.sleep(0.1)  # limits the load
        expected[key] = expected[key] | {value} if key in unsure else {value}
        await asyncio.sleep(self._skew_s)  # clocks order the writes that the cache has lost

    async def _delete(self, prefix: str, *, undo: bool) -> str | None:
        cursor, limit = None, self._rng.randint(1, 4)

        async def delete_page() -> tuple[str | None, Any]:
            try:
                return await self._api.delete_page(prefix, cursor, limit, undo=undo)
            except UnavailableError:
                self.counts["repeated pages"] += 1
                raise

        while True:
            deletion_id, cursor = await _retry(delete_page)
            if cursor is None:
                await asyncio.sleep(self._skew_s)  # as for writes
                return deletion_id

    async def _undo(self, deletion_id: str) -> None:
        cursor = None
        while (cursor := await _retry(partial(self._api.undo_page, deletion_id, cursor))) is not None:
            pass

    async def _check_values(self, expected: dict[str, set[bytes | None]], *, from_store: bool) -> None:
        for key, values in expected.items():
            if (value := await _retry(partial(self._api.read, key, from_store=from_store))) not in values:
                self._violations.append(f"{key}: after the undo it has {value!r}, and not one of {values}")


def _check_versions(writes: Sequence[_Write], versions: Sequence[tuple[str, bytes | None]]) -> str:
    """Return what is wrong with the history of a key, or an empty string."""
    values = [value for _, value in versions if value is not None]
    acknowledged = [write for write in writes if write.version is not None]
    oldest = versions[-1][0] if len(versions) >= _VERSIONS else ""
    deletes = sum(write.value is None and write.outcome != "not-applied" for write in writes)
    rules = {
        "too many versions": len(versions) <= _VERSIONS,
        "versions are out of order": all(newer[0] > older[0] for newer, older in itertools.pairwise(versions)),
        "a write is there twice": len(set(values)) == len(values) and len(versions) - len(values) <= deletes,
        "a refused write is there": all(
            write.value not in values for write in writes if write.outcome == "not-applied"
        ),
        "a write is missing": all(
            (write.version, write.value) in versions for write in acknowledged if (write.version or "") >= oldest
        ),
        "a later write has a lower version": all(
            (first.version or "") < (second.version or "")
            for first, second in itertools.permutations(acknowledged, 2)
            if first.end < second.start
        ),
    }
    return next((name for name, holds in rules.items() if not holds), "")


async def _retry[T](attempt: Callable[[], Awaitable[T]]) -> T:
    while True:
        try:
            return await attempt()
        except UnavailableError:
            await asyncio.sleep(0.1)  # limits the load
