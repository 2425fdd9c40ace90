"""A cache backend and a session engine for Django. See docs/use/adapters.md."""

import pickle
from collections.abc import Hashable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from copy import copy
from datetime import timedelta
from functools import cache
from typing import Any, Final

from asgiref.sync import sync_to_async
from django.conf import settings
from django.contrib.sessions.backends.base import VALID_KEY_CHARS, CreateError, SessionBase, UpdateError
from django.core.cache import caches
from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache
from django.core.exceptions import ImproperlyConfigured
from django.utils.crypto import get_random_string

from kvcore.client import Client, Delete, Get, NearCacheStats, Put, Value
from kvcore.contrib._mapping import DEFAULT_RETRIES, EXPIRES_AT_ONCE, escape, map_prefixes, to_ttl_s
from kvcore.errors import (
    ConditionFailedError,
    CounterOverflowError,
    KeyNotFoundError,
    KvcoreError,
    UnavailableError,
    ValueGoneError,
    ValueTooLargeError,
    WrongTypeError,
)

__all__ = ("KvcoreCache", "SessionStore")

_PICKLE: Final = "application/x-python-pickle"
_PICKLE_PROTOCOL: Final = 5
"""Fixed, so that processes on different versions of Python can share a cache."""
_OPTIONS: Final = (
    "token",
    "retries",
    "ssl_context",
    "cache_prefixes",
    "cache_max_bytes",
    "stale_if_error_s",
    "ignore_errors",
)
_IGNORED_OPTIONS: Final = ("MAX_ENTRIES", "CULL_FREQUENCY")
"""Django allows these for every backend."""
_FALLBACK_WAIT_S: Final = 1.0
_CACHED_SESSION_ENGINES: Final = (
    "django.contrib.sessions.backends.cache",
    "django.contrib.sessions.backends.cached_db",
)
_MISSING: Final = object()


class KvcoreCache(BaseCache):
    """A Django cache in the keys that begin with `django/<KEY_PREFIX>/`.

    `LOCATION` is the URL of a node or a load balancer. `OPTIONS` can have the `token`, `retries`, `ssl_context`,
    `cache_prefixes`, `cache_max_bytes` and `stale_if_error_s` of a `Client`. The prefixes are those of Django's keys.
    Timeouts are seconds or a `timedelta`, and are rounded up to whole seconds.

    All methods can raise the errors of `Client`. A call gives up after 5 seconds, or after the `deadline_s` of
    `retries`. With the option `"ignore_errors": True`, reads, `set`, `set_many` and `get_or_set` wait at most a second,
    and raise no `UnavailableError`: a read is a miss, and a write is dropped, which can leave an old value.

    Values are pickled. Anyone who can write these keys can run code in the application.

    Raises:
        ImproperlyConfigured: `LOCATION` is not one URL, an option is unknown, or `ignore_errors` would cover sessions.
        TypeError: an option has a wrong type.
    """

    def __init__(self, location: str, params: dict[str, Any]) -> None:
        super().__init__(params)
        if isinstance(params.get("TIMEOUT"), timedelta):  # Django has silently replaced it with 300 seconds
            self.default_timeout = to_ttl_s(params["TIMEOUT"])

        options = {name: value for name, value in params.get("OPTIONS", {}).items() if name not in _IGNORED_OPTIONS}
        if not location or not isinstance(location, str):
            raise ImproperlyConfigured("set the LOCATION of the cache to one URL, such as http://127.0.0.1:8000")
        unknown = sorted(options.keys() - _OPTIONS)
        if unknown:
            raise ImproperlyConfigured(f"remove {', '.join(unknown)} from OPTIONS: kvcore takes {', '.join(_OPTIONS)}")

        self._ignores_errors = options.pop("ignore_errors", False)
        _check_ignore_errors(self._ignores_errors, params)

        if options.get("retries") is None:
            options["retries"] = DEFAULT_RETRIES

        self._prefix = f"django/{escape(str(self.key_prefix))}/"

        def to_key_prefixes(prefix: str) -> list[str]:
            django_prefix = self.make_key(prefix) if prefix else ""  # an empty prefix covers the keys of all versions
            return [self._prefix + escape(django_prefix)]

        options["cache_prefixes"] = map_prefixes(options.get("cache_prefixes", ()), to_key_prefixes)

        # Caches with the same options share a client. But `functools.cache` would refuse a dict as "unhashable", before
        # the client can say what to pass. So such options go to the function without its cache, `__wrapped__`.
        is_hashable = all(isinstance(argument, Hashable) for argument in options.values())
        get_client = _get_shared_client if is_hashable else _get_shared_client.__wrapped__
        self._client = get_client(location, **options)
        self._deadline_s = options["retries"].deadline_s
        self._near_prefixes = options["cache_prefixes"]

    def near_cache_stats(self) -> NearCacheStats:
        """Return the hits, misses and size of the near cache in this process."""
        return self._client.near_cache_stats()

    def get_backend_timeout(self, timeout: float | timedelta | None = DEFAULT_TIMEOUT) -> int | None:
        """Return a timeout in whole seconds: 0 if the key expires at once, or None if it never does."""
        if timeout is DEFAULT_TIMEOUT:
            timeout = self.default_timeout
        return None if timeout is None else to_ttl_s(timeout)

    def get(self, key: Any, default: Any = None, version: int | None = None) -> Any:
        """Return the value of a key, or `default` if the key does not exist.

        Raises:
            WrongTypeError: another program wrote the value, and it is not JSON.
        """
        full_key = self._build_key(key, version)
        value = self._get_or_miss(full_key) if self._ignores_errors else self._client.get(full_key)
        return default if value is None else _decode(key, value)

    def get_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        """Return the values of the keys that exist."""
        names = {self._build_key(key, version): key for key in keys}
        values = self._get_available(list(names)) if self._ignores_errors else self._begin_call().get_many(names)
        return {names[key]: _decode(names[key], value) for key, value in values.items()}

    def has_key(self, key: Any, version: int | None = None) -> bool:
        """Return True if a key exists."""
        full_key = self._build_key(key, version)
        value = self._get_or_miss(full_key) if self._ignores_errors else self._client.get(full_key)
        return value is not None

    def get_or_set(
        self, key: Any, default: Any, timeout: float | timedelta | None = DEFAULT_TIMEOUT, version: int | None = None
    ) -> Any:
        """Return the value of a key. If the key does not exist, add `default`, or its result if it is callable."""
        cache = self._bind(self._begin_call(may_ignore_errors=True))
        with suppress(*self._ignored_errors):
            value = cache.get(key, _MISSING, version)
            if value is not _MISSING:
                return value

        value = default() if callable(default) else default
        with suppress(*self._ignored_errors):
            cache.add(key, value, timeout, version)
            return cache.get(key, value, version)  # another process may have added its value first
        return value

    def set(
        self, key: Any, value: Any, timeout: float | timedelta | None = DEFAULT_TIMEOUT, version: int | None = None
    ) -> None:
        """Write a value. If that fails, delete the key, so that no old value stays, and raise the error.

        Raises:
            ValueTooLargeError: the value exceeds `limits.max_value_bytes`.
        """
        full_key = self._build_key(key, version)
        ttl_s = self.get_backend_timeout(timeout)
        client = self._begin_call(may_ignore_errors=True)

        with suppress(*self._ignored_errors):
            if ttl_s == EXPIRES_AT_ONCE:
                client.delete(full_key)
                return

            with self._delete_on_error(client, [full_key]):
                data, media_type = _encode(value)
                client.put(full_key, data, media_type=media_type, ttl_s=ttl_s)

    def set_many(
        self, data: Mapping[Any, Any], timeout: float | timedelta | None = DEFAULT_TIMEOUT, version: int | None = None
    ) -> list[Any]:
        """Write values, and delete the keys whose write fails.

        Return the keys whose values are too large, or all keys after an ignored error. Raise any other error.
        """
        with suppress(*self._ignored_errors):
            return self._set_many(data, self.get_backend_timeout(timeout), version)
        return list(data)

    def _set_many(self, data: Mapping[Any, Any], ttl_s: int | None, version: int | None) -> list[Any]:
        full_keys = {key: self._build_key(key, version) for key in data}
        client = self._begin_call(may_ignore_errors=True)
        if ttl_s == EXPIRES_AT_ONCE:
            client.delete_many(full_keys.values())
            return []

        with self._delete_on_error(client, full_keys.values()):
            puts = [Put(full_keys[key], *_encode(value), ttl_s=ttl_s) for key, value in data.items()]
            try:
                results = client.batch(puts)
            except ValueTooLargeError as error:  # a single value that exceeds the limit of a whole batch
                results = [error]

        # A key whose write has failed must not keep its old value. So all failed keys are deleted in either case: by
        # `_delete_on_error` before an error is raised, or at the end if the values were only too large.
        errors = {key: result for key, result in zip(data, results, strict=True) if isinstance(result, KvcoreError)}
        failed_keys = [full_keys[key] for key in errors]
        for failure in errors.values():
            if not isinstance(failure, ValueTooLargeError):
                with self._delete_on_error(client, failed_keys):
                    raise failure

        client.delete_many(failed_keys)
        return list(errors)

    def add(
        self, key: Any, value: Any, timeout: float | timedelta | None = DEFAULT_TIMEOUT, version: int | None = None
    ) -> bool:
        """Write a value if the key does not exist, atomically. Return False if it exists.

        Raises:
            ValueTooLargeError: the value exceeds `limits.max_value_bytes`.
        """
        full_key = self._build_key(key, version)
        ttl_s = self.get_backend_timeout(timeout)
        data, media_type = _encode(value)
        if ttl_s == EXPIRES_AT_ONCE:
            return self._client.get(full_key) is None

        try:
            self._client.put(full_key, data, media_type=media_type, ttl_s=ttl_s, if_absent=True)
        except ConditionFailedError:
            return False
        return True

    def touch(self, key: Any, timeout: float | timedelta | None = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        """Give a key a new timeout. Return False if the key does not exist."""
        ttl_s = self.get_backend_timeout(timeout)
        if ttl_s == EXPIRES_AT_ONCE:
            return self.delete(key, version)

        try:
            # This error means that the expiry was set, and only the value is missing from the response.
            with suppress(ValueGoneError):
                self._client.expire(self._build_key(key, version), ttl_s)
        except KeyNotFoundError:
            return False
        return True

    def incr(self, key: Any, delta: int = 1, version: int | None = None) -> int:
        """Add to an integer atomically, and return the result. The key keeps its expiry.

        Raises:
            ValueError: the key does not exist.
            TypeError: the value or `delta` is not an integer.
            OverflowError: the result does not fit into a signed 64-bit integer.
        """
        try:
            value = self._client.increment(self._build_key(key, version), delta, if_match="*")
        except ConditionFailedError:
            raise ValueError(f"Key '{key}' not found") from None
        except WrongTypeError as error:
            raise TypeError(f"the value of {key!r} is not a 64-bit integer") from error
        except CounterOverflowError as error:
            raise OverflowError(f"the value of {key!r} would not fit into 64 bits") from error
        return int(value.data)

    def incr_version(self, key: Any, delta: int = 1, version: int | None = None) -> int:
        """Move a value to another version, and return that version. This method never ignores an error.

        Raises:
            ValueError: the key does not exist.
        """
        return BaseCache.incr_version(self._bind(self._begin_call()), key, delta, version)

    def delete(self, key: Any, version: int | None = None) -> bool:
        """Delete a key. Return False if it did not exist."""
        try:
            # A conditional delete outside a transaction can fail while others overwrite the key.
            self._client.transaction([Delete(self._build_key(key, version), if_match="*")])
        except ConditionFailedError:
            return False
        return True

    def delete_many(self, keys: Iterable[Any], version: int | None = None) -> None:
        """Delete keys."""
        self._begin_call().delete_many([self._build_key(key, version) for key in keys], ack="stored")

    def clear(self) -> None:
        """Delete the keys that have the `KEY_PREFIX` of this cache, in all versions."""
        self._client.delete_prefix(self._prefix, undo=False, ack="stored")

    # BaseCache runs most methods in a thread. But it builds these from single reads and writes, which is slow, has no
    # common deadline, and is not atomic for `aincr`.

    async def aget_or_set(
        self,
        key: Any,
        default: Any,
        timeout: float | timedelta | None = DEFAULT_TIMEOUT,  # noqa: ASYNC109 - Django's name for the time to live
        version: int | None = None,
    ) -> Any:
        """See `get_or_set`."""
        return await sync_to_async(self.get_or_set)(key, default, timeout, version)

    async def aincr_version(self, key: Any, delta: int = 1, version: int | None = None) -> int:
        """See `incr_version`."""
        return await sync_to_async(self.incr_version)(key, delta, version)

    async def aincr(self, key: Any, delta: int = 1, version: int | None = None) -> int:
        """See `incr`."""
        return await sync_to_async(self.incr)(key, delta, version)

    async def aget_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        """See `get_many`."""
        return await sync_to_async(self.get_many)(keys, version)

    async def aset_many(
        self,
        data: Mapping[Any, Any],
        timeout: float | timedelta | None = DEFAULT_TIMEOUT,  # noqa: ASYNC109 - Django's name for the time to live
        version: int | None = None,
    ) -> list[Any]:
        """See `set_many`."""
        return await sync_to_async(self.set_many)(data, timeout, version)

    async def adelete_many(self, keys: Iterable[Any], version: int | None = None) -> None:
        """See `delete_many`."""
        await sync_to_async(self.delete_many)(keys, version)

    def _build_key(self, key: Any, version: int | None) -> str:
        return self._prefix + escape(self.make_and_validate_key(key, version))

    def _begin_call(self, *, may_ignore_errors: bool = False) -> Client:
        """Return a client with one time budget for all requests of a call."""
        if may_ignore_errors and self._ignores_errors:
            return self._client.with_time_budget(_FALLBACK_WAIT_S, has_fallback=True)
        return self._client.with_time_budget(self._deadline_s)

    def _bind(self, client: Client) -> KvcoreCache:
        """Return a copy of this cache that uses `client` and raises all errors, for a method that calls others."""
        bound = copy(self)
        vars(bound).update(_client=client, _ignores_errors=False)
        return bound

    @property
    def _ignored_errors(self) -> tuple[type[Exception], ...]:
        return (UnavailableError,) if self._ignores_errors else ()

    def _get_or_miss(self, full_key: str) -> Value | None:
        with suppress(UnavailableError):
            return self._begin_call(may_ignore_errors=True).get(full_key)
        return None

    def _get_available(self, full_keys: list[str]) -> dict[str, Value]:
        """Return the values that can be read now. `Client.get_many` fails as a whole if one key is unavailable."""
        client = self._begin_call(may_ignore_errors=True)
        near_keys = [key for key in full_keys if key.startswith(self._near_prefixes)]
        other_keys = [key for key in full_keys if not key.startswith(self._near_prefixes)]

        results: dict[str, object] = {}
        with suppress(UnavailableError):
            results.update(zip(other_keys, client.batch(map(Get, other_keys)), strict=True))
        for result in results.values():
            if isinstance(result, KvcoreError) and not isinstance(result, UnavailableError):
                raise result

        try:
            results.update(client.get_many(near_keys))
        except UnavailableError:
            for key in near_keys:
                with suppress(UnavailableError):
                    results[key] = client.get(key)

        return {key: result for key, result in results.items() if isinstance(result, Value)}

    @contextmanager
    def _delete_on_error(self, client: Client, full_keys: Iterable[str]) -> Iterator[None]:
        try:
            yield
        except Exception as error:  # also a value that cannot be pickled; raised again
            with suppress(type(error), *self._ignored_errors):  # the same failure again says nothing new
                client.delete_many(full_keys)
            raise


class SessionStore(SessionBase):
    """The sessions of `SESSION_ENGINE = "kvcore.contrib.django"`, in the keys below `django-sessions/<KEY_PREFIX>/`.

    It takes the client and `KEY_PREFIX` from the cache that `SESSION_CACHE_ALIAS` names. Each write waits until it is
    stored. All methods can raise the errors of `Client`. Django runs the async ones in a thread.

    Raises:
        ImproperlyConfigured: that cache is not a `KvcoreCache`.
    """

    _session_key: str | None

    def __init__(self, session_key: str | None = None) -> None:
        super().__init__(session_key)
        backend = caches[settings.SESSION_CACHE_ALIAS]
        if not isinstance(backend, KvcoreCache):
            raise ImproperlyConfigured(
                "set SESSION_CACHE_ALIAS to a cache whose BACKEND is kvcore.contrib.django.KvcoreCache"
            )

        self._client = backend._client  # noqa: SLF001 - a class of this module
        # Outside the prefix of the cache, so that clearing it logs nobody out.
        self._prefix = f"django-sessions/{escape(str(backend.key_prefix))}/"

    def load(self) -> dict[str, Any]:
        """Return the data of the session. If the session does not exist, forget its key."""
        value = self._read(self.session_key)
        if value is None:
            self._session_key = None
            return {}
        return self.decode(value.data.decode(errors="replace"))

    def exists(self, session_key: str | None) -> bool:
        """Return True if a session exists."""
        return self._read(session_key) is not None

    def create(self) -> None:
        """Save the data under a new key. If that fails, the session keeps the key that it had."""
        session_key = get_random_string(32, VALID_KEY_CHARS)  # too many to collide
        self._write(session_key, self._get_data(no_load=True), must_create=True)
        self._session_key = session_key
        self.modified = True

    def save(self, must_create: bool = False) -> None:
        """Write the session. If that fails, the saved session stays, as with Django's database engine.

        Raises:
            UpdateError: the session was deleted or has expired.
            CreateError: `must_create` is True, and the session exists.
            ValueTooLargeError: the compressed session exceeds `limits.max_value_bytes`.
        """
        session_key = self.session_key  # loading a missing session forgets it
        if session_key is None:
            self.create()
        else:
            self._write(session_key, self._get_data(no_load=must_create), must_create=must_create)

    def delete(self, session_key: str | None = None) -> None:
        """Delete a session, by default this one."""
        if session_key is None:
            session_key = self.session_key
        if session_key is not None:
            # A cache loss could hide a logout that is only in the queue.
            self._client.delete(self._prefix + escape(session_key), ack="stored")

    @classmethod
    def clear_expired(cls) -> None:
        """Do nothing. The store removes expired sessions."""

    def _get_data(self, *, no_load: bool) -> bytes:
        return self.encode(self._get_session(no_load)).encode()  # type: ignore[attr-defined] # not in the stubs

    def _read(self, session_key: str | None) -> Value | None:
        return self._client.get(self._prefix + escape(session_key)) if session_key else None

    def _write(self, session_key: str, data: bytes, *, must_create: bool) -> None:
        """Create or replace a session. If the session has expired already, delete it instead of replacing it."""
        full_key = self._prefix + escape(session_key)
        ttl_s = to_ttl_s(self.get_expiry_age())

        # The node checks the condition. After a check by a read, a logout could come before the write, and be undone.
        if_match = None if must_create else "*"
        try:
            if ttl_s != EXPIRES_AT_ONCE:
                self._client.put(
                    full_key, data, media_type="text/plain", ttl_s=ttl_s, if_match=if_match, if_absent=must_create
                )
            elif not must_create:
                self._client.delete(full_key, if_match=if_match)
        except ConditionFailedError:
            raise (CreateError if must_create else UpdateError) from None


def _check_ignore_errors(ignore_errors: object, params: Mapping[str, Any]) -> None:
    """Refuse a text such as "false", which would count as True, and a cache that would drop the writes of sessions."""
    if not isinstance(ignore_errors, bool):
        raise TypeError(f"ignore_errors must be True or False, not {type(ignore_errors).__name__}")

    if ignore_errors and settings.configured and settings.SESSION_ENGINE in _CACHED_SESSION_ENGINES:
        session_params = settings.CACHES.get(settings.SESSION_CACHE_ALIAS, {})
        if session_params.get("OPTIONS") is params["OPTIONS"]:
            raise ImproperlyConfigured(
                'ignore_errors would lose changes to sessions: set SESSION_ENGINE = "kvcore.contrib.django",'
                " or name another cache in SESSION_CACHE_ALIAS"
            )


@cache
def _get_shared_client(url: str, **options: Any) -> Client:
    """Return a client that lives as long as the process. Django creates a backend for each thread or async request."""
    return Client(url, **options)


def _encode(value: Any) -> tuple[Any, str | None]:
    """Return what to write, and its media type. An integer stays JSON, so that the node can increment it."""
    if type(value) is int and -(2**63) <= value < 2**63:  # a bool or an enum must keep its type
        return value, None
    return pickle.dumps(value, _PICKLE_PROTOCOL), _PICKLE


def _decode(key: Any, value: Value) -> Any:
    if value.media_type == _PICKLE:
        return pickle.loads(value.data)  # noqa: S301 - Django caches any object
    if value.is_json:
        return value.json()
    raise WrongTypeError(f"another program wrote {key!r} as {value.media_type}: delete the key, or change KEY_PREFIX")
