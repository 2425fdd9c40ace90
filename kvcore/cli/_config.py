"""The commands `config` and `plugins`."""

from __future__ import annotations

import asyncio
import json
import os
import textwrap
from itertools import groupby
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final

import typer

from kvcore.cli._output import AsJson, note, show, table
from kvcore.cli.settings import CacheUrl, ConfigFile, Overrides, Profile, QueueUrl, StoreUrl, read
from kvcore.errors import SettingsError

if TYPE_CHECKING:
    from kvcore.config import Resolved, Setting
    from kvcore.config.plugins import Plugins

__all__ = ("app", "literal", "plugins")

app = typer.Typer(
    name="config", help="Show, check or create a configuration.", no_args_is_help=True, rich_markup_mode=None
)


@app.command("show")
def show_settings(
    store: StoreUrl = None,
    cache: CacheUrl = None,
    queue: QueueUrl = None,
    profile: Profile = None,
    config: ConfigFile = None,
    overrides: Overrides = None,
    as_json: AsJson = False,
) -> None:
    """Show all settings as TOML, and where each value comes from.

    \b
    kvctl config show
    kvctl config show --profile production --json | jq '."http.port"'
    """
    resolved, _ = read(profile, config, overrides, {"store": store, "cache": cache, "queue": queue})
    found = {
        path: {"value": value, "source": resolved.sources.get(path, "default")}
        for path, value in resolved.flat().items()
    }
    lines = (
        f"# {path} is not set" if one["value"] is None else f"{path} = {literal(one['value'])}  # {one['source']}"
        for path, one in found.items()
    )
    show(found, "\n".join(lines), as_json=as_json)


@app.command()
def check(
    store: StoreUrl = None,
    cache: CacheUrl = None,
    queue: QueueUrl = None,
    profile: Profile = None,
    config: ConfigFile = None,
    overrides: Overrides = None,
    as_json: AsJson = False,
) -> None:
    """Check the configuration, including tokens and key files, without starting a node.

    If it is not valid, the exit code is 1, and the message names the setting and where it was set.
    """
    from kvcore.auth.authentication import refuse_exposure

    resolved, plugins = read(profile, config, overrides, {"store": store, "cache": cache, "queue": queue})
    refuse_exposure(resolved)
    asyncio.run(_open_authenticator(resolved, plugins))
    settings = resolved.settings
    tiers = {"cache": settings.cache.backend, "queue": settings.queue.backend, "store": settings.store.backend}
    text = f"valid: profile {settings.profile}, {', '.join(f'{kind} {name}' for kind, name in tiers.items())}"
    show({"valid": True, "profile": settings.profile, **tiers}, text, as_json=as_json)


async def _open_authenticator(resolved: Resolved, plugins: Plugins) -> None:
    from kvcore.auth.authentication import open_authenticator

    async with open_authenticator(resolved, plugins, failed=lambda: None):
        pass


@app.command()
def init(
    file: Annotated[Path, typer.Argument(help="The file to create.")] = Path("kvcore.toml"),
    profile: Annotated[str, typer.Option(help="The profile: memory, embedded or production.")] = "embedded",
    force: Annotated[bool, typer.Option("--force", help="Overwrite the file if it exists.")] = False,
    as_json: AsJson = False,
) -> None:
    """Create a configuration file that describes every setting. All are commented out at their default values.

    \b
    kvctl config init
    kvctl config init /etc/kvcore.toml --profile production
    """
    text = _template(profile)
    try:
        with file.open("w" if force else "x", encoding="utf-8") as out:
            out.write(text)
    except FileExistsError:
        raise SettingsError(f"{file} exists already. Overwrite it with --force, or choose another name") from None
    except OSError as error:
        raise SettingsError(f"cannot write {file}: {error.strerror}") from None
    show({"file": str(file), "profile": profile}, str(file), as_json=as_json)


_HEAD: Final = """\
# Settings of kvcore. Lines that are commented out show the default values.
# Environment variables override this file (KVCORE_HTTP__PORT sets http.port), and options override both.
# `kvctl config check` checks the configuration. `kvctl config show` shows all values and where they come from.
"""


def _template(profile: str) -> str:
    """Return a TOML file with all settings of kvcore and the installed plugins."""
    from kvcore.config import describe, resolve
    from kvcore.config.plugins import load_plugins

    plugins = load_plugins()
    values = resolve(plugins, file=Path(os.devnull), environment={}, flags={"profile": profile}).flat()
    lines = [_HEAD, f"profile = {literal(profile)}"]
    for head, settings in groupby(describe(plugins)[1:], lambda setting: setting.path.rpartition(".")[0]):
        lines += ["", f"[{head}]"]
        for setting in settings:
            lines += textwrap.wrap(setting.description, 110, initial_indent="# ", subsequent_indent="# ")
            lines.append(f"# {_assignment(setting, values.get(setting.path, setting.default))}")
    return "\n".join([*lines, ""])


def _assignment(setting: Setting, value: Any) -> str:
    import msgspec

    from kvcore.secret import Secret

    name = setting.path.rpartition(".")[2]
    if isinstance(setting.default, Secret):
        return f"{name} has a default that is not shown."
    if value is None or value is msgspec.NODEFAULT:
        return f"{name} has no default."
    return f"{name} = {literal(msgspec.to_builtins(value))}"


def literal(value: Any) -> str:
    """Return a value in TOML, where text, numbers and booleans look as in JSON. Members that are None are left out."""
    if isinstance(value, list | tuple):
        return f"[{', '.join(map(literal, value))}]"
    if isinstance(value, dict):
        given = (f"{json.dumps(key)} = {literal(item)}" for key, item in value.items() if item is not None)
        return "{" + ", ".join(given) + "}"
    return json.dumps(value, ensure_ascii=False).replace("\x7f", "\\u007f")


def plugins(as_json: AsJson = False) -> None:
    """List the installed plugins, and what their backends support. Plugins that cannot be loaded are listed with the reason."""
    import msgspec

    from kvcore.config.plugins import load_plugins

    loaded = load_plugins()
    found = loaded.listing()
    rows = [("PLUGIN", "DISTRIBUTION", "PROVIDES", "ABILITIES")]
    for plugin in found:
        provided = [(f"{one.kind} {one.name}", ", ".join(one.abilities) or "-") for one in plugin.backends]
        provided += [
            (hook.removeprefix("kvcore_"), "-")
            for hook in plugin.hooks
            if hook not in ("kvcore_caches", "kvcore_queues", "kvcore_stores")
        ]
        rows += [(plugin.name, plugin.distribution, *one) for one in provided]
    show(msgspec.to_builtins({"plugins": found, "broken": loaded.broken}), table(rows), as_json=as_json)
    for broken in loaded.broken:
        note(f"the plugin {broken.name!r} ({broken.distribution}) cannot be loaded: {broken.reason}")
