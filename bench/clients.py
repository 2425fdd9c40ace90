"""The benchmark of what applications get: one connection, conditional reads, tracing, and the Python client."""

from __future__ import annotations

import asyncio
import gc
import json
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import AbstractAsyncContextManager, ExitStack
from functools import partial
from http.server import BaseHTTPRequestHandler, HTTPServer
from itertools import cycle
from threading import Thread
from typing import Any, Final

import httpx
import redis
import redis.asyncio

from bench.client import CONNECTIONS, Request, request, run_load, send
from bench.context import BenchContext, temporary_folder
from bench.data import KEY_TEMPLATE, make_key, make_value
from bench.goals import Goal
from bench.measure import HOT_KEYS, Sample, full_load, wait_until_idle
from bench.systems import Embedded, EmptyAsgi, Production, System, start_available
from deploy.nginx.configuration import render
from deploy.nginx.proxy import Proxy
from deploy.servers import MissingServerError, NginxProxy, ServerError
from deploy.servers.ports import HOST, free_port
from deploy.servers.process import wait_until
from deploy.servers.service import SettingValue
from kvcore.client import AsyncClient, Client
from kvcore.errors import KvcoreError

_ASYNC: Final = "AsyncClient.get, 64 tasks ÷ redis-py"
_CPU: Final = "Client.get, CPU time ÷ httpx"
_ONE_CONNECTION: Final = "GET, one connection ÷ empty ASGI"
_NOT_MODIFIED: Final = "GET, If-None-Match, 304 ÷ plain"
_MODIFIED: Final = "GET, If-None-Match, 200 ÷ plain"
_MIN_VERSION: Final = "GET, min_version ÷ plain"
_TRACED: Final = "GET, 1 % of traces sampled ÷ plain"
GOALS: Final = (
    Goal(_ASYNC, "ratio", 2),
    Goal(_CPU, "ratio", 0.6, is_maximum=True),
    *(Goal(case, "ratio", 0.8) for case in (_ONE_CONNECTION, _NOT_MODIFIED, _MODIFIED, _MIN_VERSION, _TRACED)),
)

KEYS: Final = [make_key(number) for number in range(HOT_KEYS)]
_VALUE: Final = make_value().encode()
_CURRENT, _OUTDATED = "0190000000000000", "0180000000000000"
"""The beginnings of versions. The number of the key follows, so wrk can send another version with each request."""
_CLIENT_ERRORS: Final = (KvcoreError, httpx.HTTPError, redis.RedisError)

Load = Callable[[], Sample]


def clients(context: BenchContext, stack: ExitStack, runs: range) -> Iterator[Sample]:
    """One connection, conditional reads, tracing, and the Python client beside redis-py and httpx."""
    for node in start_available([Embedded(context, stack)]):
        _restore_keys(node)
        with stack.enter_context(ExitStack()) as node_stack:
            yield from _node_cases(context, node_stack, node, runs)
        yield from _client_cases(context, stack, node, runs)
    for production in start_available([Production(context, stack)]):
        yield from _proxy_cases(context, stack, production, runs)


def compare(
    system: System, runs: range, reference: Load, cases: Mapping[str, Load], figure: str = "per_s"
) -> Iterator[Sample]:
    """Let the reference and the cases take turns. Divide each case by the mean of the reference before and after."""
    after = reference()
    for run in runs:
        samples = [load().with_labels(system, case, run) for case, load in cases.items()]
        before, after = after, reference()
        for sample in samples:
            mean = (before.figures[figure] + after.figures[figure]) / 2
            sample.figures = {name: sample.figures[name] for name in ("per_s", "cpu_us")}
            sample.figures |= {f"reference_{figure}": mean, "ratio": sample.figures[figure] / mean}
            sample.errors += before.errors + after.errors
            yield sample


# --- the node ---------------------------------------------------------------------------------------------------------


def _node_cases(context: BenchContext, stack: ExitStack, node: Embedded, runs: range) -> Iterator[Sample]:
    collector = stack.enter_context(_Collector())
    tracing: dict[str, SettingValue] = {
        "tracing.exporter": "otel",
        "tracing.otel.endpoint": collector.url,
        "tracing.otel.sample_ratio": 0.01,
    }
    empty, traced = EmptyAsgi(context, stack), Embedded(context, stack, settings=tracing)
    start_available([empty, traced])
    empty.load(HOT_KEYS)
    _restore_keys(traced)

    def conditional(prefix: str, status: int) -> Sample:
        header = f'\r\nIf-None-Match: "{_version(prefix, KEY_TEMPLATE)}"\r\n'.encode()
        return full_load(node, lambda key: Request(node.get(key).wire.replace(b"\r\n", header, 1), status))

    def get_version(key: str) -> Request:
        return request("GET", f"/kv?key={key}&min_version={_version(_CURRENT, key)}&wait=500")

    alone = partial(full_load, connections=1)
    yield from compare(node, runs, partial(alone, empty, empty.get), {_ONE_CONNECTION: partial(alone, node, node.get)})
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
    entries = [{"key": key, "value": json.loads(_VALUE), "version": _version(_CURRENT, key)} for key in KEYS]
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


# --- the Python client ------------------------------------------------------------------------------------------------


def _client_cases(context: BenchContext, stack: ExitStack, node: Embedded, runs: range) -> Iterator[Sample]:
    url, seconds = f"http://{node.server.address}", context.seconds / 2
    client, bare = stack.enter_context(Client(url)), stack.enter_context(httpx.Client(trust_env=False))
    reference = partial(run_sync, lambda key: bare.get(f"{url}/kv/{key}").raise_for_status(), seconds)
    yield from compare(node, runs, reference, {_CPU: partial(run_sync, client.get, seconds)}, "cpu_us")
    try:
        redis_url = fill_redis(context)
    except MissingServerError as error:
        context.skip("redis-py", error)
        return
    reference = partial(run_async, partial(redis.asyncio.Redis.from_url, redis_url), _get, context.seconds)
    yield from compare(
        node, runs, reference, {_ASYNC: partial(run_async, partial(AsyncClient, url), _get, context.seconds)}
    )


def _proxy_cases(context: BenchContext, stack: ExitStack, node: Production, runs: range) -> Iterator[Sample]:
    folder, port = temporary_folder(stack), free_port()
    settings = Proxy(
        nodes=(node.server.address,),
        listen=(f"{HOST}:{port}",),
        access_log=str(folder / "access.log"),
        maintenance_file=str(folder / "maintenance"),
    )
    try:
        proxy = stack.enter_context(NginxProxy(render(settings), port=port, folder=folder))
    except MissingServerError as error:
        context.skip("NGINX", error)
        return
    context.versions.add(proxy.version)
    node.load(HOT_KEYS)
    redis_url, seconds = fill_redis(context), context.seconds / 2
    client = stack.enter_context(Client(proxy.url, token=node.token))
    direct = stack.enter_context(redis.Redis.from_url(redis_url))
    open_client = partial(AsyncClient, proxy.url, token=node.token)
    open_redis = partial(redis.asyncio.Redis.from_url, redis_url)

    def then_drain(load: Load) -> Sample:
        sample = load()
        wait_until_idle(node)
        return sample

    for case, reference, load in (
        ("Client.get", partial(run_sync, direct.get), partial(run_sync, client.get)),
        ("Client.put", partial(run_sync, partial(_set, direct)), partial(run_sync, partial(_put, client))),
        ("AsyncClient.get, 64 tasks", partial(run_async, open_redis, _get), partial(run_async, open_client, _get)),
        ("AsyncClient.put, 64 tasks", partial(run_async, open_redis, _set), partial(run_async, open_client, _put)),
    ):
        cases = {f"{case}, NGINX ÷ redis-py": partial(then_drain, partial(load, seconds))}
        yield from compare(node, runs, partial(reference, seconds), cases)


def fill_redis(context: BenchContext) -> str:
    """Write the keys to a database of the Redis master that kvcore does not use, and return its URL."""
    servers = context.backends.redis
    url = f"redis://:{servers.password}@{servers.master.address}/3"
    with redis.Redis.from_url(url) as connection:
        connection.mset(dict.fromkeys(KEYS, _VALUE))
    context.versions.add(f"redis-py {redis.__version__}")
    return url


def _get(client: Any, key: str) -> Any:
    return client.get(key)


def _put(client: Any, key: str) -> Any:
    return client.put(key, _VALUE)


def _set(client: Any, key: str) -> Any:
    return client.set(key, _VALUE)


class _Tally:
    """Counts the calls of one turn. A call succeeds if it returns something. The CPU time is that of this process."""

    def __init__(self, seconds: float) -> None:
        gc.collect()  # a full collection of the benchmark's own objects would count for one of the turns
        self.succeeded = self.calls = 0
        self._keys = cycle(KEYS)
        self._started_at, self._cpu_s = time.perf_counter(), time.process_time()
        self._deadline_at = self._started_at + seconds

    def next_key(self) -> str | None:
        """Return the key for the next call. None: the turn is over."""
        if time.perf_counter() >= self._deadline_at:
            return None
        self.calls += 1
        return next(self._keys)

    def to_sample(self) -> Sample:
        if not self.succeeded:
            raise ServerError(f"none of {self.calls:,} calls succeeded")
        seconds, cpu_s = time.perf_counter() - self._started_at, time.process_time() - self._cpu_s
        figures = {"per_s": self.succeeded / seconds, "cpu_us": cpu_s * 1e6 / self.succeeded}
        return Sample(figures, self.calls - self.succeeded)


def run_sync(call: Callable[[str], object], seconds: float) -> Sample:
    """Make one call after the other."""
    call(KEYS[0])  # connects
    tally = _Tally(seconds)
    while key := tally.next_key():
        try:
            tally.succeeded += call(key) is not None
        except _CLIENT_ERRORS:
            continue
    return tally.to_sample()


def run_async(
    open_client: Callable[[], AbstractAsyncContextManager[Any]],
    call: Callable[[Any, str], Awaitable[object]],
    seconds: float,
) -> Sample:
    """Make calls in 64 tasks that share a client, on asyncio's own event loop."""

    async def work(client: Any, tally: _Tally) -> None:
        while key := tally.next_key():
            try:
                result = await call(client, key)
            except _CLIENT_ERRORS:
                continue
            tally.succeeded += result is not None

    async def run() -> Sample:
        async with open_client() as client:
            await asyncio.gather(*(call(client, key) for key in KEYS[:CONNECTIONS]))  # connects
            tally = _Tally(seconds)
            await asyncio.gather(*(work(client, tally) for _ in range(CONNECTIONS)))
            return tally.to_sample()

    return asyncio.run(run())
