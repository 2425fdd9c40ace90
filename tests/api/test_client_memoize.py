"""`memoize` of the Python client. mypy checks each `assert_type`."""

import asyncio
import inspect
import math
import os
import subprocess
import sys
import threading
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from functools import cached_property, partial, wraps
from itertools import count
from pathlib import Path
from typing import Any, assert_type
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import httpx
import pytest
from pydantic import BaseModel, Field
from starlette.datastructures import QueryParams

from deploy.servers.nodes import NodeProcess
from kvcore.client import AsyncClient, Client
from kvcore.client._calls.retry import Wait
from kvcore.errors import UnavailableError
from tests.support.fake_node import FakeNode, FakeTransport, problem, value_response

SCRIPT = """
import os, sys, threading
from kvcore.client import Client

parent, started, finished = os.getpid(), threading.Event(), threading.Event()

@Client(sys.argv[1]).memoize(ttl_s=60)
def get_pid(names):
    if os.getpid() == parent and not names:
        started.set()
        finished.wait()
    return os.getpid()

print(get_pid(set("abcdefgh")), flush=True)
get_pid.invalidate(None)
threading.Thread(target=get_pid, args=[None]).start()
started.wait()
if os.fork() == 0:
    os._exit(get_pid(None) != os.getpid())
_, status = os.wait()
finished.set()
assert status == 0
"""


class User(BaseModel):
    """An argument and a result."""

    born: date


class Basket(BaseModel):
    """An argument that gets an attribute when it is used."""

    @cached_property
    def total(self) -> int:
        return 2


@pytest.fixture(autouse=True)
def patience(monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest) -> None:
    """On a busy machine, a slow response of a real node must not count as an outage."""
    if "embedded" in request.fixturenames:
        monkeypatch.setattr("kvcore.client._memoize.decorator.FALLBACK_WAIT_S", 10)


@pytest.fixture
def client(embedded: NodeProcess) -> Iterator[Client]:
    """Provide a client of the node."""
    with Client(embedded.url) as client:
        yield client


@pytest.fixture
def waiters(monkeypatch: pytest.MonkeyPatch) -> threading.Semaphore:
    """Provide a semaphore that is released whenever a caller begins to wait for another."""
    semaphore = threading.Semaphore(0)

    def wait(*arguments: Any) -> Wait:
        semaphore.release()
        return Wait(*arguments)

    monkeypatch.setattr("kvcore.client._memoize.decorator.Wait", wait)
    return semaphore


def test_equal_calls_share_a_result(client: Client, key: str) -> None:
    """Types count. The way of passing an argument, and the order in a dict or a set, do not."""
    numbers = count()

    @client.memoize(ttl_s=timedelta(minutes=1), name="number", prefix=key)
    def number(first: object, second: int = 2) -> int:
        return next(numbers)

    assert assert_type(number(1), int) == number(1, 2) == number(second=2, first=1)
    assert number({"a": {0, 8}, 1: 2}) == number({1: 2, "a": {8, 0}})
    different: list[object] = [1, True, 1.0, "1", b"1", Decimal(1), [1], (1,), {1}, {1: 0}, {"1": 0}, None, math.nan]
    different += [OrderedDict(a=1, b=1), OrderedDict(b=1, a=1), User(born=date.min), User(born=date.max)]
    queries = ("a=1&a=2", "a=1", "a=2")
    different += [*map(httpx.QueryParams, queries), *map(QueryParams, queries)]
    assert len(set(map(number, different * 2))) == len(different)
    assert {item.expires_at is None for item in client.keys(key)} == {False}

    one, text = number(1), number("1")
    assert_type(number.invalidate(first=1), None)
    assert number(1) != one
    assert number("1") == text
    number.invalidate_all()
    assert number("1") != text


@pytest.mark.parametrize(
    ("annotation", "result", "runs"),
    [
        (None, None, 1),
        (Any, {"a": [False]}, 1),
        ("OnlyForTypeCheckers", 1, 1),
        ("list[User]", [User(born=date.min)], 1),
        (tuple[bytes, Decimal, dict[int, date]], (b"\xff", Decimal("0.10"), {1: date.min}), 1),
        (Any, (1, 2), 2),
        (Any, Counter("a"), 2),
        (Any, object(), 2),
        (int, None, 2),
        (float, 2**53 + 1, 2),
        (float, True, 2),
        (Decimal, 0, 2),
        (int | float, 0, 1),
        (tuple[float, list[int]], (0, (1,)), 2),
        (dict, {"price": Decimal("19.50")}, 2),
        (datetime, datetime(2030, 1, 1, tzinfo=UTC), 1),
        (datetime, datetime(2030, 1, 1, tzinfo=ZoneInfo("America/New_York")), 2),
        (datetime, datetime(2030, 1, 1, tzinfo=ZoneInfo("UTC")), 2),
        pytest.param(str, "x" * (1 << 20), 2, id="too large"),
    ],
)
def test_a_hit_is_like_a_miss(
    client: Client, key: str, caplog: pytest.LogCaptureFixture, *, annotation: object, result: object, runs: int
) -> None:
    """A result that cannot be cached exactly is returned anyway, with one warning."""
    numbers = count()

    def compute() -> object:
        next(numbers)
        return result

    compute.__annotations__["return"] = annotation
    memoized = client.memoize(ttl_s=60, name=key)(compute)
    assert repr(memoized()) == repr(memoized()) == repr(result)
    assert next(numbers) == runs
    assert caplog.text.count("is not cached") == runs - 1


class Player(BaseModel):
    """A model whose default is not of the declared class."""

    score: float = 0


@pytest.mark.parametrize(
    ("annotation", "result", "expected"),
    [
        (float, 0, 0.0),
        (dict[str, list[float | None]], {"a": [1, 2.5, None]}, {"a": [1.0, 2.5, None]}),
        (Player, Player(), Player(score=0.0)),
    ],
)
def test_an_int_becomes_the_declared_float(
    client: Client, key: str, annotation: object, result: object, expected: object
) -> None:
    """The first call gets the same result as the later calls."""
    results = [result]

    def compute() -> object:
        return results.pop()

    compute.__annotations__["return"] = annotation
    memoized = client.memoize(ttl_s=60, name=key)(compute)
    assert repr(memoized()) == repr(memoized()) == repr(expected)


def test_a_result_of_an_earlier_return_type_is_replaced(client: Client, key: str) -> None:
    """A new release of an application needs no invalidation for this."""
    client.memoize(ttl_s=60, name=key)(lambda: "old")()
    numbers = count()

    @client.memoize(ttl_s=60, name=key)
    def number() -> int:
        return next(numbers)

    assert number() == number() == 0


def test_methods(client: Client) -> None:
    """The object is an argument like any other, so an object of a local class needs `key`."""
    numbers = [1, 0]

    @dataclass
    class Shop:
        name: str
        connection: object = None

        @client.memoize(ttl_s=60)
        def plain(self) -> str:
            return self.name

        @client.memoize(ttl_s=60, key=lambda self: self.name)
        def title(self) -> str:
            return super().__repr__()

        @client.memoize(ttl_s=60, name="price", key=lambda self, item: (self.name, item))
        def price(self, item: str = "tea") -> int:
            return numbers.pop()

    shop, other = Shop("a", object()), Shop("b")
    assert shop.title() == Shop("a").title() != other.title()
    with pytest.raises(TypeError, match="key=lambda self: "):
        other.plain()

    assert assert_type(shop.price(), int) == Shop("a").price(item="tea") == 0
    with pytest.raises(TypeError, match="first argument"):
        shop.price.invalidate("tea")  # type: ignore[attr-defined]  # mypy refuses this mistake too
    Shop.price.invalidate(shop)
    assert shop.price() == 1


def test_functions_with_equal_names_share_nothing(client: Client) -> None:
    """Functions that cannot be told apart are refused."""

    def make(value: object) -> Callable[[], str]:
        @client.memoize(ttl_s=60)
        def show(shown: object = value) -> str:
            return str(shown)

        return show

    assert make(1)() == "1"
    assert make(2)() == "2"

    def version() -> int:
        return 1

    assert client.memoize(ttl_s=60)(version)() == 1

    def version() -> int:  # type: ignore[no-redef]  # the same name on purpose
        return 2

    assert client.memoize(ttl_s=60)(version)() == 2

    with pytest.raises(TypeError, match="Pass a `name`"):
        client.memoize(ttl_s=60)(lambda: 1)
    with pytest.raises(TypeError, match="AsyncClient"):
        client.memoize(ttl_s=60)(asyncio.sleep)


@pytest.mark.parametrize("select", [None, lambda item, amount=1: (item, amount)])
def test_a_decorator_below_can_supply_an_argument(client: Client, key: str, select: Any) -> None:
    """The signature of the inner function then does not describe the calls."""

    def price(rate: int, item: int, amount: int = 1) -> int:
        return rate * item * amount

    def with_rate(rate: int) -> Any:
        wrapper = wraps(price)(lambda *args, **kwargs: price(rate, *args, **kwargs))
        return client.memoize(ttl_s=60, name=f"price-{rate}", key=select, prefix=key)(wrapper)

    assert with_rate(1)(4) == 4
    assert with_rate(100)(4) == 400
    assert with_rate(100)(4, 2) == 800
    assert len(list(client.keys(key))) == 3


@pytest.mark.parametrize("select", [None, lambda _, item, amount: (item, amount)])
def test_invalidation_above_a_wrapper_that_names_self(client: Client, key: str, select: Any) -> None:
    """An argument can be passed by position or by name."""

    def price(self: object, item: str, amount: int = 1) -> str:
        return f"{self}{item}{amount}{uuid4()}"

    wrapper = wraps(price)(lambda self, *args, **kwargs: price(self, *args, **kwargs))
    memoized: Any = client.memoize(ttl_s=60, name=key, key=select)(wrapper)

    first = memoized(None, "tea")
    assert memoized(None, item="tea") == first
    memoized.invalidate(None, item="tea")
    assert memoized(None, "tea") != first


def test_invalidation_ignores_cached_properties(client: Client, key: str) -> None:
    """The key does not, because such a property can be assigned."""
    rate = 1

    price = client.memoize(ttl_s=60, name=key)(lambda order: order.total * rate)
    order = Basket()
    assert price(order) == price(order) == 2

    rate = 5
    assert price(order) == 2
    price.invalidate(order)
    assert price(Basket()) == price(order) == 10

    order.total = 3
    assert price(order) == 15


def test_a_hit_knows_which_fields_were_set(client: Client, key: str) -> None:
    """A generated default keeps its value too."""

    class Order(BaseModel):
        id: UUID = Field(default_factory=uuid4)
        amount: int = 1

    @client.memoize(ttl_s=60, name=key)
    def list_orders() -> list[Order]:
        return [Order(), Order(amount=1)]

    assert list_orders() == list_orders()
    assert [order.model_fields_set for order in list_orders()] == [set(), {"amount"}]


def test_a_function_can_call_itself_with_the_same_arguments(client: Client) -> None:
    """A function that retries in this way does not wait for itself."""
    attempts = count()

    @client.memoize(ttl_s=60, name="fetch")
    def fetch() -> int:
        return next(attempts) or fetch()

    assert fetch() == fetch() == 1


def test_threads_share_one_run(client: Client, waiters: threading.Semaphore) -> None:
    """They share an exception too, which is not cached. Each thread gets its own copy of a result."""
    runs = count()

    @client.memoize(ttl_s=60, name="divide")
    def divide() -> list[float]:
        assert all(waiters.acquire(timeout=20) for _ in range(3))
        return [1 / next(runs)]

    with ThreadPoolExecutor(4) as pool:
        futures = [pool.submit(divide) for _ in range(4)]
        assert {type(future.exception()) for future in futures} == {ZeroDivisionError}
        results = list(pool.map(lambda _: divide(), range(4)))
    assert results == [[1]] * 4
    assert len(set(map(id, results))) == 4


@pytest.mark.parametrize("event", ["cancel", "invalidate", "invalidate_all"])
async def test_waiters_outlive_a_useless_run(
    embedded: NodeProcess, client: Client, key: str, waiters: threading.Semaphore, event: str
) -> None:
    """The first caller is cancelled, or another client invalidates meanwhile. One more run serves all waiters."""
    started, may_finish, runs = asyncio.Event(), asyncio.Event(), count()
    async with AsyncClient(embedded.url) as async_client:

        @async_client.memoize(ttl_s=60, name=key)
        async def number() -> int:
            run = next(runs)
            started.set()
            await may_finish.wait()
            return run

        first = asyncio.create_task(number())
        await started.wait()
        if event != "cancel":
            getattr(client.memoize(ttl_s=60, name=key)(lambda: 0), event)()

        impatient, *others = [asyncio.create_task(number()) for _ in range(3)]
        for _ in range(3):
            assert await asyncio.to_thread(waiters.acquire, timeout=20)
        impatient.cancel()
        if event == "cancel":
            first.cancel()
        may_finish.set()

        assert await asyncio.gather(*others) == [1, 1]
        assert assert_type(await number(), int) == 1
        await number.invalidate()
        assert await number() == 2
        assert inspect.iscoroutinefunction(number)


def test_a_silent_node_delays_one_call_in_ten_seconds(caplog: pytest.LogCaptureFixture) -> None:
    """The function just runs. An invalidation must not fail silently."""
    node, elapsed_s = FakeNode(), [0.0]

    def hang(request: httpx.Request) -> httpx.Response:
        elapsed_s.append(request.extensions["timeout"]["read"])
        raise httpx.ReadTimeout("")

    transport = partial(FakeTransport, node)
    client = Client("http://node", transport=transport, sleep=elapsed_s.append, clock=lambda: sum(elapsed_s))
    absolute: Any = client.memoize(ttl_s=60, name="abs")(abs)
    node.respond_with(hang)
    assert [absolute(-number) for number in range(100)] == list(range(100))
    assert sum(elapsed_s) == 1
    assert len(caplog.records) == 1

    elapsed_s.append(10)
    node.respond_with(problem(404, "key-not-found"), problem(503, "unavailable"), value_response(b'"hit"'), hang)
    assert absolute(1) == 1
    assert absolute(2) == "hit"
    with pytest.raises(UnavailableError):
        absolute.invalidate(1)


@pytest.mark.slow
def test_processes_share_results(embedded: NodeProcess, tmp_path: Path) -> None:
    """A script shares with its import, but not with another script. A fork does not wait for its parent's run."""
    for name in ("first", "second"):
        (tmp_path / f"{name}.py").write_text(SCRIPT)

    def run(seed: int, *arguments: str) -> bytes:
        environment = os.environ | {"PYTHONHASHSEED": str(seed)}
        command = [sys.executable, *arguments, embedded.url]
        return subprocess.check_output(command, cwd=tmp_path, env=environment, timeout=60)

    assert run(1, "first.py") == run(2, "-c", "import first") != run(1, "second.py")
