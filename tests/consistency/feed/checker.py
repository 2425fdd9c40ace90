"""Compares what watchers saw with what the store holds.

A run has rounds. Each round writes keys of its own during one fault, and then compares them. The same watchers follow
all rounds, and two more join in each. At the end, all keys are compared again. All the time, the watchers that get
values check that their copy is a moment whenever `more` is false, and that no key arrives before an earlier commit.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from random import Random
from typing import Any, Final

from kvcore.testing.waiting import eventually
from tests.consistency.feed.database import Sql
from tests.consistency.feed.watchers import State, Totals, Watcher
from tests.consistency.feed.writers import write, write_related_keys

_PREFIXES: Final = ("feed-check/a/", "feed-check/b/")
_WRITERS: Final = 6
_EVENTS: Final = 1500
"""How many events the watchers get before and after each fault."""
_GRACE_S: Final = 5.0
"""A change is missed if a watcher is told this much later that it has caught up."""
_STALL_TIMEOUT_S: Final = 180.0


@dataclass
class Checker:
    """One run on these nodes. `random` decides what is written, but not the timing."""

    urls: Sequence[str]
    sql: Sql
    random: Random
    totals: Totals = field(default_factory=Totals)

    async def run(self, faults: Iterable[Callable[[], Awaitable[None]]]) -> None:
        """Run a round for each fault, and add the results to `totals`.

        A watcher that is stuck or gets 410 ends the run.
        """
        a, b = _PREFIXES
        make_watcher = partial(Watcher, totals=self.totals)
        watchers = [
            make_watcher("stream", stream=True),
            make_watcher("stream with values", stream=True, prefix=a, values=True),
            make_watcher("hopping stream", stream=True, values=True, switch_node_after=37),
            make_watcher("slow stream", stream=True, prefix=b, switch_node_after=400, delay_s=4),
            make_watcher("poll", cursor="beginning"),
            make_watcher("small pages", prefix=b, values=True, limit=5, delay_s=0.02),
            make_watcher("hopping poll", prefix=a, switch_node_after=11),
            make_watcher("slow poll", values=True, delay_s=3),
        ]

        async def have_started() -> bool:
            return all(watcher.caught_up_at for watcher in watchers)

        transactions = (self.sql.hold_transactions(self._child_random(), self.totals.counts) for _ in range(2))
        async with self.sql.late_commits(), _background_tasks(transactions), self._run_watchers(watchers):
            await eventually(have_started, what="that every watcher has a cursor")
            for number, fault in enumerate(faults):
                await self._round(watchers, (f"{a}{number}/", f"{b}{number}/"), fault)
            await self._compare(watchers, _PREFIXES)

    async def _round(
        self, watchers: Sequence[Watcher], prefixes: tuple[str, str], fault: Callable[[], Awaitable[None]]
    ) -> None:
        make_watcher = partial(Watcher, totals=self.totals, cursor="beginning", values=self.random.random() < 0.5)
        late_watchers = [
            make_watcher("joining stream", prefix=prefixes[0], stream=True, switch_node_after=23, delay_s=0.1),
            make_watcher("joining poll", prefix=prefixes[1], limit=7, switch_node_after=8),
        ]
        stop = asyncio.Event()
        work = [
            write(self._nodes(n), prefixes, self._child_random(), self.totals.counts, stop) for n in range(_WRITERS)
        ]
        work += [write_related_keys(self._nodes(n), prefixes[n], self._child_random(), stop) for n in range(2)]
        if self.sql.is_postgresql:
            work.append(self._write_with_sql(prefixes, self._child_random(), stop))
        async with _background_tasks(work) as writers:
            await self._wait_for_events()
            async with self._run_watchers(late_watchers):
                await fault()
                await self._wait_for_events()
                stop.set()
                await asyncio.wait(writers)
                await self._compare([*watchers, *late_watchers], prefixes)

    async def _write_with_sql(self, prefixes: Sequence[str], random: Random, stop: asyncio.Event) -> None:
        while not stop.is_set():
            key = f"{random.choice(prefixes)}sql/{random.getrandbits(64):x}"
            await self.sql.write_slowly(key, random, self.totals.counts)

    async def _wait_for_events(self) -> None:
        goal = self.totals.counts["events"] + _EVENTS

        async def have_arrived() -> bool:
            return self.totals.counts["events"] >= goal

        await eventually(have_arrived, timeout_s=_STALL_TIMEOUT_S, what="that watchers get events")

    async def _compare(self, watchers: Sequence[Watcher], prefixes: tuple[str, ...]) -> None:
        """Wait until each watcher agrees with the store or has caught up, and record the differences."""
        stored: dict[str, State] = {}
        changed_at = time.monotonic()

        def is_behind(watcher: Watcher) -> bool:
            watcher.compare(stored, prefixes, trial := Totals())
            return bool(trial.violations) and watcher.caught_up_at < changed_at + _GRACE_S

        while True:
            # Workers may still be applying accepted writes.
            if (latest := await self.sql.stored(prefixes)) != stored:
                stored, changed_at = latest, time.monotonic()
            elif behind := [watcher for watcher in watchers if is_behind(watcher)]:
                assert time.monotonic() < changed_at + _STALL_TIMEOUT_S, (
                    f"stuck: {[(watcher.name, watcher.cursor) for watcher in behind]}"
                )
            else:
                break
            await asyncio.sleep(0.5)  # each comparison reads the store
        for watcher in watchers:
            watcher.compare(stored, prefixes, self.totals)

    @asynccontextmanager
    async def _run_watchers(self, watchers: Sequence[Watcher]) -> AsyncIterator[None]:
        async with _background_tasks(watcher.follow(self._nodes(number)) for number, watcher in enumerate(watchers)):
            yield

    def _nodes(self, number: int) -> Sequence[str]:
        return self.urls[::-1] if number % 2 else self.urls

    def _child_random(self) -> Random:
        return Random(self.random.random())


@asynccontextmanager
async def _background_tasks(coroutines: Iterable[Coroutine[Any, Any, None]]) -> AsyncIterator[list[asyncio.Task[None]]]:
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(coroutine) for coroutine in coroutines]
        try:
            yield tasks
        finally:
            # httpx can swallow a cancellation while it connects.
            while running := [task for task in tasks if task.cancel()]:
                await asyncio.wait(running, timeout=5)
