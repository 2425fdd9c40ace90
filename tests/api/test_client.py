"""The Python client against real nodes. Its requests and retries are tested one by one in tests/unit/client."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from kvcore.client import AsyncClient, Client, Delete, Get, Operation, Put, Restore, Restored, Value
from kvcore.errors import ConditionFailedError, InvalidKeyError, RequestError
from tests.api.calls import Endpoint, is_nginx
from tests.picky_node import PickyNode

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


def json_of(value: object) -> Any:
    """Return the JSON document of a value that was found."""
    assert isinstance(value, Value)
    return value.json()


def test_odd_keys_reach_the_node_unchanged(node: Endpoint) -> None:
    """A key can be written, read, listed and deleted, even if it consists of dots or slashes."""
    with Client(node.url) as client:
        for key in ODD_KEYS:
            if is_nginx(node) and key == "../..":
                with pytest.raises(RequestError):  # NGINX refuses a path that leads out of its root
                    client.get(key)
                continue
            client.put(key, key, ack="stored")
            assert json_of(client.get(key)) == key
            assert key in [line.key for line in client.keys(key)]
            assert json_of(client.batch([Get(key)])[0]) == key
            client.delete(key, ack="stored")
            assert client.get(key) is None


def test_a_value_comes_back_with_what_is_known_of_it(node: Endpoint, key: str) -> None:
    """Bytes, version, media type and expiry are the same alone, in a listing, in a batch and in `head`."""
    with Client(node.url) as client:
        data = bytes(range(256))
        written = client.put(key, data, media_type="image/x-odd; a=b", ttl_s=1000, ack="stored")
        found = client.get(key)
        assert found is not None
        assert (found.data, found.version, found.media_type) == (data, written.version, "image/x-odd; a=b")
        [listed] = client.keys(key, values=True)
        assert listed.value == found == client.batch([Get(key)])[0]
        told = client.head(key)
        assert told is not None
        assert (told.version, told.size_bytes, told.expires_at) == (found.version, len(data), found.expires_at)
        assert client.get(key, if_none_match=found) is found


def test_the_version_of_a_conditional_write_works_everywhere(node: Endpoint, key: str) -> None:
    """It is longer than others, and is accepted as an ETag, as `min_version`, in a batch and for a restore."""
    with Client(node.url) as client:
        plain = client.put(key, 1).version
        version = client.put(key, 2, if_match=plain).version
        assert (len(version), version > plain) == (48, True)
        found = client.get(key, min_version=version)
        assert found is not None
        assert found.version == version
        assert client.get(key, if_none_match=found) is found
        assert client.get(key, if_none_match=plain) == found
        with pytest.raises(ConditionFailedError) as raised:
            client.delete(key, if_match=plain)
        assert raised.value.version == version
        newer = client.put(key, 3, if_match=version).version
        assert not isinstance(client.batch([Delete(key, if_match=newer)])[0], Exception)
        copy = f"{key}/copy"
        assert client.admin.restore([Restore(copy, b"2", "text/plain", version)]) == [
            Restored(copy, version, "restored")
        ]
        for wrong in (version[:-1], plain + "\n", "0" * 48):
            with pytest.raises(RequestError):
                client.admin.restore([Restore(copy, b"2", "text/plain", wrong)])


def test_a_large_batch_is_done_in_order(node: Endpoint, key: str) -> None:
    """A batch may need several requests and repeat a key; each operation has its own result. Prefixes work in pages."""
    with Client(node.url) as client:
        names = [f"{key}/{number:04}" for number in range(2500)]
        client.batch([Put(name, 1) for name in names], ack="stored")
        again: list[Operation] = [Put(names[0], 2), Get(names[0]), Delete(names[0]), Get(names[0])]
        _, new, _, missing, failed, invalid = client.batch(
            [*again, Put(names[1], 1, if_absent=True), Put("\x00", 1)], ack="stored"
        )
        assert (json_of(new), missing) == (2, None)
        assert isinstance(failed, ConditionFailedError)
        assert isinstance(invalid, InvalidKeyError)
        assert [line.key for line in client.keys(f"{key}/")] == names[1:]
        assert client.delete_prefix(f"{key}/", ack="stored") == 2499


def test_a_session_reads_its_own_writes(queued: PickyNode, key: str) -> None:
    """The next read of a session sees a write that was only accepted, alone or in a batch, from cache or store."""
    with Client(queued.url) as client:
        session = client.session()
        for number in range(12):
            if number % 2:
                session.put(key, number, ack="accepted")
            else:
                session.batch([Put(key, number)], ack="accepted")
            assert json_of(session.get(key, from_store=number % 3 == 0)) == number
            assert json_of(session.batch([Get(key)])[0]) == number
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
        assert json_of(await client.get(key, from_store=True)) == 15
