"""Applies mutations with a few statements, however many there are, each as `kvcore.model.evaluate_mutation` decides.

One statement for each kind of condition writes the mutations whose condition holds, and returns their keys. Both servers check
the condition on the newest state of a row, with the row locked: of any number of concurrent writes one wins. For the other
keys `evaluate_mutation` finds the result from the stored entry. If it says that a mutation can be applied, another writer has
changed the row in between, and the mutation is tried again.

The statements that can create a key skip keys with a newer fence. If `evaluate_mutation` lets such a write pass, it is written
only if the key still has the version that was evaluated.

A statement whose reply was lost is sent again. If the first attempt was applied, the key has the version of the mutation, and the
status is APPLIED. If the key has a newer version, nothing tells what the first attempt did, and the status is UNKNOWN.

The result of a mutation with an `idempotency_digest` is kept in the table `answered`, whose primary key is that digest. The
statement that writes the mutation also inserts that row, or does nothing if there is one. If two nodes do this at the same
time, one of them violates the primary key, and finds the row when it tries again. So a final result is never UNKNOWN.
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
from kvcore.model import (
    ZERO,
    ApplyResult,
    ApplyStatus,
    Entry,
    Mutation,
    Version,
    evaluate_mutation,
    is_final,
    version_ms,
)
from kvcore_store_cockroach.errors import RefusedError, unavailable
from kvcore_store_cockroach.pool import Database
from kvcore_store_cockroach.sql import ByteaArray, Int8Array, TextArray

__all__ = ("NO_FENCES", "BatchWriter", "build_entry_parameters", "fence", "get_size_error")

_MAX_STATEMENT_BYTES: Final = 4 << 20
"""Approximate maximum number of bytes in one statement: CockroachDB takes messages of 16 MiB, and splits writes of more than a few."""
_MAX_ROUNDS: Final = 20
_RESULT_DECODER: Final = msgspec.json.Decoder(ApplyResult)
NO_FENCES: Final = "g"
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
        await database.run("fence", {"prefix": prefix, "version": version}, on_in_doubt=may_exist.set)
        may_exist.set()
        if server.kind == "PostgreSQL":  # CockroachDB is serializable
            await _wait_for_writers(database)
    except UnavailableError as error:
        raise error.after(may_have_applied=may_exist.is_set()) from error.__cause__


async def _wait_for_writers(database: Database) -> None:
    """Wait for the running writes, whose snapshots may lack a new fence. A lock would make all later writes wait too."""
    writers = set(await database.run("writers"))
    delay_s = 0.002
    while writers:
        await asyncio.sleep(delay_s)  # the database does not announce their end, so poll
        delay_s = min(delay_s * 2, _MAX_POLL_S)
        writers.intersection_update(await database.run("writers"))


class BatchWriter:
    """One call of `Store.apply`."""

    def __init__(self, database: Database, limits: Limits) -> None:
        self._database = database
        self._limits = limits
        # By the key of the mutation:
        self._results: dict[str, ApplyResult] = {}
        self._rejection_reasons: dict[str, str] = {}  # why the database does not accept it
        self._in_doubt: set[str] = set()  # it may have been written, or may still be: the reply was lost
        self._pinned_versions: dict[str, Version] = {}  # it may pass its fences while the key has this version

    async def apply(self, mutations: Sequence[Mutation]) -> Sequence[ApplyResult]:
        """Apply mutations of different keys.

        Raises:
            OverloadedError, UnavailableError: The outcome is "unknown" if any of them may have been applied.
        """
        self._rejection_reasons = {
            mutation.key: reason for mutation in mutations if (reason := get_size_error(mutation, self._limits))
        }
        try:
            await self._apply(mutations)
        except UnavailableError as error:
            applied = any(result.status is ApplyStatus.APPLIED for result in self._results.values())
            raise error.after(may_have_applied=applied or bool(self._in_doubt)) from error.__cause__
        return [self._results[mutation.key] for mutation in mutations]

    async def _apply(self, mutations: Sequence[Mutation]) -> None:
        # All writers lock rows in the same order. Otherwise two of them could wait for each other.
        pending = sorted(mutations, key=attrgetter("key"))
        for _ in range(_MAX_ROUNDS):
            now_ms = time.time_ns() // 1_000_000
            acceptable = sorted(
                (mutation for mutation in pending if mutation.key not in self._rejection_reasons),
                key=self._choose_statement,
            )
            for (statement, _), group in groupby(acceptable, key=self._choose_statement):
                await self._write(statement, list(group), now_ms)
            pending = [mutation for mutation in pending if mutation.key not in self._results]
            if pending:
                await self._resolve_unwritten(pending, now_ms)
                pending = [mutation for mutation in pending if mutation.key not in self._results]
            if not pending:
                return
        raise unavailable("other writers keep changing the same keys")

    async def _write(self, statement: str, mutations: Sequence[Mutation], now_ms: int) -> None:
        """Write the mutations whose condition holds.

        They are halved if they are too large for one statement, and to find those that the database refuses.
        """
        if len(mutations) == 1 or sum(mutation.size_bytes for mutation in mutations) <= _MAX_STATEMENT_BYTES:
            try:
                rows = await self._database.run(
                    statement,
                    self._build_parameters(statement, mutations, now_ms),
                    on_in_doubt=lambda: self._in_doubt.update(mutation.key for mutation in mutations),
                )
            except RefusedError as error:
                if len(mutations) == 1:
                    self._rejection_reasons[mutations[0].key] = str(error)
                    return
            else:
                written = {key for (key,) in rows}
                self._results.update(
                    (mutation.key, _applied_result(mutation, now_ms))
                    for mutation in mutations
                    if mutation.key in written
                )
                return
        middle = len(mutations) // 2
        await self._write(statement, mutations[:middle], now_ms)
        await self._write(statement, mutations[middle:], now_ms)

    async def _resolve_unwritten(self, mutations: Sequence[Mutation], now_ms: int) -> None:
        """Find the results of mutations that were not written. Those that can be written now get none."""
        rows = await self._database.run("get_metadata", {"keys": TextArray(mutation.key for mutation in mutations)})
        stored = {key: Entry(*entry) for key, *entry in rows}
        # Read after `stored`: a request without a result now had none when the entries were read.
        stored_results = await self._get_stored_results(mutations)
        fences = await self._get_fences(mutations, stored)
        self._pinned_versions = {key: stored[key].version for key in fences if key in stored}
        final_results: list[tuple[Mutation, ApplyResult]] = []
        for mutation in mutations:
            result = stored_results.get(mutation.idempotency_digest) or self._evaluate(
                mutation, stored.get(mutation.key), now_ms, fences.get(mutation.key, ())
            )
            if result is None:
                continue
            if mutation.idempotency_digest in stored_results or not (
                mutation.idempotency_digest and is_final(mutation, result)
            ):
                self._results[mutation.key] = result
            else:
                final_results.append((mutation, result))
        if final_results:
            # If another node has stored a result meanwhile, this row is not inserted, and the next round finds that result.
            inserted = {
                idempotency_digest
                for (idempotency_digest,) in await self._database.run(
                    "insert_results", _build_result_parameters(final_results)
                )
            }
            self._results.update(
                (mutation.key, result) for mutation, result in final_results if mutation.idempotency_digest in inserted
            )

    async def _get_stored_results(self, mutations: Sequence[Mutation]) -> Mapping[bytes, ApplyResult]:
        """Return the stored results, by `idempotency_digest`."""
        digests = ByteaArray(mutation.idempotency_digest for mutation in mutations if mutation.idempotency_digest)
        rows = await self._database.run("get_results", {"request_ids": digests}) if digests else []
        return {idempotency_digest: _RESULT_DECODER.decode(result) for idempotency_digest, result in rows}

    async def _get_fences(
        self, mutations: Sequence[Mutation], stored: Mapping[str, Entry]
    ) -> Mapping[str, Sequence[Version]]:
        """Return the newer fences by key, for the mutations that nothing else has stopped."""
        versions = {
            mutation.key: bound
            for mutation in mutations
            if (bound := mutation.fenced_above)
            and (mutation.key not in stored or stored[mutation.key].version < mutation.version)
        }
        if not versions:
            return {}
        rows = await self._database.run("fences", {"keys": TextArray(versions), "fences_after": min(versions.values())})
        return {key: fences for key, fences in rows if max(fences) > versions[key]}

    def _evaluate(
        self, mutation: Mutation, stored: Entry | None, now_ms: int, fences: Sequence[Version]
    ) -> ApplyResult | None:
        """Return the result of a mutation that was not written, or None if it can be written now."""
        if reason := self._rejection_reasons.get(mutation.key):
            version, exists = (ZERO, False) if stored is None else (stored.version, stored.is_live(now_ms))
            result = ApplyResult(ApplyStatus.REJECTED, version, exists, reason)
        else:
            result = evaluate_mutation(mutation, stored, now_ms, fences)
        if result.status is ApplyStatus.APPLIED:
            return result if stored is not None and stored.version == mutation.version else None
        # A request without a result was not applied. Its lost statement may still run, unless a result or a newer version stops it.
        is_certain = mutation.idempotency_digest and (is_final(mutation, result) or result.version > mutation.version)
        if mutation.key in self._in_doubt and not is_certain:
            return msgspec.structs.replace(result, status=ApplyStatus.UNKNOWN)
        return result

    def _choose_statement(self, mutation: Mutation) -> tuple[str, bool]:
        """Return the name of the statement that writes a mutation, and whether it is restored."""
        if mutation.expected is None:
            return "update" if mutation.key in self._pinned_versions else "upsert", mutation.restored
        name = "create" if mutation.expected == ZERO else "update"
        return f"{name}_once" if mutation.idempotency_digest else name, mutation.restored

    def _build_parameters(self, statement: str, mutations: Sequence[Mutation], now_ms: int) -> dict[str, Any]:
        """Return the parameters of a statement that writes mutations of one kind."""
        parameters = build_entry_parameters(mutations, next(self._database.partitions))
        if statement in ("upsert", "create", "create_once"):
            parameters["fences_after"] = min(mutation.fenced_above or NO_FENCES for mutation in mutations)
        if statement == "upsert":
            parameters["restored"] = mutations[0].restored
        else:
            parameters["now_ms"] = Int8(now_ms)
        if statement in ("update", "update_once"):
            parameters["expected"] = TextArray(
                [mutation.expected or self._pinned_versions[mutation.key] for mutation in mutations]
            )
        if statement.endswith("_once"):
            parameters |= _build_result_parameters(
                [(mutation, _applied_result(mutation, now_ms)) for mutation in mutations]
            )
        return parameters


def build_entry_parameters(mutations: Sequence[Mutation], partition: Int8) -> dict[str, Any]:
    """Return rows of `kv`, and the partition that logs them, as parameters."""
    entries = [mutation.entry for mutation in mutations]
    return {
        "keys": TextArray([mutation.key for mutation in mutations]),
        "versions": TextArray([entry.version for entry in entries]),
        "values": ByteaArray([entry.value for entry in entries]),
        "media_types": TextArray([entry.media_type for entry in entries]),
        "expiries": Int8Array([entry.expires_at_ms for entry in entries]),
        "deletions": Int8Array([version_ms(entry.version) if entry.value is None else None for entry in entries]),
        "lane": partition,
    }


def _build_result_parameters(results: Sequence[tuple[Mutation, ApplyResult]]) -> dict[str, Any]:
    """Return rows of `answered` as parameters."""
    return {
        "request_ids": ByteaArray(mutation.idempotency_digest for mutation, _ in results),
        "times_ms": Int8Array(version_ms(mutation.version) for mutation, _ in results),
        "outcomes": TextArray(msgspec.json.encode(result).decode() for _, result in results),
    }


def _applied_result(mutation: Mutation, now_ms: int) -> ApplyResult:
    """Return the result of a mutation that is written."""
    return ApplyResult(ApplyStatus.APPLIED, mutation.version, mutation.entry.is_live(now_ms))


def get_size_error(mutation: Mutation, limits: Limits) -> str:
    """Return why a mutation is too large; empty if it is not."""
    if len(mutation.entry.value or b"") > limits.max_value_bytes:
        return f"the value is larger than {limits.max_value_bytes} bytes"
    key = mutation.key
    if len(key) * 4 > limits.max_key_bytes and len(key.encode(errors="replace")) > limits.max_key_bytes:
        return f"the key is longer than {limits.max_key_bytes} bytes"
    return ""
