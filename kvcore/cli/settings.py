"""The options for settings, for the commands of kvcore and of plugins."""

import inspect
import logging
import re
import sys
from collections.abc import Iterable, Mapping
from contextlib import AbstractContextManager, nullcontext
from importlib.util import find_spec
from pathlib import Path
from typing import Annotated, Any

import typer
lazy import structlog
lazy from litestar import Litestar
lazy from litestar.logging import LoggingConfig

from kvcore.errors import SettingsError
from kvcore.system.environment import CONFIG_VARIABLE
from kvcore.system.secret import redact
lazy from kvcore.config import ResolvedSettings, resolve
lazy from kvcore.node import logs
lazy from kvcore.registry import PluginRegistry, load_plugins
lazy from kvcore.system.extras import require_server

Profile = Annotated[
    str | None, typer.Option("--profile", help="The profile: memory, embedded (default) or production.")
]
ConfigFile = Annotated[
    Path | None,
    typer.Option(
        "--config",
        metavar="FILE",
        help=f"The configuration file. Default: {CONFIG_VARIABLE}, or kvcore.toml in the current folder.",
    ),
]
"""The type of a parameter that gives a command the option `--config`. Pass its value to `load_settings`."""
Overrides = Annotated[
    list[str] | None,
    typer.Option(
        "--set",
        metavar="PATH=VALUE",
        help="Override a setting, such as --set cache.ttl_s=60. Can be repeated.",
    ),
]
StoreUrl = Annotated[
    str | None,
    typer.Option(
        "--store", metavar="URL", help="The database, such as postgres://user@host/name. Default: KVCORE_STORE."
    ),
]
CacheUrl = Annotated[
    str | None,
    typer.Option("--cache", metavar="URL", help="The cache, such as redis://host, or none. Default: KVCORE_CACHE."),
]
QueueUrl = Annotated[
    str | None,
    typer.Option("--queue", metavar="URL", help="The queue, such as amqp://user@host, or none. Default: KVCORE_QUEUE."),
]


def load_settings(
    profile: str | None, config: Path | None, overrides: Iterable[str] | None, options: Mapping[str, object] = {}
) -> tuple[ResolvedSettings, PluginRegistry]:
    """Load the plugins and the settings. `options` has the values of options such as --port, by setting.

    Raises:
        SettingsError: a setting is not valid; the message says where it was set.
        PluginError: a backend in the settings is not installed, or the server is not.
    """
    flags = dict(map(_parse_override, overrides or ()))
    # Options such as --port take precedence over --set.
    flags |= {path: str(value) for path, value in {"profile": profile, **options}.items() if value is not None}

    hide_secrets_from_structlog()
    plugins = load_plugins()
    resolved = resolve(plugins, file=config, flags=flags)  # first, because its error names the driver's extra
    # The argument is the extra to recommend. Each profile has an extra of its name, except memory.
    require_server("server" if resolved.settings.profile == "memory" else resolved.settings.profile)
    return resolved, plugins


def hold_records() -> AbstractContextManager[None]:
    """Return `kvcore.node.logs.hold_records`, and protect the log from Litestar, if the server is installed."""
    try:
        _ = Litestar, LoggingConfig, logs  # imports them
    except ImportError:
        return nullcontext()  # `load_settings` says what to install

    # By default, `Litestar(…)` replaces the handlers of `logging`, and with them the format and the redaction of the
    # log. A plugin can build an application at any time, even in a request, so replace that default for good.
    class UnchangedLogging(LoggingConfig):
        def configure(self) -> Any:
            return logging.getLogger

    inspect.unwrap(Litestar.__init__).__kwdefaults__["logging_config"] = UnchangedLogging()
    return logs.hold_records()


def hide_secrets_from_structlog() -> None:
    """Let structlog print redacted lines to standard error. By default, its tracebacks show all local variables."""
    if find_spec("structlog") is None:
        return

    if not structlog.is_configured():
        render = structlog.dev.ConsoleRenderer(colors=False, exception_formatter=structlog.dev.plain_traceback)
        steps = [*structlog.get_config()["processors"][:-1], lambda *arguments: redact(render(*arguments))]
        structlog.configure(steps, logger_factory=lambda *_: structlog.PrintLogger(sys.stderr))


def load_plugin_settings[T](struct: type[T], config: Path | None = None) -> T:
    """Return the settings of a plugin, for its commands. `struct` is the class that its `kvcore_settings` returns.

    They come from the environment and from the file `config`, which has the same default as the option `--config`.

    Raises:
        SettingsError: a setting is not valid, or the plugin is off.
        PluginError: a plugin in the settings is not installed, or the server is not.
    """
    resolved, plugins = load_settings(None, config, None)
    table = next((name for name, candidate in plugins.settings_classes.items() if candidate is struct), "<name>")
    settings = resolved.plugins.get(table)
    if not isinstance(settings, struct):
        raise SettingsError(f"the configuration has no table [plugins.{table}]: add it, or name the file with --config")
    return settings


def _parse_override(text: str) -> tuple[str, str]:
    path, equals, value = text.partition("=")
    if not equals or not re.fullmatch(r"[\w.-]+", path):
        # Do not repeat the text: it may have a password.
        raise typer.BadParameter("expected PATH=VALUE, such as http.port=9000", param_hint="--set")
    return path, value
