"""A cache backend for Django. See docs/adapters.md."""

from __future__ import annotations

import logging
import pickle
from collections.abc import Hashable, Iterable, Mapping
from contextlib import suppress
from functools import cache
from ssl import SSLContext
from typing import Any, Final

from asgiref.sync import sync_to_async
from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache
from django.core.exceptions import ImproperlyConfigured

from kvcore.client import Client, Delete, Put, Retries, Value
from kvcore.contrib._mapping import escape, to_ttl_s
from kvcore.errors import (
    ConditionFailedError,
    CounterOverflowError,
    KeyNotFoundError,
    KvcoreError,
    ValueGoneError,
    ValueTooLargeError,
    WrongTypeError,
)

__all__ = ("KvcoreCache",)

_PICKLE: Final = "application/x-python-pickle"
_PICKLE_PROTOCOL: Final = 5
"""Fixed, so that processes on different versions of Python can share a cache."""
_OPTIONS: Final = frozenset({"token", "retries", "ssl_context", "MAX_ENTRIES", "CULL_FREQUENCY"})
"""Django allows the last two for every backend. They have no effect here."""

_logger: Final = logging.getLogger(__name__)


class KvcoreCache(BaseCache):
    """A Django cache in the keys that begin with `django/<KEY_PREFIX>/`.

    `LOCATION` is the URL of a node or a load balancer. `OPTIONS` can have the `token`, `retries` and `ssl_context` of a
    `Client`. Timeouts are in seconds, and are rounded up to whole ones. All methods can raise the errors of `Client`.

    Values are pickled. Anyone who can write these keys can run code in the application.

    Raises:
        ImproperlyConfigured: `LOCATION` is not one URL, or an option is unknown.
        TypeError: an option has a wrong type.
    """

    def __init__(self, location: str, params: dict[str, Any]) -> None:
        super().__init__(params)
        options = params.get("OPTIONS", {})
        if not location or not isinstance(location, str):
            raise ImproperlyConfigured("set the LOCATION of the cache to one URL, such as http://127.0.0.1:8000")
        if unknown := sorted(options.keys() - _OPTIONS):
            raise ImproperlyConfigured(
                f"remove {', '.join(unknown)} from OPTIONS: kvcore takes token, retries and ssl_context"
            )
        arguments = (location, options.get("token"), options.get("retries"), options.get("ssl_context"))
        # The cache would refuse a dict as "unhashable", before the client can say what to pass.
        is_hashable = all(isinstance(argument, Hashable) for argument in arguments)
        self._client = (_get_shared_client if is_hashable else _get_shared_client.__wrapped__)(*arguments)
        self._prefix = f"django/{escape(str(self.key_prefix))}/"

    def get_backend_timeout(self, timeout: float | None = DEFAULT_TIMEOUT) -> int | None:
        """Return a timeout in whole seconds: 0 if the key expires at once, or None if it never does."""
        if timeout is DEFAULT_TIMEOUT:
            timeout = self.default_timeout
        return None if timeout is None else to_ttl_s(timeout)

    def get(self, key: Any, default: Any = None, version: int | None = None) -> Any:
        """Return the value of a key, or `default` if the key does not exist."""
        value = self._client.get(self._build_key(key, version))
        return default if value is None else _decode(value)

    def get_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        """Return the values of the keys that exist."""
        names = {self._build_key(key, version): key for key in keys}
        return {names[key]: _decode(value) for key, value in self._client.get_many(names).items()}

    def has_key(self, key: Any, version: int | None = None) -> bool:
        """Return True if a key exists."""
        return self._client.get(self._build_key(key, version)) is not None

    def set(self, key: Any, value: Any, timeout: float | None = DEFAULT_TIMEOUT, version: int | None = None) -> None:
        """Write a value. If it is too large, log a warning and delete the key, so that no old value stays."""
        full_key, ttl_s = self._build_key(key, version), self.get_backend_timeout(timeout)
        data, media_type = _encode(value)
        if ttl_s == 0:
            self._client.delete(full_key)
            return
        try:
            self._client.put(full_key, data, media_type=media_type, ttl_s=ttl_s)
        except ValueTooLargeError as error:
            _log_too_large(error)
            self._client.delete(full_key)

    def set_many(
        self, data: Mapping[Any, Any], timeout: float | None = DEFAULT_TIMEOUT, version: int | None = None
    ) -> list[Any]:
        """Write values as `set` does, and return the keys of those that are too large."""
        ttl_s = self.get_backend_timeout(timeout)
        if ttl_s == 0:
            self.delete_many(data, version)
            return []
        puts = [Put(self._build_key(key, version), *_encode(value), ttl_s=ttl_s) for key, value in data.items()]
        try:
            results = self._client.batch(puts)
        except ValueTooLargeError as error:  # a single value that exceeds the limit of a whole batch
            results = [error]
        too_large = []
        for key, result in zip(data, results, strict=True):
            if isinstance(result, ValueTooLargeError):
                _log_too_large(result)
                too_large.append(key)
            elif isinstance(result, KvcoreError):
                raise result
        self.delete_many(too_large, version)
        return too_large

    def add(self, key: Any, value: Any, timeout: float | None = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        """Write a value if the key does not exist, atomically.

        Return False if it exists, or if the value is too large.
        """
        full_key, ttl_s = self._build_key(key, version), self.get_backend_timeout(timeout)
        data, media_type = _encode(value)
        if ttl_s == 0:
            return self._client.get(full_key) is None
        try:
            self._client.put(full_key, data, media_type=media_type, ttl_s=ttl_s, if_absent=True)
        except ConditionFailedError:
            return False
        except ValueTooLargeError as error:
            _log_too_large(error)
            return False
        return True

    def touch(self, key: Any, timeout: float | None = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        """Give a key a new timeout. Return False if the key does not exist."""
        ttl_s = self.get_backend_timeout(timeout)
        if ttl_s == 0:
            return self.delete(key, version)
        try:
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
        self._client.delete_many([self._build_key(key, version) for key in keys])

    def clear(self) -> None:
        """Delete the keys that have the `KEY_PREFIX` of this cache, in all versions."""
        self._client.delete_prefix(self._prefix)

    # BaseCache runs most methods in a thread. But it builds these four from single reads and writes, which is slow, and
    # not atomic for `aincr`.

    async def aincr(self, key: Any, delta: int = 1, version: int | None = None) -> int:
        """See `incr`."""
        return await sync_to_async(self.incr)(key, delta, version)

    async def aget_many(self, keys: Iterable[Any], version: int | None = None) -> dict[Any, Any]:
        """See `get_many`."""
        return await sync_to_async(self.get_many)(keys, version)

    async def aset_many(
        self,
        data: Mapping[Any, Any],
        timeout: float | None = DEFAULT_TIMEOUT,  # noqa: ASYNC109 - Django's name for the time to live
        version: int | None = None,
    ) -> list[Any]:
        """See `set_many`."""
        return await sync_to_async(self.set_many)(data, timeout, version)

    async def adelete_many(self, keys: Iterable[Any], version: int | None = None) -> None:
        """See `delete_many`."""
        await sync_to_async(self.delete_many)(keys, version)

    def _build_key(self, key: Any, version: int | None) -> str:
        return self._prefix + escape(self.make_and_validate_key(key, version))


@cache
def _get_shared_client(url: str, token: str | None, retries: Retries | None, ssl_context: SSLContext | None) -> Client:
    """Return a client that lives as long as the process. Django creates a backend for each thread or async request."""
    return Client(url, token=token, retries=retries, ssl_context=ssl_context)


def _encode(value: Any) -> tuple[Any, str | None]:
    """Return what to write, and its media type. An integer stays JSON, so that the node can increment it."""
    if type(value) is int and -(2**63) <= value < 2**63:  # a bool or an enum must keep its type
        return value, None
    return pickle.dumps(value, _PICKLE_PROTOCOL), _PICKLE


def _decode(value: Value) -> Any:
    return value.json() if value.is_json else pickle.loads(value.data)  # noqa: S301 - Django caches any object


def _log_too_large(error: ValueTooLargeError) -> None:
    _logger.warning("A value was not cached: %s. To cache it, raise limits.max_value_bytes on the nodes.", error)
