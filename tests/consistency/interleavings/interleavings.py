"""Explores every interleaving of what can happen to one key, using the product's own functions.

The actors are writers (through the queue, straight to the store, or both when a confirm is lost), readers, workers and
invalidators. A transaction is a direct writer of the keys that it may write, and takes no lease on the others. Slots
are evicted, the cache has outages, and nodes and workers crash. A request may fail, and then releases its lease later.

`kvcore.backends.slots` decides about the slot, `evaluate_mutation` about the store, and `build_refreshes` what the
cache is told. Versions are assigned beforehand, so clocks need not agree.

At rest, the store has the newest acknowledged version. The slot is empty, has that version, or has the lease of a node
that has crashed. At any time, a reader finds only accepted writes in the cache, and nothing older than an invalidator
has confirmed, except an accepted write that the workers have not finished. A release ends only the caller's lease.
The log has one record per version, so a position in it is a version.
"""

from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import cache
from typing import Literal, NamedTuple

from kvcore.backends import slots
from kvcore.backends.cache import RefreshRequest
from kvcore.backends.slots import Lease, Reservation, Slot
from kvcore.model import (
    ZERO,
    ApplyResult,
    ApplyStatus,
    Entry,
    Mutation,
    Version,
    evaluate_mutation,
    version_at,
    version_base,
    version_ms,
)
from kvcore.node.cache.refresher import build_refreshes
from kvcore.node.cache.ttl_policy import TtlPolicy
from tests.support.fake_cluster import make_settings

Action = Literal[
    "reserves", "publishes", "installs", "publishes and installs", "commits", "refreshes", "refreshes without its lease"
]
Path = tuple[Action, ...]

ACCEPTED: Path = ("reserves", "publishes", "installs", "commits", "refreshes")
"""The writer responds after the install if the slot shows its write. Otherwise it goes to the store too."""
QUEUED: Path = ("reserves", "publishes", "installs")
"""The same when the writer cannot reach the store."""
DIRECT: Path = ("reserves", "commits", "refreshes")
AMBIGUOUS: Path = ("reserves", "publishes", "commits", "refreshes")
"""The queue's confirm is lost, so the writer goes to the store too."""
LATE_RESERVE: Path = ("commits", "reserves", "refreshes without its lease")
"""The reserve has timed out, and reaches the cache after the commit."""
ATOMIC_INSTALL: Path = ("reserves", "publishes and installs")
"""Nothing happens between the confirm and the install."""
EARLY_INSTALL: Path = ("reserves", "installs", "publishes")
"""Not a path of the product. It shows why the install comes last."""

_ACCEPTING = frozenset({"publishes", "publishes and installs", "commits"})


@dataclass(frozen=True)
class Rules:
    """The protocol's functions. Tests replace one of them to break a rule."""

    reserve: Callable[..., tuple[Slot, Reservation]] = slots.reserve
    install: Callable[[Slot, Entry, str], Slot] = slots.install
    refresh: Callable[[Slot, Version, Entry | None, str], Slot] = slots.refresh
    evaluate: Callable[[Mutation, Entry | None, int], ApplyResult] = evaluate_mutation
    refreshes: Callable[..., list[RefreshRequest]] = build_refreshes
    repair: Callable[[Slot, Version, Entry | None, str], Slot] = slots.refresh
    """The invalidator's refresh."""
    release: Callable[[Slot, Version, Entry | None, str], Slot] = slots.refresh
    """The refresh of a request that has failed."""
    lease_id: Callable[[str], str] = str
    """The id of a reader's lease, given the name of its attempt."""
    reads_watermarks_first: bool = True
    clears: bool = True


@dataclass(frozen=True)
class Scenario:
    """Who takes part, and how often each fault may happen."""

    writers: tuple[Path, ...] = (QUEUED, QUEUED)
    readers: int = 1
    workers: int = 2
    evictions: int = 0
    failures: int = 0
    """Requests that end early, because a call has failed or timed out. The call may have taken effect."""
    api_crashes: int = 0
    worker_crashes: int = 0
    deferred: int = 0
    """Refreshes that a worker without a cache sends to the channel "refreshes", unless the log covers them."""
    lost: int = 0
    """Refreshes that a worker forgets. The product's workers never do."""
    rejected: int = 0
    """The version that the store rejects; 0: none."""
    invalidators: int = 0
    resets: int = 0
    """The cache loses everything, including its checkpoint."""
    reads_own_writes: bool = False
    """Also check that a read sees every acknowledged write. For that, clocks agree and only leases are evicted."""


class Violation(NamedTuple):
    """What is wrong, and the shortest way there."""

    message: str
    trace: tuple[str, ...]


class Writer(NamedTuple):
    """`steps_done` counts the actions of its path; `stored` is the store's version after its commit."""

    steps_done: int = 0
    stored: int = 0
    ended_early: bool = False


class Reader(NamedTuple):
    """A reader that is not granted the lease leaves at once; `version` is the version it read."""

    phase: Literal["starts", "leased", "read", "left"]
    version: int = 0


class Job(NamedTuple):
    """A message that a worker handles; `stored` is the store's version after the commit, -1 before it."""

    number: int
    stored: int = -1


class Round(NamedTuple):
    """A round of an invalidator, with the end of the log and the checkpoint that it has read."""

    phase: Literal["starts", "has the end", "has the checkpoint", "saves"] = "starts"
    end: int = 0
    checkpoint: int | None = None


class FaultBudget(NamedTuple):
    """The faults that may still happen."""

    evictions: int
    failures: int
    api_crashes: int
    worker_crashes: int
    deferred: int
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
    budget: FaultBudget
    rounds: tuple[Round, ...]
    checkpoint: int | None = 0
    confirmed: int = 0
    """The highest checkpoint so far. Nodes rely on it even after the cache has lost it."""
    releases: tuple[str, ...] = ()
    """The ids of the leases whose release is on its way."""
    released_too_much: bool = False


Step = tuple[str, State]

_TTL_POLICY = TtlPolicy(make_settings())


def _version(number: int) -> Version:
    return version_at(number)


def _number(version: Version) -> int:
    return version_ms(version_base(version))


@cache
def _entry(number: int) -> Entry:
    return Entry(_version(number), b"value") if number else Entry(ZERO)


def explore(scenario: Scenario, rules: Rules) -> Violation | None:
    """Visit every reachable state, nearest first, until one is wrong."""
    model = _Model(scenario, rules)
    first = model.first()
    parents: dict[State, Step | None] = {first: None}
    waiting = deque([first])
    while waiting:
        state = waiting.popleft()
        if message := model.find_violation(state):
            return Violation(message, _trace(parents, state))
        for label, next_state in model.steps(state):
            if next_state not in parents:
                parents[next_state] = (label, state)
                waiting.append(next_state)
    return None


def _trace(parents: dict[State, Step | None], state: State) -> tuple[str, ...]:
    labels: list[str] = []
    while step := parents[state]:
        label, state = step
        labels.append(label)
    return tuple(reversed(labels))


class _Model:
    """The steps that the actors can take. The product's functions are pure, so their results are cached."""

    def __init__(self, scenario: Scenario, rules: Rules) -> None:
        self._scenario = scenario
        self._rules = rules
        self._reserve = cache(rules.reserve)
        self._install = cache(rules.install)
        self._commit = cache(self._apply_commit)
        self._refresh_request = cache(self._build_refresh)
        self._refresh = cache(self._apply_refresh)

    def first(self) -> State:
        """Return the state in which nothing has happened."""
        scenario = self._scenario
        budget = FaultBudget(
            scenario.evictions,
            scenario.failures,
            scenario.api_crashes,
            scenario.worker_crashes,
            scenario.deferred,
            scenario.lost,
            scenario.resets,
        )
        writers, readers = (Writer(),) * len(scenario.writers), (Reader("starts"),) * scenario.readers
        return State(0, (), (), None, writers, readers, (), budget, (Round(),) * scenario.invalidators)

    def steps(self, state: State) -> Iterator[Step]:
        """Yield what can happen next, by name, and the state after it."""
        for number in range(1, len(state.writers) + 1):
            yield from self._writer(state, number)
        for i in range(len(state.readers)):
            yield from self._reader(state, i)
        if len(state.jobs) < self._scenario.workers:
            for number in dict.fromkeys(state.queue):
                jobs = _with(state.jobs, Job(number))
                yield f"K takes v{number}", state._replace(queue=_without(state.queue, number), jobs=jobs)
        for job in dict.fromkeys(state.jobs):
            yield from self._worker(state, job)
        for version in dict.fromkeys(state.channel):
            yield from self._late_refresh(state, version)
        for lease_id in dict.fromkeys(state.releases):
            yield f"the release of {lease_id} comes", self._release(state, lease_id)
        for i in range(len(state.rounds)):
            yield from self._invalidator(state, i)
        yield from self._cache_faults(state)

    def _cache_faults(self, state: State) -> Iterator[Step]:
        if remaining := _spend(state.budget, "resets"):
            yield "the cache restarts", state._replace(slot=None, checkpoint=None, budget=remaining)
        is_kept = self._scenario.reads_own_writes and isinstance(state.slot, Entry)
        if state.slot is not None and not is_kept and (remaining := _spend(state.budget, "evictions")):
            yield "eviction", state._replace(slot=None, budget=remaining)

    def find_violation(self, state: State) -> str | None:
        """Say what is wrong with a state, if anything is."""
        cached = _number(state.slot.version) if isinstance(state.slot, Entry) else None
        if state.released_too_much:
            return "a release has dropped what belongs to another request"
        if cached and not self._is_accepted(state, cached):
            return f"a reader can see v{cached}, which was not accepted"
        if cached is not None and cached < state.confirmed and not _is_pending(state, cached):
            return f"stale: the cache has v{cached}, although v{state.confirmed} was confirmed"
        if self._scenario.reads_own_writes:
            seen = state.store if cached is None else cached
            if any(self._is_acknowledged(state, n) for n in range(seen + 1, len(state.writers) + 1)):
                return f"a read misses an acknowledged write, and gets v{seen}"
        return self._find_violation_at_rest(state, cached) if self._is_quiescent(state) else None

    def _find_violation_at_rest(self, state: State, cached: int | None) -> str | None:
        acknowledged = (n for n in range(1, len(state.writers) + 1) if self._is_acknowledged(state, n))
        newest = max((n for n in acknowledged if n != self._scenario.rejected), default=0)
        if state.store < newest:
            return f"the acknowledged v{newest} is lost: the store has v{state.store}"
        if cached is not None and cached != state.store:
            return f"stale: the cache has v{cached}, the store v{state.store}"
        if isinstance(state.slot, Lease) and state.budget.api_crashes == self._scenario.api_crashes:
            return f"readers wait for the lease {state.slot.id}, which nobody will fill"
        return None

    def _is_accepted(self, state: State, number: int) -> bool:
        return not _ACCEPTING.isdisjoint(self._scenario.writers[number - 1][: state.writers[number - 1].steps_done])

    def _is_acknowledged(self, state: State, number: int) -> bool:
        return state.writers[number - 1].steps_done == len(self._scenario.writers[number - 1])

    def _is_quiescent(self, state: State) -> bool:
        if state.queue or state.jobs or state.channel or any(reader.phase != "left" for reader in state.readers):
            return False
        if state.releases or (state.rounds and state.checkpoint != state.store):
            return False
        return all(writer.ended_early or self._is_acknowledged(state, n) for n, writer in enumerate(state.writers, 1))

    # --- writers ------------------------------------------------------------------------------------------------------

    def _writer(self, state: State, number: int) -> Iterator[Step]:
        writer = state.writers[number - 1]
        if writer.ended_early or self._is_acknowledged(state, number):
            return
        action = self._scenario.writers[number - 1][writer.steps_done]
        if (
            self._scenario.reads_own_writes
            and writer.steps_done
            and not all(w.steps_done for w in state.writers[:number])
        ):
            return  # a writer takes its version after its lease, so the older ones have reserved by now
        yield f"W{number} {action}", self._perform(action, state, number, writer)
        if writer.steps_done:
            writers = _put(state.writers, number - 1, Writer(writer.steps_done, ended_early=True))
            yield from _end_early(state._replace(writers=writers), f"W{number}", f"w{number}")

    def _perform(self, action: Action, state: State, number: int, writer: Writer) -> State:
        store, queue, slot, lease_id, stored = state.store, state.queue, state.slot, f"w{number}", 0
        steps_done = writer.steps_done + 1
        match action:
            case "reserves":
                slot, _ = self._reserve(slot, lease_id, reader=False)
                stored = writer.stored
            case "publishes":
                queue = _with(queue, number)
            case "installs":
                slot = self._install(slot, _entry(number), lease_id)
                if self._scenario.writers[number - 1] == ACCEPTED and slots.has_at_least(slot, _version(number)):
                    steps_done = len(ACCEPTED)
            case "publishes and installs":
                queue, slot = _with(queue, number), self._install(slot, _entry(number), lease_id)
            case "commits":
                store, stored = self._commit(store, number)
            case "refreshes":
                slot = self._refresh(slot, number, writer.stored, lease_id)
            case "refreshes without its lease":
                slot = self._refresh(slot, number, writer.stored, "")
        writers = _put(state.writers, number - 1, Writer(steps_done, stored))
        return state._replace(store=store, queue=queue, slot=slot, writers=writers)

    # --- readers ------------------------------------------------------------------------------------------------------

    def _reader(self, state: State, i: int) -> Iterator[Step]:
        reader, lease_id = state.readers[i], self._rules.lease_id(f"r{i + 1}")
        if reader.phase == "starts":
            slot, lease = self._reserve(state.slot, lease_id, reader=True)
            name = "hits" if slots.read(state.slot) else "misses"
            yield f"R{i + 1} {name}", _with_reader(state, i, Reader("leased" if lease.granted else "left"), slot)
        elif reader.phase == "leased":
            version = state.store
            yield f"R{i + 1} reads v{version}", _with_reader(state, i, Reader("read", version), state.slot)
        elif reader.phase == "read":
            slot = self._install(state.slot, _entry(reader.version), lease_id)
            yield f"R{i + 1} fills v{reader.version}", _with_reader(state, i, Reader("left"), slot)
        if reader.phase in ("leased", "read"):
            yield from _end_early(_with_reader(state, i, Reader("left"), state.slot), f"R{i + 1}", lease_id)

    def _release(self, state: State, lease_id: str) -> State:
        slot = self._rules.release(state.slot, ZERO, None, lease_id)
        too_much = slot != state.slot and state.slot != Lease(lease_id)
        return state._replace(slot=slot, releases=_without(state.releases, lease_id), released_too_much=too_much)

    # --- workers ------------------------------------------------------------------------------------------------------

    def _worker(self, state: State, job: Job) -> Iterator[Step]:
        name, others = f"v{job.number}", _without(state.jobs, job)
        released = state._replace(jobs=others)
        if job.stored < 0:
            store, stored = self._commit(state.store, job.number)
            yield f"K commits {name}", state._replace(store=store, jobs=_with(others, Job(job.number, stored)))
        else:
            for lease_id in ("", f"w{job.number}"):  # a writer that got no response to its reserve sends none
                slot = self._refresh(state.slot, job.number, job.stored, lease_id)
                yield f"K refreshes {name}, acknowledges", released._replace(slot=slot)
                if remaining := _spend(state.budget, "worker_crashes"):
                    queue = _with(state.queue, job.number)
                    yield f"K refreshes {name}, crashes", released._replace(slot=slot, queue=queue, budget=remaining)
            if remaining := _spend(state.budget, "deferred"):
                is_logged = bool(state.rounds) and job.stored == job.number
                version = self._refresh_request(job.number, job.stored, "").version
                channel = state.channel if is_logged else _with(state.channel, version)
                yield f"K defers {name}'s refresh, acknowledges", released._replace(channel=channel, budget=remaining)
            if remaining := _spend(state.budget, "lost"):
                yield f"K forgets {name}'s refresh, acknowledges", released._replace(budget=remaining)
        if remaining := _spend(state.budget, "worker_crashes"):
            yield f"K crashes with {name}", released._replace(queue=_with(state.queue, job.number), budget=remaining)

    def _late_refresh(self, state: State, version: Version) -> Iterator[Step]:
        slot = self._rules.refresh(state.slot, version, None, "")
        name = f"the refresh of v{_number(version)} comes"
        yield name, state._replace(slot=slot, channel=_without(state.channel, version))
        if remaining := _spend(state.budget, "worker_crashes"):
            yield f"{name}, and will come again", state._replace(slot=slot, budget=remaining)

    # --- invalidators -------------------------------------------------------------------------------------------------

    def _invalidator(self, state: State, i: int) -> Iterator[Step]:
        phase, end, checkpoint = state.rounds[i]
        if phase == "starts":
            if state.checkpoint == state.store:
                return
            name, next_round = f"reads the end v{state.store}", Round("has the end", state.store)
        elif phase == "has the end":
            is_done = state.checkpoint is not None and state.checkpoint >= end
            name = "reads the checkpoint"
            next_round = Round() if is_done else Round("has the checkpoint", end, state.checkpoint)
        elif phase == "has the checkpoint":
            if checkpoint is None:
                name, slot = "clears", None if self._rules.clears else state.slot
            else:
                name, slot = "repairs", self._rules.repair(state.slot, _version(end), None, "")
            state, next_round = state._replace(slot=slot), Round("saves", end, checkpoint)
        else:
            end = end if self._rules.reads_watermarks_first else state.store
            name, next_round = f"tries to save v{end}", Round()
            if state.checkpoint == checkpoint:
                state = state._replace(checkpoint=end, confirmed=max(state.confirmed, end))
        yield f"I{i + 1} {name}", state._replace(rounds=_put(state.rounds, i, next_round))

    # --- the product's functions, by number ---------------------------------------------------------------------------

    def _apply_commit(self, store: int, number: int) -> tuple[int, int]:
        """Return what the store holds after an apply, and the version that it reports."""
        if number == self._scenario.rejected:
            return store, store
        result = self._rules.evaluate(Mutation("key", _entry(number)), _entry(store) if store else None, 0)
        return number if result.status is ApplyStatus.APPLIED else store, _number(result.version)

    def _build_refresh(self, number: int, stored: int, lease_id: str) -> RefreshRequest:
        status = ApplyStatus.REJECTED if number == self._scenario.rejected else ApplyStatus.APPLIED
        write = Mutation("key", _entry(number), lease_id=lease_id)
        (refresh,) = self._rules.refreshes([write], [ApplyResult(status, _version(stored))], _TTL_POLICY)
        return refresh

    def _apply_refresh(self, slot: Slot, number: int, stored: int, lease_id: str) -> Slot:
        request = self._refresh_request(number, stored, lease_id)
        return self._rules.refresh(slot, request.version, request.entry, request.lease_id)


def _is_pending(state: State, number: int) -> bool:
    """Return True if the workers have not finished an accepted write."""
    is_deferred = any(version > _version(number) for version in state.channel)
    return is_deferred or number in state.queue or any(job.number == number for job in state.jobs)


def _end_early(state: State, name: str, lease_id: str) -> Iterator[Step]:
    """Yield the ways in which a request can end before its last step. `state` is the one after its end."""
    if remaining := _spend(state.budget, "api_crashes"):
        yield f"{name} crashes", state._replace(budget=remaining)
    if remaining := _spend(state.budget, "failures"):
        yield f"{name} fails", state._replace(releases=_with(state.releases, lease_id), budget=remaining)


def _spend(budget: FaultBudget, kind: str) -> FaultBudget | None:
    """Use up one fault of this kind; return None if there is none left."""
    remaining: int = getattr(budget, kind)
    return budget._replace(**{kind: remaining - 1}) if remaining else None


def _with_reader(state: State, i: int, reader: Reader, slot: Slot) -> State:
    return state._replace(readers=_put(state.readers, i, reader), slot=slot)


def _put[T](items: tuple[T, ...], i: int, item: T) -> tuple[T, ...]:
    return (*items[:i], item, *items[i + 1 :])


def _with[S: int | str | Job](items: tuple[S, ...], item: S) -> tuple[S, ...]:
    return tuple(sorted((*items, item)))


def _without[S: int | str | Job](items: tuple[S, ...], item: S) -> tuple[S, ...]:
    i = items.index(item)
    return (*items[:i], *items[i + 1 :])
