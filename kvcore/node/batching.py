"""Joins concurrent calls into bulk calls.

A set number of bulk calls can run at once. Meanwhile, new items wait in a list. When a call returns, the next one takes
all of them, up to a limit. There is no timer: an idle node adds a few microseconds, a busy one makes large batches.
"""

from __future__ import annotations

import asyncio
import contextvars
import copy
import itertools
import math
from collections import deque
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence, Sized
from typing import Any, Final, Generic, TypeVar

import msgspec

from kvcore.errors import BackendError, KvcoreError, OverloadedError, UnavailableError
from kvcore.tracing import ORIGIN, joined

__all__ = ("Batcher", "let_grow")

_MOST_TURNS: Final = 16
"""How many turns of the event loop a batch waits for more items."""
_WOKEN_AT_ONCE: Final = 100
"""How many callers to wake before other tasks run. Each of them needs some microseconds."""
_MOST_FAILED: Final = 24
"""Failed calls after which the backend counts as broken. Enough to find two items among a thousand."""
_PENDING: Final[Any] = object()

Item = TypeVar("Item")  # hashable if equal items are joined
Result = TypeVar("Result")


async def let_grow(batch: Sized, enough: int) -> None:
    """Wait as long as each turn of the event loop adds to a batch, but only for a few turns."""
    size = 0
    for _ in range(_MOST_TURNS):
        if not size < len(batch) < enough:
            return
        size = len(batch)
        await asyncio.sleep(0)  # one turn


class _Caller:
    """One call of a batcher, and its results so far. `news` is done when there are more."""

    __slots__ = ("error", "missing", "news", "origin", "results", "waits")

    def __init__(self, count: int, news: asyncio.Future[None]) -> None:
        self.results = [_PENDING] * count
        self.missing = count
        self.news = news
        self.waits = True
        self.error: BaseException | None = None  # not a KvcoreError: it is raised
        self.origin = ORIGIN.get()

    def wake(self) -> None:
        """Let the caller look at its results."""
        if not self.news.done():
            self.news.set_result(None)

    def give_up(self, error: KvcoreError) -> None:
        """Make an error the result of each item that has none yet, and ignore later results."""
        self.results = [_copied(error) if result is _PENDING else result for result in self.results]
        self.missing, self.waits = 0, False
        self.wake()

    def pop(self, start: int, take: Callable[[Any], None] | None) -> list[Any]:
        """Return the results from a position up to the first one that is missing, and free them."""
        if self.error is not None:
            raise self.error
        stop = self.results.index(_PENDING, start) if self.missing else len(self.results)
        results = self.results[start:stop]
        self.results[start:stop] = [None] * len(results)
        if take is not None:
            for position, result in enumerate(results):
                try:
                    if not isinstance(result, KvcoreError):
                        take(result)
                except KvcoreError as error:
                    results[position] = error
                    if self.missing:
                        self.give_up(error)
        return results


class _Waiting(msgspec.Struct, gc=False):
    """An item, its bytes, its caller, and its position among the items of that caller."""

    item: Any
    weight: int
    caller: _Caller
    position: int


class Batcher(Generic[Item, Result]):
    """Passes the items of many concurrent callers to `call` together.

    * `call` returns results in the order of its items. It may return those of the first items only: the rest is asked again.
    * With `joined`, equal waiting items are asked once. An item never joins a running call, whose answer may be too old.
    * A caller that stops waiting never cancels a bulk call. Its items are left out of further calls.
    * Items keep their order. `weigh` returns the bytes of an item; a call takes at most `batch_bytes`, or one item.
    * With `traced`, `ORIGIN` has the traces of all requests during a bulk call.
    """

    def __init__(
        self,
        call: Callable[[Sequence[Item]], Awaitable[Sequence[Result]]],
        *,
        name: str,
        in_flight: int,
        batch: int,
        waiting: int,
        batch_bytes: int = 0,
        waiting_bytes: float = math.inf,
        weigh: Callable[[Item], int] = lambda item: 0,
        joined: bool = False,
        observe: Callable[[int], None] | None = None,
        traced: bool = False,
    ) -> None:
        self._call = call
        self._name = name
        self._in_flight = in_flight
        self._batch = batch
        self._bound = waiting
        self._bound_bytes = waiting_bytes
        self._batch_bytes = batch_bytes
        self._weigh = weigh
        self._joined = joined
        self._observe = observe
        self._traced = traced
        self._waiting: list[_Waiting] = []
        self._bytes = 0
        self._running: set[asyncio.Task[None]] = set()
        self._is_collecting = False

    async def in_steps(
        self, items: Sequence[Item], until_s: float | None = None, take: Callable[[Result], None] | None = None
    ) -> AsyncIterator[Iterator[tuple[Item, Result | KvcoreError]]]:
        """Yield the items with their results, in order, as soon as a bulk call has returned them.

        Instead of a result, an item can have the error of its bulk call, or `OverloadedError` if too many items wait.

        Args:
            items: The items.
            until_s: A time of the event loop. Items that have no result by then get `UnavailableError`.
            take: Is called with each result. If it raises a `KvcoreError`, that becomes the result of this item, and of all
                items that have none yet.
        """
        if not items:
            return
        loop = asyncio.get_running_loop()
        caller = _Caller(len(items), loop.create_future())
        self._add(items, caller)
        timer = (
            None if until_s is None else loop.call_at(until_s, caller.give_up, UnavailableError("no answer in time"))
        )
        start = 0
        try:
            while start < len(items):
                await caller.news
                caller.news = loop.create_future()
                results = caller.pop(start, take)
                yield zip(items[start:], results, strict=False)
                start += len(results)
        finally:
            caller.waits = False
            if timer is not None:
                timer.cancel()

    async def many(self, items: Sequence[Item], until_s: float | None = None) -> list[Result | KvcoreError]:
        """Return the result or the error of each item: see `in_steps`."""
        return [result async for step in self.in_steps(items, until_s) for _, result in step]

    async def __call__(self, item: Item) -> Result:
        """Return the result of one item, or raise its error."""
        (result,) = await self.many([item])
        if isinstance(result, KvcoreError):
            raise result
        return result

    async def aclose(self) -> None:
        """Wait until all items have a result."""
        while self._running:
            await asyncio.wait(self._running)

    def _add(self, items: Sequence[Item], caller: _Caller) -> None:
        weights = list(map(self._weigh, items))
        added = list(map(_Waiting, items, weights, itertools.repeat(caller), itertools.count()))
        self._bytes += sum(weights)
        refused: list[_Waiting] = []
        while added and (
            len(self._waiting) + len(added) > self._bound or self._bytes - added[-1].weight >= self._bound_bytes
        ):
            self._bytes -= added[-1].weight
            refused.append(added.pop())
        if refused:
            _fail(refused, OverloadedError(f"too many requests wait for {self._name}: try again"))
        self._waiting += added
        self._arrange()

    def _arrange(self) -> None:
        """Start the next bulk call if there is room for one."""
        if self._waiting and not self._is_collecting and len(self._running) < self._in_flight:
            self._is_collecting = True
            task = asyncio.create_task(self._run(), context=contextvars.Context())
            self._running.add(task)
            task.add_done_callback(self._ended)

    def _ended(self, task: asyncio.Task[None]) -> None:
        self._running.discard(task)
        self._arrange()

    def _take(self) -> list[_Waiting]:
        """Remove the items of the next bulk call from the list. Return those whose callers still wait."""
        count, weight = len(self._waiting), self._bytes
        if count > self._batch or weight > self._batch_bytes:
            count = self._count_fitting()
            weight = sum(waiting.weight for waiting in self._waiting[:count])
        taken = [waiting for waiting in self._waiting[:count] if waiting.caller.waits]
        del self._waiting[:count]
        self._bytes -= weight
        return taken

    def _count_fitting(self) -> int:
        different: set[Any] = set()
        total = 0
        for count, waiting in enumerate(self._waiting):
            identity = waiting.item if self._joined else count
            if identity not in different and waiting.caller.waits:
                total += waiting.weight
                if len(different) == self._batch or (different and total > self._batch_bytes):
                    return count
                different.add(identity)
        return len(self._waiting)

    async def _run(self) -> None:
        """Make a bulk call. If one or two items trigger a bug in the backend, find them and serve the others."""
        # A caller with several items has collected them already.
        if self._bytes <= self._batch_bytes and not self._waiting[-1].position:
            await let_grow(self._waiting, self._batch)
        taken = self._take()
        self._is_collecting = False
        self._arrange()
        calls = deque([taken] if taken else [])
        failed, error = 0, None
        while calls:
            some = calls.popleft()
            if failed < _MOST_FAILED:
                error = await self._try(some, is_repeated=failed > 0)
            if error is None:
                continue
            failed += 1
            first, second = self._halves(some)
            if first and failed < _MOST_FAILED:
                calls += (first, second)
            else:
                _fail(some, error)

    def _halves(self, taken: list[_Waiting]) -> tuple[list[_Waiting], list[_Waiting]]:
        """Split a call in two. Joined items stay together. The first half of a single item is empty."""
        if not self._joined:
            return taken[: len(taken) // 2], taken[len(taken) // 2 :]
        items = self._items(taken)
        first = set(items[: len(items) // 2])
        return [one for one in taken if one.item in first], [one for one in taken if one.item not in first]

    def _items(self, taken: list[_Waiting]) -> list[Item]:
        items = [waiting.item for waiting in taken]
        return list(dict.fromkeys(items)) if self._joined else items

    async def _try(self, taken: list[_Waiting], *, is_repeated: bool) -> BackendError | None:
        """Make a bulk call and set the results. Return a `BackendError` instead of passing it on."""
        items = self._items(taken)
        if self._observe is not None:
            self._observe(len(items))
        if self._traced:
            ORIGIN.set(joined(waiting.caller.origin for waiting in taken))
        try:
            results = await self._call(items)
            if not 0 < len(results) <= len(items):
                raise BackendError(f"{self._name} answered {len(results)} results for {len(items)} items")
        except BackendError as error:
            return error
        except BaseException as error:  # the callers get it
            _fail(taken, error.after(may_have_applied=is_repeated) if isinstance(error, UnavailableError) else error)
            if not isinstance(error, Exception):
                raise
            return None
        if len(results) < len(taken):
            taken, results = self._answered(taken, items, results)
        await _wake(_record(taken, results))
        return None

    def _answered(
        self, taken: list[_Waiting], items: list[Item], results: Sequence[Result]
    ) -> tuple[list[_Waiting], Sequence[Result]]:
        """Return what has a result, and the result of each. The rest waits again, in front."""
        if self._joined:
            by_item = dict(zip(items, results, strict=False))
            rest = [waiting for waiting in taken if waiting.item not in by_item]
            taken = [waiting for waiting in taken if waiting.item in by_item]
            results = [by_item[waiting.item] for waiting in taken]
        else:
            taken, rest = taken[: len(results)], taken[len(results) :]
        self._waiting[:0] = rest
        self._bytes += sum(waiting.weight for waiting in rest)
        return taken, results


def _record(taken: list[_Waiting], results: Sequence[Any]) -> list[_Caller]:
    """Give each result to its caller. Return the callers."""
    callers: dict[_Caller, None] = {}
    for waiting, result in zip(taken, results, strict=True):
        caller = waiting.caller
        if caller.waits:
            caller.results[waiting.position] = result
            caller.missing -= 1
            callers[caller] = None
    return list(callers)


async def _wake(callers: list[_Caller]) -> None:
    for count, caller in enumerate(callers, 1):
        caller.wake()
        if count % _WOKEN_AT_ONCE == 0:
            await asyncio.sleep(0)  # let other tasks run


def _fail(taken: list[_Waiting], error: BaseException) -> None:
    """Make a `KvcoreError` the result of each item. Raise any other exception in the callers."""
    for caller in _record(taken, [_copied(error) for _ in taken]):
        if not isinstance(error, KvcoreError):
            caller.error = _copied(error)
        caller.wake()


def _copied(error: BaseException) -> BaseException:
    """Return a copy if possible: callers change an error, and each `raise` adds to its traceback."""
    try:
        return copy.copy(error)
    except Exception:  # noqa: BLE001 - the constructor of any exception class
        return error
