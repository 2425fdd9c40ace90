"""Each test runs the code that a refusal of `put`, `update` or `memoize` suggests, and sees the call succeed."""

import dataclasses
import datetime as dt
import math
import re
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterator
from decimal import Decimal
from enum import Enum
from fractions import Fraction
from functools import partial
from pathlib import PurePath
from types import GenericAlias
from typing import Any, TypedDict
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import pytest
from pydantic import BaseModel, Field, SecretStr, create_model, field_serializer
from sqlalchemy import Column, ForeignKey, Integer, Table, create_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, MappedAsDataclass, Session, mapped_column, relationship

from deploy.servers.nodes import NodeProcess
from kvcore.client import Client
from kvcore.errors import RequestError

Color = Enum("Color", {"RED": "red"})
DAY = dt.date(2030, 1, 2)
NOW = dt.datetime(2030, 1, 2, tzinfo=dt.UTC)
TOKYO = NOW.astimezone(ZoneInfo("Asia/Tokyo"))

Store = Callable[[object, Any], None]
"""Stores a value that has a declared type, or raises RequestError."""


@dataclasses.dataclass
class Point:
    """A record."""

    x: int


class Base(MappedAsDataclass, DeclarativeBase):
    """The base of the dataclasses that SQLAlchemy maps."""


class Team(Base):
    """A row that its related rows refer back to."""

    __tablename__ = "team"
    id: Mapped[int] = mapped_column(primary_key=True)
    players: Mapped[list[Player]] = relationship(back_populates="team")


class Player(Base):
    """A row with a relationship that must not be loaded."""

    __tablename__ = "player"
    id: Mapped[int] = mapped_column(primary_key=True)
    team_id: Mapped[int] = mapped_column(ForeignKey("team.id"), init=False)
    team: Mapped[Team] = relationship(back_populates="players", init=False, lazy="raise")


@dataclasses.dataclass
class City:
    """An ordinary dataclass that is mapped afterwards."""

    id: int


Base.registry.map_imperatively(City, Table("city", Base.metadata, Column("id", Integer, primary_key=True)))


def get_refusal(call: Callable[..., object], *arguments: Any, **options: Any) -> str:
    """Return the message with which a call is refused."""
    with pytest.raises((RequestError, TypeError)) as caught:
        call(*arguments, **options)
    return str(caught.value)


def follow(refusal: str, before: str = "", **names: object) -> Any:
    """Return the result of the only code in a refusal, which must begin with `before`."""
    [code] = re.findall(f"`{before}([^`]*)`", refusal.replace("`type`", "type"))
    return eval(code, names)  # noqa: S307 - the code is the subject of the test


@pytest.fixture(scope="module")
def client(embedded: NodeProcess) -> Iterator[Client]:
    """Provide a client of the node. On a busy machine, a slow response must not count as an outage."""
    with pytest.MonkeyPatch.context() as monkeypatch:
        monkeypatch.setattr("kvcore.client._memoize.decorator.FALLBACK_WAIT_S", 10)
        with Client(embedded.url) as client:
            yield client


@pytest.fixture
def store(request: pytest.FixtureRequest, client: Client, caplog: pytest.LogCaptureFixture) -> Store:
    """Provide the `Store` of the method that the parameter names."""

    def memoize(value: object, type_: Any) -> None:
        runs = []

        def compute() -> object:
            runs.append(value)
            return value

        compute.__annotations__["return"] = type_
        memoized = client.memoize(ttl_s=60, name=uuid4().hex)(compute)
        results = [memoized(), memoized()]
        if len(runs) > 1:
            raise RequestError(caplog.messages[-1])
        assert results == [value, value]

    def update(value: object, type_: Any) -> None:
        key = uuid4().hex
        assert client.update(key, lambda _: value, type=type_, default=None) == value
        assert client.get_json(key, type=type_) == value

    def put(value: object, _: Any) -> None:
        client.put(uuid4().hex, value)

    return {"put": put, "update": update, "memoize": memoize}[request.param]


each_method = pytest.mark.parametrize("store", ["put", "update", "memoize"], indirect=True)


@pytest.mark.parametrize("store", ["update", "memoize"], indirect=True)
@pytest.mark.parametrize(
    ("value", "type_"),
    [
        (Decimal("19.50"), Decimal),
        ({"a": [NOW, None], "b": []}, dict[str, list[dt.datetime | None]]),
        ({1: {Color.RED}}, dict[int, set[Color]]),
        ([(DAY, b"\xff")], list[tuple[dt.date, bytes]]),
        ([Point(1)], list[Point]),
    ],
)
def test_a_type_that_fits_all_parts_is_accepted(store: Store, value: object, type_: Any) -> None:
    """The message asks for such a type, and does not guess it."""
    refusal = get_refusal(store, value, Any)
    assert "that fits all parts" in refusal
    assert not re.search(r"`(type=|->)", refusal)
    store(value, type_)


@pytest.mark.parametrize("store", ["update", "memoize"], indirect=True)
@pytest.mark.parametrize(
    ("value", "type_", "class_"),
    [(Counter("a"), Any, dict), (defaultdict(list), Any, dict), ("red", Color, Color)],
)
def test_only_a_conversion_is_suggested_if_no_type_helps(store: Store, value: object, type_: Any, class_: Any) -> None:
    """No type restores a `Counter`, and the other values differ from a type that the caller has chosen."""
    assert get_refusal(store, value, type_).endswith(f"Convert it to {class_.__name__}")
    store(class_(value), type_)


@pytest.mark.parametrize("store", ["update", "memoize"], indirect=True)
def test_a_float_becomes_the_decimal_that_it_shows(store: Store) -> None:
    """`Decimal(0.8)` would be accepted too, with all the digits of the float."""
    number = follow(get_refusal(store, 0.8, Decimal), value=0.8, Decimal=Decimal)
    assert number == Decimal("0.8")
    store(number, Decimal)


@each_method
@pytest.mark.parametrize(
    "member", [NOW, TOKYO, dt.timedelta(1), b"\xff", Color.RED, UUID(int=1), PurePath("a"), {1}, deque([1]), math.nan]
)
def test_a_member_of_a_mixed_dict_is_converted(store: Store, member: object) -> None:
    """No type is suggested, because none fits the other member."""
    converted = follow(get_refusal(store, {"name": "ada", "other": member}, Any), value=member)
    store({"name": "ada", "other": converted}, Any)


@pytest.mark.parametrize("store", ["update", "memoize"], indirect=True)
@pytest.mark.parametrize("member", [Decimal("19.50"), Decimal(20), (1, 2)])
def test_a_mixed_dict_can_become_a_dataclass(store: Store, member: object) -> None:
    """All remedies of the message work."""
    refusal = get_refusal(store, {"name": "ada", "other": member}, Any)
    store({"name": "ada", "other": follow(refusal, value=member)}, Any)

    assert refusal.endswith("For a dict with mixed members, use a dataclass or a TypedDict")
    class_ = dataclasses.make_dataclass("Record", [("name", str), ("other", type(member))])
    store(class_("ada", member), class_)

    typed_dict: Any = TypedDict
    store({"name": "ada", "other": member}, typed_dict("Record", {"name": str, "other": type(member)}))


@pytest.mark.parametrize("store", ["memoize"], indirect=True)
def test_a_declared_counter_becomes_a_dict(store: Store) -> None:
    """The result and its type agree already, so both must change."""
    assert "declare and return a dict" in get_refusal(store, Counter("a"), Counter[str])
    store(dict(Counter("a")), dict[str, int])


@pytest.mark.parametrize("stored", [[1], {"a": 1}])
def test_null_is_stored_with_a_type_that_allows_it(client: Client, key: str, stored: object) -> None:
    """The type must fit the stored value too."""
    client.put(key, stored, ack="stored")
    type_ = follow(get_refusal(client.update, key, lambda _: None), "type=")
    assert client.update(key, lambda _: None, type=type_) is None


@each_method
@pytest.mark.parametrize(("item", "type_"), [(Decimal("19.50"), Decimal), (DAY, dt.date), ({1}, set[int])])
def test_a_field_is_converted_or_gets_a_type(store: Store, item: object, type_: Any) -> None:
    """Both remedies of the message work."""
    vague = dataclasses.make_dataclass("Record", [("item", Any)])
    refusal = get_refusal(store, vague(item), vague)
    store(vague(follow(refusal, value=item)), vague)

    assert "give the field 'item' a type" in refusal
    exact = dataclasses.make_dataclass("Record", [("item", type_)])
    store(exact(item), exact)


@each_method
@pytest.mark.parametrize(
    ("type_", "item"),
    [
        (dt.datetime, TOKYO),
        (dt.datetime, NOW.replace(tzinfo=None, fold=1)),
        (dt.time, dt.time(1, tzinfo=ZoneInfo("Asia/Tokyo"))),
    ],
)
def test_a_time_is_converted(store: Store, type_: Any, item: object) -> None:
    """JSON has neither the zone nor `fold`."""
    class_ = dataclasses.make_dataclass("Record", [("item", type_)])
    store(class_(follow(get_refusal(store, class_(item), class_), value=item, datetime=dt)), class_)


@each_method
def test_a_secret_gets_a_serializer(store: Store) -> None:
    """Without the serializer, Pydantic writes asterisks."""

    class Login(BaseModel):
        token: SecretStr

    refusal = get_refusal(store, Login(token=SecretStr("t")), Login)
    serializer = follow(refusal, "@", field_serializer=lambda name: field_serializer("token" if name is ... else name))

    class OpenLogin(Login):
        @serializer  # type: ignore[untyped-decorator]  # it comes from the message
        def reveal(self, token: SecretStr) -> str:
            return token.get_secret_value()

    store(OpenLogin(token=SecretStr("t")), OpenLogin)


@each_method
def test_an_excluded_field_is_included(store: Store) -> None:
    """The message names the option and the field."""
    hidden = create_model("User", note=(str, Field(default="", exclude=True)))
    assert get_refusal(store, hidden(note="a"), hidden).endswith("Remove `exclude=True` from the field `note`")

    shown = create_model("User", note=(str, Field(default="")))
    store(shown(note="a"), shown)


@each_method
@pytest.mark.parametrize(
    "make_row", [lambda: Team(1, [Player(1)]), lambda: Team(1, [Player(1)]).players[0], lambda: City(1)]
)
def test_a_mapped_dataclass_is_copied(store: Store, make_row: Callable[[], object]) -> None:
    """Neither a cycle, nor a field that cannot be loaded, gets another remedy."""
    engine = create_engine("sqlite://")
    Base.metadata.create_all(engine)
    model = create_model("Model", id=(int, ...))

    with Session(engine) as session:
        row = make_row()
        session.add(row)
        session.commit()
        copy = follow(get_refusal(store, row, Any), Model=model, row=row)
    engine.dispose()

    store(copy, model)


@pytest.mark.parametrize("options", [{"type": Team}, {"type": City}, {"default": City(1)}])
def test_a_mapped_dataclass_is_no_type(client: Client, key: str, options: Any) -> None:
    """Such a class cannot be filled from JSON."""
    client.put(key, {"id": 1}, ack="stored")
    assert "without a table" in get_refusal(client.update, key, lambda row: row, **options)


def test_a_fraction_becomes_a_string(client: Client, key: str) -> None:
    """A float would be rounded."""
    client.put(key, follow(get_refusal(client.put, key, Fraction(1, 3)), value=Fraction(1, 3)))
    assert client.get_json(key) == "1/3"


def test_what_a_type_would_lose_is_updated_as_plain_json(client: Client, key: str) -> None:
    """The type lacks `y`."""
    client.put(key, [{"x": 1, "y": 2}], ack="stored")
    refusal = get_refusal(client.update, key, lambda points: points * 2, type=list[Point])
    assert follow(refusal, client=client, key=key, function=lambda points: points * 2) == [{"x": 1, "y": 2}] * 2

    assert "Give the type a field" in refusal
    complete = dataclasses.make_dataclass("Point", [("x", int), ("y", int)])
    type_: Any = GenericAlias(list, complete)
    assert client.update(key, lambda points: points[:1], type=type_) == [complete(1, 2)]


@pytest.mark.parametrize("type_", [Any, list[create_model("Price", net=(Decimal, ...))]])  # type: ignore[misc]  # a value
def test_a_long_number_is_read_as_a_decimal_of_a_dataclass(client: Client, key: str, type_: Any) -> None:
    """Both plain JSON and Pydantic read the number as a float."""
    net = Decimal("0.10000000000000000001")
    client.put(key, [{"net": net}], ack="stored")
    assert "dataclass" in get_refusal(client.update, key, lambda prices: prices * 2, type=type_)

    price = dataclasses.make_dataclass("Price", [("net", Decimal)])
    type_ = GenericAlias(list, price)
    assert client.update(key, lambda prices: prices * 2, type=type_) == [price(net)] * 2


def test_a_memoized_function_gets_a_name_and_a_key(client: Client, key: str) -> None:
    """The function is a closure, and takes a connection."""

    def find(connection: object, product: str = "tea") -> str:
        return f"{key}{product}{uuid4()}"

    memoize = partial(
        client.memoize, ttl_s=60, name=follow(get_refusal(client.memoize(ttl_s=60), find), "name=", tenant=key)
    )
    refusal = get_refusal(memoize()(find), object())
    memoized = memoize(key=follow(refusal.replace("...", "product"), "key="))(find)
    assert memoized(object()) == memoized(object()) != memoized(object(), "milk")
