"""The result: the settings of the core and of the chosen plugins."""

from __future__ import annotations

from typing import Any

import msgspec

from kvcore.backends import Kind
from kvcore.config._layers import leaves
from kvcore.config._schema import Where
from kvcore.config.plugins import KINDS, Plugins
from kvcore.config.settings import NO_CACHE, NO_QUEUE, OPEN, OWN_TOKENS, AuthSettings, Settings
from kvcore.errors import SettingsError
from kvcore.secret import HIDDEN, as_secret, redact_all

__all__ = ("Resolved", "build")

Tree = dict[str, Any]


class Resolved(msgspec.Struct, frozen=True):
    """The checked settings.

    Attributes:
        settings: The settings of the core.
        backends: The settings of the chosen backends, by kind.
        sources: Where each value comes from, by path.
        authentication: The settings of the plugin that authenticates, if any.
        tracing: The settings of the plugin that exports spans, if any.
    """

    settings: Settings
    backends: dict[Kind, msgspec.Struct]
    sources: dict[str, str]
    authentication: msgspec.Struct | None = None
    tracing: msgspec.Struct | None = None

    def flat(self) -> dict[str, Any]:
        """Return all settings by path, including those of the chosen plugins. Secrets are hidden."""
        tables: dict[Where, msgspec.Struct] = {(): self.settings}
        if self.authentication is not None:
            tables["auth", str(self.settings.auth.mode)] = self.authentication
        if self.tracing is not None:
            tables["tracing", str(self.settings.tracing.exporter)] = self.tracing
        tables |= {(kind, getattr(self.settings, kind).backend): own for kind, own in self.backends.items()}
        found: dict[Where, Any] = {}
        for path, table in tables.items():
            found |= leaves(path, msgspec.to_builtins(table, enc_hook=str))
        for path, value in found.items():
            if path[-1].endswith("username") and isinstance(value, str) and ":" in value:
                found[path] = f"{value.partition(':')[0]}:{HIDDEN}"
        return {".".join(path): redact_all(value) for path, value in found.items()}


def build(plugins: Plugins, tree: Tree, sources: dict[str, str]) -> Resolved:
    """Build the result from checked values.

    Raises:
        SettingsError: a required setting is missing, or one would have no effect.
        PluginError: a chosen plugin is not installed.
    """
    settings = msgspec.convert(_of_core(tree), Settings, dec_hook=as_secret)
    return Resolved(
        settings,
        _backends(plugins, tree, settings),
        sources,
        _authentication(plugins, tree, settings.auth),
        _tracing(plugins, tree, settings.tracing.exporter),
    )


def _of_core(tree: Tree) -> Tree:
    return {
        name: {inner: value for inner, value in table.items() if not isinstance(value, dict)}
        if isinstance(table, dict)
        else table
        for name, table in tree.items()
    }


def _backends(plugins: Plugins, tree: Tree, settings: Settings) -> dict[Kind, msgspec.Struct]:
    chosen: dict[Kind, str] = {kind: getattr(settings, kind).backend for kind in KINDS}
    return {
        kind: _own(tree, kind, name, plugins.choose(kind, name).settings, "the backend requires it")
        for kind, name in chosen.items()
        if (kind, name) not in (("cache", NO_CACHE), ("queue", NO_QUEUE))
    }


def _authentication(plugins: Plugins, tree: Tree, auth: AuthSettings) -> msgspec.Struct | None:
    """Return the settings of the plugin that authenticates, if one is chosen."""
    if auth.mode is None or auth.mode in (OPEN, OWN_TOKENS):
        return None
    if auth.tokens or auth.file:
        raise SettingsError(f"auth.mode = {auth.mode!r} does not use auth.tokens and auth.file: remove them")
    struct = plugins.authentication(auth.mode).settings
    return _own(tree, "auth", auth.mode, struct, "auth.mode requires it")


def _tracing(plugins: Plugins, tree: Tree, exporter: str | None) -> msgspec.Struct | None:
    """Return the settings of the plugin that exports spans, if one is chosen."""
    if exporter is None:
        return None
    return _own(tree, "tracing", exporter, plugins.tracing(exporter).settings, "tracing.exporter requires it")


def _own(tree: Tree, table: str, name: str, struct: type[msgspec.Struct], why: str) -> msgspec.Struct:
    """Return the settings in a plugin's table. `why` says who needs them."""
    try:
        return msgspec.convert(tree.get(table, {}).get(name, {}), struct, dec_hook=as_secret)
    except msgspec.ValidationError as error:
        raise SettingsError(f"{table}.{name}: {error}; set it, {why}") from None
