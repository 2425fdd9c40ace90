"""`memoize` with annotations that cannot be evaluated where the function is defined.

This module must not import `annotations` from `__future__`, because that import would hide the fault.
"""

import os
import subprocess
import sys
from dataclasses import dataclass
from decimal import Decimal
from functools import partial
from pathlib import Path
from typing import Any, Self

import pytest

from deploy.servers.nodes import NodeProcess
from kvcore.client import Client
from kvcore.client._memoize import results as memo_results

APPLICATION = """
import asyncio, functools, sys, xml
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated
from kvcore.client import AsyncClient, Client
from kvcore.client._memoize import decorator

if TYPE_CHECKING:
    import xml.dom
    from sqlite3 import Connection

decorator.FALLBACK_WAIT_S = 10  # a busy machine must not count as an outage
client = Client()
async_client = AsyncClient()

def select(database: Connection, name: str) -> str:
    return name

@client.memoize(ttl_s=600, key=select)
def search(database: Connection, name: str) -> list[User] | None:
    print("search")
    return [User(name)]

@client.memoize(ttl_s=600, name="shop.wrapped", key=select)
@functools.lru_cache
def wrapped(database: Connection, name: str) -> User:
    print("wrapped")
    return User(name)

@client.memoize(ttl_s=600)
def parse(document: xml.dom.Node | None) -> User:
    print("parse")
    return User("Ada")

# Python cannot turn a lambda in an unquoted annotation into a valid string.
@client.memoize(ttl_s=600)
def count(user: User | None) -> Annotated[int, lambda number: number > 0]:
    return 1

# Python cannot turn an f-string in an unquoted annotation into a string at all.
LIMIT = 10

@client.memoize(ttl_s=600)
def page(size: Annotated[int, f"at most {LIMIT}"], after: Connection | None = None) -> list[User] | None:
    print("page")
    return [User("Ada")]

@async_client.memoize(ttl_s=600, key=select)
async def fetch(database: Connection, name: str) -> User:
    print("fetch")
    return User(name)

@dataclass
class User:
    name: str

    @classmethod
    @client.memoize(ttl_s=600)
    def list(cls) -> list[User]:
        print("list")
        return [cls("Ada")]

assert count(None) == 1
assert search(None, "Ada") == User.list() == page(1) == [User("Ada")]
assert wrapped(None, "Ada") == parse(None) == asyncio.run(fetch(None, "Ada")) == User("Ada")
"""


@dataclass
class User:
    """A result."""

    name: str

    def as_self(self) -> Self:
        return self

    def as_list_of_self(self) -> list[Self] | None:
        return [self]

    def as_user(self) -> User:
        return self


@pytest.fixture(autouse=True)
def patience(monkeypatch: pytest.MonkeyPatch) -> None:
    """On a busy machine, a slow response of the node must not count as an outage."""
    monkeypatch.setattr("kvcore.client._memoize.decorator.FALLBACK_WAIT_S", 10)


def test_unquoted_annotations_work_as_with_the_future_import(embedded: NodeProcess, tmp_path: Path) -> None:
    """Both styles find the same results in the cache, and the results keep their class."""

    def list_calls(header: str) -> list[str]:
        program = tmp_path / "shop.py"
        program.write_text(header + APPLICATION)
        environment = os.environ | {"KVCORE_URL": embedded.url}
        return subprocess.check_output([sys.executable, program], env=environment, text=True, timeout=100).split()

    assert list_calls("") == ["search", "list", "page", "wrapped", "parse", "fetch"]
    assert list_calls("") == []
    assert list_calls("from __future__ import annotations") == []


def test_a_result_keeps_a_local_class(embedded: NodeProcess, key: str) -> None:
    """Only the annotation names the class, so a string could not be resolved to that class."""

    @dataclass
    class Price:
        cents: int

    prices = [Price(400)]
    with Client(embedded.url) as client:

        @client.memoize(ttl_s=60, name=key)
        def find_price() -> Price:
            return prices.pop()

        assert find_price() == find_price() == Price(400)


@pytest.mark.parametrize("method", ["as_self", "as_list_of_self"])
def test_the_remedy_for_self_works(
    embedded: NodeProcess, key: str, caplog: pytest.LogCaptureFixture, method: str
) -> None:
    """With the name of the class, there is no second warning."""
    with Client(embedded.url) as client:
        memoize = client.memoize(ttl_s=60, prefix=key)
        memoize(getattr(User, method))(User("Ada"))
        assert (
            "Replace `Self` with the exact class of the result, and put the whole annotation in quotes" in caplog.text
        )

        caplog.clear()
        assert memoize(User.as_user)(User("Ada")) == User("Ada")
        assert caplog.text == ""


def test_a_hit_of_plain_json_is_not_searched_for_models(monkeypatch: pytest.MonkeyPatch) -> None:
    """That search would make a hit many times slower."""
    data = memo_results.encode_result([{"id": 1}], memo_results.UNRESOLVED)
    monkeypatch.setattr(memo_results, "walk", pytest.fail)
    assert memo_results.decode_result(data, memo_results.UNRESOLVED) == [{"id": 1}]


def test_a_hit_keeps_its_type_if_the_return_type_is_unknown(embedded: NodeProcess, key: str) -> None:
    """The function runs again, unless its result is plain JSON. Each namespace stands for a process."""
    source = "def find(name) -> 'Decimal | list[int]':\n    calls.append(name)\n    return results[name]"
    results = {"price": Decimal("19.90"), "sizes": [1, 2], "late": Decimal("0.10")}
    calls: list[str] = []

    with Client(embedded.url) as client:

        def define(namespace: dict[str, Any]) -> Any:
            namespace |= {"calls": calls, "results": results}
            exec(source, namespace)  # noqa: S102 - our own text
            return client.memoize(ttl_s=60, name=key)(namespace["find"])

        namespace: dict[str, Any] = {}
        resolved, unresolved = define({"Decimal": Decimal}), define(namespace)
        for name in ("price", "sizes"):
            for find in (resolved, unresolved, unresolved, resolved):
                assert repr(find(name)) == repr(results[name])
        assert calls == ["price"] * 3 + ["sizes"] * 2

        namespace["Decimal"] = Decimal  # as if the function had imported it
        assert [repr(unresolved("late")) for _ in range(2)] == ["Decimal('0.10')"] * 2
        assert calls.count("late") == 1


def test_a_partial_keeps_its_return_type(embedded: NodeProcess, key: str) -> None:
    """The type is resolved in the module of the function."""
    prices = [Decimal("19.90")]

    def find_price(tenant: str, product: str) -> Decimal:
        return prices.pop()

    with Client(embedded.url) as client:
        price = client.memoize(ttl_s=60, name=key)(partial(find_price, "shop"))
        assert [repr(price("tea")) for _ in range(2)] == ["Decimal('19.90')"] * 2
