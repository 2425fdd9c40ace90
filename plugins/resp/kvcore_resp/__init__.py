"""Serves the string commands of Redis over its protocol, RESP. See docs/use/redis-clients.md.

A command passes through these modules:

1. `connection` receives bytes, and `parser` splits them into commands.
2. `rounds` collects the connections that have commands, and checks their token.
3. `session` finds each command in the table of `commands`, and checks the grant.
4. `strings`, `keys` or `scripts` turns the arguments into a `KeyOperation`: the keys, and a function to do the work.
5. `storage` runs operations on entries from the cache or in a transaction, and `replies` encodes the results.

While the store is unavailable, `outage` decides whether a command waits. `memory` estimates sizes for the budget.

A script takes the same path, as one operation on its `KEYS`. Inside the transaction, `sandbox` takes the interpreter of
the script's grant, and `dialect` translates the source. Each `redis.call` yields to Python, where `scripts` builds and
applies that command's operation. The writes are held back until the script ends, so a stopped script changes nothing.
"""

from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from importlib.util import find_spec
from typing import Annotated

import msgspec
from msgspec import Meta

from kvcore.plugin import SHOULD_AGREE, Gateway, PluginContext, SettingsError, hookimpl
lazy from kvcore.plugin import Settings

# Only a node that listens needs the rest of the plugin, and only scripts need lupa.
lazy from kvcore_resp.commands import COMMANDS
lazy from kvcore_resp.scripts import build_commands
lazy from kvcore_resp.server import Server


class RespSettings(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The table `[plugins.resp]`. Without it, the plugin is off."""

    port: Annotated[int, Meta(ge=1, le=65_535, description="Port for Redis clients, on the address `http.host`.")]
    prefix: Annotated[
        str, SHOULD_AGREE, Meta(description="The key `k` of the database `n` is stored as `<prefix>n/k`.")
    ] = "redis/"
    outage_wait_s: Annotated[
        Annotated[float, Meta(ge=0, le=3600)] | None,
        Meta(
            description="Commands wait until this time after an outage began. 0: never. Without it, they wait 10 seconds,"
            " or 20 while the node waits for a failover of the cache."
        ),
    ] = None
    scripts: Annotated[
        bool, SHOULD_AGREE, Meta(description="Run Lua scripts. Turn this off if you do not trust all who may write.")
    ] = True


@hookimpl
def kvcore_settings() -> type[RespSettings]:
    """Declare the settings."""
    return RespSettings


@hookimpl
def kvcore_lifespan(
    context: PluginContext, settings: Settings, plugin_settings: RespSettings
) -> AbstractAsyncContextManager[None] | None:
    """Listen on the port, unless this process is a worker."""
    return None if context.gateway is None else _serve(context, context.gateway, settings, plugin_settings)


@asynccontextmanager
async def _serve(
    context: PluginContext, gateway: Gateway, settings: Settings, plugin_settings: RespSettings
) -> AsyncIterator[None]:
    commands = COMMANDS
    if plugin_settings.scripts:
        if find_spec("lupa") is None:
            raise SettingsError(
                "scripts need the library lupa: install it with pip, or set plugins.resp.scripts = false"
            )

        commands = commands | build_commands()

    server = Server(context, gateway, settings, commands, plugin_settings.prefix, plugin_settings.outage_wait_s)
    async with server.listen(plugin_settings.port):
        yield
