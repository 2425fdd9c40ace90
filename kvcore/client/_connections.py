"""The connections of a client. Each process and each event loop has its own, and opens them when it needs them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from kvcore.client._dispatch import AsyncDispatcher, AsyncTransport, Dispatcher, Transport
from kvcore.client._endpoint import Endpoint
from kvcore.client._per_process import PerProcess

__all__ = ("AsyncConnections", "Connections")

_CLOSED: Final = "the client is closed"
_MAX_STOPPED_LOOPS: Final = 32
"""A stopped loop may run again. But a program may also create one for each call, and never close it."""


class Connections:
    """The connections of `Client`."""

    SOCKS_PACKAGE: Final = ("socks", "PySocks")

    def __init__(
        self, endpoint: Endpoint, max_connections: int, create_transport: Callable[[Endpoint], Transport] | None
    ) -> None:
        from kvcore.client._urllib3 import Urllib3Transport  # noqa: PLC0415 - each client imports only its own library

        create = create_transport or Urllib3Transport
        self._dispatcher = PerProcess(lambda: Dispatcher(endpoint, create(endpoint), max_connections))
        self._is_closed = False

    def get(self) -> Dispatcher:
        """Return the dispatcher of this process, or raise RuntimeError if the client is closed."""
        if self._is_closed:
            raise RuntimeError(_CLOSED)
        return self._dispatcher.get()

    def close(self) -> None:
        """Close the connections of this process."""
        self._is_closed = True
        self._dispatcher.get().transport.close()


class AsyncConnections:
    """The connections of `AsyncClient`."""

    SOCKS_PACKAGE: Final = ("aiohttp_socks", "aiohttp-socks")

    def __init__(
        self, endpoint: Endpoint, max_connections: int, create_transport: Callable[[Endpoint], AsyncTransport] | None
    ) -> None:
        from kvcore.client._aiohttp import AiohttpTransport  # noqa: PLC0415 - each client imports only its own library

        create = create_transport or AiohttpTransport
        self._create_dispatcher: Callable[[], AsyncDispatcher] = lambda: AsyncDispatcher(
            endpoint, create(endpoint), max_connections
        )
        self._dispatchers: PerProcess[dict[asyncio.AbstractEventLoop, AsyncDispatcher]] = PerProcess(dict)
        self._is_closed = False

    def get(self) -> AsyncDispatcher:
        """Return the dispatcher of the running event loop, or raise RuntimeError if the client is closed."""
        if self._is_closed:
            raise RuntimeError(_CLOSED)
        dispatchers, loop = self._dispatchers.get(), asyncio.get_running_loop()
        if (dispatcher := dispatchers.get(loop)) is None:
            for other_loop in list(dispatchers):
                if other_loop.is_closed():
                    _discard(dispatchers.pop(other_loop, None))
            for other_loop in [other for other in list(dispatchers) if not other.is_running()][:-_MAX_STOPPED_LOOPS]:
                dispatchers.pop(other_loop, None)  # it closes its connections when it runs again, or is deleted
            dispatcher = dispatchers[loop] = self._create_dispatcher()
        return dispatcher

    async def close(self) -> None:
        """Close the connections of this process. Other event loops close theirs when their requests have ended."""
        self._is_closed = True
        dispatchers = self._dispatchers.get()
        own = dispatchers.pop(asyncio.get_running_loop(), None)
        for loop in list(dispatchers):
            other = dispatchers.pop(loop, None)
            if loop.is_closed():
                _discard(other)
        if own is not None:
            await own.close()


def _discard(dispatcher: AsyncDispatcher | None) -> None:
    """Close the transport of a closed event loop, which may not have closed its generators.

    There is nothing to wait for.
    """
    if dispatcher is not None:
        with suppress(StopIteration, RuntimeError):
            dispatcher.close().send(None)
