"""The operations of a transaction, beside `kvcore.node.writes.requests.Write`."""

from __future__ import annotations

from collections.abc import Sequence

import msgspec
from msgspec import UNSET, UnsetType

from kvcore.errors import KvcoreError
from kvcore.model import Entry
from kvcore.node.writes.requests import Condition, Write

__all__ = ("Check", "Get", "Operation", "Patch", "TransactionRequest", "TransactionResult")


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
    patch creates the key. `condition` and `idempotency_key` are as in `Write`, but the key needs no condition.
    `is_merge_checked` says that `merge` has passed `check_json`, so that the service need not parse it again.
    """

    key: str
    increment: int | None = None
    merge: bytes | None = None
    ttl_s: int | UnsetType | None = UNSET
    condition: Condition | None = None
    idempotency_key: bytes = b""
    is_merge_checked: bool = False


Operation = Get | Check | Write | Patch


class TransactionRequest(msgspec.Struct, frozen=True, gc=False):
    """Operations that succeed or fail together.

    An `idempotency_key` belongs to its `caller` and its first request. That request gets its first result again, from
    any node. Another one gets `IdempotencyKeyReusedError`.
    """

    operations: Sequence[Operation]
    idempotency_key: bytes = b""
    caller: str = ""


TransactionResult = list[Entry | None] | KvcoreError
"""The entry after each operation, or the error of the whole request."""
