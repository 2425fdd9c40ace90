"""The whole service is compared with a model while tiers fail at random."""

import asyncio
import itertools
from collections.abc import Coroutine
from dataclasses import dataclass, replace
from typing import Any, Literal

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, precondition, rule, run_state_machine_as_test

from kvcore.backends.operations import ABSENT, PRESENT, Condition
from kvcore.backends.slots import Slot
from kvcore.config.settings import WorkerSettings
from kvcore.errors import ConditionFailedError, UnavailableError
from kvcore.model import ZERO, Ack, Entry, Version, version_at, version_stamp
from kvcore.node.tuning import Tuning
from tests.support.fake_cluster import FakeCluster, make_settings
from tests.support.fakes import EPOCH_MS, Fault
from tests.support.virtual_time import VirtualTimeLoop

KEYS = st.sampled_from(["a", "a", "b"])
ALL_KEYS = st.sampled_from(["a", "b", "c", "c"])  # only restored entries have the key "c"
NODES = st.sampled_from([0, 1])
TIERS = st.sampled_from(["cache", "queue", "store"])
FAULTS = st.sampled_from(["before", "after", "hang", "hang after", "full", "bug"])
ACKS = st.sampled_from(["accepted", "stored"])
TIMEOUTS_S = st.sampled_from([None, None, 0.0001, 0.01, 1.0])


@dataclass
class Attempt:
    """A write of a unique value, or a delete, and what its client knows about it."""

    key: str
    value: bytes | None
    expected: Condition | None = None
    idempotency_key: bytes = b""
    version: Version | None = None
    status: Literal["stored", "accepted", "unknown", "not-applied", "conflict"] = "unknown"

    @property
    def is_acknowledged(self) -> bool:
        return self.status in ("stored", "accepted")

    @property
    def is_possible(self) -> bool:
        return self.status not in ("not-applied", "conflict")


class ServiceMachine(RuleBasedStateMachine):
    """Two nodes with different clocks, a worker that starts and crashes, and three tiers that fail."""

    @initialize(with_queue=st.sampled_from([True, True, False]))
    def start(self, with_queue: bool) -> None:
        """Start with empty tiers."""
        self.runner = asyncio.Runner(loop_factory=VirtualTimeLoop)
        self.values = itertools.count(1)
        self.attempts: list[Attempt] = []
        self.seen_versions: dict[str, Version] = {}
        self.worker_task: asyncio.Task[None] | None = None
        self.run(self._start(with_queue))

    async def _start(self, with_queue: bool) -> None:
        # A stopped worker drops its messages, as in a crash.
        worker = WorkerSettings(deadline_s=1.0, shutdown_s=0.0001)
        self.cluster = FakeCluster(
            with_queue=with_queue, settings=make_settings(worker=worker), tuning=Tuning(worker_batch=3)
        )
        self.nodes = [self.cluster.service, self.cluster.node(ahead_ms=3000)]

    def run[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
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
        timeout_s=TIMEOUTS_S,
    )
    def write(
        self, node: int, key: str, count: int, ack: Ack, delete: bool, condition: str, timeout_s: float | None
    ) -> None:
        """Write one key, or several times at once. Of writes that expect one version, at most one succeeds."""
        seen = Condition(self.seen_versions[key]) if self.seen_versions.get(key, ZERO) != ZERO else ABSENT
        expected = {"seen": seen, "missing": ABSENT, "present": PRESENT}.get(condition)
        attempts = [self._attempt(key, delete=delete and count == 1, expected=expected) for _ in range(count)]

        async def burst() -> None:
            await asyncio.gather(
                *((self._write((node + i) % 2, attempt, ack, timeout_s)) for i, attempt in enumerate(attempts))
            )

        self.run(burst())
        if condition in ("seen", "missing"):
            assert sum(attempt.is_acknowledged for attempt in attempts) <= 1

    @precondition(lambda self: any(attempt.idempotency_key for attempt in self.attempts))
    @rule(node=NODES, timeout_s=TIMEOUTS_S)
    def repeat(self, node: int, timeout_s: float | None) -> None:
        """Send the last conditional write again: a result never changes."""
        attempt = [attempt for attempt in self.attempts if attempt.idempotency_key][-1]
        retry = replace(attempt)
        self.run(self._write(node, retry, "stored", timeout_s))
        if attempt.status in ("stored", "conflict"):
            assert retry.status in ("unknown", "not-applied") or retry == attempt
        elif attempt.status == "not-applied" or retry.status != "not-applied":
            attempt.status, attempt.version = retry.status, retry.version

    @rule(node=NODES, key=ALL_KEYS, ack=ACKS, concurrent_write=st.booleans())
    def restore(self, node: int, key: str, ack: Ack, concurrent_write: bool) -> None:
        """Restore an old entry, perhaps while another node writes the key."""
        attempt = self._attempt(key)
        attempt.version = version_at(EPOCH_MS - 86_400_000 + len(self.attempts))

        async def run_both() -> None:
            writes = [self._write(1 - node, self._attempt(key), ack)] if concurrent_write else []
            await asyncio.gather(self._restore(node, attempt), *writes)

        self.run(run_both())

    @rule(node=NODES, key=ALL_KEYS, from_store=st.booleans(), any_version=st.booleans())
    def read(self, node: int, key: str, from_store: bool, any_version: bool) -> None:
        """Read a version at least as new as the newest one seen, or any version. Refused writes are never visible."""
        min_version = ZERO if any_version else self.seen_versions.get(key, ZERO)
        try:
            result = self.run(self.nodes[node].get(key, min_version=min_version, from_store=from_store))
        except UnavailableError:
            return
        if result.entry is not None:
            assert result.entry.version >= min_version
            self._check_is_known(key, result.entry)
            self.seen_versions[key] = max(result.entry.version, self.seen_versions.get(key, ZERO))
        else:
            deletes = (a for a in self.attempts if a.key == key and a.value is None and a.is_possible)
            assert min_version == ZERO or any((a.version or min_version) >= min_version for a in deletes), (
                "nobody has deleted it since"
            )

    # --- faults -------------------------------------------------------------------------------------------------------

    @rule(tier=TIERS, faults=st.lists(st.one_of(st.none(), FAULTS), min_size=1, max_size=3))
    def fail_next_calls(self, tier: str, faults: list[Fault | None]) -> None:
        """Let some of the next calls of a tier fail."""
        injected = getattr(self.cluster, tier).faults
        # If the store fails for a write, works for the probe, and fails again, the node concludes that the store
        # rejects this write. The model has no rejected writes, so the store gets one bug at a time.
        if tier != "store" or (injected.always != "bug" and [*injected.planned, *faults].count("bug") <= 1):
            injected.planned.extend(faults)

    @rule(tier=TIERS, fault=FAULTS, seconds=st.sampled_from([0.0, 3.0]))
    def fail(self, tier: str, fault: Fault, seconds: float) -> None:
        """Let a tier fail until it is healed."""
        if (tier, fault) == ("store", "bug"):
            self.cluster.store.faults.planned.clear()  # see `fail_next_calls`
        self.cluster.fail(**{tier: fault})
        self.run(asyncio.sleep(seconds))

    @rule(seconds=st.sampled_from([0.01, 0.6, 3.0, 40.0]), healed=st.booleans())
    def wait(self, seconds: float, healed: bool) -> None:
        """Let time pass, perhaps with all tiers working again."""
        if healed:
            self.run(self._heal_and_wait(seconds))
        else:
            self.run(asyncio.sleep(seconds))

    @rule(key=ALL_KEYS)
    def evict(self, key: str) -> None:
        """Remove a key from the cache."""
        self.cluster.cache.slots.pop(key, None)

    @precondition(lambda self: self.cluster.with_queue)
    @rule()
    def start_or_stop_worker(self) -> None:
        """Start a worker, or let it crash with its messages."""
        self.run(self._set_worker_running(self.worker_task is None))

    # --- convergence --------------------------------------------------------------------------------------------------

    @rule()
    def check_convergence(self) -> None:
        """When all tiers work and the queue is empty, the store, the cache and the acknowledgements agree."""
        self.run(self._quiesce())
        for key in ("a", "b", "c"):
            entry = self.cluster.store.entries.get(key, Entry(ZERO))
            self._check_history(key, entry)
            slot = self.run(self._slot(key))
            if isinstance(slot, Entry):
                assert slot == entry, "the cache differs from the store"
            self.evict(key)
            for node in self.nodes:
                result = self.run(node.get(key, min_version=self.seen_versions.get(key, ZERO))).entry
                assert result == (None if entry.value is None else entry)

    async def _quiesce(self) -> None:
        await self._heal_and_wait(60.0)
        if self.cluster.with_queue:
            if self.worker_task is None:
                await self._set_worker_running(True)
            await self.cluster.wait_until_drained()

    async def _heal_and_wait(self, seconds: float) -> None:
        self.cluster.heal()
        await asyncio.sleep(seconds)

    async def _slot(self, key: str) -> Slot:
        return self.cluster.cache.slot(key)

    async def _set_worker_running(self, running: bool) -> None:
        if running:
            self.worker_task = asyncio.create_task(self.cluster.worker().run())
        elif self.worker_task is not None:
            self.worker_task.cancel()
            await asyncio.wait([self.worker_task])
            self.worker_task = None

    def teardown(self) -> None:
        """Check convergence once more."""
        if hasattr(self, "cluster"):
            try:
                self.check_convergence()
            finally:
                self.run(self._set_worker_running(False))
                self.runner.close()

    # --- the model ----------------------------------------------------------------------------------------------------

    def _attempt(self, key: str, *, delete: bool = False, expected: Condition | None = None) -> Attempt:
        number = str(next(self.values)).encode()
        idempotency_key = b"" if expected is None else number.rjust(32)
        attempt = Attempt(key, None if delete else number, expected, idempotency_key)
        self.attempts.append(attempt)
        return attempt

    async def _write(self, node: int, attempt: Attempt, ack: Ack, timeout_s: float | None = None) -> None:
        service, key = self.nodes[node], attempt.key
        options: dict[str, Any] = {
            "condition": attempt.expected,
            "ack": ack,
            "idempotency_key": attempt.idempotency_key,
        }
        try:
            async with asyncio.timeout(timeout_s):
                if attempt.value is None:
                    write_result = await service.delete(key, **options)
                else:
                    write_result = await service.put(key, attempt.value, **options)
        except TimeoutError:
            attempt.status = "unknown"
        except ConditionFailedError:
            assert attempt.expected is not None
            attempt.status = "conflict"
        except UnavailableError as error:
            attempt.status = error.outcome
        else:
            attempt.version, attempt.status = write_result.version, "stored" if write_result.stored else "accepted"
            assert not write_result.stored or self.cluster.store.entries[key].version >= write_result.version
            self.seen_versions[key] = max(self.seen_versions.get(key, ZERO), write_result.version)

    async def _restore(self, node: int, attempt: Attempt) -> None:
        entry = Entry(attempt.version or ZERO, attempt.value)
        try:
            restored = await self.nodes[node].restore(attempt.key, entry)
        except UnavailableError as error:
            attempt.status = error.outcome
            return
        assert self.cluster.store.entries[attempt.key].version >= restored.version
        assert version_stamp(restored.version) >= entry.version
        if restored.status == "restored":
            attempt.status = "stored"
            self.seen_versions[attempt.key] = max(self.seen_versions.get(attempt.key, ZERO), entry.version)

    def _check_is_known(self, key: str, entry: Entry) -> Attempt:
        (attempt,) = (a for a in self.attempts if a.key == key and a.value == entry.value)
        assert attempt.is_possible, f"a write that was reported as {attempt.status!r} is visible"
        assert attempt.version in (None, entry.version)
        return attempt

    def _check_history(self, key: str, entry: Entry) -> None:
        acknowledged = (a.version or ZERO for a in self.attempts if a.key == key and a.is_acknowledged)
        assert entry.version >= max(acknowledged, default=ZERO), "an acknowledged write is lost"
        before = Entry(ZERO)
        for mutation in self.cluster.store.history:
            if mutation.key != key:
                continue
            assert mutation.version > before.version, "a version came back"
            if mutation.entry.value is not None:
                expected = self._check_is_known(key, mutation.entry).expected
                version = before.version if before.value is not None else ZERO
                assert expected in ((None, ABSENT) if version == ZERO else (None, PRESENT, Condition(version))), (
                    "a condition was ignored"
                )
            before = mutation.entry


@pytest.mark.filterwarnings("default")
@pytest.mark.parametrize("examples", [20, pytest.param(200, marks=[pytest.mark.slow, pytest.mark.timeout(3600)])])
def test_the_service_keeps_its_promises_whatever_fails(examples: int) -> None:
    """No acknowledged write is lost, no refused write is visible, and conditions hold."""
    run_settings = settings(max_examples=examples, stateful_step_count=40, deadline=None)
    run_state_machine_as_test(ServiceMachine, settings=run_settings)
