"""Signal handlers that last for a block."""

import signal
from collections.abc import Callable, Iterator
from contextlib import contextmanager


@contextmanager
def signal_handler(name: str, handler: Callable[[int], object]) -> Iterator[None]:
    """Handle a signal such as "SIGHUP" inside the context, if this system has it. Only for the main thread."""
    signum = getattr(signal, name, None)
    if signum is None:
        yield
        return

    previous_handler = signal.signal(signum, lambda received, _: handler(received))
    try:
        yield
    finally:
        signal.signal(signum, previous_handler)
