"""The store for Litestar, on its own and below Litestar's middleware."""

import asyncio
import logging
from collections.abc import AsyncIterator
from datetime import timedelta
from itertools import count
from secrets import token_hex
from typing import Any

import httpx
import pytest
from litestar import Litestar, get
from litestar.logging import LoggingConfig
from litestar.middleware.rate_limit import RateLimitConfig
from litestar.stores.base import Store
from litestar.stores.memory import MemoryStore
from litestar.stores.redis import RedisStore
from litestar.stores.registry import StoreRegistry
from litestar.testing import TestClient

from deploy.servers import RedisServers
from deploy.servers.nodes import NodeProcess
from kvcore.client import AsyncClient
from kvcore.contrib.litestar import KvcoreStore
from kvcore.errors import ValueGoneError
from tests.api.calls import Endpoint
from tests.support.adapters import get_client_ports, read_configuration
from tests.support.intercepting_proxy import Forward, intercepting_proxy


@pytest.fixture
async def store(node: Endpoint) -> AsyncIterator[KvcoreStore]:
    """Provide an empty store."""
    store = KvcoreStore(node.url, namespace=token_hex(8))
    async with store:
        yield store


async def get_minutes(store: Store, key: str) -> int | None:
    """Return in how many minutes a key expires, or what the store returns if it does not."""
    seconds = await store.expires_in(key)
    return seconds if seconds is None or seconds < 0 else round(seconds / 60)


async def observe(store: Store) -> list[object]:
    """Return the results of calls on which Litestar's stores agree."""
    results: list[object] = []
    await store.set("text", "é", expires_in=600)
    await store.set("empty", b"", expires_in=timedelta(days=2))
    await store.set("lasting", b"old", expires_in=600)
    await store.set("lasting", b"\xff")
    await store.set("deleted", b"1")
    await store.delete("deleted")
    await store.delete("missing")
    for key in ("text", "empty", "lasting", "deleted", "missing"):
        results += [await store.exists(key), await store.get(key), await get_minutes(store, key)]
        for renew_for in (6000, timedelta(minutes=5), 0):
            results += [await store.get(key, renew_for), await get_minutes(store, key)]
    await store.delete_all()
    return [*results, await store.exists("lasting")]


async def test_it_behaves_like_the_memory_store(store: KvcoreStore) -> None:
    """This includes durations that Redis refuses, and renewals of more than a day, which `RedisStore` cuts short."""
    reference = MemoryStore()
    assert await observe(store) == await observe(reference)
    for duration in (0, -1, timedelta(days=2, milliseconds=1)):
        results = []
        for one in (store, reference):
            await one.set("renewed", "old", expires_in=600)
            await one.set("set", "old")
            await one.set("set", "new", expires_in=duration)
            await one.get("renewed", renew_for=duration)
            results.append([(await one.get(key), await get_minutes(one, key)) for key in ("set", "renewed")])
        assert results[0] == results[1]


@pytest.mark.slow
async def test_it_behaves_like_the_redis_store(store: KvcoreStore, redis_servers: RedisServers) -> None:
    """The same calls give the same results."""
    reference = RedisStore.with_client(
        f"redis://:{redis_servers.password}@127.0.0.1:{redis_servers.current_master().port}"
    )
    async with reference:
        assert await observe(store) == await observe(reference)


@pytest.mark.slow
async def test_a_key_expires(store: KvcoreStore) -> None:
    """A fraction of a second is not the same as no expiry."""
    await store.set("key", "value", expires_in=timedelta(milliseconds=10))
    async with asyncio.timeout(30):
        while await store.exists("key"):
            await asyncio.sleep(0.1)
    assert await store.get("key", renew_for=600) is None


async def test_namespaces_are_isolated(store: KvcoreStore, node: Endpoint) -> None:
    """No key reaches into another namespace. `delete_all` covers children, but not parents and siblings."""
    child = store.with_namespace("a")
    stores = [child, child.with_namespace("b"), store, *map(store.with_namespace, ("ab", "a/b", "a_b", "*", ""))]
    keys = ["", "k", "a", "a/k", "b/k", "../k", "..", "\0", "x" * 70_000, "x" * 70_001]
    pairs = [(one, key) for one in stores for key in keys]
    await asyncio.gather(*(one.set(key, str(index)) for index, (one, key) in enumerate(pairs)))
    await child.delete_all()
    async with AsyncClient(node.url) as client:
        assert f"{child.namespace}/" not in [deletion.prefix for deletion in await client.deletions()]
    values = await asyncio.gather(*(one.get(key) for one, key in pairs))
    assert values == [None if one in stores[:2] else b"%d" % index for index, (one, _) in enumerate(pairs)]
    with pytest.raises(ValueError, match="namespace"):
        KvcoreStore("http://127.0.0.1:1", namespace="")


async def test_a_renewal_undoes_no_other_write(store: KvcoreStore, monkeypatch: pytest.MonkeyPatch) -> None:
    """A session that is deleted or replaced between the read and the renewal stays so."""
    expire = AsyncClient.expire

    async def expire_late(client: AsyncClient, key: str, *arguments: Any, **options: Any) -> Any:
        await (client.delete(key) if key.endswith("deleted") else client.put(key, b"new"))
        return await expire(client, key, *arguments, **options)

    monkeypatch.setattr(AsyncClient, "expire", expire_late)
    for key, expected in {"deleted": (None, None), "replaced": (b"new", -1)}.items():
        await store.set(key, "old", expires_in=600)
        assert await store.get(key, renew_for=6000) == b"old"
        assert (await store.get(key), await store.expires_in(key)) == expected


async def test_a_renewal_survives_a_lost_request(embedded: NodeProcess) -> None:
    """The client repeats it with its idempotency key."""
    renewals = count()

    def lose_once(request: httpx.Request, forward: Forward) -> httpx.Response | None:
        return None if request.method == "PATCH" and not next(renewals) else forward()

    with intercepting_proxy(embedded.url, lose_once) as url:
        store = KvcoreStore(url, namespace=token_hex(8))
        async with store:
            await store.set("key", "value", expires_in=600)
            assert await store.get("key", renew_for=6000) == b"value"
            assert await get_minutes(store, "key") == 100


async def test_a_renewal_needs_no_value(store: KvcoreStore, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its retry may find the value gone."""

    async def lose_value(*_arguments: Any, **_options: Any) -> None:
        raise ValueGoneError("gone")

    await store.set("key", "value", expires_in=600)
    monkeypatch.setattr(AsyncClient, "expire", lose_value)
    assert await store.get("key", renew_for=6000) == b"value"


async def test_shutdown_closes_the_connections_of_children(embedded: NodeProcess) -> None:
    """A shutdown hook that runs later can still use the store."""
    store = KvcoreStore(embedded.url)
    child = store.with_namespace("child")
    before = get_client_ports(embedded.port)
    for _ in range(2):
        async with store:
            await child.get("key")
            assert get_client_ports(embedded.port) - before
        assert not get_client_ports(embedded.port) - before


def test_the_documented_application_keeps_sessions(embedded: NodeProcess, monkeypatch: pytest.MonkeyPatch) -> None:
    """A session outlives a restart, and a forged cookie starts a new one."""
    documented: dict[str, Any] = {"__name__": __name__}
    monkeypatch.setattr(LoggingConfig, "configure", lambda _: logging.getLogger)  # leave the log of other tests alone
    program = compile(read_configuration("litestar", embedded.url), "adapters.md", "exec", dont_inherit=True)
    exec(program, documented)  # noqa: S102 - our own documentation
    with TestClient(documented["app"]) as first:
        assert [first.get("/visits").json() for _ in range(2)] == [1, 2]
    with TestClient(documented["app"], cookies=first.cookies) as second:
        assert second.get("/visits").json() == 3
        for forged in ("../..", "x" * 3000):
            assert second.get("/visits", headers={"Cookie": f"session={forged}"}).json() == 1


async def test_a_key_can_have_a_nul(embedded: NodeProcess) -> None:
    """A forged cookie can. It is tested here because Python does not let Litestar send such a cookie back."""
    store = KvcoreStore(embedded.url, namespace=token_hex(8))
    async with store:
        assert await store.get("\0") is None
        await store.set("\0", b"1")
        assert await store.get("\0") == b"1"


def test_applications_share_responses_and_rate_limits(node: Endpoint) -> None:
    """The second one serves the response that the first has cached, and counts its requests."""
    namespace, renderings = token_hex(8), count(1)

    def build_app() -> Litestar:
        @get("/page", cache=600)
        async def page() -> int:
            return next(renderings)

        store = KvcoreStore(node.url, namespace=namespace)
        return Litestar(
            [page],
            middleware=[RateLimitConfig(("hour", 3)).middleware],
            stores=StoreRegistry(default_factory=store.with_namespace),
            lifespan=[store],
            logging_config=None,
        )

    with TestClient(build_app()) as first, TestClient(build_app()) as second:
        assert [client.get("/page", params={"q": "x" * 3000}).json() for client in (first, second)] == [1, 1]
        assert [client.get("/page").status_code for client in (first, second)] == [200, 429]


async def test_a_value_must_be_bytes_or_text(store: KvcoreStore) -> None:
    """A dict would come back as the bytes of its JSON."""
    with pytest.raises(TypeError, match="bytes"):
        await store.set("key", {"a": 1})  # type: ignore[arg-type]  # the mistake under test
