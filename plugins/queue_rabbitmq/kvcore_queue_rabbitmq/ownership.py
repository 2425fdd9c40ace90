"""Records which store the queues belong to.

AMQP has no place to store such a value. But RabbitMQ refuses to declare an existing exchange with different arguments,
which works like a compare-and-set. So every process declares the exchange `<prefix>.store` with the id of its store in
the argument `alternate-exchange`. The first declaration wins, and a process with another store gets an error. The
exchange never gets any messages.
"""

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Final

from aio_pika import ExchangeType
from aio_pika.abc import AbstractChannel
from aio_pika.exceptions import ChannelNotFoundEntity, ChannelPreconditionFailed

from kvcore.plugin import STORE_UNKNOWN, IdentityTracker, UnavailableError
from kvcore_queue_rabbitmq.connection import RabbitConnection, connect, tls_context
from kvcore_queue_rabbitmq.errors import translate_errors
from kvcore_queue_rabbitmq.settings import RabbitSettings

_CONSUMER_TIMEOUT_S: Final = 10.0
"""How long `accept` waits for the consumers to leave. Processes that switch to the accepted store need less time."""
_POLL_INTERVAL_S: Final = 0.2


class ForeignQueueError(UnavailableError):
    """The queues belong to another store."""


async def claim(channel: AbstractChannel, settings: RabbitSettings, store_id: str) -> None:
    """Record that the queues belong to a store, unless they already belong to another store.

    Raises:
        ForeignQueueError: They belong to another store. The server has then closed the channel.
        UnavailableError: The server does not reply.
    """
    name = f"{settings.prefix}.store"
    with translate_errors("not-applied"):
        try:
            # The exchange only holds the id. RabbitMQ refuses to declare it again with other arguments, so the first
            # store wins.
            await channel.declare_exchange(
                name, ExchangeType.FANOUT, durable=True, arguments={"alternate-exchange": f"{name}.{store_id}"}
            )
        except ChannelPreconditionFailed as error:
            raise ForeignQueueError(
                f"the queues {settings.prefix}.* belong to another database: give this service its own"
                " queue.rabbitmq.prefix, or run `kvctl store accept` if this database replaces that one"
            ) from error


@asynccontextmanager
async def inspect(settings: RabbitSettings, tracker: IdentityTracker) -> AsyncIterator[None]:
    """Object if the queues belong to another store, without claiming free queues: see `BackendFactory.inspect`."""
    if tracker.newest is None:
        raise UnavailableError(STORE_UNKNOWN)

    settings = settings.expanded()
    for host in settings.hosts:
        try:
            async with (
                asyncio.timeout(2 * settings.connect_timeout_s),
                connect(settings, host, tls_context(settings)) as connection,
            ):
                with translate_errors("not-applied"), suppress(ChannelNotFoundEntity):
                    await connection.control.get_exchange(f"{settings.prefix}.store")
                    await claim(connection.control, settings, tracker.newest.id)
        except ForeignQueueError as error:
            tracker.objection = str(error)
        except UnavailableError, TimeoutError:
            continue  # `diagnose` reports this host
        break
    yield


async def accept(settings: RabbitSettings, tracker: IdentityTracker) -> str:
    """Give the queues, with their messages, to the newest store: see `BackendFactory.accept`.

    Raises:
        ForeignQueueError: Processes of another store still use them.
        UnavailableError: No broker works.
    """
    if tracker.newest is None:
        raise UnavailableError(STORE_UNKNOWN)

    logging.getLogger("aiormq").setLevel(logging.CRITICAL)  # it logs a traceback for every lost connection
    settings = settings.expanded()

    problems = []
    for host in settings.hosts:
        try:
            async with (
                asyncio.timeout(settings.connect_timeout_s) as deadline,
                connect(settings, host, tls_context(settings)) as connection,
            ):
                # Now that it is connected, allow time for the consumers of the other store to leave.
                deadline.reschedule(asyncio.get_running_loop().time() + 2 * _CONSUMER_TIMEOUT_S)
                with translate_errors("unknown"):
                    await _take_over(connection, settings, tracker.newest.id)
        except ForeignQueueError:
            raise
        except (UnavailableError, TimeoutError) as error:
            problems.append(f"{host}: {str(error) or 'no reply'}")
        else:
            return f"the queues {settings.prefix}.* belong to this database"

    raise UnavailableError(
        f"the database is accepted, but not yet by RabbitMQ, so run this again: {'; '.join(problems)}"
    )


async def _take_over(connection: RabbitConnection, settings: RabbitSettings, store_id: str) -> None:
    """Claim the queues. If another store has them, wait until its processes have left, and remove its claim."""
    loop = asyncio.get_running_loop()
    deadline_at = loop.time() + _CONSUMER_TIMEOUT_S

    while True:
        try:
            await claim(await connection.channel(), settings, store_id)
        except ForeignQueueError:
            if not await _is_in_use(connection, settings):
                # This exchange is the other store's claim. The next round of the loop makes ours.
                await connection.control.exchange_delete(f"{settings.prefix}.store")
            elif loop.time() < deadline_at:
                await asyncio.sleep(_POLL_INTERVAL_S)  # the server does not say when consumers leave
            else:
                raise ForeignQueueError(
                    f"the database is accepted, but processes of another one still use the queues {settings.prefix}.*:"
                    " stop them and run this again, or give this service its own queue.rabbitmq.prefix"
                ) from None
        else:
            return


async def _is_in_use(connection: RabbitConnection, settings: RabbitSettings) -> bool:
    """Return True if any node or worker is connected. They all consume `removed_queue`, so count its consumers."""
    with suppress(ChannelNotFoundEntity):
        async with connection.channel() as channel:
            # Ask several times, because a consumer disappears for a moment while it renews its subscription.
            for _ in range(3):
                queue = await channel.get_queue(settings.removed_queue)
                if queue.declaration_result.consumer_count:
                    return True
                await asyncio.sleep(_POLL_INTERVAL_S)
    return False
