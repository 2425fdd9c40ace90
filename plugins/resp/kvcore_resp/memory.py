"""Estimates the memory of commands, and counts the buffers of a connection in the memory budget of the node."""

import sys
import threading
from collections.abc import Iterable, Sequence
from typing import Final, Self

from kvcore.plugin import Gateway, OverloadedError

UNCOUNTED_BYTES: Final = 8 << 10
"""A connection may hold this much input, and this much output, outside the budget.

This is half of `TINY_BYTES` of the HTTP port, which counts such bytes too and only never refuses them.
"""
SMALL_BYTES: Final = 64 << 10
"""The budget always has room for a request of this size, as `Claim` promises."""
CALL_BYTES: Final = 512
"""The memory of a call and its operation, without the words."""
SHORT_CALL_BYTES: Final = 256
"""`CALL_BYTES` covers the keys of a command of up to this size, whatever characters they have."""
ENTRY_BYTES: Final = 256
"""The memory of an entry, without its value."""
ERROR_BYTES: Final = 256
"""What an error takes beyond any other item of a reply."""
_SCRIPT_POOL_BYTES: Final = 32 << 20
_UNPOOLED_BYTES: Final = 2 << 10
"""Scripts that hold at most this much, such as locks and rate limiters, never depend on `ScriptPool`."""
_VERSION_BYTES: Final = 128
_WORD_COPIES: Final = 2
"""Words are in memory twice: as they have arrived, and as keys or as what the store gets."""


def key_bytes(keys: Iterable[str]) -> int:
    """Return the memory of keys. With one emoji, a string takes 4 bytes for each of its characters."""
    return sum(map(sys.getsizeof, keys))


def watched_bytes(keys: Sequence[str]) -> int:
    """Return the memory of watched keys with their versions."""
    return key_bytes(keys) + _VERSION_BYTES * len(keys)


def queued_bytes(command_bytes: int, keys: Sequence[str], script: bytes | None) -> int:
    """Return the memory of a command that waits for `EXEC`."""
    return CALL_BYTES + max(command_bytes, key_bytes(keys), len(script or b""))


def has_wide_keys(command_bytes: int, keys: Sequence[str]) -> bool:
    """Return True if the keys of a command need more than the second copy of its words, which the connection counts."""
    return key_bytes(keys) > CALL_BYTES + command_bytes


class ScriptPool:
    """The memory for the short replies of scripts that wait for their commit.

    The budget cannot limit these replies: it never refuses `SMALL_BYTES`, and other threads must not change it.
    But 4,000 connections with 64 KiB each would hold 250 MiB.
    """

    def __init__(self) -> None:
        self.free_bytes = _SCRIPT_POOL_BYTES
        self.lock = threading.Lock()


class ScriptLoan:
    """What the scripts of one call to the service take from the pool, until the end of a `with` block."""

    def __init__(self, pool: ScriptPool) -> None:
        self._pool = pool
        self._size_bytes = 0
        self._has_ended = False

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        with self._pool.lock:
            self._pool.free_bytes += self._size_bytes
            self._has_ended = True

    def take(self, size_bytes: int) -> bool:
        """Count the memory of a transaction's scripts. Return False if it does not fit. Any thread may call this."""
        if size_bytes <= _UNPOOLED_BYTES:
            return True

        with self._pool.lock:
            # A script can still run after its call has timed out. Nobody would give its memory back to the pool.
            if self._has_ended or size_bytes > self._pool.free_bytes:
                return False

            self._pool.free_bytes -= size_bytes
            self._size_bytes += size_bytes
            return True


class PausedInput:
    """Counts the input of all connections that have read on during a pause, until their commands have used it up."""

    def __init__(self, max_bytes: int) -> None:
        self.max_bytes = max_bytes
        self.used_bytes = 0


class ConnectionMemory:
    """The claims of one connection.

    Attributes:
        upload: Reserved for a large value that is arriving, until its command has a reply.
        input: The input that `upload` does not cover.
        output: The replies that the kernel has not taken yet.
        paused_bytes: What this connection counts in `PausedInput`.
    """

    def __init__(self, gateway: Gateway, paused: PausedInput) -> None:
        self.upload = gateway.new_claim()
        self.input = gateway.new_claim()
        self.output = gateway.new_claim()
        self.paused_bytes = 0
        self._gateway = gateway
        self._paused = paused

    def release_input(self) -> None:
        """Free the memory of all input, including an upload."""
        self.input.release()
        self.upload.release()
        self._count_paused_input()

    async def reserve_upload(self, value_bytes: int) -> None:
        """Wait until a value and the rest of its command fit. Raise `OverloadedError` if that takes too long."""
        await self.upload.wait_for(_WORD_COPIES * value_bytes + UNCOUNTED_BYTES)

    def count_input(self, buffered_bytes: int, word_bytes: int, *, is_for_pause: bool) -> None:
        """Set the sizes of the unparsed and the parsed input. Raise `OverloadedError` if they do not fit.

        Input that the node reads for a pause fits until the whole budget is in use, because `may_read_on` limits it.
        """
        size_bytes = buffered_bytes + _WORD_COPIES * word_bytes - self.upload.size_bytes
        growth_bytes = size_bytes - self.input.size_bytes

        if size_bytes <= UNCOUNTED_BYTES:
            self.input.release()
        elif growth_bytes <= 0:
            self.input.add(growth_bytes)
        elif self._gateway.is_memory_exhausted:
            raise OverloadedError("other requests use all the memory (limits.buffered_bytes)")
        elif is_for_pause:
            self.input.add(growth_bytes)
        else:
            self.input.take(growth_bytes)

        if is_for_pause or self.paused_bytes:
            self._count_paused_input()

    def _count_paused_input(self) -> None:
        self._paused.used_bytes += self.input.size_bytes - self.paused_bytes
        self.paused_bytes = self.input.size_bytes

    @property
    def may_read_on(self) -> bool:
        """Whether there is room for more input during a pause."""
        has_room = self._paused.used_bytes < self._paused.max_bytes
        return has_room and self.input.fits(0) and not self._gateway.is_memory_exhausted
