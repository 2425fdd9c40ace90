"""The transport of `AsyncClient`: aiohttp."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from functools import cache
from typing import Any

import aiohttp
from yarl import URL

from kvcore.client._endpoint import UPLOAD_CHUNK_BYTES, Endpoint, get_connect_timeout_s, split_upload
from kvcore.client._reset import prepare_reset
from kvcore.client._responses import ReceivedResponse
from kvcore.client._retry import Call
from kvcore.errors import UnavailableError

__all__ = ("AiohttpTransport",)


class AiohttpTransport:
    """Sends each request once, in the event loop that created it. Its caller limits the connections."""

    def __init__(self, endpoint: Endpoint) -> None:
        self._endpoint = endpoint
        self._headers = endpoint.headers
        self._options: dict[str, Any] = {"allow_redirects": False}
        self._connect_errors: tuple[type[Exception], ...] = (
            aiohttp.ClientConnectorError,
            aiohttp.ClientHttpProxyError,
            aiohttp.ConnectionTimeoutError,
        )
        options: dict[str, Any] = {"limit": 0, "ssl": endpoint.ssl_context or True}
        proxy = endpoint.proxy
        if proxy and proxy.is_socks:
            import aiohttp_socks as socks  # noqa: PLC0415 - an optional package

            password = proxy.password.reveal() if proxy.password else None
            connector: aiohttp.TCPConnector = _remove_finalizer(socks.ProxyConnector)(
                host=proxy.host, port=proxy.port, username=proxy.username, password=password, rdns=True, **options
            )
            self._connect_errors += (socks.ProxyError, socks.ProxyConnectionError, socks.ProxyTimeoutError)
        else:
            connector = _remove_finalizer(aiohttp.TCPConnector)(**options)
            if proxy:
                self._options["proxy"] = proxy.origin
                if endpoint.base.scheme == "https":
                    self._options["proxy_headers"] = proxy.proxy_headers()
                else:  # there is no tunnel, so the proxy reads the request itself
                    self._headers = endpoint.headers | proxy.proxy_headers()
        self._session: aiohttp.ClientSession = _remove_finalizer(aiohttp.ClientSession)(
            connector=connector,
            cookie_jar=aiohttp.DummyCookieJar(),
            middlewares=(self._send_once,),
            response_class=_ResettingResponse,
        )

    async def send(self, call: Call[object], timeout_s: float, deadline_s: float) -> ReceivedResponse:
        """Return the response. `timeout_s` limits each wait for the node, and `deadline_s` all of them together.

        Raises:
            UnavailableError: there is no response. `outcome` says whether the request may have been sent.
        """
        headers = {**self._headers, **call.headers}
        body: Any = call.body
        deadline_at = asyncio.get_running_loop().time() + deadline_s
        try:
            # aiohttp's own timeout starts only after the upload.
            async with asyncio.timeout(timeout_s) as timer:
                if body is not None and len(body) > UPLOAD_CHUNK_BYTES:
                    headers["Content-Length"], body = str(len(body)), _upload(body, timer, timeout_s, deadline_at)
                response = await self._session.request(
                    call.method,
                    URL(self._endpoint.url + call.target, encoded=True),
                    data=body,
                    headers=headers,
                    skip_auto_headers=("Content-Type",),
                    timeout=aiohttp.ClientTimeout(connect=get_connect_timeout_s(timeout_s), sock_read=timeout_s),
                    **self._options,
                )
                async with response:
                    timer.reschedule(deadline_at)
                    return ReceivedResponse(response.status, response.headers, await response.read(), self._endpoint)
        except (aiohttp.ClientError, OSError) as error:
            raise self._translate_error(error) from None

    async def close(self) -> None:
        """Close the connections."""
        await self._session.close()

    async def _send_once(self, request: aiohttp.ClientRequest, handler: aiohttp.ClientHandlerType) -> Any:
        """Keep aiohttp from repeating a PUT or DELETE, which would hide that the first may have been applied."""
        try:
            return await handler(request)
        except (*self._connect_errors, aiohttp.ClientError, OSError) as error:  # type: ignore[misc]  # a starred tuple
            raise self._translate_error(error) from None

    def _translate_error(self, error: Exception) -> UnavailableError:
        reason = "" if isinstance(error, TimeoutError) else str(error) or type(error).__name__
        if isinstance(error, self._connect_errors):
            return self._endpoint.connect_error(reason)
        return self._endpoint.response_error(reason)


class _ResettingResponse(aiohttp.ClientResponse):
    """Resets the connection if the wait for the response ends early.

    aiohttp would close it gracefully: send the rest of the request and, with TLS, wait for the node to agree.
    """

    async def start(self, connection: aiohttp.connector.Connection) -> aiohttp.ClientResponse:
        try:
            return await super().start(connection)
        except (Exception, asyncio.CancelledError):  # not GeneratorExit: the loop may be closed, or a parent's
            if (transport := connection.transport) is not None and not transport.is_closing():
                prepare_reset(transport.get_extra_info("socket").fileno())
                transport.abort()
            raise


class _NoFinalizer:
    def __init_subclass__(cls) -> None:
        """Skip aiohttp's warning about subclasses. This one changes nothing but the finalizer."""

    def __del__(self) -> None:
        """Leave the sockets to the garbage collector."""


@cache
def _remove_finalizer(base: type) -> Any:
    """Return a subclass for a program that ends, or drops its event loop, without closing the client.

    A session would log an error. A connector would also remove its sockets from the selector, which a forked process
    shares with its parent. Our own finalizer could not prevent that, because those of a cycle run in any order.
    """
    return type(base.__name__, (_NoFinalizer, base), {})


async def _upload(
    body: bytes, timer: asyncio.Timeout, timeout_s: float, deadline_at: float
) -> AsyncIterator[memoryview]:
    """Yield a body in chunks, and restart the timeout with each."""
    for chunk in split_upload(body):
        try:
            timer.reschedule(min(asyncio.get_running_loop().time() + timeout_s, deadline_at))
        except RuntimeError:  # the response has come before the end of the upload
            return
        yield chunk
