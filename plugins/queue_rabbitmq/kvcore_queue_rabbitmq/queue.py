"""The queue "rabbitmq"."""

import asyncio
import itertools
import logging
import random
import secrets
import time
from collections.abc import AsyncIterator, Awaitable, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from typing import ClassVar, Final, NamedTuple

from kvcore.plugin import (
    STORE_UNKNOWN,
    Capability,
    Channel,
    DeadLetter,
    Delivery,
    IdentityTracker,
    Mutation,
    PoolStats,
    Queue,
    QueueAdministration,
    QueueStats,
    ReloadedFiles,
    ServerState,
    Status,
    UnavailableError,
)
from kvcore_queue_rabbitmq import CAPABILITIES
from kvcore_queue_rabbitmq.connection import RabbitConnection, connect, in_background, tls_context
from kvcore_queue_rabbitmq.consumer import RabbitConsumer
from kvcore_queue_rabbitmq.counts import QueueCounter
from kvcore_queue_rabbitmq.dead_letters import DeadLetterQueue
from kvcore_queue_rabbitmq.errors import is_refusal, translate_errors
from kvcore_queue_rabbitmq.ownership import ForeignQueueError, claim
from kvcore_queue_rabbitmq.policies import PolicyGuard, format_policy_remedy
from kvcore_queue_rabbitmq.publisher import Publisher
from kvcore_queue_rabbitmq.servers import ask_broker
from kvcore_queue_rabbitmq.settings import RabbitSettings
from kvcore_queue_rabbitmq.silence import SilentWorkers
from kvcore_queue_rabbitmq.unacked import UnackedCounter

logger = logging.getLogger(__name__)

_OPEN_TIMEOUT_S: Final = 3.0
_MAX_RECONNECT_DELAY_S: Final = 0.2
_REFUSED_RETRY_DELAY_S: Final = 2.0
"""The delay after a host has refused this process twice in a row. Usually only an operator can resolve that."""
_MAX_PING_BACKLOG: Final = 100
"""If this many writes wait, `ping` adds no message to them. Otherwise pings would fill a queue whose workers hang."""
_NO_OBJECTION: Final = ""
_NOT_ASKED: Final = "RabbitMQ has not confirmed yet that its queues belong to this database"


class Session(NamedTuple):
    """The two connections to one host, and the objects that use them.

    During a memory or disk alarm, RabbitMQ blocks every connection that publishes. Consumers have a connection of their
    own, so that they can still drain the queues and end the alarm.
    """

    publisher: Publisher
    consumer_connection: RabbitConnection
    unacked_counter: UnackedCounter
    counter: QueueCounter
    dead_letters: DeadLetterQueue


class RabbitQueue(Queue, QueueAdministration, Status):
    """Quorum queues of RabbitMQ."""

    capabilities: ClassVar[frozenset[Capability]] = CAPABILITIES

    def __init__(self, settings: RabbitSettings, idle_s: float, tracker: IdentityTracker | None = None) -> None:
        self._tracker = tracker
        self._read_settings = settings.expanded  # called for each connection, because the URL's password may change
        self._settings = settings = settings.expanded()
        files = (settings.tls_ca_file, settings.tls_cert_file, settings.tls_key_file) if settings.tls else ()
        self._tls = ReloadedFiles(filter(None, files), partial(tls_context, settings))

        self._idle_s = idle_s
        self._consumers: set[RabbitConsumer] = set()
        self._name = secrets.token_hex(8)
        self._silent = SilentWorkers()
        self._session: Session | None = None
        self._host_errors = dict.fromkeys(settings.hosts, "not tried yet")
        self.opened = asyncio.Event()
        self._attempts = 0
        self._guard = PolicyGuard(settings)
        self._has_declared = False

    @property
    def _store_id(self) -> str | None:
        """The id of the store, or None if the store has no identity or this process has not reached it yet."""
        return self._tracker.newest.id if self._tracker and self._tracker.newest else None

    @property
    def session(self) -> Session:
        """The present connections. Raises `UnavailableError` if there are none."""
        if self._session is None:
            if self._tracker is not None and self._store_id is None:
                raise UnavailableError(STORE_UNKNOWN, outcome="not-applied")
            problems = "; ".join(f"{host}: {problem}" for host, problem in self._host_errors.items())
            raise UnavailableError(f"not connected to RabbitMQ: {problems}", outcome="not-applied")
        return self._session

    async def stay_connected(self) -> None:
        """Keep a connection until cancelled. Whenever the connection is lost, go on to the next host."""
        # An objection keeps the process from becoming ready, here until a broker confirms that the queues belong to
        # this store.
        self._set_objection(_NOT_ASKED)
        # Claiming the queues needs the id of the store. Wait for it, but let the queue finish opening.
        if self._tracker is not None and self._store_id is None:
            self.opened.set()
            await self._tracker.known.wait()

        hosts = random.sample(self._settings.hosts, len(self._settings.hosts))
        refusing_hosts: set[str] = set()
        for attempt, host in enumerate(itertools.cycle(hosts)):
            self._attempts = attempt
            if attempt == len(hosts):  # every host has been tried once
                self.opened.set()
                if self._tracker is not None and self._tracker.objection == _NOT_ASKED:
                    self._set_objection(_NO_OBJECTION)  # no broker replies, and a process can work without its queue

            try:
                await self._run_session(host)
            except (UnavailableError, TimeoutError) as error:
                self._record_failure(host, error)
                is_refused = isinstance(error, ForeignQueueError) or is_refusal(error)
                if not is_refused:
                    refusing_hosts.discard(host)
                elif host in refusing_hosts:  # a first refusal may come from a server that is still starting
                    self.opened.set()
                    await asyncio.sleep(_REFUSED_RETRY_DELAY_S)
                else:
                    refusing_hosts.add(host)
            except Exception:  # the task must go on, or nothing would connect any more
                logger.exception("unexpected error of the connection to RabbitMQ at %s", host)

            await asyncio.sleep(random.uniform(0, _MAX_RECONNECT_DELAY_S))  # noqa: S311 - spreads the load

    def _record_failure(self, host: str, error: Exception) -> None:
        timeout_s = self._settings.connect_timeout_s
        problem = str(error) or f"no reply within {timeout_s:g} s (queue.rabbitmq.connect_timeout_s)"
        if problem != self._host_errors[host]:
            logger.warning("no connection to RabbitMQ at %s: %s", host, problem)
            self._host_errors[host] = problem

        if isinstance(error, ForeignQueueError):
            self._set_objection(problem)

    def _set_objection(self, objection: str) -> None:
        if self._tracker is not None:
            self._tracker.objection = objection

    async def _run_session(self, host: str) -> None:
        """Connect to a host, and use it until a connection is lost.

        This never returns normally: it ends with `UnavailableError` or `TimeoutError`.
        """
        settings = self._read_settings()
        tls = self._tls.content()
        loop = asyncio.get_running_loop()
        store_id = self._store_id

        async with asyncio.timeout(settings.connect_timeout_s) as deadline, AsyncExitStack() as stack:

            async def run_step[T](step: Awaitable[T]) -> T:
                """Run a step with a fresh timeout, because all steps together take about thirty round trips."""
                deadline.reschedule(loop.time() + settings.connect_timeout_s)
                return await step

            publisher_connection = await run_step(stack.enter_async_context(connect(settings, host, tls)))
            if store_id is not None:
                await run_step(claim(publisher_connection.control, settings, store_id))
                self._set_objection(_NO_OBJECTION)

            consumer_connection = await run_step(stack.enter_async_context(connect(settings, host, tls)))
            if self._has_declared:
                await run_step(self._guard.warn_about_deleted_queues(consumer_connection))
            with translate_errors("not-applied"):
                for name, arguments in settings.queues().items():
                    await run_step(
                        consumer_connection.control.declare_queue(name, durable=True, arguments=dict(arguments))
                    )
            self._has_declared = True

            publisher = await run_step(Publisher(publisher_connection, settings).open())
            # The setup is complete. The session itself has no time limit.
            deadline.reschedule(None)
            logger.info("connected to %s", publisher_connection.server)
            self._host_errors[host] = ""

            unacked_counter = UnackedCounter(
                publisher_connection, f"{settings.prefix}.workers", self._consumers, self._guard.warnings
            )
            in_background(unacked_counter.run())
            in_background(self._guard.run(consumer_connection, publisher))
            self._session = Session(
                publisher,
                consumer_connection,
                unacked_counter,
                QueueCounter(settings, consumer_connection, publisher, unacked_counter, self._silent),
                DeadLetterQueue(consumer_connection, publisher, settings),
            )

            self.opened.set()
            try:
                await self._run_heartbeat(publisher_connection, consumer_connection, store_id)
            finally:
                self._session = None

    async def _run_heartbeat(
        self, publisher_connection: RabbitConnection, consumer_connection: RabbitConnection, store_id: str | None
    ) -> None:
        """Ping the server regularly, and raise `UnavailableError` if it is silent or a connection is lost.

        AMQP has its own heartbeats, but they need several seconds to detect a server that hangs.
        """
        channel = await consumer_connection.open_channel()
        close_futures = {
            asyncio.ensure_future(open_channel.closed()) for open_channel in (publisher_connection.control, channel)
        }
        interval_s = self._settings.heartbeat_s

        while True:
            closed, _ = await asyncio.wait(close_futures, timeout=interval_s, return_when=asyncio.FIRST_COMPLETED)
            if closed:
                break
            if store_id != self._store_id:
                raise UnavailableError("the database was replaced")

            # AMQP has no ping, so send a command that has no effect and needs a reply.
            reply = in_background(channel.set_qos(prefetch_count=1))
            has_replied = await consumer_connection.wait_for_reply(reply, interval_s)
            if not has_replied:
                publisher_connection.abort()
                consumer_connection.abort()
                raise UnavailableError(f"no reply within {interval_s:g} s (queue.rabbitmq.heartbeat_s)")

        reason = publisher_connection.close_reason or consumer_connection.close_reason
        raise UnavailableError(f"the connection was lost: {reason}" if reason else "the connection was lost")

    def pool(self) -> PoolStats:
        if self._session is None:
            return PoolStats(open=0, in_use=0, limit=None, retries=self._attempts)
        in_use = bool(self._consumers) + bool(self._session.publisher.unconfirmed)
        return PoolStats(open=2, in_use=in_use, limit=None, retries=self._attempts)

    def warnings(self) -> Sequence[str]:
        return [f"{warning}: {format_policy_remedy(self._settings)}" for warning in self._guard.warnings()]

    async def publish(self, channel: Channel, mutations: Sequence[Mutation]) -> None:
        if channel == "writes":
            self._guard.check()
        await self.session.publisher.publish(self._settings.queue(channel), mutations)

    async def probe(self, mutation: Mutation) -> None:
        await self.session.publisher.round_trip(self._settings.queue("writes"), mutation)

    @asynccontextmanager
    async def consume(self, channel: Channel, limit: int) -> AsyncIterator[AsyncIterator[Delivery]]:
        publisher, connection, *_ = self.session
        consumer = RabbitConsumer(connection, publisher, channel, self._settings, limit, self._idle_s, self._name)
        self._consumers.add(consumer)

        try:
            await consumer.subscribe()
            yield consumer
        finally:
            self._consumers.discard(consumer)
            await consumer.aclose()

    async def ping(self) -> str:
        publisher, connection, *_ = self.session
        await publisher.connection.check()

        if not publisher.has_recent_confirm:
            queue = self._settings.queue("writes")
            # On the connection of the consumers, the reply would wait behind the messages that they have prefetched.
            counts = await publisher.connection.inspect(queue)
            # Only a confirmed message proves a majority, because a leader without one still reports its counts. During
            # a backlog, use the queue of removed messages, from which every process takes pings away. Do so without
            # workers too, because a node would take a waiting ping for a write that the store lacks.
            would_wait = counts.waiting >= _MAX_PING_BACKLOG or not counts.consumers
            await publisher.ping(self._settings.removed_queue if would_wait else queue)
        return connection.server

    async def servers(self) -> Sequence[ServerState]:
        settings = self._read_settings()
        tls = self._tls.content()
        return await asyncio.gather(*(ask_broker(settings, host, tls) for host in settings.hosts))

    async def stats(self) -> QueueStats:
        return await self.session.counter.stats()

    async def write_stats(self, *, ignore_silent: bool = False) -> QueueStats:
        if not ignore_silent:
            self._silent.record_request(time.monotonic())
        return await self.session.counter.write_stats(ignore_silent=ignore_silent)

    async def dead_letters(self, limit: int) -> Sequence[DeadLetter]:
        return await self.session.dead_letters.letters(limit)

    async def find_dead_letters(self, ids: Sequence[str]) -> Sequence[DeadLetter]:
        return await self.session.dead_letters.letters(len(set(ids)), ids=set(ids))

    async def move_to_end(self, reasons: Mapping[str, str]) -> None:
        await self.session.dead_letters.remove(list(reasons), new_reasons=reasons)

    async def discard(self, ids: Sequence[str]) -> int:
        return await self.session.dead_letters.remove(ids)


@asynccontextmanager
async def open_rabbitmq(
    settings: RabbitSettings, tracker: IdentityTracker | None = None, *, idle_s: float = 5.0
) -> AsyncIterator[RabbitQueue]:
    """Yield the queue as soon as it is connected or has tried every host, but after 3 s at the latest.

    Raises `SettingsError` for unusable TLS files.
    """
    logging.getLogger("aiormq").setLevel(logging.CRITICAL)  # it logs a traceback for every lost connection
    queue = RabbitQueue(settings, idle_s, tracker)
    connect_task = asyncio.create_task(queue.stay_connected())

    try:
        with suppress(TimeoutError):
            async with asyncio.timeout(_OPEN_TIMEOUT_S):
                await queue.opened.wait()
        yield queue
    finally:
        # A cancellation can get lost while a dead connection is being closed. The task then connects again.
        while connect_task.cancel():
            await asyncio.wait({connect_task}, timeout=settings.connect_timeout_s)
