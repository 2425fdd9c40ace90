"""Transactions and patches on fake tiers."""

import asyncio
import itertools
import sys
import threading
from collections.abc import Awaitable, Callable, Sequence
from types import FrameType
from typing import Any

import pytest

from kvcore.backends.capabilities import Capability
from kvcore.backends.operations import ABSENT, Check, Get, Patch, TransactionRequest, Write
from kvcore.backends.transactions import Commit, Snapshot, Transaction
from kvcore.config.settings import LimitSettings
from kvcore.errors import (
    ClockSkewError,
    ConditionFailedError,
    CounterOverflowError,
    DiskFullError,
    KeyNotFoundError,
    KvcoreError,
    OverloadedError,
    RejectedByStoreError,
    RequestError,
    ResponseTooLargeError,
    UnavailableError,
    ValueTooLargeError,
    WrongTypeError,
    unwrap,
)
from kvcore.model import Entry
from kvcore.node.clock import HybridClock
from kvcore.node.commits.committer import _Decision
from kvcore.node.transactions.evaluation import Evaluation
from kvcore.node.transactions.operations import TransactionOperation
from tests.support.fake_cluster import FakeCluster, make_settings
from tests.support.fakes import EPOCH_MS, FakeStore, loop_ms

SMALL_LIMITS = make_settings(limits=LimitSettings(max_value_bytes=100, page_bytes=100))


class ScriptedStore(FakeStore):
    """Records its transactions, decides each twice as after a rollback, and fails on demand."""

    def __init__(self) -> None:
        super().__init__()
        self.transactions: list[Transaction] = []
        self.put_error: Exception | None = None
        self.error_after_commit: Exception | None = None
        self.delay_s = 0.0

    async def transact(self, transaction: Transaction, decide: Callable[[Snapshot], Commit]) -> None:
        def decide_twice(snapshot: Snapshot) -> Commit:
            if any(write.entry.value for write in decide(snapshot).writes) and self.put_error:
                raise self.put_error
            return decide(snapshot)

        self.transactions.append(transaction)
        await asyncio.sleep(self.delay_s)
        await super().transact(transaction, decide_twice)
        if self.error_after_commit:
            raise self.error_after_commit


def values(entries: Sequence[Entry | KvcoreError | None] | KvcoreError) -> list[bytes | None]:
    """Return the values of results, or raise their error."""
    return [None if entry is None else unwrap(entry).value for entry in unwrap(entries)]


async def read(cluster: FakeCluster, *keys: str) -> list[bytes | None]:
    """Return the values of cached reads."""
    return values([(await cluster.service.get(key)).entry for key in keys])


async def test_operations_see_earlier_writes() -> None:
    """The cache then has the written key, and no lease on the other one."""
    cluster = FakeCluster()
    entries = await cluster.service.batch.transact(
        [Get("b"), Write("a", b"1"), Patch("a", 2), Check("a", value=b" 3"), Get("a")]
    )
    assert values(entries) == [None, None, b"3", None, b"3"]
    assert cluster.cache.slot("a") == entries[-1]
    assert cluster.cache.slot("b") is None


async def test_concurrent_requests_share_a_commit() -> None:
    """Each has its own version, a failed one leaves no trace, and a copy counts once."""
    cluster = FakeCluster()
    service = cluster.service.batch
    failed, results = await asyncio.gather(
        service.transact_many([TransactionRequest([Patch("a", 100), Patch("b", ttl_s=1)])]),
        service.patch([Patch("a", 1, idempotency_key=key) for key in (b"x", b"x", b"y", b"")]),
    )
    assert str(failed[0]) == "operation 1: Key not found"
    assert values(results) == [b"1", b"1", b"2", b"3"]
    versions = [unwrap(result).version for result in results]
    assert versions[0] == versions[1] < versions[2] < versions[3]
    assert [write.entry for write in cluster.store.history] == results[-1:]


@pytest.mark.parametrize(
    ("operations", "holds"),
    [
        ([Write("a", b"", "a/b"), Check("a", value=b"")], True),
        ([Write("a", b"1"), Check("a", value=b"")], False),
        ([Check("missing", value=b"")], False),
        ([Check("missing", value=b"null")], False),
        ([Write("a", b"1.0", "text/plain"), Check("a", value=b"1")], False),
        ([Write("a", b"", "a/b"), Check("a", ABSENT)], False),
        ([Write("a"), Check("a", ABSENT)], True),
        ([Check("a", ABSENT), Patch("a", 1)], False),  # the failed condition comes before the error that it prevents
    ],
)
async def test_a_check_tells_empty_missing_and_text_apart(operations: list[TransactionOperation], holds: bool) -> None:
    """Only JSON is compared by its content."""
    service = FakeCluster().service.batch
    await service.transact([Write("a", b"[]")])
    (result,) = await service.transact_many([TransactionRequest(operations)])
    assert type(result) is (list if holds else ConditionFailedError)


@pytest.mark.parametrize(
    ("old_ttl_s", "operation", "ttl_s"),
    [
        (5, Write("a", b"2"), None),
        (5, Write("a", b"2", ttl_s=60), 60),
        (5, Patch("a", merge=b"{}"), 5),
        (5, Patch("a", 0, ttl_s=60), 5),
        (None, Patch("a", 1, ttl_s=60), None),
        (None, Patch("a", merge=b"{}", ttl_s=60), None),
    ],
)
async def test_a_write_replaces_the_expiry_and_an_update_keeps_it(
    old_ttl_s: int | None, operation: TransactionOperation, ttl_s: int | None
) -> None:
    """This also holds for a key that never expires."""
    cluster = FakeCluster()
    value = b"{}" if getattr(operation, "merge", None) else b"1"
    await cluster.service.batch.transact([Write("a", value, ttl_s=old_ttl_s), operation])
    assert cluster.store.entries["a"].expires_at_ms == (ttl_s and loop_ms() + 1000 * ttl_s)


async def test_a_counter_keeps_its_expiry() -> None:
    """It starts again when it has expired, and only a TTL alone changes the expiry."""
    service = FakeCluster().service.batch
    for _ in range(2):
        results = await service.patch([Patch("a", 1, ttl_s=5), Patch("a", 1, ttl_s=60)])
        assert values(results) == [b"1", b"2"]
        assert unwrap(results[1]).expires_at_ms == loop_ms() + 5000
        await asyncio.sleep(6)
    results = await service.patch([Patch("a", 1), Patch("a", ttl_s=1), Patch("a", ttl_s=None)])
    assert [unwrap(result).expires_at_ms for result in results] == [None, loop_ms() + 1000, None]


@pytest.mark.parametrize("operation", [Get("a"), Patch("a", 0)])
async def test_a_transaction_sees_accepted_writes(operation: TransactionOperation) -> None:
    """It needs no worker, and a reader locks nothing."""
    cluster = FakeCluster(store=(store := ScriptedStore()))
    await cluster.service.put("a", b"7", ack="accepted")
    assert values(await cluster.node().batch.transact([operation])) == [b"7"]
    assert [transaction.read_only for transaction in store.transactions] == [isinstance(operation, Get)]


async def test_only_a_blind_write_replaces_a_hidden_accepted_write() -> None:
    """A write after a read sorts directly after what was read, or after the fence of a deleted prefix."""
    cluster = FakeCluster()
    await cluster.service.put("read", b"1", ack="stored")
    keys = ("read", "new", "blind", "fenced")
    await cluster.service.batch.write([Write(key, b"7") for key in keys], ack="accepted")
    cluster.cache.slots.clear()
    await asyncio.sleep(0.01)  # of virtual time, so that the versions of the other node are higher
    node = cluster.node_without_queue()
    await node.batch.delete_prefix("fenced", limit=10)
    await node.batch.transact(
        [Get("read"), Write("read", b"2"), Patch("new", 2), Write("blind", b"2"), Patch("fenced", 2)]
    )
    async with cluster.run_worker():
        await cluster.wait_until_drained()
    assert await read(cluster, *keys) == [b"7", b"7", b"2", b"2"]


@pytest.mark.parametrize("error", [KeyError("bug"), UnavailableError("lost"), DiskFullError("full", outcome="unknown")])
async def test_an_unknown_outcome_is_not_repeated(error: Exception) -> None:
    """The client's retry gets the saved result, and repairs the cache."""
    cluster = FakeCluster(store=(store := ScriptedStore()))
    await cluster.service.put("a", b"0", ack="stored")
    patches = [Patch("a", 1, idempotency_key=b"x"), Patch("a", 1)]
    store.error_after_commit = error
    results = await cluster.service.batch.patch(patches)
    assert [isinstance(result, UnavailableError) and result.outcome for result in results] == ["unknown"] * 2
    store.error_after_commit = None
    assert values(await cluster.node().batch.patch(patches[:1])) == [b"1"]
    assert await read(cluster, "a") == [b"2"]
    assert values(await cluster.service.batch.patch(patches[:1], caller="other")) == [b"3"]


@pytest.mark.parametrize(
    ("value", "operations", "error_type"),
    [
        (b"1", [Check("a", value=b"0")], ConditionFailedError),
        (None, [Patch("a", ttl_s=1)], KeyNotFoundError),
        (b"[]", [Patch("a", 1)], WrongTypeError),
        (b"1", [Patch("a", 2**63 - 1)], CounterOverflowError),
        (b'{"a":%d}' % 10**90, [Patch("a", merge=b'{"b":1}')], ValueTooLargeError),
        (b"1" * 60, [Get("a"), Get("a")], ResponseTooLargeError),
    ],
)
async def test_a_failure_is_saved(
    value: bytes | None, operations: list[TransactionOperation], error_type: type
) -> None:
    """A retry gets the same error, even if it could succeed now."""
    service = FakeCluster(settings=SMALL_LIMITS).service.batch
    await service.transact([Write("a", value)])
    (first,) = await service.transact_many([TransactionRequest(operations, b"x")])
    await service.transact([Write("a", b"0")])
    (second,) = await service.transact_many([TransactionRequest(operations, b"x")])
    assert type(first) is type(second) is error_type
    assert str(first) == str(second)
    assert vars(first) == vars(second)


@pytest.mark.parametrize("error", [RejectedByStoreError("no"), DiskFullError("full")])
async def test_a_refusal_fails_only_its_request(error: KvcoreError) -> None:
    """The deletes of the group succeed, and no lease remains."""
    cluster = FakeCluster(store=(store := ScriptedStore()))
    store.put_error = error
    requests = [TransactionRequest([write]) for write in (Write("a"), Write("b", b"1"), Write("c"))]
    assert list(map(type, await cluster.service.batch.transact_many(requests))) == [list, type(error), list]
    assert cluster.cache.slot("b") is None


async def test_large_values_fail_only_a_new_request_that_reads_too_many() -> None:
    """A retry gets its saved result although the values have grown."""
    service = FakeCluster(settings=SMALL_LIMITS).service.batch
    both, large = [Get("a"), Get("b")], b"1" * 60
    await service.transact(both, idempotency_key=b"x")
    await service.transact([Write("a", large), Write("b", large)])
    *singles, new, retry = await service.transact_many(
        [
            *(TransactionRequest([Get(key)]) for key in "aaaabb"),
            TransactionRequest(both),
            TransactionRequest(both, b"x"),
        ]
    )
    assert list(map(values, singles)) == [[large]] * 6
    assert isinstance(new, ResponseTooLargeError)
    assert retry == [None, None]


async def test_retries_get_saved_results_of_any_size() -> None:
    """Each result exceeds the limit of a snapshot, so they are read one by one. No patch runs twice."""
    service = FakeCluster(settings=SMALL_LIMITS).service.batch
    patches = [Patch(key, merge=b'{"":"%s"}' % (b"x" * 93), idempotency_key=key.encode()) for key in "abc"]
    first = await service.patch(patches)
    assert list(map(type, first)) == [Entry] * 3
    assert await service.patch(patches) == first


async def test_patches_stop_when_their_values_exceed_max_bytes() -> None:
    """The others change nothing and may be retried. Other callers in the same group are served."""
    cluster = FakeCluster(settings=SMALL_LIMITS)
    service, keys = cluster.service.batch, "abcdefgh"
    await service.transact([Write(key, b"1" * 60) for key in keys])
    results, other = await asyncio.gather(
        service.patch([Patch(key, ttl_s=60) for key in keys], max_bytes=100), service.patch([Patch("z", 1)])
    )
    assert list(map(type, results)) == [Entry] * 2 + [OverloadedError] * 6
    assert {result.outcome for result in results if isinstance(result, OverloadedError)} == {"not-applied"}
    assert [key for key in keys if cluster.store.entries[key].expires_at_ms] == ["a", "b"]
    assert values(other) == [b"1"]


async def test_a_group_is_bounded() -> None:
    """Requests beyond its bytes or its operations go into the next group."""
    service = FakeCluster(settings=SMALL_LIMITS, store=(store := ScriptedStore())).service.batch
    assert values(await service.patch([Patch("a", 10**15)] * 9))[-1] == b"%d" % (9 * 10**15)
    await service.transact_many([TransactionRequest([Get(f"{name}{n}") for n in range(600)]) for name in "ab"])
    assert [len(transaction.keys) for transaction in store.transactions] == [1, 1, 600, 600]


async def test_a_request_does_not_run_after_its_deadline() -> None:
    """Its caller has stopped waiting."""
    settings = make_settings(limits=LimitSettings(write_deadline_s=0.2))
    service = FakeCluster(settings=settings, store=(store := ScriptedStore())).service.batch
    store.delay_s = 0.5
    with pytest.raises(UnavailableError):
        await service.transact([Patch("a", 1)])
    await service.aclose()
    assert not store.history


async def test_clock_skew_fails_one_request_and_is_not_saved() -> None:
    """Another node can run the retry."""
    cluster = FakeCluster()
    ahead = cluster.node(ahead_ms=100_000)
    await ahead.put("a", b"1", ack="stored")
    patches = [Patch("a", 1, idempotency_key=b"x"), Patch("b", 1)]
    assert list(map(type, await cluster.service.batch.patch(patches))) == [ClockSkewError, Entry]
    assert values(await ahead.batch.patch(patches)) == [b"2", b"2"]


def test_forks_of_a_clock_stamp_unique_versions() -> None:
    """They are not the node's own versions, whose order would prove that writes were concurrent."""
    clock = HybridClock(max_ahead_ms=1, now_ms=lambda: 1, tag="fffffff0")
    first, second = clock.fork(), clock.fork()
    assert len({clock.stamp(), first.stamp(), second.stamp()}) == 3
    newest = max(first.stamp() for _ in range(3))
    assert not clock.is_own_version(newest)
    clock.absorb(first)
    assert clock.stamp() > newest


@pytest.mark.parametrize(
    "operation",
    [
        Get(""),
        Check("a"),
        Check("a", ABSENT, b"1"),
        Patch("a"),
        Patch("a", 2**64),
        Patch("a", 1, b"{}"),
        Patch("a", ttl_s=0),
        Patch("a", merge=b'{"a":1,"a":2}'),
        Patch("a", merge=b'{"a":"\\ud800"}'),
        Patch("a", merge=b'{"a":' * 100 + b"1" + b"}" * 100),
        Write("a", condition=ABSENT, idempotency_key=b"x"),
    ],
)
async def test_an_invalid_operation_does_not_reach_the_store(operation: TransactionOperation) -> None:
    """The error names the operation."""
    service = FakeCluster(store=(store := ScriptedStore())).service.batch
    with pytest.raises(RequestError, match="operation 1: "):
        await service.transact([Write("b", b"1"), operation], idempotency_key=b"x")
    assert not store.transactions


class LateStore(FakeStore):
    """Keeps the transactions that time out, as a thread would that no cancellation reaches."""

    def __init__(self) -> None:
        super().__init__()
        self.unfinished: list[tuple[Transaction, Callable[[Snapshot], Commit]]] = []

    async def transact(self, transaction: Transaction, decide: Callable[[Snapshot], Commit]) -> None:
        self.unfinished.append((transaction, decide))
        await asyncio.Event().wait()

    async def finish(self) -> None:
        for transaction, decide in self.unfinished:
            await super().transact(transaction, decide)


@pytest.mark.parametrize("write_deadline_s", [5.0, 0.1], ids=["the store's deadline", "the request's deadline"])
async def test_a_transaction_that_times_out_before_it_decides_never_commits(write_deadline_s: float) -> None:
    """So its outcome is "not-applied", and a client may repeat it."""
    store = LateStore()
    service = FakeCluster(settings=make_settings(limits=LimitSettings(write_deadline_s=write_deadline_s))).node(
        store=store
    )

    with pytest.raises(UnavailableError) as raised:
        await service.batch.transact([Patch("a", 1)])
    await store.finish()

    assert raised.value.outcome == "not-applied"
    assert not store.entries


async def test_a_deletion_that_times_out_before_it_decides_never_commits() -> None:
    """The same holds for the commits that belong to no group."""
    store = LateStore()
    service = FakeCluster().node(store=store).batch
    await service.write([Write("a", b"1")], ack="stored")

    with pytest.raises(UnavailableError) as raised:
        await service.delete_prefix("a", limit=10)
    await store.finish()

    assert raised.value.outcome == "not-applied"
    assert store.entries["a"].value == b"1"


class ThreadStore(FakeStore):
    """Decides about the key "a" in a thread, which stops before a line of the node's code until `finish`.

    Attributes:
        has_stopped: The thread has reached the line `stop_at_line`.
    """

    # After a deletion has set a fence, each of its outcomes is unknown.
    capabilities = FakeStore.capabilities - {Capability.FENCES}

    def __init__(self, stop_at_line: int) -> None:
        super().__init__()
        self.has_stopped = False
        self._lines_left = stop_at_line
        self._is_waiting = threading.Event()
        self._may_go_on = threading.Event()
        self._decision = Commit()

    async def transact(self, transaction: Transaction, decide: Callable[[Snapshot], Commit]) -> None:
        def start(snapshot: Snapshot) -> Commit:
            self._thread = threading.Thread(target=self._decide, args=(decide, snapshot), daemon=True)
            self._thread.start()
            self._is_waiting.wait()  # this blocks the loop, so its virtual time cannot pass meanwhile
            return Commit()

        if "a" not in transaction.keys:  # a deletion first saves its record for an undo
            await super().transact(transaction, decide)
            return

        self._transaction = transaction
        await super().transact(transaction, start)
        await asyncio.Event().wait()

    async def finish(self) -> None:
        self._may_go_on.set()
        self._thread.join()
        await super().transact(self._transaction, lambda _: self._decision)

    def _decide(self, decide: Callable[[Snapshot], Commit], snapshot: Snapshot) -> None:
        sys.settrace(self._trace)
        try:
            self._decision = decide(snapshot)
        finally:
            self._is_waiting.set()

    def _trace(self, frame: FrameType, event: str, _: object) -> Any:
        if event == "line":
            if self._lines_left == 0:
                self.has_stopped = True
                self._is_waiting.set()
                self._may_go_on.wait()
            self._lines_left -= 1

        # These two functions share flags with the event loop.
        return self._trace if frame.f_code in (_Decision.decide.__code__, Evaluation.run.__code__) else None


@pytest.mark.parametrize(
    ("write", "write_deadline_s"),
    [
        pytest.param(lambda service: service.transact([Patch("a", 1)]), 5.0, id="the store's deadline"),
        pytest.param(lambda service: service.transact([Patch("a", 1)]), 0.1, id="the request's deadline"),
        pytest.param(lambda service: service.transact([Check("b", ABSENT), Write("a", b"2")]), 5.0, id="a condition"),
        pytest.param(lambda service: service.delete_prefix("a", limit=10), 5.0, id="a deletion by prefix"),
    ],
)
async def test_a_timeout_at_any_line_of_a_decision_in_a_thread_has_a_true_outcome(
    write: Callable[[Any], Awaitable[object]], write_deadline_s: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The thread goes on after the timeout, and must commit nothing if the client was told "not-applied"."""
    settings = make_settings(limits=LimitSettings(write_deadline_s=write_deadline_s))
    loop = asyncio.get_running_loop()  # the thread reads the clock too, but has no running loop
    monkeypatch.setattr("tests.support.fake_cluster.loop_ms", lambda: EPOCH_MS + int(loop.time() * 1000))
    outcomes = set()

    for line in itertools.count():
        store = ThreadStore(stop_at_line=line)
        service = FakeCluster(with_queue=False, settings=settings).node(store=store).batch
        await service.write([Write("a", b"1")], ack="stored")
        before = store.entries["a"]

        with pytest.raises(UnavailableError) as raised:
            await write(service)
        await store.finish()

        outcomes.add(raised.value.outcome)
        assert raised.value.outcome == "unknown" or store.entries["a"] == before, f"after a timeout at line {line}"
        if not store.has_stopped:
            assert store.entries["a"] != before
            break

    assert outcomes == {"not-applied", "unknown"}


async def test_a_transaction_that_times_out_during_its_commit_has_an_unknown_outcome() -> None:
    """It has been applied here."""
    cluster = FakeCluster()
    cluster.fail(store="hang after")
    with pytest.raises(UnavailableError) as raised:
        await cluster.service.batch.transact([Patch("a", 1)])
    assert raised.value.outcome == "unknown"
