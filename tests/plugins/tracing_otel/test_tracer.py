"""Spans, from the request to the collector, and a node whose collector is down."""

import socket
import threading
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import httpx
import pytest
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest

from deploy.servers.nodes import running_node
from kvcore.backends.tracer import Tracer, get_trace_id, is_sampled, parse_traceparent, should_sample
from kvcore.config import resolve
from kvcore.config._secret_files import FileSecret
from kvcore.errors import SettingsError
from kvcore.http.app import build_app
from kvcore.node.runtime import open_node
from kvcore.registry import load_plugins
from kvcore.system.reloading import reload_all
from kvcore.system.secret import Secret
from kvcore.testing.waiting import eventually
from kvcore_tracing_otel import FACTORY, OtelSettings

SAMPLED = f"00-{'a1' * 16}-{'b2' * 8}-01"
OTHER = f"00-{'c3' * 16}-{'d4' * 8}-01"
NOT_SAMPLED = f"00-{'e5' * 16}-{'f6' * 8}-00"


def get_texts(span: Any) -> dict[str, str]:
    """Return the attributes of a span. Those that are no text are empty."""
    return {attribute.key: attribute.value.string_value for attribute in span.attributes}


class Collector:
    """Receives spans by OTLP over HTTP, and responds with `status`."""

    def __init__(self) -> None:
        self.spans: list[Any] = []
        self.resources: list[dict[str, str]] = []
        self.headers: list[dict[str, str]] = []
        self.status = 200
        collector = self

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                collector.receive(dict(self.headers), self.rfile.read(int(self.headers["content-length"])))
                self.send_response(collector.status)
                self.send_header("content-length", "0")
                self.end_headers()

            def log_message(self, *_: object) -> None:
                pass

        self.server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self.endpoint = f"http://127.0.0.1:{self.server.server_port}/v1/traces"

    def receive(self, headers: dict[str, str], body: bytes) -> None:
        """Keep what was sent, unless it is refused."""
        self.headers.append({name.lower(): value for name, value in headers.items()})
        if self.status == 200:
            for batch in ExportTraceServiceRequest.FromString(body).resource_spans:
                self.resources.append(
                    {attribute.key: attribute.value.string_value for attribute in batch.resource.attributes}
                )
                self.spans += [span for scope in batch.scope_spans for span in scope.spans]

    @asynccontextmanager
    async def tracer(self, **settings: Any) -> AsyncIterator[Tracer]:
        """Open a tracer that sends its spans here; they have arrived when it is closed."""
        async with FACTORY.open(OtelSettings(endpoint=self.endpoint, **settings), "node-1") as tracer:
            yield tracer


@pytest.fixture
def collector() -> Iterator[Collector]:
    """Yield a running collector."""
    collector = Collector()
    thread = threading.Thread(target=collector.server.serve_forever, args=(0.02,))
    thread.start()
    yield collector
    collector.server.shutdown()
    collector.server.server_close()
    thread.join()


def flags(endpoint: str) -> dict[str, str]:
    """Return the settings of a node on the memory profile that exports its spans."""
    return {"profile": "memory", "tracing.exporter": "otel", "tracing.otel.endpoint": endpoint}


async def test_a_span_has_a_parent_links_attributes_and_a_status(collector: Collector) -> None:
    """The first traceparent is the parent, the others are links; a failure is the status of the span."""
    async with collector.tracer() as tracer:
        tracer.begin("good", "consumer", (SAMPLED, OTHER), {"count": 2}).end({"done": "yes"})
        tracer.begin("bad", "client", (), {}).end({}, "UnavailableError")
    good, bad = collector.spans
    assert good.trace_id.hex() == "a1" * 16
    assert good.parent_span_id.hex() == "b2" * 8
    assert [(link.trace_id.hex(), link.span_id.hex()) for link in good.links] == [("c3" * 16, "d4" * 8)]
    attributes = {
        attribute.key: attribute.value.string_value or attribute.value.int_value for attribute in good.attributes
    }
    assert attributes == {"count": 2, "done": "yes"}
    assert good.status.code == 0
    assert (bad.status.code, bad.status.message) == (2, "UnavailableError")
    assert get_texts(bad) == {"error.type": "UnavailableError"}
    assert not bad.parent_span_id
    assert bad.trace_id != good.trace_id


async def test_a_traceparent_makes_its_span_the_parent(collector: Collector) -> None:
    """The traceparent of a span is well-formed, and a span begun with it is a child."""
    async with collector.tracer() as tracer:
        parent = tracer.begin("outer", "server", (SAMPLED,), {})
        assert parse_traceparent(parent.traceparent.encode()) == parent.traceparent
        assert get_trace_id(parent.traceparent) == "a1" * 16
        tracer.begin("inner", "client", (parent.traceparent,), {}).end({})
        parent.end({})
    inner, outer = collector.spans
    assert inner.parent_span_id == outer.span_id
    assert inner.kind == inner.SPAN_KIND_CLIENT
    assert outer.kind == outer.SPAN_KIND_SERVER


@pytest.mark.parametrize("ratio", [0.0, 1.0])
async def test_the_sample_ratio_applies_only_without_a_caller(collector: Collector, ratio: float) -> None:
    """The decision of the caller is followed; the ratio decides where there is none."""
    async with collector.tracer(sample_ratio=ratio) as tracer:
        assert [should_sample(tracer, traceparent) for traceparent in (SAMPLED, NOT_SAMPLED, "")] == [1, 0, ratio]


async def test_few_requests_are_sampled_by_default(collector: Collector) -> None:
    """Turning tracing on must not turn the fast path off."""
    async with collector.tracer() as tracer:
        assert 0 < sum(should_sample(tracer, "") for _ in range(5000)) < 150


async def test_a_new_trace_is_sampled_once(collector: Collector) -> None:
    """The ratio is that of the exported spans, and each passes the decision on."""
    async with collector.tracer(sample_ratio=0.1) as tracer:
        spans = [tracer.begin("work", "server", (), {}) for _ in range(5000) if should_sample(tracer, "")]
        for span in spans:
            assert is_sampled(span.traceparent)
            span.end({})
    assert 350 < len(collector.spans) == len(spans) < 650  # seven standard deviations


async def test_a_collector_on_this_machine_has_no_proxy(collector: Collector, monkeypatch: pytest.MonkeyPatch) -> None:
    """The proxy variables of a company do not keep spans from it."""
    monkeypatch.setenv("HTTP_PROXY", "socks5://127.0.0.1:9")
    monkeypatch.delenv("NO_PROXY", raising=False)
    monkeypatch.delenv("no_proxy", raising=False)
    async with collector.tracer() as tracer:
        tracer.begin("work", "server", (), {}).end({})
    assert len(collector.spans) == 1


async def test_the_sdk_can_be_disabled(collector: Collector, monkeypatch: pytest.MonkeyPatch) -> None:
    """With OTEL_SDK_DISABLED no span is sent, and the traceparent of the caller is passed on."""
    monkeypatch.setenv("OTEL_SDK_DISABLED", "true")
    async with collector.tracer() as tracer:
        assert tracer.begin("work", "server", (SAMPLED,), {}).traceparent == SAMPLED
        span = tracer.begin("work", "server", (), {})
        assert span.traceparent == ""
        span.end({})
    assert collector.spans == []


@pytest.mark.parametrize(
    ("ack", "steps"),
    [("accepted", ["queue.publish", "writes process"]), pytest.param("stored", [], marks=pytest.mark.slow)],
)
async def test_a_write_is_one_trace(collector: Collector, ack: str, steps: list[str]) -> None:
    """Request, queue, worker and store belong to the trace of the caller; background work makes no spans."""
    plugins = load_plugins()
    async with open_node(resolve(plugins, environment={}, flags=flags(collector.endpoint)), plugins) as node:
        transport = httpx.ASGITransport(app=build_app(node, plugins))  # type: ignore[arg-type]  # Litestar's message types are narrower
        async with httpx.AsyncClient(transport=transport, base_url="http://localhost") as client:
            document = {"data": {"key": "k", "value": 1}}
            response = await client.put(f"/kv?ack={ack}", json=document, headers={"traceparent": SAMPLED})
        assert response.is_success

        async def has_all_spans() -> bool:
            return {"PUT", *steps, "store.apply"} <= {span.name for span in list(collector.spans)}

        await eventually(has_all_spans, timeout_s=60, what="the spans of the write")
    spans = {span.name: span for span in collector.spans}
    request = spans["PUT"]
    assert {span.trace_id.hex() for span in collector.spans} == {"a1" * 16}
    assert request.parent_span_id.hex() == "b2" * 8
    assert all(spans[step].parent_span_id == request.span_id for step in steps)
    assert spans["store.apply"].parent_span_id == spans[steps[-1] if steps else "PUT"].span_id
    assert collector.resources[0]["service.name"] == "kvcore"
    assert collector.resources[0]["service.instance.id"] == node.tag


async def test_a_server_span_has_its_route_and_no_key(collector: Collector) -> None:
    """A request that has no route gets none, because its path could be anything."""
    requests = {
        ("GET", "/kv/private"): "/kv/{key}",
        ("HEAD", "/kv/private/a"): "/kv/{key}",
        ("DELETE", "/kv?key=private"): "/kv",
        ("GET", "/admin/dead-letters/private"): "/admin/dead-letters/{id}",
        ("GET", "/docs/assets/private"): "/docs/assets/{file_path}",
        ("GET", "/private"): None,
        ("POST", "/keys?prefix=private"): None,
    }
    plugins = load_plugins()
    async with open_node(resolve(plugins, environment={}, flags=flags(collector.endpoint)), plugins) as node:
        transport = httpx.ASGITransport(app=build_app(node, plugins))  # type: ignore[arg-type]  # Litestar's message types are narrower
        async with httpx.AsyncClient(transport=transport, base_url="https://localhost") as client:
            for method, target in requests:
                await client.request(method, target, headers={"traceparent": SAMPLED})

    spans = [get_texts(span) for span in collector.spans if span.kind == span.SPAN_KIND_SERVER]
    assert [span.get("http.route") for span in spans] == list(requests.values())
    assert {span["url.scheme"] for span in spans} == {"https"}
    assert "private" not in str(collector.spans)


async def test_sends_headers_and_never_logs_them(collector: Collector, caplog: pytest.LogCaptureFixture) -> None:
    """Each header in `headers` is sent decoded, and does not appear in the log when the collector refuses."""
    collector.status = 403
    async with collector.tracer(headers=Secret("authorization=Bearer%20s3cret,x-tenant=one")) as tracer:
        tracer.begin("work", "server", (), {}).end({})
    headers = collector.headers[0]
    assert headers["authorization"] == "Bearer s3cret"
    assert headers["x-tenant"] == "one"
    assert "403" in caplog.text
    assert "s3cret" not in caplog.text


async def test_headers_follow_their_file(collector: Collector, tmp_path: Path) -> None:
    """They often have a token."""
    (file := tmp_path / "headers").write_text("authorization=first")
    async with collector.tracer(headers=FileSecret("tracing.otel.headers_file", str(file), "a test")) as tracer:
        file.write_text("authorization=second")
        reload_all()
        tracer.begin("work", "server", (), {}).end({})
    assert collector.headers[0]["authorization"] == "second"


@pytest.mark.slow
async def test_an_outage_is_logged_once(collector: Collector, caplog: pytest.LogCaptureFixture) -> None:
    """The log has one line when the collector begins to refuse batches, and one when it accepts them again."""
    caplog.set_level("INFO")
    async with collector.tracer() as tracer:
        for number, status in enumerate((400, 400, 400, 200), start=1):
            collector.status = status
            tracer.begin("work", "server", (), {}).end({})

            async def has_received(times: int = number) -> bool:
                return len(collector.headers) >= times

            await eventually(has_received, timeout_s=60, what="the next batch")
    assert [record.levelname for record in caplog.records] == ["WARNING", "INFO"]


@pytest.mark.slow
@pytest.mark.parametrize("listens", [False, True], ids=["unreachable", "silent"])
def test_a_node_serves_and_stops_without_its_collector(listens: bool) -> None:
    """A collector that is unreachable or never responds delays no request, and the node still stops cleanly."""
    with socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))
        if listens:
            silent.listen()
        endpoint = f"http://127.0.0.1:{silent.getsockname()[1]}/v1/traces"
        with running_node(flags(endpoint)) as node, httpx.Client() as client:
            for number in range(100):
                assert client.put(f"{node.url}/kv/{number}", content=b"x").is_success
            assert node.stop() == 0
            log = "".join(node.lines).replace("kvcore_tracing_otel.exporter:", "")  # the name of our own logger
            assert not any(word in log for word in ("Traceback", "xporter"))


@pytest.mark.parametrize(
    "settings",
    [
        {"endpoint": "127.0.0.1:4318"},
        {"endpoint": "ftp://collector/v1/traces"},
        {"endpoint": "http:///v1/traces"},
        {"endpoint": "http://[::1/v1/traces"},
        {"endpoint": "http://collector:port/v1/traces"},
        {"endpoint": "http://name:s3cret@collector/v1/traces"},
        {"headers": Secret("s3cret")},
        {"headers": Secret("a=b,=s3cret")},
        {"headers": Secret("authorization=s3cret%0d%0ax-other: y")},
        {"headers": Secret("authorization=s3cret€")},
    ],
    ids=str,
)
async def test_refuses_invalid_settings(settings: dict[str, Any]) -> None:
    """The error names the setting and does not repeat a secret."""
    with pytest.raises(SettingsError, match=rf"tracing\.otel\.{next(iter(settings))}") as caught:
        async with FACTORY.open(OtelSettings(**settings), "node"):
            pass
    assert "s3cret" not in str(caught.value)


def test_headers_are_hidden_in_the_configuration() -> None:
    """`[tracing.otel]` is part of the configuration, which does not show the headers."""
    resolved = resolve(load_plugins(), environment={}, flags=flags("http://c/") | {"tracing.otel.headers": "a=s3cret"})
    assert "s3cret" not in str(resolved.flatten())
    assert isinstance(resolved.tracing, OtelSettings)


async def test_a_span_has_no_long_text_of_a_client(collector: Collector) -> None:
    """Any client can ask for a span, and some ASGI servers accept a method of any length."""
    text = "Z" * 50_000
    headers = {"traceparent": SAMPLED, "tracestate": text, "x-request-id": text}
    plugins = load_plugins()

    async with open_node(resolve(plugins, environment={}, flags=flags(collector.endpoint)), plugins) as node:
        app: Any = build_app(node, plugins)
        transport = httpx.ASGITransport(app)
        async with httpx.AsyncClient(transport=transport, base_url="http://localhost", headers=headers) as http:
            await http.request(text, "/kv/a")
            await http.put(f"/kv/{text}")

    assert {"Z" * 32, "PUT"} <= {span.name for span in collector.spans}
    assert max(span.ByteSize() for span in collector.spans) < 1000
