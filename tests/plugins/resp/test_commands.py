"""What the comparison with Redis cannot show: keys, tokens, limits, faults and metrics."""

import asyncio
import itertools
import re
import socket
import time
import tracemalloc
from collections import Counter
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import httpx
import pytest

from deploy.servers.process import wait_until
from kvcore.http.server.gateway import NodeGateway
from kvcore.node.auth.tokens import TokenAuthenticator
from kvcore.node.auth.usage import TokenUsage
from kvcore.plugin import (
    Entry,
    ProposedWrite,
    RefusedByPluginError,
    hookimpl,
    version_at,
    version_ms,
    version_stamp,
)
from kvcore_resp.commands import COMMANDS
from kvcore_resp.scripts import build_commands
from tests.api.calls import metric
from tests.plugins.resp.test_scripts import SCRIPT_COMMANDS
from tests.plugins.resp.wire import MEGABYTE, Connect, Wire, Words, on_fake_store, pack, with_settings
from tests.support.fakes import FakeStore

# --- keys and values --------------------------------------------------------------------------------------------------


@with_settings(plugins={"resp": {"prefix": "apps/"}})
def test_a_key_is_an_ordinary_key(redis: Wire, http: httpx.Client) -> None:
    """JSON gets its media type, so both protocols can use one counter."""
    redis.pipeline(("SELECT", 300), ("MSET", "count", 41, "text", "007"))

    assert http.get("/kv/apps/300/text").headers["content-type"] == "application/octet-stream"
    http.patch("/kv", json={"data": {"key": "apps/300/count", "increment": 1}}).raise_for_status()
    assert redis("INCR", "count") == 43


def test_what_cannot_be_stored_gets_the_reason(redis: Wire) -> None:
    """The connection stays usable, and no other key of the command is written."""
    assert "UTF-8" in redis("MSET", "a", 1, b"\xff", 1)
    assert "NUL" in redis("GET", "a\0")
    assert "at most 65536" in redis("SET", "a" * 70_000, 1)
    assert "limits.max_value_bytes" in redis("MSET", "a", 1, "b", 2 * MEGABYTE)
    assert "give it no expiry" in redis("SET", "a", 1, "EX", 10**11)
    assert redis("DBSIZE") == 0


def test_flushdb_deletes_only_its_database_and_keeps_no_undo(redis: Wire, http: httpx.Client) -> None:
    """Database 10 begins with the same digit."""
    redis.pipeline(("SELECT", 10), ("SET", "a", 1), ("SELECT", 1), ("MSET", *range(2400)))
    assert redis("DBSIZE") == 1200

    assert redis("FLUSHDB") == "+OK"
    assert [item["key"] for item in http.get("/keys").json()["data"]] == ["redis/10/a"]
    assert http.get("/deletions").json()["data"] == []


@pytest.mark.parametrize(
    ("value", "amount", "total"),
    [
        ("0.1", "0.2", "0.3"),
        ("0", "250.10", "250.1"),
        ("1.5", "-1.5", "0"),
        ("0", "-1e-18", "0"),
        ("1e20", "1e-17", "100000000000000000000.00000000000000001"),
        ("0.024390243902439025", "0", "0.02439024390243902"),
        ("0e999999999", "5e2", "500"),
        ("9e307", "0", "9" + "0" * 307),
    ],
)
def test_floats_are_added_in_decimal(redis: Wire, http: httpx.Client, value: str, amount: str, total: str) -> None:
    """The result is a JSON number, with at most 17 digits after the point."""
    assert redis.pipeline(("SET", "a", value), ("INCRBYFLOAT", "a", amount)) == ["+OK", total.encode()]
    assert http.get("/kv/redis/0/a").headers["content-type"] == "application/json"
    assert redis("INCRBYFLOAT", "a", "1e309").startswith("-REFUSED")


@pytest.mark.parametrize("way", ["pipeline", "transaction", "script"])
def test_many_ranges_of_a_large_value_take_little_memory(redis: Wire, way: str) -> None:
    """As copies, the ranges would take a gigabyte. The pipeline reads its replies one by one."""
    redis.pipeline(("SET", "big", MEGABYTE), ("GET", "big"))
    ranges: list[Words] = [("GETRANGE", "big", start, -1) for start in range(1, 1001)]
    script = "local t = {} for i = 1, 1000 do t[i] = redis.call('GETRANGE', KEYS[1], i, -1) end"

    tracemalloc.start()
    try:
        if way == "pipeline":
            redis.socket.sendall(b"".join(pack(*words) for words in ranges[:200]))
            assert [len(redis.read()) for _ in range(200)] == [len(MEGABYTE) - start for start in range(1, 201)]
        elif way == "transaction":
            assert redis.pipeline(("MULTI",), ("INCR", "n"), *ranges, ("EXEC",))[-1].startswith("-REFUSED a reply")
        else:
            assert redis("EVAL", script, 1, "big").startswith("-REFUSED a script")
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert peak_bytes < 30 * len(MEGABYTE)
    assert redis("EXISTS", "n") == 0


def test_an_expiry_has_milliseconds(redis: Wire) -> None:
    """All commands of a transaction see the same time."""
    replies = redis.pipeline(
        ("MULTI",), ("SET", "a", 1, "PX", 1500), ("TTL", "a"), ("PEXPIRE", "a", 7), ("PTTL", "a"), ("EXEC",)
    )
    assert replies[-1] == ["+OK", 2, 1, 7]
    wait_until(lambda: redis("EXISTS", "a") == 0, timeout_s=10, what="the key has expired")


@with_settings(history={"prefixes": ["redis/"]})
def test_the_history_has_each_write_of_a_pipeline(redis: Wire, http: httpx.Client) -> None:
    """A command that changes nothing adds no version."""
    redis.pipeline(("SET", "a", 1), ("INCR", "a"), ("SETNX", "a", 5), ("INCR", "a"))
    assert len(http.get("/history", params={"key": "redis/0/a"}).json()["data"]) == 3


def test_a_cursor_belongs_to_its_token_and_database(connect: Connect, redis: Wire, http: httpx.Client) -> None:
    """It works on another connection, and expires."""
    redis("MSET", "a", 1, "b", 1, "c", 1)
    reader = connect("reader")
    cursor, names = reader("SCAN", 0, "COUNT", 2)
    assert names == [b"a", b"b"]
    assert 0 < int(cursor) < 2**53

    assert connect("reader")("SCAN", cursor) == [b"0", [b"c"]]
    assert redis("SCAN", cursor).startswith("-REFUSED invalid cursor")
    assert reader.pipeline(("SELECT", 1), ("SCAN", cursor))[1].startswith("-REFUSED invalid cursor")
    (position,) = http.get("/keys", params={"prefix": "kvcore/"}).json()["data"]
    assert position["expires_at"]


@with_settings(store={"backend": "fake"}, history={"prefixes": [""]})
def test_a_cursor_is_not_the_data_of_the_user(redis: Wire, http: httpx.Client) -> None:
    """It keeps no history, and passes a check that refuses all keys outside of `redis/`."""
    redis("MSET", "a", 1, "b", 1)
    assert http.put("/kv/kvcore/a", content=b"1").status_code == 422
    assert redis("SCAN", 0, "COUNT", 1)[1] == [b"a"]

    (cursor,) = http.get("/keys", params={"prefix": "kvcore/"}).json()["data"]
    assert not http.get("/history", params={"key": cursor["key"]}).json()["enabled"]
    assert http.get("/history", params={"key": "redis/0/a"}).json()["enabled"]


# --- guarantees -------------------------------------------------------------------------------------------------------


@with_settings(limits={"batch_operations": 3})
def test_too_many_keys_run_in_parts_or_are_refused(redis: Wire) -> None:
    """Only the commands that must be atomic are refused."""
    assert "limits.batch_operations" in redis("MSETNX", *range(8))
    assert "limits.batch_operations" in redis.pipeline(("MULTI",), ("MSET", *range(8)), ("EXEC",))[1]
    assert redis("DBSIZE") == 0

    assert redis("MSET", *range(8)) == "+OK"
    assert redis("MGET", 0, 2, 4, 6) == [b"1", b"3", b"5", b"7"]
    assert redis.pipeline(*(("INCR", key) for key in (0, 2, 4, 6))) == [2, 4, 6, 8]
    assert redis("DEL", *range(8), 0) == 4


def test_multi_refuses_listings_and_what_cannot_be_stored(redis: Wire) -> None:
    """The whole transaction is then discarded."""
    for words in (
        ("KEYS", "*"),
        ("SCAN", 0),
        ("DBSIZE",),
        ("FLUSHDB",),
        ("SELECT", 1),
        ("SET", "b", 2 * MEGABYTE),
        ("SET", "b", 1, "NX", "EX", 2**32),
        ("EXPIRE", "a", 2**32),
        ("GETEX", "a", "EX", 2**32),
    ):
        assert redis.pipeline(("MULTI",), ("INCR", "a"), words, ("EXEC",))[-1].startswith("-EXECABORT")
    assert redis("EXISTS", "a") == 0


@on_fake_store
def test_a_write_that_a_plugin_refuses_fails_alone(redis: Wire) -> None:
    """The refused command writes none of its keys."""
    *_, (first, refused, last) = redis.pipeline(
        ("MULTI",), ("INCR", "a"), ("MSET", "a", 9, "b", "bad"), ("INCR", "a"), ("EXEC",)
    )
    assert first == 1
    assert "bad value" in refused
    assert last == 2


@with_settings(store={"backend": "fake"}, limits={"batch_operations": 1})
def test_an_error_in_a_later_part_admits_the_earlier_parts(redis: Wire) -> None:
    """The error must not say that nothing was changed."""
    assert redis("MSET", "a", 1, "b", "bad").endswith("the write may have been applied")


@on_fake_store
def test_increments_of_a_hot_key_share_their_commits(connect: Connect, store: FakeStore) -> None:
    """Each increment gets its own number, and none is retried."""
    clients = [connect("root") for _ in range(10)]
    calls_before = store.faults.calls["transact"]
    for client in clients:
        client.socket.sendall(pack("INCR", "a") * 50)

    assert sorted(client.read() for client in clients for _ in range(50)) == list(range(1, 501))
    assert store.faults.calls["transact"] - calls_before <= 10


@on_fake_store
def test_a_watched_key_is_not_read_from_a_stale_cache(redis: Wire, store: FakeStore) -> None:
    """Otherwise `EXEC` would overwrite a value that the client has never seen."""
    redis("SET", "a", 1)
    redis("GET", "a")
    store.entries["redis/0/a"] = Entry(version_at(version_ms(store.entries["redis/0/a"].version) + 1), b"2")

    assert redis("GET", "a") == b"1"
    assert redis.pipeline(("WATCH", "a"), ("GET", "a"))[1] == b"2"


@on_fake_store
def test_a_late_write_cannot_replace_a_newer_set(redis: Wire, store: FakeStore) -> None:
    """A plain write gets a new timestamp in a transaction. Only a write that has read its key follows that read."""
    redis("SET", "a", 1)
    for words, is_blind in (
        (("SET", "a", 2), True),
        (("MSET", "a", 3), True),
        (("INCR", "a"), False),
        (("DEL", "a", "b"), True),
    ):
        redis.pipeline(("EXPIRE", "a", 99), words, ("GET", "a"))
        version = store.entries["redis/0/a"].version
        assert (version == version_stamp(version)) == is_blind
    tombstone = store.entries["redis/0/b"]  # of a missing key
    assert tombstone.value is None
    assert tombstone.version > version
    assert version_ms(tombstone.version) >= version_ms(version)  # so that the purge keeps it as long as any other


@on_fake_store
@pytest.mark.parametrize(("horizon_ms", "reply"), [(-60_000, []), (0, "*-1")])
def test_a_purge_hides_no_change_from_watch(redis: Wire, store: FakeStore, horizon_ms: int, reply: object) -> None:
    """The tombstone that the store has purged was older than the `WATCH`, or it may have been newer."""
    redis.pipeline(("SET", "a", 1), ("DEL", "a"), ("WATCH", "a"))
    del store.entries["redis/0/a"]
    store.purge_horizon = version_at(time.time_ns() // 1_000_000 + horizon_ms)
    assert redis.pipeline(("MULTI",), ("EXEC",))[-1] == reply


@on_fake_store
def test_a_purge_before_watch_is_no_change(redis: Wire, store: FakeStore) -> None:
    """After a clock was set back, the purge horizon is in the future. A client would retry until then."""
    store.purge_horizon = version_at(time.time_ns() // 1_000_000 + 3_600_000)
    assert redis.pipeline(("WATCH", "a"), ("MULTI",), ("EXEC",))[-1] == []


def test_exec_fails_after_a_foreign_write_or_a_failed_watch(redis: Wire, http: httpx.Client) -> None:
    """A client that sends everything at once cannot react to the error of `WATCH`."""
    transaction = [("MULTI",), ("SET", "a", 1), ("EXEC",)]
    redis("WATCH", "a")
    http.put("/kv/redis/0/a", content=b"x").raise_for_status()

    assert redis.pipeline(*transaction)[-1] == "*-1"
    assert redis.pipeline(("WATCH", "a", b"\xff"), *transaction)[-1] == "*-1"
    assert redis.pipeline(*transaction)[-1] == ["+OK"]


# --- tokens -----------------------------------------------------------------------------------------------------------

READS = (
    "GET a,MGET shop:1 a,STRLEN a,GETRANGE a 0 1,SUBSTR a 0 1,EXISTS a,TOUCH a,TYPE a,TTL a,PTTL a,EXPIRETIME a,"
    "PEXPIRETIME a,KEYS *,KEYS sho?:*,SCAN 0,DBSIZE,WATCH a"
)
WRITES = (
    "SET a 1,SET a 1 NX,SETNX a 1,SETEX a 9 1,PSETEX a 9 1,MSET shop:1 1 a 1,MSETNX a 1,DEL shop:1 a,UNLINK a,DELEX a,"
    "EXPIRE a 9,PEXPIRE a 9,EXPIREAT a 9,PEXPIREAT a 9,PERSIST a,MSETEX 2 shop:1 1 a 1 NX,FLUSHDB"
)
REVEALING_WRITES = (
    "SET a 1 GET,SET a 1 IFEQ 1,GETSET a 1,GETDEL a,GETEX a,INCR a,DECR a,INCRBY a 1,DECRBY a 1,DELEX a IFEQ 1,"
    "RENAME a shop:1,RENAME shop:1 a,RENAMENX a shop:1,RENAMENX shop:1 a,INCRBYFLOAT a 1,INCREX a"
)


def test_each_command_is_in_the_guide_and_in_a_test_of_grants() -> None:
    """The guide's table has exactly the commands of the port, and the lists of grants have those that use keys."""
    commands = {name.decode().upper(): command for name, command in (COMMANDS | build_commands()).items()}

    guide = (Path(__file__).parents[3] / "docs/use/redis-clients.md").read_text(encoding="utf-8")
    table = guide.partition("| for | commands |")[2].partition("\n\n")[0]
    table_without_options = re.sub(r"\(.*?\)", "", table)
    assert set(re.findall(r"`(\w+)`", table_without_options)) == set(commands)

    tested = {line.split()[0] for lines in (READS, WRITES, REVEALING_WRITES) for line in lines.split(",")}
    tested |= {words[0] for words in SCRIPT_COMMANDS}
    using_keys = {name for name, command in commands.items() if command.kind is not None}
    assert tested == using_keys - {"EXEC"}  # `EXEC` needs the grants of the commands that it runs


def test_each_command_needs_its_grant(connect: Connect) -> None:
    """A transaction is no way around the grant."""
    clients = {token: connect(token) for token in ("root", "reader", "writer", "shop", "")}
    for lines, allowed in ((READS, {"root", "reader"}), (WRITES, {"root", "writer"}), (REVEALING_WRITES, {"root"})):
        for line in lines.split(","):
            words = tuple(line.split())
            replies = {token: str(client(*words)) for token, client in clients.items()}
            assert replies.pop("").startswith("-NOAUTH"), line
            assert {token for token, reply in replies.items() if not reply.startswith("-NOPERM")} == allowed, line
            assert clients["shop"].pipeline(("MULTI",), words, ("EXEC",))[1].startswith("-"), line

    assert clients["shop"].pipeline(("SET", "shop:1", 1), ("KEYS", "shop:*")) == ["+OK", [b"shop:1"]]


@pytest.mark.parametrize("command", [("EXPIRE", "a", 60), ("PERSIST", "a")], ids=str)
class TestRefusedExpiry:
    """A check of writes gets the stored value, and may quote it."""

    @pytest.fixture
    def kvcore_plugins(self) -> dict[str, object]:
        """Add a check that refuses all but the first write."""
        numbers = itertools.count()

        def check(write: ProposedWrite) -> None:
            if next(numbers):
                raise RefusedByPluginError(repr(write.value))

        return {"quoting": SimpleNamespace(kvcore_check_write=hookimpl(lambda: check))}

    def test_only_a_reader_gets_the_reason(self, connect: Connect, command: Words) -> None:
        """That holds in a transaction too."""
        root, writer = connect("root"), connect("writer")
        assert root("SET", "a", "alice", "EX", 600) == "+OK"
        assert "alice" in root(*command)

        *_, (in_transaction,) = writer.pipeline(("MULTI",), command, ("EXEC",))
        for reply in (writer(*command), in_transaction):
            assert reply.startswith("-REFUSED")
            assert "alice" not in reply


def test_the_password_is_a_token(connect: Connect) -> None:
    """A long command may follow the token without waiting for the reply."""
    client = connect()
    assert client("HELLO", 3).startswith("-NOAUTH")
    assert client("HELLO", 4).startswith("-NOPROTO")
    assert client("AUTH", b"\xff").startswith("-WRONGPASS")
    assert client("HELLO", 3, "AUTH", "default", "wrong").startswith("-WRONGPASS")

    hello, stored = client.pipeline(("HELLO", 3, "AUTH", "any", "root", "SETNAME", "n"), ("SET", "a", MEGABYTE))
    assert hello[b"proto"] == 3
    assert stored == "+OK"
    assert client.pipeline(("AUTH", "reader"), ("DEL", "a"))[1].startswith("-NOPERM")


def create_token(http: httpx.Client, **fields: Any) -> str:
    """Store the token `app`, and return it."""
    created = http.post("/admin/tokens", json={"name": "app", "scopes": ["read", "write"], **fields})
    return str(created.raise_for_status().json()["data"]["token"])


def test_a_revoked_token_fails_on_its_open_connection(connect: Connect, redis: Wire, http: httpx.Client) -> None:
    """A transaction that was queued before is not run."""
    client = connect(create_token(http))
    client.pipeline(("MULTI",), ("SET", "a", 1))

    http.delete("/admin/tokens", params={"name": "app"}).raise_for_status()
    assert client("EXEC").startswith("-NOAUTH")
    assert client.read() == ""
    assert redis("EXISTS", "a") == 0


@with_settings(store={"backend": "fake", "deadline_s": 7}, limits={"read_deadline_s": 30, "write_deadline_s": 30})
@pytest.mark.parametrize("ending", ["revoked", "expired"])
def test_the_end_of_a_token_frees_all_that_it_holds(
    connect: Connect, redis: Wire, http: httpx.Client, store: FakeStore, ending: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its connections are silent, leave replies unread, or wait for a listing."""
    redis("SET", "big", MEGABYTE)
    expires_at = datetime.now(UTC) + timedelta(hours=1)
    token = create_token(http, expires_at=expires_at.isoformat())
    idle, queueing, uploading, not_reading, listing = (connect(token) for _ in range(5))

    scans = []

    async def hang(*arguments: object) -> None:
        scans.append(arguments)
        await asyncio.Event().wait()

    monkeypatch.setattr(store, "scan", hang)
    queueing.pipeline(("MULTI",), ("ECHO", bytes(30_000)))
    uploading.socket.sendall(pack("SET", "a", MEGABYTE)[:-9])
    not_reading.socket.sendall(pack("GET", "big") * 100)
    listing.socket.sendall(pack("KEYS", "*") + pack("ECHO", bytes(30_000)))
    wait_until(lambda: bool(scans), timeout_s=10, what="the listing runs")

    if ending == "revoked":
        http.delete("/admin/tokens", params={"name": "app"}).raise_for_status()
    else:  # the property hides the clock of the authenticator that the node already has
        monkeypatch.setattr(TokenAuthenticator, "_clock", property(lambda _: expires_at.timestamp), raising=False)
    assert idle.read() == "-NOAUTH the token has expired or was revoked"
    wait_until(lambda: metric(http, "kvcore_http_buffered_bytes") == 0, timeout_s=2, what="all memory is free")
    assert metric(http, "kvcore_resp_connections") == 1


def test_every_command_counts_in_the_traffic_of_its_token(connect: Connect, monkeypatch: pytest.MonkeyPatch) -> None:
    """So a flood has a name, even if it consists of commands that are no requests."""
    counts: Counter[str] = Counter()
    monkeypatch.setattr(TokenUsage, "count_requests", lambda _, name, count: counts.update({name: count}))

    client = connect("writer")
    client.pipeline(("MULTI",), ("SET", "a", 1), ("DISCARD",), ("PING",), ("SET", "a", 1), ("NOSUCH",), ("QUIT",))
    assert client.read() == ""
    assert counts == {"writer": 7}


@with_settings(limits={"token_rate_per_s": 0.001, "token_burst": 3})
def test_a_token_has_one_rate_limit_for_both_protocols(redis: Wire, http: httpx.Client) -> None:
    """A transaction is one request, and is refused as a whole."""
    transaction: list[Words] = [("SELECT", 1), ("MULTI",), ("INCR", "a"), ("INCR", "a"), ("EXEC",)]
    http.get("/kv/a")
    assert redis.pipeline(*transaction)[-1] == [1, 2]

    allowed, refused = redis.pipeline(("GET", "a"), ("GET", "a"))
    assert allowed == b"2"
    assert refused == "-TRYAGAIN this token sends too many requests; nothing was changed"
    assert redis("GET", "a") == refused
    assert redis.pipeline(*transaction) == ["+OK", "+OK", "+QUEUED", "+QUEUED", refused]
    assert metric(http, 'kvcore_http_limited_total{limit="token-rate"}') == 3
    assert redis.pipeline(("ECHO", MEGABYTE), ("HSET",)) == [refused, refused]


@pytest.mark.parametrize(
    ("tables", "error"),
    [
        ({"limits": {"address_rate_per_s": 0.001}}, "-TRYAGAIN"),
        ({"limits": {"address_rate_per_s": 0.001}, "http": {"trusted_proxies": ["127.0.0.1"]}}, "-WRONGPASS"),
    ],
)
def test_the_limit_of_an_address_covers_guesses(connect: Connect, error: str) -> None:
    """The clients of a proxy do not share one limit."""
    assert connect().pipeline(("AUTH", "a"), ("AUTH", "b"))[1].startswith(error)


# --- limits -----------------------------------------------------------------------------------------------------------


def test_malformed_input_gets_an_error_and_a_close(connect: Connect, redis: Wire) -> None:
    """Earlier commands get their replies, and later commands do not run."""
    for data, error in (
        (b"POST / HTTP/1.1\r\nHost: a\r\n\r\n", "-REFUSED this port"),
        (b"SET a 1\r\n", "-REFUSED this port"),
        (b"\n" * 9, "-REFUSED this port"),
        (b"*1\r\n$99999999\r\n", "-REFUSED the command is longer"),
        (b"*1\r\n:1\r\n", "-ERR Protocol error"),
    ):
        client = connect("root")
        client.socket.sendall(b"PING\r\n" + data + pack("SET", "a", 1))
        assert client.read() == "+PONG"
        assert client.read().startswith(error)
        assert client.read() == ""
    assert redis("DBSIZE") == 0


def test_a_client_without_a_token_can_send_little(connect: Connect) -> None:
    """Both the size and the number of its commands are limited."""
    assert "before AUTH" in connect()("AUTH", bytes(20_000))
    assert connect().pipeline(*[("AUTH", "guess")] * 100)[-1] == ""


def test_guesses_are_counted_and_limited_even_with_a_token(redis: Wire, http: httpx.Client) -> None:
    """A valid token between the guesses does not help."""
    assert redis.pipeline(*[("AUTH", "guess"), ("AUTH", "root")] * 100)[-1] == ""
    assert metric(http, 'kvcore_http_request_duration_seconds_count{operation="none",status="401"}') == 64


@pytest.mark.slow
@with_settings(limits={"buffered_bytes": 32 << 20, "read_deadline_s": 1.0, "write_deadline_s": 5.0})
def test_a_transaction_gets_the_memory_for_its_reply_before_it_commits(connect: Connect, redis: Wire) -> None:
    """So each stored increment is acknowledged."""
    redis("SET", "big", MEGABYTE)
    clients = [connect("root") for _ in range(12)]
    for client in clients:
        client.pipeline(("MULTI",), ("INCR", "n"), ("MGET", *["big"] * 8))
    for client in clients:
        client.socket.sendall(pack("EXEC"))
    for client in clients:
        client.socket.recv(1, socket.MSG_PEEK)

    replies = [client.read() for client in clients]
    stored = [reply for reply in replies if isinstance(reply, list) and reply[1] == [MEGABYTE] * 8]
    assert len(stored) == int(redis("GET", "n"))


@pytest.mark.parametrize("count", [1, 3])
def test_batches_beyond_the_size_of_a_round_get_their_replies(
    connect: Connect, redis: Wire, count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One reply fills a round here, so the round postpones the other connections."""
    monkeypatch.setattr("kvcore_resp.rounds._MAX_ROUND_REPLY_BYTES", 0)
    assert redis.pipeline(("SET", "big", MEGABYTE), ("PING",), ("GET", "big")) == ["+OK", "+PONG", MEGABYTE]

    clients = [connect("root") for _ in range(12)]
    for client in clients:
        client.socket.sendall(pack("GET", "big") * count)

    replies = [client.read() for client in clients for _ in range(count)]
    assert replies.count(MEGABYTE) == len(replies)


@with_settings(limits={"connections": 3})
def test_silent_connections_do_not_lock_clients_out(connect: Connect, redis: Wire) -> None:
    """They are evicted before any connection with a token."""
    silent = [connect() for _ in range(5)]
    assert connect("root")("PING") == "+PONG"
    assert redis("PING") == "+PONG"
    assert silent[0].read() == "-ERR max number of clients reached"


@with_settings(limits={"page_bytes": 70_000, "max_value_bytes": 70_000})
def test_the_limit_of_a_reply_is_not_a_limit_of_a_pipeline(redis: Wire) -> None:
    """Commands that need no values work on any amount of data."""
    value = bytes(60_000)
    redis("MSET", "a", value, "b", value, "c" * 40_000, 1, "d" * 40_000, 1)

    assert "limits.page_bytes" in redis("MGET", "a", "b")
    assert "limits.page_bytes" in redis("MGET", "a", "a")
    assert "limits.page_bytes" in redis.pipeline(("MULTI",), ("MGET", "a", "a"), ("DEL", "a"), ("EXEC",))[-1]
    assert "use SCAN" in redis("KEYS", "*")

    assert redis.pipeline(("GET", "a"), ("GET", "b"), ("INCR", "n"), ("GET", "a"), ("GET", "b")).count(value) == 4
    assert redis("GET", "n") == b"1"
    assert redis("EXISTS", "a", "b", *range(1000)) == 2
    assert redis("DEL", "a", "b") == 2


@pytest.mark.slow
def test_a_client_may_send_a_long_pipeline_before_it_reads(redis: Wire, http: httpx.Client) -> None:
    """The commands and the replies are both larger than the buffers of the kernel."""
    key = "k" * 500
    redis("SET", key, bytes(1000))
    assert redis.pipeline(*[("GET", key)] * 40_000).count(bytes(1000)) == 40_000
    wait_until(lambda: metric(http, "kvcore_http_buffered_bytes") == 0, timeout_s=10, what="all memory is free")


@with_settings(http={"head_timeout_s": 1, "body_timeout_s": 1, "send_timeout_s": 1})
def test_slow_clients_are_closed_but_idle_clients_are_not(connect: Connect, redis: Wire, http: httpx.Client) -> None:
    """Their memory becomes free."""
    redis("SET", "a", MEGABYTE)
    connect()
    connect("root").pipeline(("MULTI",), ("SET", "a", MEGABYTE))
    connect("root").socket.sendall(pack("SET", "a", MEGABYTE)[:-9])
    connect("root").socket.sendall(pack("GET", "a") * 100)

    wait_until(lambda: metric(http, "kvcore_resp_connections") == 1, timeout_s=20, what="the slow clients are gone")
    assert metric(http, "kvcore_http_buffered_bytes") == 0
    assert redis("PING") == "+PONG"


@pytest.mark.parametrize("name", ["WATCH", "MGET", "DEL"])
@pytest.mark.parametrize("count", [1, 20])
def test_keys_count_with_the_memory_that_they_take(
    redis: Wire, name: str, count: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With one emoji, a key takes four bytes for each character."""
    used_bytes = []
    turn = NodeGateway.turn

    def record(gateway: NodeGateway, *arguments: Any) -> Any:
        used_bytes.append(gateway.new_claim().budget.used_bytes)
        return turn(gateway, *arguments)

    monkeypatch.setattr(NodeGateway, "turn", record)
    redis(name, *(f"\N{GRINNING FACE}{number}" + "a" * 30_000 for number in range(count)))
    assert used_bytes[0] > 5 * 30_000 * count


@with_settings(limits={"batch_bytes": 1 << 20, "max_value_bytes": 70_000})
def test_the_watched_keys_of_a_connection_have_a_limit(redis: Wire) -> None:
    """Otherwise one connection could hold more than the whole budget."""
    replies = [redis("WATCH", f"\N{GRINNING FACE}{number}" + "a" * 60_000) for number in range(5)]
    assert replies[:4] == ["+OK"] * 4
    assert "limits.batch_bytes" in replies[4]


# --- refusals ---------------------------------------------------------------------------------------------------------


@with_settings(store={"backend": "fake"}, limits={"batch_operations": 3})
def test_what_redis_would_not_refuse_is_refused_loudly(redis: Wire, caplog: pytest.LogCaptureFixture) -> None:
    """Phpredis hides errors that begin with ERR, and other libraries hide all errors. The log has no key or value."""
    refusals: list[tuple[Words, str, str]] = [
        (("HSET", "secret", 1, 1), "UNSUPPORTED unknown command", "(HSET)"),
        (("CLIENT", "LIST"), "UNSUPPORTED", "(CLIENT LIST)"),
        (("CONFIG", "SET", "secret", 1), "UNSUPPORTED", "(CONFIG SET)"),
        (("SET", "secret", 1, "IFNE", 2), "UNSUPPORTED", "(SET IFNE)"),
        (("DELEX", "secret", "IFDEQ", 2), "UNSUPPORTED", "(DELEX IFDEQ)"),
        (("GET", "secret\0"), "REFUSED", "no NUL"),
        (("GET", b"secret\xff"), "REFUSED", "UTF-8"),
        (("GET", "secret" * 20_000), "REFUSED", "the key has"),
        (("SET", "secret", 2 * MEGABYTE), "REFUSED", "limits.max_value_bytes"),
        (("SET", "secret", 1, "EX", 10**11), "REFUSED", "100 years"),
        (("SET", "secret", "bad"), "REFUSED", "refuses this write"),
        (("MSETNX", *range(8)), "REFUSED", "limits.batch_operations"),
        (("KEYS", "secret" * 200), "REFUSED", "a pattern may"),
        (("SCAN", 1), "REFUSED", "invalid cursor"),
        (("CLIENT", "SETNAME", "secret" * 200), "REFUSED", "name of a client"),
    ]
    for words, start, logged in refusals * 2:
        reply, _ = redis.pipeline(words, ("PING",))  # the node logs after its reply
        assert reply.startswith(f"-{start} "), words[:2]
        assert caplog.text.count(logged) == 1, words[:2]

    assert redis.pipeline(("MULTI",), ("DBSIZE",), ("EXEC",))[1].startswith("-UNSUPPORTED")
    assert "secret" not in caplog.text
    assert "bad" not in caplog.text


def test_what_clients_try_when_they_connect_is_not_logged(redis: Wire, caplog: pytest.LogCaptureFixture) -> None:
    """Neither is an error that Redis would give too."""
    replies = redis.pipeline(("CLIENT", "MAINT_NOTIFICATIONS", "ON"), ("COMMAND", "DOCS"), ("SET", "a", 1, "X"))
    assert [reply.split()[0] for reply in replies] == ["-ERR", "-UNSUPPORTED", "-ERR"]
    for probe in (("SENTINEL", "MASTERS"), ("CLUSTER", "NODES"), ("SUBSCRIBE", "__Booksleeve_MasterChanged")):
        assert redis(*probe).startswith("-UNSUPPORTED"), probe
    assert redis("MODULE", "LIST") == []
    assert "Redis client" not in caplog.text

    redis.pipeline(("SUBSCRIBE", "news"), ("PING",))  # the node logs an error just after it has replied
    assert "(SUBSCRIBE)" in caplog.text


# --- the server -------------------------------------------------------------------------------------------------------


def test_clients_can_ask_about_the_server(redis: Wire) -> None:
    """Nothing runs after `QUIT`."""
    assert b"server_name:kvcore\r\n" in redis("INFO")
    assert b"connected_clients:1\r\n" in redis("INFO")
    assert redis("INFO", "replication") == b"# Replication\r\nrole:master\r\n"
    assert redis("CLIENT", "SETINFO", "LIB-NAME", "x") == "+OK"
    assert redis("CONFIG", "GET", "save") == []
    assert redis("CONFIG", "GET", "databases") == [b"databases", b"16"]
    assert redis("COMMAND", "COUNT") == len(redis("COMMAND", "LIST"))
    assert redis.pipeline(("QUIT",), ("PING",)) == ["+OK", ""]


def test_a_client_that_has_closed_its_sending_side_gets_its_replies(redis: Wire) -> None:
    """Health checks with `nc` do that."""
    redis.socket.sendall(pack("EXISTS", "a"))
    redis.socket.shutdown(socket.SHUT_WR)
    assert redis.read() == 0
    assert redis.read() == ""


def test_commands_are_counted(connect: Connect, http: httpx.Client, caplog: pytest.LogCaptureFixture) -> None:
    """The log names an unknown command once, and never a word that could be a token."""
    client = connect("reader")
    for _ in ("miss", "hit"):
        client("GET", "a")
    client.pipeline(("GET", "a"), ("DEL", "a"), ("HSET", "x", 0), ("hset",), ("kvc_" + "x" * 43,))

    requests = "kvcore_http_request_duration_seconds_count"
    assert metric(http, requests + '{operation="getRawValue",status="200"}') == 3
    assert metric(http, requests + '{operation="deleteRawValue",status="403"}') == 1
    assert metric(http, 'kvcore_resp_commands_total{command="get"}') == 3
    assert metric(http, 'kvcore_resp_unknown_commands_total{command="hset"}') == 2
    assert caplog.text.count("HSET") == 1
    assert "kvc_" not in caplog.text.lower()


@pytest.mark.parametrize("start", ["", "a.", "redis.", "string."])
def test_long_words_stay_out_of_the_log_and_the_metrics(
    redis: Wire, http: httpx.Client, caplog: pytest.LogCaptureFixture, start: str
) -> None:
    """That holds wherever a word is: in the place of a command, a subcommand, an option or a key, or in a script."""
    word = start + "z" * 5000
    assert redis(word).startswith("-UNSUPPORTED unknown command")

    for name in set(redis("COMMAND", "LIST")) - {b"quit", b"multi"}:
        redis.pipeline((name, word), (name, "a", word), (name, "a", 1, word))
    for script in ("redis.call(ARGV[1])", "redis.call('GET', ARGV[1])", "error(ARGV[1])", "return redis[ARGV[1]]"):
        redis("EVAL", script, 0, word)

    assert "z" * 100 not in caplog.text.lower()
    assert "z" * 100 not in http.get("/metrics").text
