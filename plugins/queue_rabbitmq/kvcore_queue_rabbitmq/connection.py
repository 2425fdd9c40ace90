"""A connection to one RabbitMQ host."""

import asyncio
import logging
import ssl
from collections.abc import AsyncIterator, Coroutine
from contextlib import asynccontextmanager
from typing import Any, Final, NamedTuple

import aio_pika
from aio_pika.abc import AbstractChannel
from aiormq.abc import AbstractConnection as Driver
from aiormq.connection import TransportFactory
from aiormq.exceptions import ChannelClosed, ConnectionClosed
from yarl import URL

from kvcore.plugin import FailureOutcome, UnavailableError, load_tls_context
from kvcore_queue_rabbitmq.errors import format_error, translate_errors
from kvcore_queue_rabbitmq.settings import RabbitSettings

logger = logging.getLogger(__name__)


REPLY_TO: Final = "amq.rabbitmq.reply-to"
"""RabbitMQ's pseudo-queue for replies, which go straight to the channel that sent the request.

See https://www.rabbitmq.com/docs/direct-reply-to.
"""
_AMQP_HEARTBEAT_S: Final = 5
"""RabbitMQ drops a silent client after two to three of these. `silence` relies on that time."""
_CLOSE_TIMEOUT_S: Final = 0.5
_BUSY_BYTES: Final = 16 << 10
"""A connection that receives this much while it waits for a reply is receiving messages, and not only heartbeats."""


class QueueCounts(NamedTuple):
    """How many messages wait in a queue, and how many consumers it has."""

    waiting: int
    consumers: int


class _CountingReader(asyncio.StreamReader):
    """Counts the bytes that a socket has received."""

    received_bytes = 0

    def feed_data(self, data: bytes) -> None:  # type: ignore[override]  # transports pass only bytes
        self.received_bytes += len(data)
        super().feed_data(data)


class RabbitConnection(aio_pika.Connection, TransportFactory):
    """A connection that can be closed at once.

    aio-pika closes a connection with a handshake. If the server hangs, that takes seconds, and all calls that wait for
    a reply hang for as long. So this class opens the socket itself, and `abort` can close it directly.
    """

    driver: Driver
    """The connection of aiormq, the library below aio-pika."""
    control: AbstractChannel
    """A channel for calls that publish and consume nothing."""
    server: str
    """The server's name, version and address, such as "RabbitMQ 3.13.7 at 10.0.0.7:5672"."""
    close_reason = ""
    """Why the connection was given up, such as a permission that the server has refused. Empty if that is unknown."""

    def __init__(self, url: URL, **options: Any) -> None:
        super().__init__(url, **options)
        self.kwargs["transport_factory"] = self
        self._reader = _CountingReader()
        self._writer: asyncio.StreamWriter | None = None

    def __del__(self) -> None:
        """Do nothing. The inherited method would start a task to close the connection, even without an event loop."""

    async def create(self, url: URL, **options: Any) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
        """Open the socket for aiormq."""
        tls = options.pop("ssl_context_provider")
        if url.scheme == "amqps":  # without the timeout, closing takes 30 s if the server hangs
            options |= {"ssl": await tls.get_context(), "ssl_shutdown_timeout": _CLOSE_TIMEOUT_S}

        loop = asyncio.get_running_loop()
        protocol = asyncio.StreamReaderProtocol(self._reader)
        transport, _ = await loop.create_connection(lambda: protocol, url.host or "", url.port or 0, **options)
        self._writer = asyncio.StreamWriter(transport, protocol, self._reader, loop)
        return self._reader, self._writer

    async def wait_for_reply(self, call: asyncio.Task[Any], timeout_s: float) -> bool:
        """Wait until a call has ended, and return True. Return False if the server is silent for `timeout_s` seconds.

        A reply waits behind the messages that the server has already sent to consumers. On a slow link, these can take
        much longer than the timeout, so the wait goes on for as long as they arrive.
        """
        # Wait in two halves. If this process was suspended, the first wait times out before the event loop has read the
        # reply, which must not count against the server.
        await asyncio.wait({call}, timeout=timeout_s / 2)

        is_receiving = True
        while is_receiving and not call.done():
            bytes_before = self._reader.received_bytes
            await asyncio.wait({call}, timeout=timeout_s / 2)
            is_receiving = self._reader.received_bytes - bytes_before >= _BUSY_BYTES
        return call.done()

    def abort(self, reason: str = "") -> None:
        """End the connection without a handshake. All calls that wait for a reply fail."""
        if reason:
            logger.warning("closing the connection to %s: %s", self.server, reason)
            self.close_reason = self.close_reason or reason
        if self._writer is not None:
            self._writer.transport.abort()

    async def is_blocked(self) -> bool:
        """Return True if the server blocks the connection, because it runs out of memory or disk space."""
        try:
            async with asyncio.timeout(0):
                await self.driver.ready()  # waits while the server blocks the connection
        except TimeoutError:
            return True
        return False

    async def check(self, outcome: FailureOutcome = "not-applied") -> None:
        """Raise `UnavailableError` with this outcome if the server blocks the connection."""
        if await self.is_blocked():
            problem = f"{self.server} has a memory or disk alarm and blocks publishing"
            raise UnavailableError(problem, outcome=outcome)

    async def open_channel(self, **options: Any) -> AbstractChannel:
        """Open a channel that the connection cannot do without: if the channel closes, the connection is aborted."""
        with translate_errors("not-applied"):
            channel = await self.channel(**options)
        channel.close_callbacks.add(self._on_channel_closed)
        return channel

    def _on_channel_closed(self, _: object, error: BaseException | None) -> None:
        # Keep the first reason, because the other channels close only as a result.
        if isinstance(error, (ChannelClosed, ConnectionClosed)):
            self.close_reason = self.close_reason or format_error(error)
        self.abort()

    async def inspect(self, queue: str) -> QueueCounts:
        """Return the counts of a queue. A queue without a leader reports zeros too: see `counts`.

        If the queue is missing, this raises `UnavailableError` and ends the connection. Reconnecting then declares the
        queue again.
        """
        with translate_errors("not-applied"):
            declared_queue = await asyncio.shield(in_background(self.control.get_queue(queue)))

        declaration = declared_queue.declaration_result
        return QueueCounts(declaration.message_count or 0, declaration.consumer_count or 0)

    async def peek(self, queue: str, *, remove: bytes | None = None) -> bytes | None:
        """Return the body of the first waiting message, or None. Put the message back, unless its body is `remove`.

        Each call opens a channel, because a channel sends `basic.get` to the leader that it has last used. If that
        broker has stopped since, RabbitMQ closes the whole connection. The call must not be cancelled.
        """
        with translate_errors("not-applied"):
            # This uses aiormq directly, because aio-pika leaks 4 KB for every closed channel.
            channel = await self.driver.channel(publisher_confirms=False)
            try:
                message = await channel.basic_get(queue)
                if message.delivery_tag is None:
                    return None

                settle = channel.basic_ack if message.body == remove else channel.basic_nack
                await settle(message.delivery_tag)
                return message.body
            finally:
                in_background(channel.close())


@asynccontextmanager
async def connect(settings: RabbitSettings, host: str, tls: ssl.SSLContext | None) -> AsyncIterator[RabbitConnection]:
    """Connect to a host, and close the connection on exit. Raises `UnavailableError` if the host refuses."""
    name, _, port = host.rpartition(":")
    with translate_errors("not-applied"):
        connection = await aio_pika.connect(
            host=name.strip("[]"),
            port=int(port),
            login=settings.username,
            password=settings.password.reveal() if settings.password else "guest",
            auth=settings.auth_mechanism,
            virtualhost=settings.virtual_host,
            ssl=bool(settings.tls),
            ssl_context=tls,
            connection_class=RabbitConnection,
            heartbeat=_AMQP_HEARTBEAT_S,
            name="kvcore",
        )

    try:
        connection.control = await connection.open_channel()
        connection.driver = (await connection.control.get_underlay_channel()).connection
        properties = connection.driver.server_properties
        connection.server = f"{properties['product']!s} {properties['version']!s} at {host}"
        yield connection
    finally:
        close_task = in_background(connection.close())
        await asyncio.wait({close_task}, timeout=_CLOSE_TIMEOUT_S)
        connection.abort()  # in case the server has not answered the handshake
        await asyncio.wait({close_task}, timeout=_CLOSE_TIMEOUT_S)


def in_background[T](call: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
    """Start a call of aio-pika that continues if its caller is cancelled.

    Calls that wait for a reply must never be cancelled, because aiormq then stops reading their channel. Once more than
    ten frames have arrived on that channel, the whole connection stalls.
    """
    task = asyncio.get_running_loop().create_task(call)
    # Retrieve the exception. Otherwise asyncio logs it as never retrieved if the caller has gone.
    task.add_done_callback(lambda _: task.cancelled() or task.exception())
    return task


def tls_context(settings: RabbitSettings) -> ssl.SSLContext | None:
    """Return the TLS context, or None without TLS. Raises `SettingsError` if a file cannot be used."""
    if not settings.tls:
        return None
    return load_tls_context("queue.rabbitmq", settings.tls_ca_file, settings.tls_cert_file, settings.tls_key_file)
