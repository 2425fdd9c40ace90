"""Repairs and reports the damage that an operator's RabbitMQ policies do to the queues.

A policy such as `message-ttl` makes RabbitMQ remove writes that were already accepted. kvcore can neither see policies
over AMQP nor override them, because a limit in a policy wins over a higher limit in the arguments of a queue. But no
policy can change where a queue sends the messages that it removes, and no policy can remove a message that a consumer
holds. So the queues send removed messages to `<prefix>.dead`, and every process consumes that queue and puts them back.
"""

import asyncio
import logging
import re
import shlex
import time
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from aio_pika.abc import AbstractChannel, AbstractIncomingMessage

from kvcore.plugin import UnavailableError
from kvcore_queue_rabbitmq.connection import RabbitConnection
from kvcore_queue_rabbitmq.errors import translate_errors
from kvcore_queue_rabbitmq.publisher import PING, REASON_HEADER, REMOVED_HEADER, Publisher
from kvcore_queue_rabbitmq.settings import RabbitSettings

logger = logging.getLogger(__name__)

_POLICIES: Final = {"expired": "message-ttl", "maxlen": "overflow drop-head"}
_PREFETCH: Final = 256
_WARNING_TTL_S: Final = 600.0
_REFUSE_WRITES_FOR_S: Final = 5.0
_RENEW_INTERVAL_S: Final = 60.0
_RETRY_DELAY_S: Final = 0.2


def format_policy_commands(settings: RabbitSettings) -> str:
    """Return the commands that show the policies."""
    host = shlex.quote(settings.virtual_host)
    return f"`rabbitmqctl list_policies -p {host}` and `rabbitmqctl list_operator_policies -p {host}`"


def format_policy_remedy(settings: RabbitSettings) -> str:
    """Return instructions for excluding the queues from a policy."""
    pattern = f"^(?!{re.escape(settings.prefix)}[.])"
    return f"find the policy with {format_policy_commands(settings)}, and give it a pattern such as `{pattern}`"


class PolicyGuard:
    """Requeues the writes that policies remove, and keeps the warnings across reconnects."""

    def __init__(self, settings: RabbitSettings) -> None:
        self._settings = settings
        self._writes = settings.queue("writes")
        self._warn_until: dict[str, float] = {}
        self._refuse_until = 0.0

    def warnings(self) -> Sequence[str]:
        """Return the warnings of the last ten minutes."""
        return [warning for warning, until in self._warn_until.items() if time.monotonic() < until]

    def check(self) -> None:
        """Raise `UnavailableError` while RabbitMQ removes writes, so that new ones go straight to the store."""
        if time.monotonic() < self._refuse_until:
            raise UnavailableError(f"a policy removes messages from the queue {self._writes}", outcome="not-applied")

    async def warn_about_deleted_queues(self, connection: RabbitConnection) -> None:
        """Warn if a queue has been deleted. Call this only when reconnecting, after the queues have been declared."""
        for name in (self._writes, self._settings.dead_letter_queue):
            try:
                with translate_errors("not-applied"):
                    async with connection.channel() as channel:
                        await channel.get_queue(name)
            except UnavailableError as error:
                if "no queue" not in str(error):
                    raise
                self._warn(f"the queue {name} was deleted with its messages, by a user or a policy with expires")

    async def run(self, connection: RabbitConnection, publisher: Publisher) -> None:
        """Handle the messages that RabbitMQ removes, and keep idle queues from expiring, until the connection ends."""
        try:
            with translate_errors("not-applied"):
                channel = await connection.open_channel(publisher_confirms=False)
                driver_channel = await channel.get_underlay_channel()
                await driver_channel.basic_qos(prefetch_count=_PREFETCH)
                removed_queue = await channel.get_queue(self._settings.removed_queue, ensure=False)
                closed = asyncio.ensure_future(channel.closed())

                unacked_write: AbstractIncomingMessage | None = None
                while True:
                    tag = await removed_queue.consume(partial(self._on_removed, publisher))
                    done, _ = await asyncio.wait({closed}, timeout=_RENEW_INTERVAL_S)
                    if done:
                        return

                    unacked_write = await self._keep_idle_queues_alive(channel, publisher, unacked_write)
                    await removed_queue.cancel(tag)  # renew the subscription, because RabbitMQ can lose it silently
        except UnavailableError:
            connection.abort()
        except Exception:  # the next connection starts a new guard
            logger.exception("unexpected error while consuming %s", self._settings.removed_queue)
            connection.abort()

    async def _keep_idle_queues_alive(
        self, channel: AbstractChannel, publisher: Publisher, unacked_write: AbstractIncomingMessage | None
    ) -> AbstractIncomingMessage | None:
        """Read one message from each queue that has no consumer, so that a policy with `expires` does not delete it.

        The message is put back. A write is published again instead of being returned with a nack, which would count
        towards its delivery limit. If that fails because the queue is full, return the write: the caller holds it, and
        passes it to the next call as `unacked_write`.
        """
        letter = await self._get_if_idle(channel, self._settings.dead_letter_queue)
        if letter:
            await letter.nack()

        write = unacked_write or await self._get_if_idle(channel, self._writes)
        if write and write.body == PING:  # a node would take it for a write that the store lacks
            await write.ack()
        elif write:
            try:
                await publisher.move(write, self._writes, {})
            except UnavailableError:
                return write
        return None

    @staticmethod
    async def _get_if_idle(channel: AbstractChannel, name: str) -> AbstractIncomingMessage | None:
        queue = await channel.get_queue(name)
        return None if queue.declaration_result.consumer_count else await queue.get(fail=False)

    async def _on_removed(self, publisher: Publisher, message: AbstractIncomingMessage) -> None:
        """Return a write that a policy has removed to its queue. Keep all other messages as dead letters."""
        source = str(message.headers.get("x-first-death-queue"))
        reason = str(message.headers.get("x-first-death-reason", "unknown"))

        target = self._settings.dead_letter_queue
        # If the message was a dead letter before, its original reasons take precedence over this one.
        headers = {REMOVED_HEADER: reason} | {
            name: str(message.headers[name]) for name in (REASON_HEADER, REMOVED_HEADER) if name in message.headers
        }

        if reason in _POLICIES:
            self._warn(f"a policy with {_POLICIES[reason]} removes messages from the queue {source}")
            if source == self._writes:
                target = source
                headers = {}
                self._refuse_until = time.monotonic() + _REFUSE_WRITES_FOR_S

        while not message.processed and not publisher.connection.driver.is_closed:
            # Wait before each attempt. The queue may refuse the message, or make space for it by removing another
            # message at once, and either would cause a busy loop.
            await asyncio.sleep(_RETRY_DELAY_S)
            with suppress(UnavailableError), translate_errors("unknown"):
                if message.body == PING:
                    await message.ack()
                else:
                    await publisher.move(message, target, headers)

    def _warn(self, warning: str) -> None:
        if warning not in self.warnings():
            logger.error("%s: %s", warning, format_policy_remedy(self._settings))
        self._warn_until[warning] = time.monotonic() + _WARNING_TTL_S
