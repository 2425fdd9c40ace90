"""Large bodies and responses, handled so that other requests do not wait for them."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Callable
from typing import Final, TypeVar, TypeVarTuple

from kvcore.model import LARGE_VALUE_BYTES

__all__ = ("LARGE_BODY_BYTES", "LARGE_RESPONSE_BYTES", "BodyParser")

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
