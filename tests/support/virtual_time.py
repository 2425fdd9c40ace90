"""An event loop whose clock jumps to the next timer when nothing else is ready, so waiting takes no real time."""

import asyncio
import selectors
from collections.abc import Callable
from typing import Any


class _VirtualTimeSelector(selectors.DefaultSelector):
    """Advances the clock instead of waiting."""

    now = 0.0

    def select(self, timeout: float | None = None) -> list[tuple[selectors.SelectorKey, int]]:
        if timeout is None and not (ready := super().select(0)):
            raise RuntimeError("all tasks wait, and no timer is set")
        self.now += timeout or 0.0
        if timeout == 0 and len(self.get_map()) == 1:  # only the loop's own pipe, so spare the system call
            return []
        return super().select(0) if timeout is not None else ready


class VirtualTimeLoop(asyncio.SelectorEventLoop):
    """An asyncio loop in virtual time. It does not wait for sockets."""

    def __init__(self) -> None:
        self._virtual_selector = _VirtualTimeSelector()
        super().__init__(self._virtual_selector)

    def time(self) -> float:
        """Return the virtual time, in seconds."""
        return self._virtual_selector.now

    def run_in_executor(self, executor: Any, func: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:  # type: ignore[override]  # any arguments
        """Call the function at once. Virtual time would run away while a thread works."""
        future = self.create_future()
        try:
            future.set_result(func(*args))
        except Exception as error:  # noqa: BLE001 - the caller gets it
            future.set_exception(error)
        return future
