"""The result: the settings of the core and of the chosen plugins."""

import logging
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec

from kvcore.backends.factory import Kind
from kvcore.config._schema import SettingPath
from kvcore.config._values import build_record
from kvcore.config.settings import AUTH_NONE, AUTH_TOKENS, NO_CACHE, NO_QUEUE, AuthSettings, Settings
from kvcore.errors import SettingsError
from kvcore.registry import KINDS, PluginRegistry
from kvcore.system.secret import HIDDEN, as_secret, redact_all

logger = logging.getLogger(__name__)

Tree = dict[str, Any]


class ResolvedSettings(msgspec.Struct, frozen=True):
    """The checked settings.

    Attributes:
        settings: The settings of the core.
        backends: The settings of the chosen backends, by kind.
        sources: Where each value comes from, by path.
        authentication: The settings of the plugin that authenticates, if any.
        tracing: The settings of the plugin that exports spans, if any.
        plugins: The tables in `[plugins]`, by name. A plugin that is off has none.
        file: The configuration file that was read, or None.
    """

    settings: Settings
    backends: dict[Kind, msgspec.Struct]
    sources: dict[str, str]
    authentication: msgspec.Struct | None = None
    tracing: msgspec.Struct | None = None
    plugins: dict[str, msgspec.Struct] = {}
    file: Path | None = None

    def flatten(self) -> dict[str, Any]:
        """Return all settings by path, including those of the chosen plugins. Secrets are hidden."""
        # Collect each table under its path, such as ("store", "sqlite"). The core's settings have the empty path.
        tables: dict[SettingPath, msgspec.Struct] = {(): self.settings}
        if self.authentication is not None:
            tables["auth", str(self.settings.auth.mode)] = self.authentication
        if self.tracing is not None:
            tables["tracing", str(self.settings.tracing.exporter)] = self.tracing
        tables |= {(kind, getattr(self.settings, kind).backend): backend for kind, backend in self.backends.items()}
        tables |= {("plugins", name): table for name, table in self.plugins.items()}

        values: dict[SettingPath, Any] = {}
        for path, table in tables.items():
            values |= _flatten(path, table)

        # An operator may have given "user:password" as a user name.
        for path, value in values.items():
            if path[-1].endswith("username") and isinstance(value, str) and ":" in value:
                values[path] = f"{value.partition(':')[0]}:{HIDDEN}"

        return {".".join(path): redact_all(value) for path, value in values.items()}


def build(plugins: PluginRegistry, tree: Tree, sources: dict[str, str]) -> ResolvedSettings:
    """Build the result from checked values.

    Raises:
        SettingsError: a required setting is missing, or one would have no effect.
        PluginError: a chosen plugin is not installed.
    """
    settings = msgspec.convert(_extract_core(tree), Settings, dec_hook=as_secret)
    _warn_of_unused_tables(tree, "auth", "mode")
    _warn_of_unused_tables(tree, "tracing", "exporter")

    return ResolvedSettings(
        settings,
        _backends(plugins, tree, settings),
        sources,
        _authentication(plugins, tree, settings.auth),
        _tracing(plugins, tree, settings.tracing.exporter),
        _plugin_tables(plugins, tree),
    )


def _warn_of_unused_tables(tree: Tree, section: str, choice: str) -> None:
    for name, member in tree.get(section, {}).items():
        if isinstance(member, dict) and member and name != tree[section].get(choice):
            logger.warning(
                "ignoring the table [%s.%s]: to use it, set %s.%s = %r", section, name, section, choice, name
            )


def _flatten(path: SettingPath, table: msgspec.Struct) -> Iterator[tuple[SettingPath, Any]]:
    for name, value in msgspec.structs.asdict(table).items():
        if isinstance(value, msgspec.Struct):
            yield from _flatten((*path, name), value)
        else:
            yield (*path, name), msgspec.to_builtins(value, enc_hook=str)


def _extract_core(tree: Tree) -> Tree:
    """Return the settings of the core, without `[plugins]` and nested tables such as `[store.sqlite]`."""
    core: Tree = {}
    for name, member in tree.items():
        if name == "plugins":
            continue

        if isinstance(member, dict):
            core[name] = {key: value for key, value in member.items() if not isinstance(value, dict)}
        else:
            core[name] = member

    return core


def _backends(plugins: PluginRegistry, tree: Tree, settings: Settings) -> dict[Kind, msgspec.Struct]:
    names: dict[Kind, str] = {kind: getattr(settings, kind).backend for kind in KINDS}
    return {
        kind: _convert_plugin_settings(tree, kind, name, plugins.choose(kind, name).settings, "the backend requires it")
        for kind, name in names.items()
        if (kind, name) not in (("cache", NO_CACHE), ("queue", NO_QUEUE))
    }


def _authentication(plugins: PluginRegistry, tree: Tree, auth: AuthSettings) -> msgspec.Struct | None:
    """Return the settings of the plugin that authenticates, if one is chosen."""
    if auth.mode is None or auth.mode in (AUTH_NONE, AUTH_TOKENS):
        return None
    if auth.tokens or auth.file:
        raise SettingsError(f"auth.mode = {auth.mode!r} does not use auth.tokens and auth.file: remove them")

    struct = plugins.choose("auth", auth.mode).settings
    return _convert_plugin_settings(tree, "auth", auth.mode, struct, "auth.mode requires it")


def _tracing(plugins: PluginRegistry, tree: Tree, exporter: str | None) -> msgspec.Struct | None:
    """Return the settings of the plugin that exports spans, if one is chosen."""
    if exporter is None:
        return None

    struct = plugins.choose("tracing", exporter).settings
    return _convert_plugin_settings(tree, "tracing", exporter, struct, "tracing.exporter requires it")


def _plugin_tables(plugins: PluginRegistry, tree: Tree) -> dict[str, msgspec.Struct]:
    """Return the settings of the plugins that have a table, or need none."""
    return {
        name: _convert_plugin_settings(tree, "plugins", name, struct, "or remove the table")
        for name, struct in sorted(plugins.settings_classes.items())
        if name in tree.get("plugins", {}) or not any(field.required for field in msgspec.structs.fields(struct))
    }


def _convert_plugin_settings(
    tree: Tree, table: str, name: str, struct: type[msgspec.Struct], reason: str
) -> msgspec.Struct:
    """Return the settings in a plugin's table. `reason` says who needs them."""
    members = tree.get(table, {}).get(name, {})
    settings: msgspec.Struct = build_record(struct, members, (table, name), advice=f"; set it, {reason}")
    return settings
