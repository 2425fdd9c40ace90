"""Reads and conditional writes through proxies that compress responses, and so change their ETags."""

from collections.abc import Iterator
from secrets import token_hex

import httpx
import pytest

from deploy.servers.nodes import NodeProcess
from kvcore.client import AsyncClient, Client
from kvcore.contrib.key_value import KvcoreStore
from kvcore.errors import ConditionFailedError
from tests.support.compressing_proxies import PROXIES, compressing_proxy
from tests.support.intercepting_proxy import Forward, intercepting_proxy

FORMS = ('W/"{}"', '"{}-gzip"', 'W/"{}-br-zstd"')


@pytest.fixture(scope="module", params=[*FORMS, *(pytest.param(name, marks=pytest.mark.slow) for name in PROXIES)])
def url(
    request: pytest.FixtureRequest, embedded: NodeProcess, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[str]:
    """Provide the URL of a real proxy, or of a proxy that only gives each ETag one of the `FORMS`."""

    def change_etag(_: httpx.Request, forward: Forward) -> httpx.Response:
        response = forward()
        if "etag" in response.headers:
            response.headers["etag"] = request.param.format(response.headers["etag"].strip('"'))
        return response

    if request.param in FORMS:
        proxy = intercepting_proxy(embedded.url, change_etag)
    else:
        proxy = compressing_proxy(request.param, embedded.url, tmp_path_factory.mktemp("proxy"))
    with proxy as url:
        yield url


def test_an_etag_can_be_sent_back_as_it_was_received(url: str, key: str) -> None:
    """That is what curl and generated clients do. The ETag of an old version still fails."""
    with httpx.Client(base_url=url, params={"key": key}, trust_env=False) as http:
        http.put("/raw", json="tea " * 500).raise_for_status()
        etag = http.get("/kv").headers["etag"]

        for expected in ([304, 200, 200], [200, 412, 412]):
            responses = [
                http.get("/kv", headers={"If-None-Match": etag}),
                http.get("/kv", headers={"If-Match": etag}),
                http.put("/raw", headers={"If-Match": etag}, json="milk"),
            ]
            assert [response.status_code for response in responses] == expected


def test_the_client_gets_values_versions_and_sizes(url: str, key: str) -> None:
    """The value is large enough to arrive in many chunks."""
    text = token_hex(200_000)
    with Client(url) as client:
        version = client.put(key, text).version
        value, listed = client.get(key), client.head(key)
        assert value is not None
        assert listed is not None
        assert value.json() == text
        assert value.version == version
        assert listed.size_bytes == len(value.data)
        assert listed.version == version

        written = client.put(key, 1, if_match=value.version)
        with pytest.raises(ConditionFailedError) as raised:
            client.put(key, 2, if_match=value.version)
        assert raised.value.version == written.version


async def test_an_adapter_works_on_the_asynchronous_client(url: str) -> None:
    """That client has another HTTP library."""
    entry = {"text": token_hex(200_000)}
    async with AsyncClient(url) as client:
        store = KvcoreStore(client, namespace=token_hex(8))
        await store.put("a", entry)
        assert await store.get("a") == entry
        assert await store.delete("a")
