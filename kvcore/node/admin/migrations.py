"""Updates the schema of the store when a process starts (`store.auto_migrate`)."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from kvcore.errors import KvcoreError

logger = logging.getLogger(__name__)

_RETRY_DELAY_S: Final = 1.0


class Migration:
    """Migrates in the background, so that a process can start while its database is down.

    Attributes:
        attempted: Set when the first attempt has ended.
        problem: Why the last attempt failed, or an empty string.
    """

    def __init__(self) -> None:
        self.attempted = asyncio.Event()
        self.problem = ""

    async def run(self, migrate: Callable[[], Awaitable[Sequence[str]]]) -> None:
        """Call `migrate` until it succeeds, then wait until cancelled."""
        while not await self._attempt(migrate):  # a database does not say when it is back
            await asyncio.sleep(_RETRY_DELAY_S)
        await asyncio.Event().wait()  # a background task that ends counts as crashed

    async def _attempt(self, migrate: Callable[[], Awaitable[Sequence[str]]]) -> bool:
        """Call `migrate` once, and return True if it succeeds. A problem that repeats itself is logged only once."""
        try:
            for name in await migrate():
                logger.info("applied the migration %s", name)
            self.problem = ""
        except KvcoreError as error:
            problem = f"cannot update the schema of the store: {error}"
            if problem != self.problem:
                logger.warning("%s", problem)
            self.problem = problem
        finally:
            self.attempted.set()
        return not self.problem
