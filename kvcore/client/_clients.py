"""`Client` and `AsyncClient`. They differ only in how they send requests and wait."""

import concurrent.futures
import threading
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Generator, Iterable, Iterator, Mapping
from contextlib import suppress
from datetime import timedelta
from functools import partial, wraps
from ssl import SSLContext
from threading import Semaphore
from types import TracebackType, coroutine
from typing import (
    Any,
    ClassVar,
    Concatenate,
    Final,
    NoReturn,
    Self,
    TypeForm,
    cast,
    overload,
)
lazy import asyncio

from msgspec import UNSET, DecodeError
from msgspec.structs import replace

from kvcore.client._admin import Admin, AdminOperations, AsyncAdmin
from kvcore.client._arguments import to_float, to_int, to_str
from kvcore.client._connections import AsyncConnections, Connections
from kvcore.client._decoding import decode_or_default
from kvcore.client._endpoint import Endpoint
from kvcore.client._lock_state import LockState
from kvcore.client._locks import AsyncLock, Lock
from kvcore.client._memoize import AsyncMemoizeDecorator, Memo, MemoizeDecorator, Memoizer
from kvcore.client._mirror_follower import MAX_AGE_S, MirrorOptions
from kvcore.client._mirrors import AsyncMirror, Mirror
from kvcore.client._near_cache import NearCache, NearCacheStats
from kvcore.client._operations import Operations
from kvcore.client._outages import FALLBACK_WAIT_S, Breakers, TimeBudget
from kvcore.client._per_process import PerProcess
from kvcore.client._responses import ReceivedResponse, get_version, is_foreign_outage, json_parser
from kvcore.client._retry import (
    MAX_ATTEMPT_S,
    Attempt,
    Call,
    Retrier,
    Retries,
    Steps,
    Wait,
    async_method,
    run_steps,
    sync_method,
)
from kvcore.client._tracker import Tracker
from kvcore.client._update import Updater
from kvcore.client._watch import OnRetry, Watch
from kvcore.errors import RequestError, SettingsError, UnauthenticatedError
from kvcore.system.secret import Secret
from kvcore.wire.changes import NOW, Change, ChangePage
from kvcore.wire.health import Alive
from kvcore.wire.keys import ListedKey
from kvcore.wire.kv import Value
from kvcore.wire.records import decode_value
lazy from kvcore.client._transaction_types import AsyncTransact, Transact

DEFAULT_WAIT_S: Final = 20
DEFAULT_LOCK_TTL_S: Final = 30
_DEFAULT_CACHE_BYTES: Final = 64 << 20
_DEFAULT_MIRROR_BYTES: Final = 256 << 20
_CLOSE_CHECK_S: Final = 0.1
"""How often a pause checks whether the client was closed."""
_SHORT_FILL_TIMEOUT_S: Final = 0.9
"""A node with a queue reports a store that hangs after 0.8 s. The rest of the second is for asking the node's cache."""
_MAX_LOCK_WATCHES: Final = 50
"""The most locks that wait on the change feed. Each of them takes a connection, and is woken by every release."""
_SSL_CONTEXT_BASE: Final = SSLContext.__mro__[-2]
"""The base class of all contexts. gevent replaces `SSLContext`, so an older context is not an instance of it."""

type OnChange[T] = Callable[[str, T | None, T | None], object]


class _BaseClient[Pool: (Connections, AsyncConnections)]:
    """The parts that both clients share."""

    _connections_class: ClassVar[Any]

    def __init__(
        self,
        url: str | None = None,
        *,
        token: str | Secret | None = None,
        retries: Retries | None = None,
        max_connections: int = 100,
        ssl_context: SSLContext | None = None,
        headers: Mapping[str, str] | None = None,
        cache_prefixes: Iterable[str] = (),
        cache_max_bytes: int | None = None,
        stale_if_error_s: float | timedelta | None = None,
        transport: Callable[[Endpoint], Any] | None = None,
        sleep: Callable[[float], Any] | None = None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        _check_type("retries", retries, Retries, "a Retries, such as kvcore.client.Retries(tries=3)")
        _check_type(
            "ssl_context", ssl_context, _SSL_CONTEXT_BASE, "an SSLContext, such as ssl.create_default_context()"
        )
        _check_type("headers", headers, Mapping, "a mapping, such as {'X-Tenant': 'shop'}")
        for name, function in (("transport", transport), ("sleep", sleep), ("clock", clock)):
            _check_type(name, function, Callable, "a function")

        max_connections = to_int("max_connections", max_connections)
        if max_connections < 1:
            raise SettingsError("max_connections must be at least 1")

        self._endpoint = Endpoint(url, token, headers or {}, ssl_context)
        self._retries = retries or Retries()
        self._retrier = Retrier(self._retries, clock, _build_url_check(self._endpoint))

        self._breakers = Breakers(clock)
        self._budgets: tuple[TimeBudget, ...] = ()

        stale_if_error_s = _to_seconds("stale_if_error_s", 0 if stale_if_error_s is None else stale_if_error_s)
        self._near_cache = self._build_near_cache(cache_prefixes, cache_max_bytes, stale_if_error_s, clock)
        self._tracker = Tracker(self._near_cache)
        self._operations = Operations(self._retrier, self._tracker)
        self._updater = Updater(self._retrier, self._retries, clock)
        self._memoizer = Memoizer(self._retrier, self._breakers, clock)

        self._connections: Pool = self._connections_class(self._endpoint, max_connections, transport)
        self._owns_connections = True
        self._mirror_closers: set[Callable[[], None]] = set()
        self._is_session = False
        self._sleep = sleep
        self._clock = clock
        self._lock_watches = PerProcess(partial(Semaphore, _MAX_LOCK_WATCHES))

    def session(self, *, max_keys: int = 10_000) -> Self:
        """Return a client that reads its own writes, and never an older version of a key than it has already seen.

        It remembers the newest versions of the `max_keys` keys that it used last. This does not apply to listings. The
        session uses the connections of this client, so close only this client.
        """
        tracker = Tracker(self._near_cache, to_int("max_keys", max_keys))
        return self._derive(_tracker=tracker, _operations=Operations(self._retrier, tracker), _is_session=True)

    def with_time_budget(self, budget_s: float | timedelta, *, has_fallback: bool = False) -> Self:
        """Return a client whose calls together wait at most `budget_s` seconds, and then raise `UnavailableError`.

        The budget is not renewed, so create such a client for each piece of work, and make one call at a time. It uses
        the connections of this client, so close only this client. Locks and memoized functions keep their own limits.

        `has_fallback`: you catch `UnavailableError`, and go on without kvcore. The calls are then not retried. After
        a request has failed, they raise at once for 1 to 10 seconds, so that an outage does not delay each of them.

        Raises:
            SettingsError: `budget_s` is negative.
        """
        budget = TimeBudget(_to_seconds("budget_s", budget_s), self._clock, self._breakers if has_fallback else None)
        return self._derive(_budgets=(*self._budgets, budget))

    def _derive(self, **attributes: object) -> Self:
        """Return a shallow copy with other attributes. `copy.copy` would call `__reduce__`, which refuses."""
        client = object.__new__(type(self))
        vars(client).update(vars(self), _owns_connections=False, **attributes)
        return client

    def _limit[T](self, steps: Steps[T]) -> Steps[T]:
        for budget in self._budgets:
            steps = budget.run(steps)
        return steps

    @coroutine
    def _drive[T](self, steps: Steps[T], carry_out: Callable[[Any], Any]) -> Generator[Any, Any, T]:
        """Call `run_steps`, and empty the near cache if the token is no longer valid."""
        try:
            return (yield from run_steps(steps, carry_out))
        except UnauthenticatedError:
            if self._near_cache:
                self._near_cache.clear()
            raise

    def near_cache_stats(self) -> NearCacheStats:
        """Return the hits, misses and size of the near cache in this process. It sends no request."""
        return NearCacheStats() if self._near_cache is None else self._near_cache.get_stats()

    def _build_near_cache(
        self, prefixes: Iterable[str], max_bytes: int | None, stale_if_error_s: float, clock: Callable[[], float]
    ) -> NearCache | None:
        """Return the near cache for the arguments `cache_prefixes` and `cache_max_bytes`, or None without prefixes."""
        if isinstance(prefixes, str | bytes) or not isinstance(prefixes, Iterable):
            raise TypeError(f"cache_prefixes must be a list, such as ['config/'], not {type(prefixes).__name__}")

        max_bytes = _DEFAULT_CACHE_BYTES if max_bytes is None else to_int("cache_max_bytes", max_bytes)
        if max_bytes < 1:
            raise SettingsError("cache_max_bytes must be at least 1")

        prefixes = [to_str("each of cache_prefixes", prefix) for prefix in prefixes]
        if stale_if_error_s and not prefixes:
            raise SettingsError("stale_if_error_s needs a near cache: also pass cache_prefixes, such as ['flags/']")
        if not prefixes:
            return None

        # A fill, which reads missing keys from the store, gets one attempt. If that fails, the near cache makes an
        # ordinary read, which has all its retries.
        deadline_s = self._retries.deadline_s
        timeout_s = min(self._retries.try_timeout_s, deadline_s / 2, MAX_ATTEMPT_S)
        if stale_if_error_s:
            deadline_s = min(deadline_s, FALLBACK_WAIT_S)
            timeout_s = min(timeout_s, _SHORT_FILL_TIMEOUT_S)

        once = self._retrier.with_retries(replace(self._retries, tries=1, deadline_s=timeout_s))
        return NearCache(
            prefixes,
            max_bytes,
            operations=Operations(self._retrier, Tracker()),
            fills=Operations(once, Tracker()),
            fill_timeout_s=timeout_s,
            deadline_s=deadline_s,
            stale_if_error_s=stale_if_error_s,
            breakers=self._breakers,
            start=self._start_steps,
            clock=clock,
        )

    def _read_page(self, watch: Watch) -> Steps[ChangePage | None]:
        page = yield from watch.next_page(lambda: self._connections.is_closed)
        if page and self._near_cache:
            self._near_cache.record_changes(page.changes)
        return page

    def _build_mirror_options(
        self, prefix: str, type_: Any, on_change: Any, stale_if_error_s: float | timedelta | None, max_bytes: int
    ) -> MirrorOptions:
        _check_type("on_change", on_change, Callable, "a function")
        if type_ is not UNSET:
            with suppress(DecodeError):
                decode_value(b"", type_)  # an unsupported type raises TypeError now, and not for each key
        max_bytes = to_int("max_bytes", max_bytes)
        if max_bytes < 1:
            raise SettingsError("max_bytes must be at least 1")

        return MirrorOptions(
            prefix=to_str("prefix", prefix),
            type_=type_,
            on_change=on_change,
            max_age_s=max(MAX_AGE_S, _to_seconds("stale_if_error_s", stale_if_error_s or 0)),
            max_bytes=max_bytes,
            retrier=self._retrier,
            retries=self._retries,
            clock=self._clock,
            record_changes=self._near_cache.record_changes if self._near_cache else None,
        )

    def _divide_pause(self, pause_s: float) -> Iterator[float]:
        """Yield the parts of a pause, until it is over or the client is closed. An event would not work with gevent."""
        end_at = time.monotonic() + pause_s
        while True:
            yield min(pause_s, _CLOSE_CHECK_S)
            # A busy event loop makes each part longer, and an application's test may have frozen the clock.
            pause_s = min(pause_s - _CLOSE_CHECK_S, end_at - time.monotonic())
            if pause_s <= 0 or self._connections.is_closed:
                return

    def _close_copies(self) -> None:
        """Close the near cache and the mirrors."""
        if self._near_cache:
            self._near_cache.close()
        for close in tuple(self._mirror_closers):
            close()

    def _start_steps(self, steps: Steps[None]) -> None:
        """Run steps in the background, until they end or the client is closed."""
        raise NotImplementedError

    def _build_lock_state(
        self,
        name: str,
        ttl_s: float | timedelta,
        timeout_s: float | None,
        keys: Mapping[str, Any] | None,
        owner: str | None,
    ) -> LockState:
        _check_type("keys", keys, Mapping, "a mapping, such as {'leader': '10.0.0.5:8080'}")
        return LockState(
            name,
            ttl_s,
            timeout_s,
            keys=keys or {},
            owner=owner,
            retrier=self._retrier,
            tracker=self._tracker,
            retries=self._retries,
            clock=self._clock,
            watch_permits=self._lock_watches.get(),
        )

    def _reopen(self) -> Self:
        if self._owns_connections:
            self._connections.is_closed = False
            if self._near_cache:
                self._near_cache.is_closed = False
        return self

    def __reduce__(self) -> NoReturn:
        raise TypeError("a client cannot be pickled or copied: pass its URL, and create a client in the other process")

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self._endpoint.url!r})"


def _check_type(name: str, argument: object, expected: Any, description: str) -> None:
    if argument is not None and not isinstance(argument, expected):
        raise TypeError(f"{name} must be {description}, not {type(argument).__name__}")


def _to_seconds(name: str, duration: float | timedelta) -> float:
    seconds = duration.total_seconds() if isinstance(duration, timedelta) else to_float(name, duration)
    if seconds < 0:
        raise SettingsError(f"{name} must not be negative")
    return seconds


def _build_url_check(endpoint: Endpoint) -> Call[None] | None:
    """For a URL that ends in /kv, return a call that fails unless a node is really mounted at that path."""
    if not endpoint.base.path.endswith("/kv"):
        return None

    def parse(response: ReceivedResponse) -> None:
        # A node serves /health/live to everyone. With a wrong URL, this request reads the key "health/live" instead.
        is_key = response.status in (401, 403, 404) or get_version(response) is not None
        if is_key and not is_foreign_outage(response):
            raise RequestError(f"no node is mounted at {endpoint.url}: if this is the URL of the keys, remove /kv")
        json_parser(Alive)(response)

    return Call(method="GET", target="/health/live", parse=parse)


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


def _async_method_with_hits[**P, T](
    operation: Callable[Concatenate[Any, P], Steps[T]],
) -> Callable[Concatenate[Any, P], Coroutine[Any, Any, T]]:
    """Return `AsyncClient.get`. See `_sync_method_with_hits`."""
    get: Any = async_method(operation)

    @wraps(get)
    async def method(self: Any, /, key: Any, **options: Any) -> Any:
        # Options and sessions can ask for a newer version than the near cache has, so they take the ordinary way.
        if self._near_cache and not options and not self._is_session:
            entry = self._near_cache.find(key)
            if entry:
                return entry.value
        return await get(self, key, **options)

    return cast("Callable[..., Any]", method)


class Client(_BaseClient[Connections]):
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
        max_bytes: int = _DEFAULT_MIRROR_BYTES,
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


class AsyncClient(_BaseClient[AsyncConnections]):
    """The same as `Client`, for asyncio. Tasks, event loops and forked processes can share it.

    A cancelled write may still be applied. If you run an event loop without `asyncio.run` or `asyncio.Runner`, close
    the client before the loop ends.
    """

    _connections_class = AsyncConnections

    get = _async_method_with_hits(Operations.get)
    head = async_method(Operations.head)
    put = async_method(Operations.put)
    delete = async_method(Operations.delete)
    increment = async_method(Operations.increment)
    merge = async_method(Operations.merge)
    expire = async_method(Operations.expire)
    get_many = async_method(Operations.get_many)
    put_many = async_method(Operations.put_many)
    delete_many = async_method(Operations.delete_many)
    batch = async_method(Operations.batch)
    transaction = cast("AsyncTransact", async_method(Operations.transaction))
    page = async_method(Operations.page)
    delete_prefix = async_method(Operations.delete_prefix)
    changes = async_method(Operations.changes)
    deletions = async_method(Operations.deletions)
    keeps_deletions = async_method(Operations.keeps_deletions)
    deletion = async_method(Operations.deletion)
    undo = async_method(Operations.undo)
    history = async_method(Operations.history)
    get_version = async_method(Operations.get_version)
    revert = async_method(Operations.revert)
    health = async_method(Operations.health)
    is_ready = async_method(Operations.is_ready)
    metrics = async_method(Operations.metrics)
    whoami = async_method(Operations.whoami)
    cache_stats = async_method(Operations.cache_stats)

    @overload
    async def get_json[T](self, key: str, *, type: TypeForm[T], from_store: bool = ...) -> T | None: ...
    @overload
    async def get_json[T, Default](
        self, key: str, *, type: TypeForm[T], default: Default, from_store: bool = ...
    ) -> T | Default: ...
    @overload
    async def get_json(self, key: str, *, default: Any = ..., from_store: bool = ...) -> Any: ...
    async def get_json(self, key: str, *, type: Any = Any, default: Any = None, from_store: bool = False) -> Any:  # noqa: A002 - as in msgspec
        """Return the decoded value of a key, or `default`. See `Client.get_json`."""
        # Only a call without options takes the fast path of the near cache.
        value = await self.get(key, from_store=True) if from_store else await self.get(key)
        return decode_or_default(key, value, type, default)

    @overload
    async def update[T](
        self,
        key: str,
        function: Callable[[T], T],
        *,
        type: TypeForm[T],
        default: T = ...,
        ttl_s: float | timedelta | None = ...,
    ) -> T: ...
    @overload  # `default=[]` says nothing about the items
    async def update[T](
        self,
        key: str,
        function: Callable[[Any], T],
        *,
        default: list[Any] | dict[Any, Any] = ...,
        ttl_s: float | timedelta | None = ...,
    ) -> T: ...
    @overload
    async def update[T](
        self, key: str, function: Callable[[T], T], *, default: T, ttl_s: float | timedelta | None = ...
    ) -> T: ...
    async def update(
        self,
        key: str,
        function: Callable[[Any], Any],
        *,
        type: Any = Any,  # noqa: A002 - as in msgspec
        default: Any = UNSET,
        ttl_s: float | timedelta | None = None,
    ) -> Any:
        """Replace a JSON value with `function(value)`. The function must not be async. See `Client.update`."""
        steps = self._updater.run(self._tracker, key, function, type_=type, default=default, ttl_s=ttl_s)
        return await self._run_steps(steps)

    def memoize(
        self,
        *,
        ttl_s: float | timedelta,
        key: Callable[..., object] | None = None,
        name: str | None = None,
        prefix: str = "memoize/",
    ) -> AsyncMemoizeDecorator:
        """Return a decorator that caches the results of an async function. See `Client.memoize`."""

        def decorate(function: Any) -> Any:
            memo = Memo(self._memoizer, function, ttl_s=ttl_s, key=key, name=name, prefix=prefix)
            return memo.wrap_async(self._run_without_budgets)

        return decorate

    @overload
    async def snapshot(self, prefix: str = ...) -> dict[str, Value]: ...
    @overload
    async def snapshot[T](self, prefix: str = ..., *, type: TypeForm[T]) -> dict[str, T]: ...
    async def snapshot(self, prefix: str = "", *, type: Any = UNSET) -> dict[str, Any]:  # noqa: A002 - as in msgspec
        """Return the keys that begin with a prefix and their values, at one moment. See `Client.snapshot`."""
        return await self._run_steps(self._operations.snapshot(prefix, type))

    @overload
    def mirror(
        self,
        prefix: str = ...,
        *,
        on_change: OnChange[Value] | None = ...,
        stale_if_error_s: float | timedelta | None = ...,
        max_bytes: int = ...,
    ) -> AsyncMirror[Value]: ...
    @overload
    def mirror[T](
        self,
        prefix: str = ...,
        *,
        type: TypeForm[T],
        on_change: OnChange[T] | None = ...,
        stale_if_error_s: float | timedelta | None = ...,
        max_bytes: int = ...,
    ) -> AsyncMirror[T]: ...
    def mirror(
        self,
        prefix: str = "",
        *,
        type: Any = UNSET,  # noqa: A002 - as in msgspec
        on_change: Callable[[str, Any, Any], object] | None = None,
        stale_if_error_s: float | timedelta | None = None,
        max_bytes: int = _DEFAULT_MIRROR_BYTES,
    ) -> AsyncMirror[Any]:
        """Return a live copy of a prefix, which `async with` or `await` opens. See `Client.mirror`.

        `on_change` runs in a task of its own. Make it async if it waits, because it must not block the event loop.
        """
        options = self._build_mirror_options(prefix, type, on_change, stale_if_error_s, max_bytes)
        return AsyncMirror(options, self._mirror_closers, self._run_steps, self._run_without_budgets)

    async def keys(
        self,
        prefix: str = "",
        *,
        start: str | None = None,
        end: str | None = None,
        reverse: bool = False,
        values: bool = False,
        page_size: int = 1000,
    ) -> AsyncIterator[ListedKey]:
        """Yield the keys that begin with a prefix. See `Client.keys`."""
        cursor = None
        while True:
            page = await self.page(
                prefix, start=start, end=end, reverse=reverse, values=values, limit=page_size, cursor=cursor
            )
            for entry in page.items:
                yield entry

            cursor = page.cursor
            if cursor is None:
                return

    async def watch(
        self,
        prefix: str = "",
        *,
        after: str = NOW,
        values: bool = False,
        wait_s: float = DEFAULT_WAIT_S,
        on_retry: OnRetry | None = None,
    ) -> AsyncIterator[Change]:
        """Yield the changes of the keys that begin with a prefix. See `Client.watch`."""
        async for page in self.watch_pages(prefix, after=after, values=values, wait_s=wait_s, on_retry=on_retry):
            for change in page.changes:
                yield change

    async def watch_pages(
        self,
        prefix: str = "",
        *,
        after: str = NOW,
        values: bool = False,
        wait_s: float = DEFAULT_WAIT_S,
        on_retry: OnRetry | None = None,
    ) -> AsyncIterator[ChangePage]:
        """Yield pages of changes. See `Client.watch_pages`."""
        watch = Watch(self._retries, prefix, after, values=values, wait_s=wait_s, on_retry=on_retry)
        while page := await self._run_steps(self._read_page(watch)):
            yield page

    def lock(
        self,
        name: str,
        *,
        ttl_s: float | timedelta = DEFAULT_LOCK_TTL_S,
        timeout_s: float | None = None,
        keys: Mapping[str, Any] | None = None,
        owner: str | None = None,
    ) -> AsyncLock:
        """Return a lock for one `async with` block. See `Client.lock`."""
        return AsyncLock(self._build_lock_state(name, ttl_s, timeout_s, keys, owner), self._run_without_budgets)

    @property
    def admin(self) -> AsyncAdmin:
        """The administration of the node."""
        return AsyncAdmin(AdminOperations(self._retrier, self._tracker), self._run_steps)

    async def close(self) -> None:
        """Close the connections and the mirrors, end the watches, and empty the near cache.

        Entering the client opens it again.
        """
        if self._owns_connections:
            self._close_copies()
            await self._connections.close()

    async def __aenter__(self) -> Self:
        return self._reopen()

    async def __aexit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.close()

    def _start_steps(self, steps: Steps[None]) -> None:
        self._connections.get().start_task(partial(self._run_steps, steps), name="kvcore-near-cache")

    def _carry_out(self, step: Attempt | Wait | float) -> Coroutine[Any, Any, object]:
        return self._connections.get().send(step) if isinstance(step, Attempt) else self._pause(step)

    async def _pause(self, step: Wait | float) -> None:
        if isinstance(step, Wait):
            with suppress(TimeoutError):
                await asyncio.wait_for(asyncio.wrap_future(step.future), step.timeout_s)
        elif self._sleep:
            await self._sleep(step)
        else:
            for part_s in self._divide_pause(step):
                await asyncio.sleep(part_s)  # in parts, so that `close` can end the pause

    def _run_steps[T](self, steps: Steps[T]) -> Coroutine[Any, Any, T]:
        return self._run_without_budgets(self._limit(steps))

    async def _run_without_budgets[T](self, steps: Steps[T]) -> T:
        return await self._drive(steps, self._carry_out)
