"""Bringing a copy of keys to one moment with the change feed, without I/O.

A snapshot takes a cursor of the feed, lists the keys, and then applies the changes after that cursor. The node reads
the last page, whose `more` is false, at one moment. A key that has changed before that moment is in this page, or was
listed or delivered after its last change. So the copy equals the store at that moment, except for expiry: the feed
reports an expiry late, so the owner of the copy must drop the keys that have expired by the time of that page.
"""

from collections.abc import Callable
from datetime import datetime

import msgspec

from kvcore.client._calls.retry import Retrier, Steps
from kvcore.client._feed.watch import build_changes_call
from kvcore.errors import CursorExpiredError, UnavailableError
from kvcore.wire.changes import LISTING_SEPARATOR, ChangePage

ApplyPage = Callable[[ChangePage], bool]
"""Applies a page to a copy. It returns False if it had to store a later state of a key than the page has."""


class Moment(msgspec.Struct, frozen=True):
    """The moment that a copy shows, as a cursor of the feed and as the node's time."""

    cursor: str
    time: datetime

    def has_expired(self, expires_at: datetime | None) -> bool:
        """Return True if a key with this expiry no longer exists at this moment."""
        return expires_at is not None and expires_at <= self.time


def catch_up(
    retrier: Retrier, prefix: str, cursor: str, apply: ApplyPage, behind_s: float, *, wait_s: int = 0
) -> Steps[Moment]:
    """Apply the changes after a cursor or "beginning", until the copy shows one moment.

    `behind_s` is the age of the cursor. Catching up may take that long, plus the deadline of a call. The first request
    waits up to `wait_s` for a change.

    Raises:
        CursorExpiredError: the feed cannot continue without a gap.
        UnavailableError: the node is unavailable, or the keys change faster than the copy can follow.
    """
    call = build_changes_call(prefix, cursor, values=True, wait_s=wait_s)
    all_pages = retrier.begin(call, extra_s=behind_s)
    while True:
        try:
            page = yield from retrier.run(call)
        except CursorExpiredError as error:
            raise error.with_message(
                "cannot make a snapshot, because the store has failed over or was restored,"
                " or has changed by more than its log keeps (store.retention_changes, store.retention_s), or faster"
                " than this client can follow. Start again"
            ) from None

        is_exact = apply(page)
        if is_exact and not page.more:
            return Moment(page.cursor, page.time)

        call = build_changes_call(prefix, page.cursor, values=True, wait_s=0)
        if LISTING_SEPARATOR in page.cursor:  # the cursor gets older while the node lists the keys
            behind_s += all_pages.elapsed_s()
            all_pages = retrier.begin(call, extra_s=behind_s)
        elif all_pages.is_overdue():
            raise UnavailableError(
                "cannot make a snapshot, because the store changes faster than this client can follow: it has not"
                f" caught up in {all_pages.elapsed_s():.0f} s. Try again when there are fewer writes",
                outcome="not-applied",
            )
