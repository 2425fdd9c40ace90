"""Whether the client of a write still waits for the response. If not, the write is *abandoned*, and the node drops it.

The race: a client sends `x = 1` to a node that is paused. The client times out, closes the connection, and writes
`x = 2` through another node. When the first node resumes, it would give `x = 1` a newer version, and so undo `x = 2`.

To prevent this, a writer first reads the clock, then checks with `poll_requesters` that the client is still connected,
and then stamps the write with the time that it has read. Wherever the process pauses, either the check sees that the
client has gone, or the version is from before the client left, and loses against `x = 2`.

A task that serves one request has its client in `CURRENT_REQUESTER`. The requests in a group of the fast path share one
task, so each of their writes names its client in `Write.requester`. Plugins rely on both ways. A batcher runs in yet
another task, so the write path puts the client that applies into `WriteItem.requester`.
"""

import select
import sys
from collections.abc import Callable, Set
from contextvars import ContextVar
from typing import Final

from kvcore.backends.operations import Requester
from kvcore.errors import UnavailableError

_HANG_UP: Final = 0x2000 if sys.platform == "linux" else 0x10
"""POLLRDHUP of poll(2), which reports a FIN even behind bytes that were not read. Elsewhere, POLLHUP.

These are numbers, because some builds of Python lack `select.POLLRDHUP`. Windows lacks both names, and kvctl imports
this module there.
"""


NOBODY: Final = Requester()
"""Stands for the client of background work, and never leaves."""

CURRENT_REQUESTER: Final[ContextVar[Callable[[], Requester | None]]] = ContextVar("requester")
"""Returns the client of the current request, or None after the response, because a task can outlive its request."""


def get_requester() -> Requester:
    """Return the client that waits for the current task, or `NOBODY`."""
    get_client = CURRENT_REQUESTER.get(None)
    return (get_client and get_client()) or NOBODY


def poll_requesters(requesters: Set[Requester]) -> None:
    """Update `is_gone` with one system call. Any thread may call this.

    The event loop cannot tell this in time. After a pause it may run the write before it looks at the socket again, and
    it does not notice a close at all while reading from the socket is paused.
    """
    poller = select.poll()
    for requester in requesters:
        if requester.fileno >= 0:
            poller.register(requester.fileno, _HANG_UP)

    # Do not wait. Only hang-ups were asked for, so any event means that its socket is closed or broken.
    events = poller.poll(0)
    if events:
        closed = dict(events)
        for requester in requesters:
            if requester.fileno in closed:
                requester.is_gone = True


def check_requester(requester: Requester) -> None:
    """Raise `abandoned_error` if a client has left. Any thread may call this."""
    poll_requesters({requester})
    if requester.is_gone:
        raise abandoned_error()


def abandoned_error() -> UnavailableError:
    """Return the error of an abandoned write. Only a client that has closed just its sending side can read it."""
    return UnavailableError(
        "the client closed the connection, so the write was dropped: keep both directions open until the response",
        outcome="not-applied",
    )
