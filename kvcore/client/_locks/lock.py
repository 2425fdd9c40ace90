"""`Lock` and `AsyncLock`: the threads and tasks that run a `LockState`."""

import os
import threading
from collections.abc import Callable, Coroutine
from types import TracebackType
from typing import Any, Self
lazy import asyncio

from kvcore.client._calls.batch_operations import Check
from kvcore.client._calls.retry import Steps
from kvcore.client._locks.state import LockState


class _BaseLock[Event: (threading.Event, asyncio.Event)]:
    """The parts that both locks share."""

    def __init__(self, state: LockState, lost: Event) -> None:
        self._state = state
        self._entered = threading.Lock()
        self._pid = 0
        self.lost: Event = lost

    @property
    def fencing_token(self) -> str:
        """A string that sorts after the fencing tokens of all earlier holders. Renewals do not change it."""
        return self._state.fencing_token

    @property
    def holder(self) -> str:
        """The value of the lock's key: the host and the process id, or else the `owner`, and then a unique id."""
        return self._state.holder

    @property
    def carried_keys(self) -> frozenset[str]:
        """The keys that the lock carries. One that somebody else has written leaves this at the next renewal."""
        return self._state.list_keys()

    def check(self) -> Check:
        """Return an operation that lets a transaction commit only while this holder has the lock."""
        return self._state.check()

    def remaining_s(self) -> float:
        """Return the seconds until `lost` is set if no renewal succeeds. It is 0 if the lock is not held."""
        is_held = self._state.fencing_token and not self._is_inherited() and self._state.is_active()
        return self._state.remaining_s() if is_held else 0.0

    def _enter_once(self) -> None:
        if not self._entered.acquire(blocking=False):
            raise RuntimeError("a lock object can be used only once: call client.lock() again")
        self._pid = os.getpid()

    def _is_inherited(self) -> bool:
        """Return True in a process that was forked inside the block. The lock stays its parent's."""
        return self._pid != os.getpid()

    def _signal_loss(self) -> None:
        if self._state.loss_reason:
            self.lost.set()

    def _raise_if_lost(self, block_error: BaseException | None) -> None:
        self._signal_loss()
        if self._state.loss_reason and block_error is None:
            raise self._state.build_loss_error()

    def _put(self, key: str, value: Any) -> Steps[None]:
        try:
            yield from self._state.put(key, value)
        finally:
            self._signal_loss()

    def _check_held(self) -> None:
        if not self._state.fencing_token or self._is_inherited() or self._state.has_block_ended:
            raise RuntimeError("`put` works only inside the block of the lock, in the process that has entered it")


class Lock(_BaseLock[threading.Event]):
    """A lock from `Client.lock`. The `threading.Event` `lost` is set when the holder must stop its work."""

    def __init__(self, state: LockState, run_steps: Callable[[Steps[None]], None]) -> None:
        super().__init__(state, threading.Event())
        self._run_steps = run_steps
        self._stopped = threading.Event()
        self._threads: list[threading.Thread] = []
        self._put_turn = threading.RLock()

    def put(self, key: str, value: Any) -> None:
        """Add a key to the lock, or change one. The value is stored as in `Client.put`.

        If this raises `UnavailableError` with the outcome "unknown", the lock may carry the new value or the old one.

        Raises:
            LockLostError: the lock was lost, so the key was not written.
            RequestError, ForbiddenError: the key or the value was refused. The lock is still held.
        """
        self._check_held()
        with self._put_turn:
            self._run_steps(self._put(key, value))

    def __enter__(self) -> Self:
        self._enter_once()

        try:
            self._run_steps(self._state.acquire())
            for target in (self._watch_clock, self._renew):  # two threads, because a renewal can hang
                thread = threading.Thread(target=target, name="kvcore-lock", daemon=True)
                thread.start()
                self._threads.append(thread)
        except BaseException:  # release the lock after Ctrl-C too; raised again
            self._close()
            raise

        return self

    def __exit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if not self._is_inherited():
            self._close()
            self._raise_if_lost(error)

    def _watch_clock(self) -> None:
        while self._state.is_active():
            self._stopped.wait(self._state.remaining_s())
        self._signal_loss()

    def _renew(self) -> None:
        try:
            while self._state.is_active():
                self._stopped.wait(self._state.renewal_delay_s())
                if self._is_inherited():  # a greenlet survives a fork, and must not renew its parent's lock
                    return
                self._run_steps(self._state.renew())
        except Exception as error:  # noqa: BLE001 - for example, the client was closed
            self._state.lose(f"its renewal failed: {error!r}")

        self._signal_loss()

    def _close(self) -> None:
        self._state.stop()
        self._stopped.set()

        try:
            self._run_steps(self._state.release())
        finally:
            for thread in self._threads:
                thread.join()


class AsyncLock(_BaseLock["asyncio.Event"]):
    """A lock from `AsyncClient.lock`. The `asyncio.Event` `lost` is set when the holder must stop its work."""

    def __init__(self, state: LockState, run_steps: Callable[[Steps[None]], Coroutine[Any, Any, None]]) -> None:
        super().__init__(state, asyncio.Event())
        self._run_steps = run_steps
        self._tasks: list[asyncio.Task[None]] = []
        self._put_turn = asyncio.Lock()

    async def put(self, key: str, value: Any) -> None:
        """Add a key to the lock, or change one. See `Lock.put`."""
        self._check_held()
        async with self._put_turn:
            await self._run_steps(self._put(key, value))

    async def __aenter__(self) -> Self:
        self._enter_once()

        try:
            await self._run_steps(self._state.acquire())
        except BaseException:  # release the lock after a cancellation too; raised again
            await _finish_despite_cancellation(self._close())
            raise

        self._tasks = [asyncio.create_task(run(), name="kvcore-lock") for run in (self._watch_clock, self._renew)]
        return self

    async def __aexit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if not self._is_inherited():
            await _finish_despite_cancellation(self._close())
            self._raise_if_lost(error)

    async def _watch_clock(self) -> None:
        while self._state.is_active():
            await asyncio.sleep(self._state.remaining_s())
        self._signal_loss()

    async def _renew(self) -> None:
        try:
            while self._state.is_active():
                await asyncio.sleep(self._state.renewal_delay_s())
                await self._run_steps(self._state.renew())
        except Exception as error:  # noqa: BLE001 - for example, the client was closed
            self._state.lose(f"its renewal failed: {error!r}")

        self._signal_loss()

    async def _close(self) -> None:
        self._state.stop()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

        await self._run_steps(self._state.release())


async def _finish_despite_cancellation(cleanup: Coroutine[Any, Any, None]) -> None:
    """Run a cleanup to its end, and only then pass a cancellation on."""
    task = asyncio.create_task(cleanup)
    cancellation = None
    while not task.done():
        try:
            await asyncio.wait([task])
        except asyncio.CancelledError as error:
            cancellation = error

    task.result()
    if cancellation:
        raise cancellation
