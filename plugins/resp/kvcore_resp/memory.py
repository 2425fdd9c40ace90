"""Counts the buffers of one connection in the memory budget of the node."""

from __future__ import annotations

from typing import Final

from kvcore.plugin import Gateway, OverloadedError

TINY_BYTES: Final = 8 << 10
"""A connection may hold this much input, and this much output, without counting it."""
_WORD_COPIES: Final = 2
"""Words are in memory twice: as they have arrived, and as keys or as what the store gets."""


class ConnectionMemory:
    """The claims of one connection.

    Attributes:
        upload: Reserved for a large value that is arriving, until its command has a reply.
        input: The input that `upload` does not cover.
        output: The replies that the kernel has not taken yet.
    """

    def __init__(self, gateway: Gateway) -> None:
        self.upload = gateway.new_claim()
        self.input = gateway.new_claim()
        self.output = gateway.new_claim()
        self._gateway = gateway

    async def reserve_upload(self, value_bytes: int) -> None:
        """Wait until a value and the rest of its command fit. Raise `OverloadedError` if that takes too long."""
        await self.upload.wait_for(_WORD_COPIES * value_bytes + TINY_BYTES)

    def count_input(self, buffered_bytes: int, word_bytes: int) -> None:
        """Set the sizes of the unparsed and the parsed input. Raise `OverloadedError` if they do not fit."""
        size_bytes = buffered_bytes + _WORD_COPIES * word_bytes - self.upload.size_bytes
        growth_bytes = size_bytes - self.input.size_bytes

        if size_bytes <= TINY_BYTES:
            self.input.release()
        elif growth_bytes <= 0:
            self.input.add(growth_bytes)
        elif self._gateway.is_memory_exhausted:
            raise OverloadedError("other requests use all the memory (limits.buffered_bytes)")
        else:
            self.input.take(growth_bytes)
