"""All settings that exist, as a tree of tables with msgspec fields as leaves.

A *record* is a class with named fields: a Struct, a dataclass, a TypedDict, a NamedTuple or a class of attrs.
"""

from collections.abc import Sequence
from dataclasses import InitVar, is_dataclass
from functools import cache
from types import UnionType
from typing import (
    Annotated,
    Any,
    ClassVar,
    Final,
    NotRequired,
    Required,
    TypeAliasType,
    Union,
    get_args,
    get_origin,
    get_type_hints,
    is_typeddict,
)

import msgspec
from msgspec import NODEFAULT, Meta
from msgspec.structs import FieldInfo

from kvcore.config.settings import AUTH_NONE, AUTH_TOKENS, NO_CACHE, NO_QUEUE, Settings
from kvcore.registry import PluginRegistry
from kvcore.system.places import describe_error
from kvcore.system.secret import Secret
from kvcore.wire.decoding import msgpack_decoder

SettingPath = tuple[str, ...]
"""The path of a setting as a tuple of names."""
FILE_SUFFIX: Final = "_file"


class SecretFileInfo(FieldInfo):
    """A setting such as `password_file`, which names the file with the value of the secret `password`."""


class SettingDescription(msgspec.Struct, frozen=True):
    """The description of one setting. `default` is `msgspec.NODEFAULT` if it is required.

    `agreement` is "required" or "recommended" if all nodes need the same value, and otherwise empty.
    """

    path: str
    type: Any
    default: Any
    description: str
    agreement: str


def describe(plugins: PluginRegistry) -> list[SettingDescription]:
    """Return all settings in the order of the documentation."""
    settings: list[SettingDescription] = []

    def walk(path: SettingPath, node: Any, outer_default: Any = NODEFAULT) -> None:
        if isinstance(node, dict):
            # In TOML, the settings of a table must come before its nested tables.
            for name, child in sorted(
                node.items(), key=lambda item: is_struct(getattr(item[1], "type", msgspec.Struct))
            ):
                walk((*path, name), child, outer_default)
            return

        default = get_default(node, outer_default)
        if is_struct(node.type):
            walk(path, build_table(node.type), default)
        else:
            settings.append(
                SettingDescription(".".join(path), node.type, default, _description(node.type), _agreement(node.type))
            )

    walk((), build_schema(plugins))
    return settings


def build_schema(plugins: PluginRegistry) -> dict[str, Any]:
    """Return the tree of all settings. A factory with unusable settings is reported and removed from `plugins`."""
    tree: dict[str, Any] = {
        field.name: build_table(field.type) if is_struct(field.type) else field for field in list_fields(Settings)
    }
    built_in = {("cache", NO_CACHE), ("queue", NO_QUEUE), ("auth", AUTH_NONE), ("auth", AUTH_TOKENS)}
    for section, factories in plugins.factories.items():
        for name, factory in sorted(factories.items()):
            if name in tree[section] or (section, name) in built_in:
                plugins.reject_factory(section, name, f"the name {name!r} is reserved in [{section}]")
                continue
            try:
                msgpack_decoder(factory.settings)  # raises if msgspec refuses an annotation
                tree[section][name] = build_table(factory.settings)
            except Exception as error:  # noqa: BLE001 - evaluating a plugin's annotations can raise anything
                plugins.reject_factory(
                    section, name, f"the settings class of {name!r} is invalid: {describe_error(error)}"
                )

    tree["plugins"] = {name: build_table(struct) for name, struct in sorted(plugins.settings_classes.items())}
    return tree


def build_table(record: Any) -> dict[str, FieldInfo]:
    """Return the fields of a record by name. Each secret gets a second field, such as `password_file`."""
    fields = list_fields(record)
    names = {field.name for field in fields}

    table = {}
    for field in fields:
        table[field.name] = field

        name = field.name + FILE_SUFFIX
        if allows_type(Secret, field.type) and name not in names:
            annotation = Annotated[str | None, Meta(description=f"File with the value of `{field.name}`.")]
            table[name] = SecretFileInfo(name, field.encode_name + FILE_SUFFIX, annotation, default=None)
    return table


@cache  # each call evaluates all annotations
def list_fields(record: Any) -> Sequence[FieldInfo]:
    """Return the fields of a record. Only those of a Struct have their defaults."""
    if is_struct(record):
        return msgspec.structs.fields(record)

    hints = get_type_hints(get_class(record), include_extras=True)
    return [
        FieldInfo(name, name, get_args(hint)[0] if get_origin(hint) in (NotRequired, Required) else hint)
        for name, hint in hints.items()
        if get_class(hint) is not ClassVar and not isinstance(hint, InitVar)
    ]


def get_default(field: FieldInfo, outer_default: Any) -> Any:
    """Return a field's default, or `NODEFAULT`. A default of its whole table, such as `Server(port=587)`, wins."""
    if is_record(type(outer_default)) and hasattr(outer_default, field.name):
        return getattr(outer_default, field.name)
    return field.default if field.default_factory is NODEFAULT else field.default_factory()


def allows_type(target: object, type_: Any) -> bool:
    """Return True if `type_` is `target`, or a union that contains it."""
    return any(option is target for option in get_options(type_))


def get_options(type_: Any) -> list[Any]:
    """Return the members of a union, or the type alone, without annotations and aliases."""
    if get_origin(type_) in (Union, UnionType):
        return [option for argument in get_args(type_) for option in get_options(argument)]
    if get_origin(type_) in (Annotated, Final):
        return get_options(get_args(type_)[0])
    if isinstance(get_origin(type_), TypeAliasType):  # fill in the arguments as msgspec does, which converts the value
        return get_options(type_.__value__[get_args(type_)])

    aliased = getattr(type_, "__supertype__", None) or getattr(type_, "__value__", None)  # NewType, or `type X = …`
    return get_options(aliased) if aliased else [type_]


def get_class(type_: Any) -> Any:
    """Return a type without its parameters, such as `list` for `list[int]`."""
    return get_origin(type_) or type_


def is_subclass(type_: Any, base: Any) -> bool:
    """Return True if a type, which may have parameters, is a subclass of `base`."""
    return isinstance(get_class(type_), type) and issubclass(get_class(type_), base)


def is_struct(type_: Any) -> bool:
    """Return True for a Struct."""
    return is_subclass(type_, msgspec.Struct)


def is_record(type_: Any) -> bool:
    """Return True for a record."""
    class_ = get_class(type_)
    has_marker = hasattr(class_, "_fields") or hasattr(class_, "__attrs_attrs__")
    return is_struct(class_) or is_dataclass(class_) or is_typeddict(class_) or has_marker


def _agreement(type_: Any) -> str:
    extras = (meta.extra for meta in getattr(type_, "__metadata__", ()) if isinstance(meta, Meta) and meta.extra)
    return next((extra["agreement"] for extra in extras if "agreement" in extra), "")


def _description(type_: Any) -> str:
    if get_origin(type_) is not Annotated:
        return ""

    _, *extras = get_args(type_)
    for extra in extras:
        if isinstance(extra, Meta) and extra.description:
            return extra.description
    return ""
