"""Keeps the copy of a mirror current, and collects the differences for its callback. It does no I/O."""

import logging
import math
import os
import random
import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from datetime import timedelta
from itertools import count
from typing import Any, Final, NamedTuple

from kvcore.client._calls.batch_operations import Get
from kvcore.client._calls.retry import MAX_ATTEMPT_S, Retrier, Retries, Steps, Wait, backoff_s
from kvcore.client._feed.snapshot import Moment, catch_up
from kvcore.client._mirrors.copy import Difference, MirrorCopy, Record, have_same_content
from kvcore.client._operations import Operations
from kvcore.client._operations.tracker import Tracker
from kvcore.errors import (
    AccessError,
    CursorExpiredError,
    KvcoreError,
    ResponseTooLargeError,
    UnavailableError,
    copy_error,
)
from kvcore.wire.changes import BEGINNING, Change, ChangePage
from kvcore.wire.kv import Value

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
_REPAIR_INTERVAL_S: Final = 3.0
_MAX_REPAIRS: Final = 200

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
    """A time on two clocks, because the monotonic clock stops while the machine sleeps. `number` orders equal times."""

    at: float
    at_unix_s: float
    number: int


@dataclass(frozen=True, eq=False)
class _Place:
    """The cursor that the copy has reached. Each new start is another place, although its cursor is the same."""

    cursor: str


class _OvertakenError(Exception):
    """Ends a round whose page is outdated, because another round has moved on, or the mirror has ended."""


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

    `refresh` runs its own round, because the poll of `follow` may wait for a second, or be on a dead connection. Of two
    pages after the same cursor, the first to arrive counts.

    Attributes:
        error: What all reads raise, because the mirror has ended or is too large.
        failure: Why the last round has failed.
        round_end: Is sent after each commit and each failure.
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
        self._is_successor = earlier is not None
        self._lock = threading.RLock()
        self._place = _Place(BEGINNING)
        self._numbers = count(1)
        self._confirmed = _Instant(-math.inf, -math.inf, 0)
        if earlier:
            self._confirmed = earlier._confirmed._replace(number=0)  # noqa: SLF001 - of this class
        self._repair_at = -math.inf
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

    def age_by(self, duration_s: float) -> None:
        """Make the copy older, for the imitation of an outage. A page that is on its way no longer counts."""
        with self._lock:
            at, at_unix_s, number = self._confirmed
            self._confirmed = _Instant(at - duration_s, at_unix_s - duration_s, number)
            self._place = _Place(self._place.cursor)

    def raise_error(self) -> None:
        """Raise `error`, if there is one."""
        if error := self.error:
            raise copy_error(error) if isinstance(error, KvcoreError) else RuntimeError(str(error))

    def open(self) -> Steps[None]:
        """Read the first snapshot, with the client's retries."""
        yield from self._run_round(self._options.retrier, wait_s=0)

    def refresh(self) -> Steps[None]:
        """Run rounds, with the client's retries, until the copy is as new as this call."""
        called = self._now()
        may_start_again = True
        self.raise_error()
        while self._confirmed.number < called.number:
            if self._options.clock() - called.at > self._options.retries.deadline_s:  # each round has its own deadline
                message = f"the mirror of {self._options.prefix!r} has not caught up with the changes in time"
                raise UnavailableError(message, outcome="not-applied")
            try:
                yield from self._run_round(self._options.retrier, wait_s=0)
            except CursorExpiredError:
                if not may_start_again:
                    raise
                may_start_again = False
            self.raise_error()
            if self.is_inherited:
                raise RuntimeError("the process has forked during `refresh`: call it again")

    def follow(self) -> Steps[None]:
        """Run rounds until the mirror ends."""
        clock = self._options.clock
        failures = 0
        while not self._must_stop():
            started_at = clock()
            timeout_s = _POLL_TIMEOUT_S * min(failures + 1, 10)
            retries = Retries(tries=1, try_timeout_s=timeout_s, deadline_s=max(60, self._options.retries.deadline_s))
            retrier = self._options.retrier.with_retries(retries, is_urgent=True)
            try:
                yield from self._run_round(
                    retrier,
                    wait_s=0 if failures or self.age_s > 2 * _POLL_WAIT_S or self._is_expiry_due() else _POLL_WAIT_S,
                )
                yield from self._read_unreadable(retrier)
                failures = 0
                pause_s = max(0.0, started_at + _MIN_ROUND_S - clock())
            except KvcoreError as error:
                failures += 1
                pause_s = self._handle_failure(error, failures)

            if not self._must_stop():
                yield pause_s

    def _must_stop(self) -> bool:
        return self.has_ended or self.is_inherited

    def _now(self) -> _Instant:
        return _Instant(self._options.clock(), time.time(), next(self._numbers))

    def _is_expiry_due(self) -> bool:
        """Return True if a key has probably expired by now. Only the node's time decides that, so ask at once."""
        moment, expiry = self._moment, self.copy.next_expiry
        if moment is None or expiry is None:
            return False
        return expiry - moment.time <= timedelta(seconds=self.age_s)

    def _run_round(self, retrier: Retrier, *, wait_s: int) -> Steps[None]:
        """Read pages until the copy shows a moment, or until another round has moved the cursor."""
        place, asked = self._place, self._now()

        def apply(page: ChangePage) -> bool:
            nonlocal place, asked
            with self._changing(place):
                self.copy.stage(page.changes)
                if self._options.record_changes:
                    self._options.record_changes(page.changes)
                if page.cursor != place.cursor:
                    place = self._place = _Place(page.cursor)
                if not page.more:
                    self._commit(Moment(page.cursor, page.time), asked)

            # The copy is as new as the request for a page. The time of the response would prove nothing, because a
            # proxy can delay it.
            asked = self._now()
            return True

        with suppress(_OvertakenError):
            try:
                yield from catch_up(retrier, self._options.prefix, place.cursor, apply, 0, wait_s=wait_s)
            except (CursorExpiredError, ResponseTooLargeError) as error:
                with self._changing(place):
                    self._reload(error)
                raise

    @contextmanager
    def _changing(self, place: _Place) -> Iterator[None]:
        """Let a round change the copy, unless another round has changed it since the first one was at `place`."""
        if self._must_stop():  # before the lock, which a fork may have left held
            raise _OvertakenError
        with self._lock:
            if place is not self._place:
                raise _OvertakenError
            try:
                yield
            except ResponseTooLargeError:
                raise
            except BaseException as error:  # such as Ctrl-C during `refresh`, which leaves the change half done
                self._reload(error)
                raise

    def _reload(self, error: BaseException) -> None:
        self._place = _Place(BEGINNING)
        self.copy.reload()
        if isinstance(error, ResponseTooLargeError):
            self.error = error

    def _commit(self, moment: Moment, asked: _Instant) -> None:
        known_errors = self.copy.errors
        differences = self.copy.commit(moment)
        if self.has_committed or self._is_successor:  # the callback is not told of the first keys
            self._add_differences(differences)
        if asked.number > self._confirmed.number:  # two rounds can both find that nothing has changed
            self._moment, self._confirmed = moment, asked
        self.has_committed = True
        self.failure = None
        if isinstance(self.error, ResponseTooLargeError):
            self.error = None

        if self._is_in_outage:
            self._is_in_outage = False
            _logger.warning("The mirror of %r is current again", self._options.prefix)
        if self.copy.errors is not known_errors and (keys := self.copy.errors.keys() - known_errors.keys()):
            self.warn(
                "The mirror of %r leaves out an invalid value, and its `errors` has all of them: %s",
                self.copy.errors[min(keys)],
            )
        self.round_end.send()

    def _read_unreadable(self, retrier: Retrier) -> Steps[None]:
        """Ask again for values that the node could not read. A repair, such as a new encryption key, is no change."""
        if not self.copy.errors or self._options.clock() < self._repair_at:
            return
        self._repair_at = self._options.clock() + _REPAIR_INTERVAL_S

        with self._lock:
            keys = list(self.copy.list_unreadable())
        keys = random.sample(keys, min(len(keys), _MAX_REPAIRS))  # so that lasting damage does not hide a repair
        with suppress(KvcoreError, _OvertakenError):  # the next round reports a failure
            results = yield from Operations(retrier, Tracker()).batch(map(Get, keys), from_store=True)
            values = {key: result for key, result in zip(keys, results, strict=True) if isinstance(result, Value)}
            if values:
                self._repair_at = -math.inf
                with self._changing(self._place):
                    self.copy.stage_repairs(values)

    def _handle_failure(self, error: KvcoreError, failures: int) -> float:
        """Note why a round has failed, and return how long to pause."""
        if self._must_stop():
            return 0.0

        self.failure = error
        self.round_end.send()
        if isinstance(error, AccessError):
            _logger.error("The mirror of %r has ended: %s", self._options.prefix, error)
            self.end(error)
            return 0.0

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
