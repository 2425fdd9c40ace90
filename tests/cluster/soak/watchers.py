"""Watchers that reconnect or do not read, and clients that disconnect."""

import asyncio
import json
import socket
from collections import Counter
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from random import Random
from typing import Final
from urllib.parse import urlsplit

import aiohttp

from kvcore.client import AsyncClient

MARKER_PREFIX: Final = "marker/"

_STUCK_WATCHERS: Final = 8
_STUCK_REQUEST: Final = (
    b"GET /changes?after=beginning&values=true HTTP/1.1\r\nHost: localhost\r\nAccept: text/event-stream\r\n\r\n"
)
_ABANDONED_REQUESTS: Final = (
    b"",
    b"GET /kv/counter/1 HTT",
    b"GET /kv/large/0 HTTP/1.1\r\nHost: localhost\r\n\r\n",
    b"PUT /kv/abandoned HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1000\r\n\r\nhalf",
    b"GET /changes?wait=60&prefix=quiet/ HTTP/1.1\r\nHost: localhost\r\n\r\n",
)


class Watchers:
    """Stuck watchers reconnect after about `cycle_s`, and the others more often.

    Attributes:
        markers: Keys with `MARKER_PREFIX` that were written. Each watcher that reads must see all of them.
        counts: Connections by kind.
    """

    def __init__(self, urls: Sequence[str], random: Random, cycle_s: float) -> None:
        self.markers: set[str] = set()
        self.counts: Counter[str] = Counter()
        self._urls, self._random, self._cycle_s = urls, random, cycle_s
        self._seen: dict[str, set[str]] = {"client": set(), "stream": set()}

    async def run(self, cursor: str) -> None:
        """Watch until this is cancelled."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._watch_with_client(cursor))
            tasks.create_task(self._watch_stream(cursor))
            for _ in range(_STUCK_WATCHERS):
                tasks.create_task(self._watch_without_reading())

    def find_missed(self) -> list[str]:
        """Return a sentence for each watcher that has not seen all markers yet."""
        return [
            f"the {watcher} watcher missed {len(missed)} keys, such as {min(missed)}"
            for watcher, seen in self._seen.items()
            if (missed := self.markers - seen)
        ]

    async def abandon(self) -> None:
        """Send a request or a part of one, and disconnect."""
        async with self._connect(self._random.choice(_ABANDONED_REQUESTS)):
            await asyncio.sleep(self._random.uniform(0, 0.2))

    @asynccontextmanager
    async def _connect(self, request: bytes) -> AsyncIterator[None]:
        """Send bytes on a connection that never reads."""
        loop, url = asyncio.get_running_loop(), urlsplit(self._random.choice(self._urls))
        with socket.socket() as connection:
            connection.setblocking(False)
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
            await loop.sock_connect(connection, (url.hostname, url.port))
            await loop.sock_sendall(connection, request)
            yield

    async def _watch_without_reading(self) -> None:
        await asyncio.sleep(self._random.uniform(0, self._cycle_s))
        while True:
            async with self._connect(_STUCK_REQUEST):
                self.counts["stuck watchers"] += 1
                await asyncio.sleep(self._cycle_s * self._random.uniform(0.5, 1.5))

    async def _watch_with_client(self, cursor: str) -> None:
        while True:
            self.counts["long polling watchers"] += 1
            with suppress(TimeoutError):
                async with AsyncClient(self._random.choice(self._urls)) as client, asyncio.timeout(self._cycle_s / 2):
                    async for page in client.watch_pages(MARKER_PREFIX, after=cursor, values=True):
                        self._seen["client"].update(change.key for change in page.changes)
                        cursor = page.cursor

    async def _watch_stream(self, cursor: str) -> None:
        async with aiohttp.ClientSession() as http:
            while True:
                self.counts["streams"] += 1
                url = f"{self._random.choice(self._urls)}/changes?prefix={MARKER_PREFIX}"
                headers = {"Accept": "text/event-stream", "Last-Event-ID": cursor}
                with suppress(TimeoutError):
                    async with asyncio.timeout(self._cycle_s / 3), http.get(url, headers=headers) as response:
                        if response.status == 503:
                            self.counts["refused streams"] += 1
                            await asyncio.sleep(1)
                            continue
                        response.raise_for_status()
                        async for line in response.content:
                            if line.startswith(b"data: "):
                                data = json.loads(line.removeprefix(b"data: "))
                                cursor = data.get("cursor", cursor)
                                if "key" in data:
                                    self._seen["stream"].add(data["key"])
