"""The part of the suite for stores that is about transactions."""

import asyncio
import random
import secrets
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

import msgspec
import pytest

from kvcore.backends.capabilities import Capability
from kvcore.backends.factory import require
from kvcore.backends.store import Store
from kvcore.backends.transactions import Commit, Snapshot
from kvcore.backends.wrapper import remove_wrappers
from kvcore.errors import RejectedByStoreError, ResponseTooLargeError
from kvcore.model import ZERO, ApplyStatus, Entry, Mutation, successor, version_at
from kvcore.testing.requirements import needs, skip_without
from kvcore.testing.samples import MEDIA_TYPES, VALUES, edge_case_keys, make_key_of_size, version
from kvcore.testing.store.fixtures import (
    StoreFixtures,
    commit_entries,
    follow_log,
    purge_all,
    purge_up_to,
    read_snapshot,
    to_save,
    transact,
    unique_version,
)
from kvcore.testing.store.model import FUTURE_MS, STORED_ENTRIES
from kvcore.testing.waiting import cancel, eventually, now_ms, read_all, time_limit

_OLD: Final = Entry(version(1), b"old")
_NEW: Final = Entry(version(7), b"new")
_STEPS: Final = range(12)
"""The arguments of `_pause`."""
_MAX_CLOCK_SKEW_MS: Final = 60_000
_MANY_RESULTS: Final = 11_000


_Nodes = tuple[Store, Store]

_both_modes = pytest.mark.parametrize("read_only", [False, True], ids=["read-write", "read-only"])
_both_states = pytest.mark.parametrize("stored", [None, _OLD], ids=["missing", "existing"])


def _counter(number: int) -> Entry:
    return Entry(version(number), b"%d" % number)


def _increment(keys: Sequence[str], snapshot: Snapshot) -> Commit:
    counts = {key: int(entry.value or 0) for key, entry in snapshot.entries.items()}
    return Commit([Mutation(key, _counter(counts.get(key, 0) + 1)) for key in keys])


def _write_if_unchanged(key: str, snapshot: Snapshot) -> Commit:
    return Commit([Mutation(key, _NEW)] if _is_unchanged(snapshot) else [])


def _is_unchanged(snapshot: Snapshot) -> bool:
    return all(entry == _OLD for entry in snapshot.entries.values())


def _save_missing(key: str, digests: Sequence[bytes], snapshot: Snapshot) -> Commit:
    """Save the key as the result of each digest that has none. If there is such a digest, also write the key."""
    results = {digest: key.encode() for digest in digests if digest not in snapshot.results}
    return Commit([Mutation(key, _NEW)] if results else [], to_save(results))


async def _pause(step: int) -> None:
    """Let another call get ahead: by iterations of the event loop, and from step 6 on by milliseconds."""
    for _ in range(step):
        await asyncio.sleep(0)
    if step > 5:
        await asyncio.sleep((step - 5) / 1000)


class TransactionTests(StoreFixtures):
    """Transactions are atomic and serializable, together with their results and the change log."""

    async def run_concurrently[T](self, calls: Iterable[Awaitable[T]]) -> list[T]:
        """Return the results of concurrent calls. A deadlock raises `TimeoutError`."""
        async with time_limit(6 * self.timeout_s):
            return await asyncio.gather(*calls)

    # --- snapshots ---

    @_both_modes
    async def test_a_snapshot_has_entries_of_every_kind(self, nodes: _Nodes, prefix: str, read_only: bool) -> None:
        """It has tombstones and expired entries, and a value that was not requested does not look like a tombstone."""
        keys = [prefix + name for name in STORED_ENTRIES]
        entries = {prefix + name: entry for name, entry in STORED_ENTRIES.items() if entry is not None}
        await self.write_entries(nodes[0], entries)
        assert await read_snapshot(nodes[1], keys, read_only=read_only) == Snapshot(entries)
        snapshot = await read_snapshot(nodes[1], keys, read_only=read_only, value_keys=frozenset())
        assert snapshot.entries.keys() == entries.keys()
        for key, entry in entries.items():
            assert snapshot.entries[key] in (entry, msgspec.structs.replace(entry, value=entry.value and b""))

    @_both_modes
    async def test_a_snapshot_has_values_up_to_max_bytes(self, nodes: _Nodes, prefix: str, read_only: bool) -> None:
        """Only the requested values count, and `MAX_READ_BYTES` does not apply."""
        entry, keys = Entry(version(1), bytes(65_536)), [f"{prefix}{n}" for n in range(71)]
        await self.write_entries(nodes[0], dict.fromkeys(keys, entry))
        read = partial(read_snapshot, nodes[0], keys, read_only=read_only, value_keys=frozenset(keys[1:]))
        with pytest.raises(ResponseTooLargeError):
            await read(max_bytes=70 * 65_536 - 1)
        snapshot = await read(max_bytes=70 * 65_536)
        assert [key for key in keys[1:] if snapshot.entries.get(key) != entry] == []

    @pytest.mark.parametrize("writes", [0, 1])
    async def test_keys_that_were_only_read_stay_as_they_are(self, nodes: _Nodes, prefix: str, writes: int) -> None:
        """Locking a key leaves no row, no new version and no record in the change log."""
        store, keys = nodes[0], [f"{prefix}existing", f"{prefix}missing"]
        await self.write_entries(store, {keys[0]: _OLD})
        reader = await self.open_reader(store)
        await transact(store, [prefix, *keys], lambda _: Commit([Mutation(prefix, _NEW)] * writes))
        assert list(await store.get(keys)) == [_OLD, None]
        assert list(await store.versions(keys)) == [_OLD.version, ZERO]
        assert reader is None or list(await reader.read_new()) == [prefix] * writes

    # --- atomic commits ---

    async def test_a_transaction_writes_entries_as_they_are(self, nodes: _Nodes, prefix: str) -> None:
        """It creates, replaces and deletes 1,000 keys of every kind, and logs them."""
        store = nodes[0]
        keys = [*edge_case_keys(prefix, store.limits.max_key_bytes), *(f"{prefix}key {n}" for n in range(1000))][:1000]
        await self.write_entries(store, dict.fromkeys(keys[::3], Entry(version(1), bytes(300), "a/b", FUTURE_MS + 1)))

        new = successor(version(1), version(2))
        kinds = [
            Entry(new),
            *(Entry(new, value[:1000]) for value in VALUES),
            *(Entry(new, b"x", media_type, FUTURE_MS) for media_type in MEDIA_TYPES),
            _NEW,
        ]
        entries = {key: kinds[n % len(kinds)] for n, key in enumerate(keys)}

        reader = await self.open_reader(store)
        await transact(store, keys, lambda _: Commit([Mutation(key, entries[key]) for key in keys]))

        assert await read_all(nodes[1].get, keys) == list(entries.values())
        assert (await read_snapshot(nodes[1], keys)).entries == entries
        assert reader is None or await reader.read_new() == {key: entries[key].version for key in keys}

    async def test_a_transaction_replaces_a_value_under_its_version(self, nodes: _Nodes, prefix: str) -> None:
        """A store wrapper encodes a value again in this way, so that conditions on its version still hold."""
        for value in (b"small", bytes(1000), b"small again"):
            await commit_entries(nodes[0], {prefix: Entry(version(1), value)})
            assert list(await nodes[1].get([prefix])) == [Entry(version(1), value)]

    @pytest.mark.parametrize("too_large", ["key", "value"])
    async def test_a_refused_write_aborts_the_transaction(self, nodes: _Nodes, prefix: str, too_large: str) -> None:
        """No write before or after it remains, nor a result or a record."""
        store = nodes[0]
        digest = secrets.token_bytes(16)
        keys = [f"{prefix}{n:03}" for n in range(999)]
        if too_large == "key":
            refused = {make_key_of_size(keys[-2], store.limits.max_key_bytes + 1): _NEW}
        else:
            refused = {keys[-2]: Entry(version(2), bytes(store.limits.max_value_bytes + 1))}
        await self.write_entries(store, {keys[0]: _OLD})
        reader = await self.open_reader(store)

        with pytest.raises(RejectedByStoreError):
            await commit_entries(store, dict.fromkeys(keys, _NEW) | refused, {digest: b"result"})

        snapshot = await read_snapshot(store, keys, [digest], read_only=True)
        assert snapshot == Snapshot({keys[0]: _OLD})
        assert reader is None or await reader.read_new() == {}

    @pytest.mark.parametrize("error_type", [ZeroDivisionError, OSError])
    async def test_an_exception_of_decide_is_passed_on(
        self, nodes: _Nodes, prefix: str, error_type: type[Exception]
    ) -> None:
        """The store does not mistake it for a driver error, and releases its locks."""

        def fail(_: Snapshot) -> Commit:
            raise error_type("raised by the caller")

        async with time_limit(self.timeout_s):
            for read_only in (True, False):
                with pytest.raises(error_type, match="raised by the caller"):
                    await transact(nodes[0], [prefix], fail, read_only=read_only)
            assert (await commit_entries(nodes[1], {prefix: _NEW})).entries == {}

    @pytest.mark.parametrize("after_decide", [False, True], ids=["reading", "committing"])
    async def test_a_cancelled_transaction_is_complete_or_absent(
        self, nodes: _Nodes, prefix: str, after_decide: bool
    ) -> None:
        """Its writes, its result and its record stay together, and it leaves no lock."""
        loop, reader = asyncio.get_running_loop(), await self.open_reader(nodes[1])

        def decide(commit: Commit, decided: asyncio.Event, _: Snapshot) -> Commit:
            loop.call_soon_threadsafe(decided.set)
            return commit

        for step in _STEPS:
            keys = [f"{prefix}{step}/{n}" for n in range(20)]
            digest = secrets.token_bytes(16)
            decided = asyncio.Event()
            commit = Commit([Mutation(key, _NEW) for key in keys], to_save({digest: b"result"}))

            task = asyncio.create_task(transact(nodes[0], keys, partial(decide, commit, decided), [digest]))
            try:
                async with time_limit(self.timeout_s):
                    if after_decide:
                        await decided.wait()
                    await _pause(step)
            finally:
                await cancel(task, timeout_s=self.timeout_s)

            with suppress(asyncio.CancelledError):
                task.result()

            async with time_limit(self.timeout_s):
                # The commit may still be running, so the log is read before and after the snapshot.
                logged = {} if reader is None else await reader.read_new()
                snapshot = await read_snapshot(nodes[1], keys, [digest])

            if snapshot == Snapshot({}):
                assert logged.keys().isdisjoint(keys)
            else:
                assert snapshot == Snapshot(dict.fromkeys(keys, _NEW), {digest: b"result"})
                assert reader is None or set(keys) <= set(logged | await reader.read_new())

    @_both_modes
    async def test_a_snapshot_sees_all_of_a_commit_or_nothing(
        self, nodes: _Nodes, prefix: str, read_only: bool
    ) -> None:
        """While transactions commit, all keys and results of a snapshot are from the same moment."""
        keys, digests = [f"{prefix}{n}" for n in range(20)], [secrets.token_bytes(16) for _ in _STEPS]

        async def write() -> None:
            for step, digest in enumerate(digests):
                await _pause(step)
                await commit_entries(nodes[0], dict.fromkeys(keys, _counter(step + 1)), {digest: b"result"})

        async with time_limit(6 * self.timeout_s), asyncio.TaskGroup() as tasks:
            writer = tasks.create_task(write())
            while not writer.done():
                snapshot = await read_snapshot(
                    nodes[1], keys, digests, read_only=read_only, value_keys=frozenset(keys[::2])
                )
                versions = {snapshot.entries.get(key, Entry(ZERO)).version for key in keys}
                assert versions == {version(len(snapshot.results))}
                await asyncio.sleep(0)  # let the writer run, even if the store never yields

    @needs(Capability.CHANGES)
    async def test_the_log_shows_all_of_a_commit_at_once(self, nodes: _Nodes, prefix: str) -> None:
        """No high watermark lies inside a transaction."""
        reader = await follow_log(nodes[1])
        entries = {f"{prefix}{n}": _NEW for n in range(1000)}
        async with time_limit(self.timeout_s), asyncio.TaskGroup() as tasks:
            tasks.create_task(commit_entries(nodes[0], entries))
            while not (logged := await reader.read_new()):
                await _pause(1)
            assert logged.keys() == entries.keys()
            assert set(await nodes[1].versions(list(entries))) == {_NEW.version}

    # --- isolation ---

    async def test_transactions_lose_no_update(self, nodes: _Nodes, prefix: str) -> None:
        """Each of many concurrent increments counts once, including the one that creates the key."""
        await self.run_concurrently(transact(node, [prefix], partial(_increment, [prefix])) for node in nodes * 15)
        assert list(await nodes[0].get([prefix])) == [_counter(30)]

    @_both_states
    async def test_transactions_allow_no_write_skew(self, nodes: _Nodes, prefix: str, stored: Entry | None) -> None:
        """Of two transactions that each read the key that the other writes, one sees the other."""
        for step in _STEPS:
            keys = [f"{prefix}{step}/{n}" for n in range(2)]
            await self.write_entries(nodes[0], dict.fromkeys(keys, stored) if stored else {})
            await self.run_concurrently(
                transact(node, keys, partial(_write_if_unchanged, key)) for node, key in zip(nodes, keys, strict=True)
            )
            assert list(await nodes[0].get(keys)).count(_NEW) == 1

    @_both_states
    async def test_a_transaction_loses_no_update_of_apply(
        self, nodes: _Nodes, prefix: str, stored: Entry | None
    ) -> None:
        """A concurrent write of the same key comes before the snapshot or after the commit."""
        for step in _STEPS:
            key = f"{prefix}{step}"
            await self.write_entries(nodes[0], {key: stored} if stored else {})
            async with time_limit(self.timeout_s), asyncio.TaskGroup() as tasks:
                tasks.create_task(transact(nodes[0], [key], partial(_write_if_unchanged, key)))
                await _pause(step)
                (result,) = await nodes[1].apply([Mutation(key, _counter(9))])
            assert result.status is ApplyStatus.APPLIED
            assert list(await nodes[0].get([key])) == [_counter(9)]

    @_both_states
    async def test_apply_changes_no_key_that_a_transaction_has_read(
        self, nodes: _Nodes, prefix: str, stored: Entry | None
    ) -> None:
        """When `apply` returns, a concurrent transaction has either committed or will see the write."""
        for step in _STEPS:
            read_key, written_key = keys = f"{prefix}{step}/read", f"{prefix}{step}/written"
            await self.write_entries(nodes[0], {read_key: stored} if stored else {})
            async with time_limit(self.timeout_s), asyncio.TaskGroup() as tasks:
                tasks.create_task(transact(nodes[0], keys, partial(_write_if_unchanged, written_key)))
                await _pause(step)
                await self.write_entries(nodes[1], {read_key: _NEW})
                seen = list(await nodes[1].get([written_key]))
            assert list(await nodes[1].get([written_key])) == seen

    async def test_transactions_do_not_deadlock(self, nodes: _Nodes, prefix: str) -> None:
        """Transactions and calls of `apply` write overlapping keys in opposite orders, and all succeed."""
        keys = [f"{prefix}{n}" for n in range(10)]
        orders = [keys, keys[::-1], keys[::2], keys[::-3], keys[5:] + keys[:2]] * 4
        calls: list[Awaitable[object]] = []
        for number, order in enumerate(orders):
            node = nodes[number % 2]
            calls.append(transact(node, order, partial(_increment, order)))
            calls.append(node.apply([Mutation(key, Entry(successor(ZERO, version(1)), b"0")) for key in order[::-1]]))
        await self.run_concurrently(calls)
        assert list(await nodes[0].get(keys)) == [_counter(sum(key in order for order in orders)) for key in keys]

    # --- saved results ---

    @_both_modes
    async def test_a_snapshot_has_the_saved_results(self, nodes: _Nodes, prefix: str, read_only: bool) -> None:
        """A result is any bytes, needs no write, and belongs to its whole digest."""
        start = secrets.token_bytes(13)
        ends = (b"\0\0\0", b"\0\0\1", b"\xff\xff\xff", b"\xff\xfe\0", b"'\\%", b"aA\n", b"AA\n", b"a  ", b"a \0")
        results = {start + end: value for end, value in zip(ends, VALUES, strict=True)}
        digests = [*results, start + b"\0\0\2"]
        await transact(nodes[0], [prefix], lambda _: Commit(results=to_save(results)), digests)
        assert await read_snapshot(nodes[1], [prefix], digests, read_only=read_only) == Snapshot({}, results)

    @_both_modes
    async def test_saved_results_do_not_count_towards_max_bytes(
        self, nodes: _Nodes, prefix: str, read_only: bool
    ) -> None:
        """A retry must find its result, or it would be refused although it has succeeded."""
        results = {secrets.token_bytes(16): secrets.token_bytes(60_000) for _ in range(2)}
        await commit_entries(nodes[0], {prefix: _NEW}, results)
        snapshot = await read_snapshot(nodes[0], [prefix], list(results), read_only=read_only, max_bytes=100)
        assert snapshot.results == results

    @pytest.mark.parametrize("writes", [0, 1])
    async def test_one_of_many_transactions_saves_a_result(self, nodes: _Nodes, prefix: str, writes: int) -> None:
        """Of concurrent attempts with one digest, all but one see the result."""
        digest = secrets.token_bytes(16)

        def decide(snapshot: Snapshot) -> Commit:
            if snapshot.results:
                return Commit()
            return Commit(_increment([prefix] * writes, snapshot).writes, to_save({digest: b"x"}))

        snapshots = await self.run_concurrently(transact(node, [prefix], decide, [digest]) for node in nodes * 8)
        assert sum(not snapshot.results for snapshot in snapshots) == 1

    async def test_transactions_on_different_keys_save_one_result(self, nodes: _Nodes, prefix: str) -> None:
        """They share only the digest. All but one see the result, and nothing of theirs is written or logged."""
        reader = await self.open_reader(nodes[0])
        for step in _STEPS:
            keys, digest = [f"{prefix}{step}/{n}" for n in range(2 + step)], secrets.token_bytes(16)
            snapshots = await self.run_concurrently(
                transact(nodes[n % 2], [key], partial(_save_missing, key, [digest]), [digest])
                for n, key in enumerate(keys)
            )

            winners = [key for key, snapshot in zip(keys, snapshots, strict=True) if not snapshot.results]
            assert len(winners) == 1, "each of these transactions found no result under the same digest"
            saved = {digest: winners[0].encode()}
            assert [snapshot.results for snapshot in snapshots if snapshot.results] == [saved] * (len(keys) - 1)
            assert await read_snapshot(nodes[1], keys, [digest]) == Snapshot({winners[0]: _NEW}, saved)
            assert reader is None or list(await reader.read_new()) == winners

    async def test_transactions_with_overlapping_digests_save_each_result_once(
        self, nodes: _Nodes, prefix: str
    ) -> None:
        """The core puts many requests into one transaction. Such groups do not deadlock, and agree on every result."""
        rng, digests = random.Random(1), [secrets.token_bytes(16) for _ in range(30)]
        groups = {f"{prefix}{n}": rng.sample(digests, 8) for n in range(20)}
        snapshots = await self.run_concurrently(
            transact(nodes[n % 2], [key], partial(_save_missing, key, group), group)
            for n, (key, group) in enumerate(groups.items())
        )
        saved = (await read_snapshot(nodes[0], [prefix], digests)).results
        for (key, group), snapshot in zip(groups.items(), snapshots, strict=True):
            assert [snapshot.results.get(digest, key.encode()) for digest in group] == list(map(saved.get, group))

    async def test_an_erasure_edits_every_saved_result(self, nodes: _Nodes, prefix: str) -> None:
        """No edit overwrites a concurrent edit, and no result expires early."""
        _skip_unless_edits(nodes[0])
        results = {secrets.token_bytes(16): bytes(60_000 if number < 20 else number) for number in range(40)}
        await commit_entries(nodes[0], {}, results)
        untouched, *edited = results

        async def append(store: Store, mark: bytes) -> None:
            def edit(digest: bytes, data: bytes) -> bytes | None:
                return data + mark if digest in edited and mark not in data else None

            await _edit_all(store, edit)

        await self.run_concurrently([append(nodes[0], b"a"), append(nodes[1], b"b")])
        await purge_all(nodes[0], version_at(1))

        saved = (await read_snapshot(nodes[1], [prefix], list(results))).results
        assert saved[untouched] == results[untouched]
        assert all(saved[digest] in (results[digest] + b"ab", results[digest] + b"ba") for digest in edited)

    async def test_an_erasure_misses_no_result_between_its_pages(self, store: Store) -> None:
        """There are more results than a store should take in one call."""
        _skip_unless_edits(store)
        digests = [secrets.token_bytes(16) for _ in range(_MANY_RESULTS)]
        for start in range(0, _MANY_RESULTS, 1000):
            await commit_entries(store, {}, dict.fromkeys(digests[start : start + 1000], b"x"))

        unseen = set(digests)
        async with time_limit(self.timeout_s):
            await _edit_all(store, lambda digest, _: unseen.discard(digest))
        missed = len(unseen)
        assert not missed, f"`edit_results` has missed {missed} results: go on right after each page, up to the last"

    async def test_an_edited_result_still_expires(self, store: Store, prefix: str) -> None:
        """An UPDATE of the data keeps the expiry, but a REPLACE of the row may not."""
        _skip_unless_edits(store)
        digest = secrets.token_bytes(16)

        async def read_result() -> bytes | None:
            return (await read_snapshot(store, [prefix], [digest])).results.get(digest)

        async def is_purged() -> bool:
            await purge_all(store, version_at(1))
            return await read_result() is None

        # A TTL of 0 needs no waiting. But a store need not edit a result that has expired.
        for ttl_s in (0, 2):
            await commit_entries(store, {}, {digest: b"x"}, ttl_s)
            await _edit_all(store, lambda each, _: b"edited" if each == digest else None)
            is_edited = await read_result() == b"edited"
            await eventually(is_purged, timeout_s=ttl_s + self.timeout_s / 2, what="the expiry of an edited result")
            if is_edited:
                break

    async def test_a_purge_removes_tombstones_and_results_up_to_one_limit(self, store: Store, prefix: str) -> None:
        """The limit of a call is for all kinds of rows together."""
        late = version_at(now_ms() + _MAX_CLOCK_SKEW_MS)
        await purge_all(store, late)
        await commit_entries(store, {prefix: Entry(version(1))}, {secrets.token_bytes(16): b"x" for _ in range(4)}, 0)
        calls = [await purge_up_to(store, late, 2) for _ in range(4)]
        assert [call.removed for call in calls] == [2, 2, 1, 0]
        assert calls[0].more
        assert not calls[3].more

    async def test_a_purge_removes_saved_results_once_they_expire(self, store: Store, prefix: str) -> None:
        """Each has its own TTL, and counts towards the limit. The time that a node passes does not matter."""
        early, late = version_at(1), version_at(now_ms() + _MAX_CLOCK_SKEW_MS)
        await purge_all(store, late)
        expired, lasting = ({secrets.token_bytes(16): b"result" for _ in range(3)} for _ in range(2))
        commit = Commit([Mutation(prefix, _NEW)], to_save(expired, 0) | to_save(lasting, 50))
        await transact(store, [prefix], lambda _: commit, list(commit.results))
        assert (await read_snapshot(store, [prefix], list(commit.results))).results == expired | lasting
        calls = [await purge_up_to(store, early, 2) for _ in range(2)]
        assert [(call.removed, call.more) for call in calls] == [(2, True), (1, False)]
        await _pause(100)  # a TTL that was taken for milliseconds has passed now
        await purge_all(store, late)
        assert await read_snapshot(store, [prefix], list(commit.results)) == Snapshot({prefix: _NEW}, lasting)

    # --- fences ---

    @needs(Capability.FENCES)
    async def test_a_snapshot_has_the_highest_fence_of_each_key(self, nodes: _Nodes, prefix: str) -> None:
        """Fences nest and repeat, and concern every key that is missing, is deleted or has an expiry."""
        ends = ("a/b", "a", "a/a", "a/b/c", "%", "_", "\U0010ffff", "a/a", "stored/")
        fences = {unique_version(20 + n): prefix + end for n, end in enumerate(ends)}
        entries = {
            f"{prefix}stored/{name}": entry for name, entry in STORED_ENTRIES.items() if entry and name != "live"
        }

        await self.write_entries(nodes[0], entries)
        for fence, fenced_prefix in reversed(fences.items()):
            await require(nodes[0], Capability.FENCES).add_prefix_fence(fenced_prefix, fence)

        keys = [
            *edge_case_keys(prefix, nodes[0].limits.max_key_bytes),
            *(prefix + end for end in ("a/a", "a/b", "a/b/c/d", "a/b/d", "a/c")),
            *entries,
        ]
        highest = {key: fence for fence, start in fences.items() for key in keys if key.startswith(start)}
        assert (await read_snapshot(nodes[1], keys)).prefix_fences == highest

    @needs(Capability.FENCES)
    async def test_no_transaction_commits_behind_a_fence(self, nodes: _Nodes, prefix: str) -> None:
        """When `fence` returns, a concurrent transaction has either committed or will see the fence."""
        for step in _STEPS:
            key = f"{prefix}{step}/"
            async with time_limit(self.timeout_s), asyncio.TaskGroup() as tasks:
                task = tasks.create_task(commit_entries(nodes[0], {key: Entry(version_at(30), b"new")}))
                await _pause(step)
                await require(nodes[1], Capability.FENCES).add_prefix_fence(key, unique_version(20))
                (seen,) = await nodes[1].versions([key])
            assert seen != ZERO or key in task.result().prefix_fences

    # --- restarts and outages ---

    @needs(Capability.DURABLE)
    async def test_a_transaction_survives_reopening_if_durable(self, settings: msgspec.Struct, prefix: str) -> None:
        """A retry may arrive after a restart."""
        results = {secrets.token_bytes(16): b"result"}
        async with self._open(settings) as store:
            await commit_entries(store, {prefix: _NEW}, results)
        async with self._open(settings) as store:
            snapshot = await read_snapshot(store, [prefix], list(results))
        assert snapshot == Snapshot({prefix: _NEW}, results)

    async def test_transact_raises_unavailable_while_the_server_is_down(self, unreachable: Store) -> None:
        """No exception of the driver escapes."""
        await self.assert_unavailable(
            commit_entries(unreachable, {"a": _NEW}), read_snapshot(unreachable, ["a"], read_only=True)
        )


def _skip_unless_edits(store: Store) -> None:
    if type(remove_wrappers(store)).edit_results is Store.edit_results:
        skip_without("the method `edit_results`", "erasing values from saved results")


async def _edit_all(store: Store, edit: Callable[[bytes, bytes], bytes | None]) -> None:
    position: bytes | None = b""
    while position is not None:
        position = await store.edit_results(position, edit)
        await asyncio.sleep(0)  # let a time limit end the loop, even if the store never yields
