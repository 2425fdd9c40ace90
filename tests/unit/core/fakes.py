"""Minimal backends for the three tiers, which fail on demand."""

from __future__ import annotations

import asyncio
from collections import Counter, deque
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from typing import ClassVar, Final, Literal, NoReturn, TypeVar

from kvcore import slots
from kvcore.backends import (
    Ability,
    CachePage,
    CacheStats,
    Channel,
    Install,
    Limits,
    Listed,
    LogEnds,
    Message,
    Purged,
    QueueStats,
    Record,
    RecordHead,
    RecordId,
    Refresh,
    Reserve,
    Scanned,
    StoreStats,
    record_of,
)
from kvcore.errors import OverloadedError, UnavailableError
from kvcore.model import Entry, Mutation, Outcome, Verdict, Version, is_final, judge
from kvcore.slots import Reservation, Slot

__all__ = ("EPOCH_MS", "FakeCache", "FakeQueue", "FakeStore", "Fault", "Faults", "LoggingStore", "loop_ms")

T = TypeVar("T")

EPOCH_MS: Final = 1_700_000_000_000

Fault = Literal["before", "after", "hang", "hang after", "full", "bug"]
"""A call fails or hangs, before or after it has had its effect; or the backend is full, or has a bug."""


def loop_ms() -> int:
    """Return the time of the running loop as a wall clock, in Unix milliseconds."""
    return EPOCH_MS + int(asyncio.get_running_loop().time() * 1000)


class Faults:
    """The faults of one backend: those planned for the next calls, and then `always`."""

    def __init__(self) -> None:
        self.always: Fault | None = None
        self.planned: deque[Fault | None] = deque()
        self.calls: Counter[str] = Counter()
        self._healed = asyncio.Event()

    def heal(self) -> None:
        """Work from now on; calls that hang fail."""
        self.always = None
        self.planned.clear()
        self._healed.set()
        self._healed = asyncio.Event()

    async def around(self, name: str, do: Callable[[], T]) -> T:
        """Do something, with the next fault."""
        self.calls[name] += 1
        fault = self.planned.popleft() if self.planned else self.always
        healed = self._healed
        await asyncio.sleep(0)
        if fault == "hang":
            await _until_lost(healed)
        if fault == "before":
            raise UnavailableError("the server is down", outcome="not-applied")
        if fault == "full":
            raise OverloadedError("the server is full")
        if fault == "bug":
            raise KeyError("a bug in the backend")
        result = do()
        await asyncio.sleep(0)
        if fault == "hang after":
            await _until_lost(healed)
        if fault == "after":
            raise UnavailableError("the connection was lost")
        return result


async def _until_lost(healed: asyncio.Event) -> NoReturn:
    await healed.wait()
    raise UnavailableError("the connection was lost")


class FakeCache:
    """Slots in a dict."""

    abilities: ClassVar = frozenset({Ability.SHARED})

    def __init__(self) -> None:
        self.faults = Faults()
        self.slots: dict[str, tuple[Slot, int]] = {}
        self.saved = ""
        self.fences: list[Version] = []

    def slot(self, key: str) -> Slot:
        """Return the slot of a key."""
        slot, ends_ms = self.slots.get(key, (None, 0))
        return slot if loop_ms() < ends_ms else None

    def _move(self, key: str, slot: Slot, lifetime_ms: int) -> None:
        if slot is not self.slot(key):
            self.slots[key] = (slot, loop_ms() + lifetime_ms)

    async def read(self, keys: Sequence[str]) -> Sequence[Entry | None]:
        return await self.faults.around("read", lambda: [slots.read(self.slot(key)) for key in keys])

    async def reserve(self, asked: Sequence[Reserve]) -> Sequence[Reservation]:
        def do() -> list[Reservation]:
            answers = []
            for one in asked:
                slot, answer = slots.reserve(self.slot(one.key), one.token, reader=one.reader)
                self._move(one.key, slot, one.lifetime_ms)
                answers.append(answer)
            return answers

        return await self.faults.around("reserve", do)

    async def install(self, installs: Sequence[Install]) -> Sequence[bool]:
        def do(fill: Install) -> bool:
            if not (fill.accepted and any(fill.entry.version < fence for fence in self.fences)):
                self._move(fill.key, slots.install(self.slot(fill.key), fill.entry, fill.token), fill.lifetime_ms)
            return slots.shows(self.slot(fill.key), fill.entry.version)

        return await self.faults.around("install", lambda: list(map(do, installs)))

    async def refresh(self, refreshes: Sequence[Refresh]) -> Sequence[bool]:
        def do(fresh: Refresh) -> bool:
            before = self.slot(fresh.key)
            self._move(fresh.key, slots.refresh(before, fresh.version, fresh.entry, fresh.token), fresh.lifetime_ms)
            return slots.is_stale(before, fresh.version)

        return await self.faults.around("refresh", lambda: list(map(do, refreshes)))

    async def fence(self, version: Version) -> None:
        await self.faults.around("fence", lambda: self.fences.append(version))

    async def scan(self, prefix: str, cursor: str | None) -> CachePage:
        def do() -> CachePage:
            entries = {key: slots.read(self.slot(key)) for key in self.slots if key.startswith(prefix)}
            return CachePage({key: entry.version for key, entry in entries.items() if entry is not None}, None)

        return await self.faults.around("scan", do)

    async def checkpoint(self) -> str:
        return await self.faults.around("checkpoint", lambda: self.saved)

    async def save_checkpoint(self, previous: str, checkpoint: str) -> bool:
        def do() -> bool:
            if is_unchanged := self.saved == previous:
                self.saved = checkpoint
            return is_unchanged

        return await self.faults.around("save_checkpoint", do)

    async def clear(self) -> None:
        await self.faults.around("clear", self.slots.clear)

    async def stats(self) -> CacheStats:
        return CacheStats(keys_count=len(self.slots), memory_used_bytes=0, hits=0, misses=0, evictions=0)

    async def ping(self) -> str:
        return await self.faults.around("ping", lambda: "a fake")


class FakeDelivery:
    """Messages that a consumer has taken."""

    def __init__(self, queue: FakeQueue, messages: Sequence[Message]) -> None:
        self._queue = queue
        self.messages = messages
        self.settled = False

    async def settle(self, outcomes: Sequence[Outcome]) -> None:
        await self._queue.faults.around("settle", lambda: self._settle(outcomes))

    def _settle(self, outcomes: Sequence[Outcome]) -> None:
        self.settled = True
        for message, outcome in zip(self.messages, outcomes, strict=True):
            if outcome.verdict is Verdict.REJECTED:
                self._queue.dead.append((message.mutation, outcome.reason))
            if probe := self._queue.probes.pop(message.mutation.version, None):
                probe.set()


class FakeQueue:
    """Two lists of messages."""

    abilities: ClassVar = frozenset({Ability.SHARED, Ability.DURABLE})

    def __init__(self, bound: int = 10_000) -> None:
        self.faults = Faults()
        self.waiting: dict[Channel, list[Message]] = {"writes": [], "refreshes": []}
        self.in_hand: dict[Channel, int] = {"writes": 0, "refreshes": 0}
        self.probes: dict[Version, asyncio.Event] = {}
        self.dead: list[tuple[Mutation, str]] = []
        self.bound = bound
        self._arrived = asyncio.Event()

    @property
    def is_empty(self) -> bool:
        """Tell whether no message waits or is being handled."""
        return not any(self.waiting.values()) and not any(self.in_hand.values())

    async def publish(self, channel: Channel, mutations: Sequence[Mutation]) -> None:
        if len(self.waiting[channel]) + len(mutations) > self.bound:
            raise OverloadedError("the queue is full")
        messages = [Message(mutation) for mutation in mutations]
        await self.faults.around(f"publish {channel}", lambda: self._put(channel, len(self.waiting[channel]), messages))

    def _put(self, channel: Channel, place: int, messages: Sequence[Message]) -> None:
        self.waiting[channel][place:place] = messages
        self._arrived.set()

    async def probe(self, mutation: Mutation) -> None:
        settled = self.probes[mutation.version] = asyncio.Event()
        await self.publish("writes", [mutation])
        await settled.wait()

    @asynccontextmanager
    async def consume(self, channel: Channel, limit: int) -> AsyncIterator[AsyncIterator[FakeDelivery]]:
        taken: list[FakeDelivery] = []

        async def deliveries() -> AsyncGenerator[FakeDelivery, None]:
            while True:
                while not self.waiting[channel]:
                    self._arrived.clear()
                    await self._arrived.wait()
                delivery = await self.faults.around("take", lambda: self._take(channel, limit, taken))
                yield delivery
                if delivery.settled:
                    taken.remove(delivery)
                    self.in_hand[channel] -= len(delivery.messages)

        iterator = deliveries()
        try:
            yield iterator
        finally:
            await iterator.aclose()
            for delivery in taken:
                self.in_hand[channel] -= len(delivery.messages)
                if not delivery.settled:
                    self._put(channel, 0, [Message(m.mutation, redelivered=True) for m in delivery.messages])

    def _take(self, channel: Channel, limit: int, taken: list[FakeDelivery]) -> FakeDelivery:
        delivery = FakeDelivery(self, self.waiting[channel][:limit])
        del self.waiting[channel][:limit]
        self.in_hand[channel] += len(delivery.messages)
        taken.append(delivery)
        return delivery

    async def stats(self) -> QueueStats:
        waiting: dict[Channel, int] = {channel: len(messages) for channel, messages in self.waiting.items()}
        return QueueStats(waiting=waiting, unsettled=dict(self.in_hand), consumers={})

    async def ping(self) -> str:
        return await self.faults.around("ping", lambda: "a fake")


class FakeStore:
    """Entries in a dict, guarded by `judge`."""

    abilities: ClassVar[frozenset[Ability]] = frozenset(
        {Ability.SHARED, Ability.DURABLE, Ability.LISTING, Ability.FENCES, Ability.IDEMPOTENCY}
    )
    limits = Limits(max_key_bytes=65_536, max_value_bytes=1 << 20)

    def __init__(self) -> None:
        self.faults = Faults()
        self.entries: dict[str, Entry] = {}
        self.fences: dict[Version, str] = {}
        self.poison: set[bytes] = set()
        """Values that this store rejects."""
        self.bugs: set[bytes] = set()
        """Values that make this store fail."""
        self.unanswered: set[bytes] = set()
        """Values for which this store returns no outcome."""
        self.bug: BaseException = KeyError("a bug in the backend")
        self.stuck: set[bytes] = set()
        """Values for which this store is unavailable."""
        self.answered: dict[bytes, Outcome] = {}
        self.history: list[Mutation] = []
        """The mutations that changed an entry, in order."""
        self.gets_at_once = 1000
        self.unread: set[str] = set()
        """Keys that make `get` return nothing."""
        self.forgettable = 0
        """How many rows the next purge removes."""

    async def get(self, keys: Sequence[str]) -> Sequence[Entry | None]:
        asked = keys[: self.gets_at_once] if self.unread.isdisjoint(keys) else []
        return await self.faults.around("get", lambda: [self.entries.get(key) for key in asked])

    async def versions(self, keys: Sequence[str]) -> Sequence[Version | None]:
        held = [self.entries.get(key) for key in keys]
        return await self.faults.around("versions", lambda: [None if one is None else one.version for one in held])

    async def apply(self, mutations: Sequence[Mutation]) -> Sequence[Outcome]:
        assert len({mutation.key for mutation in mutations}) == len(mutations), "a key appears once in a call"
        answered = [one for one in mutations if one.entry.value not in self.unanswered]
        return await self.faults.around("apply", lambda: [self._apply(one) for one in answered])

    def _apply(self, mutation: Mutation) -> Outcome:
        if mutation.entry.value in self.bugs:
            raise self.bug
        if mutation.entry.value in self.stuck:
            raise UnavailableError("no majority for this key")
        if mutation.entry.value in self.poison:
            return Outcome(Verdict.REJECTED, reason="poison")
        if mutation.request_id in self.answered:
            return self.answered[mutation.request_id]
        held = self.entries.get(mutation.key)
        fences = [version for version, prefix in self.fences.items() if mutation.key.startswith(prefix)]
        outcome = judge(mutation, held, loop_ms(), fences)
        if mutation.request_id and is_final(mutation, outcome):
            self.answered[mutation.request_id] = outcome
        if outcome.verdict is Verdict.APPLIED:
            if held is None or held.version != mutation.version:
                self.history.append(mutation)
            self.entries[mutation.key] = mutation.entry
        return outcome

    async def scan(self, prefix: str, after: str | None, limit: int) -> Scanned:
        def do() -> Scanned:
            listed = [
                Listed(key, entry.version, len(entry.value), entry.media_type, entry.expires_at_ms)
                for key, entry in sorted(self.entries.items())
                if key.startswith(prefix)
                and key > (after or "")
                and entry.value is not None
                and entry.is_live(loop_ms())
            ]
            return Scanned(listed[:limit], listed[limit - 1].key if len(listed) > limit else None)

        return await self.faults.around("scan", do)

    async def fence(self, prefix: str, version: Version) -> None:
        await self.faults.around("fence", lambda: self.fences.update({version: prefix}))

    async def purge(self, before: Version, limit: int) -> Purged:
        return await self.faults.around("purge", self._purge)

    def _purge(self) -> Purged:
        removed, self.forgettable = self.forgettable, 0
        return Purged(removed, more=False)

    async def stats(self) -> StoreStats:
        return StoreStats()

    async def ping(self) -> str:
        return await self.faults.around("ping", lambda: "a fake")


class LoggingStore(FakeStore):
    """A fake store whose history is its change log."""

    abilities = FakeStore.abilities | {Ability.CHANGES}
    epoch = 0

    async def log_ends(self) -> LogEnds:
        return await self.faults.around("log_ends", lambda: LogEnds(epoch=self.epoch, numbers=(len(self.history),)))

    async def log_heads(self, ids: Sequence[RecordId]) -> Sequence[RecordHead | None]:
        return [RecordHead(number, 1) if number <= len(self.history) else None for _, number in ids]

    async def log_records(self, ids: Sequence[RecordId]) -> Sequence[Record | None]:
        return [record_of(self.history[number - 1 : number]) or None for _, number in ids]

    async def trim_log(self, ids: Sequence[RecordId]) -> None:
        pass
