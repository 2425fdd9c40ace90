"""Writes that the server refuses, replies that are lost, and requests that are repeated."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from hashlib import sha256
from typing import Any

import msgspec
import psycopg
import pytest

from kvcore.errors import UnavailableError
from kvcore.model import PRESENT, ZERO, ApplyResult, ApplyStatus, Entry, Mutation, Version
from kvcore.testing import eventually
from kvcore.testing.samples import version
from kvcore_store_cockroach import CockroachSettings, pool
from kvcore_store_cockroach.connection import Connection, connect
from kvcore_store_cockroach.store import PgwireStore, open_store
from tests.plugins.store_cockroach.calls import put

KEY = "marked"
APPLIED = ApplyResult(ApplyStatus.APPLIED, version(2), True)


def request(number: int, expected: Version, key: str = KEY) -> Mutation:
    """Return one attempt of a request: a conditional write that may be repeated with a new version."""
    return Mutation(key, Entry(version(number), b"value"), expected, sha256(f"{expected} {key}".encode()).digest())


@pytest.mark.parametrize("expected", [None, ZERO, PRESENT])
async def test_rejects_only_the_mutations_that_the_server_refuses(
    store: PgwireStore, execute: Callable[[str], Awaitable[None]], expected: Version | None
) -> None:
    """Of a batch with invalid mutations, those are rejected with the reason, and all others are applied."""
    keys = [f"key {number}" for number in range(10)]
    if expected == PRESENT:
        await store.apply([put(key) for key in keys])
    await execute("ALTER TABLE kvcore_entries ADD CONSTRAINT small CHECK (octet_length(value) < 100)")
    mutations = [put(key, 2, expected) for key in keys]
    reasons = {0: "small", 4: "small", 5: "UTF-8", 9: "small"}
    for number, reason in reasons.items():
        media_type = "text/\ud800" if reason == "UTF-8" else "text/plain"
        entry = Entry(version(2), b"" if reason == "UTF-8" else bytes(200), media_type)
        mutations[number] = Mutation(keys[number], entry, expected)
    stored = version(1) if expected == PRESENT else ZERO
    for number, result in enumerate(await store.apply(mutations)):
        if number in reasons:
            assert (result.status, result.version, result.exists) == (ApplyStatus.REJECTED, stored, stored != ZERO)
            assert reasons[number] in result.reason
        else:
            assert result == APPLIED


@pytest.mark.slow
async def test_accepts_the_longest_key_and_many_large_values(store: PgwireStore) -> None:
    """A key at the limit fits even if it cannot be compressed; large values are split over several statements."""
    await store.ping()
    rng = random.Random(1)
    key = "".join(chr(rng.randrange(0x10000, 0x110000)) for _ in range(store.limits.max_key_bytes // 4))
    mutations = [put(key), *(put(f"large/{number}", value=bytes(3 << 20)) for number in range(4))]
    assert {result.status for result in await store.apply(mutations)} == {ApplyStatus.APPLIED}
    assert list(await store.get([mutation.key for mutation in mutations])) == [mutation.entry for mutation in mutations]


@pytest.fixture
def lost_replies(monkeypatch: pytest.MonkeyPatch) -> dict[str, Callable[[], Awaitable[object]]]:
    """Return statements whose next reply is lost with the connection. What belongs to each is awaited before that."""
    lost_replies: dict[str, Callable[[], Awaitable[object]]] = {}
    run = Connection.run

    async def lossy_call(connection: Connection, name: str, parameters: Any = None) -> Any:
        rows = await run(connection, name, parameters)
        if name in lost_replies:
            await lost_replies.pop(name)()
            await connection.close()
            raise psycopg.OperationalError("server closed the connection unexpectedly")
        return rows

    monkeypatch.setattr(Connection, "run", lossy_call)
    return lost_replies


async def noop() -> None:
    """Do nothing."""


@pytest.mark.parametrize("expected", [None, ZERO, PRESENT, version(1)], ids=["always", "create", "present", "update"])
@pytest.mark.parametrize("case", ["write", "overwritten write", "overwritten request"])
@pytest.mark.sampled
async def test_a_write_is_repeated_when_its_reply_is_lost(
    store: PgwireStore, lost_replies: dict[str, Any], expected: Version | None, case: str
) -> None:
    """The repeat recognises the first attempt by its version; only if that was overwritten is the outcome unknown.

    The result of a request is stored with its write, so it is never unknown.
    """
    if expected not in (None, ZERO):
        await store.apply([put(KEY)])
    mutation = request(2, expected) if expected and case == "overwritten request" else put(KEY, 2, expected)
    statement = "upsert" if expected is None else "create" if expected == ZERO else "update"
    statement += "_once" if mutation.idempotency_digest else ""
    lost_replies[statement] = noop if case == "write" else partial(store.apply, [put(KEY, 9, value=None)])
    (result,) = await store.apply([mutation])
    assert not lost_replies
    is_known = case == "write" or mutation.idempotency_digest
    assert result == (APPLIED if is_known else ApplyResult(ApplyStatus.UNKNOWN, version(9), False))


async def test_a_conflict_is_unknown_if_a_lost_statement_may_still_run(
    store: PgwireStore, lost_replies: dict[str, Any]
) -> None:
    """The expected version may yet arrive, and no stored result would stop the first attempt."""
    lost_replies["update_once"] = noop
    assert await store.apply([request(3, version(2))]) == [ApplyResult(ApplyStatus.UNKNOWN, ZERO, False)]


async def test_a_lost_reply_does_not_affect_other_mutations(store: PgwireStore, lost_replies: dict[str, Any]) -> None:
    """A conflict is reported as such, although the reply to another statement of its batch was lost."""
    await store.apply([put("held", 5)])
    lost_replies["upsert"] = noop
    results = await store.apply([put(KEY, 2), put("held", 6, version(4))])
    assert not lost_replies
    assert [result.status for result in results] == [ApplyStatus.APPLIED, ApplyStatus.CONFLICT]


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


@pytest.mark.parametrize("second", [put("new", expected=ZERO), request(2, ZERO)], ids=["create", "request"])
async def test_the_outcome_of_a_partly_applied_batch_is_unknown(
    store: PgwireStore, monkeypatch: pytest.MonkeyPatch, second: Mutation
) -> None:
    """If only the first statement of a batch reaches a server, the error does not say that nothing was applied."""
    run = store._database.run
    for mutations, expected_outcome in (([second], "not-applied"), ([put("plain"), second], "unknown")):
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


async def test_a_request_keeps_its_first_result(store: PgwireStore, lost_replies: dict[str, Any]) -> None:
    """Another node's result, and a conflict whose storing was interrupted, remain the result of every repeat."""
    lost_replies["insert_results"] = noop
    assert [result.status for result in await store.apply([request(2, PRESENT)])] == [ApplyStatus.CONFLICT]
    await store.apply([put(KEY, 3)])
    assert [result.status for result in await store.apply([request(4, PRESENT)])] == [ApplyStatus.CONFLICT]
    applied = await store.apply([request(6, version(3))])
    lost_replies["update_once"] = noop
    assert await store.apply([request(7, version(3))]) == applied
    assert not lost_replies
    assert list(await store.get([KEY])) == [request(6, ZERO).entry]


WAITING = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"


@pytest.mark.slow
@pytest.mark.parametrize("expected", [ZERO, PRESENT], ids=["create", "present"])
@pytest.mark.parametrize("end", ["COMMIT", "ROLLBACK"])
async def test_one_of_two_concurrent_results_counts(
    test_db: CockroachSettings, store: PgwireStore, expected: Version, end: str
) -> None:
    """If another node is storing a result for the same request, that result counts if it is committed."""
    first = ApplyResult(ApplyStatus.CONFLICT, version(3), False)
    mutation, neighbour = request(4, expected), request(4, ZERO, "neighbour")
    await store.apply([put(KEY)] if expected == PRESENT else [])
    async with await connect(test_db, test_db.hosts[0]) as other, await connect(test_db, test_db.hosts[0]) as observer:
        if other.server.kind == "CockroachDB":
            pytest.skip("CockroachDB has no view of the statements that wait for a lock")
        await other.execute("BEGIN")
        row = (mutation.idempotency_digest, msgspec.json.encode(first).decode())
        await other.execute("INSERT INTO kvcore_results VALUES (%s, 1, %s)", row)
        apply = asyncio.create_task(store.apply([mutation, neighbour]))

        async def is_waiting() -> bool:
            return await (await observer.execute(WAITING)).fetchall() != [(0,)]

        await eventually(is_waiting, timeout_s=60, what="the second result")
        await other.execute(end.encode())
        applied = ApplyResult(ApplyStatus.APPLIED, version(4), True)
        assert list(await apply) == [first if end == "COMMIT" else applied, applied]
        (stored,) = await store.get([KEY])
        assert (stored == mutation.entry) == (end == "ROLLBACK")
