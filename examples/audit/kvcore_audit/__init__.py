"""An example plugin: keeps a record of the changes under a prefix, and shows the latest at `GET /audit`."""

from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from hashlib import sha256
from typing import TYPE_CHECKING, Annotated, Any

import msgspec
from msgspec import Meta

from kvcore.plugin import Entry, Write, hookimpl, unwrap

if TYPE_CHECKING:
    from kvcore.plugin import PluginContext


class AuditSettings(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The table `[plugins.audit]`. `prefix` is required, so the plugin is off without that table."""

    prefix: Annotated[str, Meta(description="Record the changes of the keys that begin with this.")]
    records: Annotated[str, Meta(min_length=1, description="Prefix of the keys that have the records.")] = "audit/"
    ttl_s: Annotated[int, Meta(ge=1, description="How long a record is kept.")] = 7 * 86_400


@hookimpl
def kvcore_settings() -> type[AuditSettings]:
    """Declare the settings."""
    return AuditSettings


@hookimpl
@asynccontextmanager
async def kvcore_lifespan(context: PluginContext, plugin_settings: AuditSettings) -> AsyncIterator[None]:
    """Follow the change feed, and write a record of each change."""
    from prometheus_client import Counter  # noqa: PLC0415 - kvctl does not need it

    recorded = Counter("audit_records", "Records that this process has written.", registry=context.metrics)

    async def record(changes: Mapping[str, Entry]) -> None:
        writes = [
            _build_write(key, entry, plugin_settings)
            for key, entry in changes.items()
            if not key.startswith(plugin_settings.records)  # or each record would cause another
        ]
        for result in await context.service.write(writes, ack="stored", caller=context.caller):
            unwrap(result)  # after an error, these changes come again
        recorded.inc(len(writes))

    await context.follow(plugin_settings.prefix, record)
    yield


@hookimpl
def kvcore_routes(plugin_settings: AuditSettings) -> Sequence[Any]:
    """Add the route `/audit`."""
    from kvcore_audit.routes import build_route  # noqa: PLC0415 - only a node needs Litestar

    return [build_route(plugin_settings.records)]


def _build_write(key: str, entry: Entry, settings: AuditSettings) -> Write:
    """Return the record of a change. Its key depends only on the change, so a repeat makes no second record."""
    operation = "delete" if entry.value is None else "put"
    # Versions sort by time. A digest keeps the name short, however long the changed key is.
    name = f"{entry.version}/{sha256(key.encode()).hexdigest()[:16]}/{operation}"  # an expiry keeps the version
    value = msgspec.json.encode({"operation": operation, "key": key, "version": entry.version})
    return Write(settings.records + name, value, ttl_s=settings.ttl_s)
