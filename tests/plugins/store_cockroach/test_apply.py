"""Writes that the server refuses, probes, and replies that are lost."""

import random
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from typing import Any

import msgspec
import psycopg
import pytest

from kvcore.backends.transactions import Commit
from kvcore.errors import RejectedByStoreError, UnavailableError
from kvcore.model import ZERO, ApplyResult, ApplyStatus, Entry, Mutation
from kvcore.testing.samples import version
from kvcore_store_cockroach import CockroachSettings, pool
from kvcore_store_cockroach.connection import Connection
from kvcore_store_cockroach.store import PgwireStore, open_store
from tests.plugins.store_cockroach.calls import locking, postgresql_only, put, query

KEY = "marked"
PROBE = Mutation("probe", Entry(ZERO))
Execute = Callable[[str], Awaitable[None]]


@pytest.mark.parametrize(
    ("entry", "reason"),
    [
        (Entry(version(1), bytes(200)), "CheckViolation 23514"),  # only PostgreSQL names the constraint
        (Entry(version(1), b"", "text/\ud800"), "UTF-8"),
        pytest.param(Entry(version(1), b"", "a\0b"), "NUL|0x00", marks=postgresql_only),  # CockroachDB allows NUL
    ],
    ids=["constraint", "surrogate", "NUL"],
)
async def test_a_refused_mutation_rejects_its_call(
    store: PgwireStore, execute: Execute, entry: Entry, reason: str
) -> None:
    """The error has the reason, and nothing is written. The core finds the mutation."""
    await execute("ALTER TABLE kvcore_entries ADD CONSTRAINT small CHECK (octet_length(value) < 100)")
    mutations = [put("a"), Mutation("b", entry), put("c")]
    with pytest.raises(RejectedByStoreError, match=reason):
        await store.apply(mutations)
    with pytest.raises(RejectedByStoreError, match=reason):
        await store.transact(locking("a", "b", "c"), lambda _: Commit(mutations))
    assert await store.get(["a", "b", "c"]) == [None] * 3


async def test_a_probe_leaves_no_trace(
    store: PgwireStore, test_db: CockroachSettings, lost_replies: dict[str, Any]
) -> None:
    """It is superseded, even if its reply is lost."""
    lost_replies["upsert"] = noop
    assert await store.apply([PROBE]) == [ApplyResult(ApplyStatus.SUPERSEDED)]
    assert not lost_replies
    assert await query(test_db, "SELECT key FROM kvcore_entries WHERE key > ''") == []
    assert not any((await store.log_watermarks()).numbers)


@postgresql_only
async def test_a_probe_fails_if_the_server_cannot_write(test_db: CockroachSettings, execute: Execute) -> None:
    """It runs the statement of a real write."""
    await execute(f"ALTER DATABASE {test_db.database} SET default_transaction_read_only = on")
    async with open_store(test_db) as store:
        with pytest.raises(UnavailableError, match="read-only"):
            await store.apply([PROBE])


@pytest.mark.slow
async def test_accepts_the_longest_key_and_many_large_values(store: PgwireStore) -> None:
    """A key at the limit fits even if it cannot be compressed; large values are split over several statements."""
    await store.ping()
    rng = random.Random(1)
    key = "".join(chr(rng.randrange(0x10000, 0x110000)) for _ in range(store.limits.max_key_bytes // 4))
    mutations = [put(key), *(put(f"large/{number}", value=bytes(3 << 20)) for number in range(4))]
    assert {result.status for result in await store.apply(mutations)} == {ApplyStatus.APPLIED}

    entries: list[Entry | None] = []
    while len(entries) < len(mutations):  # a call may return only the first of the large values
        entries += await store.get([mutation.key for mutation in mutations[len(entries) :]])
    assert entries == [mutation.entry for mutation in mutations]


@pytest.fixture
def lost_replies(monkeypatch: pytest.MonkeyPatch) -> dict[str, Callable[[], Awaitable[object]]]:
    """Return statements whose next reply is lost with the connection. What belongs to each is awaited before that."""
    lost_replies: dict[str, Callable[[], Awaitable[object]]] = {}
    run = Connection.run

    async def lossy_call(connection: Connection, name: str, parameters: Any = None, **options: bool) -> Any:
        rows = await run(connection, name, parameters, **options)
        if name in lost_replies:
            await lost_replies.pop(name)()
            await connection.close()
            raise psycopg.OperationalError("server closed the connection unexpectedly")
        return rows

    monkeypatch.setattr(Connection, "run", lossy_call)
    return lost_replies


def restore(key: str) -> Mutation:
    """Return a restored write. It gets another statement than the other writes of its batch."""
    return Mutation(key, Entry(version(1), b"value"), restored=True)


async def noop() -> None:
    """Do nothing."""


@pytest.mark.parametrize("is_overwritten", [False, True])
async def test_a_write_is_repeated_when_its_reply_is_lost(
    store: PgwireStore, lost_replies: dict[str, Any], is_overwritten: bool
) -> None:
    """The repeat recognises the first attempt by its version; only if that was overwritten is the outcome unknown."""
    lost_replies["upsert"] = partial(store.apply, [put(KEY, 9, value=None)]) if is_overwritten else noop
    (result,) = await store.apply([put(KEY, 2)])
    assert not lost_replies
    assert result == (
        ApplyResult(ApplyStatus.UNKNOWN, version(9)) if is_overwritten else ApplyResult(ApplyStatus.APPLIED, version(2))
    )


async def test_a_lost_reply_does_not_affect_other_mutations(store: PgwireStore, lost_replies: dict[str, Any]) -> None:
    """A superseded mutation is reported as such, although the reply to another statement of its batch was lost."""
    await store.apply([put("held", 5)])
    lost_replies["upsert"] = noop
    results = await store.apply([put(KEY, 2), restore("held")])
    assert not lost_replies
    assert [result.status for result in results] == [ApplyStatus.APPLIED, ApplyStatus.SUPERSEDED]


async def test_the_outcome_is_unknown_if_the_repeat_reaches_no_server(
    test_db: CockroachSettings, lost_replies: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The error says that the write may have been applied, as it was; the next write was certainly not."""

    async def refuse(*_: object) -> None:
        raise UnavailableError("refused")

    async def disconnect() -> None:
        monkeypatch.setattr(pool, "connect_to_any", refuse)

    async with open_store(msgspec.structs.replace(test_db, max_connections=1)) as store:
        lost_replies["upsert"] = disconnect
        outcomes = []
        for _ in range(2):
            with pytest.raises(UnavailableError, match="refused") as caught:
                await store.apply([put(KEY)])
            outcomes.append(caught.value.outcome)
        assert outcomes == ["unknown", "not-applied"]
        monkeypatch.undo()
        assert list(await store.get([KEY])) == [put(KEY).entry]


async def test_the_outcome_of_a_partly_applied_batch_is_unknown(
    store: PgwireStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If only the first statement of a batch reaches a server, the error does not say that nothing was applied."""
    run, second = store._database.run, restore("second")
    for mutations, expected_outcome in (([second], "not-applied"), ([put("first"), second], "unknown")):
        reachable = iter(mutations[1:])

        async def run_while_reachable(
            *arguments: Any, reachable: Iterator[Mutation] = reachable, **keywords: Any
        ) -> Any:
            if next(reachable, None) is None:
                raise UnavailableError("gone", outcome="not-applied")
            return await run(*arguments, **keywords)

        monkeypatch.setattr(store._database, "run", run_while_reachable)
        with pytest.raises(UnavailableError) as caught:
            await store.apply(mutations)
        assert caught.value.outcome == expected_outcome
