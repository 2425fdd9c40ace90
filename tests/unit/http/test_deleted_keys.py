"""A deleted key stays deleted: neither the undo of an earlier deletion nor a replay brings it back."""

import asyncio
import random
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any
from unittest.mock import patch

import pytest

from kvcore.backends.operations import Write
from kvcore.backends.queue import DeadLetter
from kvcore.backends.wrapper import UnreadableEntry
from kvcore.errors import UnavailableError
from kvcore.model import Entry, Mutation
from kvcore.node.commits.history_rows import DELETIONS
from kvcore.node.history import erasure, overlaps
from kvcore.node.history.store import HistoryStore
from kvcore.node.prefixes.operations import PrefixOperations
from kvcore.node.worker import Worker
from tests.unit.http.test_history import Api, open_api

FOR_GOOD = {"undo": "false", "ack": "stored"}


@pytest.fixture
async def api() -> AsyncIterator[Api]:
    """A node with a queue, whose keys under `h/` have a history."""
    async with open_api() as opened:
        yield opened


def add_letter(api: Api, key: str, value: bytes | None = b"7") -> str:
    """Add the dead letter of a write that is accepted now, and return its id."""
    version = api.node.clock.stamp()
    letter = DeadLetter(version, Mutation(key, Entry(version, value)), "refused")
    api.node.tiers["queue"].backend._dead_letters[letter.id] = letter
    return letter.id


async def replay(api: Api, *ids: str, force: bool = False) -> tuple[int, list[str]]:
    """Return the number of replayed letters, and the reasons for skipping the others."""
    response = await api.send("POST", "/admin/dead-letters/replay", ids=ids, force=force)
    data = response.raise_for_status().json()["data"]
    await api.node.administration.lag_s()
    return data["replayed"], [letter["reason"] for letter in data.get("skipped", [])]


@pytest.mark.parametrize("options", [{}, FOR_GOOD])
@pytest.mark.parametrize(("later", "restored"), [("u/1/", ["u/2/a"]), ("u/", []), ("", []), ("v/", ["u/1/a", "u/2/a"])])
async def test_an_undo_skips_the_keys_of_a_later_deletion(
    api: Api, later: str, restored: list[str], options: dict[str, str]
) -> None:
    """That holds after the store has purged its fences, and a dry run says the same."""
    await api.put("u/1/a", "u/2/a")
    first = await api.delete("u/")
    await api.delete(later, **options)
    api.skip(3600)
    await api.purge()

    skipped = {key: "changed" for key in ("u/1/a", "u/2/a") if key not in restored}
    assert await api.undo(first, dry_run=True) == (len(restored), 0, skipped)
    assert await api.undo(first) == (len(restored), 0, skipped)
    assert list(await api.values()) == restored


async def test_an_erasure_does_not_turn_a_damaged_record_into_a_deletion_of_all_keys(api: Api) -> None:
    """The empty prefix that stands in for the lost one would cover the keys of every earlier deletion."""
    await api.put("a/1", "u/1", "u/2")
    first, later = await api.delete("a/"), await api.delete("u/")
    row = api.store._entries[DELETIONS + later]
    api.store._entries[DELETIONS + later] = UnreadableEntry(
        row.version, row.value, "@damaged:0", row.expires_at_ms, is_damaged=True
    )

    assert await api.service.eraser.erase("u/1", is_prefix=False) == (1, None)
    assert await api.undo(first) == (1, 0, {})
    assert await api.undo(later) == (1, 0, {})
    assert list(await api.values()) == ["a/1", "u/2"]


async def test_an_undo_names_the_later_deletion_that_must_be_undone_first(api: Api) -> None:
    """A dry run of the later undo is not enough."""
    await api.put("u/1/a")
    first, later = await api.delete("u/"), await api.delete("u/1/")
    await api.undo(later, dry_run=True)
    (page,) = await api.pages("POST", "/undo", id=first)
    assert page["skipped_keys"][0]["covered_by"] == later

    await api.undo(later)
    assert await api.undo(first) == (1, 0, {})


async def test_a_deletion_for_good_is_recorded_only_while_it_matters(api: Api) -> None:
    """Routine cleanups add nothing to the history, and an erasure removes the prefix from it."""
    await api.put("u/1/a", "u/2/a")
    first = await api.delete("u/")
    rows = await api.rows()
    await api.delete("cache/", **FOR_GOOD)
    assert await api.rows() == rows

    await api.delete("u/1/", **FOR_GOOD)
    assert len(await api.rows()) == len(rows) + 1
    await api.service.eraser.erase("u/1/", is_prefix=True)
    assert not any(b"u/1/" in value for value in (await api.rows()).values())
    assert await api.undo(first) == (1, 0, {})


async def test_an_undo_finds_a_later_deletion_among_many(api: Api) -> None:
    """It also notices a deletion that was made after an earlier request of the undo."""
    await api.put("u/1/a", "u/2/a", "u/3/a")
    first = await api.delete("u/")
    for number in range(120):
        await api.delete(f"other/{number}/")
    await api.delete("u/1/", **FOR_GOOD)
    api.skip(3600)
    assert await api.undo(first, dry_run=True) == (2, 0, {"u/1/a": "changed"})

    await api.delete("u/2/")
    assert await api.undo(first) == (1, 0, {"u/1/a": "changed", "u/2/a": "changed"})


async def test_a_replay_skips_a_put_whose_key_was_deleted_since(api: Api) -> None:
    """The letters stay, and a forced replay brings back the key that the deletion never saw."""
    ids = [add_letter(api, key) for key in ("u/1/a", "u/2/a", "single")]
    await api.delete("u/1/", **FOR_GOOD)
    await api.service.write([Write("single")], ack="stored")

    assert await replay(api, *ids) == (1, ["deleted", "deleted"])
    assert list(await api.values()) == ["u/2/a"]
    assert await replay(api, *ids, force=True) == (1, ["deleted"])
    assert list(await api.values()) == ["u/1/a", "u/2/a"]


async def test_a_replay_skips_a_put_that_is_older_than_the_remembered_deletes(api: Api) -> None:
    """A delete, and a put of a key that has existed all the time, bring nothing back and are replayed."""
    await api.put("kept", "doomed")
    ids = [add_letter(api, "gone"), add_letter(api, "kept"), add_letter(api, "doomed", None)]
    await api.service.write([Write("gone")], ack="stored")
    await api.purge()

    assert await replay(api, *ids) == (2, ["too-old"])
    assert await api.values() == {"kept": b"7"}


@asynccontextmanager
async def pause_workers(api: Api) -> AsyncIterator[None]:
    workers_go_on = asyncio.Event()
    apply_or_requeue = Worker._apply_or_requeue

    async def wait_and_apply(*arguments: Any) -> Any:
        await workers_go_on.wait()
        return await apply_or_requeue(*arguments)

    with patch.object(Worker, "_apply_or_requeue", wait_and_apply):
        try:
            yield
        finally:
            workers_go_on.set()
        await api.node.administration.lag_s()


async def test_a_deletion_covers_a_replay_while_the_workers_stand_still(api: Api) -> None:
    """The replayed put does not wait in the queue, where it would pass the deletion's fence."""
    async with pause_workers(api):
        await api.send("POST", "/admin/dead-letters/replay", ids=[add_letter(api, "u/a")])
        await api.delete("u/")
    assert await api.values() == {}


async def test_a_replay_sees_a_delete_that_is_still_queued(api: Api) -> None:
    ids = [add_letter(api, "u/a")]
    async with pause_workers(api):
        await api.service.write([Write("u/a")], ack="accepted")
        response = await api.send("POST", "/admin/dead-letters/replay", ids=ids)

    assert [letter["reason"] for letter in response.json()["data"].get("skipped", [])] == ["deleted"]


async def test_a_replay_does_not_show_a_put_that_it_also_deletes(api: Api) -> None:
    ids = [add_letter(api, "u/a"), add_letter(api, "u/a", None)]
    async with pause_workers(api):
        await api.send("POST", "/admin/dead-letters/replay", ids=ids)
        assert await api.values() == {}
    assert await api.values() == {}


KEYS = ["a/1/x", "a/1/y", "a/2/x", "b/x", "h/x"]
PREFIXES = ["", "a/", "a/1/", "a/1/x", "a/2/", "b/", "h/"]


async def run_random_steps(api: Api, rng: random.Random) -> None:
    """After each step, a key may exist only if all deletions since its value was written have been undone."""
    # Each value is the number of the step that wrote it. A deletion has its step, its id if any, and its keys.
    deletions: list[tuple[int, str | None, list[str]]] = []
    undone: set[str | None] = set()
    letters: list[str] = []
    actions = ["put", "put", "delete", "prefix", "prefix", "for good", "undo", "undo", "purge"]
    actions += ["reject", "replay"] if "queue" in api.node.tiers else []

    for step in range(60):
        action, key, prefix = rng.choice(actions), rng.choice(KEYS), rng.choice(PREFIXES)
        ids = [deletion_id for _, deletion_id, _ in deletions if deletion_id]
        if action == "put":
            await api.put(key, value=b"%d" % step)
        elif action == "delete":
            await api.service.write([Write(key)], ack="stored")
            deletions.append((step, None, [key]))
        elif action in ("prefix", "for good"):
            options: dict[str, Any] = FOR_GOOD if action == "for good" else {}
            deletion_id = await api.delete(prefix, limit=rng.choice([1, 100]), **options)
            deletions.append((step, deletion_id, [key for key in KEYS if key.startswith(prefix)]))
        elif action == "undo" and ids:
            undone.add(deletion_id := rng.choice(ids[-3:]))
            await api.undo(deletion_id)
        elif action == "reject":
            letters.append(add_letter(api, key, b"%d" % step))
        elif action == "replay" and letters:
            await replay(api, *letters[-3:])
        elif action == "purge":
            await api.purge()

        for key, value in (await api.values()).items():
            later = {id_ for at, id_, keys in deletions if key in keys and at > int(value or 0)}
            assert later <= undone, f"step {step}, {action}: {key} is back"


@pytest.mark.parametrize("seed", range(6))
async def test_no_sequence_brings_back_a_key_whose_deletion_was_not_undone(api: Api, seed: int) -> None:
    """Puts, rejected writes, deletions, undos, replays and purges come in a random order."""
    await run_random_steps(api, random.Random(seed))


@pytest.mark.parametrize("seed", range(6))
async def test_no_sequence_brings_back_a_key_without_a_queue(seed: int) -> None:
    """Such a node adds no prefix fences."""
    async with open_api(queue__backend="none", worker__in_node="false") as api:
        await run_random_steps(api, random.Random(seed))


@pytest.mark.parametrize("options", [{}, FOR_GOOD])
@pytest.mark.parametrize("requests", [1, 2, *(pytest.param(count, marks=pytest.mark.slow) for count in range(3, 7))])
async def test_an_interrupted_erasure_lets_no_undo_bring_keys_back(
    api: Api, options: dict[str, str], requests: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each request takes one step here. Afterwards, the erasure can go on to its end."""
    monkeypatch.setattr(erasure, "_REQUEST_S", -1)
    await api.put("u/1/a", "u/2/a")
    first = await api.delete("u/")
    await api.put("u/1/b")
    await api.delete("u/1/", **options)
    await api.delete("u/1/", **options)

    after = None
    for _ in range(requests):
        _, after = await api.service.eraser.erase("u/1/", is_prefix=True, after=after)
    await api.undo(first)
    assert list(await api.values()) == ["u/2/a"]

    while after is not None:
        _, after = await api.service.eraser.erase("u/1/", is_prefix=True, after=after)
    assert not any(b"u/1/" in value for value in (await api.rows()).values())


async def test_a_deletion_for_good_whose_fence_fails_does_not_affect_an_undo(api: Api) -> None:
    """Its client was told that nothing was applied."""
    await api.put("u/1/a")
    first = await api.delete("u/")
    with patch.object(api.store, "add_prefix_fence", side_effect=UnavailableError("down", outcome="not-applied")):
        response = await api.send("DELETE", "/keys", prefix="u/1/", **FOR_GOOD)

    assert response.json()["outcome"] == "not-applied"
    assert await api.undo(first) == (1, 0, {})


async def test_a_deletion_whose_fence_fails_can_be_undone_to_free_an_earlier_undo(api: Api) -> None:
    """Its record comes before the fence, so the earlier undo names it."""
    await api.put("u/1/a")
    first = await api.delete("u/")
    with patch.object(api.store, "add_prefix_fence", side_effect=UnavailableError("down", outcome="not-applied")):
        await api.send("DELETE", "/keys", prefix="u/1/")

    (page,) = await api.pages("POST", "/undo", id=first)
    await api.undo(page["skipped_keys"][0]["covered_by"])
    assert await api.undo(first) == (1, 0, {})


async def test_a_recorded_deletion_for_good_never_says_that_it_was_not_applied() -> None:
    """A node without a queue needs no fence, so the record is the first change."""
    async with open_api(queue__backend="none", worker__in_node="false") as api:
        await api.put("u/1/a")
        await api.delete("u/")
        await api.put("u/1/b")
        with patch.object(PrefixOperations, "_scan", side_effect=UnavailableError("down", outcome="not-applied")):
            outcomes = [(await api.send("DELETE", "/keys", prefix=prefix, **FOR_GOOD)).json() for prefix in "uv"]
    assert [problem["outcome"] for problem in outcomes] == ["unknown", "not-applied"]


@pytest.mark.parametrize("age_s", [0, 3600])
async def test_an_undo_takes_several_requests_to_read_many_later_deletions(
    api: Api, age_s: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The store is slow, and two undos take turns. Each request ends in time, and the undos finish."""
    monkeypatch.setattr(overlaps, "_RECORDS", 2)
    await api.put("u/1/a", "u/2/a", "v/1/a", "v/2/a")
    cursors: dict[str, str | None] = {await api.delete(prefix): None for prefix in ("u/", "v/")}
    for prefix in [*(f"other/{number}/" for number in range(30)), "u/1/"]:
        await api.delete(prefix)
    await api.delete("v/1/", **FOR_GOOD)
    api.skip(age_s)

    read = HistoryStore.read
    reads = []

    async def read_slowly(*arguments: Any, **options: Any) -> Any:
        reads[-1] += 1
        await asyncio.sleep(0.3)
        return await read(*arguments, **options)

    monkeypatch.setattr(HistoryStore, "read", read_slowly)
    while cursors and len(reads) < 20:
        for deletion_id, cursor in list(cursors.items()):
            reads.append(0)
            page = (await api.send("POST", "/undo", id=deletion_id, cursor=cursor)).raise_for_status().json()
            cursors[deletion_id] = page["cursor"]
            if page["cursor"] is None:
                del cursors[deletion_id]

    assert max(reads) <= 10
    assert cursors == {}
    assert list(await api.values()) == ["u/2/a", "v/2/a"]
