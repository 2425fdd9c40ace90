"""The memory budget: which requests get memory, which wait, and which are refused."""

import asyncio

import pytest

from kvcore.config import build_limits
from kvcore.config.settings import LimitSettings
from kvcore.node.memory import SMALL_BYTES, MemoryBudget, MemoryClaim, NoMemoryError
from kvcore.node.metrics.families import Metrics

MIB = 1 << 20


@pytest.fixture
def _idle_at_end() -> None:
    """Turn the check for leaks off, because these tests make claims of their own and keep them."""


def make_budget(wait_s: float = 60) -> MemoryBudget:
    """Return a budget whose levels are 4, 6 and 8 MiB, and whose queue has 8 places."""
    return MemoryBudget(LimitSettings(buffered_bytes=8 * MIB, read_deadline_s=wait_s), Metrics())


def hold(budget: MemoryBudget, size_bytes: int) -> MemoryClaim:
    """Return a claim that has taken memory."""
    claim = MemoryClaim(budget)
    claim.take(size_bytes)
    return claim


async def start_waiting(claim: MemoryClaim, size_bytes: int) -> asyncio.Task[None]:
    """Return the task of a claim that has joined the queue."""
    task = asyncio.create_task(claim.wait_for(size_bytes))
    await asyncio.sleep(0)
    assert not task.done()
    return task


@pytest.mark.parametrize(("value_mib", "budget_mib"), [(1, 192), (32, 512)])
def test_the_default_follows_the_largest_value(value_mib: int, budget_mib: int) -> None:
    """So several of them fit at once."""
    assert build_limits({"limits": {"max_value_bytes": value_mib << 20}}).buffered_bytes == budget_mib << 20


async def test_small_requests_pass_while_large_ones_are_refused() -> None:
    """A refusal leaves nothing behind."""
    budget = make_budget(wait_s=0.01)
    holders, late = [hold(budget, 4 * MIB), hold(budget, 4 * MIB)], MemoryClaim(budget)
    hold(budget, SMALL_BYTES).close()
    with MemoryClaim(budget) as small:
        await small.wait_for(SMALL_BYTES)
    with pytest.raises(NoMemoryError):
        late.take(SMALL_BYTES + 1)
    with pytest.raises(NoMemoryError):
        await late.wait_for(SMALL_BYTES + 1)
    for holder in holders:
        holder.close()
    assert budget.used_bytes == 0


async def test_the_queue_is_served_in_order_of_arrival() -> None:
    """A smaller request does not overtake a larger one, and a request that leaves gives up its place."""
    budget = make_budget()
    holder, claims = hold(budget, 4 * MIB), [MemoryClaim(budget) for _ in range(3)]
    sizes = (MIB, 4 * MIB, 200_000)
    left, large, last = [await start_waiting(claim, size) for claim, size in zip(claims, sizes, strict=True)]
    left.cancel()
    await asyncio.wait([left])
    holder.close()
    await large
    assert [claim.size_bytes for claim in claims] == [0, 4 * MIB, 0]
    claims[1].close()
    await last


async def test_medium_requests_pass_the_queue_while_their_reserve_has_space() -> None:
    """Eight of them fill the reserve. The ninth waits for one of these, and not for the large requests."""
    budget = make_budget()
    holder = hold(budget, 4 * MIB)
    large = await start_waiting(MemoryClaim(budget), MIB)
    claims = [MemoryClaim(budget) for _ in range(8)]
    for claim in claims:
        await claim.wait_for(budget.max_medium_bytes)
    ninth = await start_waiting(MemoryClaim(budget), budget.max_medium_bytes)

    claims[0].close()
    await ninth
    assert not large.done()

    holder.close()
    await large


async def test_waiting_batches_do_not_block_single_values() -> None:
    """The bodies of an import can hold half of the budget while they wait for their turn."""
    budget = make_budget()
    for _ in range(32):
        batch = MemoryClaim(budget)
        batch.is_batch = True
        await batch.wait_for(budget.max_medium_bytes)

    async with asyncio.timeout(0.1):
        await MemoryClaim(budget).wait_for(budget.max_medium_bytes)


async def test_a_queue_of_uploads_leaves_memory_for_reads() -> None:
    """Reads cannot wait. A request that finds the queue full is refused at once."""
    budget = make_budget()
    hold(budget, 4 * MIB)
    tasks = [await start_waiting(MemoryClaim(budget), MIB) for _ in range(8)]
    with pytest.raises(NoMemoryError):
        await asyncio.wait_for(MemoryClaim(budget).wait_for(MIB), timeout=1)
    hold(budget, MIB)
    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks)


async def test_a_request_beyond_the_budget_is_served_on_an_idle_node() -> None:
    """It can go on growing, and it leaves memory for others to read."""
    budget = make_budget()
    hold(budget, 1000)
    huge = MemoryClaim(budget)
    await huge.wait_for(20 * MIB)
    await huge.wait_for(20 * MIB)
    huge.take(20 * MIB)
    hold(budget, MIB).close()
    huge.close()
    assert budget.used_bytes == 1000


async def test_requests_that_need_more_do_not_wait_behind_the_queue() -> None:
    """The queue waits for the memory that they hold."""
    budget = make_budget()
    first, second = hold(budget, 2 * MIB), hold(budget, 2 * MIB)
    task = await start_waiting(MemoryClaim(budget), MIB)
    for claim in (first, second):
        await asyncio.wait_for(claim.wait_for(MIB), timeout=1)
    first.close()
    await task


def test_a_group_is_judged_request_by_request() -> None:
    """Its large values stop at the level, and its small ones still fit."""
    budget = make_budget()
    group = MemoryClaim(budget, is_group=True)
    for _ in range(6):
        group.take(MIB)
    assert not group.fits(MIB)
    assert group.fits(SMALL_BYTES)


def test_a_shared_page_counts_once() -> None:
    """A page that is counted already fits for every watcher. Another page gets shorter, or does not fit."""
    budget, page = make_budget(), [bytes(2 * MIB), bytes(2 * MIB)]
    watchers = [MemoryClaim(budget) for _ in range(100)]
    assert {watcher.share(page) for watcher in watchers[:50]} == {2}
    assert budget.used_bytes == 4 * MIB
    others = [MemoryClaim(budget) for _ in range(3)]
    other_pages = ([bytes(2 * MIB), bytes(MIB)], [bytes(MIB)], [bytes(100), bytes(MIB)])
    assert [other.share(objects) for other, objects in zip(others, other_pages, strict=True)] == [1, 0, 1]
    assert {watcher.share(page) for watcher in watchers[50:]} == {2}
    for claim in watchers + others:
        claim.close()
    assert budget.used_bytes == 0


def test_work_that_outlives_its_request_is_not_counted() -> None:
    """A commit can end after its deadline. Nothing would free that memory."""
    budget = make_budget()
    with MemoryClaim(budget) as claim:
        claim.add(MIB)
    claim.add(MIB)
    claim.share([bytes(MIB)])
    assert budget.used_bytes == 0
