"""Sends operations at a fixed rate, whether or not the earlier ones have ended."""

import asyncio
import itertools
from array import array
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from functools import partial
from random import Random
from typing import Final

from kvcore.client import AsyncClient
from kvcore.errors import LockLostError, LockTimeoutError, UnavailableError
from tests.cluster.soak.operations import Operation, Operations, SessionMissingError
from tests.cluster.soak.watchers import Watchers

_BURST_S: Final = 0.5
"""A burst has a batch for each kind of operation. With smaller ones, two cores are too few."""
_MAX_BACKLOG_S: Final = 2
"""The operations of this time may be in progress. Further ones are skipped, and lower the achieved rate."""
_MAX_CONNECTIONS: Final = 8
"""Few, because the connections that a pause of the machine opens would stay, and look like growth."""
_OVERLOAD_ERRORS: Final = (UnavailableError, LockLostError, LockTimeoutError, SessionMissingError)


@dataclass
class Interval:
    """What happened between two samples.

    Attributes:
        latencies_s: By operation of the mix, from when it was due until it succeeded or failed.
        succeeded: Operations of the mix.
        failed: Operations and extras that failed or were skipped.
        changes: See `Operations`.
    """

    latencies_s: defaultdict[str, array[float]] = field(default_factory=lambda: defaultdict(lambda: array("f")))
    succeeded: int = 0
    failed: int = 0
    changes: int = 0


class Load:
    """Create it in the event loop, and call `run` once.

    Attributes:
        started: Set when the first operation is due.
        counts: Operations and extras that succeeded, by name.
        errors: Those that failed, by name and cause.
        problems: What a correct service never causes.
    """

    def __init__(self, urls: Sequence[str], seconds: float, rate_per_s: float, random: Random) -> None:
        self.started = asyncio.Event()
        self.counts: Counter[str] = Counter()
        self.errors: Counter[tuple[str, str]] = Counter()
        self._seconds, self._rate_per_s, self._random = seconds, rate_per_s, random
        self._clients = [AsyncClient(url, max_connections=_MAX_CONNECTIONS) for url in urls]
        self._watchers = Watchers(urls, random, cycle_s=min(40, seconds * 2))
        self._operations = Operations(self._clients, urls, self._watchers, random, rate_per_s)
        self.problems = self._operations.problems
        self._loop = asyncio.get_running_loop()
        self._interval = Interval()
        self._in_progress = 0

    def take_interval(self) -> Interval:
        """Return what has happened since the last call."""
        interval, self._interval = self._interval, Interval()
        interval.changes, self._operations.changes = self._operations.changes, 0
        return interval

    async def run(self, catch_up_s: float) -> None:
        """Send the operations. Then wait until the store and the watchers have all that they should."""
        async with AsyncExitStack() as stack:
            for client in self._clients:
                await stack.enter_async_context(client)
            await self._operations.prepare()
            watching = asyncio.create_task(self._watchers.run((await self._clients[0].changes()).cursor))
            try:
                await self._send_bursts()
                await self._check(catch_up_s)
            finally:
                watching.cancel()
                (result,) = await asyncio.gather(watching, return_exceptions=True)
        if isinstance(result, Exception):
            self.problems.append(f"the watchers failed: {result!r}")
        self.counts += self._watchers.counts

    async def _send_bursts(self) -> None:
        started_at = self._loop.time()
        self.started.set()
        async with asyncio.TaskGroup() as tasks:
            for number, (client, burst) in enumerate(zip(itertools.cycle(self._clients), self._plan_bursts())):
                # At a fixed time, a burst would always or never meet a periodic task, or the other topology's burst.
                due_at = started_at + (number + self._random.random()) * _BURST_S
                await asyncio.sleep(due_at - self._loop.time())
                for operation, count in burst.items():
                    name, call = operation.__name__, partial(operation, client, count)
                    if self._in_progress < self._rate_per_s * _MAX_BACKLOG_S:
                        self._in_progress += count
                        tasks.create_task(self._send(name, call, count, due_at))
                    else:
                        self._record_failure(name, "skipped", count)
                for offset, (extra, period_s) in enumerate(self._operations.extras.items()):
                    if (number - offset) % round(period_s / _BURST_S) == 0:
                        tasks.create_task(self._try(extra.__name__, partial(extra, client), 1))

    def _plan_bursts(self) -> Iterator[Counter[Operation]]:
        deck = [operation for operation, percent in self._operations.mix.items() for _ in range(round(percent * 5))]
        self._random.shuffle(deck)
        mix, size = itertools.cycle(deck), self._rate_per_s * _BURST_S
        for number in range(round(self._seconds / _BURST_S)):
            yield Counter(itertools.islice(mix, int((number + 1) * size) - int(number * size)))

    async def _send(self, name: str, call: Callable[[], Awaitable[None]], count: int, due_at: float) -> None:
        """Run operations of the mix. They succeed or fail together, and take as long as the slowest."""
        if await self._try(name, call, count):
            self._interval.succeeded += count
        self._in_progress -= count
        self._interval.latencies_s[name].extend([self._loop.time() - due_at] * count)

    async def _try(self, name: str, call: Callable[[], Awaitable[None]], count: int) -> bool:
        try:
            await call()
        except Exception as error:  # noqa: BLE001 - the report names it, and the run goes on
            is_first = self._record_failure(name, type(error).__name__, count)
            if is_first and not isinstance(error, _OVERLOAD_ERRORS):
                self.problems.append(f"{name} raised {error!r}")
            return False
        self.counts[name] += count
        return True

    def _record_failure(self, name: str, cause: str, count: int) -> bool:
        """Return True for the first failure of its kind."""
        self._interval.failed += count
        self.errors[name, cause] += count
        return self.errors[name, cause] == count

    async def _check(self, catch_up_s: float) -> None:
        deadline_at = self._loop.time() + catch_up_s
        while True:
            try:
                differences = self._watchers.find_missed() + await self._operations.compare_with_store()
            except UnavailableError as error:
                differences = [f"the store could not be checked: {error}"]
            if not differences or self._loop.time() >= deadline_at:
                self.problems += differences
                return
            await asyncio.sleep(0.5)
