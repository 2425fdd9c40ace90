"""What a plugin learns if it calls the service wrongly. `tests/plugins/test_plugin_calls.py` checks the data."""

import asyncio
import threading
from collections.abc import AsyncIterator, Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from enum import IntEnum, StrEnum
from typing import Any

import pytest
from msgspec.structs import force_setattr

from kvcore.config import resolve_mapping
from kvcore.node import plugin_service
from kvcore.node.runtime import open_node
from kvcore.plugin import (
    ZERO,
    Condition,
    ConditionFailedError,
    Get,
    KeyRange,
    Patch,
    RequestError,
    TransactionRequest,
    Write,
    WriteResult,
    detect_media_type,
    unwrap,
)
from kvcore.registry import load_plugins

ANY: Any = lambda value: value  # noqa: E731 - hides a wrong type from mypy
SECRET = "s3cret"  # noqa: S105 - an example


@pytest.fixture
def anyio_backend() -> str:
    """Use real time, because there are threads."""
    return "asyncio"


@pytest.fixture
async def service() -> AsyncIterator[Any]:
    """Provide the service as plugins get it."""
    plugins = load_plugins()
    async with open_node(resolve_mapping(plugins, {"profile": "memory"}), plugins) as node:
        yield node.plugin_service


async def compute(service: Any, function: Callable[..., object], *keys: str) -> object:
    """Run a function in a transaction, and raise its error."""
    (result,) = await service.transact_many([TransactionRequest([*map(Get, keys)], compute=ANY(function))])
    return unwrap(result)


async def async_function(_: object) -> None:
    """Do nothing."""


WRONG_TYPES: dict[str, Callable[[Any], Awaitable[object]]] = {
    r"Write.value must be bytes or None, not str: call encode": lambda s: s.write(
        [Write("ok", b"1"), Write("a", ANY(SECRET))]
    ),
    r"Write.ttl_s must be int or None, not float: round": lambda s: s.write([Write("a", b"1", ttl_s=ANY(60.0))]),
    r"Write.ttl_s must be int or None, not bool": lambda s: s.write([Write("a", b"1", ttl_s=True)]),
    r"Patch.increment must be int": lambda s: s.transact([Write("ok", b"1"), Patch("a", increment=ANY(19.9))]),
    r"Condition.version must be str": lambda s: s.write([Write("a", condition=Condition(ANY(1)))]),
    r"keys must be a list, not str": lambda s: s.read(SECRET),
    r"each of keys must be str, not bytes": lambda s: s.read_cached([b"a"]),
    r"writes must be a list, not Write": lambda s: s.write(Write("a")),
    r"caller must be str": lambda s: s.write([Write("ok", b"1")], caller=None),
    r"limit must be int": lambda s: s.scan("", limit=None),
    r"prefix must be str": lambda s: s.delete_prefix(None, limit=1),
    r"compute must not be async": lambda s: compute(s, async_function, "a"),
    r"compute .* or a generator": lambda s: compute(s, lambda draft: (yield), "a"),
    r"Write.value must be bytes or None, not int": lambda s: compute(
        s, lambda draft: draft.write(Write("ok", b"1"), Write("a", ANY(1))), "ok", "a"
    ),
}


@pytest.mark.parametrize("message", WRONG_TYPES)
async def test_a_wrong_type_is_named_and_nothing_is_written(service: Any, message: str) -> None:
    """Not even the correct writes of the same call are made."""
    with pytest.raises(TypeError, match=message) as caught:
        await WRONG_TYPES[message](service)

    assert SECRET not in str(caught.value)
    assert await service.transact([Get("ok")]) == [None]


@pytest.mark.parametrize(
    ("write", "message"),
    [
        (Write("a", SECRET.encode()), "set media_type"),
        (Write("a", b'{"s3cret":1,"s3cret":2}'), "no repeated member"),
        (Write("a", b"[" + b"1," * 140_000, "text/json"), "Write.value must be valid JSON"),
        (Write("a", b"no", detect_media_type(b"[]", for_write=True)), "Write.value must be valid JSON"),
        (Write("a", b"1", SECRET), "Write.media_type must be a media type"),
        (Write("a", b"1", condition=Condition(ANY(SECRET))), "Condition.version must be"),
    ],
    ids=["text", "repeated member", "long", "type of another value", "media type", "version"],
)
async def test_a_wrong_value_fails_only_its_write(service: Any, write: Write, message: str) -> None:
    """The results keep their order."""
    results = await service.write([write, Write("b", b"1"), write, Write("c", b"1")])

    assert [type(result) for result in results] == [RequestError, WriteResult, RequestError, WriteResult]
    assert message in str(results[0])
    assert SECRET not in str(results[0])


async def test_a_condition_for_an_absent_key_may_have_a_version(service: Any) -> None:
    """A plugin that follows changes builds such a condition from a deletion."""
    (deletion,) = await service.write([Write("a")], ack="stored")

    for version in (deletion.version, ZERO):
        create = Write("a", b"1", condition=Condition(version, exists=False))
        assert type((await service.write([create]))[0]) is WriteResult
        assert type((await service.write([create]))[0]) is ConditionFailedError
        await service.write([Write("a")], ack="stored")


async def test_wrong_values_outside_of_writes_are_refused(service: Any) -> None:
    """A plugin cannot vouch for its merge patch."""
    with pytest.raises(RequestError, match=r"operation 1: Patch\.merge must be valid JSON"):
        await service.transact([Get("a"), Patch("a", merge=b"no", is_merge_checked=True)])
    with pytest.raises(RequestError, match="ack must be"):
        await service.write([Write("a")], ack="store")
    with pytest.raises(RequestError, match="limit must be"):
        await service.delete_prefix("a", limit=0)
    with pytest.raises(RequestError, match=r"KeyRange\.start must be"):
        await service.scan("", key_range=KeyRange("\0"), limit=1)


async def test_what_resembles_a_type_is_converted(service: Any) -> None:
    """A later change of a `bytearray` does not reach the store."""
    key = ANY(StrEnum)("Key", {"A": "a"})["A"]
    one = ANY(IntEnum)("Step", {"ONE": 1})["ONE"]
    value = bytearray(b"1")
    await service.write([Write(key, ANY(value), "application/json; charset=utf-8")])
    value[:] = b"no"

    (entry,) = await service.transact([Patch(key, increment=one)], idempotency_key=b"\0\xff")
    assert entry.value == b"2"
    assert [item.key for item in (await service.scan("", limit=10**30)).items] == ["a"]
    assert len(await service.read({"a": 1, "b": 2}.keys())) == 2


async def test_a_subclass_is_initialized_only_once(service: Any) -> None:
    """Its `__post_init__` may change a member."""

    class Prefixed(Write, frozen=True):
        def __post_init__(self) -> None:
            force_setattr(self, "key", f"p/{self.key}")

    await service.write([Prefixed("a", b"1", ttl_s=60)])
    assert await service.transact([Get("p/a")]) != [None]


async def test_json_is_not_parsed_twice(service: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """That holds for a value that the plugin has detected, and for a stored value that it passes on."""
    monkeypatch.setattr(plugin_service, "check_json", pytest.fail)
    value = b'{"a":1}'
    await service.write([Write("a", value, detect_media_type(value, for_write=True))])
    await compute(service, lambda draft: draft.write(Write("b", draft.get("a").value)), "a", "b")

    (entry,) = await service.transact([Get("b")])
    assert entry.value == value
    assert type(entry.media_type) is str


async def test_concurrent_writes_keep_their_order_if_nothing_is_parsed(service: Any) -> None:
    """A large value that is no JSON takes no detour through a thread."""
    writes = [Write("a", value, "text/plain") for value in (b"x" * 500_000, b"new")]
    await asyncio.gather(*(service.write([write]) for write in writes))

    (entry,) = await service.transact([Get("a")])
    assert entry.value == b"new"


async def test_stored_bytes_do_not_become_json(service: Any) -> None:
    """The plugin has forgotten to pass the media type on."""
    await service.write([Write("a", b"text", "text/plain")])
    with pytest.raises(RequestError, match="set media_type"):
        await compute(service, lambda draft: draft.write(Write("a", draft.get("a").value)), "a")


async def test_a_thread_must_use_the_loop_of_the_node(service: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    """Much JSON is parsed outside of that loop, even if the plugin's threads have filled the default executor."""
    loop = asyncio.get_running_loop()
    loop.set_default_executor(ThreadPoolExecutor(max_workers=1))
    threads = []
    monkeypatch.setattr(plugin_service, "check_json", lambda _: threads.append(threading.get_ident()))
    writes = [Write(f"a{number}", b"[" + b"1," * 14_000 + b"1]") for number in range(10)]

    def job() -> object:
        for call in (service.write(writes), service.read(["a"]), service.scan("", limit=1)):
            with pytest.raises(RuntimeError, match="run_coroutine_threadsafe"):
                asyncio.run(call)
        return asyncio.run_coroutine_threadsafe(service.write(writes), loop).result(timeout=20)[0]

    assert isinstance(await asyncio.to_thread(job), WriteResult)
    assert threading.get_ident() not in threads != []
