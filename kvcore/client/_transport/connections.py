"""The connections of a client. Each process and each event loop opens its own when it first needs them."""

from collections.abc import Callable
from typing import Final
lazy import asyncio

from kvcore.client._endpoint.endpoint import Endpoint
from kvcore.client._per_process import PerProcess
from kvcore.client._transport.dispatch import AsyncDispatcher, AsyncTransport, Dispatcher, Transport
lazy from kvcore.client._endpoint.with_urllib3 import start_tls
lazy from kvcore.client._transport.with_aiohttp import AiohttpTransport
lazy from kvcore.client._transport.with_sockets import SocketTransport

_CLOSED: Final = "the client is closed: enter it again with `with` or `async with`, or create another one"


class Connections:
    """The connections of `Client`."""

    def __init__(
        self, endpoint: Endpoint, max_connections: int, create_transport: Callable[[Endpoint], Transport] | None
    ) -> None:
        # Import now what requests will need. If one thread forks while another imports, the child waits for ever.
        create = create_transport or SocketTransport
        if endpoint.ssl_context is not None or endpoint.headers["Accept-Encoding"] != "gzip":
            _ = start_tls

        self._dispatcher = PerProcess(lambda: Dispatcher(endpoint, create(endpoint), max_connections))
        self.is_closed = False

    def get(self) -> Dispatcher:
        """Return the dispatcher of this process, or raise RuntimeError if the client is closed."""
        if self.is_closed:
            raise RuntimeError(_CLOSED)
        return self._dispatcher.get()

    def close(self) -> None:
        """Close the connections of this process."""
        self.is_closed = True
        dispatcher = self._dispatcher.pop()
        if dispatcher:
            dispatcher.transport.close()


class AsyncConnections:
    """The connections of `AsyncClient`."""

    def __init__(
        self, endpoint: Endpoint, max_connections: int, create_transport: Callable[[Endpoint], AsyncTransport] | None
    ) -> None:
        create = create_transport or AiohttpTransport
        self._create_dispatcher: Callable[[], AsyncDispatcher] = lambda: AsyncDispatcher(
            endpoint, create(endpoint), max_connections
        )
        self._dispatchers: PerProcess[dict[asyncio.AbstractEventLoop, AsyncDispatcher]] = PerProcess(dict)
        self.is_closed = False

    def get(self) -> AsyncDispatcher:
        """Return the dispatcher of the running event loop, or raise RuntimeError if the client is closed."""
        if self.is_closed:
            raise RuntimeError(_CLOSED)

        dispatchers = self._dispatchers.get()
        loop = asyncio.get_running_loop()
        dispatcher = dispatchers.get(loop)
        if dispatcher is None:
            # Forget the loops that have ended, or each `asyncio.run` would leave a dispatcher behind.
            for closed_loop in [other for other in list(dispatchers) if other.is_closed()]:
                dispatchers.pop(closed_loop, None)
            dispatcher = dispatchers[loop] = self._create_dispatcher()
        return dispatcher

    async def close(self) -> None:
        """Close the connections of the running event loop. Other loops close theirs after their last request."""
        self.is_closed = True

        dispatcher = (self._dispatchers.pop() or {}).get(asyncio.get_running_loop())
        if dispatcher:
            await dispatcher.close()
