"""Writes that the server refuses, answers that are lost, and requests that are repeated."""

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
from kvcore.model import PRESENT, ZERO, Entry, Mutation, Outcome, Verdict, Version
from kvcore.testing import eventually
from kvcore.testing.samples import version
from kvcore_store_cockroach import CockroachSettings, database
from kvcore_store_cockroach.connection import Connection, connect
from kvcore_store_cockroach.store import CockroachStore, open_cockroach
from tests.servers.store_cockroach.calls import put

KEY = "marked"
APPLIED = Outcome(Verdict.APPLIED, version(2), True)


def request(number: int, expected: Version, key: str = KEY) -> Mutation:
    """Return one attempt of a request: a conditional write that may be repeated with a new version."""
    return Mutation(key, Entry(version(number), b"value"), expected, sha256(f"{expected} {key}".encode()).digest())


@pytest.mark.parametrize("expected", [None, ZERO, PRESENT])
async def test_rejects_only_the_mutations_that_the_server_refuses(
    store: CockroachStore, execute: Callable[[str], Awaitable[None]], expected: Version | None
) -> None:
    """Of a batch with poisonous mutations, those are rejected with the reason, and all others are applied."""
    keys = [f"key {number}" for number in range(10)]
    if expected == PRESENT:
        await store.apply([put(key) for key in keys])
    await execute("ALTER TABLE kv ADD CONSTRAINT small CHECK (octet_length(value) < 100)")
    mutations = [put(key, 2, expected) for key in keys]
    reasons = {0: "small", 4: "small", 5: "UTF-8", 9: "small"}
    for number, reason in reasons.items():
        media_type = "text/\ud800" if reason == "UTF-8" else "text/plain"
        entry = Entry(version(2), b"" if reason == "UTF-8" else bytes(200), media_type)
        mutations[number] = Mutation(keys[number], entry, expected)
    held = version(1) if expected == PRESENT else ZERO
    for number, outcome in enumerate(await store.apply(mutations)):
        if number in reasons:
            assert (outcome.verdict, outcome.version, outcome.exists) == (Verdict.REJECTED, held, held != ZERO)
            assert reasons[number] in outcome.reason
        else:
            assert outcome == APPLIED


@pytest.mark.slow
async def test_accepts_the_longest_key_and_many_large_values(store: CockroachStore) -> None:
    """A key at the limit fits even if it cannot be compressed; large values are split over several statements."""
    await store.ping()
    dice = random.Random(1)
    key = "".join(chr(dice.randrange(0x10000, 0x110000)) for _ in range(store.limits.max_key_bytes // 4))
    mutations = [put(key), *(put(f"large/{number}", value=bytes(3 << 20)) for number in range(4))]
    assert {outcome.verdict for outcome in await store.apply(mutations)} == {Verdict.APPLIED}
    assert list(await store.get([one.key for one in mutations])) == [one.entry for one in mutations]


@pytest.fixture
def lost(monkeypatch: pytest.MonkeyPatch) -> dict[str, Callable[[], Awaitable[object]]]:
    """Return statements whose next answer is lost with the connection. What belongs to each is awaited before that."""
    lost: dict[str, Callable[[], Awaitable[object]]] = {}
    run = Connection.run

    async def losing(connection: Connection, name: str, parameters: Any = None) -> Any:
        rows = await run(connection, name, parameters)
        if name in lost:
            await lost.pop(name)()
            await connection.close()
            raise psycopg.OperationalError("server closed the connection unexpectedly")
        return rows

    monkeypatch.setattr(Connection, "run", losing)
    return lost


async def nothing() -> None:
    """Do nothing."""


@pytest.mark.parametrize("expected", [None, ZERO, PRESENT, version(1)], ids=["always", "create", "present", "update"])
@pytest.mark.parametrize("case", ["write", "overwritten write", "overwritten request"])
async def test_a_write_is_repeated_when_its_answer_is_lost(
    store: CockroachStore, lost: dict[str, Any], expected: Version | None, case: str
) -> None:
    """The repeat recognises the first attempt by its version; only if that was overwritten is the outcome unknown.

    The outcome of a request is stored with its write, so it is never unknown.
    """
    if expected not in (None, ZERO):
        await store.apply([put(KEY)])
    mutation = request(2, expected) if expected and case == "overwritten request" else put(KEY, 2, expected)
    statement = "upsert" if expected is None else "create" if expected == ZERO else "update"
    statement += "_once" if mutation.request_id else ""
    lost[statement] = nothing if case == "write" else partial(store.apply, [put(KEY, 9, value=None)])
    (outcome,) = await store.apply([mutation])
    assert not lost
    is_known = case == "write" or mutation.request_id
    assert outcome == (APPLIED if is_known else Outcome(Verdict.UNKNOWN, version(9), False))


async def test_a_conflict_is_unknown_if_a_lost_statement_may_still_run(
    store: CockroachStore, lost: dict[str, Any]
) -> None:
    """The expected version may yet arrive, and no stored answer would stop the first attempt."""
    lost["update_once"] = nothing
    assert await store.apply([request(3, version(2))]) == [Outcome(Verdict.UNKNOWN, ZERO, False)]


async def test_a_lost_answer_does_not_affect_other_mutations(store: CockroachStore, lost: dict[str, Any]) -> None:
    """A conflict is reported as such, although the answer to another statement of its batch was lost."""
    await store.apply([put("held", 5)])
    lost["upsert"] = nothing
    outcomes = await store.apply([put(KEY, 2), put("held", 6, version(4))])
    assert not lost
    assert [outcome.verdict for outcome in outcomes] == [Verdict.APPLIED, Verdict.CONFLICT]


async def test_the_outcome_is_unknown_if_the_repeat_reaches_no_server(
    own: CockroachSettings, lost: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The error says that the write may have been applied, as it was; the next write was certainly not."""

    async def refuse(*_: object) -> None:
        raise UnavailableError("refused")

    async def disconnect() -> None:
        monkeypatch.setattr(database, "connect_to_any", refuse)

    async with open_cockroach(msgspec.structs.replace(own, connections=1)) as store:
        lost["upsert"] = disconnect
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
    store: CockroachStore, monkeypatch: pytest.MonkeyPatch, second: Mutation
) -> None:
    """If only the first statement of a batch reaches a server, the error does not say that nothing was applied."""
    run = store._database.run
    for mutations, outcome in (([second], "not-applied"), ([put("plain"), second], "unknown")):
        reachable = iter(mutations[1:])

        async def run_some(*arguments: Any, reachable: Iterator[Mutation] = reachable, **keywords: Any) -> Any:
            if next(reachable, None) is None:
                raise UnavailableError("gone", outcome="not-applied")
            return await run(*arguments, **keywords)

        monkeypatch.setattr(store._database, "run", run_some)
        with pytest.raises(UnavailableError) as caught:
            await store.apply(mutations)
        assert caught.value.outcome == outcome


async def test_a_request_keeps_its_first_answer(store: CockroachStore, lost: dict[str, Any]) -> None:
    """Another node's answer, and a conflict whose storing was interrupted, remain the answer to every repeat."""
    lost["answer"] = nothing
    assert [outcome.verdict for outcome in await store.apply([request(2, PRESENT)])] == [Verdict.CONFLICT]
    await store.apply([put(KEY, 3)])
    assert [outcome.verdict for outcome in await store.apply([request(4, PRESENT)])] == [Verdict.CONFLICT]
    applied = await store.apply([request(6, version(3))])
    lost["update_once"] = nothing
    assert await store.apply([request(7, version(3))]) == applied
    assert not lost
    assert list(await store.get([KEY])) == [request(6, ZERO).entry]


WAITING = "SELECT count(*) FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'"


@pytest.mark.slow
@pytest.mark.parametrize("expected", [ZERO, PRESENT], ids=["create", "present"])
@pytest.mark.parametrize("end", ["COMMIT", "ROLLBACK"])
async def test_one_of_two_concurrent_answers_counts(
    own: CockroachSettings, store: CockroachStore, expected: Version, end: str
) -> None:
    """If another node is storing an answer to the same request, that answer counts if it is committed."""
    first = Outcome(Verdict.CONFLICT, version(3), False)
    mutation, neighbour = request(4, expected), request(4, ZERO, "neighbour")
    await store.apply([put(KEY)] if expected == PRESENT else [])
    async with await connect(own, own.hosts[0]) as other, await connect(own, own.hosts[0]) as watching:
        if other.server.kind == "CockroachDB":
            pytest.skip("CockroachDB has no view of the statements that wait for a lock")
        await other.execute("BEGIN")
        answer = (mutation.request_id, msgspec.json.encode(first).decode())
        await other.execute("INSERT INTO answered VALUES (%s, 1, %s)", answer)
        apply = asyncio.create_task(store.apply([mutation, neighbour]))

        async def waits() -> bool:
            return await (await watching.execute(WAITING)).fetchall() != [(0,)]

        await eventually(waits, within_s=60, what="the second answer")
        await other.execute(end.encode())
        applied = Outcome(Verdict.APPLIED, version(4), True)
        assert list(await apply) == [first if end == "COMMIT" else applied, applied]
        (held,) = await store.get([KEY])
        assert (held == mutation.entry) == (end == "ROLLBACK")
