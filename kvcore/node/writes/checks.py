"""The checks of plugins (`kvcore_check_write`). Every write passes them before anything is queued or stored.

A write enters in one of three places, which call them: `WritePath.write`, `WritePath.restore` and the evaluation of a
transaction. A deletion by prefix, an undo and a replay of dead letters call them before they take locks.
"""

from __future__ import annotations

import asyncio
import logging
import math
import sys
import threading
import time
import traceback
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Final, Self

import msgspec

from kvcore.errors import RefusedByPluginError
from kvcore.model import JSON, LARGE_VALUE_BYTES, Entry

__all__ = ("ProposedWrite", "WriteChecks")

logger = logging.getLogger(__name__)

_TURN_S: Final = 0.005
"""After checking for this long, pause for as long."""
_SLOW_S: Final = 1.0
"""The log names a check that takes longer."""
_LOG_INTERVAL_S: Final = 10.0
_MAX_REASON_CHARACTERS: Final = 300


class ProposedWrite(msgspec.Struct, frozen=True, gc=False):
    """A write that has not happened yet.

    Attributes:
        key: The key. With `is_prefix`, the prefix.
        value: The new value, or None for a deletion. For a patch, it is the whole result.
        media_type: The media type of the value.
        ttl_s: The seconds until the value expires, rounded up. None: it does not expire.
        caller: The name of the token. It is "anybody" on a node without tokens, and empty if a plugin gave none.
        is_prefix: The caller is about to delete all keys that begin with `key`. Each of them is checked too.
    """

    key: str
    value: bytes | None = None
    media_type: str = JSON
    ttl_s: int | None = None
    caller: str = ""
    is_prefix: bool = False

    @classmethod
    def from_entry(cls, key: str, entry: Entry, caller: str, now_ms: int) -> Self:
        """Return the write that would give a key this entry."""
        ttl_s = None if entry.expires_at_ms is None else math.ceil((entry.expires_at_ms - now_ms) / 1000)
        return cls(key, entry.value, entry.media_type, ttl_s, caller)


class WriteChecks:
    """The check of each plugin, with the plugin's name. If there is none, a node has no such object."""

    def __init__(self, checks: Sequence[tuple[str, Callable[[ProposedWrite], object]]]) -> None:
        self._checks = checks
        self._running: dict[int, tuple[str, float]] = {}  # by thread: the plugin, and when its check began
        self._logged_at: dict[tuple[str, str], float] = {}

    @contextmanager
    def log_slow(self) -> Iterator[None]:
        """Log slow checks inside the context. That takes a thread, because a check that hangs stops the event loop."""
        stopped = threading.Event()
        threading.Thread(target=self._watch, args=(stopped,), name="write checks", daemon=True).start()
        try:
            yield
        finally:
            stopped.set()

    def _watch(self, stopped: threading.Event) -> None:
        while not stopped.wait(_SLOW_S / 2):
            for thread, (plugin, started_at) in self._running.copy().items():
                if (busy_s := time.monotonic() - started_at) > _SLOW_S and self._may_log(plugin, "slow"):
                    frame = sys._current_frames().get(thread)  # noqa: SLF001 - documented, despite its name
                    stack = reversed(traceback.extract_stack(frame, limit=5))
                    where = ", from ".join(f"{call.filename}:{call.lineno} in {call.name}" for call in stack)
                    logger.warning(
                        "the plugin %r has not returned from kvcore_check_write for %.0f s: it is at %s",
                        plugin,
                        busy_s,
                        where,
                    )

    def _may_log(self, plugin: str, problem: str) -> bool:
        if time.monotonic() < self._logged_at.get((plugin, problem), -math.inf) + _LOG_INTERVAL_S:
            return False
        self._logged_at[plugin, problem] = time.monotonic()
        return True

    def find_refusal(self, write: ProposedWrite) -> RefusedByPluginError | None:
        """Return the error of the first plugin that refuses a write, or None. Any thread may call this."""
        thread = threading.get_ident()
        for plugin, check in self._checks:
            self._running[thread] = plugin, time.monotonic()
            try:
                if (result := check(write)) is not None:  # `return False` must not let the write pass
                    raise TypeError(
                        f"a check returns None or raises RefusedByPluginError, but it returned {type(result)}"
                    )
            except RefusedByPluginError as error:
                reason = str(error)[:_MAX_REASON_CHARACTERS].encode(errors="replace").decode()
                return RefusedByPluginError(f"the plugin {plugin!r} refuses this write: {reason}")
            except KeyboardInterrupt:
                raise
            except BaseException:  # a plugin can raise anything, even SystemExit
                if self._may_log(plugin, "crash"):
                    logger.exception("the plugin %r crashed in kvcore_check_write, so the write was refused", plugin)
                return RefusedByPluginError(
                    f"the plugin {plugin!r} crashed while it checked this write: see the node's log"
                )
            finally:
                del self._running[thread]
        return None

    async def find_refusals(self, writes: Iterable[ProposedWrite]) -> list[RefusedByPluginError | None]:
        """Return the result of `find_refusal` for each write."""
        refusals: list[RefusedByPluginError | None] = []
        started_at = time.perf_counter()
        for write in writes:
            if len(write.value or b"") > LARGE_VALUE_BYTES:  # that can take seconds
                refusals.append(await asyncio.to_thread(self.find_refusal, write))
                started_at = time.perf_counter()
                continue
            refusals.append(self.find_refusal(write))
            if (busy_s := time.perf_counter() - started_at) > _TURN_S:
                await asyncio.sleep(busy_s)  # another request needs many iterations of the event loop
                started_at = time.perf_counter()
        return refusals

    async def check_all(self, writes: Iterable[ProposedWrite]) -> None:
        """Raise `RefusedByPluginError` if a plugin refuses one of the writes."""
        for refusal in await self.find_refusals(writes):
            if refusal is not None:
                raise refusal
