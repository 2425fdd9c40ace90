"""Collects the values of the profile, the file, the environment and the flags, without checking them."""

import os
import re
import stat
from collections.abc import Iterable, Iterator, Mapping
from importlib import resources
from pathlib import Path
from typing import Any, Final

import msgspec

from kvcore.config._schema import SettingPath
from kvcore.config.settings import DEFAULT_PROFILE, PROFILES
from kvcore.errors import SettingsError
from kvcore.system.environment import (
    CONFIG_VARIABLE,
    NOT_SETTINGS,
    SETTING_PREFIX,
    decode_text,
    get_kvcore_variables,
    read_small_file,
)
from kvcore.system.secret import register_secrets
from kvcore.system.toml import MAX_DEPTH, find_line, parse_toml

DEFAULT_FILE: Final = "kvcore.toml"


class SourcedValue(msgspec.Struct, frozen=True):
    """A value and its source.

    `text` is True for a string from the environment or a flag, which needs parsing. `is_from_json` is True for a part
    of such a string that was read as JSON. `document` is the text of the file that has the value.
    """

    raw: Any
    source: str
    text: bool = False
    is_from_json: bool = False
    document: str = ""


def read_layers(
    file: Path | None, environment: Mapping[str, str], flags: Mapping[str, str]
) -> tuple[list[dict[SettingPath, SourcedValue]], Path | None]:
    """Return the values of the profile, the file, the environment and the flags, and the file that was read.

    Raises:
        SettingsError: the file cannot be read or trusted, it is not TOML, or the profile does not exist.
    """
    variables = get_kvcore_variables(environment)
    file_values, file = _read_file(file, variables)
    return _add_profile([file_values, _variable_values(variables), _flag_values(flags)]), file


def build_layers(settings: Mapping[str, Any]) -> list[dict[SettingPath, SourcedValue]]:
    """Return the values of the profile and of `settings`, which has the tables of a TOML file.

    Raises:
        SettingsError: the profile does not exist.
    """
    return _add_profile([{path: SourcedValue(raw, "the application") for path, raw in leaves((), settings)}])


def _add_profile(layers: list[dict[SettingPath, SourcedValue]]) -> list[dict[SettingPath, SourcedValue]]:
    """Return the layers with the values of the chosen profile in front of them."""
    if any(len(path) > MAX_DEPTH for layer in layers for path in layer):
        raise SettingsError(f"the name of a setting has more than {MAX_DEPTH} parts")

    register_secrets([(path, value.raw) for layer in layers for path, value in layer.items()])
    profile = next((layer[("profile",)] for layer in reversed(layers) if ("profile",) in layer), None)
    return [_profile_values(profile), *layers]


def leaves(path: SettingPath, tree: Mapping[str, Any]) -> Iterator[tuple[SettingPath, Any]]:
    """Yield the leaves of a tree with their paths. An empty table is a leaf."""
    for name, value in tree.items():
        if isinstance(value, dict | frozendict) and value:
            yield from leaves((*path, name), value)
        else:
            yield (*path, name), value


def _profile_values(profile: SourcedValue | None) -> dict[SettingPath, SourcedValue]:
    name = DEFAULT_PROFILE if profile is None else str(profile.raw).strip()
    if name not in PROFILES:
        source = profile.source if profile else "default"
        message = f"profile: {name!r} does not exist; choose one of {', '.join(PROFILES)} (from {source})"
        raise SettingsError(add_line(message, [{("profile",): profile}] if profile else []))

    text = resources.files("kvcore.config.profiles").joinpath(f"{name}.toml").read_text(encoding="utf-8")
    return _toml_values(text, f"profile {name}")


def _read_file(file: Path | None, variables: Mapping[str, str]) -> tuple[dict[SettingPath, SourcedValue], Path | None]:
    """Return the settings in the configuration file, and its absolute path. Only the default file may be missing."""
    if file is None and CONFIG_VARIABLE in variables:
        file = Path(variables[CONFIG_VARIABLE].strip())
    is_named = file is not None
    file = file or Path(DEFAULT_FILE)

    try:
        if not is_named:
            _check_owner(file)
        return _toml_values(decode_text(read_small_file(file)), str(file)), file.absolute()
    except UnicodeError as error:
        raise SettingsError(f"the configuration file {file}, {error}") from None
    except OSError as error:
        if isinstance(error, FileNotFoundError) and not is_named:
            return {}, None
        raise SettingsError(f"the configuration file {file} cannot be read: {error}") from None


def _check_owner(file: Path) -> None:
    """Refuse a file that another user has put into a shared folder, such as /tmp.

    The file could name that user's server, which would then get the password from the environment. Outside shared
    folders, another owner is normal: under sudo, for the user of a service, or in a folder mounted into a container.
    """
    owner = file.lstat().st_uid
    if owner == 0 or owner == os.geteuid():  # Windows has no geteuid(), and reports 0 for every file
        return

    folder = file.parent.stat()
    # Many systems give each user a group of their own, and let that group write to all the user's folders.
    is_from_group = folder.st_mode & stat.S_IWGRP and owner != folder.st_uid
    if folder.st_mode & stat.S_IWOTH or is_from_group:
        raise SettingsError(
            f"{file.absolute()} belongs to another user, and is in a shared folder. If you trust the file, name it"
            f" with --config or {CONFIG_VARIABLE}. Otherwise change to another folder"
        )


def _toml_values(text: str, source: str) -> dict[SettingPath, SourcedValue]:
    try:
        tree = parse_toml(text)
    except ValueError as error:
        register_secrets(str(error))  # it may quote a key
        raise SettingsError(f"{source} is not valid TOML: {error}") from None
    return {path: SourcedValue(raw, source, document=text) for path, raw in leaves((), tree)}


def add_line(message: str, layers: Iterable[Mapping[SettingPath, SourcedValue]]) -> str:
    """Return a message such as "http.port: … (from kvcore.toml)" with the line of that setting in the file."""
    path = tuple(re.split("[: ]", message, maxsplit=1)[0].split("."))
    for layer in layers:
        for given_path, value in layer.items():
            if value.document and given_path[0] == path[0] and f"(from {value.source})" in message:
                line = find_line(value.document, path)
                return message.replace(f"(from {value.source})", f"(from {value.source}, line {line})", 1)
    return message


def _variable_values(variables: Mapping[str, str]) -> dict[SettingPath, SourcedValue]:
    values = {}
    for name, text in variables.items():
        if name not in NOT_SETTINGS:
            path = tuple(name.removeprefix(SETTING_PREFIX).lower().split("__"))
            values[path] = SourcedValue(text, f"environment variable {name}", text=True)
    return values


def _flag_values(flags: Mapping[str, str]) -> dict[SettingPath, SourcedValue]:
    return {tuple(path.split(".")): SourcedValue(text, f"flag for {path}", text=True) for path, text in flags.items()}
