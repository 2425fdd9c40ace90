"""The memory budget: who gets room, who waits, and who is disconnected."""

from __future__ import annotations

import asyncio
from unittest.mock import Mock

import pytest

from kvcore.config import build_limits
from kvcore.config.settings import LimitSettings
from kvcore.node.memory import SMALL_BYTES, MemoryBudget, MemoryReservation, NoRoomError
from kvcore.node.metrics.families import Metrics

MB = 1_000_000


def make_budget(wait_s: float = 60) -> MemoryBudget:
    """Return a budget with 4 MB for large reservations."""
    return MemoryBudget(LimitSettings(buffered_bytes=8 * MB, read_deadline_s=wait_s), Metrics())


def hold(budget: MemoryBudget, size_bytes: int) -> MemoryReservation:
    """Return a reservation that has taken room."""
    reservation = MemoryReservation(budget)
    assert reservation.take(size_bytes)
    return reservation


async def start_waiting(reservation: MemoryReservation, size_bytes: int) -> asyncio.Task[None]:
    """Return the task of a reservation that has joined the line."""
    task = asyncio.create_task(reservation.reserve(size_bytes))
    await asyncio.sleep(0)
    assert not task.done()
    return task


@pytest.mark.parametrize(("value_mib", "budget_mib"), [(1, 192), (32, 512)])
def test_the_default_follows_the_largest_value(value_mib: int, budget_mib: int) -> None:
    """So several of them fit at once."""
    assert build_limits({"max_value_bytes": value_mib << 20}).buffered_bytes == budget_mib << 20


async def test_small_requests_pass_while_large_ones_wait_in_vain() -> None:
    """A refusal leaves nothing behind."""
    budget = make_budget(wait_s=0.01)
    holder, late = hold(budget, 4 * MB), MemoryReservation(budget)
    hold(budget, SMALL_BYTES).close()
    late.on_refusal = on_refusal = Mock()
    with pytest.raises(NoRoomError):
        await late.reserve(MB)
    on_refusal.assert_called_once()
    holder.close()
    assert (budget.used_bytes, budget.spare_bytes) == (0, 4 * MB)


async def test_callers_take_turns() -> None:
    """A flood of one token does not stand before the request of another, and nobody passes the line."""
    budget = make_budget()
    holder = hold(budget, 4 * MB)
    waiters = [MemoryReservation(budget, caller) for caller in ("flood", "flood", "flood", "other")]
    tasks = [await start_waiting(waiter, 1_900_000) for waiter in waiters]
    holder.close()
    assert [bool(waiter.size_bytes) for waiter in waiters] == [True, False, False, True]
    assert not MemoryReservation(budget).take(100_000)
    tasks[1].cancel()
    await asyncio.wait([tasks[1]])
    waiters[0].close()
    await asyncio.gather(tasks[0], *tasks[2:])
    assert budget.used_bytes == 2 * 1_900_000


async def test_a_new_watcher_does_not_wait_for_all_stuck_ones() -> None:
    """Watchers never leave the line by themselves. The oldest ones still get their turns."""
    budget = make_budget()
    holder, watchers = hold(budget, 4 * MB), [MemoryReservation(budget) for _ in range(5)]
    tasks = [asyncio.create_task(watcher.reserve(2 * MB, has_deadline=False)) for watcher in watchers]
    await asyncio.sleep(0)
    holder.close()
    assert [bool(watcher.size_bytes) for watcher in watchers] == [True, False, False, False, True]
    for watcher in watchers:
        watcher.close()
    await asyncio.gather(*tasks)


async def test_a_flood_in_line_leaves_places_for_others() -> None:
    """Requests in line count as in progress, so the longest line loses its last one."""
    budget = MemoryBudget(LimitSettings(buffered_bytes=8 * MB, concurrent_requests=4), Metrics())
    holder = hold(budget, 4 * MB)
    tasks = [await start_waiting(MemoryReservation(budget, caller), MB) for caller in (*["flood"] * 3, "other")]
    with pytest.raises(NoRoomError):
        await tasks.pop(2)
    assert not any(task.done() for task in tasks)
    holder.close()
    await asyncio.gather(*tasks)


async def test_responses_that_cannot_wait_do_not_starve_the_line() -> None:
    """Clients without a token ask for a static file again and again, and never read it."""
    budget = make_budget()
    waiter = MemoryReservation(budget)

    def flood(ticks: int) -> None:
        for _ in range(ticks):
            response = MemoryReservation(budget)
            response.blocked, response.on_evict = 1, response.close
            response.cover(400_000)
            budget.tick()

    flood(10)
    task = await start_waiting(waiter, 3 * MB)
    flood(50)
    assert waiter.size_bytes == 3 * MB
    await task


async def test_a_request_beyond_the_budget_is_served_alone() -> None:
    """It waits for other large ones, but not for small ones."""
    budget = make_budget()
    holder, huge = hold(budget, MB), MemoryReservation(budget)
    hold(budget, 1000)
    task = await start_waiting(huge, 100 * MB)
    budget.tick()
    assert not huge.size_bytes
    holder.close()
    await task
    assert huge.take(100 * MB)
    assert not MemoryReservation(budget).take(MB)


async def test_requests_that_need_more_do_not_block_each_other() -> None:
    """The one that holds the most goes first."""
    budget = make_budget()
    first, second = hold(budget, MB), hold(budget, 3 * MB)
    tasks = [await start_waiting(reservation, MB) for reservation in (first, second)]
    await tasks[1]
    assert not tasks[0].done()
    second.close()
    await tasks[0]


async def test_only_a_client_that_stalls_loses_its_room() -> None:
    """Neither a client that reads nor a request that the node works on is evicted."""
    budget = make_budget()
    stuck, reading, working = reservations = [hold(budget, MB) for _ in range(3)]
    for reservation in reservations:
        reservation.on_evict = reservation.close
    stuck.blocked = reading.blocked = 1
    task = await start_waiting(MemoryReservation(budget), 2 * MB)
    for _ in range(20):
        reading.record_progress(10_000)
        budget.tick()
    await task
    assert (stuck.is_closed, reading.is_closed, working.is_closed) == (True, False, False)


async def test_the_room_of_an_evicted_request_returns_when_it_ends() -> None:
    """Until then it has its memory. Meanwhile, no further clients are evicted for the same waiter."""
    budget, on_evict = make_budget(), Mock()
    holders = [hold(budget, size_bytes) for size_bytes in (2 * MB, MB, MB)]
    for holder in holders:
        holder.blocked, holder.on_evict = 1, on_evict
    waiter = MemoryReservation(budget)
    task = await start_waiting(waiter, MB)
    for _ in range(20):
        budget.tick()
    assert (on_evict.call_count, waiter.size_bytes) == (1, 0)
    holders[0].close()
    await task


async def test_shared_objects_count_once() -> None:
    """So any number of watchers can keep up. Others get the first changes that fit, and always a small page."""
    budget, page = make_budget(), [bytes(MB), bytes(MB)]
    watchers = [MemoryReservation(budget) for _ in range(100)]
    assert {watcher.share(page) for watcher in watchers} == {2}
    others = [MemoryReservation(budget) for _ in range(3)]
    pages = [[bytes(MB) for _ in range(3)], [bytes(MB)], [bytes(1000)]]
    assert [other.share(other_page) for other, other_page in zip(others, pages, strict=True)] == [2, 0, 1]
    for other in others:
        other.release()
    for watcher in watchers:
        assert budget.used_bytes == 2 * MB
        watcher.release()
    assert budget.used_bytes == 0


def test_work_that_outlives_its_request_is_not_counted() -> None:
    """A commit can end after its deadline. Nothing would return that room."""
    budget = make_budget()
    with MemoryReservation(budget) as reservation:
        reservation.add(1000)
    reservation.add(MB)
    assert reservation.take(MB)
    assert budget.used_bytes == 0
