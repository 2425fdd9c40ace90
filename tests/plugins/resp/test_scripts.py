"""What the comparison with Redis cannot show about scripts: refusals, nodes, tokens and the sandbox."""

import gc
import hashlib
import random
import subprocess
import sys
import time
import tracemalloc
from types import SimpleNamespace
from typing import Any

import httpx
import pytest
from msgspec.structs import replace

from kvcore_resp.allowance import MAX_S
from kvcore_resp.commands import COMMANDS
from tests.api.calls import metric
from tests.plugins.resp.lua_programs import generate_script
from tests.plugins.resp.wire import MEGABYTE, Connect, Wire, Words, on_fake_store, pack, with_settings
from tests.support.fakes import FakeStore

INCREMENT = "return redis.call('INCR', KEYS[1])"
LOOP = "while true do end"
LARGE = "local s = 'x' for i = 1, 20 do s = s .. s end "
DIGITS = "local s, t = '0', {} for i = 1, 20 do s = s .. s end for i = 1, 1500 do t[i] = s end"
SPARSE = "local t = {" + ", ".join(f"[{2**power}] = 1" for power in range(31)) + "} "
STOPPED = {
    "redis.pcall('SET', 'other', 1)": "REFUSED a script may use only the keys",
    "redis.pcall('MGET', KEYS[1], 'other')": "REFUSED a script may use only the keys",
    "redis.pcall('HSET', KEYS[1], 1, 1)": "UNSUPPORTED unknown command 'HSET'",
    "redis.pcall('FLUSHDB')": "UNSUPPORTED kvcore does not allow",
    "redis.call('SELECT', 0) redis.pcall('SELECT', 1)": "UNSUPPORTED kvcore does not allow",
    "redis.pcall('SET', KEYS[1], 1, 'EX', 1e11)": "REFUSED an expiry",
    LARGE + "redis.pcall('SET', KEYS[1], s .. 'x')": "REFUSED the value has",
    "cjson.encode(1)": "UNSUPPORTED the scripts of kvcore do not have cjson",
    "('a'):rep(2)": "UNSUPPORTED the scripts of kvcore do not have string.rep",
    "string.format('%q', 1)": "UNSUPPORTED the scripts of kvcore do not have %q",
    "table.sort({})": "UNSUPPORTED the scripts of kvcore do not have table.sort",
    LOOP: "REFUSED a script, or all scripts",
    f"while true do pcall(function() {LOOP} end) end": "REFUSED a script, or all scripts",
    "local function f(...) return pcall(f), f(0, ...) end f()": "REFUSED a script has nested",
    **{
        f"{DIGITS} {name}(unpack(t))": "REFUSED a script, or all scripts"
        for name in ("math.max", "math.min", "string.char")
    },
    DIGITS + " local f = '%d' for i = 1, 10 do f = f .. f end f:format(unpack(t))": "REFUSED a script, or all scripts",
    "math.cosh(1)": "UNSUPPORTED the scripts of kvcore do not have math.cosh",
    "local s = '\\0' for i = 1, 20 do s = s .. s end while s <= s do end": "REFUSED a script, or all scripts",
    SPARSE + "table.insert(t, 1, 1) " + LOOP: "REFUSED a script",
    "local s = 'x' while true do s = s .. s end": "REFUSED a script may use 4194304 bytes",
    LARGE + "local t = {} for i = 1, 99 do t[i] = s end table.concat(t)": "REFUSED a script may use 4194304 bytes",
    LARGE + "redis.pcall('DEL', s, s, s, s, s)": "REFUSED a script may use 4194304 bytes",
    LARGE + "redis.call('SET', KEYS[1], s) s = KEYS[1] redis.pcall('MGET', s, s, s, s, s)": "REFUSED a script may use",
    LARGE + "for i = 1, 9 do redis.pcall('SET', KEYS[1], s) end": "REFUSED the calls and the reply",
}
TIME_ERRORS = ("REFUSED a script, or all scripts", "REFUSED a script")


def digest(source: str) -> str:
    """Return the name of a script."""
    return hashlib.sha1(source.encode(), usedforsecurity=False).hexdigest()


# --- transactions -----------------------------------------------------------------------------------------------------


def test_a_script_that_kvcore_stops_changes_nothing(
    redis: Wire, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`pcall` cannot hide that, the next script works, and the log names each kind once."""
    for body, error in STOPPED.items():
        # On a busy machine, the limit on time could come before the limit that the case is about.
        monkeypatch.setattr("kvcore_resp.storage.MAX_S", MAX_S if error in TIME_ERRORS else 10)
        script = f"redis.call('SET', KEYS[1], 1) pcall(function() {body} end) return 1"
        assert str(redis("EVAL", script, 1, "a")).startswith(f"-{error}"), body
        assert redis.pipeline(("DBSIZE",), ("EVAL", "return 1", 0)) == [0, 1], body

    for kind in ("only the keys", "(EVAL HSET)", "(EVAL CJSON)", "ms of CPU time", "bytes of memory"):
        assert caplog.text.count(kind) == 1, kind


def test_a_source_and_a_reply_have_limits(redis: Wire, monkeypatch: pytest.MonkeyPatch) -> None:
    """What Lua 5.4 or kvcore would silently take for something else is refused too."""
    monkeypatch.setattr("kvcore_resp.storage.MAX_S", 10)
    for script, error in {
        LARGE + "local t = {} for i = 1, 999 do t[i] = s end return t": "-REFUSED the calls and the reply",
        "local t = {} t[1] = t return t": "-REFUSED the reply of a script may have",
        "local t = {} for i = 1, 30 do t = {t, t} end return t": "-REFUSED",
        "return {map = {a = 1}}": "-UNSUPPORTED",
        "return 1" + " " * 17_000: "-REFUSED a script may have 16384 bytes",
        r"return '\x41'": "-UNSUPPORTED",
        r"return '\d'": "-UNSUPPORTED",
        r"return '\u{41}'": "-UNSUPPORTED",
    }.items():
        assert redis("EVAL", f"redis.call('SET', KEYS[1], 1) {script}", 1, "a").startswith(error), script

    assert redis("EVAL", "#!lua\nreturn 1", 0).startswith("-UNSUPPORTED")
    assert redis("EVAL", "return 1", 0, *[MEGABYTE] * 5).startswith("-REFUSED")
    assert redis("EVAL", "return 1", 1001, *range(1001)).startswith("-REFUSED")
    assert redis("DBSIZE") == 0


def test_a_script_can_move_a_value_of_the_largest_size(redis: Wire) -> None:
    """Laravel's `add` passes the value as an argument."""
    script = "redis.call('SET', KEYS[1], ARGV[1]) return redis.call('GET', KEYS[1])"
    assert redis.pipeline(*[("EVAL", script, 1, "a", bytes(1 << 20))] * 3) == [bytes(1 << 20)] * 3
    assert redis.pipeline(*[("EVAL", "return redis.call('GET', KEYS[1])", 1, "a")] * 9) == [bytes(1 << 20)] * 9


@pytest.mark.parametrize("stopped", [LOOP, "redis.call('HGET', KEYS[1], 1)"])
def test_a_stopped_script_fails_its_transaction_but_not_its_pipeline(redis: Wire, stopped: str) -> None:
    """A script's own error fails only that script, as in Redis."""
    commands: list[Words] = [("INCR", "a"), ("EVAL", stopped, 1, "a"), ("EVAL", INCREMENT, 1, "a"), ("INCR", "a")]
    first, refusal, *others = redis.pipeline(*commands)
    assert [first, *others] == [1, 2, 3]
    assert refusal.endswith("nothing was changed") or refusal.startswith("-UNSUPPORTED")
    assert redis.pipeline(("MULTI",), *commands, ("EXEC",))[-1] == refusal

    own_error = ("EVAL", "redis.call('INCR', KEYS[1]) error('mine')", 1, "a")
    error, count = redis.pipeline(("MULTI",), own_error, ("INCR", "a"), ("EXEC",))[-1]
    assert error.startswith("-ERR user_script:1: mine")
    assert count == 5


def test_the_scripts_of_a_transaction_share_their_time_but_those_of_a_pipeline_do_not(
    redis: Wire, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each script takes 10 ms, because `ECHO` moves the clock forward."""
    echoes: list[bytes] = []
    clock = SimpleNamespace(thread_time=lambda: time.thread_time() + len(echoes) / 100)
    monkeypatch.setattr("kvcore_resp.allowance.time", clock)
    monkeypatch.setitem(COMMANDS, b"echo", replace(COMMANDS[b"echo"], in_script=echoes.append))
    script = ("EVAL", "redis.call('ECHO', 1) " + INCREMENT, 1, "a")

    assert redis.pipeline(*[script] * 8) == list(range(1, 9))
    assert "CPU time" in redis.pipeline(("MULTI",), *[script] * 200, ("EXEC",))[-1]
    assert redis("GET", "a") == b"8"


@on_fake_store
def test_a_plugin_refuses_all_writes_of_a_script_or_none(redis: Wire) -> None:
    """The script's `pcall` cannot hide that either."""
    script = "redis.call('SET', KEYS[1], 1) redis.pcall('SET', KEYS[2], 'bad') return 1"
    assert redis("EVAL", script, 2, "a", "b").startswith("-REFUSED the plugin")
    assert redis("DBSIZE") == 0


@pytest.mark.parametrize("keys", [(0,), (1, "a")])
def test_endless_loops_leave_time_for_others(connect: Connect, redis: Wire, http: httpx.Client, keys: Words) -> None:
    """At their full limit, the first scripts of these pipelines alone would take two seconds."""
    clients = [connect("root") for _ in range(40)]
    for client in clients:
        client.socket.sendall(pack("EVAL", LOOP, *keys) * 20)

    assert clients[0].read().startswith("-REFUSED")

    for count in range(1, 3):
        started_at = time.process_time()  # the node runs in this process
        assert http.get("/health/live").status_code == 200
        assert redis("EVAL", INCREMENT, 1, "a") == count
        assert time.process_time() - started_at < 1


# --- the scripts of a node --------------------------------------------------------------------------------------------


@with_settings(store={"backend": "fake"}, history={"prefixes": [""]})
def test_a_node_reads_a_loaded_script_that_it_has_evicted(
    redis: Wire, http: httpx.Client, store: FakeStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`EVAL` stores nothing. A stored script expires, and counts only if it has the right digest."""
    monkeypatch.setattr("kvcore_resp.scripts._MAX_KEPT_SCRIPTS", 1)
    name = digest(INCREMENT)
    assert redis("SCRIPT", "LOAD", INCREMENT) == name.encode()

    evict = ("EVAL", "return 1", 0)
    assert redis.pipeline(evict, ("EVALSHA", digest("return 1"), 0), ("EVALSHA", name.upper(), 1, "a")) == [1, 1, 1]
    assert redis("EVALSHA", digest("return 1"), 0).startswith("-NOSCRIPT")
    assert redis.pipeline(evict, ("MULTI",), ("EVALSHA", name, 1, "a"), ("EXEC",))[-1] == [2]
    assert redis.pipeline(evict, ("SCRIPT", "EXISTS", name, "0" * 40, b"\xff"))[-1] == [1, 0, 0]

    (stored,) = http.get("/keys", params={"prefix": "kvcore/"}).json()["data"]
    assert stored["expires_at"]
    store.entries[stored["key"]] = replace(store.entries[stored["key"]], value=b"return 666")
    assert redis.pipeline(evict, ("EVALSHA", name, 1, "a"))[-1].startswith("-NOSCRIPT")


def test_a_script_may_select_its_own_database(redis: Wire) -> None:
    """A fork of redlock does that."""
    assert redis.pipeline(("SELECT", 3), ("EVAL", "return redis.call('SELECT', 3)", 0)) == ["+OK", "+OK"]


def test_a_transaction_can_use_a_script_that_it_has_just_sent(redis: Wire) -> None:
    """Ioredis does that."""
    commands: list[Words] = [("EVAL", INCREMENT, 1, "a"), ("EVALSHA", digest(INCREMENT), 1, "a")]
    assert redis.pipeline(("MULTI",), *commands, ("EXEC",))[-1] == [1, 2]


def test_script_loads_only_what_compiles_and_cannot_flush(redis: Wire, http: httpx.Client) -> None:
    """Bytecode is no script."""
    for source in ("return (", b"\x1bLuaR\x00\x01"):
        assert redis("SCRIPT", "LOAD", source).startswith("-ERR Error compiling script")
    assert http.get("/keys").json()["data"] == []

    assert redis("SCRIPT", "FLUSH").startswith("-UNSUPPORTED")
    assert redis.pipeline(("MULTI",), ("SCRIPT", "FLUSH"), ("EXEC",))[-1].startswith("-EXECABORT")


SCRIPT_COMMANDS = (("EVAL", "return 1", 0), ("EVALSHA", "0" * 40, 0), ("SCRIPT", "LOAD", "return 1"))


def test_scripts_need_both_scopes_and_their_keys(connect: Connect, redis: Wire) -> None:
    """A token that may not run a script cannot leave it on the node either."""
    for client in (connect("reader"), connect("writer")):
        for words in SCRIPT_COMMANDS:
            assert client(*words).startswith("-NOPERM"), words
    assert redis("SCRIPT", "EXISTS", digest("return 1")) == [0]

    shop = connect("shop")
    assert shop("EVAL", INCREMENT, 1, "shop:1") == 1
    assert shop("EVAL", "return 1", 2, "shop:1", "other").startswith("-NOPERM")
    assert shop("EVAL", "return redis.call('GET', 'other')", 1, "shop:1").startswith("-REFUSED")


@with_settings(plugins={"resp": {"scripts": False}})
def test_scripts_can_be_turned_off(redis: Wire, http: httpx.Client) -> None:
    """The commands are then unknown, and the rest of the plugin does not import lupa."""
    for words in SCRIPT_COMMANDS:
        assert redis(*words).startswith("-UNSUPPORTED unknown command"), words
    assert "plugins.resp.scripts" in redis("EVAL", "return 1", 0)
    assert b"eval" not in redis("COMMAND", "LIST")
    assert metric(http, 'kvcore_resp_unknown_commands_total{command="eval"}') == 2

    program = "import sys, kvcore_resp.server; sys.exit('lupa' in sys.modules)"
    subprocess.run([sys.executable, "-c", program], check=True)


# --- the sandbox ------------------------------------------------------------------------------------------------------


def test_a_script_reaches_nothing_outside(redis: Wire) -> None:
    """No name leads to Python, files or bytecode."""
    for name in ("python", "io", "os", "debug", "package", "require", "dofile", "load", "_G", "string.dump", "print"):
        reply = redis("EVAL", f"return type({name})", 0)
        assert f"nonexistent global variable '{name}'" in reply or f"do not have {name}" in reply, name
    assert redis("EVAL", "return {next(_ENV) or 0, next(redis) or 0, redis, _ENV, string}", 0) == [0, 0, [], [], []]


def test_a_script_leaves_nothing_for_the_next(redis: Wire) -> None:
    """That includes the functions that write to tables."""
    for table in ("_ENV", "redis", "string", "math", "table"):
        for change in (f"{table}.len = 1", f"table.insert({table}, 1)", f"table.insert({table}, 1, 1)"):
            assert "readonly table" in redis("EVAL", change, 0), change

    assert redis.pipeline(*[("EVAL", "KEYS[1] = 1 ARGV.x = 1 _ENV = {}", 0)] * 2) == ["$-1"] * 2
    assert redis("EVAL", "return {#KEYS, ARGV.x or 0, #redis, ('ab'):len()}", 0) == [0, 0, 0, 2]


def test_a_script_leaves_room_for_the_arguments_of_the_next(redis: Wire) -> None:
    """The first script enlarges the stack of Lua. Without memory for the arguments, lupa would abort the process."""
    arguments = [b"%524d" % number for number in range(8000)]
    for count in (60_000, 112_500, 200_000):
        assert redis("EVAL", f"return redis.pcall(unpack({{}}, 1, {count}))", 0).startswith("-REFUSED")
        assert redis("EVAL", "return 1", 0, *arguments) != ""


@pytest.mark.parametrize("script", ["error('mine')", "return (", LOOP])
def test_a_failed_script_does_not_keep_its_arguments(redis: Wire, script: str) -> None:
    """A reference cycle would keep them until a garbage collection, and the memory budget would not know."""
    gc.disable()
    tracemalloc.start()
    try:
        for _ in range(8):
            assert redis("EVAL", script, 0, MEGABYTE).startswith("-")
        kept_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
        gc.enable()
    assert kept_bytes < 4 * len(MEGABYTE)


@pytest.mark.parametrize("count", [200, pytest.param(30_000, marks=pytest.mark.slow)])
def test_damaged_scripts_get_a_reply(redis: Wire, count: int, caplog: pytest.LogCaptureFixture) -> None:
    """A fuzzer mixes the words of valid and hostile scripts, and passes random arguments."""
    rng = random.Random(count)
    words: list[Any] = [word.encode() for script in STOPPED for word in script.split()]
    words += [b"...", b"2^31", b"-2^63", b"0/0", b"nil", b"_ENV", b"redis", b"unpack", b"pcall", b"error", b"\xff"]

    for _ in range(count):
        parts = generate_script(rng).encode().split(b" ")
        for _ in range(rng.randrange(3)):
            parts[rng.randrange(len(parts))] = rng.choice(words)
        arguments = [rng.randbytes(rng.choice([0, 1, 9, 70_000])) for _ in range(rng.randrange(3))]
        reply = redis("EVAL", b" ".join(parts), 3, "a", "b", "sum", *arguments)
        assert reply != ""
        assert "crashed" not in str(reply)

    assert redis("EVAL", "return 1", 0) == 1
    assert "ERROR" not in caplog.text
