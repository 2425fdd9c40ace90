"""The Python client in applications: forks, threads, event loops, cancellation, proxies and their own types."""

import asyncio
import dataclasses
import enum
import gc
import inspect
import multiprocessing
import pickle
import random
import signal
import subprocess
import sys
import tracemalloc
from collections import UserString
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import UTC, datetime
from decimal import Decimal
from fractions import Fraction
from itertools import accumulate
from types import MappingProxyType
from typing import Any
from uuid import uuid4

import attrs
import httpx
import msgspec
import pytest

from deploy.servers import NginxProxy
from deploy.servers.nodes import NodeProcess
from deploy.servers.ports import HOST, free_port
from kvcore.client import AsyncClient, Check, Client, Get, Increment, Put, Retries, Value, Written
from kvcore.errors import InvalidKeyError, KvcoreError, RequestError
from kvcore.testing.waiting import eventually
from tests.api.calls import Endpoint
from tests.support.adapters import get_client_ports
from tests.support.fixtures import required
from tests.support.intercepting_proxy import Forward, intercepting_proxy

NO_RETRIES = Retries(tries=1, deadline_s=120, try_timeout_s=120)
"""A retry would hide a broken connection."""


@pytest.fixture
def keys(embedded: NodeProcess, key: str) -> list[str]:
    """Provide keys whose values are their names."""
    names = [f"{key}/{number}" for number in range(20)]
    with Client(embedded.url) as client:
        client.put_many({name: name for name in names})
    return names


def parse(value: Value | None) -> Any:
    """Return the JSON of a value, or None."""
    return value and value.json()


async def read_all(client: AsyncClient, keys: list[str]) -> list[Any]:
    """Read keys at once, and then one of them alone."""
    values = await asyncio.gather(*map(client.get, keys))
    assert parse(await client.get(keys[-1])) == keys[-1]
    return list(map(parse, values))


def count_connections(node: NodeProcess) -> int:
    """Return the number of connections from this process to a node."""
    return len(get_client_ports(node.port))


def run_in_children(work: Callable[[], None]) -> None:
    """Run a function in forked processes at once, and in this one."""
    children = [multiprocessing.get_context("fork").Process(target=work) for _ in range(3)]
    for child in children:
        child.start()
    try:
        work()
    finally:
        for child in children:
            child.join(60)
            child.kill()
    assert [child.exitcode for child in children] == [0, 0, 0]


@pytest.mark.filterwarnings("ignore:.*is multi-threaded, use of fork:DeprecationWarning")
def test_a_forked_process_has_its_own_connections(embedded: NodeProcess, keys: list[str]) -> None:
    """It never gets the response to another process, even if other threads were using the client during the fork."""
    with Client(embedded.url, retries=NO_RETRIES) as client:
        session = client.session()

        def read() -> None:
            for name in random.choices(keys, k=100):
                assert parse(session.get(name)) == name

        def read_and_close() -> None:
            read()
            client.close()

        read()
        run_in_children(read)
        with ThreadPoolExecutor(4) as pool:
            readers = [pool.submit(read) for _ in range(4)]
            child = multiprocessing.get_context("fork").Process(target=read_and_close)
            child.start()
        child.join(60)
        child.kill()
        assert child.exitcode == 0
        assert [reader.result() for reader in readers] == [None] * 4
        read()


@pytest.mark.filterwarnings("ignore:.*is multi-threaded, use of fork:DeprecationWarning")
async def test_a_process_can_be_forked_inside_an_event_loop(embedded: NodeProcess, keys: list[str]) -> None:
    """The child may use and close the client. The connections of the parent still work."""

    async def read_and_close() -> None:
        async with client:
            assert await read_all(client, keys) == keys

    def run_child() -> None:
        asyncio.run(read_and_close())
        gc.collect()

    async with AsyncClient(embedded.url, retries=NO_RETRIES) as client:
        await read_all(client, keys)
        child = multiprocessing.get_context("fork").Process(target=run_child)
        child.start()
        await eventually(lambda: asyncio.sleep(0, child.exitcode is not None), what="the child has ended")
        assert child.exitcode == 0
        assert await read_all(client, keys) == keys


def test_a_child_that_exits_leaves_the_connections_of_its_parent_alone(embedded: NodeProcess) -> None:
    """Unlike a child of `multiprocessing`, a child of `os.fork` runs the finalizers of everything that it inherited."""
    program = """
import asyncio, os, sys
from kvcore.client import AsyncClient, Retries

loop, client = asyncio.new_event_loop(), AsyncClient(sys.argv[1], retries=Retries(tries=1))
loop.run_until_complete(client.health())
if not os.fork():
    sys.exit()
os.wait()
loop.run_until_complete(client.health())
"""
    result = subprocess.run([sys.executable, "-c", program, embedded.url], capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr


@pytest.mark.filterwarnings("ignore:.*is multi-threaded, use of fork:DeprecationWarning")
def test_a_child_that_leaves_the_block_does_not_release_the_lock(embedded: NodeProcess, key: str) -> None:
    """`sys.exit` in a child leaves all blocks of its parent."""
    with Client(embedded.url) as client, client.lock(key, ttl_s=600) as lock:

        def leave() -> None:
            lock.__exit__(None, None, None)
            assert lock.remaining_s() == 0

        child = multiprocessing.get_context("fork").Process(target=leave)
        child.start()
        child.join(60)
        child.kill()
        assert child.exitcode == 0
        assert parse(client.get(key)) == lock.holder


def test_a_closed_client_can_be_entered_again(embedded: NodeProcess, keys: list[str]) -> None:
    """Tests start one application many times. Its sessions and its near cache work again too."""
    client, tasks = Client(embedded.url, cache_prefixes=keys[:1]), AsyncClient(embedded.url, cache_prefixes=keys[:1])
    session = client.session()

    async def use_tasks() -> None:
        async with tasks, asyncio.timeout(20):
            hits = tasks.near_cache_stats().hits
            while tasks.near_cache_stats().hits == hits:
                assert await read_all(tasks, keys) == keys

    for _ in range(2):
        asyncio.run(use_tasks())
        with client:
            assert parse(session.get(keys[1])) == keys[1]
        with pytest.raises(RuntimeError, match="closed"):
            client.get(keys[0])


async def test_a_client_that_is_dropped_closes_its_connections(
    embedded: NodeProcess, caplog: pytest.LogCaptureFixture
) -> None:
    """Nothing is logged, even if the garbage collector finds the client in a cycle."""
    before = get_client_ports(embedded.port)
    cycle: list[Any] = [Client(embedded.url), AsyncClient(embedded.url)]
    assert cycle[0].get("missing") is await cycle[1].get("missing") is None
    cycle.append(cycle)
    del cycle
    gc.collect()
    await eventually(lambda: asyncio.sleep(0, get_client_ports(embedded.port) <= before), what="they are closed")
    assert not caplog.records


def test_a_client_cannot_be_pickled() -> None:
    """The pickle would contain its token. The error says what to do."""
    with pytest.raises(TypeError, match="pass its URL"):
        pickle.dumps(Client())


async def test_a_lock_does_not_queue_behind_other_calls(embedded: NodeProcess, key: str) -> None:
    """Otherwise a busy client would renew it too late. A release takes the same way as a renewal."""
    async with AsyncClient(embedded.url, max_connections=1) as client:
        async with client.lock(key, ttl_s=600):
            calls = [asyncio.create_task(client.head(key)) for _ in range(100)]
            await asyncio.sleep(0)
        assert sum(map(bool, await asyncio.gather(*calls))) < 50


def test_one_client_serves_many_event_loops(
    embedded: NodeProcess, keys: list[str], caplog: pytest.LogCaptureFixture
) -> None:
    """They can follow each other or run in threads. Each closes its connections when it ends."""
    client, before = AsyncClient(embedded.url, retries=NO_RETRIES), count_connections(embedded)
    with ThreadPoolExecutor(4) as pool:
        assert list(pool.map(lambda _: asyncio.run(read_all(client, keys)), range(12))) == [keys] * 12
    assert count_connections(embedded) <= before
    asyncio.run(client.close())
    gc.collect()
    assert not caplog.records


def test_threads_get_their_own_results(embedded: NodeProcess, key: str) -> None:
    """Each reads what it has written, and every increment counts once."""

    def work(number: int) -> None:
        for value in range(10):
            client.put(f"{key}/{number}", [number, value])
            assert parse(client.get(f"{key}/{number}")) == [number, value]
            client.increment(key)

    with Client(embedded.url, retries=NO_RETRIES) as client, ThreadPoolExecutor(40) as pool:
        list(pool.map(work, range(40)))
        assert parse(client.get(key)) == 400


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::ResourceWarning", "ignore::pytest.PytestUnraisableExceptionWarning")
def test_an_exception_from_a_signal_handler_breaks_nothing(embedded: NodeProcess, keys: list[str]) -> None:
    """Celery's time limits and Ctrl-C raise at any line. The next call must not get the response to the last one."""

    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    previous = signal.signal(signal.SIGALRM, interrupt)
    try:
        with Client(embedded.url, retries=Retries(tries=1), max_connections=1) as client:
            for _ in range(2000):
                with suppress(KeyboardInterrupt):
                    signal.setitimer(signal.ITIMER_REAL, random.uniform(1e-6, 1e-3))
                    try:
                        client.get(keys[0])
                    finally:
                        signal.setitimer(signal.ITIMER_REAL, 0)
                assert parse(client.get(keys[1])) == keys[1]
    finally:
        signal.signal(signal.SIGALRM, previous)
        gc.collect()


async def test_cancelled_calls_leak_nothing(embedded: NodeProcess, keys: list[str]) -> None:
    """They are cancelled at every step of a request. Two connections are enough to go on."""
    before = count_connections(embedded)
    async with AsyncClient(embedded.url, retries=NO_RETRIES, max_connections=2) as client:
        for turns in range(60):
            calls = [*map(client.get, keys[: turns % 3 + 1]), client.head(keys[0]), client.head(keys[1])]
            tasks = list(map(asyncio.create_task, calls))
            for _ in range(turns):
                await asyncio.sleep(0)
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)
            assert await read_all(client, keys) == keys
        await eventually(
            lambda: asyncio.sleep(0, count_connections(embedded) <= before + 2), what="the connections are closed"
        )


async def test_ten_thousand_tasks_succeed(embedded: NodeProcess, keys: list[str], key: str) -> None:
    """Reads, writes and increments of one key start at once."""
    async with AsyncClient(embedded.url, retries=NO_RETRIES) as client:
        reads = asyncio.gather(*map(client.get, keys * 400))
        writes = asyncio.gather(*(client.put(f"{key}/new/{number}", number) for number in range(1800)))
        counts = await asyncio.gather(*(client.increment(key) for _ in range(200)))
        assert list(map(parse, await reads)) == keys * 400
        assert [written.key for written in await writes] == [f"{key}/new/{number}" for number in range(1800)]
        assert sorted(map(parse, counts)) == list(range(1, 201))


async def test_joined_increments_count_once(node: Endpoint, key: str) -> None:
    """Their response is lost, and one caller is cancelled. Each of the others retries, and gets its own count."""
    sizes, loop = list[int](), asyncio.get_running_loop()

    def lose_first_response(request: httpx.Request, forward: Forward) -> httpx.Response | None:
        response = forward()
        sizes.append(request.content.count(b'"increment"'))
        if len(sizes) > 1:
            return response
        loop.call_soon_threadsafe(tasks[0].cancel)
        return None

    with intercepting_proxy(node.url, lose_first_response) as url:
        async with AsyncClient(url) as client:
            tasks = [asyncio.create_task(client.increment(key, amount)) for amount in range(1, 21)]
            values = await asyncio.gather(*tasks[1:])
            assert sizes[0] == 20
            assert sum(sizes[1:]) == 19
            assert list(map(parse, values)) == list(accumulate(range(1, 21)))[1:]
            assert parse(await client.get(key, from_store=True)) == 210


async def test_watches_do_not_take_the_connections_of_other_calls(embedded: NodeProcess, key: str) -> None:
    """Both clients can wait for a change 100 times at once, and still write."""
    with Client(embedded.url, max_connections=1) as client, ThreadPoolExecutor(100) as pool:
        async with AsyncClient(embedded.url, max_connections=1) as async_client:
            cursor = client.changes(key).cursor
            options: dict[str, Any] = {"after": cursor, "wait_s": 60}
            pages = asyncio.gather(
                *(async_client.changes(key, **options) for _ in range(100)),
                *(asyncio.wrap_future(pool.submit(client.changes, key, **options)) for _ in range(100)),
            )
            await eventually(
                lambda: asyncio.sleep(0, count_connections(embedded) >= 200), what="all watches have started"
            )
            assert client.get(key) is None
            await async_client.put(key, 1)
            assert {page.changes[0].key for page in await pages} == {key}


async def test_a_joined_call_has_the_result_of_a_single_one(node: Endpoint, key: str) -> None:
    """This includes exact bytes, media types, expiry and errors, and calls that make a node refuse the whole batch."""
    json, missing = "application/json", "f" * 24
    deep: Any = []
    for _ in range(70):
        deep = [deep]
    calls: list[Callable[[AsyncClient, str], Awaitable[Any]]] = [
        lambda client, name: client.put(name, b' {"a": 1.10}\n', media_type=json, ttl_s=1000),
        lambda client, name: client.put(name, b"1", media_type="Application/JSON; charset=utf-8"),
        lambda client, name: client.put(name, b"\xff", media_type="text/plain; a=b"),
        lambda client, name: client.put(name, b""),
        lambda client, name: client.put(name, None, if_absent=True),
        lambda client, name: client.put(name, 1, if_match=missing),
        lambda client, name: client.put(name, b"{", media_type=json),
        lambda client, name: client.put(name, b"", media_type="nonsense"),
        lambda client, name: client.put(name, deep),
        lambda client, name: client.put(name, 1, ttl_s=0),
        lambda client, name: client.put(name, 1, if_match="nonsense"),
        lambda client, name: client.put(name, 1, idempotency_key="unconditional"),
        lambda client, name: client.put(name + "\0", 1),
        lambda client, name: client.put(name + "x" * 70_000, 1),
        lambda client, name: client.delete(name),
        lambda client, name: client.delete(name, if_match="*"),
        lambda client, name: client.increment(name, 5, ttl_s=1000),
        lambda client, name: client.increment(name, 2**63),
        lambda client, name: client.merge(name, {"a": None, "b": 1}),
        lambda client, name: client.expire(name, 5),
    ]

    def describe(result: object) -> object:
        if isinstance(result, Value):
            return result.data, result.media_type, result.expires_at is None
        return (result.stored, result.created) if isinstance(result, Written) else type(result)

    async def run(call: Callable[[AsyncClient, str], Awaitable[Any]], names: list[str]) -> list[object]:
        results = await asyncio.gather(*(call(client, name) for name in names), return_exceptions=True)
        assert all(isinstance(result, Value | Written | KvcoreError) for result in results), results
        values = await asyncio.gather(*map(client.get, names))
        return [(describe(result), describe(value)) for result, value in zip(results, values, strict=True)]

    async with AsyncClient(node.url) as client:
        for number, call in enumerate(calls):
            single = await run(call, [f"{key}/{number}"])
            assert await run(call, [f"{key}/{number}a", f"{key}/{number}b"]) == single * 2, number


async def test_a_large_value_is_not_copied_more_than_needed(embedded: NodeProcess, key: str) -> None:
    """A write sends the caller's bytes. A read builds its result, which aiohttp joins from parts."""
    data = b'"%s"' % (b"x" * 1_000_000)

    async def count_copies(call: Callable[[], object]) -> int:
        tracemalloc.start()
        try:
            if inspect.isawaitable(result := call()):
                await result
            return tracemalloc.get_traced_memory()[1] // len(data)
        finally:
            tracemalloc.stop()

    with Client(embedded.url) as client:
        async with AsyncClient(embedded.url) as async_client:
            assert client.get(key) is await async_client.get(key) is None
            assert await count_copies(lambda: client.put(key, data)) == 0
            assert await count_copies(lambda: async_client.put(key, data)) == 0
            assert await count_copies(lambda: client.get(key)) == 1
            assert await count_copies(lambda: async_client.get(key)) <= 2
            assert await count_copies(lambda: client.put_many({key: data}, media_type="application/json")) == 2


def test_many_keys_at_once(node: Endpoint, key: str) -> None:
    """There can be more than fit into a request. A failure is raised."""
    values = {f"{key}/{number}": number for number in range(1100)}
    with Client(node.url) as client:
        assert list(client.put_many(values, ttl_s=1000)) == list(values)
        assert {name: value.json() for name, value in client.get_many([*values, key, *values]).items()} == values
        assert list(client.delete_many(values)) == list(values)
        assert client.get_many(values) == client.get_many([]) == {}
        with pytest.raises(InvalidKeyError):
            client.put_many({key: 1, "\0": 1})


@pytest.fixture
def url_below_a_path(embedded: NodeProcess) -> Iterator[str]:
    """Provide the URL of a node behind an NGINX that decodes paths, merges slashes and resolves dots."""
    port = free_port()
    location = f"location /kvcore/ {{ proxy_pass {embedded.url}/; }}"
    with required(lambda: NginxProxy(f"server {{ listen {HOST}:{port}; {location} }}", port=port)) as proxy:
        yield f"{proxy.url}/kvcore/"


@pytest.mark.servers
def test_a_proxy_cannot_change_a_key(embedded: NodeProcess, url_below_a_path: str, key: str) -> None:
    """Every operation reaches the key that it was given, and no other."""
    with Client(url_below_a_path) as client, Client(embedded.url) as direct:
        direct.put(f"{key}/bob", "old")
        for name in (f"{key}/eve/../bob", f"{key}//bob", f"/{key}/bob", f"{key}/./bob", f"{key}%2Fbob", f"{key}/bob?"):
            assert client.get(name) is None
            assert client.head(name) is None
            client.put(name, 1)
            client.increment(name)
            assert parse(direct.get(name)) == parse(client.get(name)) == 2
            client.delete(name)
            assert direct.get(name) is None
            assert parse(direct.get(f"{key}/bob")) == "old"


class Text(str):
    """A string that shows itself as something else, as a member of `(str, Enum)` does."""

    __slots__ = ()

    def __str__(self) -> str:
        return "wrong"

    def __format__(self, specification: str) -> str:
        return "wrong"


@pytest.mark.parametrize(
    ("text", "number"),
    [
        (Text, float),
        (lambda text: enum.Enum("Name", {"member": text}, type=str).member, Fraction),  # type: ignore[attr-defined]  # just defined
        (UserString, Decimal),
        (sys.intern, lambda number: enum.IntEnum("Number", {"member": number}).member),  # type: ignore[attr-defined]  # just defined
    ],
    ids=["subclass-float", "enum-fraction", "userstring-decimal", "intenum"],
)
def test_any_string_and_any_number_works_in_every_argument(
    embedded: NodeProcess, key: str, text: Callable[[str], Any], number: Callable[[int], Any]
) -> None:
    """This includes the members of values."""
    retries = Retries(tries=number(2), deadline_s=number(60), try_timeout_s=number(30))
    name, ttl_s, stored = text(key), number(100), text("stored")
    with Client(text(embedded.url), token=text("unused"), retries=retries, max_connections=number(2)) as connection:
        client = connection.session(max_keys=number(10))
        version = text(client.put(name, {text("a"): [text("b"), number(1)]}, ttl_s=ttl_s, ack=stored).version)
        assert parse(client.get(name, min_version=version, wait_s=number(1))) == {"a": ["b", 1]}
        assert client.get(name, if_none_match=version) is version
        assert client.head(name, min_version=version, wait_s=number(1))
        client.put(name, b"1", media_type=text("application/json"), if_match=version, idempotency_key=text(uuid4().hex))
        assert parse(client.increment(name, number(2), ttl_s=ttl_s, if_match=text("*"))) == 3
        client.transaction(
            [Check(name, value=3), Increment(name, number(1), ttl_s), Get(name)], idempotency_key=text(uuid4().hex)
        )
        put = Put(name, b"", text("a/b"), ttl_s, text("*"), idempotency_key=text(uuid4().hex))
        assert isinstance(client.batch([put], ack=stored, max_operations=number(1))[0], Written)
        assert list(client.put_many({name: {}}, ttl_s=ttl_s)) == list(client.get_many([name])) == [key]
        assert parse(client.merge(name, {text("a"): text("b")})) == parse(client.expire(name, ttl_s)) == {"a": "b"}
        assert [item.key for item in client.keys(name, start=name, end=text("z"), page_size=number(1))] == [key]
        assert client.page(name, delimiter=text("/"), limit=number(1)).items
        assert client.changes(name, after=text("beginning"), wait_s=number(1), limit=number(1)).changes
        assert next(client.watch(name, after=text("beginning"), wait_s=number(1))).key == key
        client.delete(name, ack=stored)
        with client.lock(name, ttl_s=ttl_s, timeout_s=number(1)):
            pass
        assert client.delete_prefix(name, ack=stored).deleted == 0


def test_a_value_can_have_any_mapping(embedded: NodeProcess, key: str) -> None:
    """An attrs class works as a dataclass does."""
    point_class = attrs.make_class("Point", ["x"])
    with Client(embedded.url) as client:
        value = MappingProxyType({"yes": True, "point": point_class(1.5)})
        client.put(key, value)
        assert parse(client.get(key)) == {"yes": True, "point": {"x": 1.5}}
        with pytest.raises(RequestError, match="nan"):
            client.put(key, point_class(float("nan")))


@dataclasses.dataclass
class Order:
    """A dataclass with types that JSON does not have."""

    placed_at: datetime
    price: Decimal
    tags: set[str]
    photo: bytes
    weights: dict[int, float]


class Customer(msgspec.Struct, rename="camel"):
    """A Struct with dataclasses in it."""

    full_name: str
    orders: list[Order]


def test_dataclasses_and_structs_come_back_by_type(embedded: NodeProcess, key: str) -> None:
    """NaN would come back as None, so it is refused in them too."""
    order = Order(datetime(2030, 1, 2, tzinfo=UTC), Decimal("0.10000000000000000001"), {"a"}, b"\xff", {1: 0.5})
    customer = Customer("Ada", [order])
    with Client(embedded.url) as client:
        for value, value_type in ((order, Order), (customer, Customer), ([customer], list[Customer])):
            client.put(key, value)
            stored = client.get(key)
            assert stored is not None
            assert stored.json(value_type) == value
            with pytest.raises(msgspec.ValidationError):
                stored.json(int)
        order.weights[1] = float("nan")
        with pytest.raises(RequestError, match="nan"):
            client.put(key, customer)
