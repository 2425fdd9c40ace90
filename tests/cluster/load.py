"""Clients that write, read and race, and record all that they do and see.

A seed decides which client asks for which key. Every value is unique.
"""

import asyncio
import itertools
import json
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Iterator, Sequence
from contextlib import asynccontextmanager
from random import Random
from typing import Any, Final, Literal
from urllib.parse import quote

from kvcore.model import ZERO
from kvcore.testing.waiting import eventually
from tests.cluster.availability import WARM, Service, get_service, is_served
from tests.cluster.history import History, KeyState, Read, Write, WriteStatus
from tests.support.connection import Connection, NoResponseError, Response

_DELAY_S: Final = 0.02
_RETRY_DELAY_S: Final = 0.1
_SERVICE_TIMEOUT_S: Final = 90.0
_WARM_KEYS: Final = 20
_SHARED_KEYS: Final = 5
_RACES: Final = 2


class Client:
    """One client: a connection, and what it knows of each key's version."""

    def __init__(
        self,
        name: str,
        urls: Sequence[str],
        history: History,
        random: Random,
        *,
        connect: type[Connection] = Connection,
    ) -> None:
        self.name = name
        self.random = random
        self.last_served_at: dict[Service, float] = {}
        self._history = history
        self._connection = connect(list(urls))
        self._known_versions: defaultdict[str, str] = defaultdict(lambda: ZERO)
        self._sequence = itertools.count()

    async def put(self, key: str, *, expected: str | None = None, ack: str = "") -> Write:
        """Write a value that nobody has written before."""
        value = f"{self.name}-{next(self._sequence)}"
        body = json.dumps({"data": {"key": key, "value": value}}).encode()
        return await self._write("PUT", f"/kv{ack and f'?ack={ack}'}", key, value, expected, body, ack)

    async def delete(self, key: str) -> Write:
        """Delete a key."""
        return await self._write("DELETE", f"/kv?key={quote(key, safe='')}", key, None, None, b"")

    async def get(self, key: str, *, in_session: bool = False) -> Read:
        """Read a key: at least as new as this client knows it `in_session`."""
        query = f"key={quote(key, safe='')}"
        if in_session and self._known_versions[key] != ZERO:
            query += f"&min_version={self._known_versions[key]}"
        started_at = _now_s()
        try:
            response = await self._connection.request("GET", f"/kv?{query}")
        except NoResponseError:
            state, unconfirmed = None, False
        else:
            state, unconfirmed = _parse_state(response), response.is_unconfirmed
        read = Read(
            client=self.name,
            key=key,
            started_at=started_at,
            ended_at=_now_s(),
            state=state,
            in_session=in_session,
            mode="unconfirmed" if unconfirmed else "cached",
        )
        self._history.reads.append(read)
        await self._record(read, state.version if state else ZERO)
        return read

    def close(self) -> None:
        """Close the connection."""
        self._connection.close()

    async def _write(
        self, method: str, target: str, key: str, value: str | None, expected: str | None, body: bytes, ack: str = ""
    ) -> Write:
        started_at = _now_s()
        version: str = ZERO
        try:
            response = await self._connection.request(method, target, _condition_headers(expected), body)
        except NoResponseError as error:
            status = WriteStatus.UNKNOWN if error.sent else WriteStatus.REFUSED
        else:
            status = _parse_write_status(response)
            if status is WriteStatus.ACKNOWLEDGED:
                version = response.version
        write = Write(
            client=self.name,
            key=key,
            value=value,
            started_at=started_at,
            ended_at=_now_s(),
            status=status,
            version=version,
            expected=expected,
            accepted=expected is None and ack != "stored",
        )
        self._history.writes.append(write)
        await self._record(write, version)
        return write

    async def _record(self, operation: Write | Read, version: str) -> None:
        self._known_versions[operation.key] = max(self._known_versions[operation.key], version)
        if is_served(operation):
            self.last_served_at[get_service(operation)] = operation.started_at
        else:
            await asyncio.sleep(_RETRY_DELAY_S)  # avoids a busy loop during an outage


def _now_s() -> float:
    return time.monotonic()


def _condition_headers(expected: str | None) -> dict[str, str]:
    if expected is None:
        return {}
    return {"If-None-Match": "*"} if expected == ZERO else {"If-Match": f'"{expected}"'}


def _parse_write_status(response: Response) -> WriteStatus:
    match response.status:
        case 200 | 201 | 202:
            return WriteStatus.ACKNOWLEDGED
        case 412:
            return WriteStatus.CONFLICT
        case 503:
            outcome: Literal["not-applied", "unknown"] = response.document["outcome"]
            return WriteStatus.REFUSED if outcome == "not-applied" else WriteStatus.UNKNOWN
    raise RuntimeError(f"a write returned {response.status}: {response.body!r}")


def _parse_state(response: Response) -> KeyState | None:
    match response.status:
        case 200:
            return KeyState(response.document["data"]["value"], response.version)
        case 404:
            return KeyState()
        case 503:
            return None
    raise RuntimeError(f"a read returned {response.status}: {response.body!r}")


class Load:
    """Clients that send requests until they are stopped. All their keys start with `prefix`."""

    def __init__(self, urls: Sequence[str], *, prefix: str, seed: int, connect: type[Connection] = Connection) -> None:
        self.history = History()
        self._urls = urls
        self._connect = connect
        self._prefix = prefix
        self._seed = seed
        self._clients: list[Client] = []
        self._stopped = asyncio.Event()
        self._written_once: list[str] = []

    async def prepare(self) -> None:
        """Bring the warm keys to the store and into the cache."""
        client = self._client("prepare")
        for key in self._warm_keys:
            for _ in range(20):
                if (await client.put(key, ack="stored")).status is WriteStatus.ACKNOWLEDGED:
                    break
            await client.get(key)

    def work(self) -> Iterator[Coroutine[Any, Any, None]]:
        """Yield what each client does."""
        for number in range(3):
            yield self._repeat(f"writer{number}", self._write_random_key)
            yield self._repeat(f"reader{number}", self._read_random_key)
        for number in range(2):
            yield self._repeat(f"session{number}", self._session_step)
            yield self._repeat(f"warm{number}", self._read_warm_key)
        for race in range(_RACES):
            for number in range(3):
                yield self._repeat(f"racer{race}.{number}", self._race, f"{self._prefix}/race/{race}")

    async def wait_until_served(self, services: Iterable[Service], *, since_s: float) -> None:
        """Wait until each of these services has served something that was asked for at `since_s` or later.

        Raises:
            AssertionError: one of them has not, within 90 s.
        """
        for service in services:

            async def is_served(service: Service = service) -> bool:
                return any(client.last_served_at.get(service, 0.0) >= since_s for client in self._clients)

            await eventually(is_served, timeout_s=_SERVICE_TIMEOUT_S, what=f"that {service} are served")

    async def wait_for_operations(self, operations: int) -> None:
        """Wait until this many more operations have ended, successfully or not."""
        before = len(self.history.operations)

        async def is_done() -> bool:
            return len(self.history.operations) >= before + operations

        await eventually(
            is_done, timeout_s=_SERVICE_TIMEOUT_S, what=f"that clients finish {operations} more operations"
        )

    def stop(self) -> None:
        """Let every client end with its current request."""
        self._stopped.set()

    def close(self) -> None:
        """Close the clients' connections."""
        for client in self._clients:
            client.close()

    def _client(self, name: str) -> Client:
        # Half of the clients begin with the second node.
        first = len(self._clients) % len(self._urls)
        urls = [*self._urls[first:], *self._urls[:first]]
        client = Client(name, urls, self.history, Random(f"{self._seed}/{name}"), connect=self._connect)
        self._clients.append(client)
        return client

    async def _repeat(self, name: str, step: Callable[..., Awaitable[None]], *arguments: str) -> None:
        client = self._client(name)
        while not self._stopped.is_set():
            await step(client, *arguments)
            await asyncio.sleep(client.random.uniform(0, 2 * _DELAY_S))  # limits the request rate

    @property
    def _warm_keys(self) -> list[str]:
        return [f"{self._prefix}{WARM}{number}" for number in range(_WARM_KEYS)]

    def _pick_shared_key(self, client: Client) -> str:
        return f"{self._prefix}/shared/{client.random.randrange(_SHARED_KEYS)}"

    async def _write_random_key(self, client: Client) -> None:
        """Write half of the values to a key of their own, where nothing hides that one is lost."""
        roll = client.random.random()
        ack = client.random.choice(["", "", "", "stored"])
        if roll < 0.5:
            key = f"{self._prefix}/once/{len(self._written_once)}"
            self._written_once.append(key)
            await client.put(key, ack=ack)
        elif roll < 0.6:
            await client.delete(self._pick_shared_key(client))
        else:
            await client.put(self._pick_shared_key(client), ack=ack)

    async def _read_random_key(self, client: Client) -> None:
        recent = self._written_once[-50:]
        once = bool(recent) and client.random.random() < 0.3
        await client.get(client.random.choice(recent) if once else self._pick_shared_key(client))

    async def _session_step(self, client: Client) -> None:
        """Mostly read, sometimes write, and never accept what is older than what is known."""
        key = self._pick_shared_key(client)
        if client.random.random() < 0.2:
            await client.put(key)
        else:
            await client.get(key, in_session=True)

    async def _read_warm_key(self, client: Client) -> None:
        await client.get(client.random.choice(self._warm_keys))

    async def _race(self, client: Client, key: str) -> None:
        """Replace what is there, if nobody else has in the meantime."""
        read = await client.get(key)
        if read.state is not None:
            await client.put(key, expected=read.state.version)


@asynccontextmanager
async def running_load(
    urls: Sequence[str], *, prefix: str, seed: int, connect: type[Connection] = Connection
) -> AsyncIterator[Load]:
    """Run a load on nodes while the block runs; on leaving, every request has completed or failed."""
    load = Load(urls, prefix=prefix, seed=seed, connect=connect)
    try:
        await load.prepare()
        async with asyncio.TaskGroup() as group:
            for work in load.work():
                group.create_task(work)
            yield load
            load.stop()
    finally:
        load.close()
