"""Asks all brokers for their state, for the cluster view."""

import asyncio
import ssl

from kvcore.plugin import ServerState, UnavailableError
from kvcore_queue_rabbitmq.connection import connect
from kvcore_queue_rabbitmq.settings import RabbitSettings


async def ask_broker(settings: RabbitSettings, host: str, tls: ssl.SSLContext | None) -> ServerState:
    """Log in to a broker, and return its state. This needs no management plugin."""
    try:
        async with asyncio.timeout(settings.connect_timeout_s), connect(settings, host, tls) as connection:
            version = connection.server.removesuffix(f" at {host}")
    except (TimeoutError, UnavailableError) as error:
        detail = str(error) or f"no reply within {settings.connect_timeout_s:g} s (queue.rabbitmq.connect_timeout_s)"
        return ServerState(address=host, role="broker", status="down", detail=detail)
    return ServerState(address=host, role="broker", status="up", version=version)
