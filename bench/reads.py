"""The part of the benchmark that compares conditional and traced reads with plain ones."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from http.server import BaseHTTPRequestHandler, HTTPServer
from threading import Thread
from typing import Final

from bench.context import BenchContext
from bench.data import KEY_TEMPLATE, make_value
from bench.load import Request, request, run_load, send
from bench.measure import HOT_KEYS, KEYS, Sample, compare, full_load
from bench.results import Goal
from bench.systems import Embedded, start_available
from deploy.servers import ServerError
from deploy.servers.ports import HOST
from deploy.servers.process import wait_until
from deploy.servers.service import SettingValue

_NOT_MODIFIED: Final = "GET, If-None-Match, 304 ÷ plain"
_MODIFIED: Final = "GET, If-None-Match, 200 ÷ plain"
_MIN_VERSION: Final = "GET, min_version ÷ plain"
_TRACED: Final = "GET, 1 % of traces sampled ÷ plain"
GOALS: Final = (
    Goal("conditional reads of unchanged keys ÷ plain reads", _NOT_MODIFIED, "ratio", 0.8),
    Goal("conditional reads of changed keys ÷ plain reads", _MODIFIED, "ratio", 0.8),
    Goal("reads with `min_version` ÷ plain reads", _MIN_VERSION, "ratio", 0.8),
    Goal("reads with 1 % of traces sampled ÷ no tracing", _TRACED, "ratio", 0.8),
)
_CURRENT, _OUTDATED = "0190000000000000", "0180000000000000"
"""The beginnings of versions. The number of the key follows, so wrk can send another version with each request."""


def reads(context: BenchContext, stack: ExitStack, runs: range) -> Iterator[Sample]:
    """Conditional and traced reads beside plain ones."""
    collector = stack.enter_context(_Collector())
    tracing: dict[str, SettingValue] = {
        "tracing.exporter": "otel",
        "tracing.otel.endpoint": collector.url,
        "tracing.otel.sample_ratio": 0.01,
    }
    node, traced = Embedded(context, stack), Embedded(context, stack, settings=tracing)
    if not start_available([node, traced]):
        return
    _restore_keys(node)
    _restore_keys(traced)

    def conditional(prefix: str, status: int) -> Sample:
        tag = f'"{_version(prefix, KEY_TEMPLATE)}"'
        return full_load(node, lambda key: node.get(key).with_header("If-None-Match", tag)._replace(status=status))

    def get_version(key: str) -> Request:
        return request("GET", f"/kv?key={key}&min_version={_version(_CURRENT, key)}&wait=500")

    plain = partial(full_load, node, node.get)
    cases = {_NOT_MODIFIED: partial(conditional, _CURRENT, 304), _MODIFIED: partial(conditional, _OUTDATED, 200)}
    yield from compare(node, runs, plain, cases)
    cases = {_MIN_VERSION: partial(full_load, node, get_version), _TRACED: partial(full_load, traced, traced.get)}
    yield from compare(node, runs, plain, cases)
    wait_until(lambda: collector.exports > 0, timeout_s=10, what="the node has exported spans")


def _version(prefix: str, key: str) -> str:
    return prefix + key[-8:]


def _restore_keys(node: Embedded) -> None:
    """Write the keys with known versions, and read them into the cache."""
    entries = [{"key": key, "value": json.loads(make_value()), "version": _version(_CURRENT, key)} for key in KEYS]
    run_load(node.port, [send(request("POST", "/admin/restore", json.dumps({"entries": entries})))], connections=1)
    if (loaded := run_load(node.port, (send(node.get(key)) for key in KEYS)).succeeded) != HOT_KEYS:
        raise ServerError(f"{node.name} returned only {loaded} of {HOT_KEYS} values")


class _Collector(HTTPServer):
    """Accepts spans and drops them. It serves from when it is entered."""

    def __init__(self) -> None:
        super().__init__((HOST, 0), _ExportHandler)
        self.url = f"http://{HOST}:{self.server_port}/v1/traces"
        self.exports = 0

    def __enter__(self) -> _Collector:
        Thread(target=self.serve_forever, daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self.shutdown()
        self.server_close()


class _ExportHandler(BaseHTTPRequestHandler):
    server: _Collector

    def do_POST(self) -> None:
        self.rfile.read(int(self.headers["content-length"]))
        self.server.exports += 1
        self.send_response(200)
        self.send_header("content-length", "0")
        self.end_headers()

    def log_message(self, *_: object) -> None:
        pass
