"""The request and the trace that work belongs to, and the contract of plugins that export spans.

A `traceparent` identifies a trace and the parent span (W3C Trace Context, https://www.w3.org/TR/trace-context/). A node
takes it from the request, and the queue carries it to the worker, so their log lines have the same trace id.
"""

from __future__ import annotations

import random
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, contextmanager
from contextvars import ContextVar
from typing import Any, Final, Literal, Protocol

import msgspec

__all__ = (
    "EMPTY_CONTEXT",
    "REQUEST_CONTEXT",
    "RequestContext",
    "Span",
    "SpanKind",
    "Tracer",
    "TracerFactory",
    "get_trace_id",
    "is_sampled",
    "merge_contexts",
    "new_traceparent",
    "parse_traceparent",
    "should_sample",
    "start_span",
)

SpanKind = Literal["server", "client", "consumer"]

_TRACEPARENT: Final = re.compile(
    rb"(?!ff)[0-9a-f]{2}-(?!0{32})[0-9a-f]{32}-(?!0{16})[0-9a-f]{16}-[0-9a-f]{2}(?P<rest>-.*)?"
)
_MAX_TRACEPARENTS: Final = 32
_ODD_DIGITS: Final = frozenset("13579bdf")


class RequestContext(msgspec.Struct, frozen=True, gc=False):
    """The request that work belongs to. A batched call has the `traceparents` of all its requests."""

    request_id: str = ""
    traceparents: tuple[str, ...] = ()

    @property
    def traceparent(self) -> str:
        """The parent of the next span, or an empty string."""
        return self.traceparents[0] if self.traceparents else ""


EMPTY_CONTEXT: Final = RequestContext()
REQUEST_CONTEXT: Final[ContextVar[RequestContext]] = ContextVar("kvcore_request_context", default=EMPTY_CONTEXT)
"""The context of the current task."""


def parse_traceparent(header: bytes) -> str:
    """Return a valid `traceparent` header, or an empty string. The standard says to ignore others."""
    match = _TRACEPARENT.fullmatch(header)
    if match is None or (header[:2] == b"00" and match["rest"]):
        return ""
    # Later versions may have more fields.
    return f"00-{header[3:55].decode()}"


def new_traceparent() -> str:
    """Return the traceparent of a new trace that is not sampled. It only connects lines of the log."""
    return f"00-{random.getrandbits(128) or 1:032x}-{random.getrandbits(64) or 1:016x}-00"


def is_sampled(traceparent: str) -> bool:
    """Return True if a traceparent has the flag "sampled", the lowest bit. An empty string does not have it."""
    return traceparent[-1:] in _ODD_DIGITS


def get_trace_id(traceparent: str) -> str:
    """Return the trace id of a traceparent: 32 hex digits, or an empty string."""
    return traceparent[3:35]


def merge_contexts(contexts: Iterable[RequestContext]) -> RequestContext:
    """Return the context of a batched call: its only request, or the traces of the first ones.

    Sampled traces come first, because the first trace decides whether the call gets a span.
    """
    distinct = list(dict.fromkeys(contexts))
    if len(distinct) == 1:
        return distinct[0]
    traceparents = dict.fromkeys(context.traceparent for context in distinct if context.traceparents)
    return RequestContext("", tuple(sorted(traceparents, key=is_sampled, reverse=True))[:_MAX_TRACEPARENTS])


class Span(Protocol):
    """A span that was started."""

    @property
    def traceparent(self) -> str:
        """Identifies this span as the parent of others."""
        ...

    def end(self, attributes: Mapping[str, str | int], failure: str = "") -> None:
        """End the span. `failure` says what went wrong."""
        ...


class Tracer(Protocol):
    """Makes spans. Its methods are called for every request: they must return at once and never raise."""

    def sample_new_trace(self) -> bool:
        """Return True if work without a `traceparent` gets spans. This is asked once for each such request."""
        ...

    def begin(
        self, name: str, kind: SpanKind, traceparents: Sequence[str], attributes: Mapping[str, str | int]
    ) -> Span:
        """Start a span: a child of the first of `traceparents`, linked to the others. Without any, start a new trace.

        Only sampled work gets here, so a tracer must not sample again.
        """
        ...


def should_sample(tracer: Tracer, traceparent: str) -> bool:
    """Return True if work gets spans.

    The caller decides that, or else the tracer. Ask once: it may draw a random number.
    """
    return is_sampled(traceparent) if traceparent else tracer.sample_new_trace()


@contextmanager
def start_span(
    tracer: Tracer, name: str, kind: SpanKind, context: RequestContext, attributes: Mapping[str, str | int]
) -> Iterator[None]:
    """Run a block in a span, which is the parent of spans within it."""
    span = tracer.begin(name, kind, context.traceparents, attributes)
    parent = span.traceparent
    token = REQUEST_CONTEXT.set(RequestContext(context.request_id, (parent,) if parent else ()))
    failure = ""
    try:
        yield
    except BaseException as error:  # a cancellation also fails the span; raised again
        failure = type(error).__name__
        raise
    finally:
        REQUEST_CONTEXT.reset(token)
        span.end({}, failure)


class TracerFactory(msgspec.Struct, frozen=True, kw_only=True):
    """A way to export spans. A plugin registers it, and `tracing.exporter` chooses it by `name`.

    Attributes:
        name: The name, such as "otlp".
        settings: A frozen msgspec Struct. It is the table `[tracing.<name>]` in the configuration.
        open: Takes the settings and the name of the node, and returns an async context manager that yields the tracer.
            At the end it sends the remaining spans, within seconds. It raises `SettingsError` if the settings cannot
            work. It does not raise if the server is down.
    """

    name: str
    settings: type[msgspec.Struct]
    open: Callable[[Any, str], AbstractAsyncContextManager[Tracer]]
