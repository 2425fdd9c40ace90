"""Reading the change feed with long polling, without I/O."""

from collections.abc import Callable
from itertools import count

from msgspec.structs import replace

from kvcore.client._calls.pages import parse_change_page
from kvcore.client._calls.responses import ReceivedResponse, parse_retry_after
from kvcore.client._calls.retry import MAX_ATTEMPT_S, Attempt, Call, Retries, Steps, backoff_s
from kvcore.client._values.arguments import build_query, to_int, to_str, to_whole_seconds
from kvcore.errors import RequestError, UnavailableError
from kvcore.wire.changes import ChangePage

OnRetry = Callable[[UnavailableError], object]


def build_changes_call(
    prefix: str, after: str, *, values: bool, wait_s: float, limit: int | None = None
) -> Call[ChangePage]:
    """Return the request for a page of changes."""
    wait_s = to_whole_seconds("wait_s", wait_s)
    query = build_query(
        prefix=to_str("prefix", prefix),
        after=to_str("after", after),  # None would mean "now", and skip changes
        values="true" if values else None,
        wait=wait_s,
        limit=None if limit is None else to_int("limit", limit),
    )

    return Call(
        method="GET",
        target=f"/changes{query}",
        parse=parse_change_page,
        wait_s=max(wait_s, 0),
        is_long_poll=wait_s > 0,
    )


class Watch:
    """The position of one watcher. See `Client.watch_pages`."""

    def __init__(
        self, retries: Retries, prefix: str, after: str, *, values: bool, wait_s: float, on_retry: OnRetry | None
    ) -> None:
        wait_s = to_whole_seconds("wait_s", wait_s)
        if wait_s < 1:
            raise RequestError("wait_s must be at least 1")

        self._retries = retries
        self._prefix = prefix
        self._after = after
        self._values = values
        self._wait_s = wait_s
        self._on_retry = on_retry

        self._has_begun = False  # a watch of a client that is already closed must raise, or a loop around it would spin
        self._has_url_worked = False
        # The first request does not wait, so that it quickly turns "now" into a cursor. If a long poll for "now"
        # failed, its retry would start at a later "now", and miss the changes in between.
        self._caught_up = False

    def next_page(self, is_closed: Callable[[], bool]) -> Steps[ChangePage | None]:
        """Return the next page, however long the nodes are unavailable. Return None if the client was closed."""
        failures = count(1)
        while not (self._has_begun and is_closed()):
            self._has_begun = True
            wait_s = self._wait_s if self._caught_up else 0
            call = build_changes_call(self._prefix, self._after, values=self._values, wait_s=wait_s)

            try:
                timeout_s = min(self._retries.try_timeout_s + wait_s, MAX_ATTEMPT_S)
                response = yield Attempt(replace(call, is_long_poll=True), timeout_s)
                page = self._parse(call, response)
            except UnavailableError as error:
                if is_closed():
                    break
                self._caught_up = False
                if self._on_retry:
                    self._on_retry(error.with_outcome("not-applied"))
                yield backoff_s(self._retries, next(failures), error.retry_after_s)
            else:
                self._after = page.cursor
                self._caught_up = not page.more
                self._has_url_worked = True
                return page
        return None

    def _parse(self, call: Call[ChangePage], response: ReceivedResponse) -> ChangePage:
        try:
            return call.parse(response)
        except UnavailableError as error:
            if response.status < 300 and not self._has_url_worked:  # this is probably the URL of another server
                raise RequestError(str(error)) from None
            raise
        except RequestError as error:
            # Once the URL has worked, a node's own 404 means that this node is not upgraded yet.
            if response.status == 408 or (response.status == 404 and self._has_url_worked):
                raise UnavailableError(str(error), retry_after_s=parse_retry_after(response)) from error
            raise
