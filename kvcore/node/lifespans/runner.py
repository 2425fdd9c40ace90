"""Runs the lifespans of plugins (`kvcore_lifespan`), and the background tasks that they start.

Each lifespan has its own task. So all plugins start and stop together, and a plugin that waits for a store which is
down does not keep the process from starting.
"""

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from typing import Any, Final, Literal, cast

import msgspec
from prometheus_client import CollectorRegistry, Metric
from prometheus_client.registry import Collector

from kvcore.backends.gateway import Gateway
from kvcore.backends.hook_arguments import PLUGIN_CALLER, PluginContext
from kvcore.backends.service import Service
from kvcore.backends.store import Store
from kvcore.config import ResolvedSettings
from kvcore.errors import KvcoreError, PluginError, RequestError, SettingsError, UnavailableError, UnsupportedError
from kvcore.model import Entry
from kvcore.node.changes.feed import Feed
from kvcore.node.lifespans.follower import Follower
from kvcore.node.metrics.families import Metrics
from kvcore.registry import PluginRegistry
from kvcore.system.backoff import exponential_delays
from kvcore.system.places import describe_error
from kvcore.system.secret import redact

logger = logging.getLogger(__name__)

_START_TIMEOUT_S: Final = 5.0
_STOP_TIMEOUT_S: Final = 3.0
_CANCEL_TIMEOUT_S: Final = 1.0
_MAX_RESTART_DELAY_S: Final = 10.0
_RECOVERY_S: Final = 10.0
"""A task has recovered when it has run for this long."""
_FAILURES: Final = (Exception, SystemExit, asyncio.CancelledError)
"""`SystemExit` would end the event loop. A plugin gets `CancelledError` if it awaits a task that was cancelled."""


class _Context(PluginContext):
    def __init__(
        self,
        lifespan: Lifespan,
        role: Literal["node", "worker"],
        service: Service,
        feed: Feed | None,
        store: Store | None,
        store_name: str,
        gateway: Gateway | None,
    ) -> None:
        self.role = role
        self.service = service
        self.caller = PLUGIN_CALLER + lifespan.plugin
        self.metrics = CollectorRegistry(auto_describe=True)
        self.problem = ""
        self.info = {}
        self.store = store
        self.gateway = gateway
        self._lifespan = lifespan
        self._feed = feed
        self._store_name = store_name

    def start_task(self, job: Callable[[], Awaitable[None]]) -> None:
        self._lifespan.start_task(job)

    async def follow(self, prefix: str, handle: Callable[[Mapping[str, Entry]], Awaitable[None]]) -> None:
        if self._feed is None:
            raise UnsupportedError(f"{self._store_name} has no change feed: choose another backend")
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
        self._lifespan.start_task(follower.run, handle)


class Lifespan(Collector):
    """The lifespan of one plugin, with its tasks, problems and metrics.

    Attributes:
        started: Done when the plugin has started, with None, or has failed to start, with the exception as its result.
    """

    def __init__(
        self,
        plugin: str,
        role: Literal["node", "worker"],
        *,
        service: Service,
        feed: Feed | None,
        store: Store | None,
        store_name: str,
        gateway: Gateway | None,
        metrics: Metrics,
    ) -> None:
        self.plugin = plugin
        self.context = _Context(self, role, service, feed, store, store_name, gateway)
        self.started: asyncio.Future[BaseException | None] = asyncio.get_running_loop().create_future()
        self.followers: list[Follower] = []
        self._metrics = metrics
        self._main: asyncio.Task[None] | None = None
        self._tasks: set[asyncio.Task[None]] = set()
        self._failures: dict[object, str] = {}  # texts for /health, by the task or the part that has failed
        self._stopping = asyncio.Event()

    @property
    def problem(self) -> str:
        """What is wrong with the plugin, or an empty string."""
        state = "" if self.started.done() else "it has not started yet"
        problems = [state, *self._failures.values(), *(follower.problem for follower in self.followers)]
        text = "; ".join(map(str, filter(None, [*problems, self.context.problem])))
        return f"the plugin {self.plugin!r}: {text}" if text else ""

    def collect(self) -> list[Metric]:
        """Return the metrics of the plugin. If one of them crashes, return none, so that `/metrics` still works."""
        return self._read_part("metrics", lambda: list(self.context.metrics.collect())) or []

    def read_info(self) -> dict[str, float | None]:
        """Return the results of `context.info`. If one of them is no number, return none, so that `/health` works."""
        results = ((name, function()) for name, function in self.context.info.items())
        return self._read_part("info", lambda: msgspec.convert(dict(results), dict[str, int | float | None])) or {}

    def _read_part(self, part: str, read: Callable[[], Any]) -> Any:
        """Return the result of `read`, or None if it fails. A failure is reported once, and ends with a success."""
        try:
            result = read()
        except Exception as error:  # noqa: BLE001 - a plugin can raise anything
            if part not in self._failures:
                self._report(part, f"its {part}", error)
            return None

        self._failures.pop(part, None)
        return result

    def start(self, managers: Sequence[AbstractAsyncContextManager[object]]) -> None:
        """Begin to enter the context managers of the plugin. A plugin usually has just one."""
        self._metrics.registry.register(self)
        self._main = self._create_task(self._run(managers))

    def start_task(self, job: Callable[[], Awaitable[None]], function: object = None) -> None:
        """See `PluginContext.start_task`. If the job is kvcore's own, `function` is what it calls in the plugin."""
        if not callable(job):
            raise TypeError("start_task takes an async function: write start_task(job), not start_task(job())")

        task = self._create_task(self._supervise(job, function or job))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def stop(self) -> None:
        """Let the plugin stop. If it takes too long, cancel its tasks."""
        self._stopping.set()
        try:
            # Only a plugin that has finished starting can react to `_stopping`, so do not wait for any other.
            if self.started.done() and await self._wait(_STOP_TIMEOUT_S):
                return
            state = "stopped" if self.started.done() else "started"
            logger.error("the plugin %r has not %s, so it is cancelled", self.plugin, state)
        finally:  # also if this call is cancelled
            for task in self._get_running():
                task.cancel()

        has_ended = await self._wait(_CANCEL_TIMEOUT_S)
        if not has_ended:
            logger.error("the plugin %r ignores its cancellation", self.plugin)

    def _get_running(self) -> list[asyncio.Task[None]]:
        return [task for task in (self._main, *self._tasks) if task is not None and not task.done()]

    async def _wait(self, timeout_s: float) -> bool:
        """Wait for all tasks of the plugin. Return False after the timeout."""
        running = self._get_running()
        if running:
            await asyncio.wait(running, timeout=timeout_s)
        return not self._get_running()

    async def _run(self, managers: Sequence[AbstractAsyncContextManager[object]]) -> None:
        """Enter the context managers, wait until the process stops, and leave them."""
        try:
            async with AsyncExitStack() as stack:
                for manager in managers:
                    await stack.enter_async_context(manager)
                self.started.set_result(None)

                try:
                    await self._stopping.wait()
                finally:
                    await self._stop_tasks()
        except _FAILURES as error:
            if _is_own_cancellation(error):
                raise
            self._report("lifespan", "its lifespan", error)
            if not self.started.done():
                self.started.set_result(error)
                await self._stop_tasks()

    async def _stop_tasks(self) -> None:
        for task in self._tasks:
            task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks)

    async def _supervise(self, job: Callable[[], Awaitable[None]], function: object) -> None:
        """Call a job until it returns. Each failure before a recovery doubles the delay before the next call."""
        loop = asyncio.get_running_loop()
        task = cast("asyncio.Task[None]", asyncio.current_task())
        delay_s = 0.0

        while True:
            # A job that runs for `_RECOVERY_S` has recovered: its failure leaves `/health`, and the delay starts over.
            recovery = loop.call_later(_RECOVERY_S, self._failures.pop, task, None)
            try:
                await job()
            except _FAILURES as error:
                if _is_own_cancellation(error):
                    raise
                has_failed_recently = task in self._failures  # `_report` adds the task, and a recovery removes it
                delay_s = min(2 * delay_s, _MAX_RESTART_DELAY_S) if has_failed_recently else 1.0
                self._report(task, "a task", error, function)
            else:
                self._failures.pop(task, None)
                return
            finally:
                recovery.cancel()

            if task.cancelling():  # the job has failed while it handled its cancellation
                return
            await asyncio.sleep(delay_s)  # a task that crashes at once must not take all CPU time

    def _report(self, key: object, subject: str, error: BaseException, function: object = None) -> None:
        # Anybody may read /health, so the message of the error goes only to the log.
        self._failures[key] = f"{subject} failed with {type(error).__name__}, see the log"
        traceback = None if isinstance(error, KvcoreError) else error
        reason = describe_error(error, function if traceback else None)
        logger.error("the plugin %r: %s failed: %s", self.plugin, subject, reason, exc_info=traceback)
        if not isinstance(error, UnavailableError):
            self._metrics.task_crashes.labels(f"plugin {self.plugin}").inc()

    def _create_task(self, coroutine: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        return asyncio.create_task(coroutine, name=f"plugin {self.plugin}")


def _is_own_cancellation(error: BaseException) -> bool:
    """Return True if the current task was cancelled, as opposed to another task that it has awaited."""
    task = asyncio.current_task()
    return isinstance(error, asyncio.CancelledError) and task is not None and task.cancelling() > 0


@asynccontextmanager
async def run_lifespans(
    resolved: ResolvedSettings, plugins: PluginRegistry, build: Callable[[str], Lifespan]
) -> AsyncIterator[Sequence[Lifespan]]:
    """Start the lifespans together, yield them, and stop them. `build` makes the `Lifespan` of a named plugin.

    Raises:
        PluginError: a plugin has failed to start.
        SettingsError: a plugin cannot work with its settings.
    """
    lifespans: list[Lifespan] = []  # also of hooks that return nothing, because they may have started a task

    def add_lifespan(plugin: str) -> PluginContext:
        lifespans.append(build(plugin))
        return lifespans[-1].context

    # `collect` calls `add_lifespan` for each plugin to get the hook's argument `context`. That fills `lifespans`.
    managers = plugins.collect("kvcore_lifespan", resolved, context=add_lifespan)
    try:
        for lifespan in lifespans:
            lifespan.start([manager for plugin, manager in managers if plugin == lifespan.plugin])
        if lifespans:
            await asyncio.wait([lifespan.started for lifespan in lifespans], timeout=_START_TIMEOUT_S)

        for lifespan in lifespans:
            if not lifespan.started.done():
                logger.error("the plugin %r has not started yet, so kvcore goes on without it", lifespan.plugin)
                continue

            error = lifespan.started.result()
            if isinstance(error, SettingsError):
                raise SettingsError(f"the plugin {lifespan.plugin!r}: {error}") from error
            if error is not None:
                reason = describe_error(error, plugins.get_hook(lifespan.plugin, "kvcore_lifespan"))
                message = f"the plugin {lifespan.plugin!r} failed in kvcore_lifespan: {reason}"
                raise PluginError(redact(message)) from error

        yield lifespans
    finally:
        await asyncio.gather(*(lifespan.stop() for lifespan in lifespans))
