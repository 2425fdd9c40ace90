"""Large bodies and responses, handled so that other requests do not wait for them."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final, Generic, TypeVar

__all__ = ("LARGE_BODY_BYTES", "LARGE_RESPONSE_BYTES", "BodyParser", "LargeResponseThrottle")

Result = TypeVar("Result")

LARGE_BODY_BYTES: Final = 32 * 1024
"""Parsing a longer body may take several milliseconds."""


class BodyParser(Generic[Result]):
    """Parses bodies: short ones at once, long ones in a thread, one at a time."""

    def __init__(self, parse: Callable[[bytes], Result]) -> None:
        self._parse = parse
        self._lock = asyncio.Lock()

    async def __call__(self, body: bytes) -> Result:
        """Parse a body; what `parse` raises is raised."""
        if len(body) < LARGE_BODY_BYTES:
            return self._parse(body)
        async with self._lock:
            return await asyncio.to_thread(self._parse, body)


LARGE_RESPONSE_BYTES: Final = 64 * 1024
"""Copying a larger value into a response takes about as long as serving another request."""


class LargeResponseThrottle:
    """Lets large responses go one by one. A thousand at once would delay small requests for seconds."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()

    async def wait(self, size: int) -> None:
        """Wait until a response of `size` bytes may be sent."""
        if size > LARGE_RESPONSE_BYTES:
            async with self._lock:
                await asyncio.sleep(0)  # let other requests run
