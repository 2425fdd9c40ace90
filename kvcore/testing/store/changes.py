"""The part of the suite for stores that is about the change log, for those that declare the capability."""

import asyncio
import itertools
from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path
from typing import Final

import msgspec
import pytest

from kvcore.backends.capabilities import Capability
from kvcore.backends.changelog import MAX_EXPIRING_KEYS, RecordId, StoreView, read_expiring, read_in_snapshot
from kvcore.backends.factory import require
from kvcore.backends.store import MAX_KEY_BYTES, Store
from kvcore.model import ZERO, Entry, Mutation, Version, successor, version_at
from kvcore.testing.requirements import needs, skip_without
from kvcore.testing.samples import edge_case_keys, version
from kvcore.testing.store.fixtures import StoreFixtures, Write, commit_entries, follow_log, purge_all
from kvcore.testing.store.model import FUTURE_MS, PAST_MS
from kvcore.testing.waiting import cancel_midway, now_ms, time_limit

_BYTES_PER_WRITER: Final = 20 << 20
_LARGE_RECORD_BYTES: Final = 512 << 10
_SNAPSHOT_COMMITS: Final = 60
_NO_SNAPSHOT: Final = (
    "the reads of a snapshot are from different moments: implement `log_snapshot` with one transaction"
)
_BLOCKS_WRITES: Final = "a write has failed or waited during a snapshot: `log_snapshot` must take no lock"


@needs(Capability.CHANGES)
class ChangeLogTests(StoreFixtures):
    """The log has every change, from the moment of its commit, and no gaps."""

    @pytest.fixture
    def replace_store(self, settings: msgspec.Struct, tmp_path: Path) -> Callable[[], msgspec.Struct]:
        """Return a function that returns the settings of an empty store.

        The default deletes the files in `tmp_path`.
        """

        def delete_files() -> msgspec.Struct:
            for path in list(tmp_path.rglob("*")):
                if path.is_file():
                    path.unlink()
            return settings

        return delete_files

    async def test_logs_every_kind_of_write(self, store: Store, prefix: str, write: Write) -> None:
        """Creates, updates and deletes are logged, with or without an expiry. Each has its whole version."""
        reader = await follow_log(store)

        steps = [
            (b"a", None),
            (b"", None),
            (None, None),
            (b"b", FUTURE_MS),
            (b"c", PAST_MS),
            (None, None),
            (None, None),
        ]

        for conditional in (False, True):
            key = f"{prefix}{conditional}"
            for number, (value, expires_at_ms) in enumerate(steps, start=1):
                new = successor(version(1), version(number + 1)) if conditional else version(number)
                await write(store, {key: Entry(new, value, expires_at_ms=expires_at_ms)})
                assert await reader.read_new() == {key: new}

    async def test_logs_every_key_of_a_batch(self, store: Store, prefix: str, write: Write) -> None:
        """A batch can have new and existing keys of every kind, and both puts and deletes."""
        keys = [*edge_case_keys(prefix, store.limits.max_key_bytes), *(f"{prefix}key {n}" for n in range(900))]
        await write(store, dict.fromkeys(keys[::3], Entry(version(1), b"old")))
        reader = await follow_log(store)
        await write(store, {key: Entry(version(n + 2), b"new" if n % 2 else None) for n, key in enumerate(keys)})
        assert await reader.read_new() == {key: version(n + 2) for n, key in enumerate(keys)}

    async def test_counts_the_changes_of_each_partition(self, store: Store, prefix: str, write: Write) -> None:
        """The count goes on after older records are trimmed. The core limits the log and the tombstones by it."""
        log = require(store, Capability.CHANGES)

        async def count() -> int:
            ids = [RecordId(*end) for end in enumerate((await log.log_watermarks()).numbers) if end[1]]
            await log.trim_log([RecordId(partition, number - 1) for partition, number in ids if number > 1])
            return sum(header.total_changes for header in await log.log_headers(ids) if header)

        await write(store, {prefix: Entry(version(1), b"x")})
        for size in (3, 1, 20):
            before = await count()
            await write(store, {f"{prefix}{size}/{n}": Entry(version(1), b"x") for n in range(size)})
            assert await count() == before + size

    async def test_does_not_log_what_changes_nothing(self, store: Store, prefix: str) -> None:
        """A repeated write and an older one are not changes."""
        await self.write_entries(store, {prefix: Entry(version(5), b"five")})
        reader = await follow_log(store)
        for number in (5, 4):
            await store.apply([Mutation(prefix, Entry(version(number), b"five"))])
        assert await reader.read_new() == {}

    async def test_logs_the_purge_of_an_expired_key(self, store: Store, prefix: str, write: Write) -> None:
        """The key is logged when it becomes a tombstone, and not again when the tombstone is removed."""
        await purge_all(store, version_at(PAST_MS))
        expired = dict.fromkeys(edge_case_keys(prefix, 255)[:40], Entry(version(1), b"x", expires_at_ms=PAST_MS - 1))
        await write(store, expired | {f"{prefix}deleted": Entry(version(2))})
        reader = await follow_log(store)
        await purge_all(store, ZERO)
        assert await reader.read_new() == dict.fromkeys(expired, version(1))
        await purge_all(store, version_at(PAST_MS))
        assert await reader.read_new() == {}

    async def test_a_reader_misses_no_concurrent_write(
        self, nodes: tuple[Store, Store], prefix: str, write: Write
    ) -> None:
        """Small batches overtake large ones. The log never has a gap, or a key that `versions` does not find yet."""
        store = nodes[0]
        reader = await follow_log(store)

        written: set[str] = set()
        seen: set[str] = set()

        async def write_batches(number: int, size: int) -> None:
            for iteration in range(8 if size > 1 else 40):
                keys = [f"{prefix}{number}/{iteration}/{n}" for n in range(size)]
                await write(nodes[number % 2], dict.fromkeys(keys, Entry(version(1), b"x")))
                written.update(keys)
                await asyncio.sleep(0)  # let the reader run

        async with asyncio.TaskGroup() as tasks:
            writers = [tasks.create_task(write_batches(*arguments)) for arguments in enumerate((200, 1, 1, 50, 1, 1))]
            while not all(writer.done() for writer in writers):
                keys = list(await reader.read_new())
                assert ZERO not in await store.versions(keys)
                seen.update(keys)
                await asyncio.sleep(0)  # let the writers run

        assert seen.union(await reader.read_new()) == written

    async def test_the_log_has_no_gap_while_writes_race(
        self, nodes: tuple[Store, Store], prefix: str, write: Write
    ) -> None:
        """With a sequence, a record can commit before one with a lower number, which leaves a gap for a moment.

        A large record takes long to write after it has got its number, so single keys overtake it. The readers fetch
        only headers, to be quick enough to see that. A store with short keys gets smaller records, whose gaps are
        easier to miss, so it gets more records.
        """
        key_bytes = min(nodes[0].limits.max_key_bytes, MAX_KEY_BYTES)
        keys_per_record = min(500, _LARGE_RECORD_BYTES // key_bytes)
        readers = [await follow_log(node) for node in nodes]
        numbers = itertools.count()

        async def write_keys(store: Store, count: int, size_bytes: int = 0) -> None:
            keys = [f"{prefix}{next(numbers)}".ljust(size_bytes, "k") for _ in range(count)]
            await write(store, dict.fromkeys(keys, Entry(version(1), b"x")))

        async def write_large_records(store: Store) -> None:
            for _ in range(_BYTES_PER_WRITER // (keys_per_record * key_bytes)):
                await write_keys(store, keys_per_record, key_bytes)
                await asyncio.sleep(0)  # let the others run, even if the store never yields

        async def repeat(call: Callable[[], Awaitable[object]]) -> None:
            while not all(writer.done() for writer in writers):
                await call()
                await asyncio.sleep(0)

        async with asyncio.TaskGroup() as tasks:
            writers = [tasks.create_task(write_large_records(node)) for node in nodes]
            for node, reader in zip(nodes, readers, strict=True):
                tasks.create_task(repeat(partial(write_keys, node, 1)))
                tasks.create_task(repeat(reader.advance))

    async def test_a_snapshot_has_the_log_and_the_entries_of_one_moment(
        self, nodes: tuple[Store, Store], prefix: str
    ) -> None:
        """Transactions commit during each snapshot. None of them shows in only a part of its reads."""
        reading, writing = nodes
        log = require(reading, Capability.CHANGES)
        keys = [f"{prefix}first", f"{prefix}second"]
        returned_version = ZERO

        async def rewrite_keys() -> None:
            nonlocal returned_version
            for number in range(1, _SNAPSHOT_COMMITS + 1):
                await commit_entries(writing, dict.fromkeys(keys, Entry(version(number), b"%d" % number)))
                returned_version = version(number)
                await asyncio.sleep(0)  # let the reader run

        async def read_versions(view: StoreView) -> list[Version]:
            """Return the version of the first key, the newest in the log, and the version of the second key."""
            (first,) = await view.get(keys[:1])
            watermarks = await view.log_watermarks()
            last_ids = [RecordId(*end) for end in enumerate(watermarks.numbers) if end[1]]
            next_ids = [RecordId(partition, number + 1) for partition, number in enumerate(watermarks.numbers)]
            assert all(await view.log_headers(last_ids))
            assert not any(await view.log_headers(next_ids)), _NO_SNAPSHOT

            records = [record or {} for record in await view.log_records(last_ids)]
            logged = max((record.get(key, ZERO) for record in records for key in keys), default=ZERO)
            (second,) = await view.get(keys[1:])
            assert second is None or second == Entry(second.version, b"%d" % int(second.version, 16))
            return [first.version if first else ZERO, logged, second.version if second else ZERO]

        async with asyncio.TaskGroup() as tasks:
            writer = tasks.create_task(rewrite_keys())
            while not writer.done():
                lowest_version = returned_version
                versions = await read_in_snapshot(log, read_versions)
                assert len(set(versions)) == 1, _NO_SNAPSHOT
                assert versions[0] >= lowest_version, "a snapshot lacks a write that had returned"
                await asyncio.sleep(0)  # let the writer run

    async def test_a_snapshot_does_not_hold_up_writes(
        self, nodes: tuple[Store, Store], prefix: str, write: Write
    ) -> None:
        """A snapshot has read a key and the log. Before it ends, its own node and another node write that key."""
        log = require(nodes[0], Capability.CHANGES)
        try:
            await read_in_snapshot(log, lambda _: asyncio.sleep(0))
        except Exception:  # noqa: BLE001 - the contract allows no such reader, so a store may refuse it in any way
            skip_without("a snapshot in which other tasks can run", "writes during a snapshot")

        numbers = itertools.count(1)
        writers: list[asyncio.Task[None]] = []

        async def write_on_each_node() -> None:
            for node in nodes:
                await write(node, {prefix: Entry(version(next(numbers)), b"x")})

        async def read_while_writing(view: StoreView) -> None:
            await view.get([prefix])
            ends = enumerate((await view.log_watermarks()).numbers)
            await view.log_records([RecordId(*end) for end in ends if end[1]])
            await asyncio.gather(*writers, return_exceptions=True)  # the store may call this function again
            writers.append(asyncio.create_task(write_on_each_node()))

            # The reads keep the snapshot from being idle. The last read fails if the server has ended the snapshot.
            while not writers[-1].done():
                await asyncio.wait(writers[-1:], timeout=0.005)
                await view.get([prefix])
            assert writers[-1].exception() is None, _BLOCKS_WRITES

        await write_on_each_node()
        try:
            async with time_limit(self.timeout_s / 2):
                await read_in_snapshot(log, read_while_writing)
        except TimeoutError:
            pytest.fail(_BLOCKS_WRITES)
        finally:
            await asyncio.gather(*writers, return_exceptions=True)

    async def test_a_snapshot_lists_the_keys_that_expire_in_a_span(
        self, store: Store, prefix: str, write: Write
    ) -> None:
        """The span excludes its start and includes its end. A key that was renewed or deleted is not listed."""
        log = require(store, Capability.CHANGES)
        start_ms = await store.now_ms() + 3_600_000
        keys = [f"{prefix}{number}" for number in range(6)]
        keys[1] = keys[1].ljust(min(store.limits.max_key_bytes, 3000), "-")  # a store may keep long keys apart
        await write(store, {key: Entry(version(1), b"x", expires_at_ms=start_ms + n) for n, key in enumerate(keys)})
        await write(store, {keys[2]: Entry(version(2), b"x", expires_at_ms=start_ms + 9), keys[3]: Entry(version(2))})

        found = await read_in_snapshot(log, lambda view: read_expiring(view, start_ms, start_ms + 4))
        if found is None:
            skip_without("`StoreView.expiring`", "the keys that expire")
        assert {key: found[key] for key in keys if key in found} == dict.fromkeys((keys[1], keys[4]), version(1))

    async def test_a_snapshot_lists_all_expiring_keys_or_says_that_it_cannot(
        self, store: Store, prefix: str, write: Write
    ) -> None:
        """A list that was cut off would let a watcher drop a key whose renewal is queued."""
        log = require(store, Capability.CHANGES)
        at_ms = await store.now_ms() + 7_200_000
        keys = [f"{prefix}{number}" for number in range(MAX_EXPIRING_KEYS + 1)]
        for page in itertools.batched(keys, 500, strict=False):
            await write(store, dict.fromkeys(page, Entry(version(1), b"x", expires_at_ms=at_ms)))
        assert await read_in_snapshot(log, lambda view: read_expiring(view, at_ms - 1, at_ms)) is None

    async def test_a_snapshot_ends_if_its_reader_raises(self, store: Store, prefix: str, write: Write) -> None:
        """The exception is passed on, and later reads see later writes."""
        log = require(store, Capability.CHANGES)

        async def fail(view: StoreView) -> None:
            await view.get([prefix])
            raise ZeroDivisionError

        with pytest.raises(ZeroDivisionError):
            await read_in_snapshot(log, fail)

        entry = Entry(version(1), b"x")
        await write(store, {prefix: entry})
        assert list(await store.get([prefix])) == [entry]
        assert list(await read_in_snapshot(log, lambda view: view.get([prefix, f"{prefix}missing"]))) == [entry, None]

    async def test_logs_a_cancelled_write_that_was_applied(self, store: Store, prefix: str) -> None:
        """The entry and its record are written in one transaction."""
        reader = await follow_log(store)
        keys = [f"{prefix}{n}" for n in range(30)]
        mutations = [Mutation(key, Entry(version(1), b"x")) for key in keys]
        await cancel_midway((store.apply([mutation]) for mutation in mutations), timeout_s=self.timeout_s)
        await store.apply(mutations)  # writes only the missing ones
        assert set(await reader.read_new()) == set(keys)

    async def test_trims_only_the_given_records(self, store: Store, prefix: str, write: Write) -> None:
        """Trimming can be repeated, and changes neither the high watermarks nor other records."""
        reader = await follow_log(store)

        log = reader.log
        for number in range(len(reader.watermarks.numbers) + 1):
            await write(store, {prefix: Entry(version(number + 1), b"x")})
        await reader.read_new()
        end, partition = max((end, partition) for partition, end in enumerate(reader.watermarks.numbers))
        *old, last = [RecordId(partition, number) for number in range(1, end + 1)]

        (header,) = await log.log_headers([last])
        assert header is not None
        assert PAST_MS < header.at_us / 1000 < now_ms() + 60_000

        for _ in range(2):
            await log.trim_log(old)
        assert list(await log.log_headers([old[-1], last])) == [None, header]
        assert [record is None for record in await log.log_records([old[-1], last])] == [True, False]
        assert [*await log.log_headers([]), *await log.log_records([])] == []

        await write(store, {f"{prefix}later": Entry(version(1), b"x")})
        assert await reader.read_new() == {f"{prefix}later": version(1)}

    async def test_the_log_survives_reopening_or_gets_a_new_epoch(
        self, settings: msgspec.Struct, prefix: str, write: Write
    ) -> None:
        """A store that keeps its entries keeps its log. If it loses them, old cursors must expire."""
        async with self._open(settings) as store:
            reader = await follow_log(store)
            await write(store, {prefix: Entry(version(1), b"x")})

        async with self._open(settings) as store:
            reader.log = require(store, Capability.CHANGES)
            if list(await store.versions([prefix])) == [ZERO]:
                assert (await reader.log.log_watermarks()).epoch != reader.watermarks.epoch
            else:
                assert await reader.read_new() == {prefix: version(1)}

    async def test_a_store_that_lost_its_data_has_a_new_epoch(
        self, settings: msgspec.Struct, replace_store: Callable[[], msgspec.Struct], prefix: str
    ) -> None:
        """An empty store numbers its records from 1 again, so only a new epoch keeps old cursors from skipping them."""
        async with self._open(settings) as store:
            reader = await follow_log(store)
            await self.write_entries(store, {prefix: Entry(version(1), b"x")})

        settings = replace_store()
        if self.factory.migrate is not None:
            await self.factory.migrate(settings)

        async with self._open(settings) as store:
            assert list(await store.versions([prefix])) == [ZERO], "not empty: override the fixture `replace_store`"
            assert (await require(store, Capability.CHANGES).log_watermarks()).epoch != reader.watermarks.epoch

    @needs(Capability.SHARED)
    async def test_nodes_share_the_log_if_declared(self, nodes: tuple[Store, Store], prefix: str, write: Write) -> None:
        """A cursor of one node works on another: they see the same epoch, numbers and records."""
        first, second = nodes
        reader = await follow_log(first)
        await write(first, {prefix: Entry(version(1), b"x")})
        reader.log = require(second, Capability.CHANGES)
        assert await reader.read_new() == {prefix: version(1)}

    async def test_returns_records_in_request_order(self, store: Store, prefix: str, write: Write) -> None:
        """A record that does not exist yet is None, and the others have a size."""
        await write(store, {prefix: Entry(version(1), b"x")})
        reader = await follow_log(store)
        end, partition = max((end, partition) for partition, end in enumerate(reader.watermarks.numbers))
        ids = [RecordId(partition, number) for number in (end + 1, end)]
        assert [record is None for record in await reader.log.log_records(ids)] == [True, False]
        assert [header and header.size_bytes > 0 for header in await reader.log.log_headers(ids)] == [None, True]
