"""The classes of applications in JSON values.

A *record* is an instance of a dataclass, an attrs class, a msgspec Struct or a Pydantic model. msgspec handles the
first three, and passes models to the functions here. Nothing here imports Pydantic: an application that has a model
has already done so.
"""

import dataclasses
import re
import sys
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import lru_cache, partial
from typing import Any, Final, Never, NewType, NoExtraItems, ReadOnly, get_origin

import msgspec

from kvcore.wire.decoding import json_decoder

_OLD_PYDANTIC: Final = re.compile(r"2\.(\d|10)(?!\d)")
SCALAR_TYPES: Final = frozenset((str, int, float, bool, type(None)))


def is_model_class(type_: object) -> bool:
    """Return True for a subclass of the `BaseModel` of Pydantic 2."""
    return isinstance(type_, type) and hasattr(type_, "__pydantic_root_model__")


def get_fields(value: Any) -> dict[str, Any] | None:
    """Return the fields of a record by name, or None for any other value. This loads the fields that load late.

    Raises:
        TypeError: a field cannot be loaded.
    """
    class_ = type(value)
    if isinstance(value, msgspec.Struct):
        return msgspec.structs.asdict(value)
    if dataclasses.is_dataclass(class_):
        return {field.name: _load_field(value, field.name) for field in dataclasses.fields(value)}
    if hasattr(class_, "__attrs_attrs__"):
        return {field.name: _load_field(value, field.name) for field in value.__attrs_attrs__}
    if is_model_class(class_):
        return {name: _load_model_field(value, name) for name in class_.model_fields} | (value.model_extra or {})
    return None


def _load_field(record: object, name: str) -> Any:
    """A row of SQLAlchemy forgets its fields at a commit, and queries the database at the next access."""
    try:
        return getattr(record, name, None)
    except Exception as error:  # the class of an application can raise anything
        raise TypeError(
            f"{type(record).__name__}.{name} cannot be loaded ({type(error).__name__})."
            " Load the fields first, as with `session.refresh(row)`"
        ) from error


def _load_model_field(model: object, name: str) -> Any:
    """Pydantic writes only what is in `__dict__`, and silently leaves out the other fields."""
    if name not in vars(model) and _load_field(model, name) is not None and name not in vars(model):
        class_name = type(model).__name__
        raise TypeError(f"{class_name}.{name} is not kept in the object. Pass a copy: `{class_name}({name}=..., ...)`")
    return vars(model).get(name)


def walk(value: object, path: tuple[object, ...] = ()) -> Iterator[tuple[tuple[object, ...], Any]]:
    """Yield a value and everything in it, except for the scalars of JSON, each with the names that lead to it.

    A path has the names of fields and the keys of dicts, but no list indexes. So a list and its elements share a path.
    """
    if type(value) in SCALAR_TYPES:
        return
    yield path, value

    members = get_fields(value) or value
    if isinstance(members, Mapping):
        for name, member in members.items():
            yield from walk(member, (*path, name))
    elif isinstance(members, list | tuple | set | frozenset | deque):
        for member in members:
            yield from walk(member, path)


class DeclaredField(msgspec.Struct, frozen=True):
    """What the class of a record says about a field."""

    name: str
    json_names: list[str]
    """The names under which the field is read."""
    default: Any
    """A field without a default has the marker of its library, such as `dataclasses.MISSING`."""
    factory: Callable[..., object] | None


@lru_cache(maxsize=512)
def list_declared_fields(class_: Any) -> list[DeclaredField]:
    """Return the fields of a class of records. Any other class has none."""
    if is_model_class(class_):
        return [_declare_model_field(name, field) for name, field in class_.model_fields.items()]

    if dataclasses.is_dataclass(class_):
        return [_declare_dataclass_field(field) for field in dataclasses.fields(class_)]

    if issubclass(class_, msgspec.Struct):
        names = class_.__struct_fields__
        defaults = [msgspec.NODEFAULT] * (len(names) - len(class_.__struct_defaults__)) + [*class_.__struct_defaults__]
        rows = list(zip(names, class_.__struct_encode_fields__, defaults, strict=True))
    else:
        rows = [(field.name, field.name, field.default) for field in getattr(class_, "__attrs_attrs__", ())]
    # Both msgspec and attrs wrap a factory in an object that takes the place of the default.
    return [DeclaredField(name, [alias], default, getattr(default, "factory", None)) for name, alias, default in rows]


def _declare_model_field(name: str, field: Any) -> DeclaredField:
    choices = getattr(field.validation_alias, "choices", [field.validation_alias])
    json_names = [choice for choice in (*choices, name) if isinstance(choice, str)]
    return DeclaredField(name, json_names, field.default, field.default_factory)


def _declare_dataclass_field(field: dataclasses.Field[Any]) -> DeclaredField:
    factory = None if field.default_factory is dataclasses.MISSING else field.default_factory
    return DeclaredField(field.name, [field.name], field.default, factory)


# --- encoding ---------------------------------------------------------------------------------------------------------


def encode_model(model: Any) -> msgspec.Raw:
    """Return a Pydantic model as JSON. The caller must check that nothing is lost, such as a secret.

    Raises:
        ValueError: the model cannot be written.
    """
    # `by_alias` applies to nested models too. So write aliases only if each of these models can read them back.
    classes = {type(part) for _, part in walk(model)}
    by_alias = all(_reads_own_aliases(class_) for class_ in classes if is_model_class(class_))
    text = model.model_dump_json(by_alias=by_alias, round_trip=True)
    return msgspec.Raw(text.encode())


def _reads_own_aliases(model_class: Any) -> bool:
    """Return False if a field has a `serialization_alias` under which the model would not find the field again."""
    for name, field in model_class.model_fields.items():
        accepted_aliases = getattr(field.validation_alias, "choices", [field.validation_alias])
        if field.serialization_alias not in (None, name, *accepted_aliases):
            return False
    return True


# --- decoding ---------------------------------------------------------------------------------------------------------


def decode_value(data: bytes, type_: Any) -> Any:
    """Return JSON as a type, which can have Pydantic models at any depth.

    Raises:
        msgspec.DecodeError: the data is not JSON, or does not match the type.
        TypeError: the type is not supported.
    """
    try:
        decode = _build_cached_decoder(type_)
    except TypeError:  # an annotation can make a type unhashable
        decode = None

    if decode is None:
        decode = _build_decoder(type_)
    return decode(data)


def _build_decoder(type_: Any) -> Callable[[bytes], Any]:
    """Return a function that decodes JSON as a type: with Pydantic for a model, and otherwise with msgspec."""
    if is_model_class(type_):
        return partial(_validate, type_.model_validate_json)

    try:
        decoder = json_decoder(type_, dec_hook=_decode_nested_model)
    except TypeError as error:
        # To msgspec a model is a "custom type", which it refuses in a union such as `Cat | Dog`. Pydantic then decodes
        # the whole value. It must expect bytes outside of models in base64, as msgspec has written them. The `NewType`
        # is needed because Pydantic refuses such a setting for a bare dataclass.
        pydantic = sys.modules.get("pydantic")
        if "custom type" in str(error) and pydantic and hasattr(pydantic, "TypeAdapter"):
            with suppress(pydantic.PydanticUserError):
                adapter = pydantic.TypeAdapter(NewType("Value", type_), config={"val_json_bytes": "base64"})
                return partial(_validate, adapter.validate_json)
        raise

    _refuse_extra_items(msgspec.inspect.type_info(type_), set())
    return decoder.decode


def _refuse_extra_items(part: object, seen: set[int]) -> None:
    """Raise TypeError if a type has a `TypedDict` with `extra_items`, because msgspec would drop those members."""
    if isinstance(part, msgspec.inspect.TypedDictType) and _has_extra_items(part.cls):
        raise TypeError(
            f"{part.cls.__name__} would lose its `extra_items`. Declare the value as a `dict`, such as `dict[str, int]`"
        )

    if isinstance(part, msgspec.inspect.Type | msgspec.inspect.Field) and id(part) not in seen:  # a type can recur
        seen.add(id(part))
        for member in msgspec.structs.astuple(part):
            for item in member if isinstance(member, tuple) else (member,):
                _refuse_extra_items(item, seen)


def _has_extra_items(class_: Any) -> bool:
    """A `TypedDict` inherits its extra items, unless it is closed, but its attributes do not show that."""
    class_ = get_origin(class_) or class_
    declared = getattr(class_, "__extra_items__", NoExtraItems)
    if declared is not NoExtraItems or getattr(class_, "__closed__", None):
        return declared not in (NoExtraItems, Never, ReadOnly[Never])
    return any(map(_has_extra_items, getattr(class_, "__orig_bases__", ())))


_build_cached_decoder: Final = lru_cache(maxsize=512)(_build_decoder)


def _decode_nested_model(type_: Any, document: object) -> object:
    if not is_model_class(type_):
        return document  # msgspec reports the mismatch
    # A strict model accepts a date as text only from JSON, not from a dict.
    return type_.model_validate_json(msgspec.json.encode(document), **_get_validation_options())


def _validate(validate_json: Callable[..., Any], data: bytes) -> Any:
    try:
        return validate_json(data, **_get_validation_options())
    except ValueError as error:
        raise msgspec.ValidationError(str(error)) from error


def _get_validation_options() -> dict[str, bool]:
    """Accept each field under its alias and under its name.

    Raises:
        TypeError: Pydantic is too old for that. It would miss such a field, and silently use the field's default.
    """
    version = sys.modules["pydantic"].VERSION
    if _OLD_PYDANTIC.match(version):
        raise TypeError(f"reading a model needs Pydantic 2.11 or newer, but {version} is installed")
    return {"by_alias": True, "by_name": True}
