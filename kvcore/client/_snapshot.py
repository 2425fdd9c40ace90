"""Bringing a copy of keys to one moment with the change feed, without I/O.

A snapshot takes a cursor of the feed, lists the keys, and then applies the changes after that cursor. The node reads
the last page, whose `more` is false, at one moment. A key that has changed before that moment is in this page, or was
listed or delivered after its last change. So the copy equals the store at that moment, except for expiry: the feed
reports an expiry late, so the owner of the copy must drop the keys that have expired.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from email.utils import parsedate_to_datetime
from typing import Any

import msgspec
from msgspec.structs import replace

from kvcore.client._pages import parse_change_page
from kvcore.client._responses import ReceivedResponse
from kvcore.client._retry import Call, Retrier, Steps
from kvcore.client._watch import build_changes_call
from kvcore.errors import CursorExpiredError, UnavailableError
from kvcore.wire.changes import Change, ChangePage

ApplyChanges = Callable[[Sequence[Change]], bool]
"""Applies changes to a copy. It returns False if it had to store a later state of a key than the page has."""


class Moment(msgspec.Struct, frozen=True):
    """The moment that a copy shows, as a cursor of the feed and as a time."""

    cursor: str
    time: datetime

    def has_expired(self, expires_at: datetime | None) -> bool:
        """Return True if a key with this expiry no longer exists at this moment."""
        return expires_at is not None and expires_at <= self.time


def catch_up(retrier: Retrier, prefix: str, cursor: str, apply: ApplyChanges, behind_s: float) -> Steps[Moment]:
    """Apply the changes after a cursor, until the copy shows one moment.

    `behind_s` is the age of the cursor. Catching up may take that long, plus the deadline of a call.

    Raises:
        CursorExpiredError: the feed cannot continue without a gap.
        UnavailableError: the node is unavailable, or the keys change faster than the copy can follow.
    """
    all_pages = retrier.begin(_build_call(prefix, cursor), extra_s=behind_s)
    while True:
        try:
            page, time = yield from retrier.run(_build_call(prefix, cursor))
        except CursorExpiredError as error:
            raise error.with_message(
                "cannot make a snapshot, because the change log has a gap. The store has failed over or was restored,"
                " or has changed by more than its log keeps (store.retention_changes, store.retention_s). Start again"
            ) from None

        cursor = page.cursor
        is_exact = apply(page.changes)
        if is_exact and not page.more:
            return Moment(cursor, time)

        if all_pages.is_overdue():
            raise UnavailableError(
                "cannot make a snapshot, because the store changes faster than this client can follow: it has not"
                f" caught up in {all_pages.elapsed_s():.0f} s. Try again when there are fewer writes",
                outcome="not-applied",
            )


def _build_call(prefix: str, cursor: str) -> Call[tuple[ChangePage, datetime]]:
    def parse(response: ReceivedResponse) -> tuple[ChangePage, datetime]:
        return parse_change_page(response), _estimate_time(response)

    call: Call[Any] = build_changes_call(prefix, cursor, values=True, wait_s=0)  # `parse` changes the result's type
    return replace(call, parse=parse)


def _estimate_time(response: ReceivedResponse) -> datetime:
    """Return the time of a response by the earlier of two clocks, so that one wrong clock drops no key that exists."""
    now = datetime.now(UTC)
    with suppress(ValueError, TypeError):  # a proxy has removed or changed the header
        # `Date` has whole seconds, rounded down.
        return min(now, parsedate_to_datetime(response.headers.get("date", "")) + timedelta(seconds=1))
    return now
