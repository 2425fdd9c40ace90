"""Which request and trace the current task works for, and the contract of plugins that export spans.

A `traceparent` identifies a trace and the parent span (W3C Trace Context, https://www.w3.org/TR/trace-context/). A node
takes it from the request, and the queue carries it to the worker, so their log lines have the same trace id.
"""

import random
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, contextmanager
from contextvars import ContextVar
from typing import Any, Final, Literal, Protocol

import msgspec

SpanKind = Literal["server", "client", "consumer"]
"""A span is "server" for a request, "client" for a call to a tier, and "consumer" for the work on a queued write."""

_TRACEPARENT: Final = re.compile(
    rb"(?!ff)[0-9a-f]{2}-(?!0{32})[0-9a-f]{32}-(?!0{16})[0-9a-f]{16}-[0-9a-f]{2}(?P<rest>-.*)?"
)
_MAX_TRACEPARENTS: Final = 32
_ODD_DIGITS: Final = frozenset("13579bdf")
# Positions in a traceparent, which has the form "<version>-<trace id>-<span id>-<flags>".
_VERSION: Final = slice(0, 2)
_TRACE_ID: Final = slice(3, 35)
_IDS_AND_FLAGS: Final = slice(3, 55)


class RequestContext(msgspec.Struct, frozen=True, gc=False):
    """The request that a task works for. A call that serves many requests has the `traceparents` of all of them."""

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
    """Return a `traceparent` header in version 00, or an empty string if it is invalid and so must be ignored."""
    match = _TRACEPARENT.fullmatch(header)
    if match is None or (header[_VERSION] == b"00" and match["rest"]):
        return ""

    # Later versions of the standard may append fields. Keep only the fields of version 00.
    return f"00-{header[_IDS_AND_FLAGS].decode()}"


def new_traceparent() -> str:
    """Return the traceparent of a new trace that is not sampled. Its only use is to connect lines in the log."""
    # An id must not be all zeros.
    trace_id = random.getrandbits(128) or 1
    span_id = random.getrandbits(64) or 1
    return f"00-{trace_id:032x}-{span_id:016x}-00"


def is_sampled(traceparent: str) -> bool:
    """Return True if a traceparent has the flag "sampled", which is its lowest bit. Return False for ""."""
    return traceparent[-1:] in _ODD_DIGITS


def get_trace_id(traceparent: str) -> str:
    """Return the trace id of a traceparent: 32 hex digits, or an empty string."""
    return traceparent[_TRACE_ID]


def merge_contexts(contexts: Iterable[RequestContext]) -> RequestContext:
    """Return the context for a call that serves several requests.

    If all contexts are the same, return that context. Otherwise the result has no request id, and up to 32 traces.
    Sampled traces come first, because the first trace decides whether the call gets a span.
    """
    distinct = list(dict.fromkeys(contexts))
    if len(distinct) == 1:
        return distinct[0]

    traceparents = dict.fromkeys(context.traceparent for context in distinct if context.traceparents)
    sampled_first = tuple(sorted(traceparents, key=is_sampled, reverse=True))
    return RequestContext("", sampled_first[:_MAX_TRACEPARENTS])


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
        """Decide whether to sample a request that came without a `traceparent`. This is called once per request."""
        ...

    def begin(
        self, name: str, kind: SpanKind, traceparents: Sequence[str], attributes: Mapping[str, str | int]
    ) -> Span:
        """Start a span as a child of the first of `traceparents`, with links to the others.

        If `traceparents` is empty, start a new trace. The core calls this only for work that is already sampled, so a
        tracer must not sample again.
        """
        ...


def should_sample(tracer: Tracer, traceparent: str) -> bool:
    """Return True if a request is sampled, and so gets spans.

    If the client has sent a `traceparent`, its flag decides. Otherwise the tracer decides, perhaps at random, so call
    this only once per request.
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
    except BaseException as error:  # a cancellation counts as a failure too; the error is raised again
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
            On exit it sends the remaining spans, taking no more than a few seconds. It raises `SettingsError` if the
            settings cannot work, but does not raise if the server is down.
    """

    name: str
    settings: type[msgspec.Struct]
    open: Callable[[Any, str], AbstractAsyncContextManager[Tracer]]
