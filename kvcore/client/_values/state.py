"""The state of an application's values, and whether two values are the same.

`==` cannot tell whether a value has survived JSON: `Decimal("19.50") == 19.5`, and a time in New York equals the same
moment with a fixed offset. `repr` can leave out state. So `get_state` knows each type that it accepts.
"""

import math
import re
import sys
from collections import OrderedDict, defaultdict, deque
from collections.abc import Hashable, Iterator, Mapping
from contextlib import suppress
from datetime import date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum
from fractions import Fraction
from functools import lru_cache
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network
from numbers import Number
from pathlib import PurePath
from types import MemberDescriptorType
from typing import Any, Final, NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec

from kvcore.wire.records import SCALAR_TYPES, get_fields, is_model_class, list_declared_fields

PLAIN_TYPES: Final = SCALAR_TYPES | {list, dict}
DICT_TYPES: Final = frozenset((dict, frozendict))
DECLARABLE_TYPES: Final = (Decimal, date, time, timedelta, UUID, Enum, tuple, set, frozenset)
"""Like records, these come back from JSON if the reader declares them."""
COPY_THE_ROW: Final = (
    "Copy its columns into a dataclass or model without a table, and name that class in your annotations."
    " For a model: `Model.model_validate(row, from_attributes=True)`"
)
UPDATE_WITHOUT_TYPE: Final = (
    "Update the value as plain JSON, with a function that returns only plain JSON: `client.update(key, function)`"
)

_ONLY_STR: Final = frozenset((str,))
_ALWAYS_PLAIN_TYPES: Final = SCALAR_TYPES - {float}
_COPY_THE_DATA: Final = "Copy its data into a string, a list or a dict, and change your annotations to match"
_CONVERSIONS: Final[tuple[tuple[Any, str], ...]] = (
    (Enum, "value.value"),
    (date | time, "value.isoformat()"),
    (timedelta, "value.total_seconds()"),
    (bytes | bytearray, "value.hex()"),
    (Decimal, "float(value)"),
    (UUID | PurePath, "str(value)"),
    (tuple | set | frozenset | deque, "list(value)"),
)
_CONTENT: Final = ""
"""The name under which a state has what is not an attribute, such as the items of a list."""
_TYPES_WITH_EXACT_REPR: Final[tuple[Any, ...]] = (str, int, float, complex, Decimal, Fraction, timedelta, range)
_TYPES_WITH_EXACT_STR: Final[tuple[Any, ...]] = (UUID, PurePath, IPv4Address, IPv6Address, IPv4Network, IPv6Network)


# --- state ------------------------------------------------------------------------------------------------------------


def is_plain_json(value: Any) -> bool:
    """Return True if a value has only the exact types that JSON decodes to, and so comes back from JSON unchanged.

    This is several times faster than the checks that know all types, so it lets large plain values skip them.
    """
    try:
        return _is_plain(value)
    except RecursionError:  # the value contains itself, which those checks report
        return False


def _is_plain(value: Any) -> bool:
    if type(value) is dict:
        if not _ONLY_STR.issuperset(map(type, value)):
            return False
        value = value.values()
    elif type(value) is not list:
        return type(value) in _ALWAYS_PLAIN_TYPES or (type(value) is float and math.isfinite(value))
    return _ALWAYS_PLAIN_TYPES.issuperset(map(type, value)) or all(map(_is_plain, value))


def get_state(value: Any) -> dict[str, Any] | None:
    """Return all that a value carries besides its class, by name. Return None if that is unknown, as for a connection.

    The caller handles the scalars of JSON and the exact types `list`, `set` and `DICT_TYPES`. All states lead to these.
    """
    if isinstance(value, Enum):
        return {_CONTENT: value.name or value.value}  # a combination of flags may have no name
    if isinstance(value, _TYPES_WITH_EXACT_STR) and _is_standard(type(value)):
        return {_CONTENT: str(value)}  # their attributes are caches
    if hasattr(type(value), "unicode_string"):  # a URL of Pydantic
        return {_CONTENT: str(value)}

    content = _get_items(value) or _get_scalar(value)
    fields = get_fields(value)
    if content is None and fields is None:
        return None
    return _get_attributes(value) | (fields or {}) | (content or {})


def _get_items(value: Any) -> dict[str, Any] | None:
    if isinstance(value, defaultdict):
        return {_CONTENT: dict(value), "default_factory": value.default_factory}
    if isinstance(value, dict) and not isinstance(value, OrderedDict):
        # For the query `tag=a&tag=b`, the `items` of the subclasses in Django and Flask have only one of the values.
        return {_CONTENT: dict(dict.items(value))}
    if isinstance(value, frozendict):
        return {_CONTENT: dict(value)}
    if isinstance(value, Mapping):
        return {_CONTENT: list(map(list, value.items()))}

    if isinstance(value, set | frozenset):
        return {_CONTENT: set(value)}
    if isinstance(value, deque):
        return {_CONTENT: list(value), "maxlen": value.maxlen}
    return {_CONTENT: list(value)} if isinstance(value, list | tuple) else None


def _get_scalar(value: Any) -> dict[str, Any] | None:
    if isinstance(value, datetime | time):
        return {"tzinfo": _get_zone(value.tzinfo), "fold": value.fold, _CONTENT: value.isoformat()}
    if isinstance(value, date):
        return {_CONTENT: value.isoformat()}
    if isinstance(value, bytes | bytearray):
        return {_CONTENT: value.hex()}

    # Use the method of the base class, because a subclass may hide its content, as a class for passwords does.
    classes: tuple[Any, ...] = type(value).__mro__
    for class_ in classes:
        if class_ in _TYPES_WITH_EXACT_REPR:
            return {_CONTENT: class_.__repr__(value)}
        if class_ in _TYPES_WITH_EXACT_STR:
            return {_CONTENT: class_.__str__(value)}
    return {_CONTENT: str(value)} if isinstance(value, Number) else None


def _get_zone(zone: Any) -> object:
    """Return the name of a time zone, or the zone itself if its class is unknown."""
    if isinstance(zone, ZoneInfo) and zone.key:
        return f"ZoneInfo({zone.key})"
    if type(zone).__module__.startswith("pydantic_core"):  # Pydantic has its own class for a fixed offset
        zone = timezone(zone.utcoffset(None))
    return zone.tzname(None) if isinstance(zone, timezone) else zone


def _get_attributes(value: Any) -> dict[str, Any]:
    """Return the attributes of an object, including those that a subclass or `__post_init__` has added."""
    attributes = dict(getattr(value, "__dict__", {}))
    attributes.pop("__orig_class__", None)  # `Box[int](1)` records its type argument here

    class_: type = type(value)
    for name in _list_slots(class_):
        with suppress(AttributeError):  # the slot is empty
            attributes[name] = getattr(value, name)
    return attributes


@lru_cache(maxsize=512)
def _list_slots(class_: type) -> list[str]:
    return [
        name
        for base in class_.__mro__
        if not _is_standard(base)
        for name, member in vars(base).items()
        if isinstance(member, MemberDescriptorType) and name not in ("__pydantic_fields_set__", "_attrs_cached_hash")
    ]


def _is_standard(class_: type) -> bool:
    return class_.__module__.partition(".")[0] in sys.stdlib_module_names


# --- comparing --------------------------------------------------------------------------------------------------------


class Difference(NamedTuple):
    """A part of a value that JSON would change. `path` has no keys of dicts, because they may be secret."""

    path: str
    value: Any
    copy: Any
    owner: Any
    """The innermost object that has the part as an attribute, or None."""

    @property
    def is_harmless(self) -> bool:
        """True for 0 and 0.0, which type checkers accept for a `float`, and for a dict and a frozendict."""
        is_int_to_float = type(self.value) is int and type(self.copy) is float and self.value == self.copy
        return is_int_to_float or {type(self.value), type(self.copy)} == DICT_TYPES

    def explain(self, how_to_declare: str = "declare a type") -> str:
        """Return the change and its remedy. `how_to_declare` says where the type of a part outside a record goes."""
        if isinstance(self.owner, datetime | time):
            path = self.path.rpartition(".")[0]
            has_zone = isinstance(self.owner, datetime) and self.owner.tzinfo
            call = "astimezone(datetime.UTC)" if has_zone else "replace(tzinfo=None, fold=0)"
            return f"JSON keeps only the offset of {path}. Convert the time: `value.{call}`"

        old, new = type(self.value).__name__, type(self.copy).__name__
        change = "would not be kept" if old == new else f"would change from {old} to {new}"
        subject = f"a key of {self.path.removesuffix('{*}')}" if self.path.endswith("{*}") else self.path
        return f"{subject} {change}. {self._choose_remedy(how_to_declare)}"

    def _choose_remedy(self, how_to_declare: str) -> str:
        name, *steps = re.split(r"(?=[\[{])", self.path.rpartition(".")[2])  # "prices[0]" has the step "[0]"
        field = getattr(type(self.owner), "model_fields", {}).get(name)

        if any(is_table(type(part)) for part in (self.owner, self.value, self.copy)):
            return COPY_THE_ROW
        if field and field.exclude:
            return f"Remove `exclude=True` from the field `{name}`"
        if field and hasattr(field.validation_alias, "path"):  # the model reads the field from another member
            return UPDATE_WITHOUT_TYPE
        if hasattr(self.value, "get_secret_value"):
            return f"Give the secret a serializer that returns its value: `@field_serializer({name!r})`"
        if type(self.value) in DICT_TYPES and type(self.copy) in DICT_TYPES:
            return "Add the missing members to the declared type, or make each key a string"
        if type(self.value) is type(self.copy):
            return "Keep all state in fields, and let the constructor set them"

        if type(self.value) is float and type(self.copy) is Decimal:  # `Decimal(0.8)` would have 52 digits
            return "Convert it with `Decimal(str(value))`"

        conversion = f"Convert it to {type(self.copy).__name__}"
        if type(self.copy) in PLAIN_TYPES:
            conversion = suggest_conversion(self.value, otherwise=conversion)
        if not (isinstance(self.value, (*DECLARABLE_TYPES, bytes)) or get_fields(self.value) or "{*}" in steps):
            return conversion

        # Name no type, because one part says nothing about the others: {"name": "Ada", "seen": now} has two types.
        declaration = how_to_declare if self.owner is None else f"give the field {name!r} a type"
        hint = ". For a dict with mixed members, use a dataclass or a TypedDict" if "[*]" in steps else ""
        return f"{conversion}, or {declaration} that fits all parts{hint}"


def suggest_conversion(value: object, otherwise: str = _COPY_THE_DATA) -> str:
    """Return how to make plain JSON of a value."""
    return next((f"Convert it with `{code}`" for types, code in _CONVERSIONS if isinstance(value, types)), otherwise)


def is_table(class_: object) -> bool:
    """Return True for a class that SQLAlchemy or SQLModel maps. Such a class cannot convert what it reads."""
    return hasattr(class_, "_sa_class_manager")


def find_difference(value: Any, copy: Any, *, as_declared: bool = False, path: str = "value") -> Difference | None:
    """Return the first of `find_differences`, or None."""
    return next(find_differences(value, copy, as_declared=as_declared, path=path), None)


def find_differences(
    value: Any, copy: Any, *, as_declared: bool = False, path: str = "value", owner: object = None
) -> Iterator[Difference]:
    """Yield the parts that have another type or content in `copy`.

    `as_declared`: compare only the fields of records, and accept the conversions that a class asks for and that lose
    nothing, such as 0 to 0.0, or `ZoneInfo("UTC")` to `UTC`.
    """
    if as_declared and type(value) is int and type(copy) in (float, Decimal) and value == copy:
        return
    if type(value) is not type(copy) and {type(value), type(copy)} == DICT_TYPES:
        if not as_declared:
            yield Difference(path, value, copy, owner)
        value, copy = dict(value), dict(copy)

    parts = _pair_parts(value, copy, as_declared=as_declared) if type(value) is type(copy) else None
    if parts is None:
        yield Difference(path, value, copy, owner)
        return

    for step, part, copied_part in parts:
        part_owner = value if step.startswith(".") else owner
        yield from find_differences(part, copied_part, as_declared=as_declared, path=path + step, owner=part_owner)


def _pair_parts(value: Any, copy: Any, *, as_declared: bool) -> list[tuple[str, Any, Any]] | None:
    """Return the matching parts of two values of one class, each with its step in a path. None means a mismatch."""
    if type(value) in SCALAR_TYPES:
        return [] if value == copy else None
    if type(value) in (list, dict, frozendict, set):
        return [] if _are_same_json(value, copy) else _pair_items(value, copy)

    if as_declared and _has_fixed_offset(value):
        return [] if value.isoformat() == copy.isoformat() else None

    if as_declared and (fields := get_fields(value)) is not None:
        state: dict[str, Any] | None = _convert_as_declared(value, fields, copy)
        copied_state = get_fields(copy)
    else:
        state = get_state(value)
        copied_state = get_state(copy)

    if state is None or copied_state is None:
        return [] if _are_equal(value, copy) else None

    if state.keys() != copied_state.keys():
        return None
    return [("" if name == _CONTENT else f".{name}", part, copied_state[name]) for name, part in state.items()]


def _are_same_json(value: Any, copy: Any) -> bool:
    """Compare the texts, because `==` takes 1 for 1.0 and for True."""
    with suppress(ValueError):  # JSON cannot have half of a surrogate pair
        return is_plain_json(value) and is_plain_json(copy) and msgspec.json.encode(value) == msgspec.json.encode(copy)
    return False


def _has_fixed_offset(value: object) -> bool:
    """A zone with summer time has no offset unless it is given a date."""
    return isinstance(value, datetime | time) and value.tzinfo is not None and value.tzinfo.utcoffset(None) is not None


def _convert_as_declared(record: Any, fields: dict[str, Any], copy: Any) -> dict[str, Any]:
    """Return the fields that a faithful copy has. Classes convert what they read, but not their own defaults."""
    class_: Any = type(record)
    if not is_model_class(class_):
        for field in list_declared_fields(class_):
            is_default_tuple = type(field.default) is tuple and fields[field.name] is field.default
            if is_default_tuple and type(getattr(copy, field.name)) is list:  # as in `tags: Sequence[str] = ()`
                fields[field.name] = list(field.default)
        return fields

    for name in class_.model_fields.keys() - record.model_fields_set:
        fields[name] = _convert_default(class_.model_fields[name], fields[name], vars(copy).get(name))

    if class_.model_config.get("use_enum_values"):
        for name, member in fields.items():
            if find_difference(member, vars(copy).get(name)):
                fields[name] = _use_enum_values(member)
    return fields


def _convert_default(field: Any, value: object, copy: object) -> object:
    """Return what to expect in a field of a model that nobody has assigned. A list there may still have changed."""
    if field.exclude:
        is_generated_at_each_read = field.default_factory is not None and isinstance(value, Hashable)
        return copy if is_generated_at_each_read else value

    if find_difference(value, copy) and not find_difference(value, field.default):
        with suppress(TypeError, ValueError, RuntimeError):  # the caller then reports the difference
            return sys.modules["pydantic"].TypeAdapter(field.annotation).validate_python(value)
    return value


def _use_enum_values(value: Any) -> Any:
    if type(value) in (list, tuple, set, frozenset):
        return type(value)(map(_use_enum_values, value))
    if type(value) in DICT_TYPES:
        return dict(map(_use_enum_values, value.items()))
    return value.value if isinstance(value, Enum) else value


def _pair_items(value: Any, copy: Any) -> list[tuple[str, Any, Any]] | None:
    if len(value) != len(copy):
        return None
    if isinstance(value, list):
        return [(f"[{index}]", item, copy[index]) for index, item in enumerate(value)]

    copied_keys = {key: key for key in copy}  # finds the 1 that has replaced an equal member of an enum
    pairs = [(key, copied_keys[key]) for key in value if key in copied_keys]
    if isinstance(value, set):
        return [("{}", *pair) for pair in pairs] if len(pairs) == len(value) else None

    if len(pairs) < len(value):  # pair the keys by position, to tell that 1 has become "1"
        pairs = list(zip(value, copy, strict=True))
    return [("{*}", *pair) for pair in pairs] + [("[*]", value[key], copy[copied]) for key, copied in pairs]


def _are_equal(value: Any, copy: Any) -> bool:
    """Compare objects of a class that only an application's own serializer knows."""
    class_: Any = type(value)
    if class_.__eq__ is object.__eq__ and (attributes := _get_attributes(value)):
        return value is copy or find_difference(attributes, _get_attributes(copy)) is None
    if hasattr(value, "dtype") and hasattr(value, "tolist"):  # NumPy's `==` returns an array
        return bool(value.dtype == copy.dtype and value.tolist() == copy.tolist())
    return (value == copy) is True
