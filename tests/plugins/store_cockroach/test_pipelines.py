"""What the server sees of a pipeline: its text, its round trips, and a sender that freezes at any byte."""

import asyncio
import base64
from contextlib import asynccontextmanager, suppress

import msgspec
import pytest

from deploy.servers import PgBouncer
from kvcore.backends.key_range import KeyRange
from kvcore.backends.transactions import Commit
from kvcore.errors import UnavailableError
from kvcore.testing import eventually
from kvcore.testing.relay import Relay
from kvcore.testing.samples import version
from kvcore.testing.store.fixtures import to_save
from kvcore_store_cockroach.connection import connect
from kvcore_store_cockroach.store import open_store
from tests.plugins.store_cockroach.calls import local_only, locking, postgresql_only, put, query
from tests.support.fixtures import required

pytestmark = [postgresql_only, local_only]

KEY, VALUE = "sessions/private-key", b"private-value"
END_BLOCKED = """
SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'
"""
SYNC = b"S\0\0\0\4"


class Wire(Relay):
    """Counts round trips. With `freeze_at`, it holds back all from the position that this function finds in a piece."""

    def __init__(self, server):
        super().__init__(server)
        self.round_trips = 0
        self.freeze_at = lambda _: -1
        self.is_frozen = asyncio.Event()
        self._has_reply = True

    async def forward(self, data, sink, *, is_request):
        self.round_trips += is_request and self._has_reply
        self._has_reply = not is_request

        position = self.freeze_at(data) if is_request else -1
        if position >= 0:
            await super().forward(data[:position], sink, is_request=True)
            self.is_frozen.set()
            await asyncio.Event().wait()
        await super().forward(data, sink, is_request=is_request)


@pytest.fixture(params=["direct", pytest.param("pooled", marks=pytest.mark.slow)])
def address(request, database, test_db):
    if request.param == "direct":
        yield test_db.hosts[0]
    else:
        with required(lambda: PgBouncer(database)) as pooler:
            yield pooler.hosts[0]


@asynccontextmanager
async def open_wired(address, settings):
    wire = Wire(address)
    async with (
        wire.serve() as host,
        open_store(msgspec.structs.replace(settings, hosts=(host,), max_connections=1)) as store,
    ):
        await store.apply([put("prepared")])
        yield store, wire


def commit(store, value=VALUE, number=1):
    """Write the key and save a result, as a conditional write with an idempotency key does."""
    results = to_save({bytes([number]) * 32: value[:100]})
    return store.transact(locking(KEY), lambda _: Commit([put(KEY, number, value)], results))


CALLS = {
    "lock": ("kvcore_entries", commit),
    "result": ("kvcore_results", commit),
    "commit": ("kvcore_changes", commit),
    "apply": ("kvcore_changes", lambda store: store.apply([put(KEY, value=VALUE)])),
    "get": ("kvcore_entries", lambda store: store.get([KEY])),
    "scan": ("kvcore_entries", lambda store: store.scan(KeyRange(KEY), 1)),
}


@pytest.mark.parametrize("call", CALLS)
async def test_the_log_of_the_server_gets_no_key_and_no_value(database, test_db, execute, address, call):
    """The server ends the connection during a statement, and logs that statement."""
    table, run = CALLS[call]
    await execute(f"ALTER DATABASE {test_db.database} SET log_parameter_max_length_on_error = -1")
    log = database.nodes[0].log
    known_bytes = len(log.read_bytes())

    async with open_wired(address, test_db) as (store, _), await connect(test_db, test_db.hosts[0]) as blocker:
        await commit(store, b"", 9) if call == "lock" else await store.get(["prepared"])
        mode = "ACCESS EXCLUSIVE" if call in ("get", "scan") else "SHARE"
        await blocker.execute(f"BEGIN; LOCK {table} IN {mode} MODE")
        task = asyncio.create_task(run(store))
        await eventually(lambda: query(test_db, END_BLOCKED))
        await blocker.rollback()
        with suppress(UnavailableError):
            await task

    logged = log.read_bytes()[known_bytes:]
    assert b"STATEMENT:" in logged
    for text in (KEY.encode(), VALUE):
        for form in (text, text.hex().encode(), base64.b64encode(text)[:-4]):
            assert form not in logged


async def test_round_trips(address, test_db):
    """A transaction takes two, also the first of its connection. A write takes one."""
    async with open_wired(address, test_db) as (store, wire):
        for call, expected in [(commit(store), 2), (commit(store, number=2), 2), (store.apply([put("a")]), 1)]:
            before = wire.round_trips
            await call
            assert wire.round_trips - before == expected


def before_last_sync(data):
    return len(data) - len(SYNC) if VALUE in data and data.endswith(SYNC) else -1


FREEZES = {
    "in a small value": (commit, lambda data: data.rfind(VALUE)),
    "in a large value": (lambda store: commit(store, bytes(50_000) + VALUE), lambda data: data.find(VALUE)),
    "between two statements": (commit, lambda data: data.find(b"COMMIT\0")),
    "after the locks": (commit, lambda data: len(data) - 30 if b"kvcore_results" in data else -1),
    "before the end of a write": (lambda store: store.apply([put(KEY, value=VALUE)]), before_last_sync),
}


@asynccontextmanager
async def frozen_node(address, test_db, freeze):
    call, find = FREEZES[freeze]
    async with open_wired(address, test_db) as (remote, wire):
        wire.freeze_at = find
        task = asyncio.create_task(call(remote))
        await asyncio.wait_for(wire.is_frozen.wait(), 10)
        try:
            yield
        finally:
            task.cancel()
            await asyncio.wait([task])


@pytest.mark.slow
@pytest.mark.parametrize("freeze", FREEZES)
async def test_a_node_that_freezes_in_a_pipeline_does_not_keep_its_locks(address, test_db, store, freeze):
    """Another node goes on within the default deadline of 5 seconds."""
    async with frozen_node(address, test_db, freeze), asyncio.timeout(5):
        await store.apply([put(KEY, 7)])

    assert await store.versions([KEY]) == [version(7)]


@pytest.mark.slow
@pytest.mark.timeout(120)
async def test_a_frozen_node_does_not_hold_up_a_fence_for_ever(address, test_db, store):
    """No write needs its keys, so it gets 30 seconds."""
    async with frozen_node(address, test_db, "before the end of a write"), asyncio.timeout(40):
        await store.add_prefix_fence("other/", version(7))


@pytest.mark.slow
async def test_a_node_whose_whole_pool_waits_frees_the_key(address, test_db):
    async with open_wired(address, test_db) as (remote, wire), open_wired(address, test_db) as (waiter, _):
        wire.freeze_at = lambda data: data.rfind(VALUE)
        task = asyncio.create_task(commit(remote))
        await asyncio.wait_for(wire.is_frozen.wait(), 10)
        try:
            await asyncio.wait_for(asyncio.gather(*(waiter.apply([put(KEY, number)]) for number in (7, 8, 9))), 5)
        finally:
            task.cancel()
            await asyncio.wait([task])


class SlowWire(Wire):
    """Takes seconds for the bytes of `VALUE`."""

    async def forward(self, data, sink, *, is_request):
        head, *rests = data.split(VALUE)
        await super().forward(head, sink, is_request=is_request)
        for rest in rests:
            self.is_frozen.set()
            await asyncio.sleep(2.5)  # the slowness under test
            await super().forward(VALUE + rest, sink, is_request=is_request)


async def lock_table(test_db):
    async with await connect(test_db, test_db.hosts[0]) as other:
        await other.execute("BEGIN; LOCK kvcore_entries")


@pytest.mark.slow
@pytest.mark.parametrize("waiter", ["fence", "maintenance"])
@pytest.mark.parametrize("size_bytes", [10_000, 120_000, 200_000])
async def test_a_slow_upload_is_not_ended_unless_a_write_needs_its_keys(address, test_db, store, size_bytes, waiter):
    """Behind a pooler, it holds a lock on the table meanwhile, and the server cannot tell it from a frozen node."""
    wire = SlowWire(address)
    async with wire.serve() as host, open_store(msgspec.structs.replace(test_db, hosts=(host,))) as remote:
        task = asyncio.create_task(remote.apply([put(KEY, 1, bytes(size_bytes) + VALUE)]))
        await asyncio.wait_for(wire.is_frozen.wait(), 10)
        if waiter == "fence":
            await store.add_prefix_fence("other/", version(7))
        else:
            await asyncio.gather(lock_table(test_db), call_later(0.3, store.apply([put("other")])))
        await asyncio.wait_for(task, 20)
        assert remote.pool().retries == 0


async def call_later(delay_s, call):
    await asyncio.sleep(delay_s)
    await call


@pytest.mark.slow
async def test_many_keys_on_a_slow_link_get_the_time_of_their_deadline(address, test_db, store):
    """The keys are sent twice, and are locked when they are sent for the second time."""
    wire = SlowWire(address)
    keys = [KEY, *(f"t/{number:050}" for number in range(600)), f"z/{VALUE.decode()}"]
    transaction = msgspec.structs.replace(locking(KEY), keys=keys, deadline_s=20)
    async with wire.serve() as host, open_store(msgspec.structs.replace(test_db, hosts=(host,))) as remote:
        task = asyncio.create_task(remote.transact(transaction, lambda _: Commit([put(KEY, 1)])))
        number = 1
        while not task.done():
            number += 1
            await store.apply([put(KEY, number)])
        await task
        assert remote.pool().retries == 0


@pytest.mark.slow
async def test_a_user_who_may_end_no_session_can_still_add_a_fence(test_db, unprivileged, execute, caplog):
    await execute("REVOKE EXECUTE ON FUNCTION pg_terminate_backend FROM PUBLIC")
    async with open_store(unprivileged) as store, await connect(test_db, test_db.hosts[0]) as blocker:
        await blocker.execute("BEGIN; INSERT INTO kvcore_entries VALUES ('z', '', NULL, ''); SELECT FROM kvcore_fences")
        calls = asyncio.gather(store.add_prefix_fence("other/", version(7)), store.apply([put("z")]))

        async def has_warned():
            return "cannot end the sessions of frozen nodes" in caplog.text

        await eventually(has_warned)
        await blocker.rollback()
        await calls


@pytest.mark.slow
async def test_a_large_value_on_a_slow_link_gets_the_time_of_its_deadline(address, test_db, store):
    """A node that waits for the key does not take the sender for frozen."""
    wire = SlowWire(address)
    transaction = msgspec.structs.replace(locking(KEY), deadline_s=20)
    writes = Commit([put(KEY, 1, bytes(50_000) + VALUE)], to_save({bytes(32): b""}))
    async with wire.serve() as host, open_store(msgspec.structs.replace(test_db, hosts=(host,))) as remote:
        task = asyncio.create_task(remote.transact(transaction, lambda _: writes))
        await asyncio.wait_for(wire.is_frozen.wait(), 10)
        await store.apply([put(KEY, 7)])
        await task
        assert remote.pool().retries == 0
