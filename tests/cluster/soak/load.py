"""A mixed load at a fixed rate.

Most keys are new and expire soon, so whatever a node keeps for each key shows as growth.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import socket
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from random import Random
from typing import Final
from urllib.parse import urlsplit

import aiohttp

from kvcore.client import AsyncClient, Check, Delete, Get, Increment, Merge, Put
from kvcore.errors import ConditionFailedError, KeyNotFoundError, LockTimeoutError, UnavailableError

_MAX_TTL_S: Final = 4
_MAX_IN_PROGRESS: Final = 8
_MAX_CONNECTIONS: Final = 3
"""Both are low, because a pause of the machine causes a burst.

Its connections and memory would stay, and look like growth.
"""
_LARGE_BYTES: Final = 200_000
_LARGE_KEYS: Final = 20
_STUCK_WATCHERS: Final = 8
_CATCH_UP_S: Final = 60
_STUCK_REQUEST: Final = (
    b"GET /changes?after=beginning&values=true HTTP/1.1\r\nHost: localhost\r\nAccept: text/event-stream\r\n\r\n"
)
_ABANDONED_REQUESTS: Final = (
    b"",
    b"GET /kv/hot/1 HTT",
    b"GET /kv/large/0 HTTP/1.1\r\nHost: localhost\r\n\r\n",
    b"PUT /kv/abandoned HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1000\r\n\r\nhalf",
    b"GET /changes?wait=60&prefix=quiet/ HTTP/1.1\r\nHost: localhost\r\n\r\n",
)


class Load:
    """Create it in the event loop, and call `run` once.

    Attributes:
        counts: Operations by kind, events of watchers, and "unavailable" for operations that got 503.
        problems: What a correct node never causes.
    """

    def __init__(self, urls: Sequence[str], random: Random, *, cycle_s: float) -> None:
        """Prepare a load. Stuck watchers reconnect after about `cycle_s`, and the others more often."""
        self.counts: Counter[str] = Counter()
        self.problems: list[str] = []
        self._urls, self._random, self._cycle_s = urls, random, cycle_s
        self._clients = [AsyncClient(url, max_connections=_MAX_CONNECTIONS) for url in urls]
        self._http = aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(sock_read=30))
        self._numbers = itertools.count()
        self._recent_key = "new/0"
        self._markers: set[str] = set()  # each watcher that reads must see all of them
        self._seen: dict[str, set[str]] = {"client": set(), "stream": set()}

    async def run(self, seconds: float, rate_per_s: float) -> None:
        """Send operations for this time. Then wait until the watchers have caught up."""
        try:
            for number in range(_LARGE_KEYS):  # they do not expire, so they would look like growth
                await self._client.put(f"large/{number}", bytes(_LARGE_BYTES), ack="stored")
            cursor = (await self._client.changes()).cursor
            async with asyncio.TaskGroup() as tasks:
                watchers = [self._watch_with_client(cursor), self._watch_stream(cursor)]
                watchers += [self._watch_without_reading() for _ in range(_STUCK_WATCHERS)]
                watcher_tasks = list(map(tasks.create_task, watchers))
                await self._send_operations(seconds, rate_per_s)
                await self._check_watchers()
                for task in watcher_tasks:
                    task.cancel()
        finally:
            await self._http.close()
            for client in self._clients:
                await client.close()

    async def _send_operations(self, seconds: float, rate_per_s: float) -> None:
        weights: dict[Callable[[], Awaitable[None]], int] = {
            self._get: 30,
            self._put: 20,
            self._plain_http: 10,
            self._increment: 8,
            self._conditional_put: 4,
            self._delete: 4,
            self._merge_and_expire: 4,
            self._transaction: 4,
            self._batch: 4,
            self._abandon: 4,
            self._list: 2,
            self._marker: 2,
            self._large_value: 2,
            self._delete_prefix: 1,
            self._lock: 1,
        }
        loop, slots = asyncio.get_running_loop(), asyncio.Semaphore(_MAX_IN_PROGRESS)

        async def send(operation: Callable[[], Awaitable[None]]) -> None:
            try:
                await operation()
                self.counts[operation.__name__.lstrip("_")] += 1
            except UnavailableError:
                self.counts["unavailable"] += 1
            finally:
                slots.release()

        started_at = loop.time()
        async with asyncio.TaskGroup() as tasks:
            for number in itertools.count():
                await asyncio.sleep(started_at + number / rate_per_s - loop.time())
                if loop.time() - started_at >= seconds:
                    break
                await slots.acquire()
                tasks.create_task(send(self._random.choices(list(weights), list(weights.values()))[0]))
        if self.counts["unavailable"] > number / 100:
            self.problems.append(f"{self.counts['unavailable']} of {number} operations got 503")

    @property
    def _client(self) -> AsyncClient:
        return self._random.choice(self._clients)

    def _url(self) -> str:
        return self._random.choice(self._urls)

    def _new_key(self) -> str:
        self._recent_key = f"new/{next(self._numbers)}"
        return self._recent_key

    def _hot_key(self) -> str:
        return f"hot/{self._random.randrange(100)}"

    def _ttl_s(self) -> int:
        return self._random.randint(1, _MAX_TTL_S)

    def _value(self) -> bytes:
        return self._random.randbytes(self._random.choice((10, 100, 1000, 5000)))

    # --- operations ---------------------------------------------------------------------------------------------------

    async def _get(self) -> None:
        await self._client.get(self._random.choice((self._hot_key(), self._recent_key, f"none/{next(self._numbers)}")))

    async def _put(self) -> None:
        key = self._new_key() if self._random.random() < 0.7 else self._hot_key()
        await self._client.put(key, self._value(), ttl_s=self._ttl_s())

    async def _conditional_put(self) -> None:
        with suppress(ConditionFailedError):
            await self._client.put(self._hot_key(), self._value(), ttl_s=self._ttl_s(), if_absent=True)

    async def _delete(self) -> None:
        await self._client.delete(self._recent_key)

    async def _increment(self) -> None:
        await self._client.increment(f"counter/{self._random.randrange(20)}", ttl_s=self._ttl_s())

    async def _merge_and_expire(self) -> None:
        key = f"document/{next(self._numbers)}"
        await self._client.merge(key, {"a": 1}, ttl_s=_MAX_TTL_S)
        with suppress(KeyNotFoundError):
            await self._client.expire(key, 1)

    async def _transaction(self) -> None:
        with suppress(ConditionFailedError):
            await self._client.transaction(
                [Check(self._hot_key(), if_absent=True), Put(self._new_key(), 1, ttl_s=1), Increment("counter/all")]
            )

    async def _batch(self) -> None:
        puts = [Put(self._new_key(), self._value(), ttl_s=self._ttl_s()) for _ in range(10)]
        merge = Merge(f"document/{next(self._numbers)}", {"b": 2}, ttl_s=1)
        for result in await self._client.batch([*puts, merge, Get(self._hot_key()), Delete(self._new_key())]):
            if isinstance(result, Exception):
                raise result

    async def _list(self) -> None:
        await self._client.page("hot/", values=True)
        await self._client.page("", delimiter="/")

    async def _delete_prefix(self) -> None:
        prefix = f"folder/{next(self._numbers)}/"
        await self._client.put_many({f"{prefix}{n}": n for n in range(10)})
        await self._client.delete_prefix(prefix)

    async def _lock(self) -> None:
        with suppress(LockTimeoutError):
            async with self._client.lock("lock", timeout_s=1):
                pass

    async def _large_value(self) -> None:
        key = f"large/{self._random.randrange(_LARGE_KEYS)}"
        await self._client.put(key, self._random.randbytes(_LARGE_BYTES), ack="stored")
        await self._client.get(key)

    async def _marker(self) -> None:
        key = f"marker/{next(self._numbers)}"
        await self._client.put(key, 1, ttl_s=self._ttl_s())
        self._markers.add(key)

    async def _plain_http(self) -> None:
        """Write and read on a new connection each time."""
        url, headers = f"{self._url()}/kv/{self._new_key()}?ttl={self._ttl_s()}", {"Connection": "close"}
        for method, body in (("PUT", self._value()), ("GET", None)):
            async with self._http.request(method, url, data=body, headers=headers) as response:
                if response.status == 503:
                    raise UnavailableError(await response.text())
                if response.status >= 400 and (method, response.status) != ("GET", 404):
                    self.problems.append(f"{method} {url}: {await response.text()}")

    async def _abandon(self) -> None:
        async with self._connect(self._random.choice(_ABANDONED_REQUESTS)):
            await asyncio.sleep(self._random.uniform(0, 0.2))

    @asynccontextmanager
    async def _connect(self, request: bytes) -> AsyncIterator[None]:
        """Send bytes on a connection that never reads."""
        loop, url = asyncio.get_running_loop(), urlsplit(self._url())
        with socket.socket() as connection:
            connection.setblocking(False)
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
            await loop.sock_connect(connection, (url.hostname, url.port))
            await loop.sock_sendall(connection, request)
            yield

    # --- watchers -----------------------------------------------------------------------------------------------------

    async def _watch_without_reading(self) -> None:
        while True:
            async with self._connect(_STUCK_REQUEST):
                self.counts["stuck watchers"] += 1
                await asyncio.sleep(self._cycle_s * self._random.uniform(0.5, 1.5))

    async def _watch_with_client(self, cursor: str) -> None:
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(self._cycle_s / 2):
                    async for page in self._client.watch_pages(after=cursor, values=True):
                        for change in page.changes:
                            self._record("client", change.key)
                        cursor = page.cursor

    async def _watch_stream(self, cursor: str) -> None:
        while True:
            headers = {"Accept": "text/event-stream", "Last-Event-ID": cursor}
            with suppress(TimeoutError):
                async with (
                    asyncio.timeout(self._cycle_s / 3),
                    self._http.get(f"{self._url()}/changes", headers=headers, raise_for_status=True) as response,
                ):
                    async for line in response.content:
                        if line.startswith(b"data: "):
                            data = json.loads(line.removeprefix(b"data: "))
                            cursor = data.get("cursor", cursor)
                            if "key" in data:
                                self._record("stream", data["key"])

    def _record(self, watcher: str, key: str) -> None:
        self.counts["events"] += 1
        if key.startswith("marker/"):
            self._seen[watcher].add(key)

    async def _check_watchers(self) -> None:
        deadline_at = asyncio.get_running_loop().time() + _CATCH_UP_S
        for watcher, seen in self._seen.items():
            while (missed := self._markers - seen) and asyncio.get_running_loop().time() < deadline_at:
                await asyncio.sleep(0.1)
            if missed:
                self.problems.append(f"the {watcher} watcher missed {len(missed)} keys, such as {min(missed)}")
