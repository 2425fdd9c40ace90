"""`invalidate` removes every spelling of a call, whatever decorator is below `memoize`."""

from collections.abc import Callable, Iterator
from functools import wraps
from typing import Any
from uuid import uuid4

import pytest

from deploy.servers.nodes import NodeProcess
from kvcore.client import Client

Function = Callable[..., str]
Call = tuple[tuple[str, ...], dict[str, str]]
SPELLINGS: list[Call] = [
    (("tea",), {}),
    ((), {"item": "tea"}),
    (("tea", "EUR"), {}),
    (("tea",), {"currency": "EUR"}),
    ((), {"currency": "EUR", "item": "tea"}),
]


def price(item: str, currency: str = "EUR") -> str:
    """Return another result at each run."""
    return f"{item} {currency} {uuid4()}"


def price_in_dollars(item: str, currency: str = "USD") -> str:
    """Its decorator changes the default."""
    return price(item, currency)


def price_in_session(_session: object, item: str, currency: str = "EUR") -> str:
    """Its decorator supplies the first argument."""
    return price(item, currency)


def in_euros(*args: str, **kwargs: str) -> str:
    """Give `price_in_dollars` another default."""
    return price_in_dollars(*args, **(kwargs if len(args) > 1 else {"currency": "EUR"} | kwargs))


DECORATED: dict[str, Function] = {
    "passes on": wraps(price)(lambda *args, **kwargs: price(*args, **kwargs)),
    "changes a default": wraps(price_in_dollars)(in_euros),
    "supplies an argument": wraps(price_in_session)(lambda *args, **kwargs: price_in_session(None, *args, **kwargs)),
    "has its own option": wraps(price)(lambda item, *args, verbose=False, **kwargs: price(item, *args, **kwargs)),
    "lacks wraps": lambda *args, **kwargs: price(*args, **kwargs),
}


@pytest.fixture
def client(embedded: NodeProcess) -> Iterator[Client]:
    """A client of the default node."""
    with Client(embedded.url) as opened:
        yield opened


@pytest.mark.parametrize("kind", DECORATED)
def test_each_spelling_invalidates_all(client: Client, key: str, kind: str) -> None:
    """The results for another item stay, unless nothing is known about the parameters."""
    memoized: Any = client.memoize(ttl_s=60, name=key)(DECORATED[kind])

    def call_all() -> set[str]:
        return {memoized(*args, **kwargs) for args, kwargs in SPELLINGS}

    coffee = memoized("coffee")
    for args, kwargs in SPELLINGS:
        before = call_all()
        assert call_all() == before
        memoized.invalidate(*args, **kwargs)
        assert call_all().isdisjoint(before)

    assert (memoized("coffee") == coffee) == (kind != "lacks wraps")
