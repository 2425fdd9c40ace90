"""`Mirror` and `AsyncMirror`: the reads, and the threads or tasks in the background."""

import concurrent.futures
import inspect
import threading
import time
from collections.abc import (
    Callable,
    Coroutine,
    Generator,
    ItemsView,
    Iterator,
    KeysView,
    Mapping,
    ValuesView,
)
from contextlib import suppress
from typing import Any, Final, NoReturn, Self, overload
lazy import asyncio

from kvcore.client._calls.retry import Steps
from kvcore.client._mirrors.follower import MAX_AGE_S, Follower, MirrorOptions
from kvcore.client._mirrors.items import MISSING, MirrorItems
from kvcore.client._per_process import PerProcess
from kvcore.errors import UnavailableError

_CHECK_INTERVAL_S: Final = 0.1
"""Reads rely on the last `_check` for this long, because its system call takes much longer than a read."""
_MAX_READ_WAIT_S: Final = 1.0
_CALLBACK_FAILED: Final = "The callback of the mirror of %r has raised %r"


class _BaseMirror[T](Mapping[str, T]):
    """The parts that both mirrors share. `closers` are the functions that the client calls when it is closed."""

    def __init__(self, options: MirrorOptions, closers: set[Callable[[], None]]) -> None:
        self._options = options
        self._closers = closers
        self._follower = Follower(options)
        self._items = self._follower.copy.items
        self._start_lock = PerProcess(threading.RLock)
        self._is_open = False
        self._awaited: tuple[Follower, float] | None = None  # until when reads wait for an old copy
        self._checked_at = self._check_again_at = 0.0

    def copy(self) -> frozendict[str, T]:
        """Return all keys and their values at one moment, in which no transaction is split. It never changes.

        Use it to read keys that must agree. The first call after a change copies all keys, and so does a loop.

        Raises:
            UnavailableError: the copy is too old.
            AccessError: the token was refused, so the mirror has ended.
            ResponseTooLargeError: the prefix has grown beyond `max_bytes`.
            RuntimeError: the mirror or its client is closed.
        """
        return self._get_items().freeze()

    @property
    def age_s(self) -> float:
        """How many seconds ago the copy was known to be current. While kvcore works, this is up to about 2."""
        return self._get_follower().age_s

    @property
    def errors(self) -> frozendict[str, Exception]:
        """The keys whose values do not match the type or cannot be read, with the error that reading each raises.

        `in` finds these keys, but iteration and `len` leave them out, so that one value does not stop all others.
        """
        return self._get_items().get_errors()

    def close(self) -> None:
        """Stop following. No further call of the callback begins, and reads raise RuntimeError."""
        self._closers.discard(self.close)
        self._follower.end(RuntimeError(f"the mirror of {self._options.prefix!r} is closed"))
        self._check_again_at = 0.0

    def __getitem__(self, key: str) -> T:
        if not self._checked_at <= time.time() < self._check_again_at:  # a call of `_get_items` would double the cost
            self._check()
        try:
            return self._items.fast[key]  # type: ignore[no-any-return]  # the copy has decoded it as `T`
        except KeyError:
            item: T = self._items.find(key)
            if item is MISSING:
                raise
            return item

    @overload
    def get(self, key: str, /) -> T | None: ...
    @overload
    def get[Default](self, key: str, /, default: T | Default) -> T | Default: ...
    def get(self, key: str, /, default: Any = None) -> Any:
        """Return the value of a key, or `default` if the key does not exist."""
        items = self._get_items()
        item = items.fast.get(key, MISSING)
        if item is MISSING:
            item = items.find(key)
        return default if item is MISSING else item

    # The methods of `Mapping` would read the keys one by one, each from another moment.

    def keys(self) -> KeysView[str]:
        """Return the keys of `copy()`."""
        return self.copy().keys()

    def values(self) -> ValuesView[T]:
        """Return the values of `copy()`."""
        return self.copy().values()

    def items(self) -> ItemsView[str, T]:
        """Return the items of `copy()`."""
        return self.copy().items()

    def __contains__(self, key: object) -> bool:
        items = self._get_items()
        return key in items.fast or items.has(key)

    def __iter__(self) -> Iterator[str]:
        return iter(self.copy())

    def __len__(self) -> int:
        return self._get_items().count()

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self._options.prefix!r})"

    def __reduce__(self) -> NoReturn:
        raise TypeError("a mirror cannot be pickled or copied: use its method `copy`")

    def _begin(self) -> None:
        """Start to follow, after the first snapshot."""
        self._is_open = True
        self._closers.add(self.close)
        self._start(self._follower)

    def _get_items(self) -> MirrorItems:
        if not self._checked_at <= time.time() < self._check_again_at:
            self._check()
        return self._items

    def _check(self) -> None:
        """Raise an error unless the copy may be read."""
        follower = self._get_follower()
        if follower.age_s > MAX_AGE_S:
            self._wait_for_copy(follower)

        follower.raise_error()

        age_s = follower.age_s
        if age_s <= MAX_AGE_S:
            self._awaited = None
        if age_s > self._options.max_age_s:
            cause = follower.failure or "it has not caught up with the changes"
            message = f"the mirror of {self._options.prefix!r} is {age_s:.0f} s old: {cause}"
            raise UnavailableError(message, outcome="not-applied")

        self._checked_at = now = time.time()
        self._check_again_at = now + min(_CHECK_INTERVAL_S, self._options.max_age_s - age_s)

    def _get_follower(self) -> Follower:
        """Return the follower. Start another one in a forked process, or after the end of its event loop."""
        if not self._is_open:
            raise RuntimeError("the mirror is not open: use `async with`, or await it")

        with self._start_lock.get():
            follower = self._follower
            if not follower.has_ended and (follower.is_inherited or not self._is_running()):
                successor = Follower(self._options, follower)
                with suppress(RuntimeError):  # no event loop runs, or no thread can start: the copy just gets older
                    self._start(successor)
                    self._follower, self._items = successor, successor.copy.items
            return self._follower

    def _start(self, follower: Follower) -> None:
        raise NotImplementedError

    def _is_running(self) -> bool:
        return True

    def _wait_for_copy(self, follower: Follower) -> None:
        """Wait for the follower to renew an old copy. Only `Mirror` does, because reads must not block a loop."""


class Mirror[T](_BaseMirror[T]):
    """A live copy of the keys with a prefix, as a read-only mapping from their full names. See `Client.mirror`.

    A read makes no request, and raises the errors of `copy`. All readers get the same objects, so do not change them.
    """

    def __init__(
        self,
        options: MirrorOptions,
        closers: set[Callable[[], None]],
        run_once: Callable[[Steps[Any]], Any],
        run: Callable[[Steps[Any]], Any],
    ) -> None:
        if inspect.iscoroutinefunction(options.on_change):
            raise TypeError("an async `on_change` needs the mirror of an AsyncClient")

        super().__init__(options, closers)
        self._run_once = run_once
        self._run = run
        run_once(self._follower.open())
        self._begin()

    def refresh(self) -> None:
        """Return when the mirror has every write that was acknowledged before this call. That takes a request.

        Raises:
            UnavailableError: the node cannot say what has changed. The mirror stays as it is.
            AccessError, ResponseTooLargeError, RuntimeError: as for `copy`.
        """
        self._run_once(self._get_follower().refresh())

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def _start(self, follower: Follower) -> None:
        threading.Thread(target=self._follow, args=[follower], name="kvcore-mirror", daemon=True).start()
        if self._options.on_change is not None:
            arguments = [follower, self._options.on_change]
            threading.Thread(target=self._notify, args=arguments, name="kvcore-mirror-callback", daemon=True).start()

    def _follow(self, follower: Follower) -> None:
        try:
            self._run(follower.follow())
        except Exception as error:  # noqa: BLE001 - each read reports it
            follower.end(follower.error or error)

    def _notify(self, follower: Follower, on_change: Callable[[str, Any, Any], object]) -> None:
        while change := self._run(follower.next_change()):
            try:
                on_change(*change)
            except BaseException as error:  # noqa: BLE001 - it is logged; `sys.exit` would end only this thread
                follower.warn(_CALLBACK_FAILED, error, with_traceback=True)
            time.sleep(0)  # with gevent, this lets the follower run

    def _wait_for_copy(self, follower: Follower) -> None:
        """Wait for a young copy, because it may be old only since this process was forked or stopped.

        The limit is for all reads together, so that a copy that cannot catch up does not slow down each read.
        """
        clock = self._options.clock
        if self._awaited is None or self._awaited[0] is not follower:
            wait_s = _MAX_READ_WAIT_S if follower.has_committed else self._options.retries.deadline_s
            self._awaited = follower, clock() + wait_s
        _, end_at = self._awaited

        # The poll that is on its way was sent before the stop, so this can take two rounds.
        while True:
            round_end = follower.round_end.future  # before the checks, so that no signal is lost
            if follower.age_s <= MAX_AGE_S or follower.error or follower.failure or clock() >= end_at:
                return
            if concurrent.futures.wait([round_end], end_at - clock()).not_done:
                return


class AsyncMirror[T](_BaseMirror[T]):
    """The same as `Mirror`, for asyncio. Open it with `async with` or `await`. Reads and `close` are not async."""

    def __init__(
        self,
        options: MirrorOptions,
        closers: set[Callable[[], None]],
        run_once: Callable[[Steps[Any]], Coroutine[Any, Any, Any]],
        run: Callable[[Steps[Any]], Coroutine[Any, Any, Any]],
    ) -> None:
        super().__init__(options, closers)
        self._run_once = run_once
        self._run = run
        self._task: asyncio.Task[None] | None = None

    async def refresh(self) -> None:
        """Return when the mirror has every write that was acknowledged before this call. See `Mirror.refresh`."""
        await self._run_once(self._get_follower().refresh())

    def __await__(self) -> Generator[Any, None, Self]:
        return self.__aenter__().__await__()

    async def __aenter__(self) -> Self:
        if not self._is_open:
            await self._run_once(self._follower.open())
            self._begin()
        return self

    async def __aexit__(self, *error: object) -> None:
        self.close()
        task = self._task
        if task and task.get_loop() is asyncio.get_running_loop() and task.cancel():
            await asyncio.wait([task])

    def _start(self, follower: Follower) -> None:
        self._task = asyncio.get_running_loop().create_task(self._follow(follower), name="kvcore-mirror")

    def _is_running(self) -> bool:
        return self._task is not None and not self._task.done() and not self._task.get_loop().is_closed()

    async def _follow(self, follower: Follower) -> None:
        async with asyncio.TaskGroup() as tasks:
            if self._options.on_change is not None:
                tasks.create_task(self._notify(follower, self._options.on_change), name="kvcore-mirror-callback")
            try:
                await self._run(follower.follow())
            except Exception as error:  # noqa: BLE001 - each read reports it
                follower.end(follower.error or error)

    async def _notify(self, follower: Follower, on_change: Callable[[str, Any, Any], object]) -> None:
        task = asyncio.current_task()
        while change := await self._run(follower.next_change()):
            try:
                if inspect.isawaitable(result := on_change(*change)):
                    await result
            except (Exception, asyncio.CancelledError) as error:
                if task and task.cancelling():  # otherwise the callback has only awaited something that was cancelled
                    raise
                follower.warn(_CALLBACK_FAILED, error, with_traceback=True)
            await asyncio.sleep(0)  # lets the follower run if the callback never waits
