"""A store for Litestar's sessions, response cache and rate limits. See docs/use/adapters.md."""

from collections.abc import Collection
from contextlib import suppress
from copy import copy
from datetime import UTC, datetime, timedelta
from functools import cache, partial
from ssl import SSLContext
from types import TracebackType
from typing import Self

from litestar.stores.base import NamespacedStore

from kvcore.client import AsyncClient, NearCacheStats, Retries
from kvcore.contrib._mapping import DEFAULT_RETRIES, EXPIRES_AT_ONCE, escape, map_prefixes, to_ttl_s
from kvcore.errors import ConditionFailedError, ValueGoneError

__all__ = ("KvcoreStore",)


class KvcoreStore(NamespacedStore):
    """A Litestar store in the keys that begin with `<namespace>/`.

    `url`, `token`, `retries`, `ssl_context`, `cache_max_bytes` and `stale_if_error_s` are those of `AsyncClient`, and
    all methods can raise its errors. A call gives up after 5 seconds, or after the `deadline_s` of `retries`.
    `cache_prefixes` has the beginnings of keys for the near cache; "pages/" also names a child namespace.
    Durations are seconds or a `timedelta`, and are rounded up to whole seconds.

    Leaving the store as a context manager closes its connections, which its children share. The next call opens new
    ones.

    Raises:
        SettingsError: `url` is invalid.
        ValueError: `namespace` is empty.
    """

    __slots__ = ("_deadline_s", "_get_client")

    namespace: str

    def __init__(
        self,
        url: str,
        *,
        token: str | None = None,
        retries: Retries | None = None,
        ssl_context: SSLContext | None = None,
        namespace: str = "litestar",
        cache_prefixes: Collection[str] = (),
        cache_max_bytes: int | None = None,
        stale_if_error_s: float | timedelta | None = None,
    ) -> None:
        if not namespace:
            raise ValueError("namespace must not be empty: it keeps delete_all from deleting other keys")
        self.namespace = namespace

        def to_key_prefixes(prefix: str) -> list[str]:
            in_this_namespace = self._build_key(prefix)
            in_child_namespace = "/".join([namespace, *map(escape, prefix.split("/"))])
            return [in_this_namespace, in_child_namespace]

        prefixes = map_prefixes(cache_prefixes, to_key_prefixes)
        retries = DEFAULT_RETRIES if retries is None else retries
        create_client = partial(
            AsyncClient,
            url,
            token=token,
            retries=retries,
            ssl_context=ssl_context,
            cache_prefixes=prefixes,
            cache_max_bytes=cache_max_bytes,
            stale_if_error_s=stale_if_error_s,
        )

        # The client is created on demand and then kept, so that the store can get a new one after it was closed.
        self._get_client = cache(create_client)
        self._get_client()  # report an invalid URL when the application starts
        self._deadline_s = retries.deadline_s

    def with_namespace(self, namespace: str) -> Self:
        """Return a store in a child namespace, which uses the same connections."""
        child = copy(self)
        child.namespace = self._build_key(namespace)
        return child

    def near_cache_stats(self) -> NearCacheStats:
        """Return the hits, misses and size of the near cache in this process, which the children share."""
        return self._get_client().near_cache_stats()

    async def set(self, key: str, value: str | bytes, expires_in: int | timedelta | None = None) -> None:
        """Write a value. Text is stored as UTF-8. The key does not expire if `expires_in` is None or 0.

        If the write fails, delete the key, so that no old value stays, and raise the error.

        Raises:
            ValueTooLargeError: the value exceeds `limits.max_value_bytes`.
        """
        ttl_s = to_ttl_s(expires_in) if expires_in else None
        if ttl_s == EXPIRES_AT_ONCE:
            await self.delete(key)
            return

        client = self._get_client().with_time_budget(self._deadline_s)
        try:
            await client.put(self._build_key(key), _to_bytes(value), ttl_s=ttl_s)
        except Exception as error:  # also text that cannot be encoded; raised again
            with suppress(type(error)):  # the same failure again says nothing new
                await client.delete(self._build_key(key))
            raise

    async def get(self, key: str, renew_for: int | timedelta | None = None) -> bytes | None:
        """Return the value of a key, or None. If the key has an expiry, move it to `renew_for` from now.

        A stale value is returned without a new expiry, because kvcore is unavailable.
        """
        client = self._get_client()
        if renew_for:
            client = client.with_time_budget(self._deadline_s)

        full_key = self._build_key(key)
        value = await client.get(full_key)
        if value is None:
            return None

        if renew_for and value.expires_at is not None and not value.is_stale:
            # If the key has changed since the read, that later write, renewal or delete decides the expiry.
            with suppress(ConditionFailedError, ValueGoneError):
                await _renew(client, full_key, value.version, to_ttl_s(renew_for))
        return value.data

    async def delete(self, key: str) -> None:
        """Delete a key, if it exists. Return when kvcore has stored the delete."""
        # A cache loss could hide a logout that is only in the queue.
        await self._get_client().delete(self._build_key(key), ack="stored")

    async def delete_all(self) -> None:
        """Delete the keys of this namespace and its children. Return when kvcore has stored the deletes."""
        await self._get_client().delete_prefix(f"{self.namespace}/", undo=False, ack="stored")

    async def exists(self, key: str) -> bool:
        """Return True if a key exists."""
        return await self.get(key) is not None

    async def expires_in(self, key: str) -> int | None:
        """Return the seconds until a key expires, by the clock of this machine, or None if the key does not exist.

        Return -1 if the key has no expiry, as `RedisStore` and `MemoryStore` of Litestar 2.25 do.
        """
        value = await self._get_client().get(self._build_key(key))
        if value is None:
            return None
        if value.expires_at is None:
            return -1
        return max(0, round((value.expires_at - datetime.now(UTC)).total_seconds()))

    async def __aexit__(
        self, exc_type: type[BaseException] | None, exc_val: BaseException | None, exc_tb: TracebackType | None
    ) -> None:
        # Shutdown hooks can still use the store, and tests start one application many times.
        client = self._get_client()
        self._get_client.cache_clear()
        await client.close()

    def _build_key(self, name: str) -> str:
        return f"{self.namespace}/{escape(name)}"


def _to_bytes(value: object) -> bytes:
    if isinstance(value, str):
        return value.encode()
    if isinstance(value, bytes | bytearray | memoryview):
        return bytes(value)
    raise TypeError(f"a Litestar store takes bytes or a string, not {type(value).__name__}: serialize the value first")


async def _renew(client: AsyncClient, full_key: str, version: str, ttl_s: int) -> None:
    if ttl_s == EXPIRES_AT_ONCE:
        await client.delete(full_key, if_match=version)
    else:
        await client.expire(full_key, ttl_s, if_match=version)
