"""The last part of an erasure: the store clears what the removed values have left in its files."""

import asyncio
from typing import Final

from kvcore.backends.store import Store
from kvcore.errors import UnsupportedError, outcome_unknown_if
from kvcore.node.tiers.tier import Tier

_CURSOR: Final = "~"
"""Begins a cursor that has a position for `Store.scrub`. No row of the history begins with it."""
_REQUEST_S: Final = 1.0
_DEADLINE_S: Final = 25.0
_PAUSE_S: Final = 0.005


def is_scrubbing(after: str | None) -> bool:
    """Return True if the cursor of an erasure comes from `scrub`."""
    return after is not None and after.startswith(_CURSOR) and after.removeprefix(_CURSOR).isdecimal()


async def scrub(store: Tier[Store], after: str | None) -> str | None:
    """Work for about a second. Return the `after` of the next call, or None at the end.

    Raises:
        UnavailableError, UnsupportedError: with the outcome "unknown", because the history is erased already.
    """
    step = store.guarded("scrub", store.backend.scrub, deadline_s=_DEADLINE_S, refusals=(UnsupportedError,))
    loop = asyncio.get_running_loop()
    deadline_at = loop.time() + _REQUEST_S

    with outcome_unknown_if(may_have_applied=True):
        position = await step(int(after.removeprefix(_CURSOR)) if after else 0)
        while position is not None and loop.time() < deadline_at:
            await asyncio.sleep(_PAUSE_S)  # let the writes that have waited go first
            position = await step(position)
    return None if position is None else f"{_CURSOR}{position}"
