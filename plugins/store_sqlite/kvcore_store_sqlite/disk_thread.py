"""A thread that waits for the disk.

After a commit, the thread needs the GIL to return. A busy event loop releases the lock often, but too briefly: it took
150 ms to learn of a commit of half a millisecond, and sometimes seconds. So the event loop waits for the thread for a
moment, and pauses briefly from time to time while the commit takes longer.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor, wait
from typing import Any, Final, TypeVar

__all__ = ("DiskThread",)

_INITIAL_WAIT_S: Final = 0.001
_GIL_RELEASE_INTERVAL_S: Final = 0.001
_GIL_RELEASE_S: Final = 0.0001

T = TypeVar("T")


class DiskThread:
    """Runs one piece of work at a time for one event loop."""

    def __init__(self) -> None:
        self._executor = ThreadPoolExecutor(max_workers=1, thread_name_prefix="kvcore-sqlite")
        self._in_flight: asyncio.Future[Any] | None = None

    async def wait_idle(self) -> None:
        """Wait until the thread is idle. Then the caller may use the writer until it awaits anything but `run`."""
        while self._in_flight is not None and not self._in_flight.done():
            await asyncio.wait((self._in_flight,))

    async def run(self, work: Callable[[], T]) -> T:
        """Run `work` in the thread. It always finishes, even if the caller is cancelled."""
        future = self._executor.submit(work)
        wait((future,), _INITIAL_WAIT_S)
        if future.done():
            return future.result()
        in_flight = self._in_flight = asyncio.wrap_future(future)
        self._release_gil(future)
        return await asyncio.shield(in_flight)

    def shutdown(self) -> None:
        """End the thread after its current work."""
        self._executor.shutdown(wait=False)

    def _release_gil(self, future: Future[Any]) -> None:
        if not future.done():
            wait((future,), _GIL_RELEASE_S)
            asyncio.get_running_loop().call_later(_GIL_RELEASE_INTERVAL_S, self._release_gil, future)
