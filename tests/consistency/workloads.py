"""Workloads of transactions, each with an invariant that it checks only by what its clients saw.

The simulation and the run on real servers share them. They have their own keys, since an unconditional write would
break an invariant.
"""

import asyncio
import itertools
from abc import ABC, abstractmethod
from collections import defaultdict
from collections.abc import Sequence
from typing import Final

from kvcore.backends.operations import ABSENT, PRESENT, Check, Patch, Write
from kvcore.model import Version
from kvcore.node.transactions.operations import TransactionOperation
from kvcore.testing.waiting import eventually
from tests.consistency.transactions import MAX_ATTEMPTS, Outcome, TransactionClient, unchanged

LOCK_TTL_S: Final = 1


class Workload(ABC):
    """A workload on new keys below `prefix`."""

    def __init__(self, client: TransactionClient, prefix: str) -> None:
        self._client, self._rng, self._prefix = client, client.rng, prefix

    @abstractmethod
    async def step(self) -> None:
        """Send a few requests. Several tasks call this at once."""

    @abstractmethod
    async def violations(self) -> list[str]:
        """Check the invariant, after all steps and faults have ended."""

    async def _read_final(self, keys: Sequence[str]) -> Outcome:
        async def read() -> list[Outcome]:
            return [snapshot] if (snapshot := await self._client.read(keys)).is_ok else []

        return (await eventually(read, what="a final snapshot"))[0]


class Transfers(Workload):
    """Accounts start at 0 and may be overdrawn, so their total is 0 in every snapshot."""

    def __init__(self, client: TransactionClient, prefix: str) -> None:
        super().__init__(client, prefix)
        self._accounts = [f"{prefix}/{number}" for number in range(4)]
        self._snapshots: list[Outcome] = []

    async def step(self) -> None:
        rng = self._rng
        if not (snapshot := await self._client.read(self._accounts)).is_ok:
            return
        self._snapshots.append(snapshot)
        amount = rng.randint(1, 1000)
        operations: list[TransactionOperation] = []
        for index, change in zip(rng.sample(range(len(self._accounts)), 2), (-amount, amount), strict=True):
            key, balance = self._accounts[index], snapshot.numbers[index] + change
            if rng.random() < 0.5:
                operations.append(Patch(key, increment=change))
            else:
                operations.append(Write(key, b"%d" % balance, condition=unchanged(snapshot.versions[index])))
        await self._client.run("transfers", operations)

    async def violations(self) -> list[str]:
        snapshots = [*self._snapshots, await self._read_final(self._accounts)]
        return [f"the total has changed: {snapshot}" for snapshot in snapshots if sum(snapshot.numbers)]


class WriteSkew(Workload):
    """A client reads two keys, checks both, and writes the next number to one. So no number is written twice.

    The clients soon move to a new pair, because a store locks missing keys in another way than existing ones.
    """

    def __init__(self, client: TransactionClient, prefix: str) -> None:
        super().__init__(client, prefix)
        self._pair = 0
        self._writers: dict[tuple[int, int], set[str]] = defaultdict(set)  # the keys that got a number of a pair

    async def step(self) -> None:
        pair = self._pair
        keys = [f"{self._prefix}/{pair}/{name}" for name in self._rng.sample("ab", 2)]
        if not (snapshot := await self._client.read(keys)).is_ok:
            return
        for key, number in zip(keys, snapshot.numbers, strict=True):
            if number:  # its write may have had an unknown outcome
                self._writers[pair, number].add(key)
        number = max(snapshot.numbers) + 1
        if all(snapshot.numbers):
            self._pair = max(self._pair, pair + 1)
        checks = map(Check, keys, map(unchanged, snapshot.versions), strict=True)
        if (await self._client.run("checked writes", [*checks, Write(keys[0], b"%d" % number)])).is_ok:
            self._writers[pair, number].add(keys[0])

    async def violations(self) -> list[str]:
        return [
            f"write skew {'on missing keys' if number == 1 else 'after a write'}: {sorted(keys)} both got {number}"
            for (_, number), keys in self._writers.items()
            if len(keys) > 1
        ]


class Counters(Workload):
    """Each increment adds 1 to its own digit of a counter.

    So every value shows how often each increment has counted.
    """

    _BASE: Final = MAX_ATTEMPTS + 1
    _DIGITS: Final = 30

    def __init__(self, client: TransactionClient, prefix: str) -> None:
        super().__init__(client, prefix)
        self._numbers = itertools.count()
        self._increments: dict[str, dict[int, Outcome]] = defaultdict(dict)  # by key and amount

    async def step(self) -> None:
        counter, digit = divmod(next(self._numbers), self._DIGITS)
        key, amount = f"{self._prefix}/{counter}", self._BASE**digit
        condition = self._rng.choice((None, None, None, PRESENT, ABSENT))
        operations: list[TransactionOperation] = [Patch(key, increment=amount, condition=condition)]
        if self._rng.random() < 0.3:
            operations.append(Check(f"{self._prefix}/missing", self._rng.choice((PRESENT, ABSENT))))
        self._increments[key][amount] = await self._client.run("increments", operations)

    async def violations(self) -> list[str]:
        violations = []
        for key, increments in self._increments.items():
            responses = [await self._read_final([key]), *(item for item in increments.values() if item.is_ok)]
            for response, (amount, increment) in itertools.product(responses, increments.items()):
                count = response.numbers[0] // amount % self._BASE
                must_count = increment.is_ok and (increment is response or increment.end < response.start)
                may_count = increment.result in ("ok", "unknown") and increment.start <= response.end
                if not must_count <= count <= may_count:
                    violations.append(
                        f"an increment ({increment.result}) counts {count} times: {amount} in {key}, {response}"
                    )
        return violations


class Locks(Workload):
    """Holders renew a lock, and commit with a check of it. Some pause beyond its TTL, and then carry on.

    Fencing tokens must rise, and no holder may commit after the next one has the lock. A counter shows the order of
    commits.
    """

    def __init__(self, client: TransactionClient, prefix: str) -> None:
        super().__init__(client, prefix)
        self._acquisitions: dict[Version, Outcome] = {}  # by fencing token
        self._commits: list[tuple[Version, Outcome]] = []

    async def step(self) -> None:
        run, key, holder = self._client.run, f"{self._prefix}/lock", self._client.new_value()
        acquisition = await run("lock acquisitions", [Write(key, holder, ttl_s=LOCK_TTL_S, condition=ABSENT)])
        if not acquisition.is_ok:
            await asyncio.sleep(0.2)  # limits the load
            return
        fencing_token, check = acquisition.versions[0], Check(key, value=holder)
        self._acquisitions[fencing_token] = acquisition
        for is_paused in (False, self._rng.random() < 0.5):
            if is_paused:
                await asyncio.sleep(LOCK_TTL_S * self._rng.uniform(0.8, 1.6))
            if self._rng.random() < 0.5:
                await run("lock renewals", [check, Patch(key, ttl_s=LOCK_TTL_S)])
            name = "commits of paused holders" if is_paused else "commits of holders"
            if (commit := await run(name, [Patch(f"{self._prefix}/commits", increment=1), check])).is_ok:
                self._commits.append((fencing_token, commit))
        await run("lock releases", [check, Write(key, None)])

    async def violations(self) -> list[str]:
        violations = [
            f"holder {holder} succeeded after holder {next_holder} had the lock: {outcome}"
            for holder, outcome in (*self._acquisitions.items(), *self._commits)
            for next_holder, acquisition in self._acquisitions.items()
            if holder < next_holder and acquisition.end < outcome.start
        ]
        holders = [holder for holder, _ in sorted(self._commits, key=lambda item: item[1].numbers[0])]
        return violations + [
            f"holder {second} succeeded after holder {first} had committed"
            for first, second in itertools.pairwise(holders)
            if second < first
        ]


WORKLOADS: Final[dict[str, type[Workload]]] = {
    "transfers": Transfers,
    "write-skew": WriteSkew,
    "counters": Counters,
    "locks": Locks,
}
