"""The operations on keys, without I/O: what to send, and what the responses mean."""

from __future__ import annotations

from collections import UserString
from collections.abc import Callable, Iterable, Mapping
from datetime import datetime, timedelta
from typing import Any, Final, TypeVar, overload

from msgspec.structs import replace

from kvcore.client._arguments import (
    build_headers,
    build_query,
    encode_body,
    percent_encode,
    to_expiry,
    to_float,
    to_int,
    to_key,
    to_optional_str,
    to_str,
    to_whole_seconds,
)
from kvcore.client._batch_operations import (
    Check,
    Delete,
    Expire,
    Get,
    Increment,
    Merge,
    Operation,
    Patch,
    Put,
    Result,
    Written,
    build_batch_body,
    build_patch,
    encode_json,
    encode_operation,
    needs_single_read,
    parse_results,
    value_gone_error,
)
from kvcore.client._batches import BatchSender
from kvcore.client._responses import (
    ReceivedResponse,
    get_media_type,
    get_version,
    has_problem,
    json_parser,
    parse_expiry,
    parse_json,
    parse_retry_after,
    raise_for_status,
    unexpected_response_error,
)
from kvcore.client._retry import Call, Join, Retrier, RetryWindow, Steps
from kvcore.client._tracker import Tracker
from kvcore.client._watch import build_changes_call
from kvcore.errors import (
    HistoryFullError,
    KvcoreError,
    RequestError,
    UnavailableError,
    ValueGoneError,
    copy_error,
    unwrap,
)
from kvcore.model import JSON, Ack, is_version
from kvcore.wire.caller import Caller
from kvcore.wire.changes import MAX_CHANGES, NOW, ChangePage
from kvcore.wire.health import CacheStats, Health, Ready
from kvcore.wire.history import Deletion, DeletionPage, KeyHistory, SkippedKey, UndoCounts, UndoPage
from kvcore.wire.idempotency import generate_idempotency_key, is_short_lived
from kvcore.wire.keys import DeletedCount, DeletedPage, KeyPage, ListedKey
from kvcore.wire.kv import Data, PatchResponse, Value, WriteResponse

T = TypeVar("T")

MAX_WAIT_S: Final = 10.0
MAX_OPERATIONS: Final = 1000
MAX_BATCH_BYTES: Final = (8 << 20) - 1024
_MAX_JOINED_BODY_BYTES: Final = 16 << 10
"""A larger write gains nothing from a batch."""
_NO_CACHE: Final = {"Cache-Control": "no-cache"}
_LONGEST_SENT_WAIT_S: Final = 1e9


class Operations:
    """The operations of `Client` and `AsyncClient`."""

    def __init__(self, retrier: Retrier, tracker: Tracker) -> None:
        self._retrier = retrier
        self._tracker = tracker
        self._near_cache = tracker.near_cache

    # --- one key ------------------------------------------------------------------------------------------------------

    @overload
    def get(
        self,
        key: str,
        *,
        min_version: str | None = ...,
        wait_s: float = ...,
        from_store: bool = ...,
        if_none_match: Value | None = ...,
    ) -> Steps[Value | None]: ...

    @overload
    def get(
        self,
        key: str,
        *,
        min_version: str | None = ...,
        wait_s: float = ...,
        from_store: bool = ...,
        if_none_match: str,
    ) -> Steps[Value | str | None]: ...

    def get(
        self,
        key: str,
        *,
        min_version: str | None = None,
        wait_s: float = MAX_WAIT_S,
        from_store: bool = False,
        if_none_match: Value | str | None = None,
    ) -> Steps[Value | str | None]:
        """Return the value of a key, or None if the key does not exist.

        `min_version`: return this version or a newer one, and wait up to `wait_s` (at most 10) for it. `from_store`:
        read from the store, not from a cache. `if_none_match`: a value from an earlier read, or its version. If the key
        still has this version, the node does not send the value again, and this returns what you passed.

        Raises:
            VersionNotReachedError: the key did not reach `min_version` in time.
        """
        key = to_key(key)
        # This only prepares the request. It is not sent if the near cache has a value that is new enough.
        steps = self._retrier.run(self._build_get_call(key, min_version, wait_s, if_none_match, from_store))
        steps = self._tracker.track((Get(key),), steps, from_store=from_store)

        if from_store or self._near_cache is None or not key.startswith(self._near_cache.prefixes):
            return steps
        return self._get_near(key, min_version, wait_s, if_none_match, steps)

    def head(
        self, key: str, *, min_version: str | None = None, wait_s: float = MAX_WAIT_S, from_store: bool = False
    ) -> Steps[ListedKey | None]:
        """Return the version, size, media type and expiry of a key, or None if the key does not exist.

        The parameters are those of `get`.
        """
        key = to_key(key)
        steps = self._head(key, min_version, to_float("wait_s", wait_s), from_store)
        return self._tracker.track([Get(key)], steps, from_store=from_store)

    def _head(self, key: str, min_version: str | None, wait_s: float, from_store: bool) -> Steps[ListedKey | None]:
        """Try HEAD once. If that does not return the metadata, read the key with GET, within the same retry limits."""

        def parse(response: ReceivedResponse) -> ListedKey | None:
            if response.status == 429 or response.status >= 500:
                if get_media_type(response) != "application/problem+json":
                    raise unexpected_response_error(response)
                raise UnavailableError(f"responded with {response.status}", retry_after_s=parse_retry_after(response))

            version = get_version(response)
            size = response.headers.get("content-length", "")
            if response.status != 200 or version is None or not size.isdecimal():
                return None

            media_type = response.headers.get("content-type", "application/octet-stream")
            return ListedKey(key, version, int(size), media_type, parse_expiry(response))

        get_call = self._build_get_call(key, min_version, wait_s, if_none_match=None, from_store=from_store)
        headers = {**get_call.headers, "Accept-Encoding": "identity"}  # a compressed response has another size
        head_call = Call(method="HEAD", target=get_call.target, headers=headers, parse=parse, wait_s=get_call.wait_s)

        attempts = self._retrier.begin(head_call)
        metadata = None
        try:
            yield from self._retrier.check_url(attempts)
            response = yield attempts.next_attempt(head_call)
            metadata = head_call.parse(response)
        except UnavailableError as error:
            yield from attempts.pause(error)  # this raises if no retry is allowed
        if metadata is not None:
            return metadata

        # A response to HEAD has no body that could tell a missing key from another problem, so ask again with GET.
        remaining_s = max(wait_s - attempts.elapsed_s(), 0.0)
        get_call = self._build_get_call(key, min_version, remaining_s, if_none_match=None, from_store=from_store)
        value = yield from self._retrier.run(get_call, attempts)
        if value is None:
            return None
        return ListedKey(key, value.version, len(value.data), value.media_type, value.expires_at)

    def put(
        self,
        key: str,
        value: Any,
        *,
        media_type: str | None = None,
        ttl_s: float | timedelta | None = None,
        expires_at: datetime | None = None,
        ack: Ack | None = None,
        if_match: str | None = None,
        if_absent: bool = False,
        idempotency_key: str | bool = True,
    ) -> Steps[Written]:
        """Write a value. Bytes are stored unchanged, with `media_type`. Everything else is stored as JSON.

        This includes dataclasses, Pydantic models and msgspec Structs. `Value.json` reads them back by type. If a field
        would come back changed, such as a time in a named zone, this raises `RequestError`.

        `ttl_s`: the key expires after this number of seconds, rounded up to whole ones. `expires_at`: the key expires
        at this time instead, which needs a time zone. `ack`: return as soon as a durable queue has the write
        ("accepted"), or when the store has it ("stored"). By default the node decides.
        `if_match`: write only if the key has this version, or exists at all ("*"). `if_absent`: write only if the key
        does not exist. `idempotency_key`: makes it safe to repeat a conditional write. True creates one for this call,
        and False sends none. Pass your own to repeat the write in another call, within a day.

        Raises:
            ConditionFailedError: the key has another version, which is in `version`.
            IdempotencyKeyReusedError: another request has used `idempotency_key`. Nothing was changed.
        """
        key = to_key(key)
        ttl_s = to_whole_seconds("ttl_s", ttl_s)
        expires_at = to_expiry(expires_at)
        body, media_type = encode_body(value, media_type)
        if if_absent and if_match is not None:
            raise RequestError("a write can have either if_match or if_absent")

        resolved_idempotency_key = _resolve_idempotency_key(
            idempotency_key, is_needed=if_absent or if_match is not None
        )
        operation = Put(key, body, media_type, ttl_s, if_match, if_absent, resolved_idempotency_key, expires_at)

        expiry_text = expires_at.isoformat() if expires_at else None
        target = f"/raw{build_query(key=key, ttl=ttl_s, expires_at=expiry_text, ack=ack)}"
        return self._put_or_delete("PUT", target, operation, ack)

    def delete(
        self, key: str, *, ack: Ack | None = None, if_match: str | None = None, idempotency_key: str | bool = True
    ) -> Steps[Written]:
        """Delete a key. Deleting a key that does not exist succeeds. The parameters are those of `put`."""
        key = to_key(key)
        operation = Delete(key, if_match, _resolve_idempotency_key(idempotency_key, is_needed=if_match is not None))
        return self._put_or_delete("DELETE", f"/kv{build_query(key=key, ack=ack)}", operation, ack)

    def increment(
        self,
        key: str,
        by: int = 1,
        *,
        minimum: int | None = None,
        maximum: int | None = None,
        ttl_s: float | timedelta | None = None,
        if_match: str | None = None,
        if_absent: bool = False,
        idempotency_key: str | bool = True,
    ) -> Steps[Value]:
        """Add to a counter, and return its new value. A counter is a signed 64-bit integer, and starts at 0.

        `minimum` and `maximum` are conditions on the result, which may equal them. `ttl_s` applies only if this creates
        the key. The other parameters are those of `put`, but `idempotency_key` needs no condition. So an increment
        counts once, even if the client retries it.

        Raises:
            WrongTypeError: the value is not a JSON integer.
            CounterOverflowError: the result does not fit into 64 bits.
            ConditionFailedError: the result would be outside the bounds, or the key has another version.
        """
        operation = Increment(to_key(key), by, ttl_s, if_match, if_absent, minimum=minimum, maximum=maximum)
        return self._patch(operation, idempotency_key)

    def merge(
        self,
        key: str,
        patch: Any,
        *,
        ttl_s: float | timedelta | None = None,
        if_match: str | None = None,
        if_absent: bool = False,
        idempotency_key: str | bool = True,
    ) -> Steps[Value]:
        """Apply a JSON merge patch (RFC 7396), and return the new value. A member that is None is removed.

        A missing key is created. The other parameters are those of `increment`, except for the bounds.

        Raises:
            WrongTypeError: the value is not JSON.
            TooMuchWorkError: the value or the patch is too large for a merge of this depth.
            ConditionFailedError: the key has another version.
            ValueGoneError: the merge has succeeded, but a retry could not get its value.
        """
        return self._patch(Merge(to_key(key), patch, ttl_s, if_match, if_absent), idempotency_key)

    def expire(
        self,
        key: str,
        ttl_s: float | timedelta | None,
        *,
        if_match: str | None = None,
        idempotency_key: str | bool = True,
    ) -> Steps[Value]:
        """Set the expiry of a key to `ttl_s` seconds from now, or remove it with None.

        Return the value and its new version.

        Raises:
            KeyNotFoundError: the key does not exist.
            ConditionFailedError: the key has another version.
            ValueGoneError: the expiry was set, but a retry could not get the value.
        """
        return self._patch(Expire(to_key(key), ttl_s, if_match), idempotency_key)

    # --- many keys ----------------------------------------------------------------------------------------------------

    def get_many(self, keys: Iterable[str], *, from_store: bool = False) -> Steps[dict[str, Value]]:
        """Return the values of any number of keys, in a few requests. A key that does not exist is left out.

        This is not a snapshot. If a read fails, its error is raised. `batch` returns the result of each read instead.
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

        The operations run in order on one snapshot of the store, and see the writes before them.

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
        effective_key = _resolve_idempotency_key(idempotency_key, is_needed=is_write)
        call = _build_write("POST", "/batch", parse, body, effective_key)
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

        steps = self._retrier.run(Call(method="GET", target=f"/keys{query}", parse=json_parser(KeyPage)))
        return steps if self._near_cache is None else self._near_cache.track_page(steps)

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
            call = _build_write(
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
        self, prefix: str = "", *, after: str = NOW, values: bool = False, wait_s: float = 0, limit: int = MAX_CHANGES
    ) -> Steps[ChangePage]:
        """Return one page of the changes of the keys that begin with a prefix.

        `after`: the `cursor` of a page or a change, "now", or "beginning" to get all existing keys first.
        `wait_s`: wait up to this long (at most 60) for a change. This time is added to the limits of `Retries`.

        Raises:
            CursorExpiredError: the feed cannot continue without a gap. Start again from "beginning".
        """
        call = build_changes_call(prefix, after, values=values, wait_s=wait_s, limit=limit)
        steps = self._retrier.run(call, self._retrier.begin(call, extra_s=call.wait_s))
        return steps if self._near_cache is None else self._near_cache.track_page(steps)

    # --- history and undo ---------------------------------------------------------------------------------------------

    def deletions(self, limit: int = 100) -> Steps[list[Deletion]]:
        """Return up to `limit` deletions by prefix that can be undone and that the token may read, newest first."""
        limit = to_int("limit", limit)

        cursor = None
        found: list[Deletion] = []
        while len(found) < limit:
            call = Call(method="GET", target=f"/deletions{build_query(cursor=cursor)}", parse=json_parser(DeletionPage))
            page = yield from self._retrier.run(call)
            found += page.items

            cursor = page.cursor
            if cursor is None:
                break

        return found[:limit]

    def keeps_deletions(self) -> Steps[bool]:
        """Return False if the node keeps no deletions by prefix, because of `history.undo_s` or its store."""
        call = Call(method="GET", target="/deletions?limit=1", parse=json_parser(DeletionPage))
        return (yield from self._retrier.run(call)).enabled

    def deletion(self, deletion_id: str) -> Steps[Deletion]:
        """Return a deletion by prefix.

        Raises:
            NotInHistoryError: the deletion does not exist, has expired, or was erased.
        """
        target = f"/deletions/{_check_deletion_id(deletion_id)}"
        call = Call(method="GET", target=target, parse=json_parser(Data[Deletion]))
        return (yield from self._retrier.run(call)).data

    def undo(
        self, deletion_id: str, *, dry_run: bool = False, progress: Callable[[int], object] | None = None
    ) -> Steps[UndoCounts]:
        """Restore the keys of a deletion by prefix, with their media types and expiry times.

        Keys that were written since, have expired, or are refused by the node are in `skipped_keys`. `dry_run` returns
        the same result, and writes nothing. The client calls `progress` with the number of handled keys after each
        request. If this fails, call it again.

        Raises:
            NotInHistoryError: the deletion does not exist, has expired, or was erased.
        """
        steps = self._undo(_check_deletion_id(deletion_id), bool(dry_run), progress)
        return steps if self._near_cache is None else self._near_cache.track_prefix("", steps, is_undo=True)

    def _undo(self, deletion_id: str, dry_run: bool, progress: Callable[[int], object] | None) -> Steps[UndoCounts]:
        cursor = None
        restored = already_restored = skipped = refused = 0
        skipped_keys: list[SkippedKey] = []

        while True:
            call = Call(
                method="POST",
                target="/undo",
                headers={"Content-Type": JSON},
                body=encode_json(deletion_id, {"id": deletion_id, "cursor": cursor, "dry_run": dry_run}),
                is_write=not dry_run,
                parse=json_parser(UndoPage),
            )
            page = yield from self._retrier.run_part(call, is_first=cursor is None)

            restored += page.data.restored
            already_restored += page.data.already_restored
            skipped += page.data.skipped
            refused += page.data.refused
            skipped_keys += page.data.skipped_keys

            if progress:
                progress(restored + already_restored + skipped)

            cursor = page.cursor
            if cursor is None:
                return UndoCounts(
                    restored=restored,
                    already_restored=already_restored,
                    skipped=skipped,
                    refused=refused,
                    skipped_keys=skipped_keys,
                )

    def history(self, key: str) -> Steps[KeyHistory]:
        """Return the versions of a key with their times and authors, newest first. Deletes are versions too.

        Only keys under the node's setting `history.prefixes` keep earlier versions. `enabled` is True for them.
        """
        key = to_key(key)
        call = Call(method="GET", target=f"/history{build_query(key=key)}", parse=json_parser(KeyHistory))
        return self._tracker.track([Get(key)], self._retrier.run(call))

    def get_version(self, key: str, version: str) -> Steps[Value | None]:
        """Return the value that a key had in a version, or None if that version is a delete.

        Raises:
            NotInHistoryError: the key never had this version, or it is no longer kept.
        """
        target = f"/history/value{build_query(key=to_key(key), version=to_str('version', version))}"
        return self._retrier.run(Call(method="GET", target=target, parse=_parse_value))

    def revert(
        self,
        key: str,
        version: str,
        *,
        if_match: str | None = None,
        if_absent: bool = False,
        idempotency_key: str | bool = True,
    ) -> Steps[Written]:
        """Write a version of a key again, as a new version. A value that had a TTL gets the same TTL, from now.

        Reverting to a delete deletes the key. The other parameters are those of `merge`.

        Raises:
            NotInHistoryError: the key never had this version, or it is no longer kept.
            ConditionFailedError: the key has another version than `if_match`.
        """
        key = to_key(key)
        body = encode_json(key, {"key": key, "version": to_str("version", version)})

        # A revert needs an idempotency key, because its first attempt can push `version` out of the history.
        effective_key = _resolve_idempotency_key(idempotency_key, is_needed=True)
        call = _build_write("POST", "/history/revert", _parse_written, body, effective_key, if_match, if_absent)
        return self._tracker.track([Put(key, None)], self._retrier.run(call))

    # --- the node -----------------------------------------------------------------------------------------------------

    def health(self) -> Steps[Health]:
        """Return the health of the node, even if it is unhealthy."""

        def parse(response: ReceivedResponse) -> Health:
            if get_media_type(response) != JSON:  # an unhealthy node sends its health as JSON, with status 503
                raise_for_status(response)
            return parse_json(response, Health)

        return self._retrier.run(Call(method="GET", target="/health", parse=parse))

    def is_ready(self) -> Steps[bool]:
        """Return False if the node is starting or stopping.

        Raises:
            UnavailableError: the node does not respond, or is not ready because of its store. The message says why.
        """

        def parse(response: ReceivedResponse) -> bool:
            if has_problem(response, "draining"):
                return False
            raise_for_status(response)
            parse_json(response, Ready)  # any web server could return 200
            return True

        return self._retrier.run(Call(method="GET", target="/health/ready", parse=parse))

    def metrics(self) -> Steps[str]:
        """Return the metrics of the node in the Prometheus text format."""

        def parse(response: ReceivedResponse) -> str:
            raise_for_status(response)
            if b"# TYPE kvcore_" not in response.body:
                raise unexpected_response_error(response)
            return response.body.decode(errors="replace")

        return self._retrier.run(Call(method="GET", target="/metrics", parse=parse))

    def whoami(self) -> Steps[Caller]:
        """Return the name, scopes and key prefixes of this client's token. Any valid token may ask."""
        call = Call(method="GET", target="/whoami", parse=json_parser(Data[Caller]))
        return (yield from self._retrier.run(call)).data

    def cache_stats(self) -> Steps[CacheStats]:
        """Return the size and the hit rate of the cache."""
        return self._retrier.run(Call(method="GET", target="/cache/stats", parse=json_parser(CacheStats)))

    # ------------------------------------------------------------------------------------------------------------------

    def _read_near(self, keys: Iterable[str], min_version: str, wait_s: float) -> Steps[dict[str, Value | None]]:
        """Return the values of the keys that the near cache covers, unless they are too old for the caller."""
        near = self._near_cache
        if near is None:
            return {}
        covered = [key for key in keys if key.startswith(near.prefixes)]
        if not covered:
            return {}

        def is_too_old(key: str, value: Value | None) -> bool:
            # The value must be as new as the caller asks for, and as the session has seen. Versions sort as strings.
            return needs_single_read(value, max(min_version, self._tracker.get_newest_version(key)))

        values = yield from near.read(covered, wait_s, is_too_old)
        for key, value in list(values.items()):
            if is_too_old(key, value):
                del values[key]
            elif value is not None:
                self._tracker.record_version(key, value.version)
        return values

    def _get_near(
        self, key: str, min_version: str | None, wait_s: float, if_none_match: Value | str | None, otherwise: Steps[Any]
    ) -> Steps[Any]:
        """Read a key through the near cache. If that value is too old for the caller, run the steps `otherwise`."""
        values = yield from self._read_near([key], to_optional_str("min_version", min_version) or "", wait_s)
        if key not in values:
            return (yield from otherwise)

        value = values[key]
        if value is not None and isinstance(if_none_match, Value) and value.is_stale != if_none_match.is_stale:
            return value

        known_version = if_none_match.version if isinstance(if_none_match, Value) else if_none_match
        is_unchanged = value is not None and value.version == known_version
        return if_none_match if is_unchanged else value

    def _run_many(
        self, operations: Mapping[str, Get | Put | Delete], ack: Ack | None, *, from_store: bool = False
    ) -> Steps[dict[str, Any]]:
        results = yield from self.batch(operations.values(), ack=ack, from_store=from_store)

        errors = [result for result in results if isinstance(result, KvcoreError)]
        if errors:
            raise errors[0].after(may_have_applied=any(map(_may_have_applied, results)))
        return dict(zip(operations, results, strict=True))

    def _build_get_call(
        self, key: str, min_version: str | None, wait_s: float, if_none_match: Value | str | None, from_store: bool
    ) -> Call[Any]:
        """Return the request that reads a key, no older than `min_version` and than what the session has seen."""
        # The key is in the query, because proxies change paths: they merge slashes and resolve dots.
        target = f"/raw?key={percent_encode('key', key)}"

        required_version = self._tracker.get_newest_version(key)
        if min_version is not None:
            required_version = max(to_str("min_version", min_version), required_version)
        if required_version:
            # Only make the number finite, because `round` refuses infinity. The node checks the range.
            wait_s = min(max(to_float("wait_s", wait_s), -1.0), _LONGEST_SENT_WAIT_S)
            target += f"&min_version={percent_encode('min_version', required_version)}&wait={round(wait_s * 1000)}"
        else:
            wait_s = 0.0

        headers = _NO_CACHE if from_store else {}
        # Only a read without If-None-Match can be joined with other calls into a batch.
        if if_none_match is None:
            join = Join(Get(key), "read", None, bool(from_store), required_version)
            return Call(method="GET", target=target, headers=headers, parse=_parse_value, wait_s=wait_s, join=join)

        version = if_none_match.version if isinstance(if_none_match, Value) else to_str("if_none_match", if_none_match)
        return Call(
            method="GET",
            target=target,
            headers=headers | build_headers({"If-None-Match": f'"{version}"'}),
            parse=lambda response: if_none_match if response.status == 304 else _parse_value(response),
            wait_s=wait_s,
        )

    def _put_or_delete(self, method: str, target: str, operation: Put | Delete, ack: Ack | None) -> Steps[Written]:
        body = media_type = None
        if_absent = False
        if isinstance(operation, Put):
            body = operation.value
            media_type = operation.media_type
            if_absent = operation.if_absent

        is_conditional = if_absent or operation.if_match is not None
        # `join` describes the same write as an operation, so that it can share a batch with concurrent calls.
        join = Join(operation, "conditional" if is_conditional else "write", to_optional_str("ack", ack))
        call = _build_write(
            method,
            target,
            _parse_written,
            body,
            operation.idempotency_key,
            operation.if_match,
            if_absent,
            media_type=media_type,
            needs_key=is_conditional,
            join=join,
        )
        return self._tracker.track((operation,), self._retrier.run(call))

    def _patch(self, patch: Patch, idempotency_key: str | bool) -> Steps[Value]:
        """Send an increment, a merge or a new expiry, and return the new value."""
        resolved_idempotency_key = _resolve_idempotency_key(idempotency_key, is_needed=True)
        members = build_patch(patch)
        body = encode_json(patch.key, {"data": {"key": patch.key, **members}})

        # The call may share a batch with others. It is then sent as this operation, and not as `body`.
        patch = replace(patch, idempotency_key=resolved_idempotency_key)
        if isinstance(patch, Merge):  # keep the encoded patch, because the caller may change its object meanwhile
            patch = replace(patch, patch=members["merge"])

        if_absent = not isinstance(patch, Expire) and patch.if_absent
        join = Join(patch, "conditional")
        call = _build_write(
            "PATCH", "/kv", _parse_patched_value, body, resolved_idempotency_key, patch.if_match, if_absent, join=join
        )
        return self._tracker.track((patch,), self._retrier.run(call))


def _build_write(
    method: str,
    target: str,
    parse: Callable[[ReceivedResponse], T],
    body: bytes | None,
    idempotency_key: str | None,
    if_match: str | None = None,
    if_absent: bool = False,
    *,
    media_type: str | None = JSON,
    needs_key: bool = True,
    join: Join | None = None,
) -> Call[T]:
    """Return the request for a write. `needs_key`: repeating the write is safe only with an idempotency key."""
    headers = {} if body is None else {"Content-Type": media_type}
    if if_match is not None:
        headers["If-Match"] = "*" if if_match == "*" else f'"{to_str("if_match", if_match)}"'
    if if_absent:
        headers["If-None-Match"] = "*"
    if idempotency_key is not None:
        headers["Idempotency-Key"] = idempotency_key

    return Call(
        method=method,
        target=target,
        headers=build_headers(headers),
        body=body,
        is_write=True,
        idempotent=not needs_key or idempotency_key is not None,
        window=RetryWindow() if idempotency_key and is_short_lived(idempotency_key) else None,
        parse=parse,
        join=join if len(body or b"") <= _MAX_JOINED_BODY_BYTES else None,
    )


def _parse_value(response: ReceivedResponse) -> Value | None:
    if response.status != 200:
        if has_problem(response, "key-not-found"):
            return None
        raise_for_status(response)

    version = get_version(response)
    if version is None or response.status != 200:
        raise unexpected_response_error(response)

    media_type = response.headers.get("content-type", "application/octet-stream")
    return Value(data=response.body, media_type=media_type, version=version, expires_at=parse_expiry(response))


def _parse_written(response: ReceivedResponse) -> Written:
    raise_for_status(response)
    result = parse_json(response, WriteResponse)
    return Written(
        key=result.data.key,
        version=result.data.version,
        stored=result.detail == "stored",
        created=response.status == 201,
    )


def _parse_patched_value(response: ReceivedResponse) -> Value:
    raise_for_status(response)
    data = parse_json(response, PatchResponse).data
    if data.value_gone:
        raise value_gone_error(data.version)

    value = data.to_value(data.media_type or "", data.version, data.expires_at or None)
    if value is None or not data.media_type:
        raise unexpected_response_error(response)
    return value


def _check_deletion_id(deletion_id: str) -> str:
    deletion_id = to_str("deletion_id", deletion_id)
    if not is_version(deletion_id):  # other text, such as "..", could name another path
        raise RequestError(f"{deletion_id!r} is not the id of a deletion, which has 24 hex digits")
    return deletion_id


def _to_keys(keys: Iterable[str]) -> Iterable[str]:
    if isinstance(keys, str | UserString):
        raise TypeError("keys must be a list of keys, not a single one")
    return map(to_key, keys)


def _may_have_applied(result: Result) -> bool:
    return result.outcome == "unknown" if isinstance(result, KvcoreError) else isinstance(result, Written)


def _resolve_idempotency_key(idempotency_key: str | bool, *, is_needed: bool) -> str | None:
    """Return the caller's own key. For True, return a new key if the request needs one. Otherwise return None."""
    if idempotency_key is not True and not isinstance(idempotency_key, bool | None):
        return to_str("idempotency_key", idempotency_key)
    return generate_idempotency_key() if idempotency_key and is_needed else None
