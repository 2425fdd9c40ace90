"""State that a forked process must not share with its parent."""

import os
from collections.abc import Callable


class PerProcess[T]:
    """A value that each process creates for itself.

    It compares process ids, because uWSGI runs no `os.register_at_fork` hooks.
    """

    def __init__(self, create: Callable[[], T]) -> None:
        self._create = create
        # A child keeps the values of its parent, and never uses them. If it finalized them, it could wait for a lock
        # that another thread held during the fork, or remove sockets from the selector of the parent's event loop.
        self._values: dict[int, T] = {}

    def get(self) -> T:
        """Return the value of this process."""
        try:
            return self._values[os.getpid()]
        except KeyError:
            return self._values.setdefault(os.getpid(), self._create())

    def pop(self) -> T | None:
        """Remove and return the value of this process, if there is one. The next `get` creates another."""
        return self._values.pop(os.getpid(), None)
