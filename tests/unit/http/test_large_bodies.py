"""Long work on the event loop, with turns for others in between."""

from __future__ import annotations

import asyncio

from kvcore.http.operations.large_bodies import LargeAnswers


async def test_many_large_answers_leave_turns_for_others() -> None:
    """However many are ready together, one is made in a turn of the event loop; small ones do not wait."""
    large = LargeAnswers()
    made: list[int] = []

    async def answer(size: int) -> None:
        await large.wait(size)
        made.append(size)

    async with asyncio.TaskGroup() as group:
        for _ in range(10):
            group.create_task(answer(1 << 20))
        group.create_task(answer(1000))
        while len(made) < 11:
            before = len(made)
            await asyncio.sleep(0)  # one turn of the event loop
            assert len(made) <= before + 1
    assert made[0] == 1000
