"""Work on JSON is limited, and does not hold up other requests. These tests use the default limits."""

from __future__ import annotations

import asyncio
import itertools
import json
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

from kvcore.backends import Commit, Snapshot, Transaction
from kvcore.config.settings import LimitSettings
from kvcore.errors import ConditionFailedError, OverloadedError, TooMuchWorkError, unwrap
from kvcore.http.routes.batch import parse_batch
from kvcore.model import Entry
from kvcore.node.service import ABSENT, Check, Get, Operation, Patch, TransactionRequest, Write
from kvcore.node.transactions import evaluation, groups
from kvcore.node.transactions.json_values import JsonWork
from tests.support.fake_cluster import FakeCluster
from tests.support.fakes import FakeStore

DOWN, UP = b'{"a":' * 55, b"}" * 55
DEEP = DOWN + b'{"x":[' + b",".join([b"[[[[]]]]"] * 110_000) + b"]}" + UP
DEEP_MERGE = DOWN + b'{"y":1}' + UP
USERS = {f"u{n}": {"name": "Some Name", "age": n, "tags": ["a", "b"], "score": n / 8} for n in range(12_000)}
TYPICAL = json.dumps(USERS).encode()
TEXT = b'{"text":"%s"}' % (b"x" * 1_000_000)
SMALL_MERGE = b'{"y":1}'


class CountingStore(FakeStore):
    """Records when each transaction is decided, its keys, and its work on JSON."""

    def __init__(self) -> None:
        super().__init__()
        self.work: list[JsonWork] = []
        self.groups: list[SimpleNamespace] = []

    async def transact(self, transaction: Transaction, decide: Callable[[Snapshot], Commit]) -> None:
        def count(snapshot: Snapshot) -> Commit:
            self.work.clear()
            commit, now = decide(snapshot), asyncio.get_running_loop().time()
            self.groups.append(SimpleNamespace(at=now, keys=transaction.keys, steps=sum(w.steps for w in self.work)))
            return commit

        await super().transact(transaction, count)

    def steps_before(self, key: str) -> int:
        """Return the work up to the end of the last transaction on a key."""
        last = max(index for index, group in enumerate(self.groups) if key in group.keys)
        return sum(group.steps for group in self.groups[: last + 1])


@pytest.fixture
def store(monkeypatch: pytest.MonkeyPatch) -> CountingStore:
    """Return a store that sees all work on JSON. Each group seems to take 10 ms."""
    store = CountingStore()

    def start_work(max_steps: int) -> JsonWork:
        store.work.append(JsonWork(max_steps))
        return store.work[-1]

    monkeypatch.setattr(evaluation, "JsonWork", start_work)
    monkeypatch.setattr(groups, "time", SimpleNamespace(perf_counter=itertools.count(step=0.01).__next__))
    return store


async def serve(store: CountingStore, **values: bytes) -> Any:
    """Return the service of a node whose store has these values."""
    service = FakeCluster(store=store).service.batch
    for key, value in values.items():
        await service.transact([Write(key, value)])
    store.groups.clear()
    return service


@pytest.mark.parametrize(
    ("value", "operations"),
    [
        pytest.param(DEEP, [Patch("a", merge=DEEP_MERGE)] * 8, id="deep value"),
        pytest.param(b"{}", [Patch("a", merge=DOWN + TEXT + UP)], id="deep patch"),
        pytest.param(DEEP, [Check("a", value=DEEP + b" ")], id="dense comparison"),
        pytest.param(TEXT, [Check("a", value=TEXT + b" ")] * 8, id="many comparisons"),
        pytest.param(b"{}", [Patch("a", merge=json.dumps(dict.fromkeys(range(30_000))).encode())] * 8, id="members"),
    ],
)
async def test_too_much_work_is_refused(store: CountingStore, value: bytes, operations: list[Operation]) -> None:
    """The work stops near the limit, nothing changes, and a retry gets the saved refusal."""
    service = await serve(store, a=value)
    for _ in range(2):
        with pytest.raises(TooMuchWorkError, match="more than 33554432 steps of work on JSON: use fewer operations"):
            await service.transact([Write("b", b"1"), *operations], idempotency_key=b"x")
    assert store.steps_before("a") < 40_000_000
    assert store.entries["a"].value == value
    assert "b" not in store.entries


async def test_small_checks_of_a_large_value_are_cheap(store: CountingStore) -> None:
    """All failures are listed, although the first one is found before the request turns out costly."""
    service = await serve(store, a=DEEP)
    with pytest.raises(ConditionFailedError) as raised:
        await service.transact([Check("a", ABSENT), *[Check("a", value=b"1")] * 8])
    assert len(raised.value.operations) == 9
    assert store.steps_before("a") == 8 * (len(DEEP) + 1)


async def test_ordinary_work_on_large_values_is_allowed(store: CountingStore) -> None:
    """A value of 1 MB can be merged into many times, be compared, and be a patch."""
    service = await serve(store, a=TYPICAL)
    await service.transact([Check("a", value=json.dumps(USERS, sort_keys=True).encode())])
    await service.transact([Patch("a", merge=b'{"u%d":{"age":null}}' % n) for n in range(8)])
    assert b'"u7":{"name":"Some Name","tags":["a", "b"],"score":0.875},"u8":{"name": ' in (
        store.entries["a"].value or b""
    )
    (created,) = await service.transact([Patch("b", merge=TYPICAL)])
    assert json.loads(created.value) == USERS


async def test_a_thousand_small_merges_are_allowed(store: CountingStore) -> None:
    """They work as a batch, as a transaction, and on one key."""
    service = await serve(store)
    patches = [Patch(f"k{n}", merge=json.dumps(USERS[f"u{n}"]).encode()) for n in range(1000)]
    assert set(map(type, await service.patch(patches, max_bytes=8 << 20))) == {Entry}
    assert len(await service.transact(patches)) == 1000
    entries = await service.transact([Patch("a", merge=b'{"%d":1}' % n) for n in range(1000)])
    assert len(json.loads(entries[-1].value)) == 1000


@pytest.mark.parametrize(
    ("costly", "other"),
    [
        (Patch("a", merge=SMALL_MERGE), Patch("b", merge=SMALL_MERGE)),
        (Patch("a", merge=SMALL_MERGE), Write("b", b"1", condition=ABSENT)),
        (Check("a", value=b"1"), Get("b")),
    ],
)
async def test_others_do_not_wait_for_costly_requests(
    store: CountingStore, costly: Operation, other: Operation
) -> None:
    """A request that comes after 50 costly ones runs before them, even if it has the same caller."""
    service = await serve(store, a=TEXT)
    await asyncio.gather(service.transact_many([TransactionRequest([costly])] * 50), service.transact([other]))
    assert store.steps_before("b") < len(TEXT)
    assert store.steps_before("a") > 50 * len(TEXT)


async def test_costly_requests_take_turns_and_pause(store: CountingStore) -> None:
    """Each group is short and is followed by a pause. A second caller waits for one group of the first."""
    service = await serve(store, a=TEXT, b=TEXT)
    many, one = await asyncio.gather(
        service.patch([Patch("a", merge=SMALL_MERGE)] * 50, caller="first"),
        service.patch([Patch("b", merge=SMALL_MERGE)], caller="second"),
    )
    assert set(map(type, many + one)) == {Entry}
    groups = [group for group in store.groups if group.steps > len(TEXT)]
    assert ["b"] in [group.keys for group in groups[:2]]
    assert max(group.steps for group in groups) < 11_000_000
    assert all(second.at - first.at > 0.009 for first, second in itertools.pairwise(groups))


async def test_a_group_shares_its_work(store: CountingStore) -> None:
    """A merge of medium size needs one call of the store. Of many, only the first run in front of other requests."""
    service = await serve(store, a=b'{"text":"%s"}' % (b"x" * 50_000))
    patch = Patch("a", merge=SMALL_MERGE)
    await service.patch([patch])
    assert len(store.groups) == 1
    assert set(map(type, await service.patch([*[patch] * 100, Patch("b", 1)]))) == {Entry}
    assert store.steps_before("b") < 1_000_000


async def test_a_batch_of_costly_patches_reads_few_values(store: CountingStore) -> None:
    """It stops at the limit of its response, and has not read the other values before."""
    keys = [f"k{n:02}" for n in range(64)]
    service = await serve(store, **dict.fromkeys(keys, TEXT))
    results = await service.patch([Patch(key, merge=SMALL_MERGE) for key in keys], max_bytes=8 << 20)
    assert set(map(type, results)) == {Entry, OverloadedError}
    assert len({key for group in store.groups for key in group.keys}) <= 24


async def test_a_merge_patch_of_a_request_is_checked_once(
    store: CountingStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The HTTP layer checks a large body in a thread. The service would do it again, on the event loop."""
    monkeypatch.setattr(groups, "check_json", lambda _: pytest.fail("checked again"))
    operations, _ = parse_batch(b'{"operations":[{"op":"patch","key":"a","merge":{"y":1}}]}', LimitSettings())
    (result,) = await (await serve(store)).patch(operations)
    assert unwrap(result).value == SMALL_MERGE
