"""Simulates `tests.consistency.history`, with the faults of the other simulation."""

import asyncio
import random
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from kvcore.backends.operations import Patch, Write
from kvcore.errors import UnavailableError, unwrap
from kvcore.model import Ack
from kvcore.node.service import KeyValueService
from tests.consistency.history import HistoryWorkload
from tests.consistency.simulation.simulation import Run, SimulatedCluster, choose_faults, cluster_for, run_scenario


class _Api:
    """Sends each attempt to a random node. With faults, some responses are lost."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self._cluster, self._rng, self._run = cluster, cluster.rng, cluster.run

    async def _call[T](self, call: Callable[[KeyValueService], Awaitable[T]], *, may_be_lost: bool = True) -> T:
        while not (nodes := self._cluster.running("node")):
            await asyncio.sleep(0.1)
        node = self._rng.choice(nodes)
        result = await call(node.service)
        if node.crashed or (may_be_lost and self._run.has_faults and self._rng.random() < 0.1):
            raise UnavailableError("no response")
        return result

    async def write(self, key: str, value: bytes | None, ack: Ack) -> str:
        (result,) = await self._call(lambda node: node.write([Write(key, value)], ack=ack), may_be_lost=False)
        if "eviction" in self._run.faults and self._rng.random() < 0.5:
            await self._cluster.evict(key)
        return unwrap(result).version

    async def merge(self, key: str, value: bytes, idempotency_key: bytes) -> str:
        (result,) = await self._call(
            lambda node: node.patch([Patch(key, merge=value, idempotency_key=idempotency_key)])
        )
        return unwrap(result).version

    async def versions(self, key: str) -> Sequence[tuple[str, bytes | None]]:
        async def read(node: KeyValueService) -> list[tuple[str, bytes | None]]:
            records = await node.versions.list(key)
            if any(record.author is None for record in records):
                self._run.violations.append(f"{key}: a write was not recorded when it was made: {records}")
            return [(record.version, (await node.versions.read(key, record.version)).value) for record in records]

        return await self._call(read, may_be_lost=False)

    async def read(self, key: str, *, from_store: bool) -> bytes | None:
        (result,) = await self._call(lambda node: node.read([key], from_store=from_store))
        entry = unwrap(result).entry
        return entry.value if entry else None

    async def delete_page(self, prefix: str, cursor: Any, limit: int, *, undo: bool) -> tuple[str | None, Any]:
        options: Any = {"after": cursor, "limit": limit, "undo": undo, "idempotency_key": prefix.encode()}
        page = await self._call(lambda node: node.delete_prefix(prefix, **options), may_be_lost=undo)
        return page.deletion_id, page.after

    async def undo_page(self, deletion_id: str, cursor: Any) -> Any:
        return (await self._call(lambda node: node.undo(deletion_id, after=cursor))).after


async def _check_history(cluster: SimulatedCluster) -> None:
    rng, run = cluster.rng, cluster.run
    for name in ["node1", "node2", "worker1", *rng.choice(([], ["worker2"]))]:
        await cluster.start(name).ready.wait()
    skew_s = (cluster.skew_ms + 1) / 1000
    workload = HistoryWorkload(_Api(cluster), "", rng, has_faults=run.has_faults, skew_s=skew_s)
    busy_s = rng.uniform(0.2, 0.5)
    deadline_at = cluster.now() + busy_s

    async def repeat(step: Callable[[], Awaitable[None]]) -> None:
        while cluster.now() < deadline_at:
            await asyncio.sleep(rng.uniform(0.0001, rng.choice((0.005, 0.08))))
            await step()

    steps = [workload.write_version] * 3 + [workload.delete_and_undo] * 2
    cluster.set_rates()
    await asyncio.gather(*map(repeat, steps), *(injected for _, injected in cluster.plan_faults(busy_s)))
    await cluster.end_faults()
    run.violations += await workload.violations()
    run.counts += workload.counts


def simulate_history(seed: int, *, faults: Sequence[str] = ()) -> Run:
    """Run a seed, which chooses the faults unless they are given."""
    rng = random.Random(seed)
    run = Run(choose_faults(rng, faults), (), None)
    if not faults and run.has_faults and seed % 5 == 0:
        run.faults = [*run.faults, "failover"]
    return run_scenario(rng, run, cluster_for(run), _check_history)
