"""A plugin gets the values that the user gave, whatever its Struct looks like."""

import json
import tempfile
from collections.abc import Iterator
from datetime import timedelta
from decimal import Decimal
from pathlib import Path
from types import SimpleNamespace
from typing import Annotated, Any, Literal, NamedTuple

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from kvcore.cli._config import format_toml
from kvcore.config import resolve
from kvcore.plugin import Secret, SettingsError, hookimpl
from kvcore.registry import load_plugins

NAMES = ("max_size", "host", "api_key")
TEXTS = st.sampled_from(["a", " a, ", "5", "true", "null", "[1", '{"a": 1}', "mailto:ops@example.com", "é"])
SCALARS: list[tuple[Any, st.SearchStrategy[Any], Any]] = [  # a type, what a user gives, and what that becomes
    (str, TEXTS, str),
    (str | None, TEXTS, str),
    (Secret, TEXTS, Secret),
    (Path, TEXTS, Path),
    (int, st.integers(-9, 9), int),
    (float, st.sampled_from([0.5, 3]), float),
    (bool, st.booleans(), bool),
    (Decimal, st.just("19.90"), Decimal),
    (timedelta, st.just("PT60S"), lambda _: timedelta(minutes=1)),
    (Literal["a", "b"], st.sampled_from("ab"), str),
]
OPTIONS = st.fixed_dictionaries(
    {
        "rename": st.sampled_from([None, "kebab", "camel", "upper"]),
        "array_like": st.booleans(),
        "omit_defaults": st.booleans(),
        "forbid_unknown_fields": st.booleans(),
        "frozen": st.booleans(),
    }
)


class Shape(NamedTuple):
    """A type, and a strategy for a pair: what the user gives, and a function from the default to the result."""

    type: Any
    values: st.SearchStrategy[tuple[Any, Any]]


class Table(dict[str, Any]):
    """The members that a user gives for a Struct."""


def draw_shape(draw: st.DrawFn, depth: int) -> Shape:
    """Return a scalar, a Struct, a union of Structs, a list or a dict."""
    kind = draw(st.sampled_from(["scalar", "struct", "optional", "union", "list", "dict"])) if depth else "scalar"
    if kind == "scalar":
        type_, texts, build = draw(st.sampled_from(SCALARS))
        return Shape(type_, texts.map(lambda text: (text, lambda _: build(text))))
    if kind == "union":
        first, second = (draw_struct(draw, depth - 1, tag) for tag in ("first", "second"))
        return Shape(first.type | second.type, first.values | second.values)
    if kind in ("struct", "optional"):
        struct = draw_struct(draw, depth - 1)
        return struct if kind == "struct" else Shape(Annotated[struct.type | None, msgspec.Meta()], struct.values)

    item = draw_shape(draw, depth - 1)
    pairs = st.lists(item.values, max_size=2)
    if kind == "list":
        values = pairs.map(lambda all_: ([each[0] for each in all_], lambda _: [each[1](None) for each in all_]))
        return Shape(list[item.type], values)  # type: ignore[name-defined]  # it is generated

    def to_dict(all_: list[tuple[Any, Any]]) -> tuple[Any, Any]:
        named = dict(zip("ab", all_, strict=False))
        return {key: each[0] for key, each in named.items()}, lambda _: {
            key: each[1](None) for key, each in named.items()
        }

    return Shape(dict[str, item.type], pairs.map(to_dict))  # type: ignore[name-defined]  # it is generated


def draw_struct(draw: st.DrawFn, depth: int, tag: str | None = None) -> Shape:
    """Return a Struct whose fields all have defaults. The user gives some of them."""
    shapes = {name: draw_shape(draw, depth) for name in NAMES[: draw(st.integers(1, len(NAMES)))]}
    defaults = {name: draw(shape.values)[1](None) for name, shape in shapes.items()}
    fields = [
        (name, shape.type, msgspec.field(default_factory=lambda name=name: defaults[name]))  # type: ignore[misc]  # it binds the name
        for name, shape in shapes.items()
    ]
    options: dict[str, Any] = draw(OPTIONS) | ({"tag": tag, "array_like": False} if tag else {})
    struct = msgspec.defstruct("Settings", fields, **options)

    def combine(members: dict[str, tuple[Any, Any]]) -> tuple[Any, Any]:
        def build(default: Any) -> Any:
            base = default if isinstance(default, struct) else struct()
            return msgspec.structs.replace(
                base, **{name: each[1](getattr(base, name)) for name, each in members.items()}
            )

        return Table({name: each[0] for name, each in members.items()} | ({"type": tag} if tag else {})), build

    members = st.fixed_dictionaries({}, optional={name: shape.values for name, shape in shapes.items()})
    return Shape(struct, members.map(combine))


@st.composite
def examples(draw: st.DrawFn) -> tuple[Any, Table, Any]:
    """Return a Struct class, what the user gives, and what the plugin must get."""
    shape = draw_struct(draw, depth=2)
    table, build = draw(shape.values)
    return shape.type, table, build(None)


def iter_texts(draw: Any, path: tuple[str, ...], value: Any) -> Iterator[tuple[tuple[str, ...], str]]:
    """Yield the text of each setting. A nested table is given either member by member, or as JSON."""
    if isinstance(value, dict) and (len(path) == 2 or (value and draw(st.booleans()))):
        for name, member in value.items():
            yield from iter_texts(draw, (*path, name), member)
    else:
        yield path, value if isinstance(value, str) else json.dumps(value)


def iter_tables(value: Any) -> Iterator[Table]:
    """Yield the table of each Struct."""
    if isinstance(value, Table):
        yield value
    if isinstance(value, dict | list):
        for member in value.values() if isinstance(value, dict) else value:
            yield from iter_tables(member)


@settings(max_examples=60, deadline=None)
@given(example=examples(), source=st.sampled_from(["file", "variables", "flags"]), data=st.data())
def test_a_value_arrives_and_an_unknown_name_is_refused(example: Any, source: str, data: st.DataObject) -> None:
    """This holds with each option of msgspec, at each depth, and from each source."""
    struct, table, expected = example
    plugins = load_plugins(extra=[("sample", SimpleNamespace(kvcore_settings=hookimpl(lambda: struct)))])

    def load() -> Any:
        texts = dict(iter_texts(data.draw, ("plugins", "sample"), table))
        variables = {f"KVCORE_{'__'.join(path).upper()}": text for path, text in texts.items()}
        flags = {".".join(path): text for path, text in texts.items()}
        with tempfile.TemporaryDirectory() as folder:
            file = Path(folder, "kvcore.toml")
            file.write_text(f"plugins.sample = {format_toml(table)}" if source == "file" else "", encoding="utf-8")
            environment = variables if source == "variables" else {}
            return resolve(plugins, file=file, environment=environment, flags=flags if source == "flags" else {})

    resolved = load()
    assert resolved.plugins["sample"] == expected
    assert resolved.flatten()

    data.draw(st.sampled_from(list(iter_tables(table))))["typo"] = 1
    with pytest.raises(SettingsError, match="typo: this setting does not exist"):
        load()
