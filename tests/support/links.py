"""A topology in which a single process can be cut off from a server.

Each process connects through its own TCP relays.
"""

import asyncio
import json
from collections.abc import AsyncIterator, Iterable
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager
from enum import Flag, auto
from functools import partial
from typing import Self

from anyio.from_thread import start_blocking_portal

from deploy.servers import Database, RabbitCluster, RedisServers, ServerProcess
from deploy.servers.ports import HOST, free_port
from kvcore.testing.relay import Relay
from tests.support.topology import Topology


class Direction(Flag):
    """The traffic that a cut holds back."""

    NONE = 0
    REQUESTS = auto()
    RESPONSES = auto()
    BOTH = REQUESTS | RESPONSES


class Link:
    """The connections of one process to the servers of one tier. Any thread may cut and heal it."""

    def __init__(self, servers: Iterable[ServerProcess], *, sentinels: Iterable[ServerProcess] = ()) -> None:
        self._ports = {server.port: free_port() for server in servers}
        self._sentinels = {sentinel.port for sentinel in sentinels}
        self._cut = Direction.NONE
        self._cut_port: int | None = None
        self._drops = 0
        self.delay_s = 0.0
        """How long each piece of a request takes."""
        self.response_delay_s = 0.0

    def get_port(self, server: ServerProcess) -> int:
        """Return the port of the relay for a server."""
        return self._ports[server.port]

    def addresses(self, servers: Iterable[ServerProcess]) -> str:
        """Return the addresses of the relays for these servers, as the value of a setting."""
        return json.dumps([f"{HOST}:{self.get_port(server)}" for server in servers])

    def cut(self, direction: Direction = Direction.BOTH, *, server: ServerProcess | None = None) -> None:
        """Hold back the traffic of one server, or of all. Connections stay open, as when packets are lost."""
        self._cut_port = None if server is None else server.port
        self._cut = direction

    def heal(self, *, drop: bool = False) -> None:
        """Deliver what was held back. With `drop`, discard it and close its connections."""
        self._drops += drop
        self._cut = Direction.NONE

    @asynccontextmanager
    async def serve(self) -> AsyncIterator[None]:
        """Relay connections while the block runs."""
        async with AsyncExitStack() as stack:
            for server_port, relay_port in self._ports.items():
                await stack.enter_async_context(_LinkRelay(self, server_port).serve(relay_port))
            yield

    async def pass_on(self, data: bytes, direction: Direction, port: int) -> bytes:
        """Return a piece of the traffic of a server when it may go on. Raise `ConnectionError` if it was dropped."""
        drops = self._drops
        while direction in self._cut and self._cut_port in (None, port):
            await asyncio.sleep(0.05)
        if not data or drops != self._drops:
            raise ConnectionError

        if delay_s := self.delay_s if direction is Direction.REQUESTS else self.response_delay_s:
            await asyncio.sleep(delay_s)
        return self._rewrite_ports(data) if direction is Direction.RESPONSES and port in self._sentinels else data

    def _rewrite_ports(self, response: bytes) -> bytes:
        """Make a Sentinel name the relay of the master. All ports have five digits, so lengths stay valid."""
        for server_port, relay_port in self._ports.items():
            response = response.replace(b"\r\n%d\r\n" % server_port, b"\r\n%d\r\n" % relay_port)
        return response


class _LinkRelay(Relay):
    def __init__(self, link: Link, port: int) -> None:
        super().__init__(f"{HOST}:{port}")
        self._pass_on = partial(link.pass_on, port=port)

    async def forward(self, data: bytes, sink: asyncio.StreamWriter, *, is_request: bool) -> None:
        data = await self._pass_on(data, Direction.REQUESTS if is_request else Direction.RESPONSES)
        await super().forward(data, sink, is_request=is_request)


class LinkedTopology(Topology):
    """A topology with `links` by process and tier, such as `links["node-1", "cache"]`."""

    def __init__(self, redis: RedisServers, rabbit: RabbitCluster, database: Database, *, name: str) -> None:
        self.links: dict[tuple[str, str], Link] = {}
        self._relays = ExitStack()
        super().__init__(redis, rabbit, database, name=name, flags=self._add_links)

    def __enter__(self) -> Self:
        with ExitStack() as stack:
            portal = stack.enter_context(start_blocking_portal())
            for link in self.links.values():
                stack.enter_context(portal.wrap_async_context_manager(link.serve()))
            self._relays = stack.pop_all()
        return super().__enter__()

    def restore(self) -> None:
        """Heal all links, and restore all processes."""
        for link in self.links.values():
            link.heal()
        super().restore()

    def _stop(self) -> None:
        with self._relays:
            super()._stop()

    def _add_links(self, process: str) -> list[str]:
        cache = self.links[process, "cache"] = Link(self.redis.processes, sentinels=self.redis.sentinels)
        queue = self.links[process, "queue"] = Link(self.rabbit.nodes)
        store = self.links[process, "store"] = Link(self.database.nodes)
        return [
            f"--set=cache.redis.sentinels={cache.addresses(self.redis.sentinels)}",
            f"--set=queue.rabbitmq.hosts={queue.addresses(self.rabbit.nodes)}",
            f"--set=store.{self.database.backend}.hosts={store.addresses(self.database.nodes)}",
        ]
