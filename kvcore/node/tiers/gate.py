"""Keeps a process from using its tiers until it knows that it may serve its store: see `kvcore.node.dependencies`."""

import asyncio
from collections.abc import Awaitable, Callable

from kvcore.errors import UnavailableError


class Gate:
    """All tiers of a process share one gate. A new gate is open.

    Attributes:
        problem: Why calls to the tiers fail, or an empty string if the gate is open.
        is_refused: The process lacks something that its store depends on. A gate is also closed while that is unknown.
        opened: Set while the gate is open.
    """

    def __init__(self) -> None:
        self.opened = asyncio.Event()
        self.open()

    def open(self) -> None:
        """Let all calls pass."""
        self.problem = ""
        self.is_refused = False
        self.opened.set()

    def close(self, problem: str, *, is_refused: bool = False) -> None:
        """Let all calls fail with this message."""
        self.problem = problem
        self.is_refused = is_refused
        self.opened.clear()

    async def run_when_open(self, consume: Callable[[], Awaitable[None]]) -> None:
        """Wait for the gate, and then run a worker. It would otherwise hold writes that other workers could store."""
        await self.opened.wait()
        await consume()

    def build_error(self) -> UnavailableError:
        """Return the error of a call that the closed gate has stopped."""
        return UnavailableError(self.problem, outcome="not-applied")
