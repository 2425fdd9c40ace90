"""Every call of the client that writes follows the same rules for outcomes and for the near cache."""

import asyncio
from collections.abc import Callable, Iterator
from typing import Any

import httpx
import pytest

from deploy.servers.nodes import NodeProcess, running_node
from deploy.servers.process import wait_until
from kvcore.client import AsyncClient, Client, Delete, EntryToRestore, Get, Increment, Put, Retries
from kvcore.errors import KvcoreError, UnavailableError, unwrap
from tests.support.fake_node import data_response, failed_result, problem
from tests.support.intercepting_proxy import Forward, hide_changes, intercepting_proxy

QUICK = Retries(initial_delay_s=0.001, max_delay_s=0.001)
Write = Callable[[Any, str, str], Any]
"""Gets a client, a key whose value is 1, and the version in which that key had the value 2."""


def restore(client: Client, key: str, _: str) -> object:
    """Import the value 2 with a version that is newer than the key's."""
    newer = f"{int(client.history(key).versions[0].version, 16) + 1:024x}"
    return unwrap(client.admin.restore([EntryToRestore(key, b"2", "application/json", newer)])[0])


WRITES: dict[str, tuple[Write, object]] = {
    "put": (lambda client, key, _: client.put(key, 2), 2),
    "put if": (lambda client, key, _: client.put(key, 2, if_match="*"), 2),
    "delete": (lambda client, key, _: client.delete(key), None),
    "increment": (lambda client, key, _: client.increment(key), 2),
    "merge": (lambda client, key, _: client.merge(key, {"a": 2}), {"a": 2}),
    "put_many": (lambda client, key, _: client.put_many({key: 2, f"elsewhere/{key}": 0}), 2),
    "delete_many": (lambda client, key, _: client.delete_many([key]), None),
    "batch": (lambda client, key, _: unwrap(client.batch(map(Increment, [key]))[0]), 2),
    "transaction": (lambda client, key, _: client.transaction([Delete(key), Put(key, 2)]), 2),
    "delete_prefix": (lambda client, key, _: client.delete_prefix(key), None),
    "revert": (lambda client, key, version: client.revert(key, version), 2),
    "restore": (restore, 2),
    "session": (lambda client, key, _: client.session().put(key, 2), 2),
}


@pytest.fixture(scope="module")
def history_node() -> Iterator[NodeProcess]:
    """Provide a node without a queue, which keeps the history of the keys in config/."""
    settings = {"profile": "memory", "queue.backend": "none", "worker.in_node": "false"}
    with running_node(settings | {"history.prefixes": '["config/"]'}) as node:
        yield node


@pytest.fixture
def config_key(history_node: NodeProcess, key: str, request: pytest.FixtureRequest) -> tuple[str, str]:
    """Provide a key whose value is 1, or an object for a merge, and the version in which it had the value 2."""
    with Client(history_node.url) as client:
        version = client.put(key := f"config/{key}", 2).version
        client.put(key, {} if request.node.name.endswith("[merge]") else 1)
    return key, version


def read(client: Client, key: str) -> Any:
    """Return the JSON of a key, or None."""
    value = client.get(key)
    return value and value.json()


def wait_for_hit(client: Client, key: str) -> None:
    """Wait until a key is served from memory."""
    hits = client.near_cache_stats().hits

    def is_hit() -> bool:
        client.get(key)
        return client.near_cache_stats().hits > hits

    wait_until(is_hit, timeout_s=20, what="a hit")


@pytest.mark.parametrize("name", WRITES)
def test_a_refused_retry_does_not_hide_a_write(
    history_node: NodeProcess, config_key: tuple[str, str], name: str
) -> None:
    """The node applies the write, its response is lost, and the token loses the key. The near cache drops the key."""
    (key, version), (write, expected), writes = config_key, WRITES[name], []

    def lose_and_refuse(request: httpx.Request, forward: Forward) -> httpx.Response | None:
        if request.method == "GET":
            return hide_changes(request, forward)
        writes.append(request)
        if len(writes) == 1:
            forward()
            return None
        if request.url.path in ("/batch", "/admin/restore") and name != "transaction":  # refuses each operation
            return data_response([failed_result(key, 403, "forbidden")] * request.content.count(b'"key"'))
        return problem(403, "forbidden")

    with (
        intercepting_proxy(history_node.url, lose_and_refuse) as url,
        Client(url, retries=QUICK, cache_prefixes=["config/"]) as client,
    ):
        wait_for_hit(client, key)
        with pytest.raises(UnavailableError) as raised:
            write(client, key, version)
        assert raised.value.outcome == "unknown"
        assert len(writes) == 2
        assert read(client, key) == expected


@pytest.mark.parametrize("name", WRITES)
def test_the_near_cache_sees_a_write_at_once(history_node: NodeProcess, config_key: tuple[str, str], name: str) -> None:
    """It does not wait for the change feed."""
    (key, version), (write, expected) = config_key, WRITES[name]
    with intercepting_proxy(history_node.url, hide_changes) as url, Client(url, cache_prefixes=["config/"]) as client:
        wait_for_hit(client, key)
        write(client, key, version)
        assert read(client, key) == expected


def test_the_near_cache_sees_an_undo_a_lock_and_the_start_of_a_batch(
    history_node: NodeProcess, config_key: tuple[str, str]
) -> None:
    """The read in the batch is repeated alone, because of the white space around its value."""
    key, _ = config_key
    with intercepting_proxy(history_node.url, hide_changes) as url, Client(url, cache_prefixes=["config/"]) as client:
        deletion_id = client.delete_prefix(key).deletion_id
        wait_for_hit(client, key)
        client.undo(deletion_id or "")
        assert read(client, key) == 1
        _, value = client.batch([Put(key, b" 2", "application/json"), Get(key)])
        assert getattr(value, "data", None) == b" 2"
        wait_for_hit(client, name := f"{key}/lock")
        with client.lock(name) as lock:
            assert read(client, name) == lock.holder
        assert read(client, name) is None


@pytest.mark.parametrize("name", ["put", "put_many", "transaction", "delete_prefix"])
async def test_the_near_cache_drops_the_key_of_a_cancelled_write(
    history_node: NodeProcess, config_key: tuple[str, str], name: str
) -> None:
    """The node has applied the write, and the call is cancelled before the response."""
    (key, version), (write, expected), loop = config_key, WRITES[name], asyncio.get_running_loop()

    def cancel(request: httpx.Request, forward: Forward) -> httpx.Response:
        response = hide_changes(request, forward)
        if request.method != "GET":
            loop.call_soon_threadsafe(task.cancel)
        return response

    with intercepting_proxy(history_node.url, cancel) as url:
        async with AsyncClient(url, cache_prefixes=["config/"]) as client:
            while not client.near_cache_stats().hits:
                await client.get(key)
            await asyncio.wait([task := asyncio.create_task(write(client, key, version))])
            value = await client.get(key)
    assert task.cancelled()
    assert (value and value.json()) == expected


def test_a_damaged_response_to_a_write_has_an_unknown_outcome(history_node: NodeProcess, key: str) -> None:
    """A read changes nothing, whatever its response."""
    outcomes = []
    with (
        intercepting_proxy(history_node.url, lambda *_: httpx.Response(200, text="?")) as url,
        Client(url) as client,
    ):
        for call in (lambda: client.put(key, 1), lambda: client.put_many({key: 1}), lambda: client.get(key)):
            with pytest.raises(KvcoreError) as raised:
                call()
            outcomes.append(raised.value.outcome)
    assert outcomes == ["unknown", "unknown", "not-applied"]


def test_a_refusal_of_one_of_many_keys_does_not_speak_for_the_others(history_node: NodeProcess, key: str) -> None:
    """The other key was written."""
    with Client(history_node.url) as client:
        with pytest.raises(KvcoreError) as raised:
            client.put_many({key: 1, "\0": 1})
        assert raised.value.outcome == "unknown"
        assert read(client, key) == 1
