"""Names and digests for the keys of memoized functions. They are the same in every process.

`hash` and the order of a set differ between processes, and JSON does not tell the dict key 1 from "1". So a digest is
made from a *description*, which has the class and the whole state of a value as lists and scalars.

Reading a `cached_property` adds an attribute to an object. The attribute must count, because it can also be assigned,
but an invalidation must find the results from before and after the read. So such attributes have a second digest, the
*variant*, and an invalidation deletes all variants.
"""

import inspect
import json
import logging
import sys
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from functools import lru_cache
from hashlib import sha256
from pathlib import PurePath
from types import CodeType, MappingProxyType
from typing import Any, Final

from kvcore.client._values.state import DICT_TYPES, get_state
from kvcore.wire.records import SCALAR_TYPES, is_model_class

VARIANT_SEPARATOR: Final = "."


@dataclass
class _Variant:
    """The part of a description that has the cached properties of an object. It does not affect sorting."""

    description: object = field(repr=False)


def digest(value: object) -> str:
    """Return 32 hex digits that identify a value, followed by its variant if it has cached properties.

    Raises:
        TypeError: the value has a part whose state is unknown, such as a connection.
        RecursionError: the value contains itself.
    """
    return _hash(_describe(value))


def derive_name(function: Callable[..., object]) -> str:
    """Return the name of a plain function, with a digest of its source. Raise TypeError for any other callable.

    The closures from `make_converter("EUR")` and `make_converter("USD")` have the same name and the same source, and
    so have all wrappers from one decorator.
    """
    if inspect.ismethod(function):
        reason = "it is a bound method"
    elif hasattr(function, "__wrapped__"):
        reason = "it is a wrapper"
    elif not inspect.isfunction(function) or function.__code__.co_name == "<lambda>":
        reason = "it is not defined with `def`"
    elif captured := _list_captured(function.__code__):
        reason = f"it captures the variable `{min(captured)}`"
    else:
        code = function.__code__
        module_name = _get_import_name(function.__globals__.get("__name__"))
        return f"{module_name}.{code.co_qualname.replace('.<locals>', '')}-{_digest_code(code)}"

    raise TypeError(
        f"memoize cannot name {getattr(function, '__name__', 'this function')}, because {reason}."
        ' Pass a `name` that includes whatever decides the results, such as `name=f"prices-{tenant}"`'
    )


def _list_captured(code: CodeType) -> set[str]:
    """`super()` needs the variable `__class__`, which is no capture then."""
    return set(code.co_freevars) - ({"__class__"} if "super" in code.co_names else set())


def _digest_code(code: CodeType) -> str:
    """Prefer the source, which is the same in all versions of Python."""
    if not code.co_filename.startswith("<"):
        with suppress(OSError):
            return _hash(inspect.getsource(code))

    constants = [_digest_code(item) if inspect.iscode(item) else item for item in code.co_consts]
    # The `repr` of a set differs between processes.
    constants = [item if isinstance(item, frozenset) else repr(item) for item in constants]
    return digest([code.co_code, code.co_names, code.co_varnames, constants])


def _hash(description: object) -> str:
    variants: list[object] = []
    text = json.dumps(description, default=lambda variant: variants.append(variant.description))
    stem = sha256(text.encode()).hexdigest()[:32]
    return stem + VARIANT_SEPARATOR + _hash(variants) if variants else stem


def _describe(value: Any) -> object:
    if type(value) in SCALAR_TYPES:
        return value
    if type(value) is list:
        return ["builtins.list", list(map(_describe, value))]
    if type(value) is set:
        return ["builtins.set", sorted(map(_describe, value), key=ascii)]
    if type(value) in DICT_TYPES:
        pairs = [[_describe(name), _describe(member)] for name, member in value.items()]
        return ["builtins.dict", sorted(pairs, key=lambda pair: ascii(pair[0]))]

    state = get_state(value)
    if state is None:
        return _describe_definition(value)
    if is_model_class(type(value)):  # in the body of a PATCH request, an absent field differs from a null
        state["model_fields_set"] = value.model_fields_set

    class_: type = type(value)
    if names := _list_cached_properties(class_):
        cached = {name: state.pop(name) for name in names if name in state}
        return [_describe_class(class_), _describe(state), _Variant(_describe(cached))]
    return [_describe_class(class_), _describe(state)]


@lru_cache(maxsize=512)
def _list_cached_properties(class_: type) -> list[str]:
    """Django and Werkzeug have their own classes with the name `cached_property`."""
    members = [item for base in class_.__mro__ for item in vars(base).items()]
    return [name for name, member in members if type(member).__name__ == "cached_property"]


def _describe_definition(value: Any) -> object:
    if isinstance(value, logging.Logger):
        return ["logger", value.name]
    if inspect.isclass(value):
        return ["class", _describe_class(value)]
    if isinstance(value, sentinel):
        module_name, name = value.__module__, value.__name__
        if getattr(sys.modules.get(module_name), name, None) is value:
            return ["sentinel", _get_import_name(module_name), name]

    kind = "a function" if inspect.isroutine(value) else f"an object of the class {type(value).__name__}"
    raise TypeError(f"{kind} cannot be part of a key")


def _describe_class(class_: type) -> str:
    """Return the name of a global class. Refuse any other class, because all classes from one factory share a name."""
    # Pydantic creates the class `Page[int]` at its first use, which may be in a function.
    origin = getattr(class_, "__pydantic_generic_metadata__", {}).get("origin") or class_

    found: object = sys.modules.get(origin.__module__)
    for name in origin.__qualname__.split("."):
        found = getattr(found, name, None)

    if found is not origin and origin is not MappingProxyType:
        raise TypeError(f"{class_.__name__} cannot be part of a key, because it is not a global class of that name")
    return f"{_get_import_name(origin.__module__)}.{class_.__qualname__}"


def _get_import_name(module_name: str | None) -> str | None:
    """Return the name of a module. A script has the name under which it is imported."""
    if module_name not in ("__main__", "__mp_main__"):  # multiprocessing uses the second name
        return module_name

    module = sys.modules.get(module_name)
    spec = getattr(module, "__spec__", None)
    return spec.name if spec else PurePath(getattr(module, "__file__", "__main__")).stem
