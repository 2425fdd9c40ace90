"""A write waits for the replicas, and a new master vouches for its inherited pins only if it certainly has them all."""

import asyncio
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, suppress
from types import SimpleNamespace

import pytest

from deploy.servers.process import wait_until
from deploy.servers.redis import redis_command
from kvcore.backends.cache import CachePage, InstallRequest, RefreshRequest
from kvcore.backends.identity import IdentityTracker, StoreIdentity
from kvcore.backends.key_range import KeyRange
from kvcore.errors import UnavailableError
from kvcore.model import Entry
from kvcore.testing.samples import version
from kvcore.testing.waiting import eventually
from kvcore_cache_redis import master as master_module
from kvcore_cache_redis.cache import open_redis
from kvcore_cache_redis.doctor import diagnose
from kvcore_cache_redis.inheritance import merge_pages
from kvcore_cache_redis.replicas import WAIT_TIMEOUT_MS, ReplicaQuorum
from tests.plugins.cache_redis.test_pins import close_gap, pin, read_page
from tests.support.links import Link

ONE, TWO = Entry(version(1), b"one"), Entry(version(2), b"two")
CANARY = "kvcore.check"


def ask(server, *command):
    return redis_command(server.port, *command)


def read_info(server):
    return dict(line.split(":", 1) for line in ask(server, "INFO", "replication").splitlines() if ":" in line)


async def wait_for(condition, what):
    await asyncio.to_thread(wait_until, condition, timeout_s=60, what=what)


async def follow(replica, master, *, asking=None):
    """Return when the replica acknowledges the master's writes. If `master` is a relay, `asking` is its server."""
    ask(replica, "REPLICAOF", master.host, str(master.port))
    online = f"port={replica.port},state=online"
    await wait_for(lambda: online in ask(asking or master, "INFO", "replication"), "the replica")
    await wait_for(lambda: read_info(replica)["master_link_status"] == "up", "the replica's link")


async def wait_until_level(*servers):
    await wait_for(lambda: len({read_info(server)["master_repl_offset"] for server in servers}) == 1, "equal offsets")


async def check(cache):
    """Let the cache check its master now."""
    await cache._monitor._check(await cache._monitor.master())


class Servers:
    """Servers without Sentinels, so that a test chooses which replica is promoted."""

    def __init__(self, start_redis, make_settings, stack):
        self._start_redis, self._make_settings, self._stack = start_redis, make_settings, stack

    def start(self):
        # A master's own pings could reach one replica only, and so put it ahead of the one that a test promotes.
        server = self._start_redis("--repl-diskless-sync-delay", "0", "--repl-ping-replica-period", "50")
        self._stack.callback(server.kill)
        return server

    async def start_replicated(self, count):
        master, *replicas = (self.start() for _ in range(count + 1))
        await asyncio.gather(*(follow(replica, master) for replica in replicas))
        return master, *replicas

    def open(self, server, tracker=None, *, through_sentinel=False):
        if not through_sentinel:
            return open_redis(self._make_settings(server), tracker)

        config = f"sentinel monitor kvcore {server.host} {server.port} 2\n"  # too few Sentinels for a failover
        sentinel = self._start_redis(sentinel=True, extra_config=config)
        self._stack.callback(sentinel.kill)
        return open_redis(self._make_settings(server, url=None, sentinels=(sentinel.address,)))

    @asynccontextmanager
    async def open_settled(self, server):
        """Yield a cache that has no gap and has pinned `ONE`, as if it had been running for some seconds."""
        async with self.open(server) as cache:
            await close_gap(cache)
            ask(server, "SET", CANARY, "0", "XX")
            await check(cache)
            await eventually(lambda: is_replicated(cache, {"key": ONE}), what="a replicated write")
            yield cache


@pytest.fixture
def servers(start_redis, make_settings, monkeypatch):
    monkeypatch.setattr(master_module, "WAIT_TIMEOUT_MS", 500)  # for a busy machine
    check = master_module.Master.check

    async def check_without_waiting(master):
        """No other node uses the previous generation here, so spare each promotion the two seconds for those."""
        await check(master)
        master.usable_at = 0

    monkeypatch.setattr(master_module.Master, "check", check_without_waiting)
    with ExitStack() as stack:
        yield Servers(start_redis, make_settings, stack)


async def is_replicated(cache, entries):
    return await pin(cache, entries) == [True] * len(entries)


async def read_inheritance(cache):
    """Return the inherited pins, and whether they are complete."""
    for _ in range(2):  # the first check finds the followers, and the second passes them on
        await check(cache)
    (page,) = await cache.inherited([KeyRange()])
    assert (await read_page(cache)).gap
    return page.entries, not page.gap


def promote(replica, dead_master):
    dead_master.kill()
    ask(replica, "REPLICAOF", "NO", "ONE")


# --- waiting for replicas ---


async def test_a_pin_that_no_replica_has_is_visible_but_not_safe(servers):
    """That also holds for a write that only finds a newer pin, and so has nothing to write on its own connection."""
    master, replica = await servers.start_replicated(1)
    async with servers.open_settled(master) as cache, servers.open(master) as other:
        replica.pause()
        assert await pin(cache, {"new": TWO}) == [None]
        assert await other.install([InstallRequest("new", ONE, "", 1, accepted=True)]) == [None]
        assert await other.read(["new"]) == [TWO]

        replica.resume()
        await eventually(lambda: is_replicated(cache, {"new": TWO}), what="the replica's return")


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["pause", "kill"])
async def test_one_replica_is_enough_once_a_check_has_given_up_the_other(servers, fault):
    """Until then, the other replica may just have been promoted."""
    master, _, lost = await servers.start_replicated(2)
    async with servers.open_settled(master) as cache:
        lost.pause()
        assert await pin(cache, {"key": TWO}) == [None]
        getattr(lost, fault)()
        await check(cache)
        assert await pin(cache, {"key": TWO}) == [True]


@pytest.mark.slow
async def test_a_master_that_has_lost_its_replicas_trusts_no_pin_for_ten_minutes(servers):
    """A replica that is only cut off may still be promoted. A process that starts meanwhile knows that too."""
    master, replica = await servers.start_replicated(1)
    async with servers.open_settled(master):
        replica.kill()
    await wait_for(lambda: read_info(master)["connected_slaves"] == "0", "the loss of the replica")

    async with servers.open(master) as cache:
        assert await pin(cache, {"key": TWO}) == [None]
        assert await install_patiently(cache) == [None]
        assert "each write needs the store" in cache.warnings()[0]

        ask(master, "HINCRBY", "kvcore.replicas", "seen", "-600")
        await check(cache)
        assert await pin(cache, {"key": TWO}) == [True]
        assert not cache.warnings()


@pytest.mark.parametrize("is_master_stalled", [False, True])
async def test_a_cancelled_wait_leaves_no_reply_for_the_next_call(servers, is_master_stalled):
    """The core cancels a slow call. One reply is due then, or two if the master has not run the script yet."""
    master, replica = await servers.start_replicated(1)
    async with servers.open_settled(master) as cache:
        replica.pause()
        if is_master_stalled:
            ask(master, "CLIENT", "PAUSE", "200")
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(cache.install([InstallRequest("key", TWO, "", 1, accepted=True)]), 0.05)

        await asyncio.gather(*(await cache._monitor.master()).pool._reclaiming)
        assert await cache.read(["key"]) == [TWO]


async def install_patiently(cache):
    return await cache.install([InstallRequest("key", TWO, "", 1, accepted=True, patient=True)])


@asynccontextmanager
async def distant_replica(servers, master, delay_s):
    """Yield a replica whose acknowledgements take this long."""
    link, replica = Link([master]), servers.start()
    async with link.serve():
        await follow(replica, SimpleNamespace(host=master.host, port=link.get_port(master)), asking=master)
        link.delay_s = delay_s
        yield replica


@pytest.mark.slow
async def test_a_patient_write_outlasts_a_replica_that_hangs_with_its_sentinel(faulty_servers, sentinel_settings):
    """The check that gives the replica up waits for that Sentinel."""
    master = faulty_servers.current_master()
    replica = next(server for server in (faulty_servers.master, *faulty_servers.replicas) if server is not master)
    async with open_redis(sentinel_settings()) as cache:
        await eventually(lambda: is_replicated(cache, {"key": ONE}), what="a replicated write")
        faulty_servers.sentinels[0].pause()
        replica.pause()
        assert await pin(cache, {"key": TWO}) == [None]
        assert await install_patiently(cache) == [True]


@pytest.mark.slow
async def test_a_patient_write_waits_for_a_distant_replica(servers, monkeypatch):
    master = servers.start()
    async with distant_replica(servers, master, 0.15), servers.open_settled(master) as cache:
        monkeypatch.setattr(master_module, "WAIT_TIMEOUT_MS", WAIT_TIMEOUT_MS)
        assert await pin(cache, {"key": TWO}) == [None]
        assert await install_patiently(cache) == [True]


@pytest.mark.slow
async def test_a_replica_that_looks_late_after_a_stall_still_counts(servers):
    """It has not acknowledged for two seconds when the check comes, but does so as soon as a write asks it."""
    master, replica = await servers.start_replicated(1)
    async with servers.open_settled(master) as cache:
        replica.pause()
        await wait_for(lambda: "lag=2" in read_info(master)["slave0"], "the lag")
        await check(cache)
        replica.resume()
        assert await pin(cache, {"key": TWO}) == [True]


@pytest.mark.parametrize(("lag", "expected"), [(-1, 1), (0, 1), (2, 0)])
def test_a_replica_with_a_negative_lag_is_in_sync(server, lag, expected):
    """INFO subtracts times from two clocks, so it shows -1 for an acknowledgement at the very beginning of a second."""
    script = master_module.Script("replicas").text + "\nlocal _, in_sync = list_replicas(ARGV[1]) return #in_sync"
    assert ask(server, "EVAL", script, "0", f"slave0:ip=a,port=1,state=online,offset=5,lag={lag}\r\n") == expected


async def test_a_write_wakes_a_quiet_server_when_its_wait_is_over(servers, monkeypatch):
    """With `hz 1` and no checks, the server would look at the timeout only once a second."""
    master, replica = await servers.start_replicated(1)
    async with servers.open_settled(master) as cache:
        monkeypatch.setattr(master_module, "WAIT_TIMEOUT_MS", WAIT_TIMEOUT_MS)
        monkeypatch.setattr(cache._monitor, "_check", lambda _: asyncio.Event().wait())
        current = await cache._monitor.master()
        ask(master, "CONFIG", "SET", "hz", "1")
        ask(master, "CONFIG", "RESETSTAT")
        replica.pause()

        for _ in range(3):  # by chance, the server's own timer can end one wait in time
            assert await pin(cache, {"key": TWO}) == [None]
        await asyncio.gather(*current.pool._reclaiming)
        assert "cmdstat_ping" in ask(master, "INFO", "commandstats")
        assert await cache.read(["key"]) == [TWO]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("delay_s", "summary"), [(0.03, "slows each accepted write"), (0.2, "does not acknowledge in time")]
)
async def test_the_doctor_names_a_slow_replica(servers, make_settings, delay_s, summary):
    master, _ = await servers.start_replicated(1)
    ask(master, "CONFIG", "SET", "repl-backlog-size", "8mb")
    async with distant_replica(servers, master, delay_s) as slow:
        findings = (await diagnose(make_settings(master))).findings

    (warning,) = (finding for finding in findings if finding.level != "ok")
    assert warning.summary.startswith(f"{slow.address} {summary}")
    assert ask(master, "KEYS", "*") == []


async def test_no_replica_counts_while_a_sentinel_replaces_the_master():
    """A check from before a miss does not explain that miss."""
    quorum, now_s = ReplicaQuorum(), asyncio.get_running_loop().time
    quorum.record_check(2, is_being_replaced=False, requested_at=now_s())
    quorum.record_miss()
    quorum.record_check(2, is_being_replaced=False, requested_at=now_s() - 1)
    assert quorum.size == 2

    quorum.record_check(1, is_being_replaced=True, requested_at=now_s())
    assert quorum.size == 0


@pytest.mark.parametrize("command", ["WAIT", "INFO"])
async def test_a_server_that_forbids_a_command_works_but_vouches_for_nothing(servers, make_settings, command):
    """The doctor names the command."""
    master, replica = await servers.start_replicated(1)
    async with servers.open_settled(master) as cache:
        ask(master, "ACL", "SETUSER", "default", f"-{command}")
        findings = (await diagnose(make_settings(master))).findings
        assert f"it forbids {command}, so" in findings[0].summary

        async def works():
            with suppress(UnavailableError):
                return await is_replicated(cache, {"key": TWO})

        await eventually(works, what="a write")
        await wait_for(lambda: not ask(replica, "EXISTS", CANARY), "the end of the canary")

    promote(replica, master)
    async with servers.open(replica) as cache:
        _, is_complete = await read_inheritance(cache)
        assert not is_complete


async def test_the_doctor_says_what_a_server_without_replicas_lacks(server, make_settings):
    (finding,) = (await diagnose(make_settings(server))).findings
    assert finding.level == "ok"
    assert "it has no replica, so a restart makes requests wait" in finding.summary


# --- complete and incomplete inheritances ---


async def test_a_promoted_replica_vouches_once_the_other_replica_follows_it(servers):
    """The gap gets a new id then, so that nodes look again. The canary grows up by itself."""
    master, promoted, other = await servers.start_replicated(2)
    async with servers.open(master) as cache:
        await close_gap(cache)
        await wait_for(lambda: ask(master, "GET", CANARY) == "all wait", "the canary")
        assert await pin(cache, {"key": ONE}) == [True]
    promote(promoted, master)

    async with servers.open(promoted) as cache:
        assert await read_inheritance(cache) == ({"key": ONE}, False)
        first_gap = (await read_page(cache)).gap
        await follow(other, promoted)
        assert await read_inheritance(cache) == ({"key": ONE}, True)
        assert (await read_page(cache)).gap != first_gap


@pytest.mark.parametrize("other_replica", ["follows", "is dead"])
async def test_a_replica_that_was_behind_does_not_vouch(servers, other_replica, caplog):
    """It is promoted because of its priority, or because the replica that has the write is lost too."""
    master, behind, ahead = await servers.start_replicated(2)
    async with servers.open_settled(master) as cache:
        ask(behind, "CONFIG", "SET", "masterauth", "wrong")
        ask(behind, "CLIENT", "KILL", "TYPE", "master")
        await eventually(lambda: is_replicated(cache, {"key": TWO}), what="a write with one replica")
    promote(behind, master)
    if other_replica == "follows":
        await follow(ahead, behind)

    async with servers.open(behind, through_sentinel=True) as cache:
        assert await read_inheritance(cache) == ({"key": ONE}, False)
    assert caplog.text.count("may lack queued writes") == 1


async def test_a_replica_that_catches_up_again_still_needs_a_follower(servers):
    """It has got as far as the notes from its absence, and misses the write after them."""
    master, returning, ahead = await servers.start_replicated(2)
    async with servers.open_settled(master) as cache:
        returning.kill()
        await wait_for(lambda: ask(ahead, "HGET", "kvcore.replicas", "only in sync"), "the note")

    await asyncio.to_thread(returning.start)
    await follow(returning, master)
    ask(master, "SET", "another key", "")
    await wait_until_level(master, returning)
    ask(returning, "REPLICAOF", "NO", "ONE")
    async with servers.open(master) as cache:
        await eventually(lambda: is_replicated(cache, {"key": TWO}), what="a write with one replica")

    async with servers.open(returning, through_sentinel=True) as cache:
        assert await read_inheritance(cache) == ({"key": ONE}, False)


async def test_the_doctor_warns_of_a_small_replication_backlog(servers, make_settings):
    master, *_ = await servers.start_replicated(2)
    (finding,) = (await diagnose(make_settings(master))).findings
    ask(master, "CONFIG", "SET", *finding.remedy.split("`")[1].split())
    assert [finding.level for finding in (await diagnose(make_settings(master))).findings] == ["ok"]


async def test_the_only_replica_in_sync_vouches_alone(servers, caplog):
    """The other replica hangs, before and after the failover."""
    master, promoted, hanging = await servers.start_replicated(2)
    async with servers.open_settled(master) as cache:
        hanging.pause()
        await wait_for(lambda: ask(promoted, "HGET", "kvcore.replicas", "only in sync"), "the note")
        assert await pin(cache, {"key": TWO}) == [True]
    promote(promoted, master)

    async with servers.open(promoted) as cache:
        assert await read_inheritance(cache) == ({"key": TWO}, True)
    assert "may lack queued writes" not in caplog.text


@pytest.mark.parametrize("restarted", ["master", "replica"])
async def test_a_server_that_has_loaded_a_snapshot_does_not_vouch(servers, restarted):
    """INFO shows the same replication ids as after a promotion."""
    master, replica = await servers.start_replicated(1)
    server = master if restarted == "master" else replica
    async with servers.open_settled(master) as cache:
        await wait_for(lambda: ask(server, "SAVE"), "the end of the full sync")
        assert await pin(cache, {"key": TWO}) == [True]
    previous_id = read_info(master)["master_replid"]
    master.kill()
    replica.kill()
    await asyncio.to_thread(server.start)
    await wait_for(lambda: ask(server, "PING"), "the snapshot")

    async with servers.open(server) as cache:
        assert read_info(server)["master_replid2"] in (previous_id, "0" * 40)  # zeros before Redis 7.0
        assert await read_inheritance(cache) == ({"key": ONE}, False)


LOSSES = {
    "nothing": lambda index, slot: ["PING"],
    "FLUSHALL": lambda index, slot: ["FLUSHALL"],
    "the index": lambda index, slot: ["DEL", index],
    "the entry": lambda index, slot: ["DEL", slot],
}


@pytest.mark.parametrize("loss", LOSSES)
@pytest.mark.parametrize("moment", ["before", "after"])
async def test_no_loss_is_taken_for_complete(servers, loss, moment):
    """An `allkeys-*` policy evicts a key before or after the promotion."""
    master, replica = await servers.start_replicated(1)
    async with servers.open_settled(master) as cache:
        previous = await cache._monitor.master()
    command = LOSSES[loss](previous.index, f"{previous.prefix}key")
    promote(replica, master)
    if moment == "before":
        ask(replica, *command)

    async with servers.open(replica) as cache:
        if moment == "after":
            ask(replica, *command)
        for _ in range(2):  # another node must come to the same result
            _, is_complete = await read_inheritance(cache)
            assert is_complete == (loss == "nothing")


@pytest.mark.parametrize(
    ("doubt", "reason"),
    [("a process without WAIT", "may not use WAIT"), ("an open gap", "had a gap"), ("a long absence", "for minutes")],
)
async def test_a_promoted_replica_does_not_vouch_in_doubt(servers, caplog, doubt, reason):
    """The log says why."""
    master, replica = await servers.start_replicated(1)
    async with servers.open_settled(master) as cache:
        if doubt == "a process without WAIT":
            ask(master, "DEL", CANARY)
            await check(cache)
        elif doubt == "an open gap":
            ask(master, "ZREMRANGEBYRANK", (await cache._monitor.master()).index, "0", "0")
            assert (await read_page(cache)).gap
        assert await pin(cache, {"key": TWO}) == [True]
    promote(replica, master)
    if doubt == "a long absence":
        ask(replica, "HINCRBY", "kvcore.replicas", "seen", "-300")

    async with servers.open(replica) as cache:
        assert await read_inheritance(cache) == ({"key": TWO}, False)
    assert reason in caplog.text


async def test_three_failovers_in_a_row_hand_over_all_pins(servers):
    """No gap is closed in between. The last master has served full syncs as the first one."""
    first, second, third = order = await servers.start_replicated(2)
    async with servers.open_settled(first):
        expected = {"key": ONE}

    for number, (former, promoted, other) in enumerate([order, (second, third, first), (third, first, second)], 2):
        await wait_until_level(former, promoted, other)
        ask(former, "REPLICAOF", "127.0.0.1", "1")
        ask(promoted, "REPLICAOF", "NO", "ONE")
        await follow(other, promoted)
        await follow(former, promoted)

        async with servers.open(promoted, through_sentinel=True) as cache:
            await cache.clear()
            assert await read_inheritance(cache) == (expected, True)
            writes = dict.fromkeys(["key", f"key {number}"], Entry(version(number), b""))
            assert await is_replicated(cache, writes)
            expected |= writes


@pytest.mark.parametrize(
    ("identity", "expected"),
    [
        pytest.param(StoreIdentity("a" * 12, 0, 2), ({"key": ONE}, True), id="a promoted standby"),
        pytest.param(StoreIdentity("a" * 12, 1, 1), ({}, False), id="an accepted restore"),
    ],
)
async def test_a_new_identity_of_the_store(servers, identity, expected):
    """A Redis without replicas is enough, because it loses nothing."""
    server = servers.start()
    async with AsyncExitStack() as stack:
        for each in (StoreIdentity("a" * 12, 0, 1), identity):
            (tracker := IdentityTracker()).observe(each)
            cache = await stack.enter_async_context(servers.open(server, tracker))
            if each is not identity:
                await close_gap(cache)
                await pin(cache, {"key": ONE})
        assert await read_inheritance(cache) == expected


async def test_nothing_stays_of_an_ancestor(servers):
    """Refreshes cost no further call once its pins have ended. When the gap is closed, its last keys go."""
    master, replica = await servers.start_replicated(1)
    async with servers.open_settled(master) as cache:
        await pin(cache, {f"{number}": ONE for number in range(1500)})
    promote(replica, master)

    async with servers.open(replica) as cache:
        current = await cache._monitor.master()
        await cache.refresh([RefreshRequest("key", ONE.version, None, 1)])
        assert current.ancestors

        await close_gap(cache)
        await wait_for(lambda: ask(replica, "KEYS", "kvcore:*") == [current.index], "the end of the ancestor")
        assert ask(replica, "ZRANGE", current.index, "0", "-1") == ["\0"]
        await check(cache)
        assert not current.ancestors


def test_a_merged_page_ends_where_the_first_ancestor_has_more():
    """Otherwise the next page would skip "c". Of two pins of a key, the newer one counts."""
    pages = [CachePage({"a": TWO, "b": ONE}, more=True), CachePage({"a": ONE, "b": TWO, "d": ONE})]
    assert merge_pages(pages, "") == CachePage({"a": TWO, "b": TWO}, more=True)


@pytest.mark.parametrize(
    ("marks", "expected"),
    [
        ([], ["unmarked"]),
        (["\0"], ["closed", ""]),
        (["\0abc123"], ["lost", "abc123"]),
        (["\0inherited if 2 index"], ["unproven", "inherited if 2 index", 2]),
        (["\0inherited all index"], ["complete", "inherited all index"]),
    ],
)
def test_the_marks_keep_their_spelling(server, marks, expected):
    """Processes of two releases read and write them during an upgrade."""
    ask(server, "DEL", "index")
    for member in ("\1ancestor", "slot", *marks):
        ask(server, "ZADD", "index", "0", member)

    functions = master_module.Script("gap").text
    assert ask(server, "EVAL", functions + "return {read_gap(KEYS[1])}", "1", "index") == expected
    if expected[0] in ("unproven", "complete"):
        script = functions + "return name_inherited_gap('index', ARGV[1])"
        assert ask(server, "EVAL", script, "0", *map(str, expected[2:])) == expected[1]
