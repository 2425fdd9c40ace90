"""The limits of scripts, which run while the store holds its locks, and with SQLite on the event loop.

A script first gets `QUICK_S`, which is enough for any lock or rate limiter. If that time runs out, the script has
changed nothing, and starts again with `MAX_S`. Only one such slow script runs at a time in a node, and the next script
of its connection counts as slow from the start. So a hundred pipelines of endless loops delay other writes by 0.2
seconds once, and not by five seconds each time.
"""

import time
from typing import Final

import msgspec

from kvcore.plugin import Grant, RequestError

QUICK_S: Final = 0.002
MAX_S: Final = 0.05
_MAX_ITEMS: Final = 10_000
_MAX_BYTES: Final = 8 << 20
_ITEM_BYTES: Final = 64


class ScriptTimeoutError(RequestError):
    """A script has used up its time."""

    def __init__(self) -> None:
        super().__init__(f"a script, or all scripts of a transaction, may use {1000 * MAX_S:g} ms of CPU time")


class Allowance(msgspec.Struct):
    """What the scripts of one transaction may still use. The CPU time of the thread counts inside a `with` block.

    Attributes:
        grant: The grant of their client, which chooses their interpreter.
        cpu_deadline_s: When the time of the running script ends, by `time.thread_time`.
        longest_s: The most time that one script has taken.
        items: The number of calls, and of values in replies, so far.
        size_bytes: The memory of their copies in Python.
        error_bytes: The further memory of their errors, which does not count against the limits of a script.
    """

    grant: Grant
    remaining_s: float
    cpu_deadline_s: float = 0.0
    longest_s: float = 0.0
    items: int = 0
    size_bytes: int = 0
    error_bytes: int = 0

    def __enter__(self) -> None:
        if self.remaining_s <= 0:
            raise ScriptTimeoutError
        self.cpu_deadline_s = time.thread_time() + self.remaining_s

    def __exit__(self, kind: object, *error: object) -> None:
        remaining_s = self.cpu_deadline_s - time.thread_time()
        self.longest_s = max(self.longest_s, self.remaining_s - remaining_s)
        self.remaining_s = remaining_s
        if remaining_s <= 0 and kind is None:
            raise ScriptTimeoutError

    def check_time(self) -> None:
        """Raise `ScriptTimeoutError` after the deadline."""
        if time.thread_time() >= self.cpu_deadline_s:
            raise ScriptTimeoutError

    def take(self, size_bytes: int) -> None:
        """Count a call, or a value in a reply. Raise `RequestError` if that exceeds a limit."""
        self.items += 1
        self.size_bytes += _ITEM_BYTES + size_bytes
        if self.items > _MAX_ITEMS or self.size_bytes > _MAX_BYTES:
            raise RequestError(
                f"the calls and the reply of a script may have {_MAX_ITEMS} items and {_MAX_BYTES} bytes"
            )
