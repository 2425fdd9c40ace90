"""The request and the result of a transaction."""

from collections.abc import Sequence

from kvcore.backends.operations import Check, Get, Patch, TransactionRequest, Write
from kvcore.errors import ConditionFailedError, FailedCondition, KvcoreError, RequestError
from kvcore.model import Entry

TransactionOperation = Get | Check | Write | Patch


class RefusedWrite(Write, frozen=True, kw_only=True):
    """A write that cannot run anymore, although an earlier attempt of its request may have succeeded.

    The request gets its saved result if there is one, and otherwise `error`.
    """

    error: RequestError


class RevertRequest(TransactionRequest, frozen=True, kw_only=True):
    """A revert. A retry is recognised by `description`, because its write differs if the version is gone by then."""

    description: tuple[object, ...]


TransactionResult = list[Entry | None] | KvcoreError
"""The entry after each operation, or the error of the whole request.

If a large value has changed since the first attempt, the entry of a `Get` or `Patch` in the result of a retry has only
a version: see `saved_results`.
"""


def conditions_error(failures: Sequence[FailedCondition], *, is_batch: bool, message: str = "") -> ConditionFailedError:
    """Return the error of a request whose conditions have failed. The default message describes the first key."""
    first = failures[0]
    if not message:
        state = f"the key has version {first.version}" if first.version else "Key not found"
        message = describe_failure(first.index, state, is_batch=is_batch)

    if is_batch:
        return ConditionFailedError(message, operations=tuple(failures))
    return ConditionFailedError(message, version=first.version)


def describe_failure(index: int, reason: str, *, is_batch: bool) -> str:
    """Return the message for an operation whose condition has failed."""
    message = f"the condition does not hold: {reason}"
    return f"operation {index}: {message}" if is_batch else message


def has_bounds(operation: TransactionOperation) -> bool:
    """Return True if an operation is an increment with a minimum or a maximum."""
    return isinstance(operation, Patch) and (operation.minimum is not None or operation.maximum is not None)
