"""Applies mutations with a few statements, however many there are, each as `kvcore.model.judge` decides.

One statement for each kind of condition writes the mutations whose condition holds, and returns their keys. Both servers check
the condition on the newest state of a row, with the row locked: of any number of concurrent writes one wins. For the other
keys `judge` finds the outcome from what the store holds. If it says that a mutation can be applied, another writer has
changed the row in between, and the mutation is tried again.

The statements that can create a key skip keys with a newer fence. If `judge` lets such a write pass, it is written on the condition
that the key still has the version that was judged.

A statement whose answer was lost is sent again. If the first attempt was applied, the key has the version of the mutation, and the
outcome is APPLIED. If the key has a newer version, nothing tells what the first attempt did, and the outcome is UNKNOWN.

The outcome of a mutation with a `request_id` is kept in the table `answered`, whose primary key is the `request_id`. The
statement that writes the mutation also inserts that row, or does nothing if there is one. If two nodes do this at the same
time, one of them violates the primary key, and finds the row when it tries again. So a final outcome is never UNKNOWN.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping, Sequence
from itertools import groupby
from operator import attrgetter
from typing import Any, Final

import msgspec
from psycopg.types.numeric import Int8

from kvcore.backends import Limits
from kvcore.errors import ClockSkewError, UnavailableError
from kvcore.model import ZERO, Entry, Mutation, Outcome, Verdict, Version, is_final, judge, version_ms
from kvcore_store_cockroach.database import Database
from kvcore_store_cockroach.errors import RefusedError, unavailable
from kvcore_store_cockroach.sql import Blobs, Integers, Texts

__all__ = ("Writing", "fence")

_STATEMENT_BYTES: Final = 4 << 20
"""About the most bytes in one statement: CockroachDB takes messages of 16 MiB, and splits writes of more than a few."""
_ROUNDS: Final = 20
_OUTCOMES: Final = msgspec.json.Decoder(Outcome)
_NO_FENCES: Final = "g"
"""Sorts after every version."""
_MAX_POLL_S: Final = 0.1
_MAX_FENCE_AHEAD_MS: Final = 60_000


async def fence(database: Database, prefix: str, version: Version) -> None:
    """Add a fence: see `kvcore.backends.Fences.fence`."""
    server = await database.get_server()
    ((server_ms,),) = await database.run("now")
    if (ahead_ms := version_ms(version) - server_ms) > _MAX_FENCE_AHEAD_MS:
        raise ClockSkewError(
            f"the clock of this node is {ahead_ms / 1000:.0f} s ahead of the database's: synchronize the clocks with NTP"
        )
    may_exist = asyncio.Event()
    try:
        await database.run("fence", {"prefix": prefix, "version": version}, in_doubt=may_exist.set)
        may_exist.set()
        if server.kind == "PostgreSQL":  # CockroachDB is serializable
            await _wait_for_writers(database)
    except UnavailableError as error:
        raise error.after(may_have_applied=may_exist.is_set()) from error.__cause__


async def _wait_for_writers(database: Database) -> None:
    """Wait for the running writes, whose snapshots may lack a new fence. A lock would make all later writes wait too."""
    writers = set(await database.run("writers"))
    pause_s = 0.002
    while writers:
        await asyncio.sleep(pause_s)
        pause_s = min(pause_s * 2, _MAX_POLL_S)
        writers.intersection_update(await database.run("writers"))


class Writing:
    """One call of `Store.apply`."""

    def __init__(self, database: Database, limits: Limits) -> None:
        self._database = database
        self._limits = limits
        # By the key of the mutation:
        self._outcomes: dict[str, Outcome] = {}
        self._refused: dict[str, str] = {}  # why the database does not accept it
        self._in_doubt: set[str] = set()  # it may have been written, or may still be: the answer was lost
        self._pinned: dict[str, Version] = {}  # it may pass its fences while the key has this version

    async def apply(self, mutations: Sequence[Mutation]) -> Sequence[Outcome]:
        """Apply mutations of different keys.

        Raises:
            OverloadedError, UnavailableError: The outcome is "unknown" if any of them may have been applied.
        """
        self._refused = {one.key: reason for one in mutations if (reason := _too_large(one, self._limits))}
        try:
            await self._apply(mutations)
        except UnavailableError as error:
            applied = any(outcome.verdict is Verdict.APPLIED for outcome in self._outcomes.values())
            raise error.after(may_have_applied=applied or bool(self._in_doubt)) from error.__cause__
        return [self._outcomes[mutation.key] for mutation in mutations]

    async def _apply(self, mutations: Sequence[Mutation]) -> None:
        # All writers lock rows in the same order. Otherwise two of them could wait for each other.
        rest = sorted(mutations, key=attrgetter("key"))
        for _ in range(_ROUNDS):
            now_ms = time.time_ns() // 1_000_000
            acceptable = sorted((one for one in rest if one.key not in self._refused), key=self._kind)
            for (statement, _), alike in groupby(acceptable, key=self._kind):
                await self._write(statement, list(alike), now_ms)
            rest = [mutation for mutation in rest if mutation.key not in self._outcomes]
            if rest:
                await self._decide(rest, now_ms)
                rest = [mutation for mutation in rest if mutation.key not in self._outcomes]
            if not rest:
                return
        raise unavailable("other writers keep changing the same keys")

    async def _write(self, statement: str, mutations: Sequence[Mutation], now_ms: int) -> None:
        """Write the mutations whose condition holds.

        They are halved if they are too large for one statement, and to find those that the database refuses.
        """
        if len(mutations) == 1 or sum(mutation.size_bytes for mutation in mutations) <= _STATEMENT_BYTES:
            try:
                rows = await self._database.run(
                    statement,
                    self._parameters(statement, mutations, now_ms),
                    in_doubt=lambda: self._in_doubt.update(mutation.key for mutation in mutations),
                )
            except RefusedError as refusal:
                if len(mutations) == 1:
                    self._refused[mutations[0].key] = str(refusal)
                    return
            else:
                written = {key for (key,) in rows}
                self._outcomes.update((one.key, _when_written(one, now_ms)) for one in mutations if one.key in written)
                return
        middle = len(mutations) // 2
        await self._write(statement, mutations[:middle], now_ms)
        await self._write(statement, mutations[middle:], now_ms)

    async def _decide(self, mutations: Sequence[Mutation], now_ms: int) -> None:
        """Find the outcomes of mutations that were not written. Those that can be written now get none."""
        rows = await self._database.run("heads", {"keys": Texts(mutation.key for mutation in mutations)})
        held = {key: Entry(*entry) for key, *entry in rows}
        # Read after `held`: a request without an answer now had none when the entries were read.
        answered = await self._answered(mutations)
        fences = await self._fences(mutations, held)
        self._pinned = {key: held[key].version for key in fences if key in held}
        final: list[tuple[Mutation, Outcome]] = []
        for mutation in mutations:
            outcome = answered.get(mutation.request_id) or self._judge(
                mutation, held.get(mutation.key), now_ms, fences.get(mutation.key, ())
            )
            if outcome is None:
                continue
            if mutation.request_id in answered or not (mutation.request_id and is_final(mutation, outcome)):
                self._outcomes[mutation.key] = outcome
            else:
                final.append((mutation, outcome))
        if final:
            # If another node has answered a request meanwhile, its row is not inserted, and the next round finds that answer.
            inserted = {request_id for (request_id,) in await self._database.run("answer", _answers(final))}
            self._outcomes.update((one.key, outcome) for one, outcome in final if one.request_id in inserted)

    async def _answered(self, mutations: Sequence[Mutation]) -> Mapping[bytes, Outcome]:
        """Return the outcomes of the requests that have been answered, by `request_id`."""
        request_ids = Blobs(mutation.request_id for mutation in mutations if mutation.request_id)
        rows = await self._database.run("answers", {"request_ids": request_ids}) if request_ids else []
        return {request_id: _OUTCOMES.decode(outcome) for request_id, outcome in rows}

    async def _fences(
        self, mutations: Sequence[Mutation], held: Mapping[str, Entry]
    ) -> Mapping[str, Sequence[Version]]:
        """Return the newer fences by key, for the mutations that nothing else has stopped."""
        versions = {
            mutation.key: bound
            for mutation in mutations
            if (bound := mutation.fenced_above)
            and (mutation.key not in held or held[mutation.key].version < mutation.version)
        }
        if not versions:
            return {}
        rows = await self._database.run("fences", {"keys": Texts(versions), "fences_after": min(versions.values())})
        return {key: fences for key, fences in rows if max(fences) > versions[key]}

    def _judge(self, mutation: Mutation, held: Entry | None, now_ms: int, fences: Sequence[Version]) -> Outcome | None:
        """Return the outcome of a mutation that was not written, or None if it can be written now."""
        if reason := self._refused.get(mutation.key):
            stored, exists = (ZERO, False) if held is None else (held.version, held.is_live(now_ms))
            outcome = Outcome(Verdict.REJECTED, stored, exists, reason)
        else:
            outcome = judge(mutation, held, now_ms, fences)
        if outcome.verdict is Verdict.APPLIED:
            return outcome if held is not None and held.version == mutation.version else None
        # A request without an answer was not applied. Its lost statement may still run, unless an answer or a newer version stops it.
        is_certain = mutation.request_id and (is_final(mutation, outcome) or outcome.version > mutation.version)
        if mutation.key in self._in_doubt and not is_certain:
            return msgspec.structs.replace(outcome, verdict=Verdict.UNKNOWN)
        return outcome

    def _kind(self, mutation: Mutation) -> tuple[str, bool]:
        """Return the name of the statement that writes a mutation, and whether it is restored."""
        if mutation.expected is None:
            return "update" if mutation.key in self._pinned else "upsert", mutation.restored
        name = "create" if mutation.expected == ZERO else "update"
        return f"{name}_once" if mutation.request_id else name, mutation.restored

    def _parameters(self, statement: str, mutations: Sequence[Mutation], now_ms: int) -> dict[str, Any]:
        """Return the parameters of a statement that writes mutations of one kind."""
        entries = [mutation.entry for mutation in mutations]
        parameters: dict[str, Any] = {
            "keys": Texts([mutation.key for mutation in mutations]),
            "versions": Texts([entry.version for entry in entries]),
            "values": Blobs([entry.value for entry in entries]),
            "media_types": Texts([entry.media_type for entry in entries]),
            "expiries": Integers([entry.expires_at_ms for entry in entries]),
            "deletions": Integers([version_ms(entry.version) if entry.value is None else None for entry in entries]),
            "lane": next(self._database.lanes),
        }
        if statement in ("upsert", "create", "create_once"):
            parameters["fences_after"] = min(mutation.fenced_above or _NO_FENCES for mutation in mutations)
        if statement == "upsert":
            parameters["restored"] = mutations[0].restored
        else:
            parameters["now_ms"] = Int8(now_ms)
        if statement in ("update", "update_once"):
            parameters["expected"] = Texts([mutation.expected or self._pinned[mutation.key] for mutation in mutations])
        if statement.endswith("_once"):
            parameters |= _answers([(mutation, _when_written(mutation, now_ms)) for mutation in mutations])
        return parameters


def _answers(answers: Sequence[tuple[Mutation, Outcome]]) -> dict[str, Any]:
    """Return rows of `answered` as parameters."""
    return {
        "request_ids": Blobs(mutation.request_id for mutation, _ in answers),
        "times_ms": Integers(version_ms(mutation.version) for mutation, _ in answers),
        "outcomes": Texts(msgspec.json.encode(outcome).decode() for _, outcome in answers),
    }


def _when_written(mutation: Mutation, now_ms: int) -> Outcome:
    """Return the outcome of a mutation that is written."""
    return Outcome(Verdict.APPLIED, mutation.version, mutation.entry.is_live(now_ms))


def _too_large(mutation: Mutation, limits: Limits) -> str:
    """Return why a mutation is too large; empty if it is not."""
    if len(mutation.entry.value or b"") > limits.max_value_bytes:
        return f"the value is larger than {limits.max_value_bytes} bytes"
    key = mutation.key
    if len(key) * 4 > limits.max_key_bytes and len(key.encode(errors="replace")) > limits.max_key_bytes:
        return f"the key is longer than {limits.max_key_bytes} bytes"
    return ""
