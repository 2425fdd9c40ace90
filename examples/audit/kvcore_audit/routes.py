"""The route of the plugin. kvcore injects `service`."""

from typing import Any

import msgspec
from litestar import get
from litestar.di import NamedDependency
from litestar.handlers import HTTPRouteHandler

from kvcore.plugin import KeyRange, Service, unwrap


def build_route(records: str) -> HTTPRouteHandler:
    """Return the route. `records` is the prefix of the records."""

    @get("/audit", opt={"access": "all-keys"})
    async def list_records(service: NamedDependency[Service]) -> list[Any]:
        """List the latest 100 changes, newest first."""
        page = await service.scan(records, key_range=KeyRange(reverse=True), limit=100)
        results = map(unwrap, await service.read([item.key for item in page.items]))
        return [msgspec.Raw(result.entry.value) for result in results if result.entry and result.entry.value]

    return list_records
