"""Large bodies and responses, handled so that other requests do not wait for them."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable
from typing import Final, TypeVar, TypeVarTuple

from kvcore.errors import OverloadedError
from kvcore.model import LARGE_VALUE_BYTES

__all__ = ("LARGE_BODY_BYTES", "LARGE_RESPONSE_BYTES", "PIECE_BYTES", "BodyParser", "Throttle")

Result = TypeVar("Result")
Args = TypeVarTuple("Args")

LARGE_BODY_BYTES: Final = 32 * 1024
"""Parsing a longer body may take several milliseconds."""


class BodyParser:
    """Parses bodies: short ones at once, long ones in a thread, one at a time for each function.

    Those with the size of a large value take seconds, so others do not wait for them.
    """

    def __init__(self) -> None:
        self._locks: defaultdict[object, asyncio.Lock] = defaultdict(asyncio.Lock)

    async def __call__(self, parse: Callable[[bytes, *Args], Result], body: bytes, *args: *Args) -> Result:
        """Return `parse(body, *args)`. `parse` must be a function of a module, because its lock is kept."""
        if len(body) < LARGE_BODY_BYTES:
            return parse(body, *args)
        async with self._locks[parse, len(body) > LARGE_VALUE_BYTES]:
            return await asyncio.to_thread(lambda: parse(body, *args))


LARGE_RESPONSE_BYTES: Final = 64 * 1024
"""Copying a larger value into a response takes about as long as serving another request."""
PIECE_BYTES: Final = 32 << 10
"""A response that many clients share is sent in pieces of this size, so no connection has a copy of all of it."""
_PIECES_PER_TURN: Final = 16
_FEW_KEYS: Final = 32
"""A request for up to this many keys costs little more than one for a single key."""


class Throttle:
    """Lets costly steps take turns in the event loop. A thousand at once would delay small requests for seconds."""

    def __init__(self, deadline_s: float) -> None:
        self._deadline_s = deadline_s
        self._responses = asyncio.Semaphore(1)
        self._keys = asyncio.Semaphore(1)
        self._pieces = asyncio.Semaphore(_PIECES_PER_TURN)

    async def wait_for_piece(self) -> None:
        """Wait until a piece of `PIECE_BYTES` may be sent."""
        await _take_turn(self._pieces)

    async def wait_for_response(self, size_bytes: int) -> None:
        """Wait until a response of this size may be sent."""
        if size_bytes > LARGE_RESPONSE_BYTES:
            await _take_turn(self._responses)

    async def wait_for_keys(self, count: int) -> None:
        """Wait until a request for this many keys may run. Backends in this process would never make it wait.

        Raises:
            OverloadedError: its turn did not come within the deadline.
        """
        if count > _FEW_KEYS:
            try:
                async with asyncio.timeout(self._deadline_s):
                    await _take_turn(self._keys)
            except TimeoutError:
                raise OverloadedError("too many listings and large batches are waiting: try again") from None


async def _take_turn(turns: asyncio.Semaphore) -> None:
    async with turns:
        await asyncio.sleep(0)  # let other requests run
