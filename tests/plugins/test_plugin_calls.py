"""Whatever a plugin passes to the service, the call is refused, or every store keeps the same data."""

import asyncio
import json
import math
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from enum import Enum, IntEnum
from itertools import count
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from uuid import uuid4

import msgspec
import pytest
from hypothesis import Phase, given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from deploy.servers import Database, RabbitCluster, RedisServers
from deploy.servers.process import wait_until
from kvcore.plugin import (
    ABSENT,
    Check,
    Condition,
    ConditionFailedError,
    DeletionPosition,
    Get,
    KeyRange,
    Patch,
    Requester,
    RequestError,
    TransactionRequest,
    Write,
    WriteResult,
    detect_media_type,
    hookimpl,
)
from kvcore.testing.pytest_plugin._server import BackgroundServer
from tests.support.kvctl import kvctl

WRONG: Any = SimpleNamespace(
    Condition=Condition, KeyRange=KeyRange, Position=DeletionPosition, Requester=Requester, Write=Write
)
Text = type("Text", (str,), {})
Name = Enum("Name", {"KEY": "a", "TYPE": "text/csv"}, type=str)
Number = IntEnum("Number", {"HOUR": 3600})
SLIPS: list[object] = [
    *(None, True, msgspec.UNSET, [], ["a"], {"a": 1}, object(), Decimal(5), timedelta(hours=1), datetime.now(UTC)),
    *(0, -1, 3600, 3600.0, 19.9, math.nan, 2**31, 2**63, 10**30, 4_000_000_000_000, 4e12, Number.HOUR),
    *("", "a", "a\0", "\ud800", "stored", "text", "text/plain\r\nA: b", "text/json; charset=utf-8", "0" * 24),
    *(Text("a"), Text("text/plain"), *Name, detect_media_type(b"[]", for_write=True)),
    *(b"", b"hello", b'"\xff"', b"NaN", b"1e999", b'{"a":1,"a":2}', b"[" * 63 + b"]" * 63, b"[" + b"1," * 140_000),
    *(bytearray(b"2"), memoryview(b'{"b":3}'), msgspec.Raw(b"4")),
    *(
        ABSENT,
        Condition(),
        WRONG.Condition(7),
        WRONG.Condition("x"),
        WRONG.Condition(exists="no"),
        WRONG.Condition(b"a"),
    ),
    *(WRONG.Requester("3"), WRONG.Requester(2**40), WRONG.KeyRange(1), KeyRange("\0"), KeyRange(end="\ud800")),
    *(("a", None), WRONG.Position(1, None), WRONG.Position("a", "x"), Get("a"), WRONG.Write("a", "1"), [Write("a")]),
]
KEYS = st.sampled_from(["a", "b", "kept/a"]) | st.uuids().map(str)
"""Later calls overwrite the fixed keys. Under the other keys, any damage stays until the export."""
VALUES = st.one_of(*[st.sampled_from(SLIPS)] * 6, st.text(max_size=5), st.binary(max_size=5), st.floats())


@st.composite
def spoil(draw: st.DrawFn, correct: st.SearchStrategy[Any]) -> Any:
    """Draw a correct Struct or dict of arguments, and often give one of its members any other value."""
    original = draw(correct)
    names = [*getattr(original, "__struct_fields__", original)]
    changes = draw(st.dictionaries(st.sampled_from(names), VALUES, max_size=1))
    return original | changes if isinstance(original, dict) else replace(original, **changes)


def call(method: str, **arguments: Any) -> st.SearchStrategy[tuple[str, dict[str, Any]]]:
    """Return a strategy for the name and the arguments of a call."""
    strategies = {
        name: each if isinstance(each, st.SearchStrategy) else st.just(each) for name, each in arguments.items()
    }
    return st.tuples(st.just(method), spoil(st.fixed_dictionaries(strategies)))


def compute(write: Any, get: Get) -> TransactionRequest:
    """Return a transaction that passes something to `Draft.write`."""
    gets = [Get("a"), Get("b"), Get("kept/a"), get]
    return TransactionRequest(gets, requester=Requester(), compute=lambda draft: draft.write(write))


CONTENTS = st.sampled_from([b"1", b'{"a":1}', b"no JSON", None])
WRITES = spoil(st.builds(Write, KEYS, CONTENTS, ttl_s=st.sampled_from([None, 3600])))
PATCHES = st.builds(Patch, KEYS, increment=st.just(1)) | st.builds(Patch, KEYS, merge=st.just(b'{"c":1}'))
OTHERS = (
    st.builds(Get, KEYS) | st.builds(Check, KEYS, st.just(Condition())) | st.builds(Check, KEYS, value=st.just(b"1"))
)
OPERATIONS = st.lists(WRITES | spoil(PATCHES) | spoil(OTHERS), min_size=1, max_size=2)
REQUESTS = spoil(
    st.builds(TransactionRequest, OPERATIONS) | st.builds(compute, WRITES | VALUES, spoil(st.builds(Get, KEYS)))
)
CALLS = st.one_of(
    call("write", writes=st.tuples(WRITES), ack=None, caller="plugin"),
    call("write", writes=st.tuples(WRITES)),
    call("transact", operations=OPERATIONS, idempotency_key=b"", caller="plugin"),
    call("transact_many", requests=st.lists(REQUESTS, min_size=1, max_size=1)),
    call("read", keys=st.tuples(KEYS | VALUES), from_store=False, max_bytes=math.inf),
    call("read_cached", keys=st.tuples(KEYS | VALUES)),
    call("scan", prefix="", key_range=None, after=None, limit=10),
    call("delete_prefix", prefix="gone/", after=None, limit=10, ack=None, caller="plugin", undo=True).filter(
        lambda drawn: drawn[1]["prefix"] == "gone/" or not isinstance(drawn[1]["prefix"], str)
    ),
)


def draw_calls(examples: int) -> list[tuple[str, dict[str, Any]]]:
    """Return generated calls. No node may run meanwhile, because Hypothesis fails if another thread uses `random`."""
    calls = []

    @settings(max_examples=examples, phases=[Phase.generate], database=None)
    @given(CALLS)
    def collect(drawn: tuple[str, dict[str, Any]]) -> None:
        calls.append(drawn)

    collect()
    return calls


class PluginNode:
    """A node with a plugin that makes any call."""

    url: str

    @hookimpl
    def kvcore_lifespan(self, context: Any) -> None:
        self._service = context.service
        self._loop = asyncio.get_running_loop()
        self._numbers = count()

    def run(self, method: str, arguments: dict[str, Any]) -> list[str]:
        """Make a call beside correct writes, and return its errors."""
        return asyncio.run_coroutine_threadsafe(self._run(method, arguments), self._loop).result(timeout=30)

    async def _run(self, method: str, arguments: dict[str, Any]) -> list[str]:
        value = b"%d" % next(self._numbers)
        result, written, transacted = await asyncio.gather(
            getattr(self._service, method)(**arguments),
            self._service.write([Write("other/written", value)]),
            self._service.transact([Write("other/transacted", value)]),
            return_exceptions=True,
        )
        assert isinstance(written, list)
        assert isinstance(written[0], WriteResult)
        assert isinstance(transacted, list)

        errors = [each for each in (result if isinstance(result, list) else [result]) if isinstance(each, Exception)]
        for error in errors:
            assert isinstance(error, TypeError | RequestError | ConditionFailedError)
            assert "crashed" not in str(error)
        return [type(error).__name__ for error in errors]

    def export(self) -> list[dict[str, Any]]:
        """Return the keys, without what depends on the time."""
        result = kvctl("export", "--url", self.url)
        assert result.exit_code == 0, result.stderr
        entries = [entry for entry in map(json.loads, result.stdout.splitlines()) if "key" in entry]
        return [entry | {"version": None, "expires_at": bool(entry.get("expires_at"))} for entry in entries]


@contextmanager
def open_node(server: BackgroundServer, config: dict[str, Any]) -> Iterator[PluginNode]:
    """Yield a running node. Keys under `kept/` have a history."""
    node = PluginNode()
    with server.open_node(config | {"history": {"prefixes": ["kept/"]}}, {"caller": node}) as node.url:
        yield node


@pytest.fixture
def sqlite(tmp_path: Path) -> dict[str, Any]:
    """Provide the settings of the default node."""
    return {"store": {"sqlite": {"path": str(tmp_path / "kvcore.db")}}}


@pytest.fixture
def production(database: Database, redis_servers: RedisServers, rabbitmq_cluster: RabbitCluster) -> dict[str, Any]:
    """Provide the settings of a node with all three servers, and a worker."""
    prefix = f"calls-{uuid4().hex}"
    redis = f"redis://:{redis_servers.password}@{redis_servers.master.address}"
    rabbitmq = f"amqp://{rabbitmq_cluster.username}:{rabbitmq_cluster.password}@{rabbitmq_cluster.hosts[0]}/"
    return {
        "store": {"backend": database.backend, database.backend: {"url": database.url(database.create_database())}},
        "cache": {"backend": "redis", "redis": {"url": redis, "namespace": prefix}},
        "queue": {"backend": "rabbitmq", "rabbitmq": {"url": rabbitmq, "prefix": prefix}},
        "worker": {"in_node": True},
    }


@pytest.mark.parametrize(
    ("profile", "examples"),
    [("sqlite", 200), pytest.param("production", 1500, marks=[pytest.mark.slow, pytest.mark.servers])],
)
def test_a_call_is_refused_or_harmless(
    _kvcore_server: BackgroundServer,  # noqa: PT019 - kvcore's fixture has this name
    request: pytest.FixtureRequest,
    profile: str,
    examples: int,
) -> None:
    """A node in memory gets the same calls, so a plugin's tests fail where production would."""
    calls = draw_calls(examples)
    config = request.getfixturevalue(profile)

    with open_node(_kvcore_server, {"profile": "memory"}) as in_memory:
        with open_node(_kvcore_server, config) as node:
            for method, arguments in calls:
                assert node.run(method, arguments) == in_memory.run(method, arguments)

            wait_until(lambda: node.export() == in_memory.export(), timeout_s=20, what="the stores have the same keys")

        with open_node(_kvcore_server, config) as restarted:
            assert restarted.export() == in_memory.export() != []
