"""The types of Python 3.15 as values: `frozendict`, `sentinel`, and a `TypedDict` with `extra_items`."""

from collections.abc import Mapping
from dataclasses import dataclass
from datetime import date
from itertools import count
from typing import Never, NotRequired, TypedDict

import pytest

from kvcore.client import Client
from kvcore.errors import RequestError


class Votes(TypedDict, extra_items=int):
    """Has extra items."""

    total: int


class MoreVotes(Votes):
    """Inherits them."""

    blank: NotRequired[int]


class OnlyTotal(Votes, closed=True):
    """Drops what it inherits."""


class NoOthers(TypedDict, extra_items=Never):
    """Is closed in another spelling."""

    total: int


@dataclass
class Poll:
    """Has them at some depth, and refers to itself."""

    rounds: list[Votes | None]
    previous: Poll | None = None


@dataclass
class Job:
    """Has a constant default."""

    labels: Mapping[str, object] = frozendict()


@dataclass
class FrozenJob:
    """Declares a frozendict."""

    labels: frozendict[str, int]


class Query(frozendict):
    """A subclass is another argument than a dict."""


@pytest.fixture
def kv(embedded):
    with Client(embedded.url) as client:
        yield client


@pytest.mark.parametrize("type_", [Votes, MoreVotes, dict[str, Votes], Poll])
def test_a_type_with_extra_items_is_refused_with_a_remedy(kv, key, type_):
    kv.put(key, {"total": 7, "tea": 7})
    with pytest.raises(TypeError, match=r"Votes would lose its `extra_items`\. Declare the value as a `dict`"):
        kv.get_json(key, type=type_)
    with pytest.raises((TypeError, RequestError), match="extra_items"):
        kv.update(key, lambda _: {"total": 0}, type=type_)
    assert kv.get_json(key) == {"total": 7, "tea": 7}


@pytest.mark.parametrize("type_", [OnlyTotal, NoOthers])
def test_a_closed_typed_dict_is_read(kv, key, type_):
    kv.put(key, {"total": 7})
    assert kv.get_json(key, type=type_) == {"total": 7}


def test_a_record_can_have_a_frozendict_for_a_dict_and_the_reverse(kv, key):
    for record in (Job(), Job(frozendict(a=[frozendict(b=1)])), FrozenJob({"a": 1})):
        kv.put(key, record)
        assert kv.get_json(key, type=type(record)) == record

    with pytest.raises(RequestError, match="would change from date to str"):
        kv.put(key, Job(frozendict(day=date(2030, 1, 1))))


def test_an_update_takes_and_returns_a_frozendict(kv, key):
    for expected in (1, 2):
        kv.update(key, lambda old: frozendict(old) | {"n": old["n"] + 1}, default=frozendict(n=0))
        assert kv.get_json(key) == {"n": expected}


@pytest.mark.parametrize(("called", "invalidated"), [(frozendict, frozendict), (frozendict, dict), (Query, Query)])
def test_an_invalidation_finds_an_equal_frozendict(kv, key, called, invalidated):
    numbers = count()
    find = kv.memoize(ttl_s=300, name=key.replace("/", "-"))(lambda query: next(numbers))

    assert [find(called(a=1, b=2)), find(called(b=2, a=1))] == [0, 0]
    find.invalidate(invalidated(b=2, a=1))
    assert find(called(a=1, b=2)) == 1


def test_a_frozendict_is_cached_and_each_call_gets_the_declared_type(kv, key):
    numbers = count()

    @kv.memoize(ttl_s=300, name=key.replace("/", "-"))
    def load() -> Mapping[str, int]:
        return frozendict(n=next(numbers))

    assert [(type(result), result) for result in (load(), load())] == [(dict, {"n": 0})] * 2


ALL, NONE = sentinel("ALL"), sentinel("NONE")


def test_a_global_sentinel_can_be_an_argument(kv, key):
    numbers = count()
    find = kv.memoize(ttl_s=300, name=key.replace("/", "-"))(lambda limit=ALL: next(numbers))

    assert [find(), find(ALL), find(NONE), find("ALL")] == [0, 0, 1, 2]
    with pytest.raises(TypeError, match="cannot be part of a key"):
        find(sentinel("ALL"))
