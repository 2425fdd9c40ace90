"""Whether a write is heavy depends on its own request, and not on the requests that arrive with it."""

import asyncio

import pytest

from kvcore.backends.operations import ABSENT, Patch, Write
from kvcore.node.items import WriteItem
from tests.support.fake_cluster import FakeCluster


async def block_heavy_writes(cluster, condition):
    """Let heavy batches hang in the store, as many as may run at once. Return their tasks."""
    tasks = []
    for number in range(2):
        cluster.store.faults.planned.append("hang")
        writes = [Write(f"heavy/{number}/{part}", bytes(150_000), condition=condition) for part in "ab"]
        tasks.append(asyncio.create_task(cluster.service.batch.write(writes)))
        await asyncio.sleep(0.01)
    cluster.store.faults.planned.clear()
    return tasks


@pytest.mark.parametrize(
    ("count", "value_bytes", "condition"), [(9, 30 << 10, None), (251, 100, None), (9, 30 << 10, ABSENT)]
)
@pytest.mark.parametrize("is_one_request", [False, True])
async def test_only_the_writes_of_one_request_are_added_up(count, value_bytes, condition, is_one_request):
    """The fast path passes the writes of many clients in one call. They do not wait behind heavy batches."""
    cluster = FakeCluster(with_queue=False)
    tasks = await block_heavy_writes(cluster, condition)

    service = cluster.service.batch
    writes = [Write(f"small/{number}", bytes(value_bytes), condition=condition) for number in range(count)]
    call = service.write(writes) if is_one_request else service.serve_writes(map(WriteItem, writes), None, "")
    tasks.append(asyncio.ensure_future(call))
    await asyncio.sleep(0.1)

    assert len(cluster.store.entries) == (0 if is_one_request else count)
    cluster.heal()
    await asyncio.gather(*tasks)


@pytest.mark.parametrize(
    ("build", "overlaps"),
    [
        (lambda key: Write(key, bytes(100), condition=ABSENT), True),
        (lambda key: Write(key, bytes(300), condition=ABSENT), False),
        (lambda key: Patch(key, increment=1), False),
    ],
    ids=["small puts", "many bytes", "reads values"],
)
async def test_transactions_of_many_small_puts_overlap(build, overlaps):
    """An import sends such transactions. Others may fill a slow link alone, so they take turns."""
    cluster = FakeCluster(with_queue=False)
    cluster.store.faults.planned.append("hang")
    tasks = []
    for name in ("first", "second"):
        operations = [build(f"{name}/{number}") for number in range(1000)]
        tasks.append(asyncio.create_task(cluster.service.batch.transact(operations)))
        await asyncio.sleep(0.1)

    assert [task.done() for task in tasks] == [False, overlaps]
    assert len(cluster.store.entries) == (1000 if overlaps else 0)
    cluster.heal()
    await asyncio.gather(*tasks, return_exceptions=True)
