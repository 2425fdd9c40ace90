"""The routes of the plugin. kvcore injects `service` and `grant`, and the router injects `records`."""

from __future__ import annotations

from collections.abc import Sequence

from litestar import Controller, Router, get, post
from litestar.di import NamedDependency, Provide
from litestar.exceptions import HTTPException
from litestar.params import FromQuery
from litestar.serialization import encode_json

from kvcore.plugin import Grant, KeyValueService, KvcoreError, Write

__all__ = ("build_router",)

Record = dict[str, str]


class AuditController(Controller):
    """Shows and saves the audit log."""

    @get()
    async def list_records(self, records: NamedDependency[list[Record]]) -> list[Record]:
        """List the latest writes to the keys that the caller may read, newest first."""
        return records

    @post("/snapshots")
    async def save_snapshot(
        self,
        key: FromQuery[str],
        records: NamedDependency[list[Record]],
        service: NamedDependency[KeyValueService],
        grant: NamedDependency[Grant],
    ) -> dict[str, str]:
        """Save that list as the value of a key."""
        grant.check("write", key)  # the service checks no permissions
        if not records:
            raise HTTPException(status_code=409, detail="there is nothing to save yet")
        (result,) = await service.write([Write(key, encode_json(records))], caller=grant.name)
        if isinstance(result, KvcoreError):
            raise result
        return {"version": result.version}


def build_router(latest: Sequence[Record]) -> Router:
    """Return the routes below `/audit`. They accept any valid token, and check its keys themselves."""

    async def readable_records(grant: NamedDependency[Grant]) -> list[Record]:
        grant.check_scope("read")
        return [record for record in reversed(latest) if record["key"].startswith(grant.prefixes)]

    return Router(
        "/audit",
        route_handlers=[AuditController],
        dependencies={"records": Provide(readable_records)},
        opt={"access": "token"},
    )
