"""`put`, `memoize` and `update` keep generated values and their types exactly, or refuse them."""

import dataclasses
import json
import re
from collections import OrderedDict
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from enum import Enum, IntEnum
from types import GenericAlias
from typing import Any, NamedTuple
from uuid import uuid4
from zoneinfo import ZoneInfo

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st
from pydantic import BaseModel, Field, create_model

from deploy.servers.nodes import NodeProcess
from kvcore.client import Client
from kvcore.client._memoize.keys import digest
from kvcore.errors import RequestError

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:Pydantic serializer warnings")]
many_examples = settings(max_examples=200, deadline=None, suppress_health_check=[HealthCheck.too_slow])

Color = Enum("Color", {"RED": "red", "BLUE": "blue"})
Level = IntEnum("Level", {"LOW": 0, "HIGH": 1})


class Text(str):
    """A subclass of a scalar."""

    __slots__ = ()


class Account(BaseModel):
    """A model that does not write all its fields."""

    balance: Decimal
    secret: str = Field(default="", exclude=True)


class Savings(Account):
    """A subclass of a model."""


class Sample(NamedTuple):
    """A value with its declared type. `is_safe` means that a refusal would be a fault."""

    value: Any
    type_: Any
    is_safe: bool


def samples(values: st.SearchStrategy[Any], type_: Any, *, is_safe: bool = True) -> st.SearchStrategy[Sample]:
    """Give each value a type."""
    return values.map(lambda value: Sample(value, type_, is_safe))


def wrap(sample: Sample, container: str) -> Sample:
    """Put a sample into a container."""
    value, type_, is_safe = sample
    if container == "dataclass":
        class_ = dataclasses.make_dataclass("Record", [("item", type_)])
        return Sample(class_(value), class_, is_safe)
    if container == "model":
        model = create_model("Model", item=(type_, ...))
        return Sample(model.model_construct(item=value), model, is_safe)

    return {
        "list": Sample([value, value], GenericAlias(list, type_), is_safe),
        "tuple": Sample((1, value), GenericAlias(tuple, (int, type_)), is_safe),
        "dict": Sample({1: value}, GenericAlias(dict, (int, type_)), is_safe),
        "ordered": Sample(OrderedDict(a=value), GenericAlias(dict, (str, type_)), is_safe=False),
        "untyped": Sample(value, Any, is_safe=False),
    }[container]


DECIMALS = st.decimals(allow_nan=False, allow_infinity=False)
OFFSETS = st.sampled_from([None, UTC, timezone(timedelta(hours=-5))])
ZONES = st.sampled_from([None, ZoneInfo("America/New_York"), ZoneInfo("Europe/London"), ZoneInfo("Asia/Tokyo")])
LEAVES = st.one_of(
    samples(st.booleans(), bool),
    samples(st.integers(), int),
    samples(st.floats(allow_nan=False, allow_infinity=False), float),
    samples(st.text(max_size=3), str),
    samples(DECIMALS.filter(bool), Decimal),
    samples(st.sampled_from(Color), Color),
    samples(st.datetimes(timezones=OFFSETS).map(lambda time: time.replace(fold=0)), datetime),
    samples(st.sets(st.integers(0, 40)), set[int]),
    samples(st.frozensets(st.sampled_from(Level)), frozenset[Level]),
    samples(st.builds(Account, balance=DECIMALS), Account),
    samples(st.floats() | st.decimals(), float, is_safe=False),
    samples(st.sets(st.sampled_from(Level)), set[int], is_safe=False),
    samples(st.text(max_size=1).map(Text), str, is_safe=False),
    samples(st.datetimes(timezones=ZONES), datetime, is_safe=False),
    samples(st.builds(Savings, balance=DECIMALS), Account, is_safe=False),
    samples(st.builds(Account, balance=DECIMALS, secret=st.just("hash")), Account, is_safe=False),
)
CONTAINERS = st.sampled_from(["dataclass", "model", "list", "tuple", "dict", "ordered", "untyped"])
SAMPLES = st.recursive(LEAVES, lambda inner: st.builds(wrap, inner, CONTAINERS), max_leaves=4)
RECORDS = st.builds(wrap, SAMPLES, st.sampled_from(["dataclass", "model"]))
DOCUMENTS = st.recursive(
    st.from_regex(r'-?[1-9][0-9]{0,9}(\.[0-9]{1,20})?|true|null|"[a-z]"', fullmatch=True),
    lambda inner: st.builds(str.format, st.sampled_from(["[{}, {}]", '{{"x": {}, "y": {}}}']), inner, inner),
    max_leaves=4,
)


def read_exactly(text: str) -> Any:
    """Return JSON with each number as a Decimal."""
    return json.loads(text, parse_float=Decimal, parse_int=Decimal)


def spell_out(value: Any) -> object:
    """Return the type and the content at every level, independently of the client's own comparison."""
    content: object
    if isinstance(value, BaseModel) or dataclasses.is_dataclass(value):
        content = spell_out(vars(value))
    elif isinstance(value, dict):
        content = list(map(spell_out, value.items()))
    elif isinstance(value, list | tuple | set | frozenset):
        content = list(map(spell_out, sorted(value) if isinstance(value, set | frozenset) else value))
    elif isinstance(value, datetime):
        content = [value.isoformat(), value.fold, str(value.tzinfo).removeprefix("UTC"), hasattr(value.tzinfo, "key")]
    else:
        content = repr(value)
    return [type(value).__name__, content]


def has_generated_class(sample: Sample) -> bool:
    """Return True if `wrap` has made a class for a part of the value."""
    return re.search(r"'(Record|Model)'", repr(spell_out(sample.value))) is not None


@pytest.fixture(scope="module")
def client(embedded: NodeProcess) -> Iterator[Client]:
    """Provide a client of the node. On a busy machine, a slow response must not count as an outage."""
    with pytest.MonkeyPatch.context() as monkeypatch:
        monkeypatch.setattr("kvcore.client._memoize.decorator.FALLBACK_WAIT_S", 10)
        with Client(embedded.url) as client:
            yield client


@many_examples
@given(st.lists(SAMPLES, max_size=8))
def test_different_arguments_have_different_keys(arguments: list[Sample]) -> None:
    """Only the records of this module's generated classes are refused, because these classes are not global."""
    values = [sample.value for sample in arguments if not has_generated_class(sample)]
    assert len(set(map(digest, values))) == len({repr(spell_out(value)) for value in values})

    for sample in filter(has_generated_class, arguments):
        with pytest.raises(TypeError, match="not a global class"):
            digest(sample.value)


@many_examples
@given(SAMPLES)
def test_a_memoized_call_is_like_a_direct_call(client: Client, sample: Sample) -> None:
    """The value is both the argument and the result."""
    runs = []

    def echo(value: object) -> object:
        runs.append(value)
        return value

    echo.__annotations__["return"] = sample.type_
    select = spell_out if has_generated_class(sample) else None
    memoized = client.memoize(ttl_s=60, name=uuid4().hex, key=select)(echo)

    assert memoized(sample.value) is sample.value
    assert spell_out(memoized(sample.value)) == spell_out(sample.value)
    assert len(runs) == 1 or not sample.is_safe


@many_examples
@given(SAMPLES, st.booleans())
def test_each_update_gets_the_same_value(client: Client, sample: Sample, has_type: bool) -> None:
    """Otherwise the first update is refused, and stores nothing."""
    key = uuid4().hex
    type_ = sample.type_ if has_type else Any

    def check(value: object) -> object:
        assert spell_out(value) == spell_out(sample.value)
        return value

    try:
        check(client.update(key, check, type=type_, default=sample.value))
    except RequestError:
        assert not (sample.is_safe and has_type)
        assert client.get(key) is None
    else:
        check(client.update(key, check, type=type_, default=sample.value))


@many_examples
@given(RECORDS)
def test_a_record_comes_back_from_put(client: Client, sample: Sample) -> None:
    """Otherwise it is refused."""
    key = uuid4().hex
    try:
        client.put(key, sample.value)
    except RequestError:
        assert not sample.is_safe
    else:
        assert spell_out(client.get_json(key, type=sample.type_)) == spell_out(sample.value)


@many_examples
@given(SAMPLES, st.sampled_from(["dataclass", "model"]), DECIMALS, st.booleans())
def test_an_update_keeps_an_unknown_member(
    client: Client, sample: Sample, container: str, number: Decimal, is_nested: bool
) -> None:
    """At the top level, its neighbour gets the new value exactly. Inside the changed member, the update is refused."""
    key = uuid4().hex
    new = wrap(sample._replace(type_=sample.type_ | None), container)
    text = f'{{"item": null, "new": {number}}}'
    if is_nested:
        new, text = wrap(new, container), f'{{"item": {text}}}'
    client.put(key, text.encode(), media_type="application/json")

    try:
        client.update(key, lambda _: new.value, type=new.type_)
    except RequestError:
        assert is_nested or not sample.is_safe
        assert client.get_many([key])[key].text() == text
    else:
        assert spell_out(client.get_json(key, type=new.type_)) == spell_out(new.value)
        assert json.loads(client.get_many([key])[key].text(), parse_float=str, parse_int=str)["new"] == str(number)


@many_examples
@given(SAMPLES.filter(lambda sample: sample.is_safe))
def test_what_the_client_has_written_can_be_changed(client: Client, sample: Sample) -> None:
    """Only the JSON of other programs or other classes can make an update lose something."""
    key = uuid4().hex
    type_: Any = GenericAlias(list, sample.type_)
    for count in (1, 2, 3):
        result: Any = client.update(key, lambda items: [*items, sample.value], type=type_, default=[])
        assert spell_out(result) == spell_out([sample.value] * count)


@many_examples
@given(DOCUMENTS, DOCUMENTS)
def test_an_update_keeps_every_digit(client: Client, unchanged: str, neighbour: str) -> None:
    """An unchanged member keeps its text. In a changed member, the neighbours keep their values, or it is refused."""
    key = uuid4().hex
    text = f'{{"a":{unchanged},"b":[{neighbour}]}}'
    client.put(key, text.encode(), media_type="application/json")

    try:
        client.update(key, lambda old: old | {"b": [*old["b"], None]})
    except RequestError:
        assert read_exactly(json.dumps(json.loads(neighbour))) != read_exactly(neighbour)
        assert client.get_many([key])[key].text() == text
    else:
        stored = client.get_many([key])[key].text()
        assert stored.startswith(f'{{"a":{unchanged},')
        assert read_exactly(stored)["b"] == [read_exactly(neighbour), None]
