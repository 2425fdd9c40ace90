"""Arguments and functions that differ do not share a key of `memoize`, or are refused."""

from collections import UserDict, defaultdict, deque
from collections.abc import Callable
from dataclasses import InitVar, dataclass, make_dataclass
from datetime import datetime, timedelta, timezone
from enum import Enum
from functools import lru_cache, partial, wraps
from pathlib import Path
from types import MappingProxyType
from typing import Any, Generic, NamedTuple, TypeVar
from uuid import UUID

import attrs
import msgspec
import pytest
from django.utils.datastructures import MultiValueDict
from pydantic import BaseModel, create_model

from kvcore.client._memoize.keys import derive_name, digest

T = TypeVar("T")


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


class Name(str):
    """A string with a slot."""

    __slots__ = ("_tenant",)


class Rows(list[int]):
    """A list with attributes."""


class Row(NamedTuple):
    """A tuple with names."""

    tenant: object


@attrs.define
class Order:
    """A class with slots."""

    tenant: object


class Page(BaseModel, Generic[T]):  # noqa: UP046 - applications still write this
    """A model whose subclasses Pydantic creates on demand."""

    item: T


def of_local_class(base: Any) -> object:
    """Return an object whose class could carry state."""

    class Local(base):  # type: ignore[misc]  # any kind of value
        pass

    return Local()


def make_closure(tenant: str) -> Callable[[], str]:
    """Return a function that captures a variable."""

    def show() -> str:
        return tenant

    return show


@wraps(abs)
def wrapper() -> None:
    """Capture nothing, but stand for another function."""


CARRIERS: list[Callable[[Any], object]] = [
    Shop,
    lambda state: with_tenant(Patch(), state),
    lambda state: with_tenant(UserDict(), state),
    lambda state: with_tenant(Name(), state),
    lambda state: with_tenant(Rows(), state),
    lambda state: defaultdict(list, tenant=state),
    lambda state: MultiValueDict({"tag": [state, "last"]}),
    lambda state: MappingProxyType({"tenant": state}),
    lambda state: Page[Any](item=state),
    Row,
    Order,
]


@pytest.mark.parametrize("make", CARRIERS)
def test_all_state_counts(make: Callable[[object], object]) -> None:
    """State that is not data is refused."""
    assert digest(make(1)) == digest(make(1))
    assert digest(make(1)) != digest(make(2))
    with pytest.raises(TypeError, match="class object cannot be part of a key"):
        digest(make(object()))


def test_similar_arguments_differ() -> None:
    """Most of them are equal to a neighbour."""
    noon = datetime.fromisoformat("2030-01-01T12:00")
    values: list[object] = [noon, noon.replace(fold=1), Patch(), Patch(name=None), deque(), deque(maxlen=1)]
    values += [noon.replace(tzinfo=timezone(timedelta(0), name)) for name in ("GMT", "WET")]
    values += [Path("a"), Path("b"), UUID(int=1), UUID(int=2), Shop, Patch]
    assert len(set(map(digest, values))) == len(values)


@pytest.mark.parametrize(
    "argument",
    [
        abs,
        with_tenant,
        Shop(1).price,
        defaultdict(lambda: 1),
        *map(of_local_class, (Patch, msgspec.Struct, int)),
        Enum("Plan", {"FREE": 1}),
        make_dataclass("Shop", [])(),
        create_model("Patch", __module__=__name__),
    ],
)
def test_functions_and_local_classes_are_no_arguments(argument: object) -> None:
    """A class from a factory is refused even if a global class has the same name."""
    with pytest.raises(TypeError, match="cannot be part of a key"):
        digest(argument)


class ReadsItsClass:
    """A factory could make several such classes, with the same source."""

    @staticmethod
    def rate() -> object:
        return __class__  # type: ignore[name-defined]


@pytest.mark.parametrize(
    ("function", "reason"),
    [
        (make_closure("a"), "captures the variable `tenant`"),
        (ReadsItsClass.rate, "captures the variable `__class__`"),
        (wrapper, "is a wrapper"),
        (lru_cache(with_tenant), "is a wrapper"),
        (Shop(1).price, "is a bound method"),
        (partial(with_tenant, 1), "is not defined with `def`"),
        (lambda: 1, "is not defined with `def`"),
    ],
)
def test_only_a_plain_function_has_a_name(function: Any, reason: str) -> None:
    """The error says why, and what to do."""
    with pytest.raises(TypeError, match=f"because it {reason}. Pass a `name`"):
        derive_name(function)


def test_a_function_without_a_file_is_named_by_its_code() -> None:
    """This is the case in an interactive session."""

    def name(result: int) -> str:
        namespace: dict[str, Any] = {"__name__": "session"}
        exec(f"def show(): return [{result} for _ in 'a']", namespace)  # noqa: S102 - the test's own code
        return derive_name(namespace["show"])

    assert name(1) == name(1) != name(2)
    assert name(1).startswith("session.show-")
