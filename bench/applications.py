"""The benchmark of ordinary code: one call at a time, large values and one counter, each beside its rival."""

from __future__ import annotations

import json
import secrets
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from functools import partial
from typing import Any, Final

import django
import redis
from django.core.cache import CacheHandler
from django.utils.connection import ConnectionProxy

from bench.client import Request, request
from bench.clients import KEYS, compare, fill_redis, run_async, run_sync
from bench.context import BenchContext
from bench.data import VALUE_BYTES, make_value
from bench.goals import Goal
from bench.measure import HOT_KEYS, Sample, closed_loop_load, full_load, repeat, wait_until_idle
from bench.systems import Consul, Embedded, Etcd, FastApiService, Production, System, start_available
from deploy.servers import MissingServerError
from kvcore.client import AsyncClient, Client

_NEAR: Final = "Client.get, near cache ÷ redis-py"
_DJANGO: Final = "Django's cache.get, near cache ÷ its Redis backend"
_DURABLE: Final = "PUT, one connection, embedded ÷ etcd"
_READ, _WRITE = (f"{method}, one connection, production ÷ FastAPI" for method in ("GET", "PUT"))
_LARGE_READ, _LARGE_WRITE = (f"{method}, 1 MiB as JSON, embedded ÷ Consul" for method in ("GET", "PUT"))
_INCREMENT: Final = "AsyncClient.increment, 64 tasks on one key ÷ wrk"
GOALS: Final = (
    Goal(_NEAR, "ratio", 20),
    Goal(_DJANGO, "ratio", 5),
    Goal(_DURABLE, "ratio", 1),
    Goal(_READ, "ratio", 1.5),
    Goal(_WRITE, "ratio", 1),
    Goal(_LARGE_READ, "ratio", 1),
    Goal(_LARGE_WRITE, "ratio", 0.8),
    Goal(_INCREMENT, "ratio", 0.6),
)


def applications(context: BenchContext, stack: ExitStack, runs: range) -> Iterator[Sample]:
    """The near cache, one connection, values of 1 MiB and one counter, each beside its rival."""
    for step in (  # those without backends come first, because idle backends use the CPU too
        partial(_beside, Embedded, Etcd, {_DURABLE: "put"}),
        partial(_beside, Embedded, Consul, {_LARGE_READ: "get", _LARGE_WRITE: "put"}, 32, 1 << 20, 16),
        _increments,
        partial(_beside, Production, FastApiService, {_READ: "get", _WRITE: "put"}),
        _near_cache,
    ):
        with stack.enter_context(ExitStack()) as step_stack:
            yield from step(context=context, stack=step_stack, runs=runs)


def _beside(
    node_kind: type[System],
    rival_kind: type[System],
    methods: dict[str, str],
    keys: int = HOT_KEYS,
    size: int = VALUE_BYTES,
    connections: int = 1,
    *,
    context: BenchContext,
    stack: ExitStack,
    runs: range,
) -> Iterator[Sample]:
    """Compare the throughput of two systems. `methods` names the method of `System` for each case."""

    def measure(system: System, method: str) -> Sample:
        return closed_loop_load(system, repeat(getattr(system, method), keys), connections)

    for rival in start_available([rival_kind(context, stack)]):
        for node in start_available([node_kind(context, stack)]):
            for system in (rival, node):
                system.load(keys, size)
                wait_until_idle(system)
            for case, method in methods.items():
                yield from compare(node, runs, partial(measure, rival, method), {case: partial(measure, node, method)})


def _increments(context: BenchContext, stack: ExitStack, runs: range) -> Iterator[Sample]:
    def increment(number: str) -> Request:
        """Return the template of one turn. As with the client, each request has a new key that lasts 10 minutes."""
        header = f"\r\nIdempotency-Key: kvcore-10m:{secrets.token_hex(8)}{number}\r\n".encode()
        wire = request("PATCH", "/kv", '{"data":{"key":"counter","increment":1}}').wire
        return Request(wire.replace(b"\r\n", header, 1), 200)

    for node in start_available([Embedded(context, stack)]):
        open_client = partial(AsyncClient, f"http://{node.server.address}")
        load = partial(run_async, open_client, lambda client, _: client.increment("counter"), context.seconds)
        yield from compare(node, runs, partial(full_load, node, increment, keys=10**8), {_INCREMENT: load})


def _near_cache(context: BenchContext, stack: ExitStack, runs: range) -> Iterator[Sample]:
    def measure(get: Callable[[str], object]) -> Sample:
        for key in KEYS * 2:  # fills the near cache
            get(key)
        return run_sync(get, context.seconds / 2)

    for node in start_available([Embedded(context, stack)]):
        try:
            url, redis_url = f"http://{node.server.address}", fill_redis(context)
        except MissingServerError as error:
            context.skip("redis-py", error)
            return
        node.load(HOT_KEYS)
        with Client(url, cache_prefixes=["user"]) as client, redis.Redis.from_url(redis_url) as direct:
            yield from compare(node, runs, partial(measure, direct.get), {_NEAR: partial(measure, client.get)})
        context.versions.add(f"Django {django.__version__}")
        near = _open_django_cache("kvcore.contrib.django.KvcoreCache", url, {"cache_prefixes": [""]})
        rival = _open_django_cache("django.core.cache.backends.redis.RedisCache", redis_url, {})
        yield from compare(node, runs, partial(measure, rival), {_DJANGO: partial(measure, near)})


def _open_django_cache(backend: str, location: str, options: dict[str, Any]) -> Callable[[str], object]:
    """Fill a cache, and return its `get`. Each call passes the same kind of proxy as `django.core.cache.cache`."""
    caches = CacheHandler({"default": {"BACKEND": backend, "LOCATION": location, "OPTIONS": options}})
    cache: Any = ConnectionProxy(caches, "default")
    cache.set_many(dict.fromkeys(KEYS, json.loads(make_value())))
    return lambda key: cache.get(key)  # a bound method would skip the proxy
