"""Adapts the OpenTelemetry tracer to kvcore."""

import random
from collections.abc import Mapping, Sequence
from typing import Final

from opentelemetry import trace
from opentelemetry.context import Context
from opentelemetry.trace.status import Status, StatusCode

from kvcore.plugin import SpanKind

_KINDS: Final[Mapping[SpanKind, trace.SpanKind]] = {
    "server": trace.SpanKind.SERVER,
    "client": trace.SpanKind.CLIENT,
    "consumer": trace.SpanKind.CONSUMER,
}
_ROOT: Final = Context()
"""Context for root spans, so that they do not inherit another library's current span."""


class OtelSpan:
    """An active span."""

    __slots__ = ("_span",)

    def __init__(self, span: trace.Span) -> None:
        self._span = span

    @property
    def traceparent(self) -> str:
        context = self._span.get_span_context()
        if not context.is_valid:  # an environment variable disabled the SDK
            return ""
        return f"00-{context.trace_id:032x}-{context.span_id:016x}-{context.trace_flags & 0xFF:02x}"

    def end(self, attributes: Mapping[str, str | int], failure: str = "") -> None:
        if self._span.is_recording():
            self._span.set_attributes(attributes)
            if failure:
                self._span.set_attribute("error.type", failure)
                self._span.set_status(Status(StatusCode.ERROR, failure))
        self._span.end()


class OtelTracer:
    """Creates spans. A batch processor queues or drops finished spans without blocking."""

    def __init__(self, tracer: trace.Tracer, sample_ratio: float) -> None:
        self._tracer = tracer
        self._sample_ratio = sample_ratio

    def sample_new_trace(self) -> bool:
        return random.random() < self._sample_ratio  # noqa: S311 - not a secret

    def begin(
        self, name: str, kind: SpanKind, traceparents: Sequence[str], attributes: Mapping[str, str | int]
    ) -> OtelSpan:
        contexts = [_parse_traceparent(traceparent) for traceparent in traceparents]
        parent = trace.set_span_in_context(trace.NonRecordingSpan(contexts[0]), _ROOT) if contexts else _ROOT
        links = [trace.Link(context) for context in contexts[1:]]
        return OtelSpan(self._tracer.start_span(name, parent, _KINDS[kind], attributes, links))


def _parse_traceparent(traceparent: str) -> trace.SpanContext:
    """Parse a version 00 traceparent that kvcore has already validated."""
    trace_id = int(traceparent[3:35], 16)
    span_id = int(traceparent[36:52], 16)
    flags = trace.TraceFlags(int(traceparent[53:55], 16))
    return trace.SpanContext(trace_id, span_id, is_remote=True, trace_flags=flags)
