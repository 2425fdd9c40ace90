"""A process does not serve if it lacks what its store remembers: tokens, a queue, or the dependency of a plugin."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from pathlib import Path
from typing import Any

import httpx
import pytest

from kvcore.config import resolve
from kvcore.errors import SettingsError
from kvcore.http.app import build_app
from kvcore.model import DEPENDENCY_ROWS, RESERVED_PREFIX
from kvcore.node.cluster.report import Report
from kvcore.node.instance import Node
from kvcore.node.runtime import open_node, open_worker
from kvcore.plugin import Capability, Dependency, DependencyState, hookimpl
from tests.support.fake_plugins import FakePlugin, FakeStore, fake_plugins
from tests.support.tokens import bearer, new_token, write_token_file
from tests.unit.node.test_cluster import Server as ReportKeeper

OPERATOR = new_token()
QUEUE = {"queue.backend": "fake", "worker.in_node": "true"}
NO_CACHE = {"cache.backend": ""}
"""`configure` leaves an empty setting out, and the default for a shared store is no cache."""


class AuditPlugin(FakePlugin):
    """A plugin with a dependency of its own."""

    def __init__(self, state: DependencyState) -> None:
        super().__init__()
        self.state = state

    @hookimpl
    def kvcore_dependencies(self) -> list[Dependency]:
        return [Dependency(name="audit", get_state=lambda: self.state, refusal="set audit.file, or audit.off")]


@pytest.fixture(autouse=True)
def store(monkeypatch: pytest.MonkeyPatch) -> FakeStore:
    """Return the store that all processes of a test share."""
    store = FakeStore()
    monkeypatch.setattr(FakeStore, "__init__", lambda self: setattr(self, "__dict__", vars(store)))
    return store


@pytest.fixture
def tokens(tmp_path: Path) -> dict[str, str]:
    """Return the settings of a node with a token file."""
    return {"auth.file": str(write_token_file(tmp_path, operator=OPERATOR))}


def configure(settings: dict[str, str], plugin: object = None) -> tuple[Any, Any]:
    """Return the arguments of `open_node` and `open_worker`."""
    plugins = fake_plugins(plugin)
    flags = {"store.backend": "fake", "cache.backend": "fake"} | settings
    flags = {name: value for name, value in flags.items() if value}
    return resolve(plugins, environment={}, flags=flags), plugins


@asynccontextmanager
async def serve(settings: dict[str, str], plugin: object = None) -> AsyncIterator[tuple[Node, httpx.AsyncClient]]:
    """Start a node as its server does, and yield it with a client that has the operator's token."""
    resolved, plugins = configure(settings, plugin)
    async with open_node(resolved, plugins) as node:
        await node.health()
        node.become_ready()
        transport = httpx.ASGITransport(build_app(node, plugins))
        async with httpx.AsyncClient(
            transport=transport, base_url="http://localhost", headers=bearer(OPERATOR)
        ) as http:
            yield node, http


async def start(settings: dict[str, str], plugin: object = None) -> str:
    """Start a node, and stop it. Return why it has refused to start, or an empty string if it has served a write."""
    try:
        async with serve(settings, plugin) as (_, http):
            (await http.put("/kv/a?ack=stored", content=b"1")).raise_for_status()
    except SettingsError as error:
        return str(error)
    return ""


@pytest.mark.parametrize("can_list", [True, False])
async def test_a_store_remembers_a_token_file(
    tokens: dict[str, str], monkeypatch: pytest.MonkeyPatch, can_list: bool
) -> None:
    """The refusal names both ways out, and a node that gives the tokens up makes the store forget them."""
    if not can_list:
        monkeypatch.setattr(FakeStore, "capabilities", FakeStore.capabilities - {Capability.LISTING})
    assert await start({}) == ""
    assert await start(tokens) == ""

    refusal = await start({})
    assert "auth.file" in refusal
    assert 'auth.mode = "none"' in refusal
    assert "forgets that it had tokens" in refusal

    assert await start(tokens) == ""
    assert await start({"auth.mode": "none"}) == ""
    assert await start({}) == ""


@pytest.mark.parametrize("is_revoked", [False, True])
async def test_stored_tokens_count_without_a_record(tokens: dict[str, str], store: FakeStore, is_revoked: bool) -> None:
    """An earlier release has written no record."""
    async with serve(tokens) as (_, http):
        (await http.post("/admin/tokens", json={"name": "shop", "scopes": ["read"]})).raise_for_status()
        if is_revoked:
            (await http.delete("/admin/tokens?name=shop")).raise_for_status()
    del store.entries[DEPENDENCY_ROWS + "tokens"]

    assert ("auth.file" in await start({})) is not is_revoked
    assert await start({"auth.mode": "none"}) == ""


@pytest.mark.parametrize("removal", [{"queue": "none"}, {"queue.backend": "none"}])
async def test_a_store_remembers_a_durable_queue(removal: dict[str, str]) -> None:
    """The default of a profile does not give the queue up, and a queue in memory does not replace it."""
    volatile = QUEUE | {"queue.backend": "volatile"}
    assert await start(volatile) == ""
    assert await start({}) == ""
    assert await start(QUEUE) == ""

    for settings in ({}, {"profile": "embedded"}, volatile):
        assert "KVCORE_QUEUE=none" in await start(settings)

    assert await start(removal) == ""
    assert await start({}) == ""


@pytest.mark.parametrize("removal", [QUEUE | {"cache.backend": "none"}, NO_CACHE | {"queue": "none"}])
async def test_a_store_remembers_the_cache_beside_a_queue(removal: dict[str, str]) -> None:
    """A process without that cache would not see the writes that the others have accepted."""
    assert await start({}) == ""
    assert await start(QUEUE | NO_CACHE) == ""
    assert await start(QUEUE) == ""

    assert "KVCORE_CACHE=none" in await start(QUEUE | NO_CACHE)
    with pytest.raises(SettingsError, match="KVCORE_CACHE=none"):
        async with open_worker(*configure(QUEUE | NO_CACHE)):
            pass
    assert "KVCORE_CACHE" not in await start({})

    assert await start(removal) == ""
    assert await start(QUEUE | NO_CACHE) == ""


async def test_a_refusal_names_all_that_is_missing(tokens: dict[str, str]) -> None:
    """Giving one dependency up does not give up another."""
    await start(tokens | QUEUE)
    refusal = await start({})
    assert "auth.file" in refusal
    assert "--queue" in refusal
    assert "auth.file" in await start({"queue": "none"})
    assert "--queue" in await start(tokens)


async def test_a_running_node_keeps_what_another_gives_up(tokens: dict[str, str]) -> None:
    """One open node beside guarded nodes does not disarm the store."""
    async with serve(tokens), serve({"auth.mode": "none"}):
        await asyncio.sleep(5)
        assert "auth.file" in await start({})


@pytest.fixture
def reports(monkeypatch: pytest.MonkeyPatch) -> ReportKeeper:
    """Give the store the capability REPORTS."""
    keeper = ReportKeeper()
    monkeypatch.setattr(FakeStore, "capabilities", FakeStore.capabilities | {Capability.REPORTS})
    for name in ("save_report", "reports", "purge_reports"):
        monkeypatch.setattr(FakeStore, name, getattr(keeper, name), raising=False)
    return keeper


@pytest.mark.parametrize("last_user", ["stops", "crashes"])
async def test_a_store_forgets_what_was_given_up_after_its_last_user(
    store: FakeStore, reports: ReportKeeper, last_user: str
) -> None:
    """The new node starts before the old one stops. Until then, the store remembers the queue at every moment."""
    async with AsyncExitStack() as old:
        node, _ = await old.enter_async_context(serve(QUEUE))
        if last_user == "crashes":
            node.reporter._build_report = partial(report_as_running, node.reporter._build_report)

        async with serve({"queue": "none"}):
            await asyncio.sleep(3)
            row = store.entries[DEPENDENCY_ROWS + "queue"]
            await asyncio.sleep(60)
            assert store.entries[DEPENDENCY_ROWS + "queue"] == row
            assert row.value is not None

            await old.aclose()
            await asyncio.sleep(12 if last_user == "crashes" else 2)

    assert await start({}) == ""


async def test_a_restart_beside_an_open_node_does_not_disarm_the_store(
    tokens: dict[str, str], reports: ReportKeeper
) -> None:
    """That node has given the tokens up before the guarded node began to use them."""
    async with serve({"auth.mode": "none"}):
        await asyncio.sleep(20)
        async with serve(tokens):
            await asyncio.sleep(20)
        await asyncio.sleep(5)
        assert "auth.file" in await start({})


def report_as_running(build: Callable[..., Report], _: str, *arguments: Any, **options: Any) -> Report:
    """Return a report that never says "stopped"."""
    return build("healthy", *arguments, **options)


async def test_a_running_node_is_not_stopped(tokens: dict[str, str]) -> None:
    """An operator adds tokens and a queue to one node after the other."""
    async with serve({}) as (_, http), serve(tokens | QUEUE):
        await asyncio.sleep(5)
        assert (await http.put("/kv/a", content=b"1")).status_code == 200


@pytest.mark.parametrize("evidence", ["record", "stored tokens"])
async def test_an_open_node_reports_that_its_store_has_got_tokens(
    tokens: dict[str, str], store: FakeStore, reports: ReportKeeper, evidence: str
) -> None:
    """The status of the other node says so too. A node that has given the tokens up has no problem."""
    async with serve({}) as (node, _):
        assert (await node.health()).status == "healthy"

        async with serve(tokens) as (_, http):
            if evidence == "stored tokens":
                (await http.post("/admin/tokens", json={"name": "shop", "scopes": ["read"]})).raise_for_status()
            await asyncio.sleep(20)
            assert "asks for no token" in (await http.get("/admin/cluster")).text
        if evidence == "stored tokens":
            del store.entries[DEPENDENCY_ROWS + "tokens"]

        health = await node.health()
        assert health.status == "degraded"
        assert "auth.file" in health.problems[0]

        async with serve({"auth.mode": "none"}) as (other, _):
            assert (await other.health()).status == "healthy"
        assert ((await node.health()).status == "healthy") is (evidence == "record")


async def test_a_worker_needs_no_tokens(tokens: dict[str, str]) -> None:
    """Nor does its `auth.mode` give up the tokens of the nodes."""
    await start(tokens | QUEUE)
    for settings in (QUEUE, QUEUE | {"auth.mode": "none"}):
        async with open_worker(*configure(settings)) as worker:
            assert (await worker.health()).status == "healthy"
    assert "auth.file" in await start(QUEUE)


async def test_a_node_that_starts_during_an_outage_serves_nothing_later(
    tokens: dict[str, str], store: FakeStore
) -> None:
    """No request slips through when the store comes back. The node serves once the tokens are given up."""
    await start(tokens)
    store.faults.always = "before"
    async with serve({}) as (node, http):
        store.faults.heal()
        assert (await http.put("/kv/a", content=b"2")).status_code == 503

        await asyncio.sleep(5)
        for path in ("/kv/a", "/keys", "/admin/config", "/health/ready", "/health"):
            response = await http.get(path)
            assert response.status_code == 503, path
            assert "auth.file" in response.text
        assert store.entries["a"].value == b"1"

        await start({"auth.mode": "none"})
        await asyncio.sleep(5)
        assert node.phase == "ready"
        assert (await http.get("/kv/a")).content == b"1"


async def test_a_node_that_starts_during_an_outage_records_later(tokens: dict[str, str], store: FakeStore) -> None:
    """Until the store is back, requests get its error."""
    store.faults.always = "before"
    async with serve(tokens) as (_, http):
        assert "the server is down" in (await http.get("/kv/a")).text
        store.faults.heal()
        await asyncio.sleep(5)
        assert (await http.get("/kv/a")).status_code == 404
    assert "auth.file" in await start({})


async def test_a_refused_node_takes_no_writes_from_the_queue(tokens: dict[str, str], store: FakeStore) -> None:
    """It would keep them from the workers that can store them."""
    await start(tokens | QUEUE)
    store.faults.always = "before"
    plugin = FakePlugin()
    async with serve(QUEUE, plugin):
        store.faults.heal()
        await asyncio.sleep(5)
        assert not plugin.opened["FakeQueue"].faults.calls.keys() - {"ping"}


async def test_a_process_that_never_becomes_ready_records_nothing() -> None:
    """Its settings may name the database of another service."""
    async with open_node(*configure(QUEUE)):
        await asyncio.sleep(5)
    assert await start({}) == ""


async def test_a_plugin_has_its_own_dependency() -> None:
    """The store also notices that the plugin was uninstalled, and follows a state that changes."""
    assert await start({}, AuditPlugin("missing")) == ""
    assert await start({}, AuditPlugin("used")) == ""
    assert await start({}, AuditPlugin("missing")) == "set audit.file, or audit.off"
    assert "depends on 'audit', but no installed plugin" in await start({})

    plugin = AuditPlugin("used")
    async with serve({}, plugin):
        plugin.state = "given-up"
    assert await start({}) == ""


async def test_clients_never_see_the_record(tokens: dict[str, str], store: FakeStore) -> None:
    """It is in no listing and no change, and a deletion of all keys leaves it."""
    async with serve(tokens | QUEUE) as (_, http):
        assert any(key.startswith(DEPENDENCY_ROWS) for key in store.entries)
        for path in ("/keys", "/keys?reverse=true", "/changes?after=beginning&wait=0", "/admin/tokens"):
            assert RESERVED_PREFIX not in (await http.get(path)).raise_for_status().text
        (await http.delete("/keys?prefix=")).raise_for_status()
    assert "auth.file" in await start(QUEUE)
