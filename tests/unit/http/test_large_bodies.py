"""Long work on the event loop, with turns for others in between."""

from __future__ import annotations

import asyncio

from kvcore.http.large_bodies import Throttle


async def test_many_large_responses_leave_turns_for_others() -> None:
    """However many are ready together, one is made in a turn of the event loop; small ones do not wait."""
    throttle = Throttle(deadline_s=2)
    sent_sizes: list[int] = []

    async def respond(size: int) -> None:
        await throttle.wait_for_response(size)
        sent_sizes.append(size)

    async with asyncio.TaskGroup() as group:
        for _ in range(10):
            group.create_task(respond(1 << 20))
        group.create_task(respond(1000))
        while len(sent_sizes) < 11:
            before = len(sent_sizes)
            await asyncio.sleep(0)  # one turn of the event loop
            assert len(sent_sizes) <= before + 1
    assert sent_sizes[0] == 1000
