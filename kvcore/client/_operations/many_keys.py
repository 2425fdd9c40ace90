"""Batches, transactions, listings, snapshots, deletions by prefix and changes."""

import time
from collections import UserString
from collections.abc import Callable, Iterable, Mapping
from datetime import timedelta
from typing import Any, Final

from msgspec import UNSET
from msgspec.structs import replace

from kvcore.client._calls.batch_operations import (
    Check,
    Delete,
    Get,
    Operation,
    Put,
    Result,
    Written,
    build_batch_body,
    encode_operation,
    parse_results,
)
from kvcore.client._calls.pages import parse_key_page
from kvcore.client._calls.responses import ReceivedResponse, json_parser
from kvcore.client._calls.retry import Call, Steps
from kvcore.client._feed.snapshot import ApplyPage, Moment, catch_up
from kvcore.client._feed.watch import build_changes_call
from kvcore.client._operations.batches import BatchSender
from kvcore.client._operations.one_key import MAX_WAIT_S, OneKeyOperations
from kvcore.client._operations.writes import build_write, resolve_idempotency_key
from kvcore.client._values.arguments import build_query, to_int, to_key, to_str
from kvcore.client._values.decoding import decode_or_default
from kvcore.errors import HistoryFullError, KvcoreError, ValueGoneError, copy_error, unwrap
from kvcore.model import Ack
from kvcore.wire.changes import NOW, ChangePage
from kvcore.wire.idempotency import generate_idempotency_key
from kvcore.wire.keys import DeletedCount, DeletedPage, KeyPage
from kvcore.wire.kv import Value

MAX_OPERATIONS: Final = 1000
MAX_BATCH_BYTES: Final = (8 << 20) - 1024


class ManyKeysOperations(OneKeyOperations):
    """The operations on many keys. A batch reads some keys again, one by one."""

    def get_many(self, keys: Iterable[str], *, from_store: bool = False) -> Steps[dict[str, Value]]:
        """Return the values of any number of keys, in a few requests. A key that does not exist is left out.

        The values can be from different moments, unlike those of `snapshot` or `transaction`. If a read fails, its
        error is raised. `batch` returns the result of each read instead.
        """
        names = dict.fromkeys(_to_keys(keys))
        results: dict[str, Value | None] = {}
        if not from_store:
            results = yield from self._read_near(names, min_version="", wait_s=MAX_WAIT_S)

        others = {key: Get(key) for key in names if key not in results}
        results |= yield from self._run_many(others, ack=None, from_store=from_store)
        return {key: value for key in names if (value := results[key]) is not None}

    def put_many(
        self,
        values: Mapping[str, Any],
        *,
        media_type: str | None = None,
        ttl_s: float | timedelta | None = None,
        ack: Ack | None = None,
    ) -> Steps[dict[str, Written]]:
        """Write any number of values, in a few requests. The parameters are those of `put`.

        This is not a transaction. If a write fails, its error is raised, with the `outcome` "unknown" if any write may
        have been applied. It is safe to call this again. `batch` returns the result of each write instead.
        """
        puts = (Put(to_key(key), value, media_type, ttl_s) for key, value in values.items())
        return self._run_many({put.key: put for put in puts}, ack)

    def delete_many(self, keys: Iterable[str], *, ack: Ack | None = None) -> Steps[dict[str, Written]]:
        """Delete any number of keys, in a few requests. It fails as `put_many` does."""
        return self._run_many({key: Delete(key) for key in _to_keys(keys)}, ack)

    def batch(
        self,
        operations: Iterable[Operation],
        *,
        ack: Ack | None = None,
        from_store: bool = False,
        max_operations: int = MAX_OPERATIONS,
        max_bytes: int = MAX_BATCH_BYTES,
    ) -> Steps[list[Result]]:
        """Run many operations in a few requests, and return the result of each, in the same order.

        This is not a transaction: an operation that fails has its error as its result, and the others continue.
        Operations are retried under the same rules as single ones. Operations on the same key are done in their order.

        `max_operations` and `max_bytes` limit one request. The defaults match those of a node. If a node has lower
        limits, the client sends smaller requests.

        Raises:
            RequestError: an operation is invalid. Nothing was sent.
            KvcoreError: the first request failed. If a later request fails, its error is the result of its operations,
                and the remaining operations are not sent.
        """

        def read(key: str) -> Steps[Value | None]:
            return self.get(key, from_store=from_store)

        sender = BatchSender(self._retrier, self._tracker, read, ack, from_store)
        return sender.run(operations, to_int("max_operations", max_operations), to_int("max_bytes", max_bytes))

    def transaction(
        self, operations: Iterable[Operation], *, idempotency_key: str | bool = True
    ) -> Steps[list[Written | Value | None]]:
        """Run up to 1,000 operations in one request, all or none. Return the result of each, in the same order.

        The operations run in order on one snapshot of the store, and see the writes before them. If you pass up to six
        operations as a tuple, type checkers know the type of each result.

        `idempotency_key` covers the whole transaction, so the operations must not have their own. True creates one if
        the transaction writes, and False sends none. Pass your own to repeat the transaction in another call.

        Raises:
            ConditionFailedError: nothing was changed. `operations` lists the conditions that failed.
            RequestError: an operation failed, or the transaction is too large. Nothing was changed.
            IdempotencyKeyReusedError: another request has used `idempotency_key`. Nothing was changed.
            ValueGoneError: the transaction has committed, but a retry could not get all values. See its `results`.
        """
        operation_list = list(operations)
        if not operation_list:
            return []
        is_write = any(not isinstance(operation, Get | Check) for operation in operation_list)

        def parse(response: ReceivedResponse) -> list[Written | Value | None]:
            results = parse_results(operation_list, response)
            # The transaction has committed, so the error carries the results of all its operations.
            for result in results:
                if isinstance(result, ValueGoneError):
                    raise copy_error(result, results=results)
            return [unwrap(result) for result in results]

        body = build_batch_body(map(encode_operation, operation_list), is_atomic=True)
        effective_key = resolve_idempotency_key(idempotency_key, is_needed=is_write)
        call = build_write("POST", "/batch", parse, body, effective_key)
        if not is_write:
            call = replace(call, is_write=False, idempotent=True)
        return (yield from self._tracker.track(operation_list, self._retrier.run(call)))

    def page(
        self,
        prefix: str = "",
        *,
        start: str | None = None,
        end: str | None = None,
        reverse: bool = False,
        delimiter: str | None = None,
        values: bool = False,
        limit: int = 1000,
        cursor: str | None = None,
    ) -> Steps[KeyPage]:
        """Return a page of the keys that begin with a prefix, in the order of their bytes.

        `start`, `end`: only keys with `start <= key < end`, also with `reverse`, which lists in descending order.
        `delimiter`: keys that have it after the prefix are left out, and their folders are in the `prefixes` of the
        page.

        The keys are in the `items` of the page. Pass its `cursor` to get the next page. The cursor is None on the last
        page, works on every node, and does not expire. A page can be empty and not be the last.
        """
        query = build_query(
            prefix=to_str("prefix", prefix),
            start=start,
            end=end,
            reverse="true" if reverse else None,
            delimiter=delimiter,
            limit=to_int("limit", limit),
            cursor=cursor,
            values="true" if values else None,
        )

        steps = self._retrier.run(Call(method="GET", target=f"/keys{query}", parse=parse_key_page))
        return steps if self._near_cache is None else self._near_cache.track_page(steps)

    def snapshot(self, prefix: str, type_: Any) -> Steps[dict[str, Any]]:
        """See `Client.snapshot`."""
        started_at = time.monotonic()
        start = yield from self.changes(prefix)

        values: dict[str, Value | None] = {}
        cursor = None
        while True:
            page = yield from self.page(prefix, values=True, cursor=cursor)
            values |= {item.key: item.value for item in page.items}
            cursor = page.cursor
            if cursor is None:
                break

        def apply(page: ChangePage) -> bool:
            values.update((change.key, change.value) for change in page.changes)
            if self._near_cache is not None:
                self._near_cache.record_changes(page.changes)
            return True

        moment = yield from self._catch_up(prefix, start.cursor, apply, time.monotonic() - started_at)
        return {
            key: value if type_ is UNSET else decode_or_default(key, value, type_, None)
            for key in sorted(values)
            if (value := values[key]) is not None and not moment.has_expired(value.expires_at)
        }

    def _catch_up(self, prefix: str, cursor: str, apply: ApplyPage, behind_s: float) -> Steps[Moment]:
        """See `catch_up`. `kvctl export` calls this too, because it keeps its copy in files."""
        return catch_up(self._retrier, prefix, cursor, apply, behind_s)

    def delete_prefix(
        self,
        prefix: str,
        *,
        undo: bool = True,
        ack: Ack | None = None,
        progress: Callable[[DeletedCount], object] | None = None,
    ) -> Steps[DeletedCount]:
        """Delete all keys that begin with a prefix. Return their number, and the `deletion_id` that `undo` takes.

        An empty prefix deletes all keys. With `undo=False` the node keeps nothing, and there is no id. `ack` applies
        only then. The client calls `progress` with the result so far after each request.

        If this fails, call it again for the remaining keys. The second call has its own id, and `deletions` lists both.

        Raises:
            HistoryFullError: the node has no room to keep the values. Pass `undo=False`.
        """
        prefix = to_str("prefix", prefix)
        if self._near_cache is None or not self._near_cache.overlaps(prefix):
            return self._delete_prefix(prefix, undo, ack, progress)

        # Wait for the store. The response names no versions, so the near cache could not tell whether a value that it
        # reads from the store is older than the deletion.
        return self._near_cache.track_prefix(prefix, self._delete_prefix(prefix, undo, "stored", progress))

    def _delete_prefix(
        self, prefix: str, undo: bool, ack: Ack | None, progress: Callable[[DeletedCount], object] | None
    ) -> Steps[DeletedCount]:
        deleted = 0
        cursor = None
        while True:
            query = build_query(prefix=prefix, limit=1000, cursor=cursor, ack=ack, undo=None if undo else "false")
            # Without an idempotency key, a retry of the first request would start a second deletion, with another id.
            idempotency_key = generate_idempotency_key() if undo and cursor is None else None
            call = build_write(
                "DELETE", f"/keys{query}", json_parser(DeletedPage), None, idempotency_key, needs_key=False
            )

            try:
                page = yield from self._retrier.run_part(call, is_first=cursor is None)
            except HistoryFullError as error:
                raise error.with_advice("pass undo=False") from None

            deleted += page.data.deleted
            result = DeletedCount(deleted, page.data.deletion_id)
            if progress:
                progress(result)

            cursor = page.cursor
            if cursor is None:
                return result

    def changes(
        self, prefix: str = "", *, after: str = NOW, values: bool = False, wait_s: float = 0, limit: int | None = None
    ) -> Steps[ChangePage]:
        """Return one page of the changes of the keys that begin with a prefix.

        `after`: the `cursor` of a page or a change, "now", or "beginning" to get all existing keys first.
        `wait_s`: wait up to this long (at most 60) for a change. This time is added to the limits of `Retries`.
        `limit`: the most changes on the page. The default is the maximum, 10,000.

        Raises:
            CursorExpiredError: the feed cannot continue without a gap. Start again from "beginning".
        """
        call = build_changes_call(prefix, after, values=values, wait_s=wait_s, limit=limit)
        steps = self._retrier.run(call, self._retrier.begin(call, extra_s=call.wait_s))
        return steps if self._near_cache is None else self._near_cache.track_page(steps)

    def _run_many(
        self, operations: Mapping[str, Get | Put | Delete], ack: Ack | None, *, from_store: bool = False
    ) -> Steps[dict[str, Any]]:
        results = yield from self.batch(operations.values(), ack=ack, from_store=from_store)

        errors = [result for result in results if isinstance(result, KvcoreError)]
        if errors:
            raise errors[0].after(may_have_applied=any(map(_may_have_applied, results)))
        return dict(zip(operations, results, strict=True))


def _to_keys(keys: Iterable[str]) -> Iterable[str]:
    if isinstance(keys, str | UserString):
        raise TypeError("keys must be a list of keys, not a single one")
    return map(to_key, keys)


def _may_have_applied(result: Result) -> bool:
    return result.outcome == "unknown" if isinstance(result, KvcoreError) else isinstance(result, Written)
