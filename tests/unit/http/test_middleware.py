"""What the outermost application does for every request."""

import asyncio
import json
import logging
from collections.abc import AsyncIterator, Iterator
from typing import Any

import pytest

from kvcore.node.logs import LineHandler, hash_key
from tests.unit.http.nodes import serve_node


async def test_a_stalled_upload_is_not_a_request_in_progress() -> None:
    """Others are served while bodies arrive. Once they are complete, the limit holds for them too."""
    resume = asyncio.Event()

    async def body() -> AsyncIterator[bytes]:
        await resume.wait()
        yield b"1"

    async with serve_node(limits__concurrent_requests="1") as (_, client):
        uploads = [asyncio.create_task(client.put("/kv/a?ack=stored", content=body())) for _ in range(3)]
        for _ in range(100):
            await asyncio.sleep(0)
        assert (await client.get("/kv/b")).status_code == 404
        resume.set()
        assert sorted([(await upload).status_code for upload in uploads]) == [200, 503, 503]


TRACEPARENT = f"00-{'a1' * 16}-{'b2' * 8}-01"
OTHER_TRACEPARENT = f"00-{'c3' * 16}-{'d4' * 8}-01"


@pytest.fixture
def log_lines(caplog: pytest.LogCaptureFixture) -> Iterator[list[dict[str, Any]]]:
    """Yield a list that receives the lines of the log, formatted when they are logged."""
    records: list[dict[str, Any]] = []
    caplog.set_level(logging.INFO)

    def capture(record: logging.LogRecord) -> bool:
        records.append(json.loads(LineHandler(2, is_json=True).format(record)))
        return True

    caplog.handler.addFilter(capture)
    yield records
    caplog.handler.removeFilter(capture)  # all tests share the handler


async def test_requests_are_not_logged_by_default(log_lines: list[dict[str, Any]]) -> None:
    """They are logged only with `log.requests`."""
    async with serve_node() as (_, client):
        await client.put("/kv/k?ack=stored", content=b"1")
    assert [line for line in log_lines if "operation" in line or "apply_status" in line] == []


@pytest.mark.parametrize(
    ("method", "path", "operation", "status", "key"),
    [
        ("HEAD", "/kv?key=a%2Fb", "getValue", 404, "a/b"),
        ("PUT", "/kv/a/b?ack=stored", "putRawValue", 200, "a/b"),
        ("GET", "/keys?prefix=a", "listKeys", 200, None),
        ("GET", "/kv", "getValue", 400, None),
        ("GET", "/nothing", "none", 404, None),
        ("BREW", "/kv?key=a", "none", 405, None),
    ],
)
async def test_a_request_is_counted_and_logged(
    log_lines: list[dict[str, Any]], method: str, path: str, operation: str, status: int, key: str | None
) -> None:
    """The line has its operation, status, ids and client, and the hash of its key, if it has one."""
    headers = {"traceparent": TRACEPARENT, "x-request-id": "mine", "x-forwarded-for": "203.0.113.7"}
    async with serve_node(log__requests="true", http__trusted_proxies='["127.0.0.1"]', auth__mode="none") as (
        node,
        client,
    ):
        await client.request(method, path, headers=headers)
        labels = {"operation": operation, "status": str(status)}
        assert node.metrics.registry.get_sample_value("kvcore_http_request_duration_seconds_count", labels) == 1
    (line,) = [line for line in log_lines if "operation" in line]
    assert line["operation"] == operation
    assert line["status"] == status
    assert line["client"] == "203.0.113.7"
    assert line["request_id"] == "mine"
    assert line["trace_id"] == "a1" * 16
    assert line.get("key") == (None if key is None else hash_key(key))


@pytest.mark.parametrize("traceparents", [[TRACEPARENT, OTHER_TRACEPARENT], [TRACEPARENT, TRACEPARENT], ["x"], []])
async def test_an_ambiguous_trace_is_ignored(log_lines: list[dict[str, Any]], traceparents: list[str]) -> None:
    """Only a single, valid `traceparent` is trusted."""
    async with serve_node(log__requests="true") as (_, client):
        await client.get("/kv?key=k", headers=[("traceparent", value) for value in traceparents])
    assert [line.get("trace_id") for line in log_lines if "operation" in line] == [None]


async def test_a_missing_key_is_reported_in_the_same_words_everywhere() -> None:
    """Clients look for this text in `detail`. No page of another site may load such a response, or any other."""
    batch = {"operations": [{"op": "get", "key": "k"}, {"op": "delete", "key": "l", "if_match": "*"}]}
    async with serve_node() as (_, client):
        responses = [
            await client.get("/kv?key=k"),
            await client.get("/kv/k"),
            await client.delete("/kv/k", headers={"If-Match": "*"}),
            await client.post("/batch", json=batch),
            await client.get("/keys"),
        ]
    problems = [response.json() for response in responses[:3]]
    problems += [result["problem"] for result in responses[3].json()["data"]]
    assert [problem["status"] for problem in problems] == [404, 404, 412, 404, 412]
    assert all("Key not found" in problem["detail"] for problem in problems)
    assert {response.headers["cross-origin-resource-policy"] for response in responses} == {"same-origin"}


@pytest.mark.parametrize("path", ["/kv?key=k", "/keys"])
async def test_an_unexpected_error_returns_500_and_is_logged(
    log_lines: list[dict[str, Any]], monkeypatch: pytest.MonkeyPatch, path: str
) -> None:
    """The response names the request id, and the log has the traceback, the trace and the hash of the key under it."""

    async def fail(*_: object, **__: object) -> None:
        raise RuntimeError("a bug")

    async with serve_node() as (node, client):
        monkeypatch.setattr(node.service, "read", fail)
        monkeypatch.setattr(node.service, "scan", fail)
        response = await client.get(path, headers={"traceparent": TRACEPARENT})
    assert (response.status_code, response.json()["type"]) == (500, "/problems/internal")
    (line,) = [line for line in log_lines if line["level"] == "error"]
    assert line["request_id"] == response.headers["x-request-id"]
    assert line["request_id"] in response.json()["detail"]
    assert line["trace_id"] == "a1" * 16
    assert line.get("key") == (hash_key("k") if "key=" in path else None)
    assert "RuntimeError: a bug" in line["exception"]
