"""Checks each value against its type, and reads secrets from their files."""

import difflib
import logging
from collections.abc import Container, Iterable, Mapping
from typing import Any, Final, get_args

import msgspec

from kvcore.config._layers import SourcedValue, leaves
from kvcore.config._schema import SettingPath, allows_type, get_member, get_secret_path
from kvcore.config._secret_files import FileSecret
from kvcore.errors import PluginError, SettingsError
from kvcore.registry import PluginRegistry
from kvcore.system.environment import get_variable_name
from kvcore.system.secret import HIDDEN, Secret, as_secret, format_without_value, has_password, redact, register_secrets
from kvcore.wire.decoding import convert, json_decoder

logger = logging.getLogger(__name__)

_FORMER_SETTINGS: Final = {("http", "min_bytes_per_s"): 1024, ("store", "in_flight"): 2}
"""Settings of earlier releases that are now constants, with their values."""


def drop_unknown_plugin_tables(
    schema: dict[str, Any], values: Mapping[SettingPath, SourcedValue], sections: Container[str]
) -> dict[SettingPath, SourcedValue]:
    """Return the values without unknown tables such as `[store.foo]`, which may belong to a plugin that is broken."""
    # Find the nested tables: each has a setting, as in ("store", "foo", "url"), or is empty.
    tables = {path[:2] for path, value in values.items() if len(path) > 2 or (len(path) == 2 and value.raw == {})}
    ignored = set()
    for section, name in sorted(tables):
        # A misspelled name stays an error: ignoring it could open the wrong database.
        # A known name matches itself, so its table is kept too.
        if section in sections and not difflib.get_close_matches(name, schema[section], cutoff=0.8):
            logger.warning(
                "ignoring the unknown table [%s.%s]: it may belong to a broken plugin", section, redact(name)
            )
            ignored.add((section, name))

    return {path: value for path, value in values.items() if path[:2] not in ignored}


def check_plugin_tables(plugins: PluginRegistry, values: Mapping[SettingPath, SourcedValue]) -> None:
    """Raise PluginError for a table in `[plugins]` that no plugin declares.

    It is never ignored: the node would run without a check or an encryption that the operator has asked for.
    """
    for path, value in values.items():
        if path[0] != "plugins" or len(path) == 1:
            continue

        table = path[1]
        if table not in plugins.settings_classes:
            reason = plugins.explain_missing_table(table)
            if reason:
                raise PluginError(f"plugins.{table} (from {value.source}): {reason}")

            message = (
                f"plugins.{table}: no plugin has this table (from {value.source}); install its plugin, or choose one"
                f" of {_format_settings(plugins.settings_classes)}"
            )
            raise PluginError("; ".join([message, *map(str, plugins.broken)]))


def convert_values(
    schema: dict[str, Any], values: Mapping[SettingPath, SourcedValue]
) -> tuple[dict[str, Any], dict[str, str]]:
    """Return the converted values as a tree of tables, and the source of each by path.

    Raises:
        SettingsError: a value is wrong. The message names the setting and the source.
    """
    tree: dict[str, Any] = {}
    sources: dict[str, str] = {}
    for input_path, value in values.items():
        path = input_path
        content = _convert(schema, input_path, value)
        source = value.source

        # A setting such as `password_file` becomes the setting `password`, with a secret that reads that file.
        secret_path = get_secret_path(schema, input_path)
        if secret_path is not None:
            if secret_path in values:
                raise SettingsError(
                    f"{'.'.join(secret_path)}: this and {input_path[-1]} are both set; set one of them"
                    f" (from {values[secret_path].source} and {source})"
                )

            file = content
            path = secret_path
            content = FileSecret(".".join(input_path), file, source)
            source = f"{file}, by {source}"

        register_secrets(content)
        if content != {} or path[0] == "plugins":  # in [plugins], an empty table enables a plugin or is a value
            _put(tree, path, content)
        sources[".".join(_get_setting_path(schema, path))] = source

    return tree, sources


def _get_setting_path(schema: dict[str, Any], path: SettingPath) -> SettingPath:
    """Return the path of the setting that a value belongs to. A dict is one setting, however many members it has."""
    node: Any = schema
    for depth, name in enumerate(path):
        if not isinstance(node, dict):
            return path[:depth]
        node = node[name]
    return path


def _convert(schema: dict[str, Any], path: SettingPath, value: SourcedValue) -> Any:
    """Return a value in the type of its setting. Raise `SettingsError` for an unknown setting or a wrong value."""
    node: Any = schema
    for depth, name in enumerate(path):
        member = get_member(node, name)
        if member is None:
            hint = _suggest_setting(schema, path, path[depth], node if isinstance(node, dict) else {})
            raise SettingsError(
                f"{'.'.join(path[: depth + 1])}: this setting does not exist; {hint} (from {value.source})"
            )
        node = member

    dotted = ".".join(path)
    if isinstance(node, dict):
        if value.raw == {}:
            return {}
        # Do not repeat the value: it may have secrets.
        raise SettingsError(f"{dotted}: this is a table; set {_format_settings(node)} in it (from {value.source})")

    is_secret = allows_type(Secret, node.type)
    if not _may_contain_secret(node.type) and _is_misplaced_password(path, value):
        raise SettingsError(
            f"{dotted}: this setting must not contain a password; give the URL of a server with --store, --cache or --queue,"
            f" or in the setting `url` of its backend (from {value.source})"
        )

    # `value.text` is True for a string from the environment or a flag, which must be parsed: "80" may become 80. A
    # value from TOML must already have the right type.
    raw = value.raw.strip() if value.text and not is_secret else value.raw
    try:
        # A string setting is never read as JSON, because it may begin with a bracket, as an IPv6 address does.
        is_json = value.text and not allows_type(str, node.type) and not is_secret and raw[:1] in ("[", "{")
        if is_json:
            return json_decoder(node.type, dec_hook=as_secret).decode(raw)
        return convert(raw, node.type, strict=not value.text, dec_hook=as_secret)
    except msgspec.MsgspecError as error:
        if _may_contain_secret(node.type):
            display = HIDDEN
            reason = format_without_value(error)
        else:
            display = repr(value.raw)
            reason = str(error)

        hint = """; a list is written as JSON: '["a", "b"]'""" if "`array`" in str(error) and value.text else ""
        raise SettingsError(f"{dotted}: {reason}; got {display} (from {value.source}){hint}") from None


def _is_misplaced_password(path: SettingPath, value: SourcedValue) -> bool:
    """Return True for a password that a driver would take for a name, and send to DNS or to the log of a server."""
    is_exempt = path[0] == "auth" or path[-1].endswith(("url", "urls", "endpoint"))
    return not is_exempt and has_password(value.raw)


def _may_contain_secret(type_: Any) -> bool:
    """Return True if a value of this type may have a secret."""
    if isinstance(type_, type) and issubclass(type_, msgspec.Struct | Secret):
        return True
    return any(map(_may_contain_secret, get_args(type_)))


def _suggest_setting(schema: dict[str, Any], path: SettingPath, name: str, table: dict[str, Any]) -> str:
    """Return a hint for an unknown setting."""
    if path in _FORMER_SETTINGS:
        return f"remove it, because the value is now always {_FORMER_SETTINGS[path]}"

    candidates = _find_by_suffix("_".join(path), schema)  # for a mistake such as KVCORE_HTTP_PORT
    if candidates:
        return f"did you mean {' or '.join(candidates[:3])}?"

    similar = difflib.get_close_matches(name, table, n=1)
    if similar:
        return f"did you mean {similar[0]!r}?"
    return f"choose one of {_format_settings(table)}"


def _find_by_suffix(name: str, schema: dict[str, Any]) -> list[str]:
    """Return the settings whose last names, joined by underscores, are `name`."""
    return [
        f"{'.'.join(path)} ({get_variable_name(path)})"
        for path, _ in leaves((), schema)
        if any("_".join(path[start:]) == name for start in range(len(path)))
    ]


def _format_settings(names: Iterable[str]) -> str:
    return ", ".join(sorted(names)) or "nothing"


def _put(tree: dict[str, Any], path: SettingPath, value: Any) -> None:
    for name in path[:-1]:
        if isinstance(tree.get(name), msgspec.Struct):  # it was given as JSON, and now one member is replaced
            tree[name] = msgspec.structs.asdict(tree[name])
        tree = tree.setdefault(name, {})
    tree[path[-1]] = value
