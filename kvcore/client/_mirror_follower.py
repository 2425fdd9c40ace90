"""Keeps the copy of a mirror current, and collects the differences for its callback. It does no I/O."""

import logging
import math
import os
import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future
from datetime import timedelta
from typing import Any, Final, NamedTuple

from kvcore.client._mirror_copy import Difference, MirrorCopy, Record, have_same_content
from kvcore.client._retry import MAX_ATTEMPT_S, Retrier, Retries, Steps, Wait, backoff_s
from kvcore.client._snapshot import Moment, catch_up
from kvcore.errors import AccessError, CursorExpiredError, KvcoreError, ResponseTooLargeError, UnavailableError
from kvcore.wire.changes import BEGINNING, Change, ChangePage

MAX_AGE_S: Final = 5.0
_POLL_WAIT_S: Final = 1
"""A copy counts as current as of the time when its last poll was sent. So on a quiet feed, it is up to 2 s old."""
_POLL_TIMEOUT_S: Final = 3.0
"""Short, so that a poll to a node that hangs is soon replaced. Each failure in a row adds as much again."""
_MIN_ROUND_S: Final = 0.05
"""Under steady writes, more polls would cost the client and the node much CPU time, and save little delay."""
_BACKOFF: Final = Retries(max_delay_s=2.0)
_REFUSED_DELAY_S: Final = 10.0
_TOO_LARGE_DELAY_S: Final = 60.0
_WARNING_INTERVAL_S: Final = 60.0

_logger: Final = logging.getLogger("kvcore.client")


class MirrorOptions(NamedTuple):
    """The arguments of `Client.mirror`, and what a mirror needs of its client."""

    prefix: str
    type_: Any
    on_change: Callable[[str, Any, Any], object] | None
    max_age_s: float
    max_bytes: int
    retrier: Retrier
    retries: Retries
    clock: Callable[[], float]
    record_changes: Callable[[Sequence[Change]], object] | None


class _Instant(NamedTuple):
    """A time on two clocks, because the monotonic clock stops while the machine sleeps."""

    at: float
    at_unix_s: float


class _Signal:
    """Wakes the threads or tasks that wait for it, any number of times."""

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self.future = self._create_future()

    def send(self) -> None:
        with self._lock:
            future, self.future = self.future, self._create_future()
        future.set_result(None)

    @staticmethod
    def _create_future() -> Future[None]:
        future: Future[None] = Future()
        future.set_running_or_notify_cancel()  # so that no waiter can cancel it
        return future


class Follower:
    """Follows the feed for a mirror, in one process. A *round* reads pages until the copy shows a moment again.

    Attributes:
        error: What all reads raise, because the mirror has ended or is too large.
        failure: Why the last round has failed.
        round_end: Is sent after each round.
    """

    def __init__(self, options: MirrorOptions, earlier: Follower | None = None) -> None:
        earlier_copy = earlier.copy if earlier else None
        self.copy: MirrorCopy = MirrorCopy(options.prefix, options.type_, options.max_bytes, earlier_copy)
        self.error: Exception | None = None
        self.failure: KvcoreError | None = None
        self.round_end = _Signal()
        self.has_committed = self.has_ended = False

        self._options = options
        self._pid = os.getpid()
        self._cursor = BEGINNING
        self._confirmed: _Instant = earlier._confirmed if earlier else _Instant(-math.inf, -math.inf)  # noqa: SLF001 - of this class
        self._asked = self._next_asked = self._now()
        self._moment: Moment | None = None
        self._is_in_outage = False
        self._warned_at: dict[str, float] = {}

        # One difference for each key, so a slow callback cannot make this grow beyond the keys that it has to learn of.
        self._differences: OrderedDict[str, tuple[Record | None, Record | None]] = OrderedDict()
        self._differences_lock = threading.RLock()

    @property
    def is_inherited(self) -> bool:
        """True in a forked process, which lacks the parent's threads, but may have its greenlets."""
        return self._pid != os.getpid()

    @property
    def age_s(self) -> float:
        """How long ago the copy was known to be current."""
        confirmed = self._confirmed
        return max(self._options.clock() - confirmed.at, time.time() - confirmed.at_unix_s)

    def end(self, error: Exception) -> None:
        """Stop after the present poll, and call the callback no more."""
        self.error = error
        self.has_ended = True
        if not self.is_inherited:  # the fork may have left a lock held
            self.round_end.send()

    def open(self) -> Steps[None]:
        """Read the first snapshot, with the client's retries. The callback is not told of its keys."""
        yield from self._run_round(self._options.retrier, wait_s=0)

    def follow(self) -> Steps[None]:
        """Run rounds until the mirror ends."""
        clock = self._options.clock
        failures = 0
        while not self._must_stop():
            started_at = clock()
            timeout_s = _POLL_TIMEOUT_S * min(failures + 1, 10)
            retries = Retries(tries=1, try_timeout_s=timeout_s, deadline_s=max(60, self._options.retries.deadline_s))
            try:
                differences = yield from self._run_round(
                    self._options.retrier.with_retries(retries, is_urgent=True),
                    wait_s=0 if failures or self.age_s > 2 * _POLL_WAIT_S or self._is_expiry_due() else _POLL_WAIT_S,
                )
                self._add_differences(differences)
                failures = 0
                pause_s = max(0.0, started_at + _MIN_ROUND_S - clock())
            except KvcoreError as error:
                failures += 1
                pause_s = self._handle_failure(error, failures)

            if not self._must_stop():
                self.round_end.send()
                yield pause_s

    def _must_stop(self) -> bool:
        return self.has_ended or self.is_inherited

    def _now(self) -> _Instant:
        return _Instant(self._options.clock(), time.time())

    def _is_expiry_due(self) -> bool:
        """Return True if a key has probably expired by now. Only the node's time decides that, so ask at once."""
        moment, expiry = self._moment, self.copy.next_expiry
        if moment is None or moment.time is None or expiry is None:
            return False
        return expiry - moment.time <= timedelta(seconds=self.age_s)

    def _run_round(self, retrier: Retrier, *, wait_s: int) -> Steps[list[Difference]]:
        prefix = self._options.prefix
        self._next_asked = self._now()
        moment = yield from catch_up(retrier, prefix, self._cursor, self._stage, 0, wait_s=wait_s)

        known_errors = self.copy.errors
        differences = self.copy.commit(moment)
        self._moment = moment
        self._confirmed = self._asked
        self.has_committed = True
        self.failure = None
        if isinstance(self.error, ResponseTooLargeError):
            self.error = None

        if self._is_in_outage:
            self._is_in_outage = False
            _logger.warning("The mirror of %r is current again", prefix)
        if self.copy.errors is not known_errors and (keys := self.copy.errors.keys() - known_errors.keys()):
            self.warn(
                "The mirror of %r leaves out an invalid value, and its `errors` has all of them: %s",
                self.copy.errors[min(keys)],
            )
        return differences

    def _stage(self, page: ChangePage) -> bool:
        if self._must_stop():
            raise UnavailableError("the mirror has ended")

        self.copy.stage(page.changes)
        if self._options.record_changes:
            self._options.record_changes(page.changes)
        self._cursor = page.cursor
        # Note when this page was requested, and when the next one will be. The time of the response would prove
        # nothing, because a proxy can delay it.
        self._asked, self._next_asked = self._next_asked, self._now()
        return True

    def _handle_failure(self, error: KvcoreError, failures: int) -> float:
        """Note why a round has failed, and return how long to pause."""
        if self._must_stop():
            return 0.0

        self.failure = error
        if isinstance(error, AccessError):
            _logger.error("The mirror of %r has ended: %s", self._options.prefix, error)
            self.end(error)
            return 0.0

        if isinstance(error, CursorExpiredError | ResponseTooLargeError):
            self._cursor = BEGINNING
            self.copy.reload()
        if isinstance(error, ResponseTooLargeError):
            self.error = error

        if not self._is_in_outage and (self.error or self.age_s > MAX_AGE_S):
            self._is_in_outage = True
            _logger.warning("The mirror of %r is not current, and keeps trying: %s", self._options.prefix, error)

        if isinstance(error, UnavailableError | CursorExpiredError):
            return backoff_s(_BACKOFF, failures, error.retry_after_s if isinstance(error, UnavailableError) else 0)
        return _TOO_LARGE_DELAY_S if error is self.error else _REFUSED_DELAY_S

    def warn(self, message: str, error: BaseException, *, with_traceback: bool = False) -> None:
        """Log a message with the prefix and an error, at most once a minute."""
        now = self._options.clock()
        if now - self._warned_at.get(message, -math.inf) >= _WARNING_INTERVAL_S:
            self._warned_at[message] = now
            _logger.warning(message, self._options.prefix, error, exc_info=error if with_traceback else None)

    # --- the callback -------------------------------------------------------------------------------------------------

    def _add_differences(self, differences: Iterable[Difference]) -> None:
        """Merge differences with those that wait. A key keeps its place, or a busy key would never have its turn."""
        with self._differences_lock:
            for key, before, new in () if self._options.on_change is None else differences:
                old, _ = self._differences.get(key, (before, None))
                if have_same_content(old, new):
                    del self._differences[key]
                else:
                    self._differences[key] = old, new

    def next_change(self) -> Steps[tuple[str, Any, Any] | None]:
        """Wait for the next arguments of the callback. Return None once the mirror has ended."""
        while True:
            round_end = self.round_end.future  # before the checks, so that no signal is lost
            if self._must_stop():
                return None

            with self._differences_lock:
                if self._differences:
                    key, (old, new) = self._differences.popitem(last=False)
                    return key, old and old.item, new and new.item
            yield Wait(round_end, MAX_ATTEMPT_S)
