"""What the clients do, and what they then expect of the store.

Most keys are new and end soon. So the live keys are bounded, and whatever stays of the others shows as growth.
"""

import asyncio
import itertools
from collections import Counter, deque
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import suppress
from random import Random
from typing import Final

import aiohttp

from kvcore.client import AsyncClient, Check, Delete, Expire, Get, Increment, Merge, Put
from kvcore.errors import ConditionFailedError, KeyNotFoundError, UnavailableError
from tests.cluster.soak.watchers import MARKER_PREFIX, Watchers

Operation = Callable[[AsyncClient, int], Awaitable[None]]
"""Runs a number of operations of one kind. A call of the client for each would take half a core."""
Extra = Callable[[AsyncClient], Awaitable[None]]

_SESSION_TTL_S: Final = 30
_SESSION_STEP_S: Final = 2
"""The time between two writes of a session. Closer ones could share a commit, and count as one change."""
_LOGOUT_SHARE: Final = 0.25
_ITEMS_S: Final = 3
"""An item is deleted after about this time."""
_COUNTERS: Final = 1000
_LOCKS: Final = 20_000
"""So many that some are taken again only after the store has removed their tombstones."""
_SHORT_TTL_S: Final = 4
_LARGE_BYTES: Final = 200_000
_LARGE_KEYS: Final = 20


class SessionMissingError(Exception):
    """A session was not found. That is allowed if the cache has lost its write, or if the call was very late."""


class Operations:
    """The operations of one run.

    Attributes:
        mix: The share of each operation in percent. Each is for one key, one page, or one `with` block of a lock.
            Together they change about 0.8 keys per operation, with the expiries.
        extras: Further operations, with the seconds between two of them. They do not count towards the rate.
        changes: Writes of the mix that succeeded. The store has more changes, because keys also expire.
        problems: What a correct service never causes.
    """

    def __init__(
        self, clients: Sequence[AsyncClient], urls: Sequence[str], watchers: Watchers, random: Random, rate_per_s: float
    ) -> None:
        self.mix: dict[Operation, float] = {
            self.start_sessions: 14,
            self.read_sessions: 27.4,
            self.renew_or_end_sessions: 14,
            self.increment: 14,
            self.create_or_delete_items: 30,
            self.list_items: 0.2,
            self.take_locks: 0.4,
        }
        self.extras: dict[Extra, float] = {
            self.abandon: 1,
            self.marker: 1,
            self.plain_http: 2,
            self.conditional_put: 5,
            self.merge: 5,
            self.transaction: 5,
            self.batch: 5,
            self.list_folders: 5,
            self.compete: 5,
            self.large_value: 10,
            self.delete_prefix: 300,
        }
        self.changes = 0
        self.problems: list[str] = []
        self._clients, self._urls, self._watchers, self._random = clients, urls, watchers, random
        self._now = asyncio.get_running_loop().time
        self._numbers = itertools.count()
        self._sessions: deque[tuple[float, str]] = deque()
        self._items: deque[str] = deque()
        self._max_items = rate_per_s * self.mix[self.create_or_delete_items] / 100 / 2 * _ITEMS_S
        self._unconfirmed_items: set[str] = set()
        self._raced_items: set[str] = set()
        self._counter_keys = itertools.cycle([f"counter/{number}" for number in range(_COUNTERS)])
        self._sent_increments: Counter[str] = Counter()
        self._confirmed_increments: Counter[str] = Counter()
        self._fencing_tokens: dict[str, str] = {}

    async def prepare(self) -> None:
        """Write the large values. They do not expire, so they would look like growth."""
        for number in range(_LARGE_KEYS):
            await self._clients[0].put(f"large/{number}", self._random.randbytes(_LARGE_BYTES), ack="stored")

    async def compare_with_store(self) -> list[str]:
        """Return a sentence for each way in which the store differs from what the clients were told."""
        client, differences = self._clients[0], []
        values = await client.get_many(self._sent_increments, from_store=True)
        counts = Counter({key: value.json() for key, value in values.items()})
        if lost := self._confirmed_increments - counts:
            differences.append(f"{lost.total()} increments were lost, such as of {min(lost)}")
        if repeated := counts - self._sent_increments:
            differences.append(f"{repeated.total()} increments counted twice, such as of {min(repeated)}")
        listed = {item.key async for item in client.keys("item/")}
        unsure = self._unconfirmed_items | self._raced_items
        if missing := set(self._items) - listed - unsure:
            differences.append(f"{len(missing)} keys are not listed, such as {min(missing)}")
        if returned := listed - set(self._items) - unsure:
            differences.append(f"{len(returned)} deleted keys are listed, such as {min(returned)}")
        return differences

    def record_fencing_token(self, name: str, token: str) -> None:
        """Note the token of a lock's new holder. It must be above that of the holder before."""
        if token <= (previous := self._fencing_tokens.get(name, "")):
            self.problems.append(f"the fencing token of {name} went from {previous} to {token}")
        self._fencing_tokens[name] = token

    # --- the mix ------------------------------------------------------------------------------------------------------

    async def start_sessions(self, client: AsyncClient, count: int) -> None:
        sessions = {
            f"session/{self._random.randbytes(16).hex()}": {
                "user": self._random.randrange(10**6),
                "data": self._random.randbytes(100).hex(),
            }
            for _ in range(count)
        }
        await client.put_many(sessions, ttl_s=_SESSION_TTL_S)
        self.changes += count
        self._sessions.extend(zip(itertools.repeat(self._now()), sessions))

    async def read_sessions(self, client: AsyncClient, count: int) -> None:
        """Read sessions. One in twenty is unknown."""
        newer = range(len(self._sessions) // 2, len(self._sessions))  # older ones may be ending
        known = [self._sessions[n][1] for n in self._random.sample(newer, min(count - count // 20, len(newer)))]
        unknown = [f"session/{next(self._numbers)}" for _ in range(count - len(known))]
        if len(await client.get_many(known + unknown)) < len(known):
            raise SessionMissingError

    async def renew_or_end_sessions(self, client: AsyncClient, count: int) -> None:
        """Renew the oldest sessions, which then expire, or delete them."""
        while self._sessions and self._now() - self._sessions[0][0] > _SESSION_TTL_S / 2:
            self._sessions.popleft()
        writes: list[Delete | Expire] = []
        while len(writes) < count and self._sessions and self._now() - self._sessions[0][0] >= _SESSION_STEP_S:
            _, key = self._sessions.popleft()
            writes.append(Delete(key) if self._random.random() < _LOGOUT_SHARE else Expire(key, _SESSION_TTL_S))
        try:
            _raise_first_error(await client.batch(writes))
        except KeyNotFoundError as error:
            raise SessionMissingError from error
        self.changes += len(writes)
        await self.read_sessions(client, count - len(writes))

    async def increment(self, client: AsyncClient, count: int, key: str = "") -> None:
        keys = [key or next(self._counter_keys) for _ in range(count)]
        self._sent_increments.update(keys)
        results = await client.batch(map(Increment, keys))
        self._confirmed_increments.update(
            key for key, result in zip(keys, results, strict=True) if not isinstance(result, Exception)
        )
        _raise_first_error(results)
        self.changes += count

    async def create_or_delete_items(self, client: AsyncClient, count: int) -> None:
        """Use keys as a queue, so that a listing begins with all that were ever deleted."""
        writes: list[Put | Delete] = []
        for _ in range(count):
            if len(self._items) > self._max_items:
                writes.append(Delete(self._items.popleft()))
            else:
                self._items.append(f"item/{next(self._numbers):010}")
                writes.append(Put(self._items[-1], self._random.randbytes(100)))
        keys = [write.key for write in writes]
        self._raced_items.update(self._unconfirmed_items.intersection(keys))  # a creation may overtake its delete
        self._unconfirmed_items.update(keys)
        _raise_first_error(await client.batch(writes))
        self._unconfirmed_items.difference_update(keys)
        self.changes += count

    async def list_items(self, client: AsyncClient, count: int) -> None:
        await _run_all(client.page("item/", limit=20, values=True) for _ in range(count))

    async def take_locks(self, client: AsyncClient, count: int) -> None:
        await _run_all(self.lock(client, f"lock/{self._random.randrange(_LOCKS)}") for _ in range(count))

    async def lock(self, client: AsyncClient, name: str) -> None:
        async with client.lock(name, ttl_s=10, timeout_s=20) as lock:
            self.record_fencing_token(name, lock.fencing_token)

    # --- the extras ---------------------------------------------------------------------------------------------------

    async def abandon(self, _: AsyncClient) -> None:
        await self._watchers.abandon()

    async def marker(self, client: AsyncClient) -> None:
        key = f"{MARKER_PREFIX}{next(self._numbers)}"
        await client.put(key, 1, ttl_s=_SHORT_TTL_S)
        self._watchers.markers.add(key)

    async def plain_http(self, _: AsyncClient) -> None:
        """Write and read on a new connection each time."""
        url = f"{self._random.choice(self._urls)}/kv/{self._new_key()}?ttl={_SHORT_TTL_S}"
        for method, body in (("PUT", self._value()), ("GET", None)):
            async with aiohttp.request(method, url, data=body) as response:
                if response.status == 503:
                    raise UnavailableError(await response.text())
                if response.status >= 400 and (method, response.status) != ("GET", 404):
                    self.problems.append(f"{method} {url}: {await response.text()}")

    async def conditional_put(self, client: AsyncClient) -> None:
        with suppress(ConditionFailedError):
            await client.put("flag", self._value(), ttl_s=_SHORT_TTL_S, if_absent=True)

    async def merge(self, client: AsyncClient) -> None:
        await client.merge(self._new_key(), {"a": 1}, ttl_s=_SHORT_TTL_S)

    async def transaction(self, client: AsyncClient) -> None:
        with suppress(ConditionFailedError):
            await client.transaction(
                [Check("flag", if_absent=True), Put(self._new_key(), 1, ttl_s=1), Increment("transactions")]
            )

    async def batch(self, client: AsyncClient) -> None:
        puts = [Put(self._new_key(), self._value(), ttl_s=_SHORT_TTL_S) for _ in range(10)]
        merge = Merge(self._new_key(), {"b": 2}, ttl_s=1)
        _raise_first_error(await client.batch([*puts, merge, Get("flag"), Delete(self._new_key())]))

    async def list_folders(self, client: AsyncClient) -> None:
        await client.page("", delimiter="/")

    async def compete(self, _: AsyncClient) -> None:
        """Let two callers want the same counter and the same lock, on different nodes if there are two."""
        first, last = self._clients[0], self._clients[-1]
        calls = [self.increment(client, 1, "counter/shared") for client in (first, last)]
        calls += [self.lock(client, "lock/shared") for client in (first, last)]
        await _run_all(calls)

    async def large_value(self, client: AsyncClient) -> None:
        key = f"large/{self._random.randrange(_LARGE_KEYS)}"
        await client.put(key, self._random.randbytes(_LARGE_BYTES), ack="stored")
        await client.get(key)

    async def delete_prefix(self, client: AsyncClient) -> None:
        prefix = f"folder/{next(self._numbers)}/"
        await client.put_many({f"{prefix}{number}": number for number in range(10)})
        await client.delete_prefix(prefix, undo=False)  # what it keeps for a day would look like a leak

    def _new_key(self) -> str:
        return f"new/{next(self._numbers)}"

    def _value(self) -> bytes:
        return self._random.randbytes(self._random.choice((10, 100, 1000, 5000)))


async def _run_all(calls: Iterable[Awaitable[object]]) -> None:
    _raise_first_error(await asyncio.gather(*calls, return_exceptions=True))


def _raise_first_error(results: Iterable[object]) -> None:
    for result in results:
        if isinstance(result, Exception):
            raise result
