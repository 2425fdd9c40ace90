"""Arguments and callables that differ in any state do not share a key of `memoize`."""

from __future__ import annotations

import logging
from collections import UserDict, defaultdict, deque, namedtuple
from collections.abc import Callable
from dataclasses import InitVar, dataclass, make_dataclass
from datetime import datetime, timedelta, timezone
from enum import Enum
from functools import cached_property, lru_cache, partial, update_wrapper, wraps
from pathlib import Path
from typing import Any
from uuid import UUID

import attrs
import msgspec
import pytest
from django.utils.datastructures import MultiValueDict
from pydantic import BaseModel, create_model

from kvcore.client._memo_keys import derive_name, digest


@dataclass
class Shop:
    """A dataclass with state outside its fields."""

    tenant: InitVar[object]

    def __post_init__(self, tenant: object) -> None:
        self._tenant = tenant

    def price(self) -> object:
        return self._tenant


class Patch(BaseModel):
    """A model with a private attribute."""

    name: str | None = None
    _tenant: object = None


def with_tenant(value: Any, tenant: object) -> Any:
    """Give an object an attribute."""
    value._tenant = tenant
    return value


def of_local_class(base: Any, tenant: object) -> object:
    """Return a record whose class carries the state."""

    class Local(base):  # type: ignore[misc]  # any kind of record
        def show(self) -> object:
            return tenant

    return Local()


def scaled(factor: object, function: Any = abs) -> Any:
    """Return a wrapper."""
    return wraps(function)(lambda *args: function(*args) * factor)


CARRIERS: list[Callable[[Any], object]] = [
    Shop,
    lambda state: with_tenant(Patch(), state),
    lambda state: with_tenant(UserDict(), state),
    lambda state: with_tenant(type("Name", (str,), {"__slots__": ("_tenant",)})(), state),
    lambda state: with_tenant(type("Rows", (list,), {})(), state),
    lambda state: type("Id", (int,), {"tenant": state})(),
    lambda state: defaultdict(lambda: state),
    lambda state: MultiValueDict({"tag": [state, "last"]}),
    lambda state: Enum("Plan", {"FREE": state}).FREE,  # type: ignore[attr-defined]  # just defined
    lambda state: namedtuple("Row", "tenant")(state),
    lambda state: attrs.make_class("Row", ["tenant"], slots=True)(state),
    partial(of_local_class, Patch),
    partial(of_local_class, msgspec.Struct),
    lambda state: create_model("Row", tenant=(int | None, state)),
    lambda state: make_dataclass("Row", [("tenant", list[int], state)], slots=True, frozen=True),
    lambda state: msgspec.defstruct("Row", [("tenant", int, state)]),
    lambda state: type("Row", (), {"rate": cached_property(lambda _: state)}),
    lambda state: type("Row", (), {"_rate": lambda _: state}),
    lambda state: type("Row", (), {"rate": scaled(state, with_tenant)}),
]
CALLABLES: list[Callable[[Any], Any]] = [
    scaled,
    lambda state: wraps(abs)(lambda tenant=state: tenant),
    lambda state: lru_cache(scaled(state)),
    lambda state: scaled(logging.getLogger("shop"), scaled(state)),
    lambda state: scaled(1, scaled(state)),
    lambda state: scaled(lambda tenant=state: tenant),
    lambda state: with_tenant(scaled(1), state),
    lambda state: Shop(state).price,
    lambda state: scaled(1, Shop(state).price),
    lambda state: {"tenant": state}.get,
]


@pytest.mark.parametrize(
    ("identify", "make"), [(digest, make) for make in CARRIERS] + [(derive_name, make) for make in CALLABLES]
)
def test_all_state_counts(identify: Callable[[Any], str], make: Callable[[object], object]) -> None:
    """State that is not data is refused."""
    assert identify(make(1)) == identify(make(1))
    assert identify(make(1)) != identify(make(2))
    with pytest.raises(TypeError, match="class object cannot be part of a key"):
        identify(make(object()))


def test_similar_arguments_differ() -> None:
    """Most of them are equal to a neighbour."""
    noon = datetime.fromisoformat("2030-01-01T12:00")
    values: list[object] = [noon, noon.replace(fold=1), Patch(), Patch(name=None), deque(), deque(maxlen=1)]
    values += [noon.replace(tzinfo=timezone(timedelta(0), name)) for name in ("GMT", "WET")]
    values += [Path("a"), Path("b"), UUID(int=1), UUID(int=2), lambda: 1, lambda: 2]
    values += [create_model("Row", a=int), create_model("Row", b=int), create_model("Row", a=str)]
    assert len(set(map(digest, values))) == len(values)


def test_callables_whose_state_is_out_of_sight_need_a_name() -> None:
    """A variable may get its value only after the decoration."""

    def show() -> str:
        return tenant

    for function in (show, update_wrapper(partial(abs, 1), abs)):
        with pytest.raises(TypeError, match="unique `name`"):
            derive_name(function)
    tenant = "late"
