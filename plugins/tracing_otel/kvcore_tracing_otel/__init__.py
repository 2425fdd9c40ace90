"""Exports spans, from the request through the queue to the store, to an OpenTelemetry collector."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from kvcore.backends import Deferred
from kvcore.hookspecs import hookimpl
from kvcore.tracing import Tracing
from kvcore_tracing_otel.settings import OtelSettings

__all__ = ("TRACING", "OtelSettings", "kvcore_tracers")

TRACING: Final = Tracing(name="otel", settings=OtelSettings, open=Deferred("kvcore_tracing_otel.exporting:exporting"))


@hookimpl
def kvcore_tracers() -> Iterable[Tracing]:
    """Register the span exporter "otel"."""
    return [TRACING]
