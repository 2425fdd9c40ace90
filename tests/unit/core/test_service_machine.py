"""The whole service is compared with a model while tiers fail at random."""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import Coroutine
from dataclasses import dataclass, replace
from typing import Any, Literal, TypeVar

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, precondition, rule, run_state_machine_as_test

from kvcore.config.settings import WorkerSettings
from kvcore.errors import ConditionFailedError, UnavailableError
from kvcore.model import PRESENT, ZERO, Entry, Version, version_at, version_stamp
from kvcore.node.service import Ack
from kvcore.slots import Slot
from tests.unit.core.fakes import EPOCH_MS, Fault
from tests.unit.core.stage import Stage, settings_of
from tests.unit.core.virtual_time import VirtualTimeLoop

T = TypeVar("T")

KEYS = st.sampled_from(["a", "a", "b"])
KEPT = st.sampled_from(["a", "b", "c", "c"])  # only restored entries have the key "c"
NODES = st.sampled_from([0, 1])
TIERS = st.sampled_from(["cache", "queue", "store"])
FAULTS = st.sampled_from(["before", "after", "hang", "hang after", "full", "bug"])
ACKS = st.sampled_from(["accepted", "stored"])
PATIENCE_S = st.sampled_from([None, None, 0.0001, 0.01, 1.0])


@dataclass
class Attempt:
    """A write of a unique value, or a delete, and what its client knows about it."""

    key: str
    value: bytes | None
    expected: Version | None = None
    request_id: bytes = b""
    version: Version | None = None
    fate: Literal["stored", "accepted", "unknown", "not-applied", "conflict"] = "unknown"

    @property
    def is_acknowledged(self) -> bool:
        return self.fate in ("stored", "accepted")

    @property
    def is_possible(self) -> bool:
        return self.fate not in ("not-applied", "conflict")


class ServiceMachine(RuleBasedStateMachine):
    """Two nodes with different clocks, a worker that starts and crashes, and three tiers that fail."""

    @initialize(with_queue=st.sampled_from([True, True, False]))
    def start(self, with_queue: bool) -> None:
        """Start with empty tiers."""
        self.runner = asyncio.Runner(loop_factory=VirtualTimeLoop)
        self.values = itertools.count(1)
        self.attempts: list[Attempt] = []
        self.seen: dict[str, Version] = {}
        self.working: asyncio.Task[None] | None = None
        self.run(self._start(with_queue))

    async def _start(self, with_queue: bool) -> None:
        # A stopped worker drops its messages, as in a crash.
        worker = WorkerSettings(deadline_s=1.0, shutdown_s=0.0001, batch=3)
        self.stage = Stage(with_queue=with_queue, settings=settings_of(worker=worker))
        self.nodes = [self.stage.service, self.stage.node(ahead_ms=3000)]

    def run(self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine in the machine's loop."""
        return self.runner.run(coroutine)

    # --- clients ------------------------------------------------------------------------------------------------------

    @rule(
        node=NODES,
        key=KEYS,
        count=st.sampled_from([1, 1, 2, 4]),
        ack=ACKS,
        delete=st.booleans(),
        condition=st.sampled_from(["", "", "seen", "missing", "present"]),
        patience_s=PATIENCE_S,
    )
    def write(
        self, node: int, key: str, count: int, ack: Ack, delete: bool, condition: str, patience_s: float | None
    ) -> None:
        """Write one key, or several times at once. Of writes that expect one version, at most one succeeds."""
        expected = {"seen": self.seen.get(key, ZERO), "missing": ZERO, "present": PRESENT}.get(condition)
        attempts = [self._attempt(key, delete=delete and count == 1, expected=expected) for _ in range(count)]

        async def burst() -> None:
            await asyncio.gather(
                *((self._write((node + i) % 2, one, ack, patience_s)) for i, one in enumerate(attempts))
            )

        self.run(burst())
        if condition in ("seen", "missing"):
            assert sum(attempt.is_acknowledged for attempt in attempts) <= 1

    @precondition(lambda self: any(attempt.request_id for attempt in self.attempts))
    @rule(node=NODES, patience_s=PATIENCE_S)
    def repeat(self, node: int, patience_s: float | None) -> None:
        """Send the last conditional write again: an answer never changes."""
        attempt = [attempt for attempt in self.attempts if attempt.request_id][-1]
        again = replace(attempt)
        self.run(self._write(node, again, "stored", patience_s))
        if attempt.fate in ("stored", "conflict"):
            assert again.fate in ("unknown", "not-applied") or again == attempt
        elif attempt.fate == "not-applied" or again.fate != "not-applied":
            attempt.fate, attempt.version = again.fate, again.version

    @rule(node=NODES, key=KEPT, ack=ACKS, beside_write=st.booleans())
    def restore(self, node: int, key: str, ack: Ack, beside_write: bool) -> None:
        """Restore an old entry, perhaps while another node writes the key."""
        kept = self._attempt(key)
        kept.version = version_at(EPOCH_MS - 86_400_000 + len(self.attempts))

        async def both() -> None:
            written = [self._write(1 - node, self._attempt(key), ack)] if beside_write else []
            await asyncio.gather(self._restore(node, kept), *written)

        self.run(both())

    @rule(node=NODES, key=KEPT, from_store=st.booleans(), any_version=st.booleans())
    def read(self, node: int, key: str, from_store: bool, any_version: bool) -> None:
        """Read a version at least as new as the newest one seen, or any version. Refused writes are never visible."""
        seen = ZERO if any_version else self.seen.get(key, ZERO)
        try:
            found = self.run(self.nodes[node].get(key, min_version=seen, from_store=from_store))
        except UnavailableError:
            return
        if found.entry is not None:
            assert found.entry.version >= seen
            self._check_is_known(key, found.entry)
            self.seen[key] = max(found.entry.version, self.seen.get(key, ZERO))
        else:
            deletes = (a for a in self.attempts if a.key == key and a.value is None and a.is_possible)
            assert seen == ZERO or any((a.version or seen) >= seen for a in deletes), "nobody has deleted it since"

    # --- faults -------------------------------------------------------------------------------------------------------

    @rule(tier=TIERS, faults=st.lists(st.one_of(st.none(), FAULTS), min_size=1, max_size=3))
    def stumble(self, tier: str, faults: list[Fault | None]) -> None:
        """Let some of the next calls of a tier fail."""
        getattr(self.stage, tier).faults.planned.extend(faults)

    @rule(tier=TIERS, fault=FAULTS, seconds=st.sampled_from([0.0, 3.0]))
    def fail(self, tier: str, fault: Fault, seconds: float) -> None:
        """Let a tier fail until it is healed."""
        self.stage.fail(**{tier: fault})
        self.run(asyncio.sleep(seconds))

    @rule(seconds=st.sampled_from([0.01, 0.6, 3.0, 40.0]), healed=st.booleans())
    def wait(self, seconds: float, healed: bool) -> None:
        """Let time pass, perhaps with all tiers working again."""
        if healed:
            self.run(self._healed(seconds))
        else:
            self.run(asyncio.sleep(seconds))

    @rule(key=KEPT)
    def evict(self, key: str) -> None:
        """Remove a key from the cache."""
        self.stage.cache.slots.pop(key, None)

    @precondition(lambda self: self.stage.with_queue)
    @rule()
    def start_or_stop_worker(self) -> None:
        """Start a worker, or let it crash with its messages."""
        self.run(self._work(self.working is None))

    # --- rest ---------------------------------------------------------------------------------------------------------

    @rule()
    def come_to_rest(self) -> None:
        """When all tiers work and the queue is empty, the store, the cache and the acknowledgements agree."""
        self.run(self._rest())
        for key in ("a", "b", "c"):
            entry = self.stage.store.entries.get(key, Entry(ZERO))
            self._check_history(key, entry)
            slot = self.run(self._slot(key))
            if isinstance(slot, Entry):
                assert slot == entry, "the cache differs from the store"
            self.evict(key)
            for node in self.nodes:
                found = self.run(node.get(key, min_version=self.seen.get(key, ZERO))).entry
                assert found == (None if entry.value is None else entry)

    async def _rest(self) -> None:
        await self._healed(60.0)
        if self.stage.with_queue:
            if self.working is None:
                await self._work(True)
            await self.stage.drained()

    async def _healed(self, seconds: float) -> None:
        self.stage.heal()
        await asyncio.sleep(seconds)

    async def _slot(self, key: str) -> Slot:
        return self.stage.cache.slot(key)

    async def _work(self, on: bool) -> None:
        if on:
            self.working = asyncio.create_task(self.stage.worker().run())
        elif self.working is not None:
            self.working.cancel()
            await asyncio.wait([self.working])
            self.working = None

    def teardown(self) -> None:
        """Come to rest once more."""
        if hasattr(self, "stage"):
            try:
                self.come_to_rest()
            finally:
                self.run(self._work(False))
                self.runner.close()

    # --- the model ----------------------------------------------------------------------------------------------------

    def _attempt(self, key: str, *, delete: bool = False, expected: Version | None = None) -> Attempt:
        number = str(next(self.values)).encode()
        request_id = b"" if expected is None else number.rjust(32)
        attempt = Attempt(key, None if delete else number, expected, request_id)
        self.attempts.append(attempt)
        return attempt

    async def _write(self, node: int, attempt: Attempt, ack: Ack, patience_s: float | None = None) -> None:
        service, key = self.nodes[node], attempt.key
        how: dict[str, Any] = {"expected": attempt.expected, "ack": ack, "request_id": attempt.request_id}
        try:
            async with asyncio.timeout(patience_s):
                if attempt.value is None:
                    written = await service.delete(key, **how)
                else:
                    written = await service.put(key, attempt.value, **how)
        except TimeoutError:
            attempt.fate = "unknown"
        except ConditionFailedError:
            assert attempt.expected is not None
            attempt.fate = "conflict"
        except UnavailableError as error:
            attempt.fate = error.outcome
        else:
            attempt.version, attempt.fate = written.version, "stored" if written.stored else "accepted"
            assert not written.stored or self.stage.store.entries[key].version >= written.version
            self.seen[key] = max(self.seen.get(key, ZERO), written.version)

    async def _restore(self, node: int, kept: Attempt) -> None:
        entry = Entry(kept.version or ZERO, kept.value)
        try:
            restored = await self.nodes[node].restore(kept.key, entry)
        except UnavailableError as error:
            kept.fate = error.outcome
            return
        assert self.stage.store.entries[kept.key].version >= restored.version
        assert version_stamp(restored.version) >= entry.version
        if restored.what == "restored":
            kept.fate = "stored"
            self.seen[kept.key] = max(self.seen.get(kept.key, ZERO), entry.version)

    def _check_is_known(self, key: str, entry: Entry) -> Attempt:
        (attempt,) = (a for a in self.attempts if a.key == key and a.value == entry.value)
        assert attempt.is_possible, f"a write that was answered {attempt.fate!r} is visible"
        assert attempt.version in (None, entry.version)
        return attempt

    def _check_history(self, key: str, entry: Entry) -> None:
        acknowledged = (a.version or ZERO for a in self.attempts if a.key == key and a.is_acknowledged)
        assert entry.version >= max(acknowledged, default=ZERO), "an acknowledged write is lost"
        before = Entry(ZERO)
        for mutation in self.stage.store.history:
            if mutation.key != key:
                continue
            assert mutation.version > before.version, "a version came back"
            if mutation.entry.value is not None:
                expected = self._check_is_known(key, mutation.entry).expected
                version = before.version if before.value is not None else ZERO
                assert expected in (None, version) or (expected == PRESENT and version != ZERO), (
                    "a condition was ignored"
                )
            before = mutation.entry


@pytest.mark.filterwarnings("default")
@pytest.mark.parametrize("examples", [20, pytest.param(200, marks=[pytest.mark.slow, pytest.mark.timeout(3600)])])
def test_the_service_keeps_its_promises_whatever_fails(examples: int) -> None:
    """No acknowledged write is lost, no refused write is visible, and conditions hold."""
    size = settings(max_examples=examples, stateful_step_count=40, deadline=None)
    run_state_machine_as_test(ServiceMachine, settings=size)
