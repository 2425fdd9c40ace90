"""Runs the background tasks of a process, and restarts those that crash."""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from typing import Final

from kvcore.node.metrics.families import Metrics

logger = logging.getLogger(__name__)

_RESTART_DELAY_S: Final = 1.0
_RECOVERY_S: Final = 10.0
"""A task has recovered when it has run for this long."""
_CRASH_LOOP_THRESHOLD: Final = 3
"""This many crashes without a recovery make the process unhealthy."""


class BackgroundTasks:
    """The background tasks of a process, and their recent crashes."""

    def __init__(self, stack: AsyncExitStack, metrics: Metrics) -> None:
        self._stack = stack
        self._metrics = metrics
        self._crashes: dict[str, int] = {}

    @property
    def problem(self) -> str:
        """A message that names the tasks that have crashed and not recovered yet, or an empty string."""
        return "; ".join(f"the {name} task crashed and was restarted: see the log" for name in self._crashes)

    @property
    def is_crash_looping(self) -> bool:
        """Whether a task keeps crashing although it is restarted."""
        return any(count >= _CRASH_LOOP_THRESHOLD for count in self._crashes.values())

    def start(self, name: str, run: Callable[[], Awaitable[None]]) -> None:
        """Start an endless task. The stack cancels it before closing anything that was opened earlier."""
        task = asyncio.create_task(self._supervise(name, run), name=name)
        self._stack.push_async_callback(asyncio.wait, [task])
        self._stack.callback(task.cancel)

    async def _supervise(self, name: str, run: Callable[[], Awaitable[None]]) -> None:
        """Run an endless task, and restart it whenever it ends. Even a normal return counts as a crash."""
        counter = self._metrics.task_crashes.labels(name)
        while True:
            # Forget the earlier crashes if this run lasts for `_RECOVERY_S`.
            recovery = asyncio.get_running_loop().call_later(_RECOVERY_S, self._crashes.pop, name, None)
            try:
                # `gather` makes a new task, so a stray CancelledError counts as a crash and does not end this loop.
                (error,) = await asyncio.gather(run(), return_exceptions=True)
            finally:
                recovery.cancel()

            logger.critical("the %s task crashed, restarting it", name, exc_info=error)
            counter.inc()
            self._crashes[name] = self._crashes.get(name, 0) + 1
            await asyncio.sleep(_RESTART_DELAY_S)  # a task that crashes at once must not take all CPU time
