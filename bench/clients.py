"""The part of the benchmark that compares the clients with those of Redis and etcd."""

import asyncio
import gc
import json
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import AbstractAsyncContextManager, ExitStack, asynccontextmanager, closing
from functools import partial
from itertools import cycle
from typing import Any, Final

import django
import grpc
import redis
import redis.asyncio
from django.core.cache import CacheHandler
from django.utils.connection import ConnectionProxy

from bench.context import BenchContext, temporary_folder
from bench.data import make_value
from bench.etcd import EtcdClient
from bench.load import CONNECTIONS
from bench.measure import HOT_KEYS, KEYS, Sample, Turn, compare, wait_until_idle
from bench.systems import Embedded, Etcd, WithQueue, start_available
from bench.typescript import PEERS, NodeApplication
from deploy.nginx.configuration import render
from deploy.nginx.proxy import Proxy
from deploy.servers import MissingServerError, NginxProxy, RedisServers, ServerError
from deploy.servers.ports import HOST, free_port
from kvcore.client import AsyncClient, Client
from kvcore.errors import KvcoreError

_VALUE: Final = make_value().encode()
_CLIENT_ERRORS: Final = (KvcoreError, redis.RedisError, grpc.RpcError)


def clients(context: BenchContext, stack: ExitStack, runs: range) -> Iterator[Sample]:
    """The clients for Python and TypeScript, compared with those of Redis and etcd."""
    servers = stack.enter_context(RedisServers(protect_sentinels=True))
    redis_url = f"redis://:{servers.password}@{servers.master.address}"
    with redis.Redis.from_url(redis_url) as connection:
        connection.mset(dict.fromkeys(KEYS, _VALUE))
    context.versions |= {servers.version, f"redis-py {redis.__version__}", f"Django {django.__version__}"}
    for node in start_available([Embedded(context, stack)]):
        yield from _embedded_cases(context, node, redis_url, runs)
        with ExitStack() as rivals:
            for etcd in start_available([Etcd(context, rivals)]):
                etcd.load(HOT_KEYS)
                yield from _grpcio_cases(context, node, etcd, runs)
                yield from _typescript_cases(context, rivals, node, {"etcd3": etcd.url, "redis": redis_url}, runs)
    for queued_node in start_available([WithQueue(context, stack)]):
        yield from _proxy_cases(context, stack, queued_node, redis_url, runs)


def _embedded_cases(context: BenchContext, node: Embedded, redis_url: str, runs: range) -> Iterator[Sample]:
    def warm(get: Callable[[str], object]) -> Sample:
        for key in KEYS * 2:  # fills the near cache
            get(key)
        return run_sync(get, context.seconds)

    node.load(HOT_KEYS)
    turn = partial(_run_async, partial(AsyncClient, node.url), _get, context.seconds)
    reference = partial(_run_async, partial(redis.asyncio.Redis.from_url, redis_url), _get, context.seconds)
    yield from compare(node, "AsyncClient.get, 64 tasks ÷ redis-py", runs, turn, reference)

    with Client(node.url) as client, redis.Redis.from_url(redis_url) as direct:
        turn, reference = (partial(run_sync, get, context.seconds) for get in (client.get, direct.get))
        yield from compare(node, "Client.get ÷ redis-py", runs, turn, reference)

    with Client(node.url, cache_prefixes=["user"]) as client, redis.Redis.from_url(redis_url) as direct:
        turn, reference = partial(warm, client.get), partial(warm, direct.get)
        yield from compare(node, "Client.get, near cache ÷ redis-py", runs, turn, reference)

    near = _open_django_cache("kvcore.contrib.django.KvcoreCache", node.url, {"cache_prefixes": [""]})
    rival = _open_django_cache("django.core.cache.backends.redis.RedisCache", redis_url, {})
    with closing(near._client):  # Django never closes the client, which would keep following the change feed
        turn, reference = partial(warm, _get_from(near)), partial(warm, _get_from(rival))
        yield from compare(node, "Django's cache.get, near cache ÷ Django's Redis backend", runs, turn, reference)

    plain = _open_django_cache("kvcore.contrib.django.KvcoreCache", node.url, {})
    with closing(plain._client):
        turn, reference = (partial(run_sync, _get_from(cache), context.seconds) for cache in (plain, rival))
        yield from compare(node, "Django's cache.get ÷ Django's Redis backend", runs, turn, reference)


def _grpcio_cases(context: BenchContext, node: Embedded, etcd: Etcd, runs: range) -> Iterator[Sample]:
    @asynccontextmanager
    async def open_etcd() -> AsyncIterator[EtcdClient]:
        async with grpc.aio.insecure_channel(etcd.server.address) as channel:
            yield EtcdClient(channel)

    context.versions.add(f"grpcio {grpc.__version__}")
    for method, call in {"get": _get, "put": _put}.items():
        turn = partial(_run_async, partial(AsyncClient, node.url), call, context.seconds)
        reference = partial(_run_async, open_etcd, call, context.seconds)
        yield from compare(node, f"AsyncClient.{method}, 64 tasks ÷ grpcio on etcd", runs, turn, reference)


def _typescript_cases(
    context: BenchContext, stack: ExitStack, node: Embedded, urls: dict[str, str], runs: range
) -> Iterator[Sample]:
    """`urls` has the server of each of the `PEERS`."""
    try:
        application = NodeApplication(stack)
    except MissingServerError as error:
        context.skip("TypeScript", error)
        return

    context.versions |= {application.version, f"etcd3 {PEERS['etcd3']}", f"node-redis {PEERS['redis']}"}
    for peer, name in {"etcd3": "etcd3", "redis": "node-redis"}.items():
        for method in ("get", "put"):
            turn = partial(application.run, "kvcore", node.url, method, context.seconds)
            reference = partial(application.run, peer, urls[peer], method, context.seconds)
            yield from compare(node, f"TypeScript {method}, 64 callers ÷ {name}", runs, turn, reference)


def _proxy_cases(
    context: BenchContext, stack: ExitStack, node: WithQueue, redis_url: str, runs: range
) -> Iterator[Sample]:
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
    seconds = context.seconds / 2  # these cases are less important, and there are four of them
    client = stack.enter_context(Client(proxy.url, token=node.token))
    direct = stack.enter_context(redis.Redis.from_url(redis_url))
    open_client = partial(AsyncClient, proxy.url, token=node.token)
    open_redis = partial(redis.asyncio.Redis.from_url, redis_url)

    def then_drain(load: Turn) -> Sample:
        sample = load()
        wait_until_idle(node)
        return sample

    for case, reference, load in (
        ("Client.get", partial(run_sync, direct.get), partial(run_sync, client.get)),
        ("Client.put", partial(run_sync, partial(_set, direct)), partial(run_sync, partial(_put, client))),
        ("AsyncClient.get, 64 tasks", partial(_run_async, open_redis, _get), partial(_run_async, open_client, _get)),
        ("AsyncClient.put, 64 tasks", partial(_run_async, open_redis, _set), partial(_run_async, open_client, _put)),
    ):
        turn = partial(then_drain, partial(load, seconds))
        yield from compare(node, f"{case}, NGINX ÷ redis-py", runs, turn, partial(reference, seconds))


def _get(client: Any, key: str) -> Any:
    return client.get(key)


def _put(client: Any, key: str) -> Any:
    return client.put(key, _VALUE)


def _set(client: Any, key: str) -> Any:
    return client.set(key, _VALUE)


class _Tally:
    """Counts the calls of one turn. A call succeeds if it returns something. The CPU time is that of this process."""

    def __init__(self, seconds: float) -> None:
        gc.collect()  # otherwise a full collection could slow down just one of the turns
        self.succeeded = self.calls = 0
        self._keys = cycle(KEYS)
        self._started_at, self._cpu_s = time.perf_counter(), time.process_time()
        self._deadline_at = self._started_at + seconds

    def next_key(self) -> str | None:
        """Return the key for the next call, or None if the turn is over."""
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


def _run_async(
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


def _open_django_cache(backend: str, location: str, options: dict[str, Any]) -> Any:
    """Fill a cache, and return the same kind of proxy for it as `django.core.cache.cache`."""
    caches = CacheHandler({"default": {"BACKEND": backend, "LOCATION": location, "OPTIONS": options}})
    cache: Any = ConnectionProxy(caches, "default")
    cache.set_many(dict.fromkeys(KEYS, json.loads(make_value())))
    return cache


def _get_from(cache: Any) -> Callable[[str], object]:
    return lambda key: cache.get(key)  # look up `get` in each call, as applications do
