"""Names and digests for the keys of memoized functions. They are the same in every process.

`hash` and the order of a set differ between processes, `repr` can contain an address or leave out state, and JSON does
not tell the dict key 1 from "1". So `describe` knows each type that it accepts, and refuses all others.
"""

from __future__ import annotations

import inspect
import json
import sys
from collections import OrderedDict, deque
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import date, time, timedelta
from enum import Enum
from hashlib import sha256
from ipaddress import IPv4Address, IPv6Address
from numbers import Number
from pathlib import PurePath
from typing import Any, Final
from uuid import UUID

from kvcore.wire.records import get_fields

__all__ = ("describe", "digest", "get_captured_variables", "get_full_name")

_JSON_SCALARS: Final = frozenset((type(None), bool, int, float, str))
_TYPES_WITH_EXACT_TEXT: Final = (str, Number, timedelta, UUID, PurePath, IPv4Address, IPv6Address, range)


def digest(value: object) -> str:
    """Return 32 hex digits that identify a value. It fails as `describe` does."""
    return sha256(json.dumps(describe(value)).encode()).hexdigest()[:32]


def describe(value: object) -> object:
    """Return the type and the content of a value, as lists and scalars.

    Raises:
        TypeError: the value has a part whose content is unknown, such as a connection.
        RecursionError: the value contains itself.
    """
    if type(value) in _JSON_SCALARS:
        return value
    return [get_full_name(type(value)), _describe_content(value)]


def _describe_content(value: Any) -> object:
    """Return the content of a value as lists and scalars. Sets and mappings are sorted, except an `OrderedDict`."""
    if isinstance(value, Mapping):
        # For the query `tag=a&tag=b`, the `items` of Django, Flask, Starlette and HTTPX have only one of the values.
        get_list = getattr(type(value), "getlist", None) or getattr(type(value), "get_list", None)
        items = [(name, get_list(value, name)) for name in value] if get_list else value.items()
        pairs = [[describe(name), describe(member)] for name, member in items]
        return pairs if isinstance(value, OrderedDict) else sorted(pairs, key=lambda pair: json.dumps(pair[0]))

    if isinstance(value, set | frozenset):
        return sorted(map(describe, value), key=json.dumps)
    if isinstance(value, list | tuple | deque):
        return list(map(describe, value))

    fields = get_fields(value)
    if fields is not None:
        private_fields = getattr(value, "__pydantic_private__", None) or {}
        return _describe_content(fields | private_fields)
    return _describe_scalar(value)


def _describe_scalar(value: Any) -> object:
    """Return JSON data that identifies a value without members, or raise TypeError if its type is unknown."""
    if isinstance(value, Enum):
        return value.name or describe(value.value)  # a combination of flags may have no name
    if isinstance(value, bytes | bytearray):
        return sha256(value).hexdigest()
    if isinstance(value, date | time):
        zone_name = getattr(getattr(value, "tzinfo", None), "key", None)
        return [value.isoformat(), zone_name]
    if isinstance(value, type):
        return get_full_name(value)

    is_pydantic_url = hasattr(type(value), "unicode_string")
    if isinstance(value, _TYPES_WITH_EXACT_TEXT) or is_pydantic_url:
        # A subclass of `str` may override `__str__`, so take its characters directly.
        return str.__str__(value) if isinstance(value, str) else str(value)
    raise TypeError(f"an object of the class {type(value).__name__} cannot be part of a key")


def get_full_name(definition: Any) -> str:
    """Return the module and the name of a function or a class. A script has the name under which it is imported."""
    module_name = definition.__module__
    if module_name in ("__main__", "__mp_main__"):  # multiprocessing uses the second name
        module = sys.modules.get(module_name)
        spec = getattr(module, "__spec__", None)
        module_name = spec.name if spec else PurePath(getattr(module, "__file__", "__main__")).stem
    return f"{module_name}.{definition.__qualname__.replace('.<locals>', '')}"


def get_captured_variables(function: Callable[..., object]) -> dict[str, Any]:
    """Return the variables of enclosing functions that a function uses, and the object of a bound method."""
    variables: dict[str, Any] = {"self": function.__self__} if inspect.ismethod(function) else {}

    original = inspect.unwrap(function)
    cells = getattr(original, "__closure__", None)
    if cells:
        for name, cell in zip(original.__code__.co_freevars, cells, strict=True):
            with suppress(ValueError):  # not assigned yet, like the name of a recursive function
                variables[name] = cell.cell_contents
    return variables
