"""An event loop whose clock jumps to the next timer when nothing else is ready, so waiting takes no real time."""

from __future__ import annotations

import asyncio
import selectors

__all__ = ("VirtualTimeLoop",)


class _VirtualTimeSelector(selectors.DefaultSelector):
    """Advances the clock instead of waiting."""

    now = 0.0

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        if timeout is None and not (ready := super().select(0)):
            raise RuntimeError("all tasks wait, and no timer is set")
        self.now += timeout or 0.0
        return super().select(0) if timeout is not None else ready


class VirtualTimeLoop(asyncio.SelectorEventLoop):
    """An asyncio loop in virtual time. It does not wait for threads or sockets."""

    def __init__(self) -> None:
        self._virtual_selector = _VirtualTimeSelector()
        super().__init__(self._virtual_selector)

    def time(self) -> float:
        """Return the virtual time, in seconds."""
        return self._virtual_selector.now
