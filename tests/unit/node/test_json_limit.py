"""Work on JSON is limited for each request, and for each group. These tests use the default limits."""

import json
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest

from kvcore.backends.operations import ABSENT, Check, Patch, Write
from kvcore.backends.transactions import Commit, Snapshot, Transaction
from kvcore.config.settings import LimitSettings
from kvcore.errors import (
    ConditionFailedError,
    CounterOverflowError,
    OverloadedError,
    TooMuchWorkError,
    WrongTypeError,
    unwrap,
)
from kvcore.http.routes.batch import parse_batch
from kvcore.model import LARGE_VALUE_BYTES, Entry
from kvcore.node.transactions import evaluation, groups
from kvcore.node.transactions.json_values import JsonWork, increment_counter
from kvcore.node.transactions.operations import TransactionOperation
from tests.support.fake_cluster import FakeCluster
from tests.support.fakes import FakeStore

DOWN, UP = b'{"a":' * 55, b"}" * 55
DEEP = DOWN + b'{"x":[' + b",".join([b"[[[[]]]]"] * 110_000) + b"]}" + UP
DEEP_MERGE = DOWN + b'{"y":1}' + UP
USERS = {f"u{n}": {"name": "Some Name", "age": n, "tags": ["a", "b"], "score": n / 8} for n in range(12_000)}
TYPICAL = json.dumps(USERS).encode()
TEXT = b'{"text":"%s"}' % (b"x" * 1_000_000)
MAX_BYTES = 8 << 20
SMALL_MERGE = b'{"y":1}'


class CountingStore(FakeStore):
    """Records the keys of each transaction, and the bytes of JSON that it parses."""

    def __init__(self) -> None:
        super().__init__()
        self.work: list[JsonWork] = []
        self.groups: list[SimpleNamespace] = []

    async def transact(self, transaction: Transaction, decide: Callable[[Snapshot], Commit]) -> None:
        def count(snapshot: Snapshot) -> Commit:
            self.work.clear()
            commit = decide(snapshot)
            parsed_bytes = sum(work.parsed_bytes for work in self.work)
            self.groups.append(SimpleNamespace(keys=transaction.keys, parsed_bytes=parsed_bytes))
            return commit

        await super().transact(transaction, count)


@pytest.fixture
def store(monkeypatch: pytest.MonkeyPatch) -> CountingStore:
    """Return a store that sees all work on JSON."""
    store = CountingStore()

    def start_work(max_bytes: int) -> JsonWork:
        store.work.append(JsonWork(max_bytes))
        return store.work[-1]

    monkeypatch.setattr(evaluation, "JsonWork", start_work)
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
        pytest.param(TEXT, [Check("a", value=TEXT + b" ")] * 8, id="many comparisons"),
        pytest.param(b"{}", [Patch("a", merge=b'{"a":{"b":%s}}' % TEXT)] * 2, id="many merges"),
        pytest.param(b"{}", [Patch("a", merge=json.dumps({n: {} for n in range(70_000)}).encode())], id="objects"),
    ],
)
async def test_too_much_work_is_refused(
    store: CountingStore, value: bytes, operations: list[TransactionOperation]
) -> None:
    """The work stops at the limit, nothing changes, and a retry gets the saved refusal."""
    service = await serve(store, a=value)
    for _ in range(2):
        with pytest.raises(TooMuchWorkError, match="more than 8388608 bytes of JSON: use fewer operations"):
            await service.transact([Write("b", b"1"), *operations], idempotency_key=b"x")
    assert sum(group.parsed_bytes for group in store.groups) <= MAX_BYTES
    assert store.entries["a"].value == value
    assert "b" not in store.entries


async def test_small_checks_of_a_large_value_are_cheap(store: CountingStore) -> None:
    """They parse nothing, so all failures are listed."""
    service = await serve(store, a=DEEP)
    with pytest.raises(ConditionFailedError) as raised:
        await service.transact([Check("a", ABSENT), *[Check("a", value=b"1")] * 8])
    assert len(raised.value.operations) == 9
    assert [group.parsed_bytes for group in store.groups] == [0]


@pytest.mark.slow
async def test_ordinary_work_on_large_values_is_allowed(store: CountingStore) -> None:
    """A value of 1 MB can be merged into many times, be compared, and be a patch."""
    service = await serve(store, a=TYPICAL, dense=DEEP)
    await service.transact([Check("dense", value=DEEP + b" ")])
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


async def test_a_group_ends_at_the_limit(store: CountingStore) -> None:
    """Each patch parses 3 MB, so three of them share a commit. None is refused because of the others."""
    service = await serve(store, a=b'{"a":{"b":%s}}' % TEXT)
    results = await service.patch([Patch("a", merge=b'{"a":{"b":{"y":1}}}')] * 7)
    assert set(map(type, results)) == {Entry}
    assert [group.parsed_bytes // len(TEXT) for group in store.groups] == [9, 9, 3]


async def test_a_batch_of_patches_reads_few_values(store: CountingStore) -> None:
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


@pytest.mark.parametrize("value", [b"{", b'{"\\ud800":1}', b'{"\xff":1}', pytest.param(b'{"a":' * 100_000, id="deep")])
def test_a_merge_refuses_a_broken_value(value: bytes) -> None:
    """Any other exception would fail the whole group."""
    with pytest.raises(WrongTypeError):
        JsonWork(1 << 30).merge(value, b'{"a":1}')


def test_a_comparison_with_a_smaller_document_parses_nothing() -> None:
    """The caller must send as much as the node parses."""
    work, value = JsonWork(1 << 30), b"[%s]" % b",".join([b"[[]]"] * 1000)
    assert not work.is_same(value, b"[1]")
    assert work.parsed_bytes == 0


def test_work_beyond_the_limit_does_not_begin() -> None:
    """This includes the digits of a number."""
    work = JsonWork(1000)
    with pytest.raises(TooMuchWorkError):
        work.is_same(b"0." + b"1" * 1000, b"1")
    with pytest.raises(TooMuchWorkError):
        work.merge(b'{"a":"%s"}' % (b"x" * 1000), b"{}")
    assert work.parsed_bytes == 0


def test_a_comparison_parses_no_large_value() -> None:
    """Its Python objects could exhaust the memory, however high the limit of the request is."""
    work, large = JsonWork(1 << 30), b"[%s0]" % (b"0," * (LARGE_VALUE_BYTES // 2))
    assert not work.is_same(large, b"1")
    for value in (b"1", large + b" "):
        with pytest.raises(TooMuchWorkError, match="too large to compare"):
            work.is_same(value, large)


def test_values_that_only_a_plugin_can_store_cause_no_other_error() -> None:
    """HTTP refuses them as JSON, but a plugin can write any bytes with that media type."""
    work = JsonWork(1 << 30)
    assert work.merge(b'{"b": 1, "\\u0062": 2}', b'{"b": null}') == b"{}"
    assert not work.is_same(b"1", b"1e-99999999999999999999999")
    assert not work.is_same(b"1", b"\xff")
    for value in (b"", b"01", b"+1", b"1_0"):
        with pytest.raises(WrongTypeError):
            increment_counter(value, 1)
    with pytest.raises(CounterOverflowError):
        increment_counter(b"9" * 5000, 0)
