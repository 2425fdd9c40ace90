"""`Client`, whose methods block."""

import concurrent.futures
import threading
import time
from collections.abc import Callable, Generator, Iterator, Mapping
from contextlib import suppress
from datetime import timedelta
from functools import wraps
from types import TracebackType
from typing import Any, Concatenate, Self, TypeForm, cast, overload

from msgspec import UNSET

from kvcore.client._calls.retry import Attempt, Steps, Wait, sync_method
from kvcore.client._clients.shared import DEFAULT_LOCK_TTL_S, DEFAULT_MIRROR_BYTES, DEFAULT_WAIT_S, BaseClient, OnChange
from kvcore.client._feed.watch import OnRetry, Watch
from kvcore.client._locks.lock import Lock
from kvcore.client._memoize.decorator import Memo, MemoizeDecorator
from kvcore.client._mirrors.mirror import Mirror
from kvcore.client._operations import Operations
from kvcore.client._operations.admin import Admin, AdminOperations
from kvcore.client._transport.connections import Connections
from kvcore.client._values.decoding import decode_or_default
from kvcore.wire.changes import NOW, Change, ChangePage
from kvcore.wire.keys import ListedKey
from kvcore.wire.kv import Value
lazy from kvcore.client._calls.transaction_types import Transact


def _sync_method_with_hits[**P, T](
    operation: Callable[Concatenate[Any, P], Steps[T]],
) -> Callable[Concatenate[Any, P], T]:
    """Return `Client.get`, which serves a hit of the near cache directly, because running steps is much slower."""
    get: Any = sync_method(operation)

    @wraps(get)
    def method(self: Any, /, key: Any, **options: Any) -> Any:
        # Options and sessions can ask for a newer version than the near cache has, so they take the ordinary way.
        if self._near_cache and not options and not self._is_session:
            entry = self._near_cache.find(key)
            if entry:
                return entry.value
        return get(self, key, **options)

    return cast("Callable[..., Any]", method)


class Client(BaseClient[Connections]):
    """A client of a node or of a load balancer. Threads and forked processes can share it.

    Concurrent calls are joined into batches. Each keeps its own result, error, deadline and retries.

    `url`: the node. Without it, the client reads `KVCORE_URL` (default http://127.0.0.1:8000) and `KVCORE_TOKEN`.
    `token`: a token from `kvctl token create`. It does not appear in errors and logs.
    `max_connections`: the most requests in progress. Further calls wait. Each watch has a connection of its own.
    `ssl_context`: a `TlsContext` with your CA and client certificate, or any other `ssl.SSLContext`.
    `headers`: more headers for every request.
    `cache_prefixes`: `get` and `get_many` keep the keys with these prefixes in a near cache, which follows the change
    feed. It serves no value more than 5 s after a newer one was stored. `cache_max_bytes`: its size; None is 64 MiB.
    `stale_if_error_s`: while kvcore is unavailable, the near cache serves the last known value of a key, or its
    absence, for this many seconds after it was last confirmed. Reads of its keys then wait at most a second.
    `transport`, `sleep` and `clock`: for kvcore's tests. They count in seconds.

    The client uses `HTTP_PROXY`, `NO_PROXY`, `SSL_CERT_FILE` and similar variables, and raises `SettingsError` if a
    variable is invalid.

    Unless a method says otherwise, it retries requests as `retries` says. After that, it raises one of these errors:

    * `UnavailableError`: the node did not respond, or cannot do this now. If `outcome` is "not-applied", nothing was
      changed. If it is "unknown", the write may have happened, or may still happen. You can safely call the method
      again, except for conditional writes, patches and transactions. For these, pass the same `idempotency_key` both
      times.
    * `RateLimitedError`, an `UnavailableError`: this token or address has sent too many requests.
    * `RequestError`: the request is invalid.
    * `UnauthenticatedError`, `ForbiddenError`: the token is missing, unknown, or does not allow this.

    An argument of a wrong type raises `TypeError`.
    """

    _connections_class = Connections

    get = _sync_method_with_hits(Operations.get)
    head = sync_method(Operations.head)
    put = sync_method(Operations.put)
    delete = sync_method(Operations.delete)
    increment = sync_method(Operations.increment)
    merge = sync_method(Operations.merge)
    expire = sync_method(Operations.expire)
    get_many = sync_method(Operations.get_many)
    put_many = sync_method(Operations.put_many)
    delete_many = sync_method(Operations.delete_many)
    batch = sync_method(Operations.batch)
    transaction = cast("Transact", sync_method(Operations.transaction))
    page = sync_method(Operations.page)
    _catch_up = sync_method(Operations._catch_up)  # noqa: SLF001 - only for `kvctl export`
    delete_prefix = sync_method(Operations.delete_prefix)
    changes = sync_method(Operations.changes)
    deletions = sync_method(Operations.deletions)
    keeps_deletions = sync_method(Operations.keeps_deletions)
    deletion = sync_method(Operations.deletion)
    undo = sync_method(Operations.undo)
    history = sync_method(Operations.history)
    get_version = sync_method(Operations.get_version)
    revert = sync_method(Operations.revert)
    health = sync_method(Operations.health)
    is_ready = sync_method(Operations.is_ready)
    metrics = sync_method(Operations.metrics)
    whoami = sync_method(Operations.whoami)
    cache_stats = sync_method(Operations.cache_stats)

    @overload
    def get_json[T](self, key: str, *, type: TypeForm[T], from_store: bool = ...) -> T | None: ...
    @overload
    def get_json[T, Default](
        self, key: str, *, type: TypeForm[T], default: Default, from_store: bool = ...
    ) -> T | Default: ...
    @overload
    def get_json(self, key: str, *, default: Any = ..., from_store: bool = ...) -> Any: ...
    def get_json(self, key: str, *, type: Any = Any, default: Any = None, from_store: bool = False) -> Any:  # noqa: A002 - as in msgspec
        """Return the value of a key, decoded from JSON, or `default` if the key does not exist.

        `type`: the type to check and return, such as `bool`, `list[int]`, a dataclass or a Pydantic model. If `default`
        is a dataclass, a model, a Decimal, a time, a UUID, an enum, a tuple or a set, its class is the default type.
        `from_store`: read from the store, not from a cache.

        Raises:
            msgspec.DecodeError: the value is not JSON, or does not match `type`.
        """
        # Only a call without options takes the fast path of the near cache.
        value = self.get(key, from_store=True) if from_store else self.get(key)
        return decode_or_default(key, value, type, default)

    @overload
    def update[T](
        self,
        key: str,
        function: Callable[[T], T],
        *,
        type: TypeForm[T],
        default: T = ...,
        ttl_s: float | timedelta | None = ...,
    ) -> T: ...
    @overload  # `default=[]` says nothing about the items
    def update[T](
        self,
        key: str,
        function: Callable[[Any], T],
        *,
        default: list[Any] | dict[Any, Any] = ...,
        ttl_s: float | timedelta | None = ...,
    ) -> T: ...
    @overload
    def update[T](
        self, key: str, function: Callable[[T], T], *, default: T, ttl_s: float | timedelta | None = ...
    ) -> T: ...
    def update(
        self,
        key: str,
        function: Callable[[Any], Any],
        *,
        type: Any = Any,  # noqa: A002 - as in msgspec
        default: Any = UNSET,
        ttl_s: float | timedelta | None = None,
    ) -> Any:
        """Replace a JSON value with `function(value)`, and return the new value. The expiry and media type stay.

        No concurrent update is lost, and none is applied twice.

        If the key changes meanwhile, `function` runs again, so it should have no side effects. Conflicts and outages
        are retried for `Retries.deadline_s`, however many tries that takes.

        `type`: as in `get_json`. Top-level members that `function` does not change keep their stored JSON, even if the
        type lacks them. A changed member is written anew. A value that is not an object counts as one member.
        So in a changed member, `19.50` may become `19.5`, and a `Decimal` takes the form of your class: a string for a
        Pydantic model, and otherwise a number.
        `default`: if the key does not exist, `function` gets a copy of this value.
        `ttl_s`: applies only if this creates the key.

        Raises:
            KeyNotFoundError: the key does not exist, and there is no `default`.
            RequestError: the result or `default` would be read back with another value or type, or a changed member
                would lose anything else, such as a digit or a member that the type lacks. Nothing was changed.
            ConditionFailedError: others kept changing the key until the deadline. Nothing was changed.
            UnavailableError: an outage has outlasted the deadline. Call again only if `outcome` is "not-applied".
            msgspec.DecodeError: the stored value is not JSON, or does not match `type`.
        """
        steps = self._updater.run(self._tracker, key, function, type_=type, default=default, ttl_s=ttl_s)
        return self._run_steps(steps)

    def memoize(
        self,
        *,
        ttl_s: float | timedelta,
        key: Callable[..., object] | None = None,
        name: str | None = None,
        prefix: str = "memoize/",
    ) -> MemoizeDecorator:
        """Return a decorator that caches the results of a function for `ttl_s` seconds, for all processes.

        Results are stored as JSON, and read back as the return type in the function's annotation. A result that would
        come back changed is returned without being cached, and a warning is logged. There are two conversions, also on
        the first call: an `int` becomes a `float` where that is declared, and a `frozendict` becomes a `dict` unless
        it is declared. A process that cannot resolve the annotation caches only plain JSON. Exceptions are not cached.

        Concurrent callers in a process share one run of the function. A run that overlaps an invalidation is not
        cached. `Memoized` has the methods that invalidate.

        If kvcore fails or is silent for a second, the function just runs, and calls bypass kvcore for 1 to 10 seconds.
        The near cache is not used. A run that takes longer than both `ttl_s` and 10 minutes is not cached.

        `key`: a function that gets the same arguments, and returns the values that decide the result. By default, all
        arguments count, with their types and attributes, and with which fields of a Pydantic model are set. The order
        in a dict or a set does not count.
        `name`: identifies the function, so it must include whatever decides the results besides the arguments. The
        default is derived from the function's module, name and source.
        `prefix`: the keys are `<prefix><name>/<digest of the arguments>`.

        Raises:
            TypeError: at the decoration, if a closure, a wrapper, a lambda, a partial or a bound method has no `name`.
                On a call, if an argument is not data of a global class, such as a connection or a function: pass `key`.
        """

        def decorate(function: Any) -> Any:
            memo = Memo(self._memoizer, function, ttl_s=ttl_s, key=key, name=name, prefix=prefix)
            return memo.wrap(self._run_without_budgets)

        return decorate

    @overload
    def snapshot(self, prefix: str = ...) -> dict[str, Value]: ...
    @overload
    def snapshot[T](self, prefix: str = ..., *, type: TypeForm[T]) -> dict[str, T]: ...
    def snapshot(self, prefix: str = "", *, type: Any = UNSET) -> dict[str, Any]:  # noqa: A002 - as in msgspec
        """Return the keys that begin with a prefix and their values, as they were at one moment during this call.

        The result has all writes of a transaction or none, and is in the order of the keys' bytes. Writers do not wait.

        `type`: as in `get_json`. Without it, each value is a `Value`.

        Raises:
            CursorExpiredError: the store has failed over or was restored meanwhile. Call this again.
            UnavailableError: also if the store changes faster than this client can follow.
            UnsupportedError: the store has no change feed.
            msgspec.DecodeError: a value is not JSON, or does not match `type`.
        """
        return self._run_steps(self._operations.snapshot(prefix, type))

    @overload
    def mirror(
        self,
        prefix: str = ...,
        *,
        on_change: OnChange[Value] | None = ...,
        stale_if_error_s: float | timedelta | None = ...,
        max_bytes: int = ...,
    ) -> Mirror[Value]: ...
    @overload
    def mirror[T](
        self,
        prefix: str = ...,
        *,
        type: TypeForm[T],
        on_change: OnChange[T] | None = ...,
        stale_if_error_s: float | timedelta | None = ...,
        max_bytes: int = ...,
    ) -> Mirror[T]: ...
    def mirror(
        self,
        prefix: str = "",
        *,
        type: Any = UNSET,  # noqa: A002 - as in msgspec
        on_change: Callable[[str, Any, Any], object] | None = None,
        stale_if_error_s: float | timedelta | None = None,
        max_bytes: int = DEFAULT_MIRROR_BYTES,
    ) -> Mirror[Any]:
        """Return a live copy of the keys that begin with a prefix. Close it, or use it in a `with` block.

        This reads a snapshot. The mirror then follows the change feed in the background, and recovers by itself after
        an outage or a gap. A forked process starts to follow at its first read. An expired key leaves within 2 s, as
        judged by the node's clock, and only while the copy is current.

        `type`: as in `get_json`. Without it, each value is a `Value`. See `Mirror.errors` for values that do not match.
        `on_change`: gets the key, the old value and the new value for each later change, with None for a key that does
        not exist. It is not called for a renewal that keeps the bytes, nor for an invalid value. It runs in a thread of
        its own, after the copy has changed. If it is slow, it gets several changes of a key as one. Its errors are
        logged.
        `stale_if_error_s`: reads work until the copy is this old, if that is more than 5 s.
        `max_bytes`: the limit for all names and values, plus 400 bytes for each key. While the prefix is larger, reads
        raise an error, and the mirror tries again once a minute.

        Raises:
            ResponseTooLargeError: the keys need more than `max_bytes`.
            CursorExpiredError, UnavailableError, UnsupportedError: as for `snapshot`.
        """
        options = self._build_mirror_options(prefix, type, on_change, stale_if_error_s, max_bytes)
        return Mirror(options, self._mirror_closers, self._run_steps, self._run_without_budgets)

    def keys(
        self,
        prefix: str = "",
        *,
        start: str | None = None,
        end: str | None = None,
        reverse: bool = False,
        values: bool = False,
        page_size: int = 1000,
    ) -> Iterator[ListedKey]:
        """Yield the keys that begin with a prefix, in the order of their bytes.

        The client requests a page when it needs it. A key that exists the whole time is yielded exactly once.
        See `page` for `start`, `end` and `reverse`, and for listing folders. To see one moment, use `snapshot`.
        """
        cursor = None
        while True:
            page = self.page(
                prefix, start=start, end=end, reverse=reverse, values=values, limit=page_size, cursor=cursor
            )
            yield from page.items

            cursor = page.cursor
            if cursor is None:
                return

    def watch(
        self,
        prefix: str = "",
        *,
        after: str = NOW,
        values: bool = False,
        wait_s: float = DEFAULT_WAIT_S,
        on_retry: OnRetry | None = None,
    ) -> Iterator[Change]:
        """Yield the changes of the keys that begin with a prefix, until the client is closed.

        The watch reconnects and resumes when necessary.

        `after`: a cursor, "now" (when the loop first reaches a node), or "beginning" to get all existing keys first.
        `wait_s`: how long one request waits for a change, from 1 to 60.
        `on_retry`: a synchronous function that gets each `UnavailableError`. It can raise an error to end the watch.

        Raises:
            CursorExpiredError: the feed cannot continue without a gap. Start again from "beginning".
            AccessError, RequestError: the node refuses the request, or the first 2xx response is not from kvcore.
        """
        for page in self.watch_pages(prefix, after=after, values=values, wait_s=wait_s, on_retry=on_retry):
            yield from page.changes

    def watch_pages(
        self,
        prefix: str = "",
        *,
        after: str = NOW,
        values: bool = False,
        wait_s: float = DEFAULT_WAIT_S,
        on_retry: OnRetry | None = None,
    ) -> Iterator[ChangePage]:
        """Do the same as `watch`, but yield whole pages, including empty ones. The first page comes without waiting.

        Save the `cursor` of a page after you have handled its `changes`. You have caught up when `more` is False.
        """
        watch = Watch(self._retries, prefix, after, values=values, wait_s=wait_s, on_retry=on_retry)
        while page := self._run_steps(self._read_page(watch)):
            yield page

    def lock(
        self,
        name: str,
        *,
        ttl_s: float | timedelta = DEFAULT_LOCK_TTL_S,
        timeout_s: float | None = None,
        keys: Mapping[str, Any] | None = None,
        owner: str | None = None,
    ) -> Lock:
        """Return a lock on the key `name`, for one `with` block.

        The block waits for the lock, renews it, and releases it.

        `ttl_s`: the lock expires this many seconds after its last renewal. It outlasts an outage of half that time.
        `timeout_s`: how long to wait for it. 0 tries once, and None waits without a limit.
        `keys`: up to 499 keys with their values, which are written, renewed and deleted together with the lock.
        `owner`: names the holder, in place of the host and the process id.

        Raises:
            RequestError, ForbiddenError: on entering the block, if a key or a value is refused. Nothing was written.
            LockTimeoutError: on entering the block, if another holder has kept the lock.
            LockLostError: on leaving the block, if the lock was lost and the block has raised no error of its own.
        """
        return Lock(self._build_lock_state(name, ttl_s, timeout_s, keys, owner), self._run_without_budgets)

    @property
    def admin(self) -> Admin:
        """The administration of the node."""
        return Admin(AdminOperations(self._retrier, self._tracker), self._run_steps)

    def close(self) -> None:
        """Close the connections and the mirrors, end the watches, and empty the near cache.

        Entering the client opens it again.
        """
        if self._owns_connections:
            self._close_copies()
            self._connections.close()

    def __enter__(self) -> Self:
        return self._reopen()

    def __exit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()

    def _start_steps(self, steps: Steps[None]) -> None:
        def run() -> None:
            with suppress(RuntimeError):  # the client is closed
                self._run_steps(steps)

        threading.Thread(target=run, name="kvcore-near-cache", daemon=True).start()

    def _carry_out(self, step: Attempt | Wait | float) -> Generator[None, None, object]:
        yield from ()  # `run_steps` needs a generator
        if isinstance(step, Attempt):
            return self._connections.get().send(step)
        if isinstance(step, Wait):
            return concurrent.futures.wait([step.future], step.timeout_s)
        if self._sleep:
            return self._sleep(step)

        for part_s in self._divide_pause(step):
            time.sleep(part_s)  # in parts, so that `close` can end the pause
        return None

    def _run_steps[T](self, steps: Steps[T]) -> T:
        return self._run_without_budgets(self._limit(steps))

    def _run_without_budgets[T](self, steps: Steps[T]) -> T:
        try:
            next(self._drive(steps, self._carry_out))
        except StopIteration as stop:
            result: T = stop.value
            return result
        raise AssertionError("`_carry_out` never yields")
