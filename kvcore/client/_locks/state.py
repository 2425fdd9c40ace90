"""Acquiring, renewing and releasing a lock, without I/O."""

import logging
import math
import os
import socket
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import datetime, timedelta
from threading import Semaphore
from typing import Any, Final
from uuid import uuid4

from msgspec import DecodeError
from msgspec.structs import replace

from kvcore.client._calls.batch_operations import Check, Get, Operation
from kvcore.client._calls.retry import MAX_ATTEMPT_S, Attempt, Retrier, Retries, Steps, backoff_s
from kvcore.client._feed.watch import build_changes_call
from kvcore.client._locks.carried_keys import LockKeys, Transact, build_put
from kvcore.client._operations import Operations
from kvcore.client._operations.tracker import Tracker
from kvcore.client._values.arguments import to_float, to_key, to_optional_str, to_whole_seconds
from kvcore.errors import (
    ConditionFailedError,
    KvcoreError,
    LockLostError,
    LockTimeoutError,
    RequestError,
    UnavailableError,
    UnsupportedError,
)
from kvcore.wire.idempotency import SHORT_LIVED_PREFIX
from kvcore.wire.kv import Value

_logger: Final = logging.getLogger("kvcore.client")

_RENEW_AFTER: Final = 1 / 6
_RETRY_AFTER: Final = 1 / 30
_LOST_AFTER: Final = 0.8
"""Fractions of the TTL. The last fifth gives the holder time to stop, and allows for clocks that differ.

With these, a lock outlasts an outage of half its TTL. For example, with a TTL of 30 s, an outage of 15 s begins at
worst just before the renewal at second 5. That leaves the seconds 20 to 24 for a renewal, which is tried every second.
"""
_MIN_CALL_TIMEOUT_S: Final = 3.0
"""Each request gets at least this time, even if `timeout_s` has passed or the lock has expired."""
_MAX_POLL_S: Final = 20.0
_HOLDER_TIMEOUT_S: Final = 1.0
_MAX_HOLDER_BYTES: Final = 1000
_KEY_CHANGED: Final = "its key has expired, or was changed"


@dataclass
class _Transactions:
    """Runs transactions. `sent_at` is when the last one began, which is the one that has started a TTL."""

    run: Transact
    clock: Callable[[], float]
    sent_at: float = -math.inf

    def __call__(self, operations: Sequence[Operation]) -> Steps[list[Any]]:
        self.sent_at = self.clock()
        return self.run(operations)


class LockState:
    """The state of one lock, from waiting to release. `watch_permits` limits how many locks wait on the change feed."""

    def __init__(
        self,
        name: str,
        ttl_s: float | timedelta,
        timeout_s: float | None,
        *,
        keys: Mapping[str, Any],
        owner: str | None,
        retrier: Retrier,
        tracker: Tracker,
        retries: Retries,
        clock: Callable[[], float],
        watch_permits: Semaphore,
    ) -> None:
        ttl_s = to_whole_seconds("ttl_s", ttl_s)
        self._timeout_s = math.inf if timeout_s is None else to_float("timeout_s", timeout_s)
        if not (ttl_s >= 1 and self._timeout_s >= 0):
            raise RequestError("ttl_s must be at least 1, and timeout_s at least 0")

        self.name = to_key(name)
        self.holder = ""
        self.fencing_token = ""
        self.loss_reason = ""
        self.on_wait: Callable[[str], object] | None = None  # gets the first holder for which this lock waits

        self._ttl_s = ttl_s
        self._owner = to_optional_str("owner", owner)
        self._first_puts = [build_put(self.name, *item, ttl_s, key_count=len(keys)) for item in keys.items()]
        self._keys = LockKeys(self.name, self.holder, ttl_s, ())
        self._retrier = retrier
        self._tracker = tracker
        self._retries = retries
        self._clock = clock
        self._watch_permits = watch_permits

        self._idempotency_key = ""
        self._cursor: str | None = None
        self._has_feed = True
        self._has_warned = False
        self._may_own_key = False
        self.has_block_ended = False
        self._renew_at = self._lost_at = -math.inf

    def check(self) -> Check:
        """Return the condition that this holder has the lock."""
        return self._keys.check

    def list_keys(self) -> frozenset[str]:
        """Return the keys that the lock carries, as far as the holder knows."""
        return self._keys.list_carried()

    # --- acquiring ----------------------------------------------------------------------------------------------------

    def acquire(self) -> Steps[None]:
        """Wait for the lock and take it. If this fails or is interrupted, the caller must run `release`."""
        deadline_at = self._clock() + self._timeout_s
        outages = 0
        is_first = True

        while True:
            try:
                # The first try assumes that the lock is free. Later tries wait until its key is gone.
                is_free = is_first or (yield from self._wait_until_free(deadline_at))
                if is_free:
                    is_acquired = yield from self._try_acquire(deadline_at)
                    if is_acquired:
                        return
                outages = 0
            except UnavailableError as error:
                if is_first or self._clock() >= deadline_at:  # a wrong URL must not look like a busy lock
                    raise
                # The failed try may have created the key. Delete that key, and pause before the next try.
                yield from self.release()
                outages += 1
                yield min(backoff_s(self._retries, outages, error.retry_after_s), self._time_left_s(deadline_at))

            is_first = False
            if self._clock() >= deadline_at:
                holder = yield from self._read_holder()
                message = f"the lock {self.name!r} was not acquired within {self._timeout_s:g} s"
                raise LockTimeoutError(f"{message}: {holder!r} holds it" if holder else message, holder=holder)

    def _read_holder(self) -> Steps[str | None]:
        """Return who holds the lock now. Return None if it is free, the node fails, or its key has other data."""
        with suppress(KvcoreError):
            [value] = yield from self._build_operations(_HOLDER_TIMEOUT_S, tries=1).transaction([Get(self.name)])
            return _parse_holder(value)
        return None

    def _try_acquire(self, deadline_at: float) -> Steps[bool]:
        """Try once to create the key of the lock. Return True if this holder now has the lock."""
        # Each try has its own id, so a delayed release of an earlier try cannot delete this lock.
        unique = uuid4().hex
        self.holder = f"{self._owner or f'{socket.gethostname()}_{os.getpid()}'}_{unique}"
        self._idempotency_key = SHORT_LIVED_PREFIX + unique
        self._keys = LockKeys(self.name, self.holder, self._ttl_s, self._first_puts)
        self.fencing_token = ""
        # Set this before the request, so that `release` cleans up even if the request is interrupted.
        self._may_own_key = True

        first_sent_at = self._clock()
        try:
            yield from self._create(deadline_at)
        except KvcoreError as error:
            self._may_own_key = error.outcome == "unknown"
            if isinstance(error, ConditionFailedError):
                return False
            raise

        self._count_ttl_from(first_sent_at)
        if self.renewal_delay_s() > 0:
            return True

        # The request took so long that a renewal is already due. Renew first, so that the block has enough time.
        is_renewed = yield from self._renew_late_lock()
        if is_renewed:
            return True

        yield from self.release()  # the response came too late to be trusted
        return False

    def _renew_late_lock(self) -> Steps[bool]:
        """Renew a lock that took long to acquire. Return True if this holder has the lock, with time left."""
        try:
            sent_at = yield from self._send_renewal(self._ttl_s / 3)
        except ConditionFailedError:
            return False
        except UnavailableError:
            # The time from the creation of the key may not be used up yet.
            return bool(self.remaining_s())

        self._count_ttl_from(sent_at)
        return bool(self.remaining_s())

    def _create(self, deadline_at: float) -> Steps[None]:
        transact = self._transact_until(deadline_at, idempotency_key=self._idempotency_key)
        self.fencing_token = yield from self._keys.create(transact)

    def _wait_until_free(self, deadline_at: float) -> Steps[bool]:
        """Return True when the key is gone, or False at the deadline."""
        polls = 0
        while self._clock() < deadline_at:
            # Take the cursor before reading the key, so that the feed reports every release after the read.
            self._cursor = self._cursor or (yield from self._read_cursor(deadline_at))
            [value] = yield from self._operations_until(deadline_at).transaction([Get(self.name)])
            if not isinstance(value, Value):
                return True
            if value.expires_at is None:
                self._warn_of_lasting_key()
            if self.on_wait and (holder := _parse_holder(value)):
                self.on_wait(holder)
                self.on_wait = None

            # Read the key again when it expires. Without the feed, read it after a pause that grows.
            poll_delay_s = backoff_s(self._retries, polls + 1, retry_after_s=0)
            expires_in_s = _seconds_until(value.expires_at)
            if expires_in_s <= 0:  # our clock is ahead of the node's
                expires_in_s = poll_delay_s
                polls += 1

            wake_at = min(self._clock() + expires_in_s, deadline_at)
            if (yield from self._wait_for_release(wake_at, deadline_at)):
                return True
            if not self._cursor:  # the feed is not available, or has just failed, so poll the key
                polls += 1
                yield min(poll_delay_s, self._time_left_s(wake_at))

        return False

    def _warn_of_lasting_key(self) -> None:
        if not self._has_warned:
            self._has_warned = True
            _logger.warning(
                "The lock %r may wait forever, because its key exists and has no expiry."
                " If that key holds data, give the lock a key of its own.",
                self.name,
            )

    def _read_cursor(self, deadline_at: float) -> Steps[str | None]:
        """Return the end of the change feed, or None if the feed is not available."""
        if not self._has_feed:
            return None

        try:
            return (yield from self._operations_until(deadline_at, tries=1).changes(self.name)).cursor
        except KvcoreError as error:
            self._has_feed = not isinstance(error, UnsupportedError)
            return None

    def _wait_for_release(self, wake_at: float, deadline_at: float) -> Steps[bool]:
        """Return True when the key is deleted, or False at `wake_at`. Each renewal moves that time.

        If the feed does not respond, return False at once, and drop the cursor.
        """
        cursor, self._cursor = self._cursor, None
        # Only a limited number of locks may wait on the feed. Without a cursor, the caller polls the key instead.
        if not (cursor and self._watch_permits.acquire(blocking=False)):
            return False

        is_deleted = False
        try:
            while not is_deleted and (remaining_s := self._time_left_s(wake_at)):
                wait_s = math.ceil(min(remaining_s, _MAX_POLL_S))
                call = build_changes_call(self.name, cursor, values=False, wait_s=wait_s)
                timeout_s = min(remaining_s, wait_s + self._retries.try_timeout_s, MAX_ATTEMPT_S)
                response = yield Attempt(call, timeout_s, timeout_s)
                page = call.parse(response)

                cursor = page.cursor
                # The feed also reports other keys that begin with the name of the lock.
                for change in page.changes:
                    if change.key == self.name:
                        is_deleted = change.deleted
                        # A key without an expiry is read now, for the warning.
                        expires_in_s = _seconds_until(change.expires_at) if change.expires_at else 0
                        wake_at = min(self._clock() + expires_in_s, deadline_at)
        except KvcoreError:
            return False
        finally:
            self._watch_permits.release()

        self._cursor = cursor
        return is_deleted

    # --- holding ------------------------------------------------------------------------------------------------------

    def is_active(self) -> bool:
        """Return False once the lock is lost, or its block has ended."""
        if not self.remaining_s():
            self.lose("it was not renewed in time")
        return not (self.loss_reason or self.has_block_ended)

    def lose(self, reason: str) -> None:
        """Mark the lock as lost, unless its block has ended: the release can make a late renewal fail."""
        if not (self.loss_reason or self.has_block_ended):
            self.loss_reason = reason

    def build_loss_error(self) -> LockLostError:
        """Return the error for a lock that is no longer active."""
        return LockLostError(f"the lock {self.name!r} was lost: {self.loss_reason or 'its block has ended'}")

    def remaining_s(self) -> float:
        """Return the time until the lock counts as lost."""
        return self._time_left_s(self._lost_at)

    def renewal_delay_s(self) -> float:
        """Return the time until the next call of `renew`."""
        return self._time_left_s(self._renew_at)

    def renew(self) -> Steps[None]:
        """Try once to renew the lock."""
        if not self.is_active():
            return

        sent_at = self._clock()
        # The request may be lost just before an outage ends, so leave half of the time for another attempt.
        remaining_s = self.remaining_s()
        timeout_s = min(max(min(self._ttl_s / 5, remaining_s / 2), 1.0), remaining_s)
        try:
            renewed_at = yield from self._send_renewal(timeout_s)
        except UnavailableError:
            # The lock is not lost yet, so try again soon.
            self._renew_at = sent_at + min(self._ttl_s * _RETRY_AFTER, self._retries.max_delay_s)
        except ConditionFailedError:
            self.lose(_KEY_CHANGED)
        except KvcoreError as error:
            self.lose(f"its renewal was refused: {error}")
        else:
            if self.is_active():
                self._count_ttl_from(renewed_at)

    def _send_renewal(self, timeout_s: float) -> Steps[float]:
        """Renew the keys, and return when that was sent. After a lost response, this takes up to three requests."""
        # A renewal is never sent again, so the store need not remember it.
        transact = self._transact_until(self._lost_at, attempt_s=max(timeout_s, 0.001), idempotency_key=False)
        yield from self._keys.renew(transact)
        return transact.sent_at

    def put(self, key: str, value: Any) -> Steps[None]:
        """Write a key that the lock carries, which renews the lock too. Only one call may run at a time."""
        if not self.is_active():
            raise self.build_loss_error()

        transact = self._transact_until(self._lost_at)
        try:
            yield from self._keys.put(transact, key, value)
        except ConditionFailedError:
            self.lose(_KEY_CHANGED)
            raise self.build_loss_error() from None
        if self.is_active():
            self._count_ttl_from(transact.sent_at)

    def _count_ttl_from(self, sent_at: float) -> None:
        """Count the TTL from when the request was sent, because the node cannot have started the TTL any earlier."""
        if sent_at + self._ttl_s * _LOST_AFTER > self._lost_at:  # a slow `put` can end after a later renewal
            self._renew_at = sent_at + self._ttl_s * _RENEW_AFTER
            self._lost_at = sent_at + self._ttl_s * _LOST_AFTER

    # --- releasing ----------------------------------------------------------------------------------------------------

    def stop(self) -> None:
        """Mark the end of the block."""
        self.is_active()  # after a pause of the process, no timer may have noticed the loss yet
        self.has_block_ended = True

    def release(self) -> Steps[None]:
        """Delete the keys if the lock is this holder's. If no node responds, leave them to expire."""
        if not self._may_own_key:
            return
        self._may_own_key = False

        is_creation_confirmed = bool(self.fencing_token)
        if not is_creation_confirmed:
            # The request that creates the key may still be on its way, and could arrive after the delete below. So
            # repeat that request first: once the store knows its idempotency key, the late original has no effect.
            # At worst the repeat takes a free lock, which the delete then releases.
            with suppress(KvcoreError):
                yield from self._create(self._clock())

        try:
            yield from self._keys.delete(self._transact_until(self._lost_at))
        except ConditionFailedError:
            # A failed check after the block shows that the holder has lost the lock without noticing.
            if self.has_block_ended:
                self.loss_reason = self.loss_reason or _KEY_CHANGED
        except KvcoreError as error:
            if self.fencing_token and not self.loss_reason:
                _logger.warning(
                    "The lock %r may stay until it expires, because its release failed: %s", self.name, error
                )

    # ------------------------------------------------------------------------------------------------------------------

    def _time_left_s(self, deadline_at: float) -> float:
        return max(deadline_at - self._clock(), 0.0)

    def _operations_until(self, deadline_at: float, *, tries: int | None = None) -> Operations:
        return self._build_operations(self._call_timeout_s(deadline_at), tries=tries)

    def _call_timeout_s(self, deadline_at: float) -> float:
        return max(self._time_left_s(deadline_at), _MIN_CALL_TIMEOUT_S)

    def _transact_until(
        self, deadline_at: float, *, attempt_s: float | None = None, idempotency_key: str | bool = True
    ) -> _Transactions:
        """Return what runs the transactions of one step. With `attempt_s`, each gets one attempt of at most that."""
        end_at = self._clock() + min(self._call_timeout_s(deadline_at), self._retries.deadline_s)

        def run(operations: Sequence[Operation]) -> Steps[list[Any]]:
            timeout_s = min(self._time_left_s(end_at), attempt_s or math.inf)
            limited = self._build_operations(timeout_s, tries=1 if attempt_s else None)
            return limited.transaction(operations, idempotency_key=idempotency_key)

        return _Transactions(run, self._clock)

    def _build_operations(self, timeout_s: float, *, tries: int | None) -> Operations:
        deadline_s = min(max(timeout_s, 0.001), self._retries.deadline_s)
        retries = replace(self._retries, deadline_s=deadline_s, tries=tries or self._retries.tries)
        # The requests of a holder are urgent, so that a busy client does not make it lose the lock.
        return Operations(self._retrier.with_retries(retries, is_urgent=bool(self.fencing_token)), self._tracker)


def _parse_holder(value: object) -> str | None:
    with suppress(DecodeError):
        if isinstance(value, Value) and value.expires_at and len(value.data) <= _MAX_HOLDER_BYTES:
            return value.json(type=str)
    return None


def _seconds_until(expires_at: datetime | None) -> float:
    return expires_at.timestamp() - time.time() if expires_at else math.inf
