"""Pydantic models as values, and a timedelta as a TTL."""

import math
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, make_dataclass
from datetime import date, datetime, timedelta, timezone
from decimal import Decimal
from fractions import Fraction
from http import HTTPMethod
from pathlib import Path
from typing import Annotated, Any, Generic, Literal, TypeVar
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import msgspec
import pytest
from pydantic import BaseModel, Field, HttpUrl, RootModel, SecretStr, computed_field

from kvcore.client import Check, Client, Expire, Increment, Merge, Put, Value
from kvcore.contrib.django import KvcoreCache
from kvcore.errors import ForbiddenError, RequestError
from tests.support.fake_node import VERSION, FakeNode, describe_request, problem

T = TypeVar("T")


class Cat(BaseModel, strict=True, extra="forbid"):
    """A model that accepts only exactly what it has written."""

    kind: Literal["cat"] = "cat"
    born: date = Field(alias="bornOn")

    @computed_field
    def year(self) -> int:
        return self.born.year


class Dog(BaseModel):
    """A model with types that JSON lacks."""

    kind: Literal["dog"] = "dog"
    tag: bytes = b"rex"
    price: Decimal = Decimal("0.10")
    home: HttpUrl = HttpUrl("https://example.org/")


class Renamed(BaseModel):
    """A model whose aliases work in one direction."""

    written: int = Field(default=0, serialization_alias="out")
    read: int = Field(default=0, validation_alias="in")


class Box(BaseModel, Generic[T]):  # noqa: UP046 - applications still write this
    """A generic model."""

    item: T


@dataclass
class Owner:
    """A dataclass that msgspec cannot decode."""

    pet: Cat | Dog
    photo: bytes


class Shelter(msgspec.Struct):
    """A Struct, which Pydantic cannot decode."""

    cats: list[Cat]


CAT = Cat(bornOn=date(2020, 1, 2))
RENAMED = Renamed.model_validate({"written": 1, "in": 2})


def decode(data: bytes, type_: Any) -> Any:
    """Return JSON as a client reads it."""
    return Value(data=data, media_type="application/json", version=VERSION).json(type_)


@pytest.mark.parametrize(
    ("value", "type_"),
    [
        (CAT, Cat),
        ({"a": [CAT, None]}, dict[str, list[Cat | None]]),
        ([CAT, Dog(), 1], list[Cat | Dog | int]),
        (Dog(), Annotated[Cat | Dog, Field(discriminator="kind")]),
        (Owner(Dog(), b"\xff\xfe"), Owner),
        (Shelter([CAT]), Shelter),
        (RENAMED, Renamed),
        ([Box[tuple[Cat, Renamed]](item=(CAT, RENAMED))], list[Box[tuple[Cat, Renamed]]]),
        ([RootModel[set[int]]({1, 2})], list[RootModel[set[int]]]),
    ],
)
def test_a_model_comes_back_equal(node: FakeNode, value: object, type_: Any) -> None:
    """Another value is refused with the same error as for a dataclass."""
    Client("http://node").put("k", value)
    assert decode(node.last_request.content, type_) == value
    with pytest.raises(msgspec.ValidationError):
        decode(b'[{"kind": "cow"}]', type_)


@pytest.mark.parametrize("type_", [Renamed, Renamed | None, Renamed | Dog])
def test_an_old_pydantic_is_refused(monkeypatch: pytest.MonkeyPatch, type_: Any) -> None:
    """It would return the default of a field that has an alias."""
    monkeypatch.setattr("pydantic.VERSION", "2.10.6")
    with pytest.raises((TypeError, msgspec.ValidationError), match=r"2\.11 or newer"):
        decode(b'{"read": 2}', type_)


@pytest.mark.parametrize("operation", [Put("k", CAT), Merge("k", {"pet": CAT}), Check("k", value=CAT)])
def test_each_operation_writes_a_model_with_its_aliases(node: FakeNode, operation: Put) -> None:
    """Other programs expect these names."""
    node.respond_with(problem(403, "forbidden"))
    with suppress(ForbiddenError):
        Client("http://node").transaction([operation])
    assert "bornOn=2020-01-02" in describe_request(node.last_request)


@pytest.mark.parametrize("item", [math.nan, [SecretStr("secret")], object()])
def test_a_model_that_would_lose_data_is_refused(node: FakeNode, item: object) -> None:
    """Pydantic would write null for NaN, and asterisks for a secret."""
    with pytest.raises(RequestError, match="cannot be written as JSON"):
        Client("http://node").put("k", Box(item=item))
    assert not node.requests


@pytest.mark.parametrize(
    ("value", "message"),
    [
        (
            Box[datetime](item=datetime(2030, 1, 1, tzinfo=ZoneInfo("Asia/Tokyo"))),
            r"`value.astimezone\(datetime.UTC\)`$",
        ),
        (Box(item=datetime(2030, 1, 1, tzinfo=ZoneInfo("Asia/Tokyo"))), "only the offset"),
        ([make_dataclass("Offer", [("prices", list)])([Decimal("19.50")])], "to float.* field 'prices' a type"),
        (make_dataclass("Offer", [("prices", dict)])({1: 2}), "a key of Offer.prices .* Convert it to str,"),
        (make_dataclass("Offer", [("price", Decimal)])(1.5), r"`Decimal\(str\(value\)\)`$"),
        ({"day": date.min}, r"`value.isoformat\(\)`$"),
        (make_dataclass("Offer", [("price", int)])(None), "could not be read back"),
        (Fraction(1, 3), "would be rounded"),
    ],
)
def test_a_value_that_would_come_back_changed_is_refused(node: FakeNode, value: object, message: str) -> None:
    """The error names the part, and one remedy."""
    with pytest.raises(RequestError, match=message):
        Client("http://node").put("k", value)
    assert not node.requests


@pytest.mark.filterwarnings("ignore:Pydantic serializer warnings")
@pytest.mark.parametrize("zone", [ZoneInfo("UTC"), timezone(timedelta(hours=1), "CET")])
def test_conversions_that_lose_nothing_are_accepted(node: FakeNode, zone: Any) -> None:
    """A model converts what it reads, but neither its defaults nor what is assigned."""

    class Job(BaseModel, use_enum_values=True):
        at: datetime
        methods: list[HTTPMethod] = []
        folder: Path = Field(default="jobs")  # type: ignore[assignment]  # an unvalidated default
        trace: UUID = Field(default_factory=uuid4, exclude=True)
        notes: list[str] = Field(default_factory=list, exclude=True)

    job = Job(at=datetime.now(zone))
    job.methods = [HTTPMethod.GET]
    Client("http://node").put("k", job)

    job.notes.append("lost")
    with pytest.raises(RequestError, match="notes would not be kept"):
        Client("http://node").put("k", job)


def test_a_float_field_can_have_an_integer(node: FakeNode) -> None:
    """Type checkers allow that too."""
    Client("http://node").put("k", make_dataclass("Offer", [("price", float)])(0))
    assert node.last_request.content == b'{"price":0}'


@pytest.mark.parametrize(
    "write",
    [
        lambda client, ttl: client.put("k", 1, ttl_s=ttl),
        lambda client, ttl: client.put_many({"k": 1}, ttl_s=ttl),
        lambda client, ttl: client.increment("k", ttl_s=ttl),
        lambda client, ttl: client.merge("k", {}, ttl_s=ttl),
        lambda client, ttl: client.expire("k", ttl),
        lambda client, ttl: client.batch([Increment("k", ttl_s=ttl)]),
        lambda client, ttl: client.transaction([Expire("k", ttl)]),
        lambda client, ttl: client.lock("k", ttl_s=ttl).__enter__(),
        lambda _, ttl: KvcoreCache("http://node", {}).add("k", 1, ttl),
        lambda _, ttl: KvcoreCache("http://node", {"TIMEOUT": ttl}).add("k", 1),
    ],
)
def test_a_timedelta_is_a_ttl(node: FakeNode, write: Callable[[Client, timedelta], object]) -> None:
    """Its days count, and a fraction of a second is rounded up."""
    node.respond_with(problem(403, "forbidden"))
    with suppress(ForbiddenError):
        write(Client("http://node"), timedelta(days=1, milliseconds=1))
    assert "ttl=86401" in describe_request(node.requests[0])
