"""A request that waits for its group, and the budget for the values in its response."""

import math
from collections.abc import Sequence
from typing import Final

import msgspec

from kvcore.backends.operations import Get, Patch, TransactionRequest, Write
from kvcore.errors import RequestError
from kvcore.model import Entry
from kvcore.node.items import PatchItem, TransactionItem, WriteItem
from kvcore.node.memory import MemoryClaim, NoMemoryError, response_bytes
from kvcore.node.requester import get_requester
from kvcore.node.transactions.operations import RefusedWrite, TransactionResult
from kvcore.node.transactions.saved_results import key_digest, request_fingerprint
from kvcore.node.tuning import is_heavy_request

UNCOUNTED_BYTES: Final = 1024
"""Values of up to this size in a result are not counted, because the memory counted for each request covers them."""

TransactedItem = WriteItem | PatchItem | TransactionItem


class ResponseBudget(msgspec.Struct):
    """How many bytes of values the requests that share one response may still return.

    Attributes:
        claim: Where the values count in the memory of the node.
    """

    remaining_bytes: float
    claim: MemoryClaim | None

    def charge(self, item: TransactedItem, result: TransactionResult) -> None:
        """Subtract the values of a result."""
        if isinstance(result, list):
            size_bytes = sum(map(value_size, result))
            self.remaining_bytes -= size_bytes
            if size_bytes > UNCOUNTED_BYTES and self.claim is not None:
                self.claim.add(response_bytes(size_bytes))
                item.claimed_bytes += response_bytes(size_bytes)
        elif isinstance(result, NoMemoryError) and self.claim is not None:
            self.claim.budget.count_limit_hit()


class PendingTransaction:
    """A valid request that waits for its group.

    Attributes:
        item: Gets the result.
        digest: Identifies the saved result of the request. It is empty if the request has no idempotency key.
        fingerprint: Tells a retry from another request with the same idempotency key.
        deadline_at: The time of the event loop after which the request must not start.
        is_batch: The client has sent a list of operations, so error messages name the index of the operation.
        is_heavy: The request is committed apart from single small writes, with longer deadlines: see `HEAVY_BYTES`.
        in_doubt: An earlier attempt of this node may have been committed.
        may_have_run: An evaluation has reached the request: see `withdraw`.
        is_read_only: The request commits nothing, not even its result.
        write_keys: The keys that the request may write.
        read_keys: The keys on whose state the request depends. A write of any other key is *blind*.
        value_keys: The keys whose values the request needs. For the other keys, the snapshot has only versions.
        refusal: An error to return instead of running the request. A saved result takes precedence.
        history_keys: The keys in `write_keys` whose versions are kept.
        reads_replaced: The snapshot includes the values of `history_keys`, so that the history can keep a replaced
            value that it does not have yet.
    """

    def __init__(
        self,
        item: TransactedItem,
        request: TransactionRequest,
        deadline_at: float,
        traceparent: str,
        budget: ResponseBudget,
        *,
        is_batch: bool,
    ) -> None:
        self.item = item
        self.request = request
        self.operations = request.operations
        self.digest = key_digest(request)
        self.fingerprint = request_fingerprint(request, is_batch=is_batch) if self.digest else b""
        self.requester = request.requester or get_requester()
        self.budget = budget
        self.deadline_at = deadline_at
        self.traceparent = traceparent
        self.is_batch = is_batch

        self.refusal: RequestError | None = None
        self.reads_replaced = True
        self.in_doubt = self.may_have_run = False

        self.write_keys: set[str] = set()
        self.read_keys: set[str] = set()
        self.value_keys: set[str] = set()
        self.history_keys: Sequence[str] = ()
        self.size_bytes = request.computed_bytes
        for operation in self.operations:
            key = operation.key
            content = None
            if isinstance(operation, Write):
                content = operation.value
                self.traceparent = operation.traceparent or traceparent
                self.write_keys.add(key)
                if type(operation) is RefusedWrite:
                    self.refusal = operation.error
            elif isinstance(operation, Patch):
                content = operation.merge
                self.write_keys.add(key)
                self.value_keys.add(key)
            elif isinstance(operation, Get):
                if operation.needs_value:
                    self.value_keys.add(key)
                if request.compute is not None:
                    self.write_keys.add(key)
            elif operation.value is not None:  # a check that compares the value
                content = operation.value
                self.value_keys.add(key)

            is_blind_write = isinstance(operation, Write) and operation.condition is None
            if not is_blind_write:
                self.read_keys.add(key)
            self.size_bytes += len(key) + len(content or b"")

        self.is_heavy = is_heavy_request(len(self.write_keys), self.size_bytes)
        self.is_read_only = not (self.write_keys or self.digest)

    def withdraw(self) -> bool:
        """Keep the request from running later. Return True if it has certainly not run.

        `Committer` does the same for a whole commit, but a request can also time out before its commit has ended or
        even begun. An evaluation in another thread first sets `may_have_run` and then reads the deadline, and this
        method does the opposite.
        """
        self.deadline_at = -math.inf
        return not self.may_have_run


def value_size(entry: Entry | None) -> int:
    """Return the bytes of an entry's value, or 0 if there is no entry or no value."""
    return 0 if entry is None else len(entry.value or b"")
