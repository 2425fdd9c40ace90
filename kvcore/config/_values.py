"""Checks each value against its type, and reads secrets from their files."""

from __future__ import annotations

import difflib
import os
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, get_args

import msgspec

from kvcore.config._layers import Value, leaves
from kvcore.config._schema import Where, may_be, secret_of
from kvcore.environment import text_of, variable_of
from kvcore.errors import SettingsError
from kvcore.secret import HIDDEN, Secret, as_secret, has_password, remember, without_value

__all__ = ("checked",)


def checked(schema: dict[str, Any], values: Mapping[Where, Value]) -> tuple[dict[str, Any], dict[str, str]]:
    """Return the converted values as a tree of tables, and the source of each by path.

    Raises:
        SettingsError: a value is wrong. The message names the setting and the source.
    """
    tree: dict[str, Any] = {}
    sources: dict[str, str] = {}
    for given, value in values.items():
        path, content, source = given, _converted(schema, given, value), value.source
        secret = secret_of(schema, given)
        if secret is not None:
            if secret in values:
                raise SettingsError(
                    f"{'.'.join(secret)}: this and {given[-1]} are both set; set one of them"
                    f" (from {values[secret].source} and {source})"
                )
            path, content, source = secret, _read_secret(".".join(given), content, source), f"{content}, by {source}"
        remember(content)
        if content != {}:
            _put(tree, path, content)
        sources[".".join(path)] = source
    return tree, sources


def _converted(schema: dict[str, Any], path: Where, value: Value) -> Any:
    node: Any = schema
    for depth, name in enumerate(path):
        if not isinstance(node, dict) or name not in node:
            hint = _what_is_meant(schema, path, path[depth], node if isinstance(node, dict) else {})
            raise SettingsError(
                f"{'.'.join(path[: depth + 1])}: this setting does not exist; {hint} (from {value.source})"
            )
        node = node[name]
    dotted = ".".join(path)
    if isinstance(node, dict):
        if value.raw == {}:
            return {}
        # Do not repeat the value: it may have secrets.
        raise SettingsError(f"{dotted}: this is a table; set {_named(node)} in it (from {value.source})")
    is_secret = may_be(Secret, node.type)
    if not _may_hide(node.type) and _is_misplaced_password(path, value):
        raise SettingsError(
            f"{dotted}: this setting must not contain a password; give the URL of a server with --store, --cache or --queue,"
            f" or in the setting `url` of its backend (from {value.source})"
        )
    raw = value.raw.strip() if value.text and not is_secret else value.raw
    try:
        if value.text and not may_be(str, node.type) and not is_secret and raw[:1] in ("[", "{"):
            # A text setting may begin with a bracket, such as an IPv6 address.
            return msgspec.json.decode(raw, type=node.type, dec_hook=as_secret)
        return msgspec.convert(raw, node.type, strict=not value.text, dec_hook=as_secret)
    except msgspec.MsgspecError as error:
        shown, what = (HIDDEN, without_value(error)) if _may_hide(node.type) else (repr(value.raw), str(error))
        hint = """; a list is written as JSON: '["a", "b"]'""" if "`array`" in str(error) and value.text else ""
        raise SettingsError(f"{dotted}: {what}; got {shown} (from {value.source}){hint}") from None


def _is_misplaced_password(path: Where, value: Value) -> bool:
    """Return True for a password that a driver would take for a name, and send to DNS or to the log of a server."""
    may_look_like_one = path[0] == "auth" or path[-1].endswith(("url", "urls", "endpoint"))
    return not may_look_like_one and has_password(value.raw)


def _may_hide(type_: Any) -> bool:
    """Return True if a value of this type may have a secret."""
    if isinstance(type_, type) and issubclass(type_, msgspec.Struct | Secret):
        return True
    return any(map(_may_hide, get_args(type_)))


def _read_secret(path: str, file: str, source: str) -> Secret:
    """Read a secret from a file, without the line end."""
    try:
        text = text_of(Path(file).read_bytes())
    except (OSError, ValueError) as error:
        # Unless it names a folder that exists, the value may be the secret itself.
        folder = file.rpartition("/")[0]
        shown = f" {file!r}" if os.path.isdir(folder) else ""  # noqa: PTH112 - this one never raises
        reason = error.strerror if isinstance(error, OSError) else "it is not text"
        raise SettingsError(f"{path}: the file{shown} cannot be read: {reason} (from {source})") from None
    return Secret(text.removesuffix("\n").removesuffix("\r"))


def _what_is_meant(schema: dict[str, Any], path: Where, name: str, table: dict[str, Any]) -> str:
    """Return a hint for an unknown setting."""
    if meant := _ending_in("_".join(path), schema):  # of KVCORE_HTTP_PORT, or KVCORE_PORT
        return f"did you mean {' or '.join(meant[:3])}?"
    if close := difflib.get_close_matches(name, table, n=1):
        return f"did you mean {close[0]!r}?"
    return f"choose one of {_named(table)}"


def _ending_in(name: str, schema: dict[str, Any]) -> list[str]:
    """Return the settings whose last names, joined by underscores, are `name`."""
    return [
        f"{'.'.join(path)} ({variable_of(path)})"
        for path, _ in leaves((), schema)
        if any("_".join(path[start:]) == name for start in range(len(path)))
    ]


def _named(names: Iterable[str]) -> str:
    return ", ".join(sorted(names)) or "nothing"


def _put(tree: dict[str, Any], path: Where, value: Any) -> None:
    for name in path[:-1]:
        tree = tree.setdefault(name, {})
    tree[path[-1]] = value
