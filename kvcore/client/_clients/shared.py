"""What `Client` and `AsyncClient` share: their arguments, their parts, and the methods that send no request."""

import time
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from contextlib import suppress
from datetime import timedelta
from functools import partial
from ssl import SSLContext
from threading import Semaphore
from types import coroutine
from typing import Any, ClassVar, Final, NoReturn, Self

from msgspec import UNSET, DecodeError
from msgspec.structs import replace

from kvcore.client._calls.outages import FALLBACK_WAIT_S, Breakers, TimeBudget
from kvcore.client._calls.responses import ReceivedResponse, get_version, is_foreign_outage, json_parser
from kvcore.client._calls.retry import MAX_ATTEMPT_S, Call, Retrier, Retries, Steps, run_steps
from kvcore.client._endpoint.endpoint import Endpoint
from kvcore.client._feed.watch import Watch
from kvcore.client._locks.state import LockState
from kvcore.client._memoize.decorator import Memoizer
from kvcore.client._mirrors.follower import MAX_AGE_S, MirrorOptions
from kvcore.client._near_cache import NearCacheStats
from kvcore.client._near_cache.requests import NearCache
from kvcore.client._operations import Operations
from kvcore.client._operations.tracker import Tracker
from kvcore.client._operations.update import Updater
from kvcore.client._per_process import PerProcess
from kvcore.client._transport.connections import AsyncConnections, Connections
from kvcore.client._values.arguments import to_float, to_int, to_str
from kvcore.errors import RequestError, SettingsError, UnauthenticatedError
from kvcore.system.secret import Secret
from kvcore.wire.changes import ChangePage
from kvcore.wire.health import Alive
from kvcore.wire.records import decode_value

DEFAULT_WAIT_S: Final = 20
DEFAULT_LOCK_TTL_S: Final = 30
_DEFAULT_CACHE_BYTES: Final = 64 << 20
DEFAULT_MIRROR_BYTES: Final = 256 << 20
_CLOSE_CHECK_S: Final = 0.1
"""How often a pause checks whether the client was closed."""
_SHORT_FILL_TIMEOUT_S: Final = 0.9
"""A node with a queue reports a store that hangs after 0.8 s. The rest of the second is for asking the node's cache."""
_MAX_LOCK_WATCHES: Final = 50
"""The most locks that wait on the change feed. Each of them takes a connection, and is woken by every release."""
_SSL_CONTEXT_BASE: Final = SSLContext.__mro__[-2]
"""The base class of all contexts. gevent replaces `SSLContext`, so an older context is not an instance of it."""

type OnChange[T] = Callable[[str, T | None, T | None], object]


class BaseClient[Pool: (Connections, AsyncConnections)]:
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

        stale_if_error_s = to_seconds("stale_if_error_s", 0 if stale_if_error_s is None else stale_if_error_s)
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
        budget = TimeBudget(to_seconds("budget_s", budget_s), self._clock, self._breakers if has_fallback else None)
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
            max_age_s=max(MAX_AGE_S, to_seconds("stale_if_error_s", stale_if_error_s or 0)),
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


def to_seconds(name: str, duration: float | timedelta) -> float:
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
