"""`get_json` and `update` of the Python client. mypy checks each `assert_type`."""

import asyncio
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from types import GenericAlias
from typing import Any, assert_type
from uuid import UUID, uuid4

import httpx
import msgspec
import pytest
from pydantic import BaseModel, Field, RootModel, SecretStr, computed_field

from deploy.servers.nodes import NodeProcess
from kvcore.client import AsyncClient, Client, Retries
from kvcore.errors import ConditionFailedError, KeyNotFoundError, RequestError, UnavailableError
from tests.api.calls import Endpoint
from tests.support.intercepting_proxy import Forward, intercepting_proxy


class Cart(BaseModel):
    """A typed value with a rule."""

    items: list[str] = Field(default=[], max_length=2)

    def add_tea(self) -> Cart:
        self.items.append("tea")
        return self


class Address(BaseModel):
    """A nested object."""

    city: str = ""


class User(BaseModel):
    """A class that knows only a part of the stored value."""

    visits: int = Field(default=0, validation_alias="visitCount")
    secret: str = Field(default="", exclude=True)
    home: Address = Address()
    earlier: list[Address] = []
    places: dict[str, Address] = {}
    rates: list[float] = []
    codes: set[int] = set()


class Depot(BaseModel):
    """An alternative to an address."""

    number: int


class Line(msgspec.Struct, omit_defaults=True):
    """A class that does not write all that it knows."""

    amount: int = 1


class Invoice(BaseModel):
    """A model whose JSON differs from its fields."""

    net: Decimal
    token: SecretStr
    owner: str = Field(exclude=True)

    @computed_field
    def gross(self) -> int:
        return int(self.net * 2)


def assign(**members: object) -> Callable[[User], User]:
    """Return a function that changes some members."""
    return lambda user: user.model_copy(update=members)


@pytest.fixture
def client(node: Endpoint) -> Iterator[Client]:
    """Provide a client of the node."""
    with Client(node.url) as client:
        yield client


@pytest.mark.parametrize("value", [None, False, 0, []])
def test_only_a_missing_key_gets_the_default(client: Client, key: str, value: object) -> None:
    """A stored null or false is a value."""
    assert client.get_json(key, default="default") == "default"
    with pytest.raises(KeyNotFoundError, match="pass `default`"):
        client.update(key, lambda old: [old])

    client.put(key, value)
    assert client.get_json(key, default="default") == value
    assert client.update(key, lambda old: [old], default=["default"]) == [value]


def test_values_have_their_types(client: Client, key: str) -> None:
    """A model as the default implies the type. A result that no reader could decode is not written."""
    assert assert_type(client.get_json(key), Any) is None
    assert assert_type(client.get_json(key, type=Cart), Cart | None) is None
    assert assert_type(client.get_json(key, type=list[int], default=[]), list[int]) == []
    assert assert_type(client.get_json(key, type=int, default=None), int | None) is None
    assert assert_type(client.get_json(key, type=Cart | int, default="none"), Cart | int | str) == "none"
    assert assert_type(client.update(f"{key}/count", lambda count: count + 1, default=0), int) == 1

    for count in (1, 2):
        assert assert_type(client.update(key, Cart.add_tea, default=Cart()), Cart).items == ["tea"] * count
    with pytest.raises(RequestError, match="at most 2"):
        client.update(key, Cart.add_tea, type=Cart)
    assert client.get_json(key, default=Cart(), from_store=True) == Cart(items=["tea", "tea"])
    with pytest.raises(msgspec.ValidationError, match=r"test_values.*Expected `bool`"):
        assert_type(client.get_json(key, type=bool, default=False), bool)

    days = client.update(f"{key}/days", lambda days: days | {date.min}, type=set[date], default=set())
    assert assert_type(days, set[date]) == {date.min}


def test_mistakes_change_nothing(client: Client, key: str) -> None:
    """A function may forget to return, or raise the error of a conflict. The value may not be JSON."""
    client.put(key, [1])
    with pytest.raises(TypeError, match="must return"):
        client.update(key, lambda items: items.append(2))
    with pytest.raises(ConditionFailedError, match=r"^(?!.*kept changing)"):
        client.update(key, lambda _: client.put(key, 0, if_absent=True))
    assert client.get_json(key) == [1]
    assert client.update(key, lambda _: None, type=list[int] | None) is None

    client.put(key, b"hello", media_type="text/plain")
    with pytest.raises(msgspec.DecodeError, match="text/plain, not JSON"):
        client.update(key, str.upper)


@pytest.mark.parametrize(
    ("stored", "function", "expected"),
    [
        (
            '{"secret":"s","visits":1,"new":[1.50, 1e2]}',
            assign(visits=2),
            '{"secret":"s","visits":2,"new":[1.50, 1e2]}',
        ),
        (' {"visitCount": 1}', assign(visits=2), '{"visitCount":2}'),
        ('{"earlier":[{"zip":1}]}', assign(visits=1), '{"earlier":[{"zip":1}],"visits":1}'),
        ('{"places":{"a":{}}}', assign(places={"b": Address()}), '{"places":{"b":{"city":""}}}'),
        ('{"rates":[1, 1e2]}', lambda user: assign(rates=[*user.rates, 2.5])(user), '{"rates":[1.0,100.0,2.5]}'),
        ("{}", assign(visits=0), '{"visits":0}'),
        ("{}", assign(home=Address(city="")), '{"home":{"city":""}}'),
        ('{"codes":[3,2,1]}', assign(codes={1, 2}), '{"codes":[1,2]}'),
    ],
)
def test_only_what_the_function_changes_is_changed(
    kvcore_client: Client, stored: str, function: Callable[[User], User], expected: str
) -> None:
    """All other members keep their stored text, and defaults are not added."""
    kvcore_client.put("user", stored.encode(), media_type="application/json")
    kvcore_client.update("user", function, type=User)
    assert kvcore_client.get_many(["user"])["user"].text() == expected


@pytest.mark.parametrize(
    ("function", "message"),
    [
        (assign(secret=""), r"result\.secret would not be kept\. Remove `exclude=True`"),
        (assign(earlier=[Address(), Address()]), "'earlier' was changed.* would lose 'zip'"),
        (assign(places={"a": Address(city="b")}), "'places' was changed.* would lose 'zip'"),
        (assign(codes={1, 2}), "would lose an element"),
        (lambda user: user.model_dump(), "from dict to User"),
    ],
)
def test_an_update_that_would_lose_data_is_refused(kvcore_client: Client, function: Any, message: str) -> None:
    """The value stays as it is."""
    stored = {"secret": "s", "earlier": [{"zip": 1}], "places": {"a": {"zip": 2}}, "codes": [1, 1]}
    kvcore_client.put("user", stored)
    with pytest.raises(RequestError, match=message):
        kvcore_client.update("user", function, type=User)
    assert kvcore_client.get_json("user") == stored


@pytest.mark.parametrize(
    "function",
    [
        lambda old: old | {"a": Depot(number=1)},
        lambda old: old | {"a": old["b"].model_copy()},
        lambda old: {"a": old["b"], "b": old["a"]},
        lambda old: {"b": old["b"], "c": old["a"].model_copy(update={"city": "c"})},
        lambda old: old | {"a": Address(), "c": old["a"].model_copy()},
    ],
)
def test_unknown_members_stay_with_their_object(kvcore_client: Client, function: Any) -> None:
    """A member with unknown members can be neither replaced nor renamed."""
    kvcore_client.put("places", {"a": {"city": "a", "zip": 1}, "b": {"city": "b", "zip": 2}})
    with pytest.raises(RequestError, match="would lose 'zip'"):
        kvcore_client.update("places", function, type=dict[str, Address | Depot])


@pytest.mark.parametrize(
    ("stored", "type_", "function", "expected"),
    [
        ('{"a":{"zip":1},"b":{"zip":2}}', dict[str, Address], lambda old: {"b": old["b"]}, '{"b":{"zip":2}}'),
        ('{"a":1.0,"b":19.50}', Any, lambda old: dict(reversed(old.items())), '{"b":19.50,"a":1.0}'),
        ('{"a":{"price":19.50}}', Any, lambda _: {"a": {"price": 20}}, '{"a":{"price":20}}'),
        ('{"a":{"price":19.50,"n":1}}', Any, lambda old: {"a": old["a"] | {"n": 2}}, '{"a":{"price":19.5,"n":2}}'),
        ('[19.50,19.5,{"a":1.000}]', Any, lambda old: [*old, 0], '[19.5,19.5,{"a":1.0},0]'),
        ('{"amount":2,"tax":1}', Line, lambda _: Line(), '{"tax":1}'),
        ('{"city":"a","zip":1}', Address | Depot, lambda _: Depot(number=1), '{"zip":1,"number":1}'),
        ('["2030-01-01T00:00:00.000Z"]', list[datetime], lambda old: old[1:], "[]"),
        ("[2,1]", set[float], lambda old: old - {1}, "[2.0]"),
        ('[{"zip": 1}]', list[Address], lambda old: old, '[{"zip": 1}]'),
    ],
)
def test_what_loses_nothing_else_is_accepted(
    kvcore_client: Client, stored: str, type_: Any, function: Any, expected: str
) -> None:
    """A function may remove members, reorder a dict, replace a number, or change the class."""
    kvcore_client.put("key", stored.encode(), media_type="application/json")
    kvcore_client.update("key", function, type=type_)
    assert kvcore_client.get_many(["key"])["key"].text() == expected


@pytest.mark.parametrize(
    ("element", "type_", "message"),
    [
        ("19.500000000000000001", Any, "a digit.*Decimal"),
        ("0.10000000000000000001", list[float], "a digit"),
        ('{"zip":1}', list[Address], r"'zip'.*`client.update\(key, function\)`"),
        ('"2030-01-01T00:00:00.123456789Z"', list[datetime], "another form"),
        ("1.5", list[RootModel[Decimal]], "writes as a string"),
    ],
)
def test_a_list_counts_as_one_member(kvcore_client: Client, element: str, type_: Any, message: str) -> None:
    """Appending would write the other elements anew."""
    kvcore_client.put("key", f"[{element}]".encode(), media_type="application/json")
    with pytest.raises(RequestError, match=message):
        kvcore_client.update("key", lambda old: old * 2, type=type_)


@pytest.mark.parametrize(
    ("number", "type_"),
    [("0.10000000000000000001", Any), ("9007199254740993.0", Any), ("1e-400", Any), ("9007199254740993", float)],
)
@pytest.mark.parametrize(
    ("template", "container", "function"),
    [
        ("%s", lambda item: item, lambda old: old + 2),
        ('{"a":%s}', lambda item: GenericAlias(dict, (str, item)), lambda old: {"a": old["a"] + 2}),
        ('{"a":%s}', lambda item: GenericAlias(dict, (str, item)), lambda old: {"b": old["a"]}),
        ("[%s]", lambda item: GenericAlias(list, item), lambda old: [old[0] + 2]),
        (
            '{"a":{"b":%s}}',
            lambda item: GenericAlias(dict, (str, GenericAlias(dict, (str, item)))),
            lambda old: {"a": {"b": old["a"]["b"] + 2}},
        ),
    ],
)
def test_a_number_that_was_read_rounded_is_not_changed(
    kvcore_client: Client, *, number: str, type_: Any, template: str, container: Any, function: Any
) -> None:
    """The function has computed its result from another number than the stored one."""
    kvcore_client.put("key", (template % number).encode(), media_type="application/json")
    with pytest.raises(RequestError, match="would lose a digit"):
        kvcore_client.update("key", function, type=container(type_))
    assert kvcore_client.get_many(["key"])["key"].text() == template % number


def test_members_that_a_class_does_not_write_are_no_obstacle(kvcore_client: Client) -> None:
    """These are secrets, and excluded and computed fields."""
    stored = {"net": "1", "token": "t", "owner": "o", "gross": 2}
    kvcore_client.put("invoice", stored)
    default = Invoice.model_validate(stored)
    kvcore_client.update("invoice", lambda old: old.model_copy(update={"net": Decimal(2)}), default=default)
    assert kvcore_client.get_json("invoice") == stored | {"net": "2", "gross": 4}

    with pytest.raises(RequestError, match="Give the secret a serializer"):
        kvcore_client.update("invoice", lambda old: old.model_copy(update={"token": SecretStr("u")}), type=Invoice)


def test_what_was_read_inexactly_is_not_written(kvcore_client: Client) -> None:
    """A number would lose digits, and a key would be stored twice."""
    kvcore_client.put("invoice", {"net": Decimal("1234567890.123456789012"), "token": "t", "owner": "o"})
    with pytest.raises(RequestError, match="Pydantic reads as a float"):
        kvcore_client.update("invoice", lambda old: old.model_copy(update={"net": old.net + 1}), type=Invoice)

    kvcore_client.put("counts", {str(UUID(int=255)).upper(): 1})
    with pytest.raises(RequestError, match="another spelling"):
        kvcore_client.update("counts", lambda counts: dict.fromkeys(counts, 2), type=dict[UUID, int])


def test_a_default_can_be_plain_json(kvcore_client: Client) -> None:
    """The function gets the default as the type."""
    default: Any = {}
    assert kvcore_client.update("cart", Cart.add_tea, type=Cart, default=default) == Cart(items=["tea"])


def test_a_copy_of_a_dataclass_does_not_change_its_defaults(kvcore_client: Client) -> None:
    """So they are not stored."""

    @dataclass
    class User:
        visits: int
        plan: str = "free"

    kvcore_client.put("user", {"visits": 1})
    kvcore_client.update("user", lambda user: replace(user, visits=2), type=User)
    assert kvcore_client.get_json("user") == {"visits": 2}


def test_a_generated_default_is_stored(kvcore_client: Client) -> None:
    """Otherwise the next read would have another id than the result."""

    class Order(BaseModel):
        id: UUID = Field(default_factory=uuid4)
        day: date = Field(default_factory=date.today)
        notes: list[str] = Field(default_factory=list)

    kvcore_client.put("order", {})
    assert kvcore_client.update("order", lambda order: order, type=Order) == kvcore_client.get_json("order", type=Order)
    assert list(kvcore_client.get_json("order")) == ["id", "day"]


def test_the_second_update_gets_the_same_type(kvcore_client: Client) -> None:
    """A default implies its own class, but not the classes of its members."""
    for expected in ("0.10", "0.20"):
        assert str(kvcore_client.update("sum", lambda total: total + Decimal("0.10"), default=Decimal(0))) == expected
    assert kvcore_client.get_json("sum", default=Decimal(0)) == Decimal("0.20")

    with pytest.raises(RequestError, match="pass a `type` that fits"):
        kvcore_client.update("new", lambda totals: totals, default=[Decimal(0)])
    with pytest.raises(RequestError, match="from Decimal to float"):
        kvcore_client.update("new", lambda totals: [*totals, Decimal("0.5")], default=[])


def test_the_expiry_and_the_media_type_stay(client: Client, key: str) -> None:
    """`ttl_s` applies only to a new key."""
    expires_at = datetime(2090, 1, 1, microsecond=123_000, tzinfo=UTC)
    client.put(key, b"1", media_type="application/geo+json", expires_at=expires_at)
    client.update(key, lambda count: count + 1, ttl_s=5)

    value = client.get(key)
    assert value is not None
    assert value.data == b"2"
    assert value.media_type == "application/geo+json"
    assert value.expires_at == expires_at


def test_each_round_starts_afresh(client: Client, key: str) -> None:
    """Another writer creates the key during the first round, and the key expires during the second."""
    default: list[str] = []
    expiries = [None, datetime(2020, 1, 1, tzinfo=UTC)]

    def append(items: list[str]) -> list[str]:
        if expiries:
            client.put(key, ["other"], expires_at=expiries.pop(0), ack="stored")
        items.append("own")
        return items

    assert client.update(key, append, default=default, ttl_s=timedelta(hours=1)) == ["own"]
    assert default == []
    value = client.get(key)
    assert value is not None
    assert value.expires_at is not None
    assert value.expires_at.timestamp() == pytest.approx(time.time() + 3600, abs=100)


@pytest.mark.parametrize("other_is_first", [False, True])
def test_lost_responses_neither_repeat_nor_drop_an_update(
    embedded: NodeProcess, key: str, other_is_first: bool
) -> None:
    """More responses are lost than `Retries.tries` allows, while another client changes the key."""
    losses = iter(range(5))

    def lose(request: httpx.Request, forward: Forward) -> httpx.Response | None:
        if request.method != "PUT" or next(losses, None) is None:
            return forward()
        if other_is_first:
            other.increment(key, 10)
        forward()
        if not other_is_first:
            other.increment(key, 10)
        return None

    with (
        Client(embedded.url) as other,
        intercepting_proxy(embedded.url, lose) as url,
        Client(url, retries=Retries(max_delay_s=0.001)) as client,
    ):
        assert client.update(key, lambda count: count + 1, default=0) == (51 if other_is_first else 1)
        assert other.get_json(key) == 51


def test_conflicts_and_outages_end_at_the_deadline(embedded: NodeProcess, key: str) -> None:
    """In both cases, the caller learns that nothing was changed."""
    pauses_s: list[float] = []
    fake_time: dict[str, Any] = {"sleep": pauses_s.append, "clock": lambda: 10.0 * len(pauses_s)}

    with Client(embedded.url, **fake_time) as client, pytest.raises(ConditionFailedError, match="for 30 s"):
        client.update(key, lambda _: client.increment(key).json(), default=0)
    assert len(pauses_s) == 3

    with Client("http://127.0.0.1:1", **fake_time) as client, pytest.raises(UnavailableError) as caught:
        client.update(key, abs)
    assert caught.value.outcome == "not-applied"


async def test_tasks_take_turns(embedded: NodeProcess, key: str) -> None:
    """The number of rounds grows only in proportion to the number of tasks. The near cache sees the result at once."""
    rounds = []

    def add_one(count: int) -> int:
        rounds.append(count)
        return count + 1

    async with AsyncClient(embedded.url, cache_prefixes=[key]) as client:
        assert assert_type(await client.get_json(key, type=int), int | None) is None
        counts = await asyncio.gather(*(client.update(key, add_one, default=0) for _ in range(50)))
        assert assert_type(await client.get_json(key, type=int, default=0), int) == 50
    assert sorted(assert_type(counts, list[int])) == list(range(1, 51))
    assert len(rounds) < 125
