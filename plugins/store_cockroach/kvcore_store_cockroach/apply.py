"""`Store.apply`: writes a batch of mutations with one statement, by the rules of `kvcore.model.evaluate_mutation`.

There are three steps, and most batches need only the first:

1. upsert.sql writes each mutation that is newer than its key, than the prefix fences of its key, and than the purge
   horizon. Both kinds of server compare with the key's version while they hold the lock on its row.
2. For each mutation that was not written, read the key. If the key has the same version or a newer one, that decides
   the result.
3. A mutation that remains is newer than its key, but was not written. Either it is below a fence or the horizon, or the
   key has changed between the two steps. That is rare, so an ordinary transaction decides it.

If the reply to step 1 is lost, the statement is sent again. Suppose that the mutation has version 5. If the key then
has version 5, one of the two attempts wrote it, and the status is APPLIED. If the key has version 6, the first attempt
may or may not have been applied before it was overwritten, and the status is UNKNOWN.
"""

import time
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from operator import attrgetter
from typing import Any, Final

from msgspec.structs import replace
from psycopg.types.numeric import Int8

from kvcore.plugin import (
    ZERO,
    ApplyResult,
    ApplyStatus,
    Entry,
    Mutation,
    UnavailableError,
    evaluate_mutation,
    version_ms,
)
from kvcore_store_cockroach.pool import Database
from kvcore_store_cockroach.sql import ByteaArray, Int8Array, TextArray

_MAX_STATEMENT_BYTES: Final = 4 << 20
"""The approximate size limit of one statement. CockroachDB refuses messages of more than 16 MiB."""
NO_FENCES: Final = "g"
"""A value for the parameter `fences_after` that matches no fence, because "g" sorts after every hex digit."""

Apply = Callable[[Sequence[Mutation]], Awaitable[Sequence[ApplyResult]]]


class BatchWriter:
    """One call of `Store.apply`."""

    def __init__(self, database: Database, apply_in_transaction: Apply) -> None:
        self._database = database
        self._apply_in_transaction = apply_in_transaction
        self._results: dict[str, ApplyResult] = {}
        # The keys of statements whose reply was lost. They may have been written, or may still be written.
        self._in_doubt: set[str] = set()

    async def apply(self, mutations: Sequence[Mutation]) -> Sequence[ApplyResult]:
        """Apply mutations, each for a different key.

        Raises:
            RejectedByStoreError: The database refuses one of them.
            OverloadedError, UnavailableError: The outcome is "unknown" if any of them may have been applied.
        """
        limits = (await self._database.get_server()).limits
        for mutation in mutations:
            reason = limits.size_error(mutation)
            if reason:
                self._results[mutation.key] = ApplyResult(ApplyStatus.REJECTED, ZERO, reason)

        try:
            # All writers lock rows in the same order. Otherwise two of them could wait for each other.
            valid = sorted(self._undecided(mutations), key=attrgetter("key"))
            # Step 1: write all that can be written directly. Restored mutations need statements of their own.
            for is_restored in (False, True):
                alike = [mutation for mutation in valid if mutation.restored == is_restored]
                for group in split(alike, attrgetter("size_bytes"), _MAX_STATEMENT_BYTES):
                    await self._upsert(group)

            # Step 2: read the keys of the others. Usually such a key has the same version or a newer one.
            unwritten = self._undecided(valid)
            if unwritten:
                await self._evaluate(unwritten)

            # Step 3: the rest are below a fence or the purge horizon, or their keys have changed since step 1.
            newer = self._undecided(unwritten)
            if newer:
                results = await self._apply_in_transaction(newer)
                for mutation, result in zip(newer, results, strict=True):
                    self._record(mutation, result)
        except UnavailableError as error:
            applied = any(result.status is ApplyStatus.APPLIED for result in self._results.values())
            raise error.after(may_have_applied=applied or bool(self._in_doubt)) from error.__cause__

        return [self._results[mutation.key] for mutation in mutations]

    def _undecided(self, mutations: Sequence[Mutation]) -> list[Mutation]:
        return [mutation for mutation in mutations if mutation.key not in self._results]

    async def _upsert(self, mutations: Sequence[Mutation]) -> None:
        """Write the mutations that win, with one statement, and record them as applied. The others stay undecided.

        Either all of the mutations are `restored` or none is, because the statement has one flag.
        """
        parameters = build_entry_parameters(mutations, next(self._database.partitions))
        parameters["restored"] = mutations[0].restored
        # Only a fence above the lowest version can stop one of these writes. Restores ignore fences.
        parameters["fences_after"] = NO_FENCES if mutations[0].restored else min(parameters["versions"])

        rows = await self._database.run(
            "upsert",
            parameters,
            on_in_doubt=lambda: self._in_doubt.update(mutation.key for mutation in mutations if not mutation.is_probe),
        )

        written = {key for (key,) in rows}
        for mutation in mutations:
            if mutation.key in written:
                self._results[mutation.key] = ApplyResult(ApplyStatus.APPLIED, mutation.version)

    async def _evaluate(self, mutations: Sequence[Mutation]) -> None:
        """Run step 2: decide the mutations whose key already has the same version or a newer one."""
        rows = await self._database.run("get_metadata", {"keys": TextArray(mutation.key for mutation in mutations)})
        entries = {key: Entry(*entry) for key, *entry in rows}
        now_ms = time.time_ns() // 1_000_000

        for mutation in mutations:
            stored = entries.get(mutation.key)
            result = evaluate_mutation(mutation, stored, now_ms)
            # APPLIED is final only if the key has this very version. Otherwise step 3 must still write the mutation.
            if result.status is not ApplyStatus.APPLIED or (stored is not None and stored.version == mutation.version):
                self._record(mutation, result)

    def _record(self, mutation: Mutation, result: ApplyResult) -> None:
        if result.status is not ApplyStatus.APPLIED and mutation.key in self._in_doubt:
            result = replace(result, status=ApplyStatus.UNKNOWN)
        self._results[mutation.key] = result


def build_entry_parameters(mutations: Sequence[Mutation], partition: Int8) -> dict[str, Any]:
    """Return the parameters of a statement that writes entries: an array for each column, and the log partition."""
    entries = [mutation.entry for mutation in mutations]
    return {
        "keys": TextArray([mutation.key for mutation in mutations]),
        "versions": TextArray([entry.version for entry in entries]),
        "values": ByteaArray([entry.value for entry in entries]),
        "media_types": TextArray([entry.media_type for entry in entries]),
        "expiries": Int8Array([entry.expires_at_ms for entry in entries]),
        # The column `deleted_at_ms`, which only tombstones have: when the key was deleted, or when it expired.
        "deletions": Int8Array(
            [
                max(version_ms(entry.version), entry.expires_at_ms or 0) if entry.value is None else None
                for entry in entries
            ]
        ),
        "partition": partition,
    }


def split[T](items: Iterable[T], get_size: Callable[[T], int], max_bytes: int) -> Iterator[list[T]]:
    """Split items into groups of up to `max_bytes`. An item that is larger forms a group by itself."""
    group: list[T] = []
    group_bytes = 0
    for item in items:
        item_bytes = get_size(item)
        if group and group_bytes + item_bytes > max_bytes:
            yield group
            group = []
            group_bytes = 0

        group.append(item)
        group_bytes += item_bytes

    if group:
        yield group
