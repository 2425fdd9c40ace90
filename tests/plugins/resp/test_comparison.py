"""Generated commands get the same replies from a node as from Redis, down to the text of each error.

They also leave the same keys, values and expiries, because a reply does not show all that its command has changed.
The generator leaves out only what "Differences from Redis" in docs/use/redis-clients.md lists.
"""

import random
import re
import time
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from itertools import cycle, product
from pathlib import Path
from typing import Any

import pytest

from deploy.servers.group import find_executable
from deploy.servers.ports import HOST, free_port
from deploy.servers.process import ServerProcess, wait_until
from kvcore.client import Client
from kvcore_resp.commands import COMMANDS, KeyCommand
from tests.plugins.resp.lua_programs import generate_script
from tests.plugins.resp.wire import Wire, Words, write_tokens
from tests.support.fixtures import required

KEYS = ["a", "b", "user:1", "user:2", "küche/ö", "", "a*[", "a\r\nb"]
NUMBERS = ["0", "7", "-3", "007", "-0", "+1", " 1", "1\n", "1.0", "1e2", 2**63 - 1, -(2**63), 2**63]
VALUES = [*NUMBERS, "", "tea", '"tea"', '{"a":  1}', '{"a":1}', '{"a":1,"a":2}', b"\x80\x00\r\n\xff"]
POSITIONS = [*range(-5, 6), 100, -100, 2**63 - 1, -(2**63), "x"]
FLOATS = ["1", "-2.0", "+3.", "1E2", "0x10", "-0", "inf", "nan", "", " 1", "1 ", "1e", "1e5000", "1_0"]
"""Whole numbers, because Redis rounds a large number plus a fraction. `RARE_COMMANDS` and scripts have fractions."""
MSETEX_OPTIONS = "NX XX KEEPTTL EX PX EXAT PXAT GET"
PATTERN_PARTS = [*"**??[]^-\\ab12", "user:", "[a-u]", "[^a]", "[2-1]"]
STEP_S = 1000
"""Any two expiries differ by at least this much, so that `GT` and `LT` do not depend on the speed of the test."""
ABOUT_THE_SERVER = {b"auth", b"hello", b"quit", b"info", b"command", b"config", b"module", b"time"}
KEY_WRITERS = [name for name, command in COMMANDS.items() if isinstance(command, KeyCommand) and command.kind != "read"]


class Generator:
    """Makes commands, of which about one in four is wrong."""

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self._durations_s = cycle(STEP_S * steps for steps in self.random.sample(range(1, 10**6), 20_000))

    def pick(self, *choices: Any) -> Any:
        """Return one of the arguments."""
        return self.random.choice(choices)

    def expiry(self, unit: str) -> int | str:
        """Return an argument for `EX`, `PX`, `EXAT` or `PXAT`."""
        is_absolute = unit.endswith("AT")
        if self.random.random() < 0.25:
            odd: int | str = self.pick(0, -1, "x", "1.5", -(2**63), 5 if is_absolute else 2**63 - 1)
            return odd

        seconds = next(self._durations_s) + (int(time.time()) if is_absolute else 0)
        return seconds * 1000 if unit.startswith("P") else seconds

    def options(self, names: str) -> Iterator[Any]:
        """Yield up to three options with their arguments."""
        for name in self.random.choices(names.split(), k=self.pick(0, 1, 1, 1, 2, 3)):
            yield self.pick(name, name.lower())
            if name == "IFEQ":
                yield self.pick(*VALUES)
            elif name.startswith(("EX", "PX")):
                yield self.expiry(name)

    def increx(self, key: str) -> Words:
        """Return an `INCREX` whose options are in any order, and seldom conflict."""
        pick = self.pick
        kind, odd_numbers = pick(*[("BYINT", NUMBERS)] * 2, ("BYFLOAT", FLOATS))

        def number(*usual: int) -> Any:
            return pick(*usual) if self.random.random() < 0.8 else pick(*odd_numbers)

        unit = pick("EX", "PX", "EXAT", "PXAT")
        choices: list[Words] = [
            (kind, number(-9, -7, -1, 0, 1, 2)),
            ("LBOUND", number(-2, 0, 6, 7)),
            ("ubound", number(0, 7, 8, 9)),
            ("SATURATE",),
            pick(*[(unit, self.expiry(unit))] * 3, ("PERSIST",)),
        ]
        options = [option for option in choices if self.random.random() < 0.6]
        options += pick(*[[]] * 6, [("ENX",)], [("ENX",)], [pick(*choices, ("BYINT", 1), ("PERSIST",), ("KEEPTTL",))])
        self.random.shuffle(options)
        return ("INCREX", key, *(word for option in options for word in option))

    def on_keys(self, *keys: str) -> Words:
        """Return a command that `MULTI` allows, on two given keys or on any keys."""
        pick = self.pick
        key, other = keys or (pick(*KEYS), pick(*KEYS))
        value = pick(*VALUES)
        expire, unit = pick(("EXPIRE", "EX"), ("PEXPIRE", "PX"), ("EXPIREAT", "EXAT"), ("PEXPIREAT", "PXAT"))
        words: Words = pick(
            lambda: (pick("GET", "get", "STRLEN", "TYPE", "GETDEL", "PERSIST", "INCR", "DECR"), key),
            lambda: (pick("TTL", "PTTL", "GET", "EXPIRETIME", "PEXPIRETIME"), key),
            lambda: (pick("GETRANGE", "SUBSTR"), key, pick(*POSITIONS), pick(*POSITIONS)),
            lambda: ("INCRBYFLOAT", key, pick(*FLOATS)),
            lambda: ("MSETEX", pick(2, 2, 2, 1, 3, 0), key, value, other, 7, *self.options(MSETEX_OPTIONS)),
            lambda: (pick("MGET", "EXISTS", "DEL", "UNLINK", "TOUCH", "RENAME", "RENAMENX"), key, other),
            lambda: (pick("SET", "SETNX", "GETSET"), key, value),
            lambda: ("SET", key, value, *self.options("NX XX GET GET KEEPTTL IFEQ EX PX EXAT PXAT PERSIST")),
            lambda: pick(("SETEX", key, self.expiry("EX"), value), ("PSETEX", key, self.expiry("PX"), value)),
            lambda: (pick("MSET", "MSETNX"), key, value, other, 7),
            lambda: ("GETEX", key, *self.options("PERSIST EX PX EXAT PXAT NX")),
            lambda: (pick("INCRBY", "DECRBY"), key, pick(*NUMBERS)),
            *[lambda: self.increx(key)] * 2,
            lambda: ("DELEX", key, *pick((), ("IFEQ", value), ("ifeq", 7))),
            lambda: (expire, key, self.expiry(unit), *self.options("NX XX GT LT GT LT GET")),
            lambda: pick(("PING",), ("PING", value), ("ECHO", value), ("UNWATCH",), ("NOSUCH", "a"), ("NOSUCH",)),
        )()
        return self.random.choice([*[words] * 30, words[:-1] or words, (*words, "x")])

    def sequence(self) -> list[Words]:
        """Return commands after which the connection is not inside `MULTI`, and watches no key."""
        pick = self.pick
        commands = [self.on_keys() for _ in range(pick(0, 1, 1, 2, 5, 12))]
        pattern = "".join(self.random.choices(PATTERN_PARTS, k=pick(1, 2, 3, 4)))
        misplaced = pick(*[[]] * 10, [("MULTI",)], [("WATCH", "a")])
        transaction = [("MULTI",), *commands, *misplaced, pick(*[("EXEC",)] * 8, ("DISCARD",), ("EXEC", "x"))]
        sequence: list[Words] = pick(
            *[commands] * 4,
            transaction,
            [("WATCH", pick(*KEYS), pick(*KEYS)), self.on_keys(), *transaction],
            [("KEYS", pattern), ("SCAN", 0, "MATCH", pattern, "COUNT", 1000), ("DBSIZE",)],
            [("SCAN", *pick(("x",), (0, "COUNT", 0), (0, "MATCH"), (0, "COUNT", 99, "TYPE", pick("string", "hash"))))],
            [pick(("SELECT", pick(0, 1, -1, "x")), ("FLUSHDB", pick("async", "x")), ("EXEC",), ("DISCARD",))],
            [("CLIENT", "SETNAME", pick("shop", "", "a b")), ("CLIENT", "GETNAME")],
        )
        return sequence

    def sequences(self, count: int) -> Iterator[list[Words]]:
        """Yield this many random sequences. A hundred times between them, four commands that write meet fresh keys.

        Random sequences are not enough, because most writes remove an expiry, and overwrite each other's results.
        """
        names = cycle(KEY_WRITERS)
        for number in range(count):
            if number % (count // 100) == 0:
                keys = self.random.sample(KEYS, len(KEYS))
                yield [self.fill(key) for key in keys]
                yield [self.named(next(names), key, other) for key, other in zip(keys[::2], keys[1::2], strict=True)]
            yield self.sequence()

    def named(self, name: bytes, key: str, other: str) -> Words:
        """Return a command with this name."""
        for _ in range(10_000):
            words = self.on_keys(key, other)
            if str(words[0]).lower().encode() == name:
                return words
        pytest.fail(f"`on_keys` lacks the command {name!r}")

    def fill(self, key: str) -> Words:
        """Return a command that gives a key a value, which is often a counter, and usually an expiry."""
        expiry = ("EX", next(self._durations_s)) if self.random.random() < 0.75 else ()
        return ("SET", key, self.pick(7, self.pick(*VALUES)), *expiry)


def normalize(commands: list[Words], replies: list[Any]) -> list[Any]:
    """Sort listings, and round the expiries. A node cannot know that Redis lacks a command too."""
    queued: list[Words] = []
    normalized = []
    for words, reply in zip(commands, replies, strict=True):
        match words[0], reply:
            case _, "+QUEUED":
                queued.append(words)
                normalized.append(reply)
            case "NOSUCH", str():
                normalized.append(reply.replace("-UNSUPPORTED", "-ERR"))
            case "EXEC", list():
                normalized.append(normalize(queued, reply))
            case "HELLO", list() | dict():
                normalized.append(type(reply))
            case "KEYS", list():
                normalized.append(sorted(reply))
            case "SCAN", [cursor, names]:
                normalized.append([cursor, sorted(names)])
            case "TTL" | "PTTL", int() if reply > 0:
                normalized.append(round(reply / STEP_S / (1000 if words[0] == "PTTL" else 1)))
            case "EXPIRETIME" | "PEXPIRETIME", int() if reply > 0:
                normalized.append(round((reply / (1000 if words[0] == "PEXPIRETIME" else 1) - time.time()) / STEP_S))
            case _:
                normalized.append(reply)
    return normalized


def read_keys(server: Wire) -> dict[bytes, tuple[bytes, int]]:
    """Return all keys of the selected database, each with its value and its rounded TTL."""
    # After an `MSETEX` with a past time, the `DBSIZE` of Redis counts the keys until a command has touched them.
    _, keys = server.pipeline(("EXISTS", *KEYS), ("KEYS", "*"))
    commands: list[Words] = [(name, key) for key in keys for name in ("GET", "TTL")]
    replies = normalize(commands, server.pipeline(*commands))
    return {key: (value, ttl) for key, value, ttl in zip(keys, replies[::2], replies[1::2], strict=True)}


@pytest.fixture(scope="module")
def redis_port(tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    """Run a private Redis."""
    port = free_port()

    def is_ready() -> bool:
        with Wire(port) as redis:
            return bool(redis("PING") == "+PONG")

    program = required(lambda: find_executable("redis-server", package="redis-server"))
    command = [program, "--bind", HOST, "--port", str(port), "--save", ""]
    server = ServerProcess("redis", command, folder=tmp_path_factory.mktemp("redis"), port=port, is_ready=is_ready)
    with ExitStack() as stack:
        stack.callback(server.stop)
        server.start()
        if stack.enter_context(Wire(port))("INCREX", "a") != [1, 1]:
            pytest.skip("the comparison needs Redis 8.8 or newer")
        yield port


@pytest.fixture
def kvcore_config(store: str, tmp_path: Path, request: pytest.FixtureRequest) -> dict[str, Any]:
    """Configure a node with the port, on one of the stores."""
    config: dict[str, Any] = {"plugins": {"resp": {"port": free_port()}}}
    if store == "sqlite":
        config["store"] = {"backend": "sqlite", "sqlite": {"path": str(tmp_path / "kv.db")}}
        config["history"] = {"prefixes": ["redis/0/user:"]}
    elif store == "database":
        database = request.getfixturevalue("database")
        url = database.url(database.create_database())
        config["store"] = {"backend": database.backend, database.backend: {"url": url}}
        config["cache"] = {"backend": "none"}
    elif store == "queued":
        config["profile"] = "memory"
    elif store == "guarded":
        grants = {"root": (["read", "admin"], ""), "shop": (["read", "write"], "redis/0/shop:")}
        config["auth"] = {"file": write_tokens(tmp_path / "tokens.toml", **grants)}
        config["store"] = {"backend": "sqlite", "sqlite": {"path": str(tmp_path / "kv.db")}}
    return config


@pytest.mark.servers
@pytest.mark.usefixtures("kvcore_url")
@pytest.mark.parametrize("protocol", [2, 3])
@pytest.mark.parametrize(
    ("store", "sequences"),
    [
        ("memory", 300),
        pytest.param("memory", 5000, marks=pytest.mark.slow),
        pytest.param("sqlite", 2000, marks=pytest.mark.slow),
        pytest.param("database", 1000, marks=pytest.mark.slow),
    ],
)
def test_commands_reply_and_write_as_in_redis(
    kvcore_config: dict[str, Any], redis_port: int, protocol: int, sequences: int
) -> None:
    """Half of the sequences are pipelines, because the node runs their commands together."""
    generator = Generator(protocol + sequences)
    names: list[bytes] = []
    with Wire(kvcore_config["plugins"]["resp"]["port"]) as node, Wire(redis_port) as redis:
        redis("FLUSHALL")
        assert type(node("HELLO", protocol)) is type(redis("HELLO", protocol))

        for number, commands in enumerate(generator.sequences(sequences)):
            replies = node.pipeline(*commands) if number % 2 else [node(*words) for words in commands]
            assert normalize(commands, replies) == normalize(commands, redis.pipeline(*commands)), commands
            assert read_keys(node) == read_keys(redis), commands
            names += [str(words[0]).lower().encode() for words in commands]

    print(f"{len(names)} commands")
    assert COMMANDS.keys() - names == ABOUT_THE_SERVER


@pytest.mark.servers
@pytest.mark.parametrize("protocol", [2, pytest.param(3, marks=pytest.mark.slow)])
@pytest.mark.parametrize(
    ("store", "pipelines"), [("guarded", 30), pytest.param("guarded", 400, marks=pytest.mark.slow)]
)
def test_pipelines_of_gets_reply_as_in_redis(
    kvcore_config: dict[str, Any], kvcore_url: str, redis_port: int, protocol: int, pipelines: int
) -> None:
    """They have misses, large values, keys outside of the token's prefix, and other commands between the `GET`s."""
    rng = random.Random(protocol + pipelines)
    usual = [f"shop:{number}" for number in range(20)]
    odd = ["secret", "shop:large", "shop:küche", "shop:" + "k" * 1000, "shop:never"]

    def generate(odd_share: float) -> Words:
        if rng.random() >= odd_share:
            return (rng.choice(["GET", "get"]), rng.choice(usual))
        key = rng.choice(usual)
        others: list[Words] = [("SET", key, rng.random().hex()), ("DEL", key), ("STRLEN", key), ("GET", f"{key}:new")]
        return rng.choice([*others, *(("GET", name) for name in odd)])

    def shorten(replies: list[Any]) -> list[Any]:
        return [reply.split()[0] if isinstance(reply, str) else reply for reply in replies]

    with (
        Wire(kvcore_config["plugins"]["resp"]["port"]) as node,
        Wire(redis_port) as redis,
        Client(kvcore_url, token="root") as client,  # noqa: S106 - the token of a test
    ):
        redis.pipeline(("FLUSHALL",), ("ACL", "SETUSER", "shop", "on", ">shop", "~shop:*", "+@all"))
        for server in (node, redis):
            server.pipeline(("HELLO", protocol, "AUTH", "shop", "shop"), ("SET", "shop:large", "x" * 200_000))

        for _ in range(pipelines):
            if rng.random() < 0.2:
                client.admin.clear_cache()
            client.get("redis/0/secret")  # the cache could serve this key, so only the token stands in the way
            odd_share = rng.choice([0, 0, 0.02, 0.3])
            commands = [generate(odd_share) for _ in range(rng.choice([1, 2, 16, 16, 200, 300]))]
            if rng.random() < 0.3:
                commands.insert(rng.randrange(len(commands)), ("GET", "secret"))
            commands += [("GET", "shop:large")] * rng.choice([0] * 9 + [50])  # more than one reply may have
            assert shorten(node.pipeline(*commands)) == shorten(redis.pipeline(*commands)), commands


BEFORE_WATCH = ["", "DEL w", "SET w 0", "SET w 0 | DEL w", "SET w 0 PX 1 | (expiry)"]
AFTER_WATCH = [
    *("", "GET w", "SET other 1", "SET w 0", "SET w 1 NX", "SET w 1 XX", "DEL w", "GETDEL w", "FLUSHDB", "EXPIRE w 0"),
    *("SET w 1 | DEL w", "SET w 1 | DEL w | DEL w", "SET w 1 | FLUSHDB", "SET w 1 PX 1 | (expiry)", "SET w 1 EXAT 5"),
    *("INCR w | GETDEL w", "SET w 1 | RENAME w other", "MULTI | SET w 1 | DEL w | EXEC", "MSETEX 1 w 1 EXAT 5"),
    *("INCREX w EXAT 5", "DEL w | DEL w", "MULTI | DEL w | SET w 1 | DEL w | EXEC", "DEL w | SET w 1 NX | GETDEL w"),
    "MULTI | DEL w | SET w 1 PX 1 | EXEC | (expiry)",
]


def run_steps(server: Wire, steps: str, key: str) -> None:
    """Run commands one by one, with `key` in place of `w`. The step "(expiry)" waits until that key has expired."""
    for words in filter(None, map(str.split, steps.split("|"))):
        if words == ["(expiry)"]:
            wait_until(lambda: server("EXISTS", key) == 0, timeout_s=10, what="the key has expired")
        else:
            server(*(key if word == "w" else word for word in words))


def commits(server: Wire) -> bool:
    """Return True if a transaction succeeds."""
    return server.pipeline(("MULTI",), ("SET", "result", 1), ("EXEC",))[-1] == ["+OK"]


@pytest.mark.servers
@pytest.mark.usefixtures("kvcore_url")
@pytest.mark.parametrize(
    "store", ["memory", *(pytest.param(name, marks=pytest.mark.slow) for name in ("queued", "sqlite", "database"))]
)
def test_watch_notices_the_same_changes_as_redis(kvcore_config: dict[str, Any], redis_port: int) -> None:
    """Another client changes a key that was never written, exists, was deleted or has expired. Or it does not."""

    def run_all(port: int) -> dict[tuple[str, str], bool]:
        results = {}
        with Wire(port) as watcher, Wire(port) as other:
            for number, (before, after) in enumerate(product(BEFORE_WATCH, AFTER_WATCH)):
                other("FLUSHDB")
                key = f"w{number}"  # a new key has no tombstone
                run_steps(other, before, key)
                watcher("WATCH", key)
                run_steps(other, after, key)
                results[before, after] = commits(watcher)
        return results

    assert run_all(kvcore_config["plugins"]["resp"]["port"]) == run_all(redis_port)


@pytest.mark.parametrize("store", ["queued"])
def test_watch_notices_writes_in_the_queue(kvcore_config: dict[str, Any], kvcore_client: Client) -> None:
    """A write that was accepted before `WATCH` is no change, although a worker stores it later."""
    deletes = [kvcore_client.delete, partial(kvcore_client.delete_prefix, undo=False), kvcore_client.delete_prefix]
    with Wire(kvcore_config["plugins"]["resp"]["port"]) as node:
        for delete in deletes:
            node("WATCH", "w")
            assert not kvcore_client.put("redis/0/w", 1, ack="accepted").stored
            delete("redis/0/w")
            assert not commits(node)

        kvcore_client.put("redis/0/w", 1, ack="accepted")
        kvcore_client.delete("redis/0/w", ack="accepted")
        node("WATCH", "w")
        kvcore_client.admin.lag()  # returns when the worker has stored both writes
        assert commits(node)


def has_numbers_of_arm(redis_port: int) -> bool:
    """Ask Redis and not this machine, because Redis may run in an emulator."""
    with Wire(redis_port) as redis:
        return bool(redis("EVAL", "return 2^63", 0) == 2**63 - 1)


@pytest.fixture
def _skip_on_arm(redis_port: int) -> None:
    """On every processor, kvcore gives scripts the numbers of Redis on x86-64."""
    if has_numbers_of_arm(redis_port):
        pytest.skip("on Arm, Redis gives scripts other results for huge numbers and for `%` than on x86-64")


@pytest.mark.servers
def test_no_comparison_is_skipped_on_x86_64(redis_port: int) -> None:
    """If a new Redis changes its numbers on x86-64, this test fails, so that the skipped comparisons are noticed."""
    with Wire(redis_port) as redis:
        is_x86_64 = re.search(rb"\nos:.* x86_64\r", redis("INFO", "server")) is not None

    assert not (is_x86_64 and has_numbers_of_arm(redis_port))


def without_lines(reply: Any) -> Any:
    """Remove the line at the end of an error, which kvcore does not know after a tail call."""
    return re.sub(r"(@user_script)(:\d+)?\.$", r"\1", reply) if isinstance(reply, str) else reply


@pytest.mark.servers
@pytest.mark.usefixtures("_skip_on_arm", "kvcore_url")
@pytest.mark.parametrize("protocol", [2, 3])
@pytest.mark.parametrize(
    ("store", "scripts"), [("memory", 300), pytest.param("sqlite", 10_000, marks=pytest.mark.slow)]
)
def test_scripts_reply_and_write_as_in_redis(
    kvcore_config: dict[str, Any], redis_port: int, protocol: int, scripts: int
) -> None:
    """That includes the writes before a script's own error.

    Arm skips all generated scripts, because the text of a script does not show whether it computes a huge number.
    """
    rng = random.Random(protocol + scripts)
    with Wire(kvcore_config["plugins"]["resp"]["port"]) as node, Wire(redis_port) as redis:
        redis("FLUSHALL")
        assert type(node("HELLO", protocol)) is type(redis("HELLO", protocol))

        for _ in range(scripts):
            script = generate_script(rng)
            words: tuple[Any, ...] = ("EVAL", script, 3, "a", "b", "sum", rng.choice(VALUES), rng.choice(NUMBERS))
            assert without_lines(node(*words)) == without_lines(redis(*words)), words
            assert read_keys(node) == read_keys(redis), words


RARE_COMMANDS = r"""
AUTH a | AUTH a b c | AUTH default a | HELLO | HELLO 1 | HELLO 2 x | HELLO 2 AUTH a | HELLO 2 SETNAME | GET missing
HELLO 3 AUTH default a SETNAME first | CLIENT GETNAME | HELLO | GET missing | MULTI | GET a | EXEC
HELLO 2 setname second auth default a | CLIENT GETNAME | HELLO 3 SETNAME third x | CLIENT GETNAME | GET missing
PING a b | MULTI | PING a b | INCRBY a x | EXEC | MULTI | EXEC x | EXEC | MULTI | GET | SET a 1 | EXEC
WATCH | MULTI | EXEC | MULTI | WATCH a | EXEC | WATCH a | SET a 1 | MULTI | UNWATCH | EXEC
WATCH a | SET a 2 | UNWATCH | MULTI | EXEC | WATCH a | SET a 3 | WATCH a | MULTI | EXEC
DELEX a x | DELEX a x 3 | DELEX a IFEQ 3 x | DELEX a IFEQ 4 | DELEX a IFEQ 3 | DELEX a IFEQ 3
SET a 1 | EXPIREAT a 4000000000 XX | EXPIREAT a 4000000000 GT | EXPIREAT a 4000000000 NX | EXPIREAT a 4000000000 GT
EXPIREAT a 4000000000 LT | EXPIRE a 1 GT LT | EXPIRE a 1 NX GT | EXPIRE a 1 XX GT LT | RENAME a a | GETEX a | PERSIST a
MULTI | SET a 1 PX 1 | DEL a | EXEC | SET a 1 | GETEX a IFNE 1 | GETEX a PERSIST | MSET a 1 b | MSETNX a 1 b
SET a 1 PX 9223372036854775807 | EXPIRE a 9223372036854775807 | DECRBY a -9223372036854775808
SCAN 0 COUNT 99 MATCH | SCAN 0 x 1 | SCAN 0 COUNT 99 MATCH a TYPE STRING | SCAN 0 COUNT 99 TYPE hash
SET a 1 EX 5000 | INCRBYFLOAT a .25 | INCRBYFLOAT a -1.75e0 | INCRBYFLOAT a 0x1.8p1 | INCRBYFLOAT a 1e-4940 | INCR a
SET b inf | INCRBYFLOAT b -inf | INCRBYFLOAT a 1e-5000 | SET b x | INCRBYFLOAT b inf | RENAMENX a a | RENAMENX none none
SET a 1.50 | INCREX a BYFLOAT 1 UBOUND 2 | INCREX a BYFLOAT 1 UBOUND 2.25 SATURATE | INCREX a BYFLOAT -1e-20 | INCREX a
INCREX a BYFLOAT 1 LBOUND inf | INCREX a BYFLOAT 1 LBOUND inf UBOUND inf | INCREX a BYFLOAT 1 LBOUND inf UBOUND inf SATURATE
SET a inf | INCREX a BYFLOAT 1 | SET a 9223372036854775807 | INCREX a | INCREX a SATURATE | INCREX a UBOUND -5 SATURATE
SET a 5 | INCREX a UBOUND 5 EX 5000 | TTL a | INCREX a UBOUND 5 EX 5000 SATURATE | INCREX a EXAT 5 ENX | INCREX a ENX ENX EX 5
WATCH a | INCREX a UBOUND 0 | MULTI | EXEC | WATCH a | INCREX a BYINT 0 | MULTI | EXEC | INCREX a EXAT 5 | INCREX a EXAT 5 ENX
MSETEX 1 a 1 KEEPTTL | MSETEX 2 a 1 a 2 XX KEEPTTL | MSETEX 2147483648 a 1 | MSETEX x a 1 | MSETEX 1 a 1 NX EX 0 | DEL a b
EVAL return -1 | EVAL return 1 | EVAL return 0 | EVAL return | EVALSHA a | EVALSHA a 0 | SCRIPT | SCRIPT LOAD | SCRIPT EXISTS
MSET ab 1 abb 1 ba 1 b 1 - 1 ] 1 a* 1 a\ 1 | KEYS [] | KEYS [^] | KEYS [b-a] | KEYS [^a]* | KEYS [\]] | KEYS [a | KEYS a\
KEYS a\* | KEYS a*b | KEYS ab*b | KEYS *b*b | KEYS *a*? | KEYS ?? | KEYS a** | KEYS [\]\ | KEYS [\ab]
"""
RARE_NUMBERS = (
    "2^62, -2^62, 2^62 + 1024, -2^63, -2^64, -1/0, 1e-6, 1e-7, 1.5e-6, 1.2345678e-3, 1.2345678e-4, "
    "1234.1234567, 12345.1234567, 12345.123456, 50000000001e8"
)
NUMBERS_ABOVE_INT64 = "2^63, 1/0, 1234567890123e7, 12345678901234567e3"
RARE_SCRIPTS = [
    *(f"return {{{number}, redis.call('ECHO', {number})}}" for number in RARE_NUMBERS.split(", ")),
    "return redis.pcall()",
    "return redis.call('INCREX', KEYS[2], 'BYINT', '8106830649148113001')",
    "return {true, false, type, 1}",
    "return {ok = 'a\\0b'}",
    "return {redis.call('MGET', KEYS[2])[1] == false, redis.call('GET', KEYS[2]) == false}",
    "redis.call('SET', KEYS[1], 1) return {redis.call('DEL', KEYS[1]), redis.call('DEL', KEYS[1]), redis.call('GET', KEYS[1])}",
    "\nerror('in the second line')",
    "return (pcall(function() return {} .. redis.call('INCR', KEYS[2]) end))",
    "-- 1 .. \\x41 // ' \n return --[[ % ]] 1 .. [[\\z]]",
    "local s1, e = 1, 2 return s1..e..s1+e..0x1e+1 ..1e+1",
    # Lua 5.5 finds another length for a table with a hole, and refuses an assignment to the variable of a loop.
    "return #{1, nil, 3}",
    "return select('#', unpack({1, nil, 3}))",
    "local n = 0 for i = 1, 3 do i = i + 1 n = n + i end return n",
    *(
        f"for i = 1, 20000 do end local now = redis.call('TIME') local now_ms = now[1] * 1000 + math.floor(now[2] / 1000) {rest}"
        for rest in (
            "for i = 1, 20000 do end return redis.call('TIME')[2] == now[2]",
            "redis.call('SET', KEYS[1], 1, 'PXAT', now_ms + 1e6) return redis.call('PTTL', KEYS[1])",
            "redis.call('PEXPIREAT', KEYS[1], now_ms) return redis.call('EXISTS', KEYS[1])",
        )
    ),
]


@pytest.mark.servers
@pytest.mark.usefixtures("kvcore_url")
@pytest.mark.parametrize("store", ["memory"])
def test_rare_cases_reply_and_write_as_in_redis(kvcore_config: dict[str, Any], redis_port: int) -> None:
    """The generators seldom or never reach these boundaries."""
    groups: list[list[Words]] = [
        [tuple(command.split()) for command in line.split("|")] for line in RARE_COMMANDS.strip().splitlines()
    ]
    groups += [[("EVAL", script, 2, "a", "missing") for script in RARE_SCRIPTS]]

    with Wire(kvcore_config["plugins"]["resp"]["port"]) as node, Wire(redis_port) as redis:
        redis("FLUSHALL")
        for commands in groups:
            replies = normalize(commands, node.pipeline(*commands))
            assert replies == normalize(commands, redis.pipeline(*commands)), commands
            assert read_keys(node) == read_keys(redis), commands


@pytest.mark.servers
@pytest.mark.usefixtures("_skip_on_arm", "kvcore_url")
@pytest.mark.parametrize("store", ["memory"])
def test_numbers_above_the_highest_integer_reply_as_in_redis(kvcore_config: dict[str, Any], redis_port: int) -> None:
    """C leaves their conversion to an integer undefined, so the processor decides."""
    with Wire(kvcore_config["plugins"]["resp"]["port"]) as node, Wire(redis_port) as redis:
        for number in NUMBERS_ABOVE_INT64.split(", "):
            words = ("EVAL", f"return {{{number}, redis.call('ECHO', {number})}}", 0)
            assert node(*words) == redis(*words), number
