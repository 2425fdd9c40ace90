"""All errors that kvcore raises on purpose, grouped by what the caller can do.

::

    KvcoreError
    ├── SettingsError               correct the configuration (at the start)
    ├── PluginError                 install, remove or repair a plugin (at the start)
    ├── RequestError                correct the request: sending it again does not help
    │   ├── InvalidKeyError
    │   ├── KeyTooLongError
    │   ├── ValueTooLargeError
    │   ├── ResponseTooLargeError   read fewer keys at once
    │   ├── TooMuchWorkError        merge or compare less JSON at once
    │   ├── KeyNotFoundError        the expiry of a missing key cannot be changed
    │   ├── WrongTypeError          the value is not a counter, or not JSON
    │   ├── CounterOverflowError    the result does not fit into 64 bits
    │   ├── IdempotencyKeyReusedError  another request has used this idempotency key
    │   ├── RefusedByPluginError    a plugin refuses this write
    │   ├── NotInHistoryError       the version or the deletion is not kept
    │   ├── HistoryFullError        a deletion cannot keep its values: delete without undo
    │   ├── RejectedByStoreError    the store refuses this write
    │   └── UnsupportedError        the backend does not have the capability
    ├── AccessError                 use another token
    │   ├── UnauthenticatedError    there is no valid token
    │   └── ForbiddenError          the token does not allow this
    ├── ConditionFailedError        the key has another version: read it again
    ├── ValueGoneError              the request has succeeded, but its value is lost: do not repeat it
    ├── UnreadableValueError        the node cannot decode a stored value: correct its settings
    ├── CursorExpiredError          the change feed cannot continue: start from the beginning
    ├── LockTimeoutError            another holder has the lock: try again later
    ├── LockLostError               the lock did not protect all of the work
    └── UnavailableError            wait and send the request again
        ├── OverloadedError         too many requests are waiting
        ├── RateLimitedError        this client sends too many requests
        ├── CircuitOpenError        the backend failed a moment ago
        ├── NotReadyError           a migration must wait for its server
        ├── ReadOnlyError           the backend can read, but not write
        │   └── DiskFullError       the store can read and delete
        ├── DamagedStoreError       a part of the store is damaged: repair it
        ├── BackendError            a bug in a backend
        ├── VersionNotReachedError  `min_version` did not arrive in time
        └── ClockSkewError          the clock of the node is wrong

A backend raises `UnavailableError` and, while it opens, `SettingsError`. It never raises an exception of its driver.

Several requests can share one error, so never change an error. `with_outcome` and `with_message` return a copy.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import ClassVar, Literal, Self

import msgspec

__all__ = (
    "AccessError",
    "BackendError",
    "CircuitOpenError",
    "ClockSkewError",
    "ConditionFailedError",
    "CounterOverflowError",
    "CursorExpiredError",
    "DamagedStoreError",
    "DiskFullError",
    "FailedCondition",
    "ForbiddenError",
    "HistoryFullError",
    "IdempotencyKeyReusedError",
    "InvalidKeyError",
    "KeyNotFoundError",
    "KeyTooLongError",
    "KvcoreError",
    "LockLostError",
    "LockTimeoutError",
    "NotInHistoryError",
    "NotReadyError",
    "OverloadedError",
    "PluginError",
    "RateLimitedError",
    "ReadOnlyError",
    "RefusedByPluginError",
    "RejectedByStoreError",
    "RequestError",
    "ResponseTooLargeError",
    "SettingsError",
    "TooMuchWorkError",
    "UnauthenticatedError",
    "UnavailableError",
    "UnreadableValueError",
    "UnsupportedError",
    "ValueGoneError",
    "ValueTooLargeError",
    "VersionNotReachedError",
    "WrongTypeError",
    "copy_error",
    "outcome_not_applied",
    "outcome_unknown_if",
    "unwrap",
)

FailureOutcome = Literal["not-applied", "unknown"]
"""What a failed call has done: certainly nothing ("not-applied"), or possibly its work ("unknown")."""


class KvcoreError(Exception):
    """The base class of all errors that kvcore raises on purpose."""

    _outcome: FailureOutcome | None = None

    @property
    def outcome(self) -> FailureOutcome | None:
        """Whether the request may have changed something, if the class of the error does not say so.

        An `UnavailableError` always has an outcome. Another error has the outcome "unknown" if it has stopped an
        operation halfway, such as a deletion by prefix. Otherwise it has None.
        """
        return self._outcome

    def with_outcome(self, outcome: FailureOutcome) -> Self:
        """Return a copy of this error with another outcome."""
        return copy_error(self, _outcome=outcome)

    def after(self, *, may_have_applied: bool) -> Self:
        """Return the error of a whole request, given whether another attempt or part of it may have been applied.

        "not-applied" is final, so it must hold for every attempt and every part. Otherwise the outcome is "unknown".
        """
        return self.with_outcome("unknown") if may_have_applied and self.outcome != "unknown" else self

    def with_message(self, message: str) -> Self:
        """Return a copy of this error with another message."""
        return copy_error(self, args=(message,))


class SettingsError(KvcoreError):
    """A setting is unknown, has a wrong value, or conflicts with another."""


class PluginError(KvcoreError):
    """A plugin is broken, or the settings name a plugin that is not installed."""


class RequestError(KvcoreError):
    """The request is wrong. The message says what to change."""


class InvalidKeyError(RequestError):
    """A key is empty, has a NUL, is not valid Unicode, or is reserved."""


class KeyTooLongError(RequestError):
    """A key has more than `limit_bytes` in UTF-8."""

    def __init__(self, message: str, *, limit_bytes: int = 0) -> None:
        super().__init__(message)
        self.limit_bytes = limit_bytes


class ValueTooLargeError(RequestError):
    """A value has more than `limit_bytes`."""

    def __init__(self, message: str, *, limit_bytes: int = 0) -> None:
        super().__init__(message)
        self.limit_bytes = limit_bytes


class ResponseTooLargeError(RequestError):
    """The values of one request are too large together. This one was left out."""


class TooMuchWorkError(RequestError):
    """The merges and comparisons of one request need too much work on JSON. Nothing was changed."""


class KeyNotFoundError(RequestError):
    """The operation needs a key that does not exist. Nothing was changed."""


class WrongTypeError(RequestError):
    """An increment needs an integer, and a merge needs an object as the value and as the patch. Nothing changed."""


class CounterOverflowError(RequestError):
    """The result of an increment does not fit into a signed 64-bit integer. Nothing was changed."""


class IdempotencyKeyReusedError(RequestError):
    """The same token has used this idempotency key for another request. Nothing was changed."""


class RefusedByPluginError(RequestError):
    """A plugin refuses the write. The message names the plugin and its reason."""


class NotInHistoryError(RequestError):
    """The history does not have this version or deletion. It never existed, is too old, or was erased."""


class HistoryFullError(RequestError):
    """There is no space to keep the values of a deletion by prefix. `outcome` is "unknown" if it had begun.

    `reason` is the cause alone. The message adds how to delete without an undo, which differs for each interface.
    """

    def __init__(self, message: str, *, reason: str = "") -> None:
        super().__init__(message)
        self.reason = reason or message

    def with_advice(self, advice: str) -> Self:
        """Return a copy that says how to delete without an undo, such as "add --no-undo"."""
        return self.with_message(f"{self.reason}. To delete the keys for good, {advice}")


class RejectedByStoreError(RequestError):
    """The store refuses the write, and always will."""


class UnsupportedError(RequestError):
    """The backend does not have the required capability."""


class AccessError(KvcoreError):
    """The caller may not do this. The message never has keys, values or tokens."""


class UnauthenticatedError(AccessError):
    """There is no token, or it is not valid."""


class ForbiddenError(AccessError):
    """The token does not have the scope, or not for this key. Or a node without tokens refuses a web page."""


class FailedCondition(msgspec.Struct, frozen=True):
    """An operation of a transaction whose condition failed.

    `index` counts from 0. `version` is the stored version of the key, if the key exists.
    """

    index: int
    key: str
    version: str | None


class ConditionFailedError(KvcoreError):
    """A condition of a write or a transaction does not hold. Nothing was changed.

    For one key, `version` is the current version, or None if the key does not exist. For a transaction, `operations`
    has all operations that failed. In a client, the message names the key.
    """

    def __init__(
        self, message: str, *, version: str | None = None, operations: tuple[FailedCondition, ...] = ()
    ) -> None:
        super().__init__(message)
        self.version = version
        self.operations = operations


class ValueGoneError(KvcoreError):
    """A patch or a transaction has succeeded, but its first response was lost, and its value is no longer kept.

    The value was erased, or was large and has changed since. Do not repeat the request. Read the key if you need its
    current value. `version` is the version that the lost value had. For a transaction, `results` has the result of each
    operation, with such an error in place of each lost value.
    """

    def __init__(self, message: str, *, version: str = "", results: Sequence[object] = ()) -> None:
        super().__init__(message)
        self.version = version
        self.results = results


class UnreadableValueError(KvcoreError):
    """The node cannot read stored data that the request needs, because of damage or a wrong encryption key."""


class CursorExpiredError(KvcoreError):
    """The change feed cannot continue from this cursor without a gap. Start again from the beginning."""


class LockTimeoutError(KvcoreError):
    """A client did not get a lock in time. `holder` is the value of the lock's key, if the client could read one."""

    def __init__(self, message: str, *, holder: str | None = None) -> None:
        super().__init__(message)
        self.holder = holder


class LockLostError(KvcoreError):
    """A client lost a lock before it released it. Another holder may have had it since."""


class UnavailableError(KvcoreError):
    """A backend did not reply or cannot serve now. Send the request again after `retry_after_s` seconds.

    `outcome` is "not-applied" if nothing was changed. With "unknown", the write may have happened, or may still happen.
    An unconditional write can be sent again in both cases. Send a conditional write again with the same idempotency
    key, or read the key first.

    With `is_failover`, the node only waits until the other servers have taken over from a lost one. That usually takes
    some seconds, so keep trying.

    In a client, `status` is the HTTP status with which kvcore or a proxy has reported the error, or None if neither
    has responded.
    """

    default_outcome: ClassVar[FailureOutcome] = "unknown"
    status: int | None = None

    def __init__(
        self,
        message: str,
        *,
        outcome: FailureOutcome | None = None,
        retry_after_s: float = 1.0,
        is_failover: bool = False,
    ) -> None:
        super().__init__(message)
        self.is_failover = is_failover
        self._outcome: FailureOutcome = outcome or self.default_outcome
        self.retry_after_s = retry_after_s

    @property
    def outcome(self) -> FailureOutcome:
        """Whether the request may have changed something: "not-applied" or "unknown"."""
        return self._outcome


class OverloadedError(UnavailableError):
    """Too many requests are waiting. Nothing was done."""

    default_outcome = "not-applied"


class RateLimitedError(UnavailableError):
    """This client sends too many requests. Nothing was done."""

    default_outcome = "not-applied"


class CircuitOpenError(UnavailableError):
    """The backend failed a moment ago, and was not called."""

    default_outcome = "not-applied"


class NotReadyError(UnavailableError):
    """A migration has met a problem that may pass by itself, such as a server that is still starting."""


class ReadOnlyError(UnavailableError):
    """A backend cannot write now, for example because its file was removed. It can still read."""


class DiskFullError(ReadOnlyError):
    """A store has no space for new values. It can still read, and apply a call that has only deletes."""

    default_outcome = "not-applied"


class DamagedStoreError(UnavailableError):
    """A call has met a damaged part of a store, such as a page or an index. The message names the remedy.

    Calls for other keys may work, so this error opens no circuit breaker, and the node repeats the other writes of the
    same commit. Waiting does not help, so a client gets `UnreadableValueError`, which it does not retry.
    """

    default_outcome = "not-applied"


class BackendError(UnavailableError):
    """A backend raised an exception that its contract does not allow."""


class VersionNotReachedError(UnavailableError):
    """The key did not reach `min_version` in time."""

    default_outcome = "not-applied"


class ClockSkewError(UnavailableError):
    """The clock of this node is too far behind a version that it has seen. Nothing was done."""

    default_outcome = "not-applied"


@contextmanager
def outcome_not_applied() -> Iterator[None]:
    """Give an `UnavailableError` in the block the outcome "not-applied".

    Use this for steps that change nothing that the request has asked for: reads, or storing the writes of others.
    """
    try:
        yield
    except UnavailableError as error:
        raise error.with_outcome("not-applied") from error.__cause__


@contextmanager
def outcome_unknown_if(may_have_applied: bool) -> Iterator[None]:
    """Give any error in the block the outcome "unknown", if earlier steps of the operation may have been applied."""
    try:
        yield
    except KvcoreError as error:
        raise error.after(may_have_applied=may_have_applied) from error.__cause__


def copy_error[E: Exception](error: E, **attributes: object) -> E:
    """Return a copy of an error with other attributes. It keeps the class, the cause and the traceback."""
    copy = type(error).__new__(type(error))  # a subclass can have any constructor
    for name, value in {"args": error.args, "__cause__": error.__cause__, **vars(error), **attributes}.items():
        setattr(copy, name, value)
    return copy.with_traceback(error.__traceback__)


def without_frames[E: Exception](error: E) -> E:
    """Drop the traceback and the context of a caught error that becomes a result, and return the error.

    Their frames refer to the other results. That cycle would keep all values in memory until a garbage collection.
    """
    error.__context__ = None
    return error.with_traceback(None)


def unwrap[T](result: T | KvcoreError) -> T:
    """Return a result, or raise it if it is an error."""
    if isinstance(result, KvcoreError):
        raise result
    return result
