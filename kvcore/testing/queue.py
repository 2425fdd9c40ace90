"""The suite for queues."""

import asyncio
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Awaitable, Iterable, Mapping
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from typing import ClassVar, get_args

import msgspec
import pytest

from kvcore.backends.capabilities import Capability
from kvcore.backends.factory import BackendFactory, require
from kvcore.backends.queue import Channel, Delivery, Message, Queue, QueueStats
from kvcore.backends.store import MAX_KEY_BYTES
from kvcore.errors import OverloadedError, UnavailableError
from kvcore.model import ZERO, ApplyResult, ApplyStatus, Entry, Mutation, successor, version_at
from kvcore.testing.backend import BackendConformance, OpenRelayed
from kvcore.testing.relay import FaultyRelay
from kvcore.testing.requirements import needs, skip_without
from kvcore.testing.samples import MEDIA_TYPES, VALUES, edge_case_keys, version
from kvcore.testing.waiting import cancel, cancel_midway, eventually, time_limit

Nodes = tuple[Queue, Queue]
CHANNELS: tuple[Channel, ...] = get_args(Channel)


class QueueConformance(BackendConformance):
    """Tests for every queue. It must be empty, and used only by the test."""

    factory: ClassVar[BackendFactory[Queue]]

    test_keeps_the_last_report_of_each_process_if_declared = None  # type: ignore[assignment]  # only caches and stores

    @pytest.fixture
    async def queue(self, settings: msgspec.Struct) -> AsyncIterator[Queue]:
        """Yield the open queue."""
        async with self._open(settings) as queue:
            yield queue

    # --- publish and consume ---

    async def test_keeps_a_message_until_the_first_consumer_comes(self, queue: Queue, prefix: str) -> None:
        """A node may accept writes before any worker has ever started."""
        await queue.publish("writes", [_mutation(prefix, 1)])
        await self._drain(queue, 1)

    async def test_takes_empty_calls(self, queue: Queue) -> None:
        """An empty call does nothing, and needs no consumer."""
        await queue.publish("writes", [])
        await self._assert_empty(queue)

    async def test_delivers_mutations_as_they_were_published(self, queue: Queue, prefix: str) -> None:
        """Every field of every kind of mutation arrives unchanged, once."""
        mutations = list(_edge_case_mutations(prefix))
        await queue.publish("writes", mutations)
        received = await self._drain(queue, len(mutations))
        assert all(not message.redelivered for message in received)
        assert _sorted(message.mutation for message in received) == _sorted(mutations)

    async def test_delivers_a_message_as_often_as_it_was_published(self, queue: Queue, prefix: str) -> None:
        """The queue does not deduplicate: a mutation that is published three times arrives three times."""
        same, other = _mutation(prefix, 1), _mutation(prefix, 2)
        await queue.publish("writes", [same, other, same])
        await queue.publish("writes", [same])
        received = await self._drain(queue, 4)
        assert Counter(message.mutation.version for message in received) == {same.version: 3, other.version: 1}

    async def test_delivers_a_large_message(self, queue: Queue, prefix: str) -> None:
        """The largest mutation that a node queues passes through. It has a value of 4 MiB, and a key of 64 KiB."""
        large = Mutation(prefix.ljust(MAX_KEY_BYTES, "k"), Entry(version(1), bytes(range(256)) * 16_384))
        await queue.publish("writes", [large])
        (message,) = await self._drain(queue, 1)
        assert message.mutation == large

    async def test_deliveries_keep_the_limit(self, queue: Queue, prefix: str) -> None:
        """A delivery has at least one message and at most as many as asked for, even after a redelivery. All come."""
        await queue.publish("writes", [_mutation(f"{prefix}{n}", n) for n in range(1, 101)])
        async with queue.consume("writes", 50) as deliveries:
            await self._next(deliveries)

        seen: list[Message] = []
        async with queue.consume("writes", 7) as deliveries:
            while len(seen) < 100:
                delivery = await self._next(deliveries)
                assert 1 <= len(delivery.messages) <= 7
                seen += delivery.messages
                await delivery.settle(_results(delivery))
        assert {message.mutation.key for message in seen} == {f"{prefix}{n}" for n in range(1, 101)}

    async def test_a_delivery_begins_with_its_oldest_message(self, queue: Queue, prefix: str) -> None:
        """The order counts beyond 9 too, where ids that are compared as text go wrong."""
        for n in range(1, 13):
            await queue.publish("writes", [_mutation(prefix, n)])
        async with queue.consume("writes", 20) as deliveries:
            versions = [message.mutation.version for message in (await self._next(deliveries)).messages]
        assert versions == sorted(versions)

    async def test_keeps_a_long_backlog_or_refuses_it(self, queue: Queue, prefix: str) -> None:
        """A full queue raises `OverloadedError`. It never drops confirmed messages to make room.

        That error promises that the queue has taken nothing. So if the queue fills up in the middle of a call, it
        raises `UnavailableError` with the outcome "unknown".
        """
        keys: defaultdict[str, set[str]] = defaultdict(set)  # by outcome
        errors: list[UnavailableError] = []

        # There are more than 1,000 calls, because a queue may count all mutations of a call as one message. No round
        # capacity is a multiple of 13, so a queue that counts mutations fills up in the middle of a call.
        for call in range(1200):
            mutations = [_mutation(f"{prefix}{call}/{n}", 1) for n in range(13)]
            outcome = "applied"
            try:
                await self._with_timeout(queue.publish("writes", mutations))
            except UnavailableError as error:
                errors.append(error)
                outcome = error.outcome

            keys[outcome].update(mutation.key for mutation in mutations)
            if errors and isinstance(errors[-1], OverloadedError):
                break
            assert len(errors) < 10, f"a full queue must raise `OverloadedError`, not {errors[-1]!r}"

        seen = await self._receive(queue, keys["applied"])
        marker = _mutation(f"{prefix}marker", 1)  # whatever else the queue has taken arrives before this
        await self.wait_until_applied(lambda: queue.publish("writes", [marker]), "a publish to the drained queue")
        seen += await self._receive(queue, {marker.key})
        seen = [key for key in seen if key != marker.key]  # after an unknown outcome, the marker was published again

        assert len(seen) == len(set(seen)), "more messages came than were published"
        assert keys["not-applied"].isdisjoint(seen), "a message has arrived although its error said 'not-applied'"
        if not any(isinstance(error, OverloadedError) for error in errors):
            skip_without("a capacity of 1,000 messages in the fixture `settings`", "a full queue")

    async def test_keeps_the_channels_apart(self, queue: Queue, prefix: str) -> None:
        """What was published on one channel comes on that channel alone."""
        await queue.publish("refreshes", [_mutation(f"{prefix}refreshes", 1)])
        await queue.publish("writes", [_mutation(f"{prefix}writes", 2)])
        for channel in CHANNELS:
            received = await self._drain(queue, 1, channel=channel)
            assert [message.mutation.key for message in received] == [f"{prefix}{channel}"]
        await self._assert_empty(queue)

    async def test_a_waiting_consumer_gets_what_is_published_later(self, queue: Queue, prefix: str) -> None:
        """A consumer of an empty queue waits, and is woken by the next message."""
        async with queue.consume("writes", 10) as deliveries:
            waiting = asyncio.ensure_future(self._next(deliveries))
            await self._wait_for_stat(queue, "consumers", 1)
            assert not waiting.done()
            await queue.publish("writes", [_mutation(prefix, 1)])
            delivery = await waiting
            await delivery.settle(_results(delivery))
        assert [message.mutation.key for message in delivery.messages] == [prefix]

    async def test_many_publish_at_once(self, queue: Queue, prefix: str) -> None:
        """However many calls are under way, each message of each arrives, once."""
        mutations = [_mutation(f"{prefix}{n}", n + 1) for n in range(400)]
        await asyncio.gather(*(queue.publish("writes", mutations[n : n + 4]) for n in range(0, 400, 4)))
        received = await self._drain(queue, 400)
        assert _sorted(message.mutation for message in received) == _sorted(mutations)
        await self._assert_empty(queue)

    # --- settling ---

    @pytest.mark.parametrize("status", ApplyStatus)
    async def test_settled_messages_are_not_redelivered(self, queue: Queue, prefix: str, status: ApplyStatus) -> None:
        """A settled message is gone from the channel, whatever became of it."""
        await queue.publish("writes", [_mutation(f"{prefix}settled", 1)])
        async with queue.consume("writes", 10) as deliveries:
            delivery = await self._next(deliveries)
            await delivery.settle([ApplyResult(status, reason="for a test")])
        await self._assert_empty(queue)

    async def test_unacked_messages_are_redelivered_on_leaving(self, queue: Queue, prefix: str) -> None:
        """When a consumer leaves, only its unacked messages are delivered again, marked as redelivered."""
        mutations = [_mutation(f"{prefix}{n}", n) for n in range(1, 7)]
        for mutation in mutations:  # separately: the mutations of one call may be redelivered as a whole
            await queue.publish("writes", [mutation])

        async with queue.consume("writes", 2) as deliveries:
            settled = await self._next(deliveries)
            await settled.settle(_results(settled))
            unacked = await self._next(deliveries)

        acked_keys = {message.mutation.key for message in settled.messages}
        received = await self._drain(queue, len(mutations) - len(acked_keys))
        assert {message.mutation.key for message in received} == {mutation.key for mutation in mutations} - acked_keys
        redelivered_keys = {message.mutation.key for message in received if message.redelivered}
        assert redelivered_keys >= {message.mutation.key for message in unacked.messages}
        await self._assert_empty(queue)

    async def test_unacked_messages_are_redelivered_when_the_consumer_fails(self, queue: Queue, prefix: str) -> None:
        """A consumer that ends by an exception loses nothing, however often that happens, and the exception passes."""
        await queue.publish("writes", [_mutation(prefix, 1)])

        async def consumer() -> None:
            async with queue.consume("writes", 10) as deliveries:
                await self._next(deliveries)
                raise ZeroDivisionError("of the consumer")

        for _ in range(5):
            with pytest.raises(ZeroDivisionError, match="of the consumer"):
                await consumer()
        (message,) = await self._drain(queue, 1)
        assert message.redelivered

    async def test_a_large_delivery_is_redelivered_whole(self, queue: Queue, prefix: str) -> None:
        """A server may list unacked messages in pages. Those after the first page come again too."""
        await queue.publish("writes", [_mutation(f"{prefix}{n}", 1) for n in range(200)])
        async with queue.consume("writes", 200) as deliveries:
            await self._next(deliveries)
        received = await self._drain(queue, 200)
        assert len({message.mutation.key for message in received}) == 200

    async def test_a_waiting_consumer_gets_requeued_messages(self, queue: Queue, prefix: str) -> None:
        """When a consumer leaves, its unacked message goes to a waiting consumer."""
        async with queue.consume("writes", 1) as remaining:
            async with queue.consume("writes", 1) as leaving:
                # The first consumer does not ask for messages yet, so the second one gets one, however they are shared
                # out.
                for n in range(1, 9):
                    await queue.publish("writes", [_mutation(f"{prefix}{n}", n)])
                unacked = await self._next(leaving)

            received: dict[str, bool] = {}
            while len(received) < 8:
                delivery = await self._next(remaining)
                received |= {message.mutation.key: message.redelivered for message in delivery.messages}
                await delivery.settle(_results(delivery))
        assert all(received[message.mutation.key] for message in unacked.messages)

    async def test_settling_acknowledges_no_other_delivery(self, nodes: Nodes, prefix: str) -> None:
        """A message stays unacked when another consumer settles later ones, and when its own asks for more."""
        await nodes[0].publish("writes", [_mutation(f"{prefix}held", 1)])
        async with nodes[0].consume("writes", 1) as holding:
            await self._next(holding)
            async with nodes[1].consume("writes", 1) as settling:
                for n in range(1, 9):  # the first consumer may get some of these ahead of time
                    await nodes[0].publish("writes", [_mutation(f"{prefix}{n}", n)])
                delivery = await self._next(settling)
                await delivery.settle(_results(delivery))

            asking = asyncio.create_task(self._next(holding))
            await asyncio.wait([asking], timeout=0.1)  # a queue may wait until the first delivery is settled
            await cancel(asking, timeout_s=self.timeout_s)
            with suppress(asyncio.CancelledError):
                asking.result()

        received = [*delivery.messages, *await self._drain(nodes[1], 8)]
        assert f"{prefix}held" in {message.mutation.key for message in received}

    async def test_consumers_compete(self, nodes: Nodes, prefix: str) -> None:
        """Several consumers share the messages: each goes to one of them, and all are handled."""
        count, seen = 200, Counter[str]()
        finished = asyncio.Event()

        async def consumer(queue: Queue) -> None:
            async with queue.consume("writes", 5) as deliveries:
                async for delivery in deliveries:
                    seen.update(message.mutation.key for message in delivery.messages)
                    await delivery.settle(_results(delivery))
                    if seen.total() >= count:
                        finished.set()

        consumers = [asyncio.create_task(consumer(node)) for node in nodes * 2]
        try:
            await nodes[0].publish("writes", [_mutation(f"{prefix}{n}", n + 1) for n in range(count)])
            await self._with_timeout(finished.wait())
        finally:
            await cancel(*consumers, timeout_s=self.timeout_s)

        assert seen == {f"{prefix}{n}": 1 for n in range(count)}

    # --- probes ---

    @needs(Capability.ADMINISTRATION)
    @pytest.mark.parametrize("equal", [False, True], ids=["different", "equal"])
    async def test_a_probe_waits_until_it_is_settled(self, queue: Queue, prefix: str, equal: bool) -> None:
        """Each of several probes returns when its own message is settled, even if they are all equal."""
        keys = [prefix if equal else f"{prefix}{n}" for n in range(5)]
        probes = {asyncio.ensure_future(_probe(queue, key)): key for key in keys}

        async with queue.consume("writes", 1) as deliveries:
            while probes:
                delivery = await self._next(deliveries)
                assert not any(probe.done() for probe in probes)
                await delivery.settle([ApplyResult(ApplyStatus.SUPERSEDED)])
                returned, _ = await self._with_timeout(asyncio.wait(probes, return_when=asyncio.FIRST_COMPLETED))
                await asyncio.gather(*returned)
                assert [probes.pop(probe) for probe in returned] == [delivery.messages[0].mutation.key]

    @needs(Capability.ADMINISTRATION)
    async def test_a_probe_waits_for_the_next_worker(self, queue: Queue, prefix: str) -> None:
        """If the first worker leaves, a probe returns when the next one has settled it."""
        probe = asyncio.ensure_future(_probe(queue, prefix))
        async with queue.consume("writes", 10) as deliveries:
            await self._next(deliveries)
        assert not probe.done()
        await self._drain(queue, 1)
        await self._with_timeout(probe)

    @needs(Capability.ADMINISTRATION)
    async def test_a_cancelled_probe_can_be_settled(self, queue: Queue, prefix: str) -> None:
        """A caller that stops waiting disturbs neither the worker nor the next probe."""
        probe = asyncio.ensure_future(_probe(queue, f"{prefix}left"))
        async with queue.consume("writes", 10) as deliveries:
            delivery = await self._next(deliveries)
            await cancel(probe, timeout_s=self.timeout_s)
            await delivery.settle(_results(delivery))
        async with self._worker(queue, {}) as seen:
            await self._with_timeout(_probe(queue, f"{prefix}next"))
        assert seen == [f"{prefix}next"]

    # --- cancellation ---

    async def test_stays_usable_when_publishers_are_cancelled(self, queue: Queue, prefix: str) -> None:
        """A cancelled publish may have happened or not; those that were confirmed arrive, and results do not cross."""
        await cancel_midway(
            (queue.publish("writes", [_mutation(f"{prefix}perhaps {n}", 1)]) for n in range(50)),
            timeout_s=self.timeout_s,
        )
        if Capability.ADMINISTRATION in queue.capabilities:
            await cancel_midway((_probe(queue, f"{prefix}perhaps {n}") for n in range(50)), timeout_s=self.timeout_s)

        confirmed = [_mutation(f"{prefix}{n}", n + 1) for n in range(50)]
        await asyncio.gather(*(queue.publish("writes", [mutation]) for mutation in confirmed))

        async with self._worker(queue, {}) as seen:
            if Capability.ADMINISTRATION in queue.capabilities:
                await self._with_timeout(_probe(queue, f"{prefix}last"))
                assert f"{prefix}last" in seen

            await self._wait_until_seen(seen, {mutation.key for mutation in confirmed})

    async def test_a_cancelled_consumer_loses_nothing(self, queue: Queue, prefix: str) -> None:
        """Messages that were on their way to consumers that are cancelled go to the next one."""
        mutations = [_mutation(f"{prefix}{n}", n + 1) for n in range(60)]

        async def consumer() -> None:
            async with queue.consume("writes", 3) as deliveries:
                await self._next(deliveries)
                await asyncio.Event().wait()

        for start in range(0, 60, 20):
            consumers = [asyncio.create_task(consumer()) for _ in range(4)]
            async with AsyncExitStack() as stack:  # cancels the consumers in turn, even after a failure
                for task in reversed(consumers):
                    stack.push_async_callback(cancel, task, timeout_s=self.timeout_s)
                await queue.publish("writes", mutations[start : start + 20])

        received = await self._drain(queue, 60)
        assert {message.mutation.key for message in received} == {mutation.key for mutation in mutations}
        await self._assert_empty(queue)

    # --- statistics ---

    async def test_tells_the_oldest_write_that_consumers_hold(self, queue: Queue, prefix: str) -> None:
        """A queue tells the age of unacked messages, or never knows it. An entry that is restored is old on purpose."""
        restored = Mutation(f"{prefix}restored", Entry(version_at(1000)), restored=True)
        await queue.publish("writes", [Mutation(prefix, Entry(version_at(2000))), restored])
        async with queue.consume("writes", 2) as deliveries:
            delivery = await self._next(deliveries)

            async def is_told(oldest_ms: int | None) -> bool:
                stats = await queue.stats()
                has_not_counted_yet = stats.unacked is not None and not stats.unacked["writes"]
                if oldest_ms and stats.oldest_unacked_ms is None and not has_not_counted_yet:
                    skip_without("`oldest_unacked_ms` in the statistics", "the age of unacked writes")
                return stats.oldest_unacked_ms == oldest_ms

            await eventually(lambda: is_told(2000), timeout_s=self.timeout_s, what="the time of the unacked write")
            await delivery.settle(_results(delivery))

        await self._drain(queue, 2 - len(delivery.messages))
        await eventually(lambda: is_told(None), timeout_s=self.timeout_s, what="the end of the unacked write")

    @pytest.mark.parametrize("ignore_silent", [False, True])
    async def test_the_statistics_of_writes_show_what_a_live_consumer_holds(
        self, queue: Queue, prefix: str, ignore_silent: bool
    ) -> None:
        """Nodes wait for the workers with `write_stats`, so it must show what `stats` shows of that channel."""

        async def agree() -> bool:
            both = await queue.stats(), await queue.write_stats(ignore_silent=ignore_silent)
            figures = {
                (stats.waiting["writes"], stats.unacked and stats.unacked["writes"], stats.oldest_unacked_ms)
                for stats in both
            }
            return len(figures) == 1

        await queue.publish("writes", [Mutation(prefix, Entry(version_at(2000)))])
        await self._wait_for_stat(queue, "waiting", 1)
        await eventually(agree, timeout_s=self.timeout_s, what="the waiting write in `write_stats`")
        async with queue.consume("writes", 1) as deliveries:
            delivery = await self._next(deliveries)
            await eventually(agree, timeout_s=self.timeout_s, what="the unacked write in `write_stats`")
            await delivery.settle(_results(delivery))

    async def test_counts_messages_and_consumers(self, queue: Queue, prefix: str) -> None:
        """The statistics eventually count the waiting messages, unacked messages and consumers of each channel."""
        assert isinstance(await queue.stats(), QueueStats)
        for n in range(1, 4):
            await queue.publish("refreshes", [_mutation(f"{prefix}{n}", n)])
        await self._wait_for_stat(queue, "waiting", 3, channel="refreshes")

        async with queue.consume("refreshes", 3) as deliveries:
            delivery = await self._next(deliveries)
            await self._wait_for_stat(queue, "consumers", 1, channel="refreshes")
            await self._wait_for_stat(queue, "unacked", len(delivery.messages), channel="refreshes", at_least=True)
            await delivery.settle(_results(delivery))

        await self._wait_for_stat(queue, "consumers", 0, channel="refreshes")
        await self._drain(queue, 3 - len(delivery.messages), channel="refreshes")
        for stat in ("waiting", "unacked"):
            await self._wait_for_stat(queue, stat, 0, channel="refreshes")
            await self._wait_for_stat(queue, stat, 0)

    # --- dead letters ---

    @needs(Capability.ADMINISTRATION)
    async def test_dead_letters_rejected_mutations_if_declared(self, nodes: Nodes, prefix: str) -> None:
        """Only rejected mutations become dead letters. Once they are settled, any node lists them with their reason."""
        queue, other = nodes
        rejected = list(_edge_case_mutations(prefix))
        results = {
            mutation.key: ApplyResult(ApplyStatus.REJECTED, reason=f"reason {n}") for n, mutation in enumerate(rejected)
        }

        await queue.publish("writes", [*rejected[:20], _mutation(f"{prefix}fine", 1), *rejected[20:]])
        await self._drain(queue, len(rejected) + 1, results=results)

        letters = await require(other, Capability.ADMINISTRATION).dead_letters(1000)
        assert _sorted(letter.mutation for letter in letters) == _sorted(rejected)
        assert {letter.mutation.key: letter.reason for letter in letters} == {
            key: result.reason for key, result in results.items()
        }
        assert len({letter.id for letter in letters}) == len(rejected)
        await self._assert_empty(queue)

    @needs(Capability.ADMINISTRATION)
    async def test_lists_a_rejected_probe_before_it_returns_if_declared(self, queue: Queue, prefix: str) -> None:
        """When a probe returns, the dead letters of its delivery exist."""
        dead_letter_queue = require(queue, Capability.ADMINISTRATION)
        results = {f"{prefix}{n}": ApplyResult(ApplyStatus.REJECTED, reason="for a test") for n in range(40)}
        async with self._worker(queue, results):
            await self._with_timeout(asyncio.gather(*(_probe(queue, key) for key in results)))
            assert {letter.mutation.key for letter in await dead_letter_queue.dead_letters(1000)} == results.keys()

    @needs(Capability.ADMINISTRATION)
    async def test_lists_dead_letters_oldest_first_if_declared(self, queue: Queue, prefix: str) -> None:
        """Dead letters are counted. A listing begins with the oldest, and has at most as many as asked for."""
        dead_letter_queue = require(queue, Capability.ADMINISTRATION)

        await self._reject(queue, *(f"{prefix}{n}" for n in range(5)))

        async def has_count() -> bool:
            return (await queue.stats()).dead_letters == 5

        await eventually(has_count, timeout_s=self.timeout_s, what="the count of 5 dead letters")
        assert [letter.mutation.key for letter in await dead_letter_queue.dead_letters(3)] == [
            f"{prefix}{n}" for n in range(3)
        ]
        assert [letter.mutation.key for letter in await dead_letter_queue.dead_letters(99)] == [
            f"{prefix}{n}" for n in range(5)
        ]

    @needs(Capability.ADMINISTRATION)
    async def test_finds_dead_letters_if_declared(self, queue: Queue, prefix: str) -> None:
        """Dead letters are found by their ids, each once, and stay. Unknown ids are ignored."""
        dead_letter_queue = require(queue, Capability.ADMINISTRATION)
        await self._reject(queue, *(f"{prefix}{n}" for n in range(3)))
        letters = await dead_letter_queue.dead_letters(10)

        ids = [letters[2].id, "no-such-letter", letters[2].id]
        assert list(await dead_letter_queue.find_dead_letters(ids)) == [letters[2]]
        assert not await dead_letter_queue.find_dead_letters([])
        assert len(await dead_letter_queue.dead_letters(10)) == 3

    @needs(Capability.ADMINISTRATION)
    async def test_moves_dead_letters_to_the_end_if_declared(self, queue: Queue, prefix: str) -> None:
        """A dead letter that has moved keeps its id and its mutation, and has the new reason."""
        dead_letter_queue = require(queue, Capability.ADMINISTRATION)
        await self._reject(queue, *(f"{prefix}{n}" for n in range(3)))
        first, *others = await dead_letter_queue.dead_letters(10)

        await dead_letter_queue.move_to_end({first.id: "a new reason", "no-such-letter": "none"})
        moved = msgspec.structs.replace(first, reason="a new reason")
        assert list(await dead_letter_queue.dead_letters(10)) == [*others, moved]
        await self._assert_empty(queue)

    @needs(Capability.ADMINISTRATION)
    async def test_discards_dead_letters_if_declared(self, queue: Queue, prefix: str) -> None:
        """Discarded dead letters are deleted permanently. Unknown ids are ignored."""
        dead_letter_queue = require(queue, Capability.ADMINISTRATION)
        await self._reject(queue, *(f"{prefix}{n}" for n in range(3)))
        letters = await dead_letter_queue.dead_letters(10)
        assert await dead_letter_queue.discard([letters[1].id, "no-such-letter", letters[1].id]) == 1
        assert [letter.id for letter in await dead_letter_queue.dead_letters(10)] == [letters[0].id, letters[2].id]
        assert await dead_letter_queue.discard([]) == 0
        await self._assert_empty(queue)

    # --- capabilities ---

    async def test_calls_raise_unavailable_while_the_server_is_down(self, unreachable: Queue) -> None:
        """No exception of the driver escapes."""
        await self.assert_unavailable(unreachable.publish("writes", [_mutation("a", 1)]), self._drain(unreachable, 1))

    async def test_survives_reopening_if_declared(self, settings: msgspec.Struct, prefix: str) -> None:
        """A durable queue has its confirmed messages after reopening; an in-process one has lost them."""
        async with self._open(settings) as queue:
            await queue.publish("writes", [_mutation(f"{prefix}waiting", 1), _mutation(f"{prefix}unacked", 2)])
            async with queue.consume("writes", 1) as deliveries:
                await self._next(deliveries)
        async with self._open(settings) as queue:
            if not self.factory.capabilities & {Capability.DURABLE, Capability.SHARED}:
                await self._assert_empty(queue)

            self.skip_unless(Capability.DURABLE)
            received = await self._drain(queue, 2)
            assert {message.mutation.key for message in received} == {f"{prefix}waiting", f"{prefix}unacked"}

    async def test_shares_messages_between_nodes_if_declared(self, settings: msgspec.Struct, prefix: str) -> None:
        """Nodes that share a queue publish, probe and work for each other. Other nodes see nothing of it."""
        async with self.open_twice(settings) as (first, second):
            await first.publish("writes", [_mutation(f"{prefix}published", 1)])
            if Capability.SHARED in self.factory.capabilities:
                (message,) = await self._drain(second, 1)
                assert message.mutation.key == f"{prefix}published"
                if Capability.ADMINISTRATION in self.factory.capabilities:
                    async with self._worker(second, {}) as seen:
                        await self._with_timeout(_probe(first, f"{prefix}probe"))
                    assert seen == [f"{prefix}probe"]
            elif second is not None:
                await self._assert_empty(second)

    @needs(Capability.ADMINISTRATION)
    async def test_closing_fails_waiting_probes(self, settings: msgspec.Struct, prefix: str) -> None:
        """Closing the queue fails waiting probes with the outcome "unknown"."""
        async with self._open(settings) as queue:
            probe = asyncio.ensure_future(_probe(queue, prefix))
            await self._wait_for_stat(queue, "waiting", 1)
        with pytest.raises(UnavailableError) as caught:
            await self._with_timeout(probe)
        assert caught.value.outcome == "unknown"

    # --- lost connections ---

    async def test_works_again_after_its_connections_were_cut(self, open_relayed: OpenRelayed, prefix: str) -> None:
        """Dead connections are replaced."""
        await self.assert_recovers(
            open_relayed, lambda queue, key: queue.publish("writes", [_mutation(prefix + key, 1)])
        )

    @needs(Capability.SHARED)
    async def test_a_publish_that_is_cut_off_tells_its_outcome(
        self, open_relayed: OpenRelayed, queue: Queue, prefix: str
    ) -> None:
        """The message arrives if `publish` returns, and never if its error says "not-applied"."""
        keys: defaultdict[str, set[str]] = defaultdict(set)

        async def check(relayed: Queue, relay: FaultyRelay) -> None:
            key = f"{prefix}{relay.step}"
            keys[await relay.cut_during(relayed.publish("writes", [_mutation(key, 1)]))].add(key)

        await self.at_each_step(open_relayed, check)
        async with self._worker(queue, {}) as seen:
            await self._wait_until_seen(seen, keys["applied"])
        assert keys["not-applied"].isdisjoint(seen), "a message has arrived although its error said 'not-applied'"

    @needs(Capability.SHARED)
    async def test_the_messages_of_a_crashed_consumer_are_redelivered(
        self, open_relayed: OpenRelayed, queue: Queue, prefix: str
    ) -> None:
        """A process that is killed cannot put its messages back. Set `timeout_s` above the time that this takes."""
        await queue.publish("writes", [_mutation(prefix, 1)])
        async with open_relayed(0) as (relayed, relay):
            with suppress(UnavailableError):
                async with relayed.consume("writes", 1) as deliveries:
                    await self._next(deliveries)
                    relay.freeze()
                    relay.cut()
                    try:
                        (message,) = await self._drain(queue, 1)
                    finally:
                        relay.thaw()
        assert message.redelivered

    @needs(Capability.SHARED)
    async def test_a_consumer_that_is_cut_off_loses_nothing(
        self, open_relayed: OpenRelayed, queue: Queue, prefix: str
    ) -> None:
        """It goes on or raises `UnavailableError`. A rejected mutation comes again, unless it is a dead letter."""
        keeps_dead_letters = Capability.ADMINISTRATION in queue.capabilities

        async def check(relayed: Queue, relay: FaultyRelay) -> None:
            key = f"{prefix}{relay.step}"
            results = {key: ApplyResult(ApplyStatus.REJECTED, reason="for a test")}
            received: list[str] = []

            async def consume() -> None:
                async with relayed.consume("writes", 10) as deliveries:
                    while key not in received:
                        delivery = await self._next(deliveries)
                        received.extend(message.mutation.key for message in delivery.messages)
                        await delivery.settle(_results(delivery, results))

            async def is_safe() -> bool:
                if not keeps_dead_letters:
                    return key in (*received, *seen)
                letters = await require(queue, Capability.ADMINISTRATION).dead_letters(1000)
                return key in {letter.mutation.key for letter in letters}

            await queue.publish("writes", [_mutation(key, 1)])
            await relay.cut_during(consume())
            async with self._worker(queue, results) as seen:
                await eventually(is_safe, timeout_s=self.timeout_s, what=f"a redelivery after step {relay.step}")

        await self.at_each_step(open_relayed, check)

    # --- helpers ---

    async def _wait_until_seen(self, seen: list[str], keys: set[str]) -> None:
        async def has_seen_all() -> bool:
            return keys <= set(seen)

        await eventually(has_seen_all, timeout_s=self.timeout_s, what="the arrival of all confirmed messages")

    async def _with_timeout[T](self, awaitable: Awaitable[T]) -> T:
        try:
            async with time_limit(self.timeout_s):
                return await awaitable
        except TimeoutError:
            raise AssertionError(f"no reply within {self.timeout_s:g} s: it was lost") from None

    async def _next(self, deliveries: AsyncIterator[Delivery]) -> Delivery:
        try:
            async with time_limit(self.timeout_s):
                return await anext(deliveries)
        except TimeoutError:
            raise AssertionError(f"no delivery within {self.timeout_s:g} s: a message was lost") from None

    async def _drain(
        self,
        queue: Queue,
        count: int,
        *,
        channel: Channel = "writes",
        limit: int = 50,
        results: Mapping[str, ApplyResult] | None = None,
    ) -> list[Message]:
        """Consume until `count` messages have come. Settle them with the results given by key, or as applied."""
        received: list[Message] = []
        async with queue.consume(channel, limit) as deliveries:
            while len(received) < count:
                delivery = await self._next(deliveries)
                received += delivery.messages
                await delivery.settle(_results(delivery, results))
        assert len(received) == count, "more messages came than were published"
        return received

    async def _receive(self, queue: Queue, keys: set[str]) -> list[str]:
        """Consume and settle writes until all `keys` have come. Return the keys of all these writes."""
        seen: list[str] = []
        missing = set(keys)
        async with queue.consume("writes", 500) as deliveries:
            while missing:
                delivery = await self._next(deliveries)
                delivered_keys = [message.mutation.key for message in delivery.messages]
                seen += delivered_keys
                missing.difference_update(delivered_keys)
                await delivery.settle(_results(delivery))
        return seen

    async def _assert_empty(self, queue: Queue) -> None:
        """Assert that all channels are empty: only newly published markers arrive."""
        for channel in CHANNELS:
            marker = _mutation(f"marker on {channel}", 1)
            await queue.publish(channel, [marker])
            (message,) = await self._drain(queue, 1, channel=channel)
            assert message.mutation == marker, "a message came that should not be there any more"

    async def _wait_for_stat(
        self, queue: Queue, stat: str, count: int, *, channel: Channel = "writes", at_least: bool = False
    ) -> None:
        async def has_count() -> bool:
            counts: dict[Channel, int] | None = getattr(await queue.stats(), stat)
            if counts is None:
                return stat == "unacked"  # the only one that need not be known
            return counts[channel] >= count if at_least else counts[channel] == count

        await eventually(has_count, timeout_s=self.timeout_s, what=f"{stat} of {count} on {channel}")

    @asynccontextmanager
    async def _worker(self, queue: Queue, results: dict[str, ApplyResult]) -> AsyncIterator[list[str]]:
        """Settle all writes with the results given by key (else: applied); yields the list of keys seen."""
        seen: list[str] = []

        async def work() -> None:
            async with queue.consume("writes", 16) as deliveries:
                async for delivery in deliveries:
                    seen.extend(message.mutation.key for message in delivery.messages)
                    await delivery.settle(_results(delivery, results))

        task = asyncio.create_task(work())
        try:
            yield seen
        finally:
            await cancel(task, timeout_s=self.timeout_s)

    async def _reject(self, queue: Queue, *keys: str) -> None:
        """Create dead letters, in order."""
        for n, key in enumerate(keys):
            await queue.publish("writes", [_mutation(key, n + 1)])
            await self._drain(queue, 1, results={key: ApplyResult(ApplyStatus.REJECTED, reason="for a test")})


async def _probe(queue: Queue, key: str) -> None:
    await require(queue, Capability.ADMINISTRATION).probe(Mutation(key, Entry(ZERO)))


def _mutation(key: str, number: int) -> Mutation:
    return Mutation(key, Entry(version(number), b"value %d" % number))


def _edge_case_mutations(prefix: str) -> Iterable[Mutation]:
    for n, key in enumerate(edge_case_keys(prefix)):
        value = None if n % 11 == 0 else VALUES[n % len(VALUES)]
        new_version = (version(n + 1), successor(version(7), version(n + 8)), ZERO)[n % 4 % 3]
        entry = Entry(new_version, value, MEDIA_TYPES[n % len(MEDIA_TYPES)], n * 2**40 or None)
        traceparent = f"00-{n + 1:032x}-{n + 1:016x}-01" if n % 3 else ""
        yield Mutation(key, entry, traceparent, restored=n % 5 == 0, lease_id=f"lease {n}" if n % 2 else "")


def _sorted(mutations: Iterable[Mutation]) -> list[Mutation]:
    return sorted(mutations, key=lambda mutation: (mutation.version, mutation.key))


def _results(delivery: Delivery, given: Mapping[str, ApplyResult] | None = None) -> list[ApplyResult]:
    """Return a result for each message: the one given for its key, or APPLIED."""
    mutations = [message.mutation for message in delivery.messages]
    return [
        (given or {}).get(mutation.key, ApplyResult(ApplyStatus.APPLIED, mutation.version)) for mutation in mutations
    ]
