"""The store for py-key-value, on its own and below FastMCP."""

import asyncio
import re
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from secrets import token_hex
from typing import Any

import pytest
from cryptography.fernet import Fernet
from key_value.aio.errors import DeserializationError, SerializationError

from deploy.servers.nodes import NodeProcess
from kvcore.client import AsyncClient
from kvcore.contrib.key_value import KvcoreStore
from kvcore.errors import ForbiddenError, ValueTooLargeError
from tests.api.calls import Endpoint
from tests.support.tokens import hash_token, new_token

GUIDE = (Path(__file__).parents[2] / "docs/use/fastmcp.md").read_text(encoding="utf-8")
SESSION_PROGRAM, OAUTH_PROGRAM = re.findall(r"```python\n(.*?)```", GUIDE, re.DOTALL)
TOKEN = new_token()
READER = {"name": "reader", "sha256": hash_token(TOKEN).hex(), "scopes": ["read"], "prefixes": ["mine/"]}


@pytest.fixture
async def store(node: Endpoint) -> AsyncIterator[KvcoreStore]:
    """Provide an empty store."""
    async with AsyncClient(node.url) as client:
        yield KvcoreStore(client, namespace=token_hex(8))


async def test_names_never_collide_and_are_listed_unchanged(store: KvcoreStore) -> None:
    """That holds for separators, escapes, and names that are too long for a key."""
    names = ["a", "a/b", "b", "a::b", "a%2Fb", "#", "é\0", "x" * 3000, "x" * 3001]
    for collection in names:
        await store.put_many([*names, ""], [{"at": [collection, key]} for key in [*names, ""]], collection=collection)
    assert sorted(await store.collections()) == sorted(names)
    assert await store.destroy_collection("a")
    assert not await store.destroy_collection("a")
    for collection in names[1:]:
        assert sorted(await store.keys(collection)) == sorted([*names, ""])
        assert await store.get_many(names, collection=collection) == [{"at": [collection, key]} for key in names]
    assert await store.destroy()
    assert await store.collections() == []


async def test_batches_and_listings_have_any_size(store: KvcoreStore) -> None:
    """A delete counts only the keys that existed."""
    keys = [f"{number:04}" for number in range(1100)]
    await store.put_many(keys, [{}] * len(keys))
    assert await store.keys() == keys
    assert await store.keys(limit=3) == keys[:3]
    assert await store.get_many(["0001", "missing", "0001"]) == [{}, None, {}]
    assert await store.delete_many(["0001", "0001", "0002", "missing"]) == 2
    assert sum(await asyncio.gather(*(store.delete("0003") for _ in range(5)))) == 1
    await store.put_many([], [])
    assert await store.get_many([]) == []
    assert await store.delete_many([]) == 0


async def test_entries_expire(kvcore_async_client: AsyncClient) -> None:
    """A read honours a fraction of a second, and kvcore removes the key by itself."""
    store = KvcoreStore(kvcore_async_client, namespace="app", default_collection="c")
    await store.put("brief", {}, ttl=1e-6)
    await store.put("one", {}, ttl=100)
    await store.put_many(["many"], [{}], ttl=100)
    await store.put("lasting", {})
    about_100: object = ({}, pytest.approx(100, abs=20))
    assert await store.ttl_many(["brief", "one", "many", "lasting"]) == [(None, None), about_100, about_100, ({}, None)]
    values = await kvcore_async_client.get_many(["app/c/one", "app/c/many", "app/c/lasting"])
    assert [key for key, value in values.items() if value.expires_at is None] == ["app/c/lasting"]


async def test_a_bad_value_raises_an_error(kvcore_async_client: AsyncClient) -> None:
    """It is neither dropped nor reported as a miss."""
    store = KvcoreStore(kvcore_async_client, namespace="app", default_collection="c")
    for member in ({1}, (1, 2), {1: "a"}, float("nan")):
        with pytest.raises(SerializationError):
            await store.put("a", {"member": member})
    with pytest.raises(ValueTooLargeError):
        await store.put_many(["a"], [{"text": "x" * (1 << 20)}])
    await kvcore_async_client.put("app/c/a", {"not": "an entry"})
    with pytest.raises(DeserializationError):
        await store.get("a")


@pytest.mark.parametrize("kvcore_config", [{"auth": {"tokens": [READER]}}])
async def test_a_refused_request_raises_an_error(kvcore_url: str) -> None:
    """A refused delete does not count as a missing key."""
    async with AsyncClient(kvcore_url, token=TOKEN) as client:
        mine, other = KvcoreStore(client, namespace="mine"), KvcoreStore(client, namespace="other")
        for call in (mine.put("a", {}), mine.delete("a"), mine.destroy(), other.get("a"), other.keys()):
            with pytest.raises(ForbiddenError):
                await call


@pytest.mark.slow
async def test_fastmcp_keeps_a_session_across_a_restart(embedded: NodeProcess, tmp_path: Path) -> None:
    """Each call starts a new process with the server of the guide."""
    from fastmcp import Client  # noqa: PLC0415 - the import takes seconds
    from fastmcp.client.transports import StdioTransport  # noqa: PLC0415 - the same

    (file := tmp_path / "server.py").write_text(SESSION_PROGRAM.replace("http://127.0.0.1:8000", embedded.url))

    async def call(tool: str, **arguments: str) -> object:
        environment = {"FASTMCP_CHECK_FOR_UPDATES": "off"}
        async with Client(StdioTransport(sys.executable, [str(file)], environment, keep_alive=False)) as client:
            return (await client.call_tool(tool, arguments)).data

    session_id = str(await call("create_session"))
    assert await call("add_to_cart", session_id=session_id, item="tea") == ["tea"]
    assert await call("add_to_cart", session_id=session_id, item="milk") == ["tea", "milk"]


@pytest.mark.slow
async def test_fastmcp_encrypts_what_it_keeps_for_oauth(kvcore_url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The provider of the guide keeps registered clients in the same store as tokens, and needs no login for them."""
    from mcp.shared.auth import OAuthClientInformationFull  # noqa: PLC0415 - the import takes seconds

    for name in ("GITHUB_CLIENT_ID", "GITHUB_CLIENT_SECRET", "STORAGE_KEY"):
        monkeypatch.setenv(name, Fernet.generate_key().decode())
    server: dict[str, Any] = {}
    exec(OAUTH_PROGRAM.replace("http://127.0.0.1:8000", kvcore_url), server)  # noqa: S102 - our own text

    details = {"client_id": "a", "client_name": "top secret", "redirect_uris": ["http://localhost/done"]}
    async with server["client"] as client:
        await server["auth"].register_client(OAuthClientInformationFull.model_validate(details))
        assert (await server["auth"].get_client("a")).client_name == "top secret"
        (collection,) = await server["store"].collections()
        assert b"top secret" not in (await client.get(f"shop-mcp/{collection}/a")).data
