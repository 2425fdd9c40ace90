"""Whether the client of a write still waits for the response. If not, the write is *abandoned*, and the node drops it.

A client that gives up sends the write again, and then its next one. If the first attempt got a version after that, it
would undo them. So a writer reads the clock, calls `poll_requesters`, and stamps with the time that it has read. The
version is then from before the client left, wherever the process pauses, and loses against the client's later writes.

A task that serves one request has its client in `CURRENT_REQUESTER`. A group of the fast path shares one task, so each
of its writes names its own.
"""

from __future__ import annotations

import select
import sys
from collections.abc import Callable, Sequence
from contextvars import ContextVar
from typing import Final

import msgspec

from kvcore.errors import UnavailableError

__all__ = ("CURRENT_REQUESTER", "Requester", "abandoned_error", "check_requester", "get_requester", "poll_requesters")

_HANG_UP: Final = 0x2000 if sys.platform == "linux" else 0x10
"""POLLRDHUP of poll(2), which reports a FIN even behind bytes that were not read. Elsewhere, POLLHUP.

Some builds of Python lack the first name. Windows lacks both, and kvctl imports this module there.
"""


class Requester(msgspec.Struct, eq=False, gc=False):
    """The client at the other end of a connection.

    Attributes:
        fileno: The socket, or -1 if the node has no access to it.
        is_gone: The client has closed the connection, or only its sending side: TCP shows no difference.
    """

    fileno: int = -1
    is_gone: bool = False


_NOBODY: Final = Requester()

CURRENT_REQUESTER: Final[ContextVar[Callable[[], Requester | None]]] = ContextVar("requester", default=lambda: None)
"""Returns the client of the current request. None once it has its response: a task can outlive its request."""


def get_requester() -> Requester:
    """Return the client that waits for the current task. If there is none, return one that never leaves."""
    return CURRENT_REQUESTER.get()() or _NOBODY


def poll_requesters(requesters: Sequence[Requester]) -> None:
    """Update `is_gone` with one system call. Any thread may call this.

    The event loop learns of a closed connection too late after a pause, and not at all while it does not read.
    """
    poller = select.poll()
    for requester in requesters:
        if requester.fileno >= 0:
            poller.register(requester.fileno, _HANG_UP)
    if events := poller.poll(0):
        closed = dict(events)
        for requester in requesters:
            if requester.fileno in closed:
                requester.is_gone = True


def check_requester(requester: Requester) -> None:
    """Raise `abandoned_error` if a client has left. Any thread may call this."""
    poll_requesters([requester])
    if requester.is_gone:
        raise abandoned_error()


def abandoned_error() -> UnavailableError:
    """Return the error of an abandoned write. Only a client that has closed just its sending side can read it."""
    return UnavailableError(
        "the client closed the connection, so the write was dropped: keep both directions open until the response",
        outcome="not-applied",
    )
