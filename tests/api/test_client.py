"""The Python client against real nodes. Its requests and retries are tested one by one in tests/unit/client."""

import asyncio
from typing import Any

import pytest

from kvcore.client import AsyncClient, Client, Delete, EntryToRestore, Get, Operation, Put, RestoreOutcome, Value
from kvcore.errors import ConditionFailedError, InvalidKeyError, RequestError
from tests.api.calls import Endpoint
from tests.support.poison_node import PoisonNode

ODD_KEYS = [
    ".",
    "..",
    "../..",
    "a/../b",
    "//",
    "%2F",
    "%00",
    "a+b c",
    "?&=#;:@",
    "\\_%*",
    "\x01\n",
    "é",
    "🗝️",
    "\U0010ffff",
]


def parse_json(value: object) -> Any:
    """Return the JSON document of a value that was found."""
    assert isinstance(value, Value)
    return value.json()


def test_odd_keys_reach_the_node_unchanged(node: Endpoint) -> None:
    """A key can be written, read, listed and deleted, even if it consists of dots or slashes."""
    with Client(node.url) as client:
        for key in ODD_KEYS:
            client.put(key, key, ack="stored")
            assert parse_json(client.get(key)) == key
            assert key in [item.key for item in client.keys(key)]
            assert parse_json(client.batch([Get(key)])[0]) == key
            client.delete(key, ack="stored")
            assert client.get(key) is None


def test_a_value_comes_back_with_its_metadata(node: Endpoint, key: str) -> None:
    """Bytes, version, media type and expiry are the same alone, in a listing, in a batch and in `head`."""
    with Client(node.url) as client:
        data = bytes(range(256))
        result = client.put(key, data, media_type="image/x-odd; a=b", ttl_s=1000, ack="stored")
        value = client.get(key)
        assert value is not None
        assert value.data == data
        assert value.version == result.version
        assert value.media_type == "image/x-odd; a=b"
        [item] = client.keys(key, values=True)
        assert item.value == value == client.batch([Get(key)])[0]
        metadata = client.head(key)
        assert metadata is not None
        assert metadata.version == value.version
        assert metadata.size_bytes == len(data)
        assert metadata.expires_at == value.expires_at
        assert client.get(key, if_none_match=value) is value


def test_the_version_of_a_conditional_write_works_everywhere(node: Endpoint, key: str) -> None:
    """It is longer than others, and is accepted as an ETag, as `min_version`, in a batch and for a restore."""
    with Client(node.url) as client:
        short_version = client.put(key, 1).version
        version = client.put(key, 2, if_match=short_version).version
        assert len(version) == 48
        assert version > short_version
        value = client.get(key, min_version=version)
        assert value is not None
        assert value.version == version
        assert client.get(key, if_none_match=value) is value
        assert client.get(key, if_none_match=short_version) == value
        with pytest.raises(ConditionFailedError) as exc_info:
            client.delete(key, if_match=short_version)
        assert exc_info.value.version == version
        newer = client.put(key, 3, if_match=version).version
        assert not isinstance(client.batch([Delete(key, if_match=newer)])[0], Exception)
        copy = f"{key}/copy"
        assert client.admin.restore([EntryToRestore(copy, b"2", "text/plain", version)]) == [
            RestoreOutcome(copy, version, "restored")
        ]
        for invalid_version in (version[:-1], short_version + "\n", "0" * 48):
            with pytest.raises(RequestError):
                client.admin.restore([EntryToRestore(copy, b"2", "text/plain", invalid_version)])


def test_a_large_batch_is_done_in_order(node: Endpoint, key: str) -> None:
    """A batch may need several requests and repeat a key; each operation has its own result. Prefixes work in pages."""
    with Client(node.url) as client:
        names = [f"{key}/{number:04}" for number in range(2500)]
        client.batch([Put(name, 1) for name in names], ack="stored")
        same_key: list[Operation] = [Put(names[0], 2), Get(names[0]), Delete(names[0]), Get(names[0])]
        _, new, _, missing, failed, invalid = client.batch(
            [*same_key, Put(names[1], 1, if_absent=True), Put("\x00", 1)], ack="stored"
        )
        assert parse_json(new) == 2
        assert missing is None
        assert isinstance(failed, ConditionFailedError)
        assert isinstance(invalid, InvalidKeyError)
        assert [item.key for item in client.keys(f"{key}/")] == names[1:]
        assert client.delete_prefix(f"{key}/", ack="stored").deleted == 2499


def test_a_session_reads_its_own_writes(queue_node: PoisonNode, key: str) -> None:
    """The next read of a session sees a write that was only accepted, alone or in a batch, from cache or store."""
    with Client(queue_node.url) as client:
        session = client.session()
        for number in range(12):
            if number % 2:
                session.put(key, number, ack="accepted")
            else:
                session.batch([Put(key, number)], ack="accepted")
            assert parse_json(session.get(key, from_store=number % 3 == 0)) == number
            assert parse_json(session.batch([Get(key)])[0]) == number
        session.delete(key, ack="accepted")
        assert session.get(key) is None


async def test_concurrent_increments_are_all_counted(node: Endpoint, key: str) -> None:
    """Tasks that share an asynchronous client can count together with conditional writes."""
    async with AsyncClient(node.url) as client:
        await client.put(key, 0, ack="stored")

        async def increment() -> None:
            session = client.session()
            for _ in range(3):
                while True:
                    value = await session.get(key)
                    assert value is not None
                    try:
                        await session.put(key, value.json() + 1, if_match=value.version)
                        break
                    except ConditionFailedError:
                        pass

        async with asyncio.TaskGroup() as group:
            for _ in range(5):
                group.create_task(increment())
        assert parse_json(await client.get(key, from_store=True)) == 15


async def test_both_clients_list_ranges(node: Endpoint, key: str) -> None:
    """The range and the direction apply to every page."""
    options: dict[str, Any] = {"start": f"{key}b", "end": f"{key}d", "reverse": True, "page_size": 1}
    with Client(node.url) as client:
        client.batch([Put(key + name, 1) for name in "abcd"], ack="stored")
        assert [item.key for item in client.keys(key, **options)] == [f"{key}c", f"{key}b"]
    async with AsyncClient(node.url) as async_client:
        assert [item.key async for item in async_client.keys(key, **options)] == [f"{key}c", f"{key}b"]
