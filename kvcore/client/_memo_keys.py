"""Names and digests for the keys of memoized functions. They are the same in every process.

`hash` and the order of a set differ between processes, and JSON does not tell the dict key 1 from "1". So a digest is
made from a *description*, which has the class and the whole state of a value as lists and scalars.

Reading a `cached_property` adds an attribute to an object. The attribute must count, because it can also be assigned,
but an invalidation must find the results from before and after the read. So such attributes have a second digest, the
*variant*, and an invalidation deletes all variants.
"""

from __future__ import annotations

import inspect
import json
import logging
import re
import sys
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from enum import Enum
from functools import cached_property, lru_cache
from hashlib import sha256
from pathlib import PurePath
from types import CodeType, FunctionType
from typing import Any, Final, get_args, get_origin

from kvcore.client._state import get_state
from kvcore.wire.records import SCALAR_TYPES, is_model_class, list_declared_fields

__all__ = ("VARIANT_SEPARATOR", "derive_name", "digest", "get_captured_variables")

VARIANT_SEPARATOR: Final = "."

_LRU_CACHE_TYPE: Final[type] = type(lru_cache(abs))
_is_class_library: Final = re.compile(
    r"(_?abc|_?collections|attr|dataclasses|enum|msgspec|pydantic(_core)?|typing(_extensions)?|annotationlib)\b"
).match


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
    """Return a name that only callables with the same code and the same state have, or raise TypeError.

    The closures from `make_converter("EUR")` and `make_converter("USD")` have the same `__name__`, and so have all
    wrappers of one function. So the name ends with a digest.
    """
    if getattr(function, "__name__", "<lambda>") == "<lambda>":
        raise TypeError("this function has no name: pass a unique `name` to memoize")

    try:
        description = _describe(function)
    except (TypeError, RecursionError) as error:
        raise TypeError(
            f"{function.__name__} carries state that memoize cannot identify ({error}): pass a unique `name`"
            " that includes whatever decides the results, such as the tenant"
        ) from None
    return f"{_get_full_name(function)}-{_hash(description)}"


def get_captured_variables(function: Any) -> dict[str, Any]:
    """Return the variables of enclosing functions that a function uses, except those that have no value yet."""
    variables = {}
    for index, cell in enumerate(getattr(function, "__closure__", None) or ()):
        with suppress(ValueError):
            variables[function.__code__.co_freevars[index]] = cell.cell_contents
    return variables


def _hash(description: object) -> str:
    variants: list[object] = []
    text = json.dumps(description, default=lambda variant: variants.append(variant.description))
    stem = sha256(text.encode()).hexdigest()[:32]
    return stem + VARIANT_SEPARATOR + _hash(variants) if variants else stem


# --- data -------------------------------------------------------------------------------------------------------------


def _describe(value: Any) -> object:
    if type(value) in SCALAR_TYPES:
        return value
    if type(value) is list:
        return ["builtins.list", list(map(_describe, value))]
    if type(value) is set:
        return ["builtins.set", sorted(map(_describe, value), key=ascii)]
    if type(value) is dict:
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


# --- functions and classes --------------------------------------------------------------------------------------------


def _describe_definition(value: Any) -> object:
    if _is_cache(value):
        return _describe(value.__wrapped__)
    if isinstance(value, logging.Logger):
        return ["logger", value.name]
    if inspect.isfunction(value):
        return ["function", _describe_function(value), _describe([value.__defaults__, value.__kwdefaults__])]
    if inspect.ismethod(value):
        return ["method", _describe(value.__func__), _describe(value.__self__)]
    if inspect.isbuiltin(value):
        return ["builtin", value.__qualname__, _describe(value.__self__)]
    if inspect.isclass(value):
        return ["class", _describe_class(value)]
    if inspect.ismodule(value):
        return ["module", value.__name__]
    raise TypeError(f"an object of the class {type(value).__name__} cannot be part of a key")


def _is_cache(value: object) -> bool:
    """Return True for a wrapper from `lru_cache` or `memoize`, which has the results of the function below it."""
    is_from_memoize = inspect.isfunction(value) and value.__globals__.get("__name__") == "kvcore.client._memoize"
    return isinstance(value, _LRU_CACHE_TYPE) or (is_from_memoize and hasattr(value, "__wrapped__"))


def _describe_function(function: FunctionType) -> object:
    """Return the code of a function, its attributes, and what it has captured, such as the function that it wraps."""
    code = function.__code__
    captured = get_captured_variables(function)

    variables = {}
    for name in code.co_freevars:
        # A function that calls itself or `super()` captures a variable that is assigned only after the decoration.
        if name == "__class__" or code.co_qualname.endswith(f"<locals>.{name}"):
            continue
        if name not in captured:
            raise TypeError(f"the variable {name} has no value yet")
        variables[name] = captured[name]

    # `functools.wraps` overwrites `__module__`, but not the globals.
    module_name = _get_import_name(function.__globals__.get("__name__"))
    return [module_name, code.co_qualname, _digest_code(code, code.co_filename), _describe([variables, vars(function)])]


@lru_cache(maxsize=1024)
def _digest_code(code: CodeType, filename: str) -> str:
    """Prefer the source, which is the same in all versions of Python. Equal code of two files is cached separately."""
    has_own_lines = code.co_name != "<lambda>" and not filename.startswith("<")
    if has_own_lines:
        with suppress(OSError):
            return _hash(inspect.getsource(code))

    constants = [_digest_code(item, filename) if inspect.iscode(item) else item for item in code.co_consts]
    # The `repr` of a set differs between processes.
    constants = [item if isinstance(item, frozenset) else repr(item) for item in constants]
    return digest([code.co_code, code.co_names, code.co_varnames, constants])


def _describe_class(class_: type) -> object:
    """Return the name of a global class. The classes from one factory share a name, so their members count too."""
    found: object = sys.modules.get(class_.__module__)
    for name in class_.__qualname__.split("."):
        found = getattr(found, name, None)

    if found is class_:
        return _get_full_name(class_)
    return [_get_full_name(class_), _describe([class_.__bases__, _get_own_members(class_), _get_schema(class_)])]


def _get_own_members(class_: type) -> dict[str, object]:
    """Return the constants and methods of a class, without those that Python or a library has generated."""
    members = {name: _get_code(member) for name, member in vars(class_).items() if not _is_generated(name, member)}
    if issubclass(class_, Enum):
        members |= {name: member.value for name, member in class_.__members__.items()}
    return members


def _get_code(member: object) -> object:
    """Return the function of a standard descriptor, or else the member itself."""
    if isinstance(member, property):
        return member.fget
    if isinstance(member, cached_property):
        return member.func
    return member.__func__ if isinstance(member, classmethod | staticmethod) else member


def _is_generated(name: str, member: Any) -> bool:
    if name == "_abc_impl" or name.startswith("__annotate") or inspect.ismemberdescriptor(member):
        return True

    function = inspect.unwrap(member)
    if not inspect.isfunction(function):
        is_accessor = hasattr(member, "__get__") and _is_class_library(type(member).__module__)
        return bool(is_accessor) or name[0] == name[-1] == "_"

    # dataclasses and attrs compile their methods as if the application's module had them.
    code = function.__code__
    is_compiled = code.co_qualname.startswith("__create_fn__") or code.co_filename.startswith("<attrs")
    return is_compiled or bool(_is_class_library(function.__globals__.get("__name__", "")))


def _get_schema(class_: Any) -> object:
    """Return the names, types and defaults of the fields of a class, and the constraints of a model."""
    fields = [[item.json_names, item.factory or item.default] for item in list_declared_fields(class_)]
    if is_model_class(class_):
        fields += [[item.metadata, item.description] for item in class_.model_fields.values()]
    return _spell_out([fields, list(inspect.get_annotations(class_).values())])


def _spell_out(part: Any) -> object:
    """Turn a type such as `list[int]`, or a library's marker such as `MISSING`, into something with a description."""
    if type(part) is list:
        return list(map(_spell_out, part))
    if origin := get_origin(part):
        return _spell_out([origin, *get_args(part)])

    is_marker = part is ... or _is_class_library(type(part).__module__)
    if is_marker and not inspect.isclass(part) and get_state(part) is None:
        return re.sub(r" at 0x\w+", "", repr(part))  # an address differs between processes
    return part


def _get_full_name(definition: Any) -> str:
    return f"{_get_import_name(definition.__module__)}.{definition.__qualname__.replace('.<locals>', '')}"


def _get_import_name(module_name: str | None) -> str | None:
    """Return the name of a module. A script has the name under which it is imported."""
    if module_name not in ("__main__", "__mp_main__"):  # multiprocessing uses the second name
        return module_name

    module = sys.modules.get(module_name)
    spec = getattr(module, "__spec__", None)
    return spec.name if spec else PurePath(getattr(module, "__file__", "__main__")).stem
