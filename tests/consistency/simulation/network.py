"""Links from simulated processes to backends that they share. A link delays, loses and repeats messages."""

import asyncio
import random
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from dataclasses import dataclass
from functools import partial
from types import MethodType
from typing import Any, Literal

from kvcore.backends.capabilities import Capability
from kvcore.backends.queue import Channel, Delivery, Message
from kvcore.backends.store import Store
from kvcore.backends.transactions import Commit, Snapshot, Transaction
from kvcore.errors import OverloadedError, UnavailableError
from kvcore.model import ApplyResult, Mutation

Outage = Literal["refused", "requests lost", "responses lost"]


def server_capabilities(backend: Any) -> frozenset[Capability]:
    """Return the capabilities that an in-memory backend has behind a link."""
    return frozenset({*backend.capabilities, Capability.SHARED, Capability.DURABLE})


def run_sync[T](call: Coroutine[Any, Any, T]) -> T:
    """Return the result of a call to an in-memory backend, which never waits."""
    try:
        call.send(None)
    except StopIteration as stop:
        result: T = stop.value
        return result
    raise AssertionError("an in-memory backend has waited")


@dataclass
class Network:
    """What all links share. `rates` has the probability of each fault per message. `on_call` sees every call."""

    rng: random.Random
    rates: dict[str, float]
    on_call: Callable[[str, str, Sequence[Any], Any], None]
    in_flight: int = 0
    """Requests that will still change the queue or the store."""

    def should_inject(self, fault: str) -> bool:
        """Return True if a fault hits this message."""
        return fault in self.rates and self.rng.random() < self.rates[fault]

    def delay_s(self) -> float:
        """Return the time that a message takes. Without faults, a round trip is below every timeout."""
        if self.should_inject("delay"):
            return self.rng.uniform(0, self.rng.choice((0.2, 0.2, 2.0)))
        return 0.0001 + 0.04 * self.rng.random() ** 6


class Link:
    """A backend as one process sees it.

    A request that was sent takes effect even if its caller has given up or crashed.
    """

    in_process = False

    def __init__(self, name: str, backend: Any, network: Network) -> None:
        self.name = name
        self.backend = backend
        self.network = network
        self.capabilities = server_capabilities(backend)
        self.outage: Outage | None = None
        self.crashed = False

    def __getattr__(self, name: str) -> Any:
        member = getattr(self.backend, name)
        return partial(self.call, member) if callable(member) else member

    async def call[T](self, method: Callable[..., Coroutine[Any, Any, T]], *arguments: Any, **options: Any) -> T:
        """Send a request and wait for its response."""
        loop, network = asyncio.get_running_loop(), self.network
        if self.crashed or self.outage == "refused":
            await asyncio.sleep(0.001)
            raise UnavailableError("connection refused", outcome="not-applied")
        response: asyncio.Future[T | UnavailableError] = loop.create_future()
        is_write = method.__name__ in ("apply", "publish", "add_prefix_fence", "transact")

        def respond(result: T | UnavailableError) -> None:
            if not response.done():
                response.set_result(result)

        def arrive() -> None:
            network.in_flight -= is_write
            result: T | UnavailableError
            try:
                result = run_sync(method(*arguments, **options))
            except UnavailableError as error:
                result = error
            network.on_call(self.name, method.__name__, arguments, result)
            if self.outage != "responses lost":
                loop.call_later(network.delay_s(), respond, result)

        if self.outage != "requests lost":
            network.in_flight += is_write
            loop.call_later(network.delay_s(), arrive)
        if network.should_inject("reset"):
            loop.call_later(network.delay_s(), respond, UnavailableError("connection reset"))
        if isinstance(reply := await response, UnavailableError):
            raise reply
        return reply


class StoreLink(Link):
    """A link to the store, which may also roll a transaction back and start it again."""

    async def transact(self, transaction: Transaction, decide: Callable[[Snapshot], Commit]) -> None:
        async def transact(store: Store, keys: Sequence[str], ending: str) -> list[Commit]:
            """Run one attempt. The arguments and the result are what a replay shows."""
            commits = []

            def record(snapshot: Snapshot) -> Commit:
                commits.append(decide(snapshot))
                return commits[-1] if ending == "commit" else Commit()

            await store.transact(transaction, record)
            return commits

        attempt = MethodType(transact, self.backend)  # like the other calls, so that it can go to another server
        if self.network.rng.random() < 0.1:
            await self.call(attempt, transaction.keys, "rollback")
        await self.call(attempt, transaction.keys, "commit")


@dataclass
class _Delivery:
    link: Link
    delivery: Delivery

    @property
    def messages(self) -> Sequence[Message]:
        return self.delivery.messages

    async def settle(self, results: Sequence[ApplyResult]) -> None:
        await self.link.call(self.delivery.settle, results)


@dataclass
class _Deliveries:
    link: Link
    channel: Channel
    deliveries: AsyncIterator[Delivery]

    def __aiter__(self) -> _Deliveries:
        return self

    async def __anext__(self) -> Delivery:
        network = self.link.network
        delivery = await anext(self.deliveries)
        # Other consumers overtake this one meanwhile, which reorders the writes.
        is_late = self.channel == "writes" and network.should_inject("backlog")
        await asyncio.sleep(network.rng.uniform(0, 2) if is_late else network.delay_s())
        if self.link.crashed or self.link.outage or network.should_inject("reset"):
            raise UnavailableError("connection lost")
        return _Delivery(self.link, delivery)


class QueueLink(Link):
    """A link to the queue, which may also be full, lag, or deliver a message again much later."""

    async def publish(self, channel: Channel, mutations: Sequence[Mutation]) -> None:
        network = self.network
        if network.should_inject("full queue"):
            await asyncio.sleep(network.delay_s())
            raise OverloadedError("the queue is full")
        await self.call(self.backend.publish, channel, mutations)

        def repeat() -> None:
            network.in_flight -= 1
            with suppress(OverloadedError):
                run_sync(self.backend.publish(channel, mutations))

        if network.should_inject("duplicate"):
            network.in_flight += 1
            asyncio.get_running_loop().call_later(network.rng.uniform(0, 1), repeat)

    async def probe(self, mutation: Mutation) -> None:
        await self.call(self.backend.ping)  # stands for the way to the server, because the probe itself waits
        await self.backend.probe(mutation)
        await self.call(self.backend.ping)

    @asynccontextmanager
    async def consume(self, channel: Channel, limit: int) -> AsyncIterator[AsyncIterator[Delivery]]:
        if self.crashed or self.outage:
            raise UnavailableError("connection refused", outcome="not-applied")
        async with self.subscribe(channel, limit) as deliveries:
            yield _Deliveries(self, channel, deliveries)

    def subscribe(self, channel: Channel, limit: int) -> AbstractAsyncContextManager[AsyncIterator[Delivery]]:
        """Return the server's side of `consume`."""
        return self.backend.consume(channel, limit)
