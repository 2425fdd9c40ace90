"""Reads the settings from several places. Later ones win.

1. the defaults in `kvcore.config.settings` and in the plugins
2. the profile, then the TOML file
3. environment variables (`KVCORE_STORE__SQLITE__PATH` is `store.sqlite.path`)
4. flags

An error names the setting and where its value comes from. Unknown names are errors. A `Secret` such as `password` can come
from a file, with `password_file`.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path

from kvcore.config._layers import read_layers
from kvcore.config._resolved import ResolvedSettings, build
from kvcore.config._schema import Setting, build_schema, describe
from kvcore.config._tiers import merge_layers
from kvcore.config._validation import check_conflicts, check_trusted_proxies
from kvcore.config._values import convert_values
from kvcore.plugins import PluginRegistry

__all__ = ("ResolvedSettings", "Setting", "describe", "resolve")


def resolve(
    plugins: PluginRegistry,
    *,
    file: Path | None = None,
    environment: Mapping[str, str] | None = None,
    flags: Mapping[str, str] | None = None,
) -> ResolvedSettings:
    """Read and check the settings.

    Args:
        plugins: The plugins, which have settings too.
        file: The TOML file. Default: the file that `KVCORE_CONFIG` names, or `kvcore.toml` in the current folder if it exists.
        environment: Environment variables. Default: those of the process.
        flags: Text by path, such as "http.port".

    Raises:
        SettingsError: a setting is wrong.
        PluginError: the chosen backend is not installed.
    """
    schema = build_schema(plugins)
    values = merge_layers(plugins, read_layers(file, os.environ if environment is None else environment, flags or {}))
    tree, sources = convert_values(schema, values)
    resolved = build(plugins, tree, sources)
    check_trusted_proxies(resolved)
    check_conflicts(plugins, resolved)
    return resolved
