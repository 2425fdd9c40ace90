"""The part of the suite for stores that is about lost and frozen connections."""

from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import Final

from kvcore.backends.capabilities import Capability
from kvcore.backends.store import Store
from kvcore.backends.transactions import Commit, Snapshot
from kvcore.model import Entry, Mutation
from kvcore.testing.backend import OpenRelayed
from kvcore.testing.relay import FaultyRelay, Outcome
from kvcore.testing.requirements import needs
from kvcore.testing.samples import version
from kvcore.testing.store.fixtures import StoreFixtures, read_snapshot, transact

_ALLOWED_COUNTS: Final[dict[Outcome, Sequence[int]]] = {"applied": [1], "not-applied": [0], "unknown": [0, 1]}
"""How often a call with each outcome may have taken effect."""


async def _append(store: Store, keys: Sequence[str], letter: bytes = b"a") -> None:
    """Append a letter to the values of keys in one transaction, so that the values show how often it was applied."""

    def decide(snapshot: Snapshot) -> Commit:
        value = _get_value(snapshot, keys[0]) + letter
        return Commit([Mutation(key, Entry(version(len(value)), value)) for key in keys])

    await transact(store, keys, decide)


def _get_value(snapshot: Snapshot, key: str) -> bytes:
    return (snapshot.entries[key].value or b"") if key in snapshot.entries else b""


class ConnectionTests(StoreFixtures):
    """A store tells the truth about a call whose connection is lost, and one node cannot block the others."""

    async def test_works_again_after_its_connections_were_cut(self, open_relayed: OpenRelayed, prefix: str) -> None:
        """A pool replaces its dead connections, and does not run out of them."""
        await self.assert_recovers(open_relayed, lambda store, key: _append(store, [prefix + key]))

    @needs(Capability.SHARED)
    async def test_a_transaction_that_is_cut_off_is_applied_at_most_once(
        self, open_relayed: OpenRelayed, store: Store, prefix: str
    ) -> None:
        """It is never applied if its error says "not-applied". The log has exactly what was applied, without a gap."""
        await self._cut_at_each_step(open_relayed, store, prefix, lambda relayed, key: _append(relayed, [key]))

    @needs(Capability.SHARED)
    async def test_an_apply_that_is_cut_off_tells_its_outcome(
        self, open_relayed: OpenRelayed, store: Store, prefix: str
    ) -> None:
        """The same holds for `apply`, even if it repeats its statement."""
        entry = Entry(version(1), b"a")
        await self._cut_at_each_step(
            open_relayed, store, prefix, lambda relayed, key: relayed.apply([Mutation(key, entry)])
        )

    @needs(Capability.SHARED)
    async def test_a_frozen_transaction_does_not_block_other_nodes(
        self, open_relayed: OpenRelayed, store: Store, prefix: str
    ) -> None:
        """The server releases its locks: see `Transaction.deadline_s`. If it goes on later, it overwrites nothing."""

        async def check(relayed: Store, relay: FaultyRelay) -> None:
            keys = [f"{prefix}{relay.step}/{n}" for n in range(2)]
            what = f"a write to the keys of a transaction that is frozen at step {relay.step}"
            write_meanwhile = partial(self.wait_until_applied, partial(_append, store, keys, b"b"), what)
            outcome = await relay.freeze_during(_append(relayed, keys), write_meanwhile)

            snapshot = await read_snapshot(store, keys)
            value, twin = (_get_value(snapshot, key) for key in keys)
            assert value == twin
            assert b"b" in value, "the frozen transaction has overwritten a later write"
            assert value.count(b"a") in _ALLOWED_COUNTS[outcome], f"the outcome was {outcome!r}"

        await self.at_each_step(open_relayed, check)

    async def _cut_at_each_step(
        self, open_relayed: OpenRelayed, store: Store, prefix: str, write: Callable[[Store, str], Awaitable[object]]
    ) -> None:
        reader = await self.open_reader(store)

        async def check(relayed: Store, relay: FaultyRelay) -> None:
            key = f"{prefix}{relay.step}"
            outcome = await relay.cut_during(write(relayed, key))

            # This locks the key, and so waits for a commit that is still running.
            count = len(_get_value(await read_snapshot(store, [key]), key))
            assert count in _ALLOWED_COUNTS[outcome], f"after a cut at step {relay.step}, the outcome was {outcome!r}"

            await _append(store, [prefix])  # a number that the cut has wasted is now a gap
            assert reader is None or (key in await reader.read_new()) == bool(count)

        await self.at_each_step(open_relayed, check)
