"""`kvcore_lifespan`: what a plugin gets, and what happens if it hangs or crashes."""

import asyncio
import itertools
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext
from types import SimpleNamespace
from typing import Any

import pytest
from prometheus_client import Gauge, generate_latest

from kvcore.config import resolve_mapping
from kvcore.errors import PluginError
from kvcore.node.changes.feed import Feed
from kvcore.node.clock import HybridClock
from kvcore.node.instance import Node
from kvcore.node.lifespans.follower import Follower
from kvcore.node.runtime import open_node, open_worker, run_plugins
from kvcore.plugin import (
    BackendFactory,
    Entry,
    Get,
    Patch,
    PluginContext,
    SettingsError,
    UnreadableEntry,
    Write,
    hookimpl,
)
from kvcore.registry import load_plugins
from tests.support.fake_plugins import FakePlugin, FakeSettings
from tests.support.fakes import ChangeLogStore, loop_ms

Action = Callable[[], Awaitable[Any]]


@asynccontextmanager
async def open_process(
    lifespan: Callable[..., AsyncIterator[None]], store: ChangeLogStore | None = None, role: str = "node"
) -> AsyncIterator[Any]:
    """Yield a node or worker with the plugin "sample". Several can share a store."""
    backend = store or ChangeLogStore()
    factory = BackendFactory[Any](
        name="log", backend=ChangeLogStore, settings=FakeSettings, open=lambda _: nullcontext(backend)
    )
    sample = SimpleNamespace(
        kvcore_lifespan=hookimpl(asynccontextmanager(lifespan)), kvcore_stores=hookimpl(lambda: [factory])
    )
    plugins = load_plugins((), extra=[("fake", FakePlugin()), ("sample", sample)])
    resolved = resolve_mapping(plugins, {"cache": "none", "queue": {"backend": "fake"}, "store": "log"})
    clock = HybridClock(max_ahead_ms=60_000, now_ms=loop_ms)
    opening = open_worker(resolved, plugins) if role == "worker" else open_node(resolved, plugins, clock=clock)
    async with opening as process, run_plugins(process, plugins):
        yield process


async def test_only_the_plugin_of_the_store_gets_the_store() -> None:
    """A write through the store would bypass the cache and the checks."""
    sample = SimpleNamespace(kvcore_lifespan=hookimpl(lambda context: None))
    plugins = load_plugins(extra=[("sample", sample)])
    async with open_node(resolve_mapping(plugins, {"profile": "memory"}), plugins) as node, run_plugins(node, plugins):
        stores = {lifespan.plugin: lifespan.context.store for lifespan in node.lifespans}
    assert stores["sample"] is None


@pytest.mark.parametrize("role", ["node", "worker"])
async def test_a_plugin_gets_the_service_metrics_and_health(role: str) -> None:
    """Its tasks end before its own cleanup, which can still write."""
    events: list[object] = []

    async def job() -> None:
        try:
            await hang()
        finally:
            events.append("cancelled")

    async def lifespan(context: PluginContext) -> AsyncIterator[None]:
        Gauge("sample_level", "A level.", registry=context.metrics).set(7)
        context.problem = f"the {context.role} is bored"
        context.start_task(job)
        await context.service.write([Write("a", b"1")], ack="stored")
        yield
        (entry,) = await context.service.transact([Patch("a", 1)])
        events.append(entry and entry.value)

    async with open_process(lifespan, role=role) as process:
        health = await process.health()
        assert (health.status, health.detail) == ("degraded", f"the plugin 'sample': the {role} is bored")
        assert b"sample_level 7.0" in generate_latest(process.metrics.registry)
    assert events == ["cancelled", b"2"]


async def hang() -> None:
    """Wait until cancelled."""
    await asyncio.Event().wait()


async def crash() -> None:
    """Raise what would end the event loop."""
    sys.exit(1)


async def cancel() -> None:
    """Raise a cancellation that nobody has asked for."""
    raise asyncio.CancelledError


@pytest.mark.parametrize(
    ("when", "fault"), [("start", hang), *itertools.product(["task", "stop"], [hang, crash, cancel])]
)
async def test_a_faulty_plugin_is_named_and_blocks_nothing(
    when: str, fault: Action, caplog: pytest.LogCaptureFixture
) -> None:
    """The node serves, stops within seconds, and leaves no task that `asyncio.run` would wait for."""

    async def lifespan(context: PluginContext) -> AsyncIterator[None]:
        if when == "start":
            await fault()
        if when == "task":
            context.start_task(fault)
        yield
        if when == "stop":
            await fault()

    now = asyncio.get_running_loop().time
    started_at = now()
    async with open_process(lifespan) as node:
        await node.service.transact([Write("a", b"1")])
        is_visible = when == "start" or (when == "task" and fault in (crash, cancel))
        assert ("the plugin 'sample'" in (await node.health()).detail) == is_visible
    assert now() - started_at < 10
    if tasks := [task for task in asyncio.all_tasks() if task.get_name() == "plugin sample"]:
        assert not (await asyncio.wait(tasks, timeout=1))[1]
    assert ("the plugin 'sample'" in caplog.text) == ((when, fault) != ("task", hang))


async def test_a_hook_without_a_context_manager_is_looked_after_too() -> None:
    """Its problem is shown, and its task ends with the node."""

    def start(context: PluginContext) -> None:
        context.problem = "it is bored"
        context.start_task(hang)

    plugins = load_plugins(extra=[("sample", SimpleNamespace(kvcore_lifespan=hookimpl(start)))])
    async with open_node(resolve_mapping(plugins, {"profile": "memory"}), plugins) as node, run_plugins(node, plugins):
        detail = (await node.health()).detail
    assert "it is bored" in detail
    assert "plugin sample" not in [task.get_name() for task in asyncio.all_tasks()]


@pytest.mark.parametrize("role", ["node", "worker"])
@pytest.mark.parametrize("fault", [crash, cancel])
async def test_a_lifespan_that_fails_to_start_stops_the_start(role: str, fault: Action) -> None:
    """The error names the plugin, and the tasks that it has started end."""

    async def lifespan(context: PluginContext) -> AsyncIterator[None]:
        context.start_task(hang)
        await fault()
        yield

    with pytest.raises(PluginError, match="'sample' failed in kvcore_lifespan"):
        async with open_process(lifespan, role=role):
            pass
    assert "plugin sample" not in [task.get_name() for task in asyncio.all_tasks()]


async def test_wrong_settings_stop_the_start() -> None:
    """The error names the plugin."""

    async def lifespan(context: PluginContext) -> AsyncIterator[None]:
        if context.role == "node":
            raise SettingsError("wrong")
        yield

    with pytest.raises(SettingsError, match="'sample': wrong"):
        async with open_process(lifespan):
            pass


async def test_a_metric_that_crashes_does_not_hide_the_others() -> None:
    """The health names the plugin."""

    async def lifespan(context: PluginContext) -> AsyncIterator[None]:
        Gauge("sample_level", "A level.", registry=context.metrics).set_function(lambda: 1 / 0)
        yield

    async with open_process(lifespan) as node:
        assert b"kvcore_ready" in generate_latest(node.metrics.registry)
        assert "'sample': its metrics failed" in (await node.health()).detail


# --- following the feed -----------------------------------------------------------------------------------------------


class Recorder:
    """A plugin that follows all keys, in any number of processes with one store."""

    def __init__(self) -> None:
        self.store = ChangeLogStore()
        self.keys: list[str] = []
        self.faults: list[Action] = []

    def open(self) -> AbstractAsyncContextManager[Node]:
        """Return another node."""

        async def lifespan(context: PluginContext) -> AsyncIterator[None]:
            await context.follow("", self._handle)
            yield

        return open_process(lifespan, self.store)

    async def wait_for(self, key: str, timeout_s: float = 30) -> None:
        """Wait until a change of a key has been handled."""
        async with asyncio.timeout(timeout_s):
            while key not in self.keys:
                await asyncio.sleep(0.1)  # in virtual time

    async def _handle(self, changes: Mapping[str, Entry]) -> None:
        if self.faults:
            await self.faults.pop()()
        self.keys += changes


async def test_each_change_is_handled_once_across_processes_restarts_and_failures() -> None:
    """A handler may be slower than the takeover. The saved cursors do not appear as changes."""
    recorder = Recorder()
    async with recorder.open() as first, recorder.open() as second:
        recorder.faults = [lambda: asyncio.sleep(12), crash]
        await first.service.transact([Write("a", b"1")])
        await recorder.wait_for("a")
        await second.service.transact([Write("b", b"1")])
        await recorder.wait_for("b")

    async def no_follower() -> AsyncIterator[None]:
        yield

    async with open_process(no_follower, recorder.store) as node:
        await node.service.transact([Write("while stopped", b"1")])
    async with recorder.open():
        await recorder.wait_for("while stopped", timeout_s=2)
    assert recorder.keys == ["a", "b", "while stopped"]


async def test_a_handler_that_keeps_missing_keys_is_named_and_loses_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    """It cannot start again with a listing, so it goes on, and gets the keys when the writes pause."""
    monkeypatch.setitem(Feed.read.__kwdefaults__, "limit", 2)
    recorder = Recorder()
    async with recorder.open() as node:

        async def rewrite() -> None:
            await node.service.transact([Write(f"hot/{name}", b"1") for name in "abcdefgh"])
            await asyncio.sleep(1)  # in virtual time

        recorder.faults = [rewrite] * 80
        await node.service.transact([Write("first", b"1")])
        await asyncio.sleep(75)  # in virtual time
        assert "'sample': this watcher has missed the same keys" in (await node.health()).detail
        await recorder.wait_for("hot/h")
        await asyncio.sleep(5)  # in virtual time
        assert "sample" not in ((await node.health()).detail or "")


async def test_a_handler_gets_no_more_changes_than_fit_into_a_transaction() -> None:
    """A page has more."""
    recorder = Recorder()
    counts: list[int] = []

    async def count() -> None:
        counts.append(len(recorder.keys))

    recorder.faults = [count, count, lambda: asyncio.sleep(2)]
    async with recorder.open() as node:
        await node.service.transact([Write("first", b"1")])
        await asyncio.sleep(1)  # in virtual time; the handler is now busy
        for part in "ab":
            await node.service.transact([Write(f"{part}{number:03}", b"1") for number in range(600)])
        await recorder.wait_for("b599")
    assert counts == [1, 1001]


async def test_a_damaged_value_holds_up_no_other_change(caplog: pytest.LogCaptureFixture) -> None:
    """The follower skips it, and says so."""
    recorder = Recorder()
    recorder.faults = [lambda: asyncio.sleep(5)]
    async with recorder.open() as node:
        await node.service.transact([Write("a", b"1")])
        await asyncio.sleep(2)  # in virtual time; the handler is now busy
        await node.service.transact([Write("b", b"1"), Write("c", b"1")])
        entries = recorder.store.entries
        entries["b"] = UnreadableEntry(entries["b"].version, b"", "@damaged:0 text/plain", is_damaged=True)
        await recorder.wait_for("c")
    assert recorder.keys == ["a", "c"]
    assert "the value is damaged" in caplog.text


async def test_another_process_takes_over_after_a_crash(monkeypatch: pytest.MonkeyPatch) -> None:
    """It gets the changes that the first was working on. A handler that hangs is named."""
    recorder = Recorder()
    recorder.faults = [hang]
    with monkeypatch.context() as patch:
        async with recorder.open() as node:
            await node.service.transact([Write("a", b"1")])
            await asyncio.sleep(61)  # in virtual time
            assert "'sample': its handler of changes has not returned" in (await node.health()).detail
            patch.setattr(Follower, "_save", lambda *_, **__: asyncio.sleep(0))  # it cannot give up its ownership
    async with recorder.open():
        await recorder.wait_for("a", timeout_s=12)


async def test_a_handler_is_cancelled_when_another_process_takes_over() -> None:
    """Otherwise two processes would handle changes at once."""
    recorder = Recorder()
    recorder.faults = [hang]
    async with recorder.open() as node:
        await node.service.transact([Write("a", b"1")])
        await asyncio.sleep(1)  # in virtual time
        (entry,) = await node.service.transact([Get(key := "kvcore/cursors/sample/")])
        assert entry is not None
        assert entry.value is not None
        await node.service.transact([Write(key, entry.value.replace(b'"owner":"', b'"owner":"another'))])
        await recorder.wait_for("a")


async def test_deleting_all_keys_loses_no_change() -> None:
    """That also deletes the cursor."""
    recorder = Recorder()
    async with recorder.open() as node:
        await node.service.transact([Write("a", b"1")])
        await recorder.wait_for("a")
        recorder.keys.clear()
        await node.service.delete_prefix("", limit=100, ack="stored")
        await recorder.wait_for("a")


async def test_an_expired_cursor_is_reported(caplog: pytest.LogCaptureFixture) -> None:
    """The plugin goes on with the next changes."""
    recorder = Recorder()
    async with recorder.open() as node:
        await node.service.transact([Write("kvcore/cursors/sample/", b'{"cursor":"00000000.1","owner":""}')])
        async with asyncio.timeout(30):
            while "changes were missed" not in caplog.text:
                await asyncio.sleep(0.1)  # in virtual time
        await node.service.transact([Write("a", b"1")])
        await recorder.wait_for("a")


@pytest.mark.parametrize("restarts", [False, True])
async def test_a_new_epoch_loses_no_change_that_the_log_still_has(restarts: bool) -> None:
    """A switchover or a `VACUUM FULL` of PostgreSQL expires the cursor, perhaps while all processes are stopped."""
    recorder = Recorder()
    async with recorder.open() as node, recorder.open():
        await node.service.transact([Write("handled", b"1")])
        await recorder.wait_for("handled")

        recorder.faults = [lambda: asyncio.sleep(5)]
        await node.service.transact([Write("slow", b"1")])
        await asyncio.sleep(1)  # in virtual time
        await node.service.transact([Write("unread", b"1")])
        if not restarts:
            recorder.store.epoch += 1
            await recorder.wait_for("unread")

    if restarts:
        recorder.store.epoch += 1
        async with recorder.open():
            await recorder.wait_for("unread")
    assert recorder.keys == ["handled", "slow", "unread"]


async def test_importing_the_cursor_of_another_store_loses_no_change() -> None:
    """An export of all keys has it. Its owner keeps the plugin waiting while the other keys arrive."""
    recorder = Recorder()
    async with recorder.open() as node:
        await node.service.transact([Write("a", b"1")])
        await recorder.wait_for("a")
        cursor = Write("kvcore/cursors/sample/", b'{"cursor":"00000000.1","owner":"other"}')
        await node.service.transact([cursor, Write("imported", b"1")])
        await recorder.wait_for("imported")
    assert recorder.keys == ["a", "imported"]


async def test_a_value_that_cannot_be_decoded_never_reaches_the_plugin() -> None:
    """The changes go on when it has been replaced."""
    recorder = Recorder()
    async with recorder.open() as node:
        await node.service.transact([Write("a", b"?", "@missing:1 application/json")])
        await asyncio.sleep(5)  # in virtual time
        assert recorder.keys == []
        assert "UnreadableValueError" in (await node.health()).detail
        await node.service.transact([Write("a", b"1")])
        await recorder.wait_for("a")
