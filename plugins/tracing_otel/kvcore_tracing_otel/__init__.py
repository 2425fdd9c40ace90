"""Exports spans, from the request through the queue to the store, to an OpenTelemetry collector."""

from collections.abc import Iterable
from typing import Final

from kvcore.plugin import LazyImport, TracerFactory, hookimpl
from kvcore_tracing_otel.settings import OtelSettings

__all__ = ("FACTORY", "OtelSettings", "kvcore_tracers")

FACTORY: Final = TracerFactory(
    name="otel", settings=OtelSettings, open=LazyImport("kvcore_tracing_otel.exporter:open_tracer", extra="otel")
)


@hookimpl
def kvcore_tracers() -> Iterable[TracerFactory]:
    """Register the span exporter "otel"."""
    return [FACTORY]
