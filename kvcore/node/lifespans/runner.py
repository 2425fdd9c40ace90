"""Runs the lifespans of plugins. Each has its own task, so one that hangs or crashes affects nothing else."""

from __future__ import annotations

import asyncio
import logging
import types
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Generator, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from functools import partial
from typing import Any, Final, Literal, cast

from prometheus_client import CollectorRegistry, Metric
from prometheus_client.registry import Collector

from kvcore.config import ResolvedSettings
from kvcore.errors import KvcoreError, RequestError, SettingsError, UnavailableError, UnsupportedError
from kvcore.node.changes.feed import Feed
from kvcore.node.lifespans.follower import ChangeHandler, Follower
from kvcore.node.metrics.families import Metrics
from kvcore.node.service import KeyValueService
from kvcore.registry import PluginRegistry
from kvcore.system.backoff import exponential_delays

__all__ = ("Lifespan", "PluginContext", "run_lifespans")

logger = logging.getLogger(__name__)

_START_TIMEOUT_S: Final = 5.0
_STOP_TIMEOUT_S: Final = 3.0
_CANCEL_TIMEOUT_S: Final = 1.0
_MAX_RESTART_DELAY_S: Final = 10.0
_RECOVERY_S: Final = 10.0
"""A task has recovered when it has run for this long."""

_abandoned: Final[list[object]] = []
"""Coroutines that ignore cancellation. Freeing one would run it again, outside of any task."""


class PluginContext:
    """What a plugin gets in `kvcore_lifespan`.

    Attributes:
        role: Whether this process is a node or a worker.
        service: Reads, writes and transactions.
        caller: `plugin:<name>`. Pass it as the `caller` of your writes.
        metrics: A registry of prometheus-client. `/metrics` shows what you register in it.
        problem: Set it to say what is wrong, and `/health` is degraded. Set it to "" when all is well again.
    """

    def __init__(
        self, lifespan: Lifespan, role: Literal["node", "worker"], service: KeyValueService, feed: Feed | None
    ) -> None:
        self.role = role
        self.service = service
        self.caller = f"plugin:{lifespan.plugin}"
        self.metrics = CollectorRegistry(auto_describe=True)
        self.problem = ""
        self._lifespan = lifespan
        self._feed = feed

    def start_task(self, job: Callable[[], Awaitable[None]]) -> None:
        """Run an async function in the background, until it returns or the process stops.

        If it raises, kvcore logs that, shows it in `/health`, and calls it again after 1 to 10 seconds. It is cancelled
        before the code after the `yield` of the lifespan runs.
        """
        self._lifespan.start_task(job)

    async def follow(self, prefix: str, handle: ChangeHandler) -> None:
        """Call `await handle(changes)` in the background for the keys that begin with a prefix.

        `changes` maps each changed key to its current `Entry`, whose `value` is None after a deletion. Of all nodes and
        workers, one at a time calls it. Changes come again if it raises or its process crashes. The first call ever
        begins with the changes after it, and waits for the store. Later ones continue at the saved cursor.

        Raises:
            UnsupportedError: the store has no change feed.
            RequestError: the prefix is not valid or is followed already, or a plugin refuses the key of the cursor.
        """
        if self._feed is None:
            raise UnsupportedError("the store has no change feed: choose another backend")
        if any(follower.prefix == prefix for follower in self._lifespan.followers):  # they would share one cursor
            raise RequestError(f"the plugin already follows {prefix!r}: call both handlers from one function")
        plugin = self._lifespan.plugin
        follower = Follower(self.service, self._feed, handle, plugin=plugin, prefix=prefix, caller=self.caller)
        for delay_s in exponential_delays(0.1, 2.0):
            try:
                await follower.prepare()
                break
            except UnavailableError:
                await asyncio.sleep(delay_s)  # a process also starts while its store is down
        self._lifespan.followers.append(follower)
        self.start_task(follower.run)


class Lifespan(Collector):
    """The lifespan of one plugin, with its tasks, problems and metrics.

    Attributes:
        started: It is done when the plugin has started or failed. A `SettingsError` is its result.
    """

    def __init__(
        self,
        plugin: str,
        role: Literal["node", "worker"],
        *,
        service: KeyValueService,
        feed: Feed | None,
        metrics: Metrics,
    ) -> None:
        self.plugin = plugin
        self.context = PluginContext(self, role, service, feed)
        self.started: asyncio.Future[SettingsError | None] = asyncio.get_running_loop().create_future()
        self.followers: list[Follower] = []
        self._metrics = metrics
        self._main: asyncio.Task[None] | None = None
        self._tasks: set[asyncio.Task[None]] = set()
        self._failures: dict[object, str] = {}
        self._stopping = asyncio.Event()
        self._is_cancelled = False
        self._is_abandoned = False

    @property
    def problem(self) -> str:
        """What is wrong with the plugin, or an empty string."""
        state = "" if self.started.done() else "it has not started yet"
        problems = [state, *self._failures.values(), *(follower.problem for follower in self.followers)]
        text = "; ".join(map(str, filter(None, [*problems, self.context.problem])))
        return text and f"the plugin {self.plugin!r}: {text}"

    def collect(self) -> list[Metric]:
        """Return the metrics of the plugin. If one of them crashes, those of kvcore must still be served."""
        try:
            collected = list(self.context.metrics.collect())
        except Exception as error:  # noqa: BLE001 - a plugin can raise anything
            if "metrics" not in self._failures:
                self._report("metrics", "its metrics", error)
            return []
        self._failures.pop("metrics", None)
        return collected

    def start(self, managers: Sequence[AbstractAsyncContextManager[object]]) -> None:
        """Begin to enter the context managers of the plugin. Usually it has one."""
        self._metrics.registry.register(self)
        self._main = self._create_task(self._run(managers))

    def start_task(self, job: Callable[[], Awaitable[None]]) -> None:
        """See `PluginContext.start_task`."""
        if not callable(job):
            raise TypeError("start_task takes an async function: write start_task(job), not start_task(job())")
        task = self._create_task(self._supervise(job))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def stop(self) -> None:
        """Let the plugin stop. If it does not, cancel it, and then go on without it."""
        self._stopping.set()
        try:
            if self.started.done() and await self._wait(_STOP_TIMEOUT_S):
                return
            logger.error(
                "the plugin %r has not %s, so it is cancelled",
                self.plugin,
                "stopped" if self.started.done() else "started",
            )
            self._cancel()
            if not await self._wait(_CANCEL_TIMEOUT_S):
                logger.error("the plugin %r ignores its cancellation, so kvcore stops without it", self.plugin)
        finally:
            self._is_abandoned = True
            self._cancel()

    def _get_running(self) -> list[asyncio.Task[None]]:
        return [task for task in (self._main, *self._tasks) if task is not None and not task.done()]

    def _cancel(self) -> None:
        self._is_cancelled = True
        for task in self._get_running():
            task.cancel()

    async def _wait(self, timeout_s: float) -> bool:
        """Wait for all tasks. Return False after the timeout."""
        if running := self._get_running():
            await asyncio.wait(running, timeout=timeout_s)
        return not self._get_running()

    async def _run(self, managers: Sequence[AbstractAsyncContextManager[object]]) -> None:
        settings_error = None
        try:
            async with AsyncExitStack() as stack:
                for manager in managers:
                    await stack.enter_async_context(manager)
                self.started.set_result(None)
                try:
                    await self._stopping.wait()
                finally:
                    await self._stop_tasks()
        except BaseException as error:  # noqa: BLE001 - a plugin can raise anything, even SystemExit
            if self._is_abandoned:  # the interpreter exits, and closes this coroutine
                return
            if not (self._is_cancelled and isinstance(error, asyncio.CancelledError)):
                self._report("lifespan", "its lifespan", error)
            settings_error = error if isinstance(error, SettingsError) else None
        if not self.started.done():
            self.started.set_result(settings_error)
            await self._stop_tasks()

    async def _stop_tasks(self) -> None:
        for task in self._tasks:
            task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks)

    async def _supervise(self, job: Callable[[], Awaitable[None]]) -> None:
        loop, task = asyncio.get_running_loop(), cast("asyncio.Task[None]", asyncio.current_task())
        delay_s = 0.0
        while True:
            recovery = loop.call_later(_RECOVERY_S, self._failures.pop, task, None)
            try:
                await job()
            except BaseException as error:  # noqa: BLE001 - as above, or a stray CancelledError
                if task.cancelling() and isinstance(error, asyncio.CancelledError | GeneratorExit):
                    return
                delay_s = min(2 * delay_s, _MAX_RESTART_DELAY_S) if task in self._failures else 1.0
                self._report(task, "a task", error)
            else:
                self._failures.pop(task, None)
                return
            finally:
                recovery.cancel()
            if task.cancelling():
                return
            await asyncio.sleep(delay_s)  # a task that crashes at once must not take all CPU time

    def _report(self, key: object, subject: str, error: BaseException) -> None:
        # Anybody may read /health, so the message of the error goes only to the log.
        self._failures[key] = f"{subject} failed with {type(error).__name__}, see the log"
        traceback = None if isinstance(error, KvcoreError) else error
        logger.error("the plugin %r: %s failed: %r", self.plugin, subject, error, exc_info=traceback)
        if not isinstance(error, UnavailableError):
            self._metrics.task_crashes.labels(f"plugin {self.plugin}").inc()

    def _create_task(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        async def run() -> None:
            await self._drive(coroutine)

        task = asyncio.create_task(run(), name=f"plugin {self.plugin}")
        task.add_done_callback(lambda _: None if self._is_abandoned else coroutine.close())  # it may never have begun
        return task

    @types.coroutine
    def _drive(self, coroutine: Coroutine[Any, Any, None]) -> Generator[Any, Any, None]:
        """Await a coroutine, but end without it once the plugin is abandoned.

        asyncio cannot end a task that swallows its cancellation, and `asyncio.run` waits for every task.
        """
        resume: Callable[[], Any] = partial(coroutine.send, None)
        while True:
            try:
                awaited = resume()
            except StopIteration:
                return
            try:
                resume = partial(coroutine.send, (yield awaited))
            except BaseException as error:  # noqa: BLE001 - the coroutine gets it
                resume = partial(coroutine.throw, error)
            if self._is_abandoned:
                _abandoned.append(coroutine)
                return


@asynccontextmanager
async def run_lifespans(
    resolved: ResolvedSettings, plugins: PluginRegistry, build: Callable[[str], Lifespan]
) -> AsyncIterator[Sequence[Lifespan]]:
    """Start the lifespans together, yield them, and stop them. `build` takes the name of a plugin.

    Raises:
        SettingsError: a plugin cannot work with its settings.
    """
    by_plugin: dict[str, Lifespan] = {}

    def get_context(plugin: str) -> PluginContext:
        return (by_plugin.get(plugin) or by_plugin.setdefault(plugin, build(plugin))).context

    managers = plugins.collect("kvcore_lifespan", resolved, context=get_context)
    lifespans = list(by_plugin.values())  # a hook that returns nothing may still have started a task
    try:
        for lifespan in lifespans:
            lifespan.start([manager for plugin, manager in managers if plugin == lifespan.plugin])
        if lifespans:
            await asyncio.wait([lifespan.started for lifespan in lifespans], timeout=_START_TIMEOUT_S)
        for lifespan in lifespans:
            if not lifespan.started.done():
                logger.error("the plugin %r has not started yet, so kvcore goes on without it", lifespan.plugin)
            elif error := lifespan.started.result():
                raise SettingsError(f"the plugin {lifespan.plugin!r}: {error}") from error
        yield lifespans
    finally:
        await asyncio.gather(*(lifespan.stop() for lifespan in lifespans))
