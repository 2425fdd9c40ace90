"""The sizes above which bodies and responses count as large, and the parsing of large bodies in a thread."""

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
    """Parses a short body at once, and a long body in a thread, so that the event loop can serve other requests.

    Parsing needs many times the memory of the body, so each function parses only one long body at a time. A body with
    the size of a large value can take seconds. Such bodies have their own lock, so that the others do not wait.
    """

    def __init__(self) -> None:
        self._locks: defaultdict[object, asyncio.Lock] = defaultdict(asyncio.Lock)

    async def __call__(self, parse: Callable[[bytes, *Args], Result], body: bytes, *args: *Args) -> Result:
        """Return `parse(body, *args)`. Do not pass a new closure each time, because its lock is kept forever."""
        if len(body) < LARGE_BODY_BYTES:
            return parse(body, *args)
        async with self._locks[parse, len(body) > LARGE_VALUE_BYTES]:
            return await asyncio.to_thread(lambda: parse(body, *args))


LARGE_RESPONSE_BYTES: Final = 64 * 1024
"""Copying a larger value into a response takes about as long as serving another request."""
