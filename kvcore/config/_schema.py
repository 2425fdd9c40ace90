"""All settings that exist, as a tree of tables with msgspec fields as leaves."""

from collections.abc import Mapping
from functools import cache
from types import UnionType
from typing import Annotated, Any, Final, Union, get_args, get_origin

import msgspec
from msgspec import Meta

from kvcore.config.settings import AUTH_NONE, AUTH_TOKENS, NO_CACHE, NO_QUEUE, Settings
from kvcore.registry import PluginRegistry
from kvcore.system.secret import Secret

SettingPath = tuple[str, ...]
"""The path of a setting as a tuple of names."""
_FILE_SUFFIX: Final = "_file"
_list_fields = cache(msgspec.structs.fields)  # each call evaluates all annotations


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

    def walk(path: SettingPath, node: Any) -> None:
        if isinstance(node, dict):
            for name, child in node.items():
                walk((*path, name), child)
        else:
            default = node.default if node.default_factory is msgspec.NODEFAULT else node.default_factory()
            settings.append(
                SettingDescription(".".join(path), node.type, default, _description(node.type), _agreement(node.type))
            )

    walk((), build_schema(plugins))
    return settings


def build_schema(plugins: PluginRegistry) -> dict[str, Any]:
    """Return the tree of all settings. A factory with unusable settings is reported and removed from `plugins`."""
    tree = _table(Settings)
    built_in = {("cache", NO_CACHE), ("queue", NO_QUEUE), ("auth", AUTH_NONE), ("auth", AUTH_TOKENS)}
    for section, factories in plugins.factories.items():
        for name, factory in sorted(factories.items()):
            if name in tree[section] or (section, name) in built_in:
                plugins.reject_factory(section, name, f"the name {name!r} is reserved in [{section}]")
                continue
            try:
                tree[section][name] = _table(factory.settings)
            except Exception as error:  # noqa: BLE001 - evaluating a plugin's annotations can raise anything
                plugins.reject_factory(section, name, f"the settings class of {name!r} is invalid: {error}")

    tree["plugins"] = {name: _table(struct) for name, struct in sorted(plugins.settings_classes.items())}
    return tree


def get_member(node: Any, name: str) -> Any:
    """Return the table or field called `name` in a node of the schema, or None.

    A node is either a table, which is a dict, or a field. A field has members if its type is a Struct or a mapping.
    """
    if isinstance(node, dict):
        return node.get(name)

    for option in _get_options(node.type):
        if _is_struct(option):
            return _table(option).get(name)

        is_mapping = option is Any or option is dict or get_origin(option) in (dict, Mapping)
        if is_mapping:
            # A mapping accepts any name, so make up a field with the type of its values: int for dict[str, int].
            type_arguments = get_args(option)
            item_type = type_arguments[-1] if type_arguments else Any
            # In a mapping of secrets, a name such as `token_file` holds the path of a file, which is no secret.
            if name.endswith(_FILE_SUFFIX) and allows_type(Secret, item_type):
                item_type = str
            return msgspec.structs.FieldInfo(name, name, item_type)
    return None


def get_secret_path(schema: dict[str, Any], path: SettingPath) -> SettingPath | None:
    """Return the path of the secret that a setting such as `password_file` belongs to, or None."""
    *table_path, setting = path
    node: Any = schema
    for name in table_path:
        node = get_member(node, name)

    if not setting.endswith(_FILE_SUFFIX):
        return None

    secret = setting.removesuffix(_FILE_SUFFIX)
    field = get_member(node, secret)
    is_secret = isinstance(field, msgspec.structs.FieldInfo) and allows_type(Secret, field.type)
    return (*table_path, secret) if is_secret else None


def allows_type(target: type, type_: Any) -> bool:
    """Return True if `type_` is `target`, or a union that contains it."""
    return any(option is target for option in _get_options(type_))


def _get_options(type_: Any) -> list[Any]:
    """Return the members of a union without their annotations, or the type alone."""
    if get_origin(type_) not in (Annotated, Union, UnionType):
        return [type_]
    return [option for argument in get_args(type_) for option in _get_options(argument)]


def _is_struct(type_: Any) -> bool:
    return isinstance(type_, type) and issubclass(type_, msgspec.Struct)


def _table(struct: type[msgspec.Struct]) -> dict[str, Any]:
    """Return the fields of a Struct as a tree. Each secret gets a second field, such as `password_file`."""
    table: dict[str, Any] = {}
    for field in _list_fields(struct):
        table[field.name] = _table(field.type) if _is_struct(field.type) else field

        if allows_type(Secret, field.type):
            name = field.name + _FILE_SUFFIX
            annotation = Annotated[str | None, Meta(description=f"File with the value of `{field.name}`.")]
            table[name] = msgspec.structs.FieldInfo(name, name, annotation, default=None)
    return table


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
