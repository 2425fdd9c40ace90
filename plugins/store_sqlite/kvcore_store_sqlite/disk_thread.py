"""The thread that runs commits, so that the event loop does not wait for the disk.

After a commit, the thread needs Python's global interpreter lock (GIL) to report the result. A busy event loop releases
the GIL often, but too briefly for the thread to get it. In measurements, the result of a commit of 0.5 ms took 150 ms
to arrive, and sometimes seconds. So the event loop hands over the GIL on purpose: it blocks for up to 1 ms after
starting a job, and then for 0.1 ms in every millisecond until the job is done.
"""

import asyncio
import threading
import weakref
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from queue import SimpleQueue
from typing import Any, Final

_INITIAL_WAIT_S: Final = 0.001
_GIL_RELEASE_INTERVAL_S: Final = 0.001
_GIL_RELEASE_S: Final = 0.0001


class _Job[T]:
    """A function to run, and its outcome. A `concurrent.futures.Future` would cost more time than writing a row."""

    __slots__ = ("_error", "_result", "_running", "_work", "is_done", "on_done")
    _result: T

    def __init__(self, work: Callable[[], T]) -> None:
        self._work = work
        self._error: BaseException | None = None
        self._running = threading.Lock()
        self._running.acquire()
        self.is_done = False
        self.on_done: Callable[[], object] | None = None

    def run(self) -> None:
        """Do the work."""
        try:
            self._result = self._work()
        except BaseException as error:  # noqa: BLE001 - `result` raises it
            self._error = error

        self.is_done = True
        self._running.release()
        if self.on_done is not None:
            with suppress(RuntimeError):  # the event loop is closed
                self.on_done()

    def wait(self, timeout_s: float) -> bool:
        """Block until the work is done, or for `timeout_s`. Return True if it is done."""
        return self.is_done or self._running.acquire(timeout=timeout_s)

    def result(self) -> T:
        """Return the result of work that is done, or raise its error."""
        if self._error is not None:
            raise self._error
        return self._result


class DiskThread:
    """Runs one piece of work at a time for one event loop."""

    def __init__(self) -> None:
        self._jobs: SimpleQueue[_Job[Any] | None] = SimpleQueue()
        # Set when the latest job that took longer than `_INITIAL_WAIT_S` is done.
        self._finished: asyncio.Event | None = None
        thread = threading.Thread(target=_run_jobs, args=(self._jobs,), name="kvcore-sqlite", daemon=True)
        thread.start()
        weakref.finalize(self, _finish_jobs, self._jobs, thread)  # this also runs when the process exits

    async def wait_idle(self) -> None:
        """Wait until the thread is idle.

        The caller then has the write connection to itself, as long as it awaits nothing but `run`. Any other `await`
        would let another task start a transaction.
        """
        while self._finished is not None and not self._finished.is_set():
            await self._finished.wait()

    async def run[T](self, work: Callable[[], T]) -> T:
        """Run `work` in the thread. The work always finishes, even if the caller is cancelled."""
        job = _Job(work)
        self._jobs.put(job)

        # Block for a moment first, so that quick work needs no round trip through the event loop.
        is_done = job.wait(_INITIAL_WAIT_S)
        if not is_done:
            finished = self._finished = asyncio.Event()
            job.on_done = partial(asyncio.get_running_loop().call_soon_threadsafe, finished.set)
            self._release_gil(job, finished)  # this also notices a job that ended before `on_done` was set
            await finished.wait()
        return job.result()

    def shutdown(self) -> None:
        """End the thread after its current work."""
        self._jobs.put(None)

    def _release_gil(self, job: _Job[Any], finished: asyncio.Event) -> None:
        """Block the event loop for a moment so that the thread can get the GIL, and repeat until the job is done."""
        loop = asyncio.get_running_loop()
        if job.wait(_GIL_RELEASE_S):
            finished.set()
        else:
            loop.call_later(_GIL_RELEASE_INTERVAL_S, self._release_gil, job, finished)


def _run_jobs(jobs: SimpleQueue[_Job[Any] | None]) -> None:
    while job := jobs.get():
        job.run()
        del job  # free the job's values, which may be large, before waiting for the next job


def _finish_jobs(jobs: SimpleQueue[_Job[Any] | None], thread: threading.Thread) -> None:
    jobs.put(None)
    if thread is not threading.current_thread():
        thread.join()
