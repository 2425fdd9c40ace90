"""A TCP relay between a backend and its server, which cuts or freezes the connections at a chosen step of a call."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import ExitStack, asynccontextmanager, suppress
from typing import Final, Literal

from kvcore.errors import UnavailableError

Outcome = Literal["applied", "not-applied", "unknown"]

_HOST: Final = "127.0.0.1"
_QUIET_S: Final = 0.03


async def outcome_of(call: Awaitable[object]) -> Outcome:
    """Return what a call says about its own effect. Any error but `UnavailableError` is raised."""
    try:
        await call
    except UnavailableError as error:
        return error.outcome
    return "applied"


class Relay:
    """Passes connections on to a server at "host:port"."""

    def __init__(self, server: str) -> None:
        host, _, port = server.rpartition(":")
        self._server = host.strip("[]"), int(port)
        self._connections: set[asyncio.Task[None]] = set()

    @asynccontextmanager
    async def serve(self, port: int = 0) -> AsyncIterator[str]:
        """Listen on a port of this machine, by default a free one, and yield the address."""
        listener = await asyncio.start_server(self._accept, _HOST, port)
        try:
            yield f"{_HOST}:{listener.sockets[0].getsockname()[1]}"
        finally:
            listener.close()
            self.cut()
            await asyncio.gather(*self._connections, return_exceptions=True)

    def cut(self) -> None:
        """Close all connections, and discard what they have not delivered. New connections work."""
        for connection in self._connections:
            connection.cancel()

    async def forward(self, data: bytes, sink: asyncio.StreamWriter, *, is_request: bool) -> None:
        """Pass on a piece of data, which is empty at the end of the stream. An `OSError` closes the connection."""
        del is_request  # for subclasses
        sink.write(data)
        await sink.drain()

    def _accept(self, requests: asyncio.StreamReader, client: asyncio.StreamWriter) -> None:
        connection = asyncio.create_task(self._relay(requests, client))
        self._connections.add(connection)
        connection.add_done_callback(self._connections.discard)
        connection.add_done_callback(lambda _: client.transport.abort())  # even if the task has never started

    async def _relay(self, requests: asyncio.StreamReader, client: asyncio.StreamWriter) -> None:
        with ExitStack() as stack, suppress(OSError):
            responses, server = await asyncio.open_connection(*self._server)
            stack.callback(server.transport.abort)
            await asyncio.gather(
                self._copy(requests, server, is_request=True), self._copy(responses, client, is_request=False)
            )

    async def _copy(self, source: asyncio.StreamReader, sink: asyncio.StreamWriter, *, is_request: bool) -> None:
        with suppress(OSError, RuntimeError):  # uvloop raises the latter if the sink is closed
            while not source.at_eof():
                await self.forward(await source.read(1 << 18), sink, is_request=is_request)
        sink.close()


class FaultyRelay(Relay):
    """Fails at one step of a call. Each half of a request or a response is a step, and they count from 0.

    Attributes:
        has_failed: The call has reached that step.
    """

    def __init__(self, server: str, step: int) -> None:
        super().__init__(server)
        self.step = step
        self.has_failed = asyncio.Event()
        self._steps = 0
        self._fault_at: int | None = None
        self._flowing = asyncio.Event()
        self._flowing.set()

    def freeze(self) -> None:
        """Hold back all traffic, as when a node is paused. The server sees open connections that are silent."""
        self._flowing.clear()

    def thaw(self) -> None:
        """Deliver what was held back."""
        self._flowing.set()

    async def cut_during(self, call: Awaitable[object]) -> Outcome:
        """Make a call, cut all connections at the step, and return the outcome of the call."""

        async def cut() -> None:
            self.cut()

        return await self.freeze_during(call, cut)

    async def freeze_during(self, call: Awaitable[object], meanwhile: Callable[[], Awaitable[object]]) -> Outcome:
        """Make a call, and freeze all connections at the step until `meanwhile` returns. Return the call's outcome."""
        # Wait for connections that open in the background, so that a step means the same in each run.
        for _ in range(10):
            before = self._steps
            await asyncio.sleep(_QUIET_S)
            if self._steps == before:
                break

        self.has_failed.clear()
        self._fault_at = self._steps + self.step
        task = asyncio.ensure_future(outcome_of(call))
        failure = asyncio.ensure_future(self.has_failed.wait())
        try:
            await asyncio.wait([task, failure], return_when=asyncio.FIRST_COMPLETED)
            self._fault_at = None
            await meanwhile()
            self.thaw()
            return await task
        finally:
            self.thaw()
            failure.cancel()
            task.cancel()
            await asyncio.wait([task])

    async def forward(self, data: bytes, sink: asyncio.StreamWriter, *, is_request: bool) -> None:
        """Count the two halves of a piece, and stop before the one that is to fail."""
        middle = len(data) // 2
        for half in (data[:middle], data[middle:]):
            if self._steps == self._fault_at:
                self.freeze()
                self.has_failed.set()
            self._steps += 1

            await self._flowing.wait()
            await super().forward(half, sink, is_request=is_request)
