"""A store remembers what it depends on, and a process that lacks one of these things does not serve.

For example, a node runs with a token file, and is later started without `auth.file`. The store has a row for "tokens"
from the first start, so the second start fails instead of opening all keys to everybody.

Each dependency has one reserved row, whose name says everything. So a process can tell what the store depends on even
if it cannot decode the values. The rows still pass the store's wrappers, because a wrapper may refuse plain values.

A process checks the rows once, before its first use of any tier. If its store is down at the start, the `Gate` keeps
all calls out until the check has passed. A process that serves is never stopped, so that an operator can add tokens or
a queue to one node after the other. It only keeps the rows up to date: if one node gives the tokens up while another
node still uses them, that other node writes the row again. The first node then follows the reports of the cluster view,
and deletes the row once no running process reports that dependency.
"""

import asyncio
import logging
import shlex
import sys
from collections.abc import Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final

import msgspec

from kvcore.backends.capabilities import Capability
from kvcore.backends.dependency import Dependency, DependencyState
from kvcore.backends.factory import require
from kvcore.backends.key_range import KeyRange
from kvcore.backends.store import Store
from kvcore.backends.transactions import Commit, Snapshot, Transaction
from kvcore.backends.wrapper import find_unreadable, is_damaged, remove_wrappers
from kvcore.config import ResolvedSettings
from kvcore.config.settings import AUTH_NONE, NO_CACHE, NO_QUEUE
from kvcore.errors import DamagedStoreError, KvcoreError, UnavailableError
from kvcore.model import DEPENDENCY_ROWS, TOKENS_ROW, WRITER_ROWS, Entry, Mutation
from kvcore.node.auth.authentication import is_open_by_default
from kvcore.node.auth.token_row import decode_row
from kvcore.node.clock import HybridClock
from kvcore.node.cluster.report import Report
from kvcore.node.cluster.reporter import GONE_AFTER_S
from kvcore.node.tiers.gate import Gate
from kvcore.node.tiers.tier import Tier
from kvcore.node.tuning import PAGE_DEADLINE_S
from kvcore.registry import PluginRegistry
from kvcore.wire.decoding import json_decoder

logger = logging.getLogger(__name__)

_TOKENS: Final = "tokens"
_QUEUE: Final = "queue"
_CACHE: Final = "cache"
_WITHOUT_TOKENS: Final = (
    "this store is protected by tokens, but this node asks for none. Set auth.file, auth.tokens or auth.mode as before."
    f' To let everybody who can connect read and write, set auth.mode = "{AUTH_NONE}". The store then forgets that it had'
    " tokens, so later starts without them are no longer refused, unless it has stored tokens"
)
_WITHOUT_QUEUE: Final = (
    "this store is used with a queue, which may hold acknowledged writes, but this node has no durable queue. Name the"
    f" queue with --queue or KVCORE_QUEUE. If it is empty and you want to remove it, set KVCORE_QUEUE={NO_QUEUE}"
)
_WITHOUT_CACHE: Final = (
    "this store is used with a queue and a cache that shows the queued writes, but this process has no cache. Name the"
    f" cache with --cache or KVCORE_CACHE. To remove it from all nodes and workers, set KVCORE_CACHE={NO_CACHE}"
)
_MAX_ROWS: Final = 1000
_INSPECTION_DEADLINE_S: Final = 30.0
"""An inspection may read several pages of long keys over a slow link."""
_CHECK_INTERVAL_S: Final = 0.25
_UPDATE_INTERVAL_S: Final = 1.0


def collect_dependencies(resolved: ResolvedSettings, plugins: PluginRegistry, store: Store) -> list[Dependency]:
    """Return the dependencies of the plugins, and those of the core: the tokens, the queue and its cache."""
    tokens_state = _get_tokens_state(resolved)
    queue_state = _get_queue_state(resolved, plugins)
    cache_state = _get_cache_state(resolved, store, queue_state)

    async def find_stored_tokens(_: Store) -> str:
        (entry,) = await store.get([TOKENS_ROW])
        row = decode_row(entry)
        return _WITHOUT_TOKENS if row.tokens or row.damage else ""

    inspect = find_stored_tokens if tokens_state == "missing" else None
    return [
        *(dependency for _, dependency in plugins.collect("kvcore_dependencies", resolved)),
        Dependency(name=_TOKENS, get_state=lambda: tokens_state, refusal=_WITHOUT_TOKENS, inspect=inspect),
        Dependency(name=_QUEUE, get_state=lambda: queue_state, refusal=_WITHOUT_QUEUE),
        Dependency(name=_CACHE, get_state=lambda: cache_state, refusal=_WITHOUT_CACHE),
    ]


def _get_tokens_state(resolved: ResolvedSettings) -> DependencyState:
    if is_open_by_default(resolved):
        return "missing"
    return "given-up" if resolved.settings.auth.mode == AUTH_NONE else "used"


def _get_queue_state(resolved: ResolvedSettings, plugins: PluginRegistry) -> DependencyState:
    name = resolved.settings.queue.backend
    if name != NO_QUEUE:
        return "used" if Capability.DURABLE in plugins.choose("queue", name).capabilities else "missing"

    return "missing" if _is_default(resolved, "queue.backend") else "given-up"


def _get_cache_state(resolved: ResolvedSettings, store: Store, queue_state: DependencyState) -> DependencyState:
    """Only processes that share a queue depend on their cache, which shows them what the others have accepted."""
    if Capability.SHARED not in store.capabilities or queue_state == "given-up":
        return "given-up"
    if resolved.settings.cache.backend != NO_CACHE:
        return "used" if queue_state == "used" else "given-up"
    return "missing" if _is_default(resolved, "cache.backend") else "given-up"


def _is_default(resolved: ResolvedSettings, setting: str) -> bool:
    return resolved.sources[setting].startswith(("profile ", "default "))


async def list_remembered(store: Store, known_names: Collection[str]) -> set[str]:
    """Return the names of what a store remembers. A store that cannot list keys shows only those of `known_names`."""
    if Capability.LISTING not in store.capabilities:
        return set(await _read_rows(store, sorted(known_names)))

    page = await require(store, Capability.LISTING).scan(KeyRange().with_prefix(DEPENDENCY_ROWS), _MAX_ROWS)
    return {item.key.removeprefix(DEPENDENCY_ROWS) for item in page.items}


async def write_rows(store: Store, changes: Mapping[str, bool]) -> None:
    """Write the rows with True, and delete those with False."""
    transaction = Transaction(keys=sorted(changes), value_keys=frozenset(), max_bytes=0)
    await store.transact(transaction, partial(_build_commit, changes))


async def _read_rows(store: Store, names: Sequence[str]) -> dict[str, Entry]:
    """Return the rows that exist, by the name of their dependency."""
    entries = await store.get([DEPENDENCY_ROWS + name for name in names])
    return {name: entry for name, entry in zip(names, entries, strict=True) if entry and entry.value is not None}


async def _find_unused(store: Store, names: set[str]) -> set[str]:
    """Return those of the names that no running process reports. A report that cannot be read counts for all names."""
    unused = set(names)
    for saved in await require(store, Capability.REPORTS).reports():
        if saved.age_ms > 1000 * GONE_AFTER_S:
            continue

        try:
            report = json_decoder(Report).decode(saved.data)
        except msgspec.DecodeError:
            return set()
        if report.status != "stopped":
            unused -= set(report.dependencies)
    return unused


class DependencyGuard:
    """Closes the gate of a process, opens it if the process has all that the store depends on, and keeps the rows.

    Attributes:
        attempted: Set when the first check has ended.
    """

    def __init__(self, store: Tier[Store], dependencies: Sequence[Dependency], *, is_worker: bool) -> None:
        self.attempted = asyncio.Event()
        self._gate = store.gate
        self._gate.close("the store has not replied yet")
        self._store = store.backend

        # A worker serves no keys, so it needs no tokens, and its settings say nothing about those of the nodes.
        self._known_names = {dependency.name for dependency in dependencies}
        self._dependencies = [each for each in dependencies if not (is_worker and each.name == _TOKENS)]

        ungated = store.without_breaker()
        ungated.gate = Gate()
        self._read = ungated.guarded("read_dependencies", _call, deadline_s=PAGE_DEADLINE_S)
        self._inspect = ungated.guarded("inspect", _call, deadline_s=_INSPECTION_DEADLINE_S)
        self._write = ungated.guarded("write_dependencies", _call, deadline_s=PAGE_DEADLINE_S)
        self._turn = asyncio.Lock()
        self._has_started = False
        self._maybe_used: set[str] = set()  # given up here, but another process may still use them
        self._saved_states: Mapping[str, DependencyState] = {}
        self._saved_writer_rows: set[str] = set()
        self._is_failing = False

    async def run(self) -> None:
        """Check the store until the gate is open, and then keep the rows up to date, until cancelled."""
        while not await self.check():
            await asyncio.sleep(_UPDATE_INTERVAL_S if self._gate.is_refused else _CHECK_INTERVAL_S)

        while True:
            await asyncio.sleep(_UPDATE_INTERVAL_S)
            await self._update()

    async def check(self) -> bool:
        """Open the gate if the process may serve its store. Return True if the gate is open."""
        async with self._turn:
            if self._gate.opened.is_set():
                return True

            try:
                refusals = await self.find_refusals()
            except UnavailableError as error:
                if not self._gate.is_refused:
                    self._gate.close(str(error))
            else:
                if refusals:
                    self._gate.close("; ".join(refusals), is_refused=True)
                else:
                    self._gate.open()

            self.attempted.set()
            return self._gate.opened.is_set()

    async def start_recording(self) -> None:
        """Write the rows, now and from now on.

        Call this when the process becomes ready. Before that, its settings may name the database of another service,
        whose nodes must not be made to need this process's queue.
        """
        self._has_started = True
        await self._update()

    async def aclose(self) -> None:
        """Record a state that has changed in the last second."""
        if self._saved_states and not self._is_saved(self._get_states(), self._name_writer_rows()):
            await self._update()

    def list_used(self) -> list[str]:
        """Return the names of the dependencies that this process uses."""
        return [name for name, state in self._get_states().items() if state == "used"]

    def _get_states(self) -> dict[str, DependencyState]:
        return {dependency.name: dependency.get_state() for dependency in self._dependencies}

    def _name_writer_rows(self) -> set[str]:
        return {
            f"{WRITER_ROWS}{each.name} {each.describe_writes()}" for each in self._dependencies if each.describe_writes
        }

    def _is_saved(self, states: Mapping[str, DependencyState], writer_rows: set[str]) -> bool:
        return states == self._saved_states and writer_rows == self._saved_writer_rows

    async def find_refusals(self) -> list[str]:
        """Return why the process must not serve. Damage is passed over, because it costs only what is damaged.

        This only reads the store, so `kvctl doctor` can call it too.
        """
        remembered: set[str] = set()
        with suppress(DamagedStoreError):
            remembered = await self._read(partial(list_remembered, self._store, self._known_names))

        refusals = []
        for dependency in self._dependencies:
            state = dependency.get_state()
            if state == "missing" and dependency.name in remembered:
                refusals.append(dependency.refusal)
            elif dependency.inspect is not None:
                with suppress(DamagedStoreError):
                    refusals.append(await self._inspect(partial(dependency.inspect, remove_wrappers(self._store))))

        refusals += [
            f"this store depends on {name!r}, but no installed plugin provides that. Install the plugin again."
            " To do without it, first turn it off in the way that its guide describes. If it can no longer be installed,"
            f" run `kvctl store forget {shlex.quote(name)}` with the same settings"
            for name in sorted(remembered - self._known_names)
        ]
        return list(filter(None, refusals))

    async def _update(self) -> None:
        """Let the rows follow the states. A store that takes no writes does not keep the process from serving."""
        if not self._has_started:
            return

        async with self._turn:
            states = self._get_states()
            writer_rows = self._name_writer_rows()
            try:
                changes = await self._find_changes(states) | dict.fromkeys(writer_rows - self._saved_writer_rows, True)
                if changes:
                    await self._write(partial(write_rows, self._store, changes))
            except KvcoreError as error:
                if not self._is_failing and not self._is_saved(states, writer_rows):
                    logger.warning("cannot record what the store depends on, trying again: %s", error)
                self._is_failing = True
            else:
                self._saved_states = states
                self._saved_writer_rows = writer_rows
                self._is_failing = False

    async def _find_changes(self, states: Mapping[str, DependencyState]) -> dict[str, bool]:
        """Return the rows of dependencies that must change, each with True to write it or False to delete it.

        A process deletes a row, or replaces one that it cannot decode, only once for each new state. Otherwise two
        processes that disagree would overwrite each other every second. If such a row comes back, it is deleted again
        only when the reports show that its last user has stopped. That ends the handover: a process that begins to
        use the dependency afterwards keeps its row, also while it restarts.
        """
        new = {name for name, state in states.items() if state != self._saved_states.get(name)}
        used = {name for name, state in states.items() if state == "used"}
        given_up = {name for name in new | self._maybe_used if states[name] == "given-up"}
        if not (used or given_up):
            return {}

        rows = await self._read(partial(_read_rows, self._store, sorted(used | given_up)))
        unreadable = {name for name, entry in rows.items() if find_unreadable(name, entry)}
        to_write = (used - rows.keys()) | (used & new & unreadable)

        to_delete = given_up & new & rows.keys()
        if Capability.REPORTS in self._store.capabilities:
            earlier = given_up - new
            unused = await self._read(partial(_find_unused, self._store, earlier)) if earlier else set()
            to_delete |= unused & rows.keys()
            self._maybe_used = given_up - (unused - rows.keys())
        return {DEPENDENCY_ROWS + name: name in to_write for name in to_write | to_delete}


async def _call(read: Callable[[], Awaitable[Any]]) -> Any:
    return await read()


def _build_commit(changes: Mapping[str, bool], snapshot: Snapshot) -> Commit:
    clock = HybridClock(max_ahead_ms=sys.maxsize)  # not the node's clock, so that clock skew stops no change
    for entry in snapshot.entries.values():
        if not is_damaged(entry):  # the version may be damaged too
            clock.observe(entry.version)

    version = clock.stamp()
    row = Entry(version, b"true")
    tombstone = Entry(version)
    return Commit([Mutation(name, row if is_used else tombstone) for name, is_used in changes.items()])
