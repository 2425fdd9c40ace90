"""The operations on keys, without I/O: what to send, and what the answers mean."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, Final, TypeVar, overload
from uuid import uuid4

import httpx

from kvcore.client._answers import (
    Memory,
    expiry_of,
    foreign,
    has_problem,
    media_type_of,
    parsed,
    reading,
    refuse,
    retry_after_s,
    version_of,
)
from kvcore.client._arguments import body_of, check_type, headers_of, path_of, query_of
from kvcore.client._batches import Batches, Operation, Result, Written
from kvcore.client._retrying import Attempt, Call, Retrying, Steps
from kvcore.client._watching import changes_call
from kvcore.errors import ConditionFailedError, RequestError, UnavailableError
from kvcore.model import JSON, Ack
from kvcore.wire.changes import MAX_CHANGES, NOW, ChangePage
from kvcore.wire.health import CacheStats, Health, Ready
from kvcore.wire.keys import DeletedPage, KeyPage, ListedKey
from kvcore.wire.kv import Value, WrittenAnswer

__all__ = ("Operations",)

T = TypeVar("T")

MAX_WAIT_S: Final = 10.0
MAX_OPERATIONS: Final = 1000
MAX_BATCH_BYTES: Final = (8 << 20) - 1024


class Operations:
    """The operations of `Client` and `AsyncClient`."""

    def __init__(self, retrying: Retrying, memory: Memory) -> None:
        self._retrying = retrying
        self._memory = memory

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

        `min_version`: return this version or a newer one, and wait up to `wait_s` (at most 10) for it.
        `from_store`: read from the store, not from the cache.
        `if_none_match`: a value that you have, or its version. If the key still has this version, the node does not send the
        value again, and this returns what you passed.

        Raises:
            VersionNotReachedError: the key did not reach `min_version` in time.
        """
        return self._retrying.result(self._get(key, min_version, wait_s, if_none_match, from_store=from_store))

    def head(
        self, key: str, *, min_version: str | None = None, wait_s: float = MAX_WAIT_S, from_store: bool = False
    ) -> Steps[ListedKey | None]:
        """Return the version, size, media type and expiry of a key, or None if the key does not exist.

        The parameters are those of `get`.
        """

        def read(answer: httpx.Response) -> ListedKey | None:
            if answer.status_code == httpx.codes.TOO_MANY_REQUESTS or answer.is_server_error:
                raise UnavailableError(f"answered {answer.status_code}", retry_after_s=retry_after_s(answer))
            version, size = version_of(answer), str(answer.headers.get("content-length", ""))
            if answer.status_code != httpx.codes.OK or version is None or not size.isdecimal():
                return None
            self._memory.note(key, version)
            media_type = answer.headers.get("content-type", "application/octet-stream")
            return ListedKey(key, version, int(size), media_type, expiry_of(answer))

        headers: dict[str, str | None] = {"Accept-Encoding": "identity"}  # a compressed answer has another size
        call = self._read("HEAD", key, read, headers, min_version, wait_s, from_store=from_store)
        attempts = self._retrying.begin(call)
        found = None
        try:
            found = call.read((yield Attempt(call, attempts.timeout_s())))
        except UnavailableError as error:
            pause_s = attempts.pause_after(error)
            yield pause_s
        if found is not None:
            return found
        # An answer to HEAD has no body, so it does not say what is wrong. GET does.
        remaining_s = max(wait_s - attempts.elapsed_s(), 0.0)
        get = self._get(key, min_version, remaining_s, None, from_store=from_store)
        value = yield from self._retrying.result(get, attempts)
        if value is None:
            return None
        return ListedKey(key, value.version, len(value.data), value.media_type, value.expires_at)

    def put(
        self,
        key: str,
        value: Any,
        *,
        media_type: str | None = None,
        ttl_s: int | None = None,
        ack: Ack | None = None,
        if_match: str | None = None,
        if_absent: bool = False,
        idempotency_key: str | bool = True,
    ) -> Steps[Written]:
        """Write a value. Bytes are stored unchanged, with `media_type`. Everything else is stored as JSON.

        `ttl_s`: the key expires after this number of seconds.
        `ack`: return as soon as a durable queue has the write ("accepted"), or when the store has it ("stored"). By default
        the node decides.
        `if_match`: write only if the key has this version, or exists at all ("*").
        `if_absent`: write only if the key does not exist.
        `idempotency_key`: makes it safe to repeat a conditional write. True creates one for this call, and False sends none.
        Pass your own to repeat the write in another call.

        Raises:
            ConditionFailedError: the key has another version, which is in `version`.
            UnsupportedError: the store does not support idempotency keys.
        """
        check_type("ttl_s", ttl_s, int | None)
        body, media_type = body_of(value, media_type)
        if if_absent and if_match is not None:
            raise RequestError("a write can have either if_match or if_absent")
        headers = {"Content-Type": media_type, "If-None-Match": "*" if if_absent else None}
        return self._write("PUT", key, query_of(ttl=ttl_s, ack=ack), headers, if_match, idempotency_key, body)

    def delete(
        self, key: str, *, ack: Ack | None = None, if_match: str | None = None, idempotency_key: str | bool = True
    ) -> Steps[Written]:
        """Delete a key. Deleting a key that does not exist succeeds. The parameters are those of `put`."""
        return self._write("DELETE", key, query_of(ack=ack), {}, if_match, idempotency_key, None)

    # --- many keys ----------------------------------------------------------------------------------------------------

    def batch(
        self,
        operations: Iterable[Operation],
        *,
        ack: Ack | None = None,
        from_store: bool = False,
        max_operations: int = MAX_OPERATIONS,
        max_bytes: int = MAX_BATCH_BYTES,
    ) -> Steps[list[Result]]:
        """Do many operations in a few requests, and return the result of each, in the same order.

        This is not a transaction: an operation that fails has its error as its result, and the others continue. Operations
        are repeated under the same rules as single ones. Operations on the same key are done in their order.

        `max_operations` and `max_bytes` limit one request. The defaults match those of a node. If a node has lower limits,
        the client sends smaller requests.

        Raises:
            RequestError: an operation is invalid. Nothing was sent.
            KvcoreError: the first request failed. If a later request fails, its error is the result of its operations, and
                the remaining operations are not sent.
        """

        def read(key: str) -> Steps[Value | None]:
            return self.get(key, from_store=from_store)

        batches = Batches(self._retrying, self._memory, read, ack=ack, from_store=from_store)
        return batches.results(operations, max_operations, max_bytes)

    def page(
        self, prefix: str = "", *, values: bool = False, limit: int = 1000, cursor: str | None = None
    ) -> Steps[KeyPage]:
        """Return a page of the keys that begin with a prefix, in the order of their bytes.

        Pass the `cursor` of a page to get the next one. It is None on the last page, works on every node, and does not
        expire. A page can be empty and not be the last.
        """
        check_type("prefix", prefix, str)
        query = query_of(prefix=prefix, limit=limit, cursor=cursor, values="true" if values else None)
        return self._retrying.result(Call(method="GET", target=f"/keys{query}", read=reading(KeyPage)))

    def delete_prefix(
        self, prefix: str, *, ack: Ack | None = None, progress: Callable[[int], object] | None = None
    ) -> Steps[int]:
        """Delete all keys that begin with a prefix, and return their number. An empty prefix deletes all keys.

        The client calls `progress` with the number of deleted keys after each request. If this fails, call it again.
        """
        check_type("prefix", prefix, str)
        deleted, cursor = 0, None
        while True:
            query = query_of(prefix=prefix, limit=1000, cursor=cursor, ack=ack)
            call = Call(method="DELETE", target=f"/keys{query}", writes=True, read=reading(DeletedPage))
            page = yield from self._retrying.part(call, may_have_applied=cursor is not None)
            deleted += page.data.deleted
            if progress:
                progress(deleted)
            cursor = page.cursor
            if cursor is None:
                return deleted

    def changes(
        self, prefix: str = "", *, after: str = NOW, values: bool = False, wait_s: int = 0, limit: int = MAX_CHANGES
    ) -> Steps[ChangePage]:
        """Return one page of the changes of the keys that begin with a prefix.

        `after`: the `cursor` of a page or a change, "now", or "beginning" to get all existing keys first.
        `wait_s`: wait up to this long (at most 60) for a change. This time is added to the limits of `Retries`.

        Raises:
            CursorExpiredError: the feed cannot continue without a gap. Start again from "beginning".
        """
        call = changes_call(prefix, after, values=values, wait_s=wait_s, limit=limit)
        return self._retrying.result(call, self._retrying.begin(call, extra_s=call.wait_s))

    # --- the node -----------------------------------------------------------------------------------------------------

    def health(self) -> Steps[Health]:
        """Return the health of the node, even if it is unhealthy."""

        def read(answer: httpx.Response) -> Health:
            if media_type_of(answer) != JSON:  # an unhealthy node answers 503, but not with a problem
                refuse(answer)
            return parsed(answer, Health)

        return self._retrying.result(Call(method="GET", target="/health", read=read))

    def is_ready(self) -> Steps[bool]:
        """Return False if the node is starting or stopping."""

        def read(answer: httpx.Response) -> bool:
            if has_problem(answer, "draining"):
                return False
            refuse(answer)
            parsed(answer, Ready)  # any web server could answer 200
            return True

        return self._retrying.result(Call(method="GET", target="/health/ready", read=read))

    def metrics(self) -> Steps[str]:
        """Return the metrics of the node in the Prometheus text format."""

        def read(answer: httpx.Response) -> str:
            refuse(answer)
            return answer.text

        return self._retrying.result(Call(method="GET", target="/metrics", read=read))

    def cache_stats(self) -> Steps[CacheStats]:
        """Return the size and the hit rate of the cache."""
        return self._retrying.result(Call(method="GET", target="/cache/stats", read=reading(CacheStats)))

    # ------------------------------------------------------------------------------------------------------------------

    def _get(
        self, key: str, min_version: str | None, wait_s: float, if_none_match: Value | str | None, *, from_store: bool
    ) -> Call[Any]:
        held = if_none_match.version if isinstance(if_none_match, Value) else if_none_match

        def read(answer: httpx.Response) -> Value | str | None:
            if answer.status_code == httpx.codes.NOT_MODIFIED and held is not None:
                self._memory.note(key, held)
                return if_none_match
            if has_problem(answer, "key-not-found"):
                return None
            refuse(answer)
            version = version_of(answer)
            if version is None or answer.status_code != httpx.codes.OK:
                raise foreign(answer)
            self._memory.note(key, version)
            media_type = answer.headers.get("content-type", "application/octet-stream")
            return Value(data=answer.content, media_type=media_type, version=version, expires_at=expiry_of(answer))

        headers = {"If-None-Match": None if held is None else f'"{held}"'}
        return self._read("GET", key, read, headers, min_version, wait_s, from_store=from_store)

    def _read(
        self,
        method: str,
        key: str,
        read: Callable[[httpx.Response], T],
        headers: dict[str, str | None],
        min_version: str | None,
        wait_s: float,
        *,
        from_store: bool,
    ) -> Call[T]:
        path = path_of(key)
        newest = max(min_version or "", self._memory.newest(key))
        query = query_of(min_version=newest, wait=round(wait_s * 1000)) if newest else ""
        headers["Cache-Control"] = "no-cache" if from_store else None
        return Call(
            method=method, target=path + query, headers=headers_of(headers), read=read, wait_s=wait_s if newest else 0.0
        )

    def _write(
        self,
        method: str,
        key: str,
        query: str,
        headers: dict[str, str | None],
        if_match: str | None,
        idempotency_key: str | bool,
        body: bytes | None,
    ) -> Steps[Written]:
        check_type("if_match", if_match, str | None)
        headers["If-Match"] = if_match if if_match in (None, "*") else f'"{if_match}"'
        is_conditional = if_match is not None or headers.get("If-None-Match") is not None
        name = uuid4().hex if is_conditional and idempotency_key is True else idempotency_key
        headers["Idempotency-Key"] = name if isinstance(name, str) else None

        def read(answer: httpx.Response) -> Written:
            try:
                refuse(answer)
            except ConditionFailedError as error:
                if error.version is not None:
                    self._memory.note(key, error.version)  # the next read must see it
                raise
            written = parsed(answer, WrittenAnswer)
            self._memory.note(key, written.data.version)
            return Written(
                key=written.data.key,
                version=written.data.version,
                stored=written.detail == "stored",
                created=answer.status_code == httpx.codes.CREATED,
            )

        call = Call(
            method=method,
            target=path_of(key) + query,
            headers=headers_of(headers),
            body=body,
            writes=True,
            repeatable=not is_conditional or isinstance(name, str),
            read=read,
        )
        return self._retrying.result(call)
