"""A replay reports what became of each dead letter, and no letter blocks another."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from typing import Any
from unittest.mock import AsyncMock, patch

import pytest

from kvcore.backends.operations import Patch, Write
from kvcore.backends.queue import DeadLetter
from kvcore.errors import DamagedStoreError, KvcoreError, OverloadedError, RejectedByStoreError, UnavailableError
from kvcore.model import MAX_TTL_S, ZERO, Entry, Mutation
from kvcore.node.admin.operations import Administration
from kvcore.node.writes.backlog import Backlog
from tests.unit.http.test_deleted_keys import add_letter
from tests.unit.http.test_history import Api, open_api


@pytest.fixture
async def api() -> AsyncIterator[Api]:
    """A node with a queue, whose keys under `h/` have a history."""
    async with open_api() as opened:
        yield opened


def add_raw_letter(api: Api, mutation: Mutation) -> str:
    api.node.tiers["queue"].backend._dead_letters[mutation.key] = DeadLetter(mutation.key, mutation, "refused")
    return mutation.key


def add_expired_letter(api: Api, key: str) -> str:
    entry = Entry(api.node.clock.stamp(), b"7", expires_at_ms=api.node.clock.now_ms())
    return add_raw_letter(api, Mutation(key, entry))


def refuse_value(api: Api, value: bytes | None, error: KvcoreError) -> None:
    """Let the store fail each commit that writes a value."""
    commit = api.store._commit

    def commit_others(decided: Any) -> None:
        if any(write.entry.value == value for write in decided.writes):
            raise error
        commit(decided)

    api.store._commit = commit_others


async def replay(api: Api, ids: Sequence[str], *, force: bool = False) -> list[str]:
    """Return the result of each letter, with its reason."""
    response = await api.send("POST", "/admin/dead-letters/replay", ids=ids, force=force)
    data = response.raise_for_status().json()["data"]
    assert [item["id"] for item in data["results"]] == list(ids)
    assert data["replayed"] == sum(item["result"] == "stored" for item in data["results"])
    return [f"{item['result']} {item.get('reason', '')}".strip() for item in data["results"]]


async def list_letters(api: Api) -> dict[str, str]:
    """Return the reasons of the dead letters, by key."""
    letters = (await api.send("GET", "/admin/dead-letters")).json()["data"]
    return {letter["key"]: letter["reason"] for letter in letters}


@pytest.mark.parametrize("prefix", ["plain/", "h/"])
async def test_each_letter_has_its_own_result(api: Api, prefix: str) -> None:
    """Only stored letters leave. A put that has expired does not change its key."""
    await api.put(f"{prefix}doomed", f"{prefix}expired")
    ids = [add_letter(api, f"{prefix}{name}") for name in ("good", "replaced", "deleted")]
    ids += [add_letter(api, f"{prefix}bad", b"13"), add_letter(api, f"{prefix}doomed", None)]
    ids.append(add_expired_letter(api, f"{prefix}expired"))
    await api.put(f"{prefix}replaced")
    await api.delete(f"{prefix}deleted")
    refuse_value(api, b"13", RejectedByStoreError("unlucky"))

    good, replaced, deleted, bad, doomed, expired = await replay(api, ids)
    assert [good, replaced, deleted, doomed, expired] == [
        "stored",
        "superseded",
        "skipped deleted",
        "stored",
        "expired",
    ]
    assert bad.startswith("refused")
    assert bad.endswith("unlucky")
    assert await api.values() == {f"{prefix}good": b"7", f"{prefix}replaced": b"1", f"{prefix}expired": b"1"}
    assert await list_letters(api) == {
        f"{prefix}replaced": "refused",
        f"{prefix}deleted": "refused",
        f"{prefix}bad": bad.removeprefix("refused "),
        f"{prefix}expired": "refused",
    }


@pytest.mark.parametrize("prefix", ["plain/", "h/"])
async def test_force_stores_a_letter_or_keeps_it(api: Api, prefix: str) -> None:
    """`can_force` says beforehand which of the two. Only the key that the deletion has never seen can come back."""
    keys = [f"{prefix}{name}" for name in ("single", "u/seen", "u/unseen", "u/expired", "expired")]
    await api.put(keys[0], keys[1], keys[4])
    ids = [add_letter(api, key) for key in keys[:3]] + [add_expired_letter(api, key) for key in keys[3:]]
    await api.service.write([Write(keys[0])], ack="stored")
    await api.delete(f"{prefix}u/")

    data = (await api.send("POST", "/admin/dead-letters/replay", ids=ids)).json()["data"]
    assert [letter["key"] for letter in data["skipped"] if letter.get("can_force")] == [keys[2]]

    results = await replay(api, ids, force=True)
    assert results == ["skipped deleted", "skipped deleted", "stored", "expired", "expired"]
    assert await api.values() == {keys[2]: b"7", keys[4]: b"1"}
    assert list(await list_letters(api)) == [keys[0], keys[1], keys[3], keys[4]]


async def test_a_letter_stays_if_its_key_is_deleted_during_the_replay(api: Api) -> None:
    ids = [add_letter(api, "a")]
    restore = api.service.restore

    async def delete_and_restore(*arguments: Any, **options: Any) -> Any:
        await api.service.write([Write("a")], ack="stored")
        return await restore(*arguments, **options)

    with patch.object(type(api.service), "restore", staticmethod(delete_and_restore)):
        assert await replay(api, ids) == ["superseded"]
    assert list(await list_letters(api)) == ["a"]


async def test_a_letter_stays_if_only_the_ttl_of_the_older_value_was_renewed(api: Api) -> None:
    """The key has a newer version then, but not the value that a client was promised."""
    await api.put("a")
    ids = [add_letter(api, "a")]
    await api.service.transact([Patch("a", ttl_s=MAX_TTL_S)])

    assert await replay(api, ids) == ["superseded"]
    assert await api.values() == {"a": b"1"}
    assert list(await list_letters(api)) == ["a"]


async def test_a_letter_that_is_not_stored_replaces_no_older_letter(api: Api) -> None:
    """The newer letter of `a` has expired. The newer letter of `b` is a delete, which another delete has replaced."""
    ids = [add_letter(api, "a"), add_expired_letter(api, "a"), add_letter(api, "b"), add_letter(api, "b", None)]
    await api.service.write([Write("b")], ack="stored")

    assert await replay(api, ids) == ["stored", "expired", "superseded", "superseded"]


async def test_a_result_says_that_its_letter_has_deleted_the_key(api: Api) -> None:
    ids = [add_letter(api, "a"), add_letter(api, "b", None)]
    data = (await api.send("POST", "/admin/dead-letters/replay", ids=ids)).json()["data"]
    assert [item.get("is_delete", False) for item in data["results"]] == [False, True]


@pytest.mark.parametrize("same_key", [False, True])
async def test_a_slow_replay_returns_the_ids_that_it_has_not_reached(api: Api, same_key: bool) -> None:
    """Each request ends before a proxy gives up, and together they report each letter once."""
    ids = [add_letter(api, "k" if same_key else f"k{number}", b"13") for number in range(12 if same_key else 300)]
    if same_key:
        refuse_value(api, b"13", RejectedByStoreError("unlucky"))
    restore, now_s = api.service.restore, asyncio.get_running_loop().time

    async def restore_slowly(*arguments: Any, **options: Any) -> Any:
        await asyncio.sleep(3)  # in virtual time
        return await restore(*arguments, **options)

    remaining, reported = ids, []
    with patch.object(type(api.service), "restore", staticmethod(restore_slowly)):
        while remaining:
            started_at = now_s()
            data = (await api.send("POST", "/admin/dead-letters/replay", ids=remaining)).json()["data"]
            assert now_s() - started_at < 16
            reported += [item["id"] for item in data["results"]]
            remaining = data.get("remaining", [])

    assert sorted(reported) == ids
    assert len(await list_letters(api)) == same_key


@pytest.mark.parametrize(
    ("method", "path", "arguments", "step", "outcome"),
    [
        ("GET", "/admin/dead-letters", {}, (Administration, "dead_letters"), "not-applied"),
        ("POST", "/admin/dead-letters/replay", {"ids": ["1"]}, (Administration, "replay"), "unknown"),
        ("DELETE", "/admin/history", {"prefix": ""}, (Backlog, "store_ranges"), "unknown"),
        (
            "POST",
            "/admin/restore",
            {"entries": [{"key": "h/a", "value": 1, "version": "0" * 23 + "1"}]},
            (Backlog, "store_ranges"),
            "unknown",
        ),
    ],
)
async def test_a_request_with_many_steps_has_a_deadline(
    api: Api, method: str, path: str, arguments: dict[str, Any], step: tuple[type, str], outcome: str
) -> None:
    """Each step has a deadline too, but their sum has no limit. The Python client waits for 40 seconds."""

    async def hang(*_: Any, **__: Any) -> None:
        await asyncio.Event().wait()

    with patch.object(*step, hang):
        async with asyncio.timeout(40) as client_timeout:
            response = await api.send(method, path, **arguments)
    assert not client_timeout.expired()
    assert response.status_code == 503
    assert response.json()["outcome"] == outcome


async def test_a_replayed_delete_is_in_the_history(api: Api) -> None:
    await api.put("h/a")
    await replay(api, [add_letter(api, "h/a", None)])
    assert await api.history("h/a") == [(None, "ada"), (b"1", "ada")]


async def test_the_newest_letter_of_a_key_wins_unless_it_is_refused(api: Api) -> None:
    ids = [add_letter(api, "a", value) for value in (b"1", b"2", b"13")]
    refuse_value(api, b"13", RejectedByStoreError("unlucky"))

    assert [result.split()[0] for result in await replay(api, ids)] == ["superseded", "stored", "refused"]
    assert await api.values() == {"a": b"2"}


@pytest.mark.parametrize("error", [RejectedByStoreError("no such keys"), DamagedStoreError("no such keys")])
async def test_a_key_that_the_store_cannot_lock_fails_alone(api: Api, error: KvcoreError) -> None:
    """PostgreSQL applies its constraints to the row with which it locks a missing key."""
    read_snapshot = api.store._read_snapshot

    def read_others(transaction: Any) -> Any:
        if "bad" in transaction.keys:
            raise error
        return read_snapshot(transaction)

    api.store._read_snapshot = read_others
    first, bad, last = await replay(api, [add_letter(api, key) for key in ("a", "bad", "c")])
    assert [first, bad.split()[0], last] == ["stored", "refused", "stored"]
    assert "no such keys" in bad


async def test_a_letter_that_can_never_be_stored_fails_alone(api: Api) -> None:
    """The limits may be lower than when it was accepted, and other programs can put messages on the queue."""
    ids = [add_letter(api, "large", b"1" * (2 << 20)), add_letter(api, "k" * 70_000), add_letter(api, "good")]
    ids.append(add_raw_letter(api, Mutation("(unreadable)", Entry(ZERO, b"\xff"))))

    assert [result.split()[0] for result in await replay(api, ids)] == ["refused", "refused", "stored", "refused"]
    assert len(await list_letters(api)) == 3


async def test_an_outage_is_no_refusal(api: Api) -> None:
    """All letters stay as they are, so that the next attempt reports them all."""
    ids = [add_letter(api, "a", b"13"), add_letter(api, "b")]
    refuse_value(api, b"13", UnavailableError("down"))

    response = await api.send("POST", "/admin/dead-letters/replay", ids=ids)
    assert response.status_code == 503
    assert await list_letters(api) == {"a": "refused", "b": "refused"}


async def test_a_full_queue_blocks_no_letter(api: Api, monkeypatch: pytest.MonkeyPatch) -> None:
    """It cannot take a refused letter at its end, so that letter stays where it is."""
    monkeypatch.setattr(api.node.tiers["queue"].backend, "move_to_end", AsyncMock(side_effect=OverloadedError("full")))
    ids = [add_letter(api, "bad", b"13"), add_letter(api, "good")]
    refuse_value(api, b"13", RejectedByStoreError("unlucky"))

    assert [result.split()[0] for result in await replay(api, ids)] == ["refused", "stored"]
    assert list(await list_letters(api)) == ["bad"]


async def test_a_letter_is_found_behind_a_thousand_others(api: Api) -> None:
    """A letter that stays makes room for the others."""
    first, *_, last = [add_letter(api, f"k{number}", b"%d" % number) for number in range(1001)]
    refuse_value(api, b"0", RejectedByStoreError("zero"))

    assert [result.split()[0] for result in await replay(api, [first, last])] == ["refused", "stored"]
    assert "k0" not in await list_letters(api)
    assert (await api.send("GET", f"/admin/dead-letters/{first}")).json()["data"]["key"] == "k0"
