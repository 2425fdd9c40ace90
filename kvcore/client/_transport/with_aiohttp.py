"""The transport of `AsyncClient`, on aiohttp."""

import asyncio
import os
import weakref
from collections.abc import AsyncGenerator, AsyncIterator
from contextvars import ContextVar
from operator import itemgetter
from typing import Any, Final

import aiohttp
from yarl import URL

from kvcore.client._calls.responses import ReceivedResponse, decode_body, may_be_local_outage
from kvcore.client._calls.retry import Call
from kvcore.client._endpoint.endpoint import (
    CHUNK_BYTES,
    CONNECT_TIMED_OUT,
    RESPONSE_TIMED_OUT,
    Endpoint,
    get_connect_timeout_s,
    reset_connection,
    split_upload,
)
from kvcore.client._endpoint.failures import MAX_IDLE_S
from kvcore.client._transport.addresses import NEXT_ADDRESS_DELAY_S
from kvcore.errors import UnavailableError

_CONNECT_ERRORS: Final = (aiohttp.ClientConnectorError, aiohttp.ClientHttpProxyError, aiohttp.ConnectionTimeoutError)
_ADDRESS: Final = ContextVar[str]("kvcore_address")
"""The IP address that the attempt of this task uses, or tries first. aiohttp does not show it to the caller."""


class AiohttpTransport:
    """Sends each request once. It belongs to one event loop. The dispatcher limits the number of connections."""

    def __init__(self, endpoint: Endpoint) -> None:
        self._endpoint = endpoint
        self._failures = endpoint.failures
        self._options: dict[str, Any] = {
            "allow_redirects": False,
            "skip_auto_headers": ("Content-Type",),
            "auto_decompress": False,
        }
        if proxy := endpoint.proxy:
            self._options |= {"proxy": proxy.origin, "proxy_headers": proxy.proxy_headers()}

        self._session: aiohttp.ClientSession | None = None
        self._lifetime = _open_session(endpoint)
        # This reference outlasts the transport. Without it, the garbage collector could finalize the session together
        # with the transport, and aiohttp would log an error before asyncio has closed the generator.
        weakref.finalize(self, lambda _: None, self._lifetime)

    async def send(self, call: Call[object], timeout_s: float, deadline_s: float) -> ReceivedResponse:
        """Return the response. `timeout_s` limits each wait for the node, and `deadline_s` all waits together.

        Raises:
            UnavailableError: there is no response. `outcome` says whether the request may have been sent.
        """
        # The first request opens the session. After `close`, the generator yields none.
        self._session = self._session or await anext(self._lifetime, None)
        if self._session is None:
            raise RuntimeError("the client is closed")

        headers = {**self._endpoint.headers, **call.headers}
        body: Any = call.body
        loop = asyncio.get_running_loop()
        started_at = loop.time()
        deadline_at = started_at + deadline_s
        generation = self._failures.generation
        _ADDRESS.set("")

        try:
            # This timer covers the upload, because aiohttp's `sock_read` starts only after the upload.
            async with asyncio.timeout(timeout_s) as timer:
                if body is not None and len(body) > CHUNK_BYTES:
                    headers["Content-Length"] = str(len(body))
                    body = _upload(body, timer, timeout_s, deadline_at)

                response = await self._session.request(
                    call.method,
                    URL(self._endpoint.url + call.target, encoded=True),
                    data=body,
                    headers=headers,
                    timeout=aiohttp.ClientTimeout(connect=get_connect_timeout_s(timeout_s), sock_read=timeout_s),
                    **self._options,
                )
                async with response:
                    # The head has arrived. From now on, `sock_read` limits each wait, and the timer only the total.
                    timer.reschedule(deadline_at)
                    content = decode_body(await response.read(), response.headers)
        except (aiohttp.ClientError, OSError, UnavailableError) as error:
            if call.expects_response_within(timeout_s):
                self._failures.record_silence(_ADDRESS.get(), generation, timeout_s, loop.time() - started_at)
            raise error if isinstance(error, UnavailableError) else _translate_error(self._endpoint, error) from None
        except asyncio.CancelledError:
            if not call.is_long_poll:
                self._failures.record_interruption(_ADDRESS.get(), generation, loop.time() - started_at)
            raise

        received = ReceivedResponse(response.status, response.headers, content, self._endpoint)
        self._failures.record_response(_ADDRESS.get(), generation, is_outage=may_be_local_outage(received, call.target))
        return received

    async def close(self) -> None:
        """Close the connections."""
        await self._lifetime.aclose()


class _Connector(aiohttp.TCPConnector):
    """Avoids the connections and the addresses that may be dead.

    Attributes:
        in_use: The transport and the socket of each request, which aiohttp does not show to a middleware.
    """

    def __init__(self, endpoint: Endpoint) -> None:
        self._pid = os.getpid()
        super().__init__(
            limit=0,
            ssl=endpoint.ssl_context or True,
            keepalive_timeout=MAX_IDLE_S,
            happy_eyeballs_delay=NEXT_ADDRESS_DELAY_S,
        )
        self.in_use: dict[aiohttp.ClientRequest, tuple[asyncio.Transport, Any]] = {}
        self._failures = endpoint.failures
        self._generations: weakref.WeakKeyDictionary[Any, int] = weakref.WeakKeyDictionary()

    def __del__(self, *args: Any) -> None:
        # A forked process shares the selector of its parent. Closing a transport there would remove the socket from
        # that selector, and the parent would never see its next response.
        if self._pid == os.getpid():
            super().__del__(*args)

    async def connect(self, req: aiohttp.ClientRequest, *args: Any, **kwargs: Any) -> aiohttp.connector.Connection:
        # aiohttp cannot close only its idle connections, so close each of them when it comes out of the pool.
        connection = await super().connect(req, *args, **kwargs)
        while not self._is_current(connection):
            if connection.transport:
                connection.transport.abort()  # TLS would wait for the other side to confirm the close
            connection.close()
            connection = await super().connect(req, *args, **kwargs)

        if transport := connection.transport:
            self.in_use[req] = transport, transport.get_extra_info("socket")
            address, *_ = transport.get_extra_info("peername") or ("",)
            if _ADDRESS.get() not in ("", address):  # a later address has accepted the connection first
                self._failures.avoid(_ADDRESS.get())
            _ADDRESS.set(address)
        return connection

    def _is_current(self, connection: aiohttp.connector.Connection) -> bool:
        generation = self._failures.generation
        return self._generations.setdefault(connection.protocol, generation) == generation

    async def _resolve_host(self, *args: Any, **kwargs: Any) -> list[aiohttp.abc.ResolveResult]:
        # A resolver could sort the addresses too, but aiohttp's cache would then rotate them.
        found = self._failures.sort(await super()._resolve_host(*args, **kwargs), itemgetter("host"))
        _ADDRESS.set(found[0]["host"] if found else "")
        return found


async def _open_session(endpoint: Endpoint) -> AsyncGenerator[aiohttp.ClientSession]:
    """Yield a session, and close it when the generator is closed.

    `asyncio.run` closes all generators before it ends (PEP 525). So a client that outlives an event loop leaves no
    connections of that loop behind.
    """
    connector = _Connector(endpoint)

    async def send_once(request: aiohttp.ClientRequest, handler: aiohttp.ClientHandlerType) -> aiohttp.ClientResponse:
        try:
            return await handler(request)
        except (Exception, asyncio.CancelledError) as error:
            # Reset the connection of the failed attempt, so that the node drops a write that it has not applied yet.
            transport, sock = connector.in_use.get(request, (None, None))
            if transport and sock and sock.fileno() >= 0:
                reset_connection(sock.fileno())
                transport.abort()

            if isinstance(error, aiohttp.ClientError | OSError):
                # After its own error, aiohttp would repeat a PUT or DELETE, and hide that the first may be applied.
                raise _translate_error(endpoint, error) from None
            raise
        finally:
            connector.in_use.pop(request, None)

    jar = aiohttp.DummyCookieJar()
    async with aiohttp.ClientSession(connector=connector, cookie_jar=jar, middlewares=(send_once,)) as session:
        yield session


async def _upload(
    body: bytes, timer: asyncio.Timeout, timeout_s: float, deadline_at: float
) -> AsyncIterator[memoryview]:
    """Yield a body in chunks, and restart the timeout for each chunk."""
    for chunk in split_upload(body):
        try:
            timer.reschedule(min(asyncio.get_running_loop().time() + timeout_s, deadline_at))
        except RuntimeError:  # the response has arrived before the end of the upload
            return
        yield chunk


def _translate_error(endpoint: Endpoint, error: Exception) -> UnavailableError:
    has_timed_out = isinstance(error, TimeoutError)
    reason = str(error) or type(error).__name__
    if isinstance(error, _CONNECT_ERRORS):
        return endpoint.connect_error(CONNECT_TIMED_OUT if has_timed_out else reason)
    return endpoint.response_error(RESPONSE_TIMED_OUT if has_timed_out else reason)
