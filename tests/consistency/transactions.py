"""A client for transactions, in the simulation and on real servers, and its histories for the register checker."""

import json
from collections import Counter
from collections.abc import Awaitable, Callable, Hashable, Sequence
from dataclasses import dataclass, replace
from random import Random

from kvcore.backends.operations import ABSENT, PRESENT, Condition, Get, Patch, Write
from kvcore.model import ZERO, Version
from kvcore.node.transactions.operations import TransactionOperation
from tests.consistency import checker

MAX_ATTEMPTS = 3


def to_document(name: str | int) -> bytes:
    """Return the value of a register. All have the same single member, so that a merge replaces any of them."""
    return json.dumps({"name": name}, separators=(",", ":")).encode()


def from_document(value: bytes) -> str | int:
    """Reverse `to_document`."""
    return json.loads(value)["name"]


def unchanged(version: Version) -> Condition:
    """Return the condition that a key is as it was read. A missing key has the version `ZERO`."""
    return ABSENT if version == ZERO else Condition(version)


def to_checker_condition(condition: Condition) -> checker.Condition:
    """Return the name of a condition in a history."""
    return "match" if condition.version else "present" if condition.exists else "absent"


@dataclass(frozen=True)
class Outcome:
    """What a client saw.

    With "ok", it has a value and a version for each operation. `failed` has the indexes of a 412.
    """

    result: checker.Result
    values: Sequence[bytes | None] = ()
    versions: Sequence[Version] = ()
    failed: Sequence[int] = ()
    start: float = 0.0
    end: float = 0.0

    @property
    def is_ok(self) -> bool:
        """Whether the request was acknowledged."""
        return self.result == "ok"

    @property
    def numbers(self) -> list[int]:
        """The values as integers. A missing one is 0."""
        return [int(value or 0) for value in self.values]


class TransactionClient:
    """Sends transactions, and retries some of them.

    `send` makes one attempt on a random node, with an idempotency key or `b""`. It sends a single patch or a single put
    with a TTL on its own, as the clients of counters and locks do.
    """

    def __init__(
        self,
        send: Callable[[Sequence[TransactionOperation], bytes], Awaitable[Outcome]],
        rng: Random,
        now: Callable[[], float],
    ) -> None:
        self.rng = rng
        self.counts: Counter[str] = Counter()
        self.violations: list[str] = []
        self._send = send
        self._now = now

    def new_value(self) -> bytes:
        """Return a unique value."""
        return to_document(self.rng.randbytes(8).hex())

    async def read(self, keys: Sequence[str]) -> Outcome:
        """Read one snapshot."""
        return await self.run("snapshots", [Get(key) for key in keys], may_retry=False)

    async def run(self, name: str, operations: Sequence[TransactionOperation], *, may_retry: bool = True) -> Outcome:
        """Return the outcome of all attempts together, and count it under `name`."""
        idempotency_key = self.rng.randbytes(8).hex().encode() if may_retry and self.rng.random() < 0.6 else b""
        start, outcome = self._now(), Outcome("not-applied")
        responses: list[Outcome] = []
        for attempt in range(MAX_ATTEMPTS if idempotency_key else 1):
            self.counts["retries"] += attempt > 0
            response = await self._send(operations, idempotency_key)
            if response.result == "unknown":
                outcome = response
            elif response.result != "not-applied":
                responses.append(response)
                if self.rng.random() < 0.8:  # otherwise retry, as if the response were lost
                    break
        if responses:
            outcome = responses[0]
            self.violations += [f"a retry got {other} after {outcome}" for other in responses if other != outcome]
        self.counts[f"{name}, {outcome.result}"] += 1
        return replace(outcome, start=start, end=self._now())


async def record_transaction(
    client: TransactionClient, keys: Sequence[str], decode: Callable[[bytes], Hashable]
) -> list[checker.Operation]:
    """Run a random transaction or patch, and return what it did to each key.

    `decode` gives the values of the history.
    """
    rng = client.rng
    keys = rng.sample(keys, rng.randint(1, len(keys)))
    history: list[checker.Operation] = []
    conditions: dict[str, Condition] = {}
    if rng.random() < 0.3 and (snapshot := await client.read(keys)).is_ok:
        history += _to_history([Get(key) for key in keys], snapshot, decode)
        conditions = dict(zip(keys, map(unchanged, snapshot.versions), strict=True))
    operations: list[TransactionOperation] = []
    for key in keys:
        condition = conditions.get(key, rng.choice((None, None, None, PRESENT, ABSENT)))
        value = client.new_value()
        write = Write(key, value if condition == ABSENT or rng.random() < 0.75 else None, condition=condition)
        choices: list[list[TransactionOperation]] = [
            [Get(key)],
            [write],
            [Get(key), write],
            [Patch(key, merge=value, condition=condition)],
        ]
        operations += rng.choice(choices)
    return history + _to_history(operations, await client.run("mixed transactions", operations), decode)


def _to_history(
    operations: Sequence[TransactionOperation], outcome: Outcome, decode: Callable[[bytes], Hashable]
) -> list[checker.Operation]:
    history: list[checker.Operation] = []
    start, end = outcome.start, outcome.end
    for index, operation in enumerate(operations):
        key, etag = operation.key, outcome.versions[index] if outcome.is_ok else None
        if not isinstance(operation, Write | Patch):
            if outcome.is_ok:
                value = outcome.values[index]
                history.append(
                    checker.Read(
                        key=key, start=start, end=end, value=value and decode(value), mode="snapshot", etag=etag
                    )
                )
            continue
        value = operation.merge if isinstance(operation, Patch) else operation.value
        condition, was_read = operation.condition, Get(key) in operations
        if was_read and outcome.is_ok and condition in (None, PRESENT):
            # Nothing may come between the read and the write.
            read_version = outcome.versions[index - 1]
            condition = (condition or ABSENT) if read_version == ZERO else Condition(read_version)
        is_blind = isinstance(operation, Write) and condition is None and not was_read
        history.append(
            checker.Write(
                key=key,
                start=start,
                end=end,
                value=value and decode(value),
                result="not-applied" if outcome.failed and index not in outcome.failed else outcome.result,
                condition=None if is_blind else to_checker_condition(condition) if condition else "any",
                if_match=condition.version if condition else None,
                etag=etag,
                note="transaction",
            )
        )
    return history
