"""Explores every interleaving of what can happen to one key, using the product's own functions.

The actors are writers (through the queue, straight to the store, or both when a confirm is lost), readers, workers,
invalidators, an evictor, an outage of the cache, and crashes of nodes and workers, whose messages are delivered again. `kvcore.slots`
decides about the slot, `kvcore.model.judge` about the store, and `kvcore.node.applying.refreshes` what the cache is told.
Versions are assigned beforehand, so clocks need not agree.

At rest, the store has the newest acknowledged version, and the slot is absent, a lease, or the version in the store.
At any time, a reader finds only accepted writes in the cache, and nothing older than an invalidator has confirmed, except an
accepted write that the workers have not finished. The log has one record per version, so a position in it is a version.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import cache
from typing import Literal, NamedTuple, TypeVar

from kvcore import slots
from kvcore.backends import Refresh
from kvcore.config.settings import CacheSettings
from kvcore.model import ZERO, Entry, Mutation, Outcome, Verdict, Version, judge, version_at, version_base, version_ms
from kvcore.node.applying import Lifetimes, refreshes
from kvcore.slots import Reservation, Slot

__all__ = ("ACCEPTED", "AMBIGUOUS", "DIRECT", "EARLY", "PROMPT", "QUEUED", "Fault", "Rules", "Setting", "explore")

Act = Literal["reserves", "publishes", "installs", "publishes and installs", "commits", "refreshes"]
Path = tuple[Act, ...]

ACCEPTED: Path = ("reserves", "publishes", "installs", "commits", "refreshes")
"""The writer responds after the install if the slot shows its write. Otherwise it goes to the store too."""
QUEUED: Path = ("reserves", "publishes", "installs")
"""The same when the writer cannot reach the store."""
DIRECT: Path = ("reserves", "commits", "refreshes")
AMBIGUOUS: Path = ("reserves", "publishes", "commits", "refreshes")
"""The queue's confirm is lost, so the writer goes to the store too."""
PROMPT: Path = ("reserves", "publishes and installs")
"""Nothing happens between the confirm and the install."""
EARLY: Path = ("reserves", "installs", "publishes")
"""Not a path of the product. It shows why the install comes last."""

_ACCEPTING = frozenset({"publishes", "publishes and installs", "commits"})


@dataclass(frozen=True)
class Rules:
    """The protocol's functions. Tests replace one of them to break a rule."""

    reserve: Callable[..., tuple[Slot, Reservation]] = slots.reserve
    install: Callable[[Slot, Entry, str], Slot] = slots.install
    refresh: Callable[[Slot, Version, Entry | None, str], Slot] = slots.refresh
    judge: Callable[[Mutation, Entry | None, int], Outcome] = judge
    refreshes: Callable[..., list[Refresh]] = refreshes
    repair: Callable[[Slot, Version, Entry | None, str], Slot] = slots.refresh
    """The invalidator's refresh."""
    reads_ends_first: bool = True
    clears: bool = True


@dataclass(frozen=True)
class Setting:
    """Who takes part, and how often each fault may happen."""

    writers: tuple[Path, ...] = (QUEUED, QUEUED)
    readers: int = 1
    workers: int = 2
    evictions: int = 0
    api_crashes: int = 0
    worker_crashes: int = 0
    put_off: int = 0
    """Refreshes that go to the channel "refreshes" because the worker cannot reach the cache, unless the log covers them."""
    lost: int = 0
    """Refreshes that a worker forgets. The product's workers never do."""
    rejected: int = 0
    """The version that the store rejects; 0: none."""
    invalidators: int = 0
    resets: int = 0
    """The cache loses everything, including its checkpoint."""
    reads_own_writes: bool = False
    """Also check that a read sees every acknowledged write. For that, clocks agree and only leases are evicted."""


class Fault(NamedTuple):
    """What is wrong, and the shortest way there."""

    what: str
    trace: tuple[str, ...]


class Writer(NamedTuple):
    """`done` counts the acts of its path; `stored` is the store's version after its commit."""

    done: int = 0
    stored: int = 0
    crashed: bool = False


class Reader(NamedTuple):
    """A reader that is not granted the lease leaves at once; `found` is the version it read."""

    at: Literal["starts", "leased", "read", "left"]
    found: int = 0


class Job(NamedTuple):
    """A message that a worker handles; `stored` is the store's version after the commit, -1 before it."""

    number: int
    stored: int = -1


class Round(NamedTuple):
    """A round of an invalidator, with the end of the log and the checkpoint that it has read."""

    at: Literal["starts", "has the end", "has the checkpoint", "saves"] = "starts"
    end: int = 0
    checkpoint: int | None = None


class Chances(NamedTuple):
    """The faults that may still happen."""

    evictions: int
    api_crashes: int
    worker_crashes: int
    put_off: int
    lost: int
    resets: int


class State(NamedTuple):
    """The whole system. The queue, the channel and the jobs are sorted, because their order does not matter."""

    store: int
    queue: tuple[int, ...]
    channel: tuple[Version, ...]
    slot: Slot
    writers: tuple[Writer, ...]
    readers: tuple[Reader, ...]
    jobs: tuple[Job, ...]
    chances: Chances
    rounds: tuple[Round, ...]
    checkpoint: int | None = 0
    confirmed: int = 0
    """The highest checkpoint so far. Nodes rely on it even after the cache has lost it."""


Step = tuple[str, State]

_LIFETIMES = Lifetimes(CacheSettings(backend="none"))


def _version(number: int) -> Version:
    return version_at(number)


def _number(version: Version) -> int:
    return version_ms(version_base(version))


@cache
def _entry(number: int) -> Entry:
    return Entry(_version(number), b"value") if number else Entry(ZERO)


def explore(setting: Setting, rules: Rules) -> Fault | None:
    """Visit every reachable state, nearest first, until one is wrong."""
    model = _Model(setting, rules)
    first = model.first()
    came_from: dict[State, Step | None] = {first: None}
    waiting = deque([first])
    while waiting:
        state = waiting.popleft()
        if what := model.fault(state):
            return Fault(what, _trace(came_from, state))
        for label, following in model.steps(state):
            if following not in came_from:
                came_from[following] = (label, state)
                waiting.append(following)
    return None


def _trace(came_from: dict[State, Step | None], state: State) -> tuple[str, ...]:
    labels: list[str] = []
    while came := came_from[state]:
        label, state = came
        labels.append(label)
    return tuple(reversed(labels))


class _Model:
    """The steps that the actors can take. The product's functions are pure, so their results are cached."""

    def __init__(self, setting: Setting, rules: Rules) -> None:
        self._setting = setting
        self._rules = rules
        self._reserve = cache(rules.reserve)
        self._install = cache(rules.install)
        self._commit = cache(self._committed)
        self._told = cache(self._what_is_told)
        self._refreshed = cache(self._slot_refreshed)

    def first(self) -> State:
        """Return the state in which nothing has happened."""
        of = self._setting
        chances = Chances(of.evictions, of.api_crashes, of.worker_crashes, of.put_off, of.lost, of.resets)
        writers, readers = (Writer(),) * len(of.writers), (Reader("starts"),) * of.readers
        return State(0, (), (), None, writers, readers, (), chances, (Round(),) * of.invalidators)

    def steps(self, state: State) -> Iterator[Step]:
        """Yield what can happen next, by name, and the state after it."""
        for number in range(1, len(state.writers) + 1):
            yield from self._writer(state, number)
        for i in range(len(state.readers)):
            yield from self._reader(state, i)
        if len(state.jobs) < self._setting.workers:
            for number in dict.fromkeys(state.queue):
                jobs = _with(state.jobs, Job(number))
                yield f"K takes v{number}", state._replace(queue=_without(state.queue, number), jobs=jobs)
        for job in dict.fromkeys(state.jobs):
            yield from self._worker(state, job)
        for version in dict.fromkeys(state.channel):
            yield from self._late_refresh(state, version)
        for i in range(len(state.rounds)):
            yield from self._invalidator(state, i)
        if left := _less(state.chances, "resets"):
            yield "the cache restarts", state._replace(slot=None, checkpoint=None, chances=left)
        is_kept = self._setting.reads_own_writes and isinstance(state.slot, Entry)
        if state.slot is not None and not is_kept and (left := _less(state.chances, "evictions")):
            yield "eviction", state._replace(slot=None, chances=left)

    def fault(self, state: State) -> str | None:
        """Say what is wrong with a state, if anything is."""
        cached = _number(state.slot.version) if isinstance(state.slot, Entry) else None
        if cached and not self._accepted(state, cached):
            return f"a reader can see v{cached}, which was not accepted"
        if cached is not None and cached < state.confirmed and not _is_pending(state, cached):
            return f"stale: the cache has v{cached}, although v{state.confirmed} was confirmed"
        if self._setting.reads_own_writes:
            seen = state.store if cached is None else cached
            if any(self._answered(state, n) for n in range(seen + 1, len(state.writers) + 1)):
                return f"a read misses an acknowledged write, and gets v{seen}"
        if not self._at_rest(state):
            return None
        answered = (n for n in range(1, len(state.writers) + 1) if self._answered(state, n))
        newest = max((n for n in answered if n != self._setting.rejected), default=0)
        if state.store < newest:
            return f"the acknowledged v{newest} is lost: the store has v{state.store}"
        if cached is not None and cached != state.store:
            return f"stale: the cache has v{cached}, the store v{state.store}"
        return None

    def _accepted(self, state: State, number: int) -> bool:
        return not _ACCEPTING.isdisjoint(self._setting.writers[number - 1][: state.writers[number - 1].done])

    def _answered(self, state: State, number: int) -> bool:
        return state.writers[number - 1].done == len(self._setting.writers[number - 1])

    def _at_rest(self, state: State) -> bool:
        if state.queue or state.jobs or state.channel or any(reader.at != "left" for reader in state.readers):
            return False
        if state.rounds and state.checkpoint != state.store:
            return False
        return all(writer.crashed or self._answered(state, n) for n, writer in enumerate(state.writers, 1))

    # --- writers ------------------------------------------------------------------------------------------------------

    def _writer(self, state: State, number: int) -> Iterator[Step]:
        writer = state.writers[number - 1]
        if writer.crashed or self._answered(state, number):
            return
        act = self._setting.writers[number - 1][writer.done]
        if self._setting.reads_own_writes and writer.done and not all(w.done for w in state.writers[:number]):
            return  # a writer takes its version after its lease, so the older ones have reserved by now
        yield f"W{number} {act}", self._after(act, state, number, writer)
        if writer.done and (left := _less(state.chances, "api_crashes")):
            writers = _put(state.writers, number - 1, Writer(writer.done, crashed=True))
            yield f"W{number} crashes", state._replace(writers=writers, chances=left)

    def _after(self, act: Act, state: State, number: int, writer: Writer) -> State:
        store, queue, slot, token, stored = state.store, state.queue, state.slot, f"w{number}", 0
        done = writer.done + 1
        match act:
            case "reserves":
                slot, _ = self._reserve(slot, token, reader=False)
            case "publishes":
                queue = _with(queue, number)
            case "installs":
                slot = self._install(slot, _entry(number), token)
                if self._setting.writers[number - 1] == ACCEPTED and slots.shows(slot, _version(number)):
                    done = len(ACCEPTED)
            case "publishes and installs":
                queue, slot = _with(queue, number), self._install(slot, _entry(number), token)
            case "commits":
                store, stored = self._commit(store, number)
            case "refreshes":
                slot = self._refreshed(slot, number, writer.stored, token)
        writers = _put(state.writers, number - 1, Writer(done, stored))
        return state._replace(store=store, queue=queue, slot=slot, writers=writers)

    # --- readers ------------------------------------------------------------------------------------------------------

    def _reader(self, state: State, i: int) -> Iterator[Step]:
        reader, token = state.readers[i], f"r{i}"
        if reader.at == "starts":
            slot, lease = self._reserve(state.slot, token, reader=True)
            name = "hits" if slots.read(state.slot) else "misses"
            yield f"R{i + 1} {name}", _moved(state, i, Reader("leased" if lease.granted else "left"), slot)
        elif reader.at == "leased":
            found = state.store
            yield f"R{i + 1} reads v{found}", _moved(state, i, Reader("read", found), state.slot)
        elif reader.at == "read":
            slot = self._install(state.slot, _entry(reader.found), token)
            yield f"R{i + 1} fills v{reader.found}", _moved(state, i, Reader("left"), slot)
        if reader.at in ("leased", "read") and (left := _less(state.chances, "api_crashes")):
            yield f"R{i + 1} crashes", _moved(state._replace(chances=left), i, Reader("left"), state.slot)

    # --- workers ------------------------------------------------------------------------------------------------------

    def _worker(self, state: State, job: Job) -> Iterator[Step]:
        name, others = f"v{job.number}", _without(state.jobs, job)
        without = state._replace(jobs=others)
        if job.stored < 0:
            store, stored = self._commit(state.store, job.number)
            yield f"K commits {name}", state._replace(store=store, jobs=_with(others, Job(job.number, stored)))
        else:
            for token in ("", f"w{job.number}"):  # a writer that got no response to its reserve sends none
                slot = self._refreshed(state.slot, job.number, job.stored, token)
                yield f"K refreshes {name}, acknowledges", without._replace(slot=slot)
                if left := _less(state.chances, "worker_crashes"):
                    queue = _with(state.queue, job.number)
                    yield f"K refreshes {name}, crashes", without._replace(slot=slot, queue=queue, chances=left)
            if left := _less(state.chances, "put_off"):
                is_logged = bool(state.rounds) and job.stored == job.number
                version = self._told(job.number, job.stored, "").version
                channel = state.channel if is_logged else _with(state.channel, version)
                yield f"K puts {name}'s refresh off, acknowledges", without._replace(channel=channel, chances=left)
            if left := _less(state.chances, "lost"):
                yield f"K forgets {name}'s refresh, acknowledges", without._replace(chances=left)
        if left := _less(state.chances, "worker_crashes"):
            yield f"K crashes with {name}", without._replace(queue=_with(state.queue, job.number), chances=left)

    def _late_refresh(self, state: State, version: Version) -> Iterator[Step]:
        slot = self._rules.refresh(state.slot, version, None, "")
        name = f"the refresh of v{_number(version)} comes"
        yield name, state._replace(slot=slot, channel=_without(state.channel, version))
        if left := _less(state.chances, "worker_crashes"):
            yield f"{name}, and will come again", state._replace(slot=slot, chances=left)

    # --- invalidators -------------------------------------------------------------------------------------------------

    def _invalidator(self, state: State, i: int) -> Iterator[Step]:
        at, end, checkpoint = state.rounds[i]
        if at == "starts":
            if state.checkpoint == state.store:
                return
            name, following = f"reads the end v{state.store}", Round("has the end", state.store)
        elif at == "has the end":
            is_done = state.checkpoint is not None and state.checkpoint >= end
            name = "reads the checkpoint"
            following = Round() if is_done else Round("has the checkpoint", end, state.checkpoint)
        elif at == "has the checkpoint":
            if checkpoint is None:
                name, slot = "clears", None if self._rules.clears else state.slot
            else:
                name, slot = "repairs", self._rules.repair(state.slot, _version(end), None, "")
            state, following = state._replace(slot=slot), Round("saves", end, checkpoint)
        else:
            end = end if self._rules.reads_ends_first else state.store
            name, following = f"tries to save v{end}", Round()
            if state.checkpoint == checkpoint:
                state = state._replace(checkpoint=end, confirmed=max(state.confirmed, end))
        yield f"I{i + 1} {name}", state._replace(rounds=_put(state.rounds, i, following))

    # --- the product's functions, by number -----------------------------------------------------------------------------

    def _committed(self, store: int, number: int) -> tuple[int, int]:
        """Return what the store holds after an apply, and what it answers that it holds."""
        if number == self._setting.rejected:
            return store, store
        outcome = self._rules.judge(Mutation("key", _entry(number)), _entry(store) if store else None, 0)
        return number if outcome.verdict is Verdict.APPLIED else store, _number(outcome.version)

    def _what_is_told(self, number: int, stored: int, token: str) -> Refresh:
        verdict = Verdict.REJECTED if number == self._setting.rejected else Verdict.APPLIED
        write = Mutation("key", _entry(number), token=token)
        (refresh,) = self._rules.refreshes([write], [Outcome(verdict, _version(stored))], _LIFETIMES)
        return refresh

    def _slot_refreshed(self, slot: Slot, number: int, stored: int, token: str) -> Slot:
        told = self._told(number, stored, token)
        return self._rules.refresh(slot, told.version, told.entry, told.token)


def _is_pending(state: State, number: int) -> bool:
    """Return True if the workers have not finished an accepted write."""
    is_put_off = any(version > _version(number) for version in state.channel)
    return is_put_off or number in state.queue or any(job.number == number for job in state.jobs)


def _less(chances: Chances, what: str) -> Chances | None:
    """Use up one chance; return None if there is none left."""
    left: int = getattr(chances, what)
    return chances._replace(**{what: left - 1}) if left else None


def _moved(state: State, i: int, reader: Reader, slot: Slot) -> State:
    return state._replace(readers=_put(state.readers, i, reader), slot=slot)


T = TypeVar("T")
S = TypeVar("S", bound="int | str | Job")


def _put(items: tuple[T, ...], i: int, item: T) -> tuple[T, ...]:
    return (*items[:i], item, *items[i + 1 :])


def _with(items: tuple[S, ...], item: S) -> tuple[S, ...]:
    return tuple(sorted((*items, item)))


def _without(items: tuple[S, ...], item: S) -> tuple[S, ...]:
    i = items.index(item)
    return (*items[:i], *items[i + 1 :])
