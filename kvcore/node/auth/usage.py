"""How much each token is used: its rate limit, its requests and its refusals. Every listener of a node shares this."""

import logging
from collections import deque
from collections.abc import Iterable, Mapping
from typing import Final

import msgspec

from kvcore.backends.authenticator import ANONYMOUS, UNRESTRICTED, Grant
from kvcore.config.settings import LimitSettings
from kvcore.errors import RateLimitedError
from kvcore.node.auth.rate_limit import RateLimit, optional_rate_limit
from kvcore.node.logs import log_fields
from kvcore.node.metrics.families import Metrics
from kvcore.wire.cluster import MAX_BUSIEST_TOKENS

logger = logging.getLogger(__name__)

_MAX_NAMES: Final = 2000
"""The most names that are counted at once. An identity provider can issue any number of names."""
_KEPT_NAMES: Final = 200
_MAX_NAME_BYTES: Final = 200
_LOG_INTERVAL_S: Final = 60.0


class TokenCounts(msgspec.Struct, array_like=True, gc=False):
    """The requests of a token, and how many of them were refused."""

    requests: int = 0
    refusals: int = 0


class TokenUsage:
    """Limits and counts the requests of each token, by the name of its grant.

    Attributes:
        has_rate_limit: If False, `check_rate` allows every request.
    """

    def __init__(self, limits: LimitSettings, metrics: Metrics) -> None:
        self._rate_limit = optional_rate_limit(limits.token_rate_per_s, limits.token_burst)
        self.has_rate_limit = self._rate_limit is not None
        self._count_limit_hit = metrics.http.count_limit_hit
        self._expired_refusals = metrics.expired_token_refusals

        self._current: dict[str, TokenCounts] = {}
        self._earlier: deque[dict[str, TokenCounts]] = deque()
        self._lines_per_token = RateLimit(1 / _LOG_INTERVAL_S)
        self._all_lines = RateLimit(1, burst=20)

    def check_rate(self, grant: Grant) -> None:
        """Raise RateLimitedError if a token is used for too many requests. Requests without a token have no limit."""
        if self._rate_limit is not None and grant is not UNRESTRICTED and grant is not ANONYMOUS:
            wait_s = self._rate_limit.take(grant.name)
            if wait_s:
                self._count_limit_hit("token-rate")
                raise RateLimitedError("this token sends too many requests", retry_after_s=wait_s)

    def count_requests(self, name: str, count: int = 1) -> None:
        """Count requests with a valid token, including the requests that are refused."""
        if name not in self._current:
            self._add_name(name)
        self._current[name].requests += count

    def count_refusal(self, name: str, problem: str) -> None:
        """Count a request as refused, with the problem "forbidden" or "rate-limited". Log this once a minute."""
        if name not in self._current:
            self._add_name(name)
        self._current[name].refusals += 1
        self._log_refusal(name, f"{problem} (logged once a minute; `kvctl status` shows the rate)")

    def count_expired(self, name: str) -> None:
        """Count a request as refused because its token has expired. Log this once a minute."""
        self._expired_refusals.inc()
        self._log_refusal(name, "expired (logged once a minute)")

    def _log_refusal(self, name: str, reason: str) -> None:
        bucket = f"{reason} {name}"
        was_logged_recently = self._lines_per_token.take(bucket) > 0
        if was_logged_recently:
            return

        is_log_busy = self._all_lines.take("") > 0
        if is_log_busy:
            self._lines_per_token.refill(bucket)  # so that the token's next refusal can be logged
        else:
            logger.warning("refused a request of the token %r: %s", name, reason, extra=log_fields(token=name))

    def begin_interval(self, *, keep: int) -> None:
        """Begin a new interval of counting, and forget all but the last `keep` intervals before it."""
        self._earlier.append(_select_busiest(self._current, _KEPT_NAMES))
        self._current = {}
        while len(self._earlier) > keep:
            self._earlier.popleft()

    def busiest(self) -> dict[str, TokenCounts]:
        """Return the counts of the busiest tokens in the kept intervals and the current interval."""
        totals = _add_up([*self._earlier, self._current])
        return _select_busiest(totals, MAX_BUSIEST_TOKENS)

    def _add_name(self, name: str) -> None:
        if len(self._current) >= _MAX_NAMES:
            self._current = _select_busiest(self._current, _KEPT_NAMES)
        self._current[name] = TokenCounts()


def _add_up(intervals: Iterable[Mapping[str, TokenCounts]]) -> dict[str, TokenCounts]:
    totals: dict[str, TokenCounts] = {}
    for interval in intervals:
        for name, counts in interval.items():
            # A plugin may choose any name, but a report must be small and valid UTF-8.
            short_name = name.encode(errors="replace")[:_MAX_NAME_BYTES].decode(errors="ignore")
            total = totals.setdefault(short_name, TokenCounts())
            total.requests += counts.requests
            total.refusals += counts.refusals
    return totals


def _select_busiest(counts: Mapping[str, TokenCounts], limit: int) -> dict[str, TokenCounts]:
    return dict(sorted(counts.items(), key=lambda item: -item[1].requests)[:limit])
