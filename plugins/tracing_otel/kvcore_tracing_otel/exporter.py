"""Opens the tracer and exports finished spans.

A thread sends spans in batches from a bounded queue. Spans are dropped if the queue is full or the collector is
unavailable for several seconds. Requests never wait for an export.
"""

import asyncio
import logging
import ssl
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from functools import cached_property
from importlib.metadata import version
from threading import Thread
from typing import Any, Final
from urllib.parse import urlsplit

from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor, SpanExporter, SpanExportResult
from opentelemetry.sdk.trace.sampling import DEFAULT_ON
from requests import PreparedRequest, Session
from requests.adapters import HTTPAdapter
from urllib3.util import create_urllib3_context

from kvcore_tracing_otel.settings import OtelSettings, parse_headers
from kvcore_tracing_otel.tracer import OtelTracer

logger = logging.getLogger(__name__)

_QUEUE_SPANS: Final = 8192
_BATCH_SPANS: Final = 512
_INTERVAL_MS: Final = 1000
_EXPORT_TIMEOUT_S: Final = 5.0
"""Export timeout. A batch that times out is dropped."""
_CLOSE_TIMEOUT_S: Final = 3.0
"""Time allowed to send the remaining spans at shutdown."""
_EXPORTER_LOG: Final = logging.getLogger("opentelemetry.exporter.otlp.proto.http.trace_exporter")


@asynccontextmanager
async def open_tracer(settings: OtelSettings, node: str) -> AsyncIterator[OtelTracer]:
    """Yield a tracer whose spans go to the collector.

    Raises:
        SettingsError: the headers are invalid.
    """
    exporter = _LogOnceExporter(
        OTLPSpanExporter(
            endpoint=settings.endpoint,
            timeout=_EXPORT_TIMEOUT_S,
            session=_build_session(settings),
        )
    )

    release = version("kvcore")
    attributes = {"service.name": settings.service_name, "service.instance.id": node, "service.version": release}
    provider = TracerProvider(
        sampler=DEFAULT_ON,  # kvcore starts spans only for work that it has already sampled
        resource=Resource.create(attributes),
        shutdown_on_exit=False,
    )
    provider.add_span_processor(
        BatchSpanProcessor(
            exporter,
            max_queue_size=_QUEUE_SPANS,
            max_export_batch_size=_BATCH_SPANS,
            schedule_delay_millis=_INTERVAL_MS,
        )
    )

    _EXPORTER_LOG.addFilter(exporter.capture_log)
    try:
        yield OtelTracer(provider.get_tracer("kvcore", release), settings.sample_ratio)
    finally:
        await _close(provider, exporter)


class _TlsAdapter(HTTPAdapter):
    """Accepts the certificates that kvcore's backends accept. Requests loads the authorities into the context."""

    def build_connection_pool_key_attributes(self, *args: Any, **kwargs: Any) -> Any:
        host, options = super().build_connection_pool_key_attributes(*args, **kwargs)
        return host, {**options, "ssl_context": self._context}

    @cached_property
    def _context(self) -> ssl.SSLContext:
        context = create_urllib3_context()
        context.verify_flags &= ~ssl.VERIFY_X509_STRICT
        return context


def _build_session(settings: OtelSettings) -> Session:
    """Return a session that sends the current headers, and bypasses proxies for a local collector."""
    is_local = urlsplit(settings.endpoint).hostname in ("localhost", "127.0.0.1", "::1")
    if settings.headers:
        settings.headers.check_changes(parse_headers)
        parse_headers(settings.headers.reveal())  # invalid headers stop the start

    def add_headers(request: PreparedRequest) -> PreparedRequest:
        if settings.headers:
            request.headers.update(parse_headers(settings.headers.reveal()))
        return request

    session = Session()
    session.mount("https://", _TlsAdapter())
    session.trust_env = not is_local
    # Requests calls `auth` for every request, so each export gets the current headers.
    session.auth = add_headers if is_local or settings.headers else None  # None lets it read .netrc
    return session


async def _close(provider: TracerProvider, exporter: _LogOnceExporter) -> None:
    """Send the remaining spans, with a timeout."""
    loop = asyncio.get_running_loop()
    closed = asyncio.Event()

    def close() -> None:
        provider.shutdown()
        with suppress(RuntimeError):  # the loop is closed, so no caller is waiting
            loop.call_soon_threadsafe(closed.set)

    Thread(target=close, name="close tracing", daemon=True).start()
    try:
        async with asyncio.timeout(_CLOSE_TIMEOUT_S):
            await closed.wait()
        _EXPORTER_LOG.removeFilter(exporter.capture_log)
    except TimeoutError:
        logger.warning("the last spans were not exported within %g s and are lost", _CLOSE_TIMEOUT_S)
    finally:
        exporter.shutdown()  # interrupts retries so that the thread exits


class _LogOnceExporter(SpanExporter):
    """An exporter that logs once when exports start to fail and once when they recover."""

    def __init__(self, exporter: SpanExporter) -> None:
        self._exporter = exporter
        self._reason = ""
        self._is_failing = self._is_shut_down = False

    def capture_log(self, record: logging.LogRecord) -> bool:
        """Keep the exporter's first log message as the reason for a failure, and suppress its log of each attempt."""
        self._reason = self._reason or record.getMessage()
        return False

    def export(self, spans: Sequence[ReadableSpan]) -> SpanExportResult:
        """Export spans, and log only when exporting begins to fail and when it recovers."""
        if self._is_shut_down:
            return SpanExportResult.FAILURE

        # `capture_log` fills in the reason from what the wrapped exporter logs.
        self._reason = ""
        try:
            result = self._exporter.export(spans)
        except (OSError, ValueError) as error:  # invalid proxy or certificate settings in the environment
            self._reason = str(error)
            result = SpanExportResult.FAILURE

        is_failing = result is not SpanExportResult.SUCCESS
        if is_failing and not self._is_failing:
            logger.warning("span export failed, dropping spans until it recovers: %s", self._reason)
        elif self._is_failing and not is_failing:
            logger.info("span export has recovered")
        self._is_failing = is_failing
        return result

    def shutdown(self) -> None:
        if not self._is_shut_down:
            self._is_shut_down = True
            self._exporter.shutdown()

    def force_flush(self, timeout_millis: int = 30_000) -> bool:
        return self._exporter.force_flush(timeout_millis)
