"""The operations of a transaction, beside `kvcore.node.writes.requests.Write`."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec
from msgspec import UNSET, UnsetType

from kvcore.errors import ConditionFailedError, FailedCondition, KvcoreError, RequestError
from kvcore.model import Entry
from kvcore.node.requester import Requester
from kvcore.node.writes.requests import Condition, Write

__all__ = ("Check", "Get", "Operation", "Patch", "TransactionRequest", "TransactionResult", "conditions_error")


class Get(msgspec.Struct, frozen=True, gc=False):
    """A read of a key."""

    key: str


class Check(msgspec.Struct, frozen=True, gc=False):
    """A test of a key: either a `condition`, or the `value` that the key must have.

    If the key has a JSON value, whitespace and the order of members do not matter.
    """

    key: str
    condition: Condition | None = None
    value: bytes | None = None


class Patch(msgspec.Struct, frozen=True, gc=False):
    """An update of a key: add `increment` to a counter, apply the JSON merge patch `merge`, or only set the TTL.

    `ttl_s` is in whole seconds, and None removes the expiry. Beside `increment` or `merge`, it applies only if the
    patch creates the key. `condition`, `idempotency_key` and `requester` are as in `Write`, but the key needs no
    condition. `is_merge_checked` says that `merge` has passed `check_json`, so the service need not parse it again.
    """

    key: str
    increment: int | None = None
    merge: bytes | None = None
    ttl_s: int | UnsetType | None = UNSET
    condition: Condition | None = None
    idempotency_key: bytes = b""
    is_merge_checked: bool = False
    requester: Requester | None = None


Operation = Get | Check | Write | Patch


class TransactionRequest(msgspec.Struct, frozen=True, gc=False):
    """Operations that succeed or fail together.

    An `idempotency_key` belongs to its `caller` and its first request. That request gets its first result again, from
    any node. Another one gets `IdempotencyKeyReusedError`. `kvcore.wire.idempotency` says for how long.
    `requester` is as in `Write`.

    Two fields serve a request whose operations come from an earlier read, which may end differently in a retry.
    `description` then identifies the request in place of its operations. `refusal` is the error of that read: unless
    there is a saved result, it becomes the result, and no operation runs.
    """

    operations: Sequence[Operation]
    idempotency_key: bytes = b""
    caller: str = ""
    requester: Requester | None = None
    description: tuple[object, ...] = ()
    refusal: RequestError | None = None


TransactionResult = list[Entry | None] | KvcoreError
"""The entry after each operation, or the error of the whole request.

In the result of a retry, the entry of a `Get` or `Patch` has only a version if its value is gone: see `saved_results`.
"""


def conditions_error(failures: Sequence[FailedCondition], *, is_batch: bool) -> ConditionFailedError:
    """Return the error of a request whose conditions have failed."""
    first = failures[0]
    state = f"the key has version {first.version}" if first.version else "Key not found"
    message = f"the condition does not hold: {state}"
    if is_batch:
        return ConditionFailedError(f"operation {first.index}: {message}", operations=tuple(failures))
    return ConditionFailedError(message, version=first.version)
