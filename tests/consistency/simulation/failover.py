"""A store that fails over, and a cache with slots for each timeline. Their links follow `kvcore.backends.identity`.

The contract cannot protect a process that reaches a former primary before anything has told it of the promotion. So a
former primary returns only when the cache and all running processes know, and a process that starts later asks the
cache until it gets a reply.
"""

import asyncio
import copy
import secrets
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial, wraps
from typing import Any, Self

from msgspec.structs import replace

from kvcore.backends.identity import STORE_UNKNOWN, IdentityTracker, StoreIdentity, derive_store_id
from kvcore.errors import UnavailableError
from kvcore_cache_memory.cache import MemoryCache
from kvcore_store_memory.store import MemoryStore
from tests.consistency.simulation.network import Link, Network, StoreLink

type Method[T] = Callable[..., Coroutine[Any, Any, T]]

_COMPARE_TIMEOUT_S = 0.3


@dataclass
class _StoreServer:
    identity: StoreIdentity
    store: MemoryStore
    is_running: bool = True

    def check_running(self) -> None:
        if not self.is_running:
            raise UnavailableError("connection lost")

    async def identify(self) -> StoreIdentity:
        self.check_running()
        return self.identity


class StoreServers:
    """The primary, and the one before it. The standby is always up to date, so it needs no state of its own."""

    def __init__(self, store: MemoryStore) -> None:
        self.primary = _StoreServer(StoreIdentity(derive_store_id("simulation"), timeline=1), store)
        self.former: _StoreServer | None = None

    @property
    def running(self) -> list[_StoreServer]:
        """The servers that take writes."""
        return [server for server in (self.former, self.primary) if server and server.is_running]

    def kill(self) -> None:
        """Stop all servers that take writes."""
        for server in self.running:
            server.is_running = False

    def promote(self) -> None:
        """Begin a new timeline with all commits of the primary."""
        former = self.former = self.primary
        store = copy.deepcopy(former.store)
        store._epoch = secrets.randbits(63)  # as on PostgreSQL, the cursors of the change log expire
        self.primary = _StoreServer(replace(former.identity, timeline=former.identity.timeline + 1), store)

    def start_former_primary(self) -> None:
        """Let it commit on its old timeline, also the statements that are still on their way."""
        assert self.former is not None
        self.former.is_running = True


class _ReplacedError(UnavailableError):
    """The reply of the cache to a process that is behind."""

    newest: StoreIdentity


class CacheServer:
    """Slots for each identity, and the newest identity that a process has used."""

    def __init__(self, create_slots: Callable[[], MemoryCache]) -> None:
        self.slots: dict[StoreIdentity, MemoryCache] = defaultdict(create_slots)
        self.newest: StoreIdentity | None = None

    def admit(self, identity: StoreIdentity) -> None:
        """Remember an identity, or refuse it if another has replaced it."""
        if self.newest is not None and self.newest.replaces(identity):
            error = _ReplacedError("the store has failed over", outcome="not-applied")
            error.newest = self.newest
            raise error
        self.newest = identity


def _redirect[T](method: Method[T], backend: object, check: Callable[[], None]) -> Method[T]:
    """Return the same method of another backend. `check` runs when the request arrives."""
    function: Method[T] = method.__func__  # type: ignore[attr-defined]  # links call only bound methods

    @wraps(method)
    async def call(*arguments: Any, **options: Any) -> T:
        check()
        return await function(backend, *arguments, **options)

    return call


class TimelineStoreLink(StoreLink):
    """A link to all servers of the store, which uses only the one with the newest identity."""

    def __init__(self, name: str, servers: StoreServers, network: Network) -> None:
        super().__init__(name, servers.primary.store, network)
        self._servers = servers
        self._server: _StoreServer | None = None
        self._tracker = IdentityTracker()

    @asynccontextmanager
    async def open(self, tracker: IdentityTracker) -> AsyncIterator[Self]:
        """Use the tracker of the process."""
        self._tracker = tracker
        yield self

    @property
    def is_behind(self) -> bool:
        """Whether the process still takes a former primary for the newest one."""
        return not self.crashed and self._tracker.newest not in (None, self._servers.primary.identity)

    async def call[T](self, method: Method[T], *arguments: Any, **options: Any) -> T:
        server = await self._connect()
        result = await super().call(_redirect(method, server.store, server.check_running), *arguments, **options)
        if not self._is_current(server.identity):
            raise UnavailableError("another server has replaced this one")
        return result

    def _is_current(self, identity: StoreIdentity) -> bool:
        return identity == self._tracker.newest

    async def _connect(self) -> _StoreServer:
        rng, running, last = self.network.rng, self._servers.running, self._server
        # A pool often opens another connection, which may reach the other server.
        if last and last.is_running and self._is_current(last.identity) and (len(running) == 1 or rng.random() < 0.8):
            return last
        for server in rng.sample(running, len(running)):
            self._tracker.observe(await super().call(server.identify))
            await self._tracker.compared.wait()
            if self._is_current(server.identity):
                self._server = server
                return server
        await asyncio.sleep(0.001)
        raise UnavailableError("connection refused", outcome="not-applied")


class TimelineCacheLink(Link):
    """A link to the slots of the newest identity."""

    def __init__(self, name: str, server: CacheServer, store: StoreServers, network: Network) -> None:
        super().__init__(name, server.slots[store.primary.identity], network)
        self._server, self._store = server, store
        self._tracker = IdentityTracker()

    @asynccontextmanager
    async def open(self, tracker: IdentityTracker) -> AsyncIterator[Self]:
        """Use the tracker of the process. Tell it what the cache remembers, as soon as it knows its store."""
        self._tracker = tracker
        comparison = asyncio.create_task(self._compare())
        try:
            if tracker.newest is None:
                tracker.compared.clear()
            else:
                await comparison
            yield self
        finally:
            comparison.cancel()

    async def call[T](self, method: Method[T], *arguments: Any, **options: Any) -> T:
        if (identity := self._tracker.newest) is None:
            await asyncio.sleep(0.001)
            raise UnavailableError(STORE_UNKNOWN, outcome="not-applied")
        redirected = _redirect(method, self._server.slots[identity], partial(self._server.admit, identity))
        try:
            return await super().call(redirected, *arguments, **options)
        except _ReplacedError as error:
            self._tracker.observe(error.newest)
            raise

    async def _compare(self) -> None:
        await self._tracker.known.wait()
        while True:
            with suppress(UnavailableError, TimeoutError):
                async with asyncio.timeout(_COMPARE_TIMEOUT_S):
                    await self.call(self.backend.ping)
                break
            if len(self._store.running) < 2:
                break
        self._tracker.compared.set()
