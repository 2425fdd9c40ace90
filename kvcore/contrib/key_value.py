"""A store for py-key-value, the storage interface of FastMCP. See docs/use/fastmcp.md."""

import math
from collections.abc import Sequence
from datetime import datetime
from typing import Any, Literal
from urllib.parse import unquote

from key_value.aio.errors import SerializationError
from key_value.aio.stores.base import (
    BaseDestroyCollectionStore,
    BaseDestroyStore,
    BaseEnumerateCollectionsStore,
    BaseEnumerateKeysStore,
    ManagedEntry,
)

from kvcore.client import AsyncClient, Delete, Value
from kvcore.contrib._mapping import DIGEST_MARK, escape, to_ttl_s
from kvcore.errors import ConditionFailedError, KvcoreError

__all__ = ("KvcoreStore",)


class KvcoreStore(BaseEnumerateKeysStore, BaseEnumerateCollectionsStore, BaseDestroyCollectionStore, BaseDestroyStore):
    """A py-key-value store in the keys `<namespace>/<collection>/<key>`.

    All methods can raise the errors of `client`, which the store does not close. A write returns when kvcore has stored
    it, so that not even a loss of the cache can hide a new token or bring a deleted one back.

    Raises:
        ValueError: `namespace` is empty or has a slash.
    """

    def __init__(self, client: AsyncClient, *, namespace: str, default_collection: str | None = None) -> None:
        if not namespace or "/" in namespace:
            raise ValueError("namespace must be a name without a slash, so that it cannot overlap another namespace")

        super().__init__(default_collection=default_collection, stable_api=True)
        self._client = client
        self._prefix = f"{namespace}/"

    async def _get_managed_entry(self, *, collection: str, key: str) -> ManagedEntry | None:
        return self._decode(await self._client.get(self._build_key(collection, key)))

    async def _get_managed_entries(self, *, collection: str, keys: Sequence[str]) -> list[ManagedEntry | None]:
        full_keys = [self._build_key(collection, key) for key in keys]
        values = await self._client.get_many(full_keys)
        return [self._decode(values.get(full_key)) for full_key in full_keys]

    async def _put_managed_entry(self, *, collection: str, key: str, managed_entry: ManagedEntry) -> None:
        await self._client.put(
            self._build_key(collection, key),
            self._encode(collection, key, managed_entry),
            media_type="application/json",
            ttl_s=_round_ttl(managed_entry.ttl),
            ack="stored",
        )

    async def _put_managed_entries(
        self,
        *,
        collection: str,
        keys: Sequence[str],
        managed_entries: Sequence[ManagedEntry],
        ttl: float | None,
        created_at: datetime,
        expires_at: datetime | None,
    ) -> None:
        values = {
            self._build_key(collection, key): self._encode(collection, key, entry)
            for key, entry in zip(keys, managed_entries, strict=True)
        }
        await self._client.put_many(values, media_type="application/json", ttl_s=_round_ttl(ttl), ack="stored")

    async def _delete_managed_entry(self, *, key: str, collection: str) -> bool:
        return await self._delete_managed_entries(keys=[key], collection=collection) == 1

    async def _delete_managed_entries(self, *, keys: Sequence[str], collection: str) -> int:
        # With the condition, only one of many concurrent callers learns that it has deleted a key.
        results = await self._client.batch([Delete(self._build_key(collection, key), if_match="*") for key in keys])
        for result in results:
            if isinstance(result, KvcoreError) and not isinstance(result, ConditionFailedError):
                raise result
        return sum(not isinstance(result, KvcoreError) for result in results)

    async def _get_collection_keys(self, *, collection: str, limit: int | None = None) -> list[str]:
        return await self._list_names("key", self._build_key(collection, ""), limit)

    async def _get_collection_names(self, *, limit: int | None = None) -> list[str]:
        return await self._list_names("collection", self._prefix, limit)

    async def _delete_collection(self, *, collection: str) -> bool:
        result = await self._client.delete_prefix(self._build_key(collection, ""), undo=False, ack="stored")
        return result.deleted > 0

    async def _delete_store(self) -> bool:
        await self._client.delete_prefix(self._prefix, undo=False, ack="stored")
        return True

    def _build_key(self, collection: str, key: str) -> str:
        return f"{self._prefix}{escape(collection)}/{escape(key)}"

    def _encode(self, collection: str, key: str, entry: ManagedEntry) -> bytes:
        """Return the library's JSON document, which has the value, the exact time of its expiry, and both names."""
        document = self._serialization_adapter.dump_json(entry, key=key, collection=collection)
        _check_plain_json(dict(entry.value))
        return document.encode()

    def _decode(self, value: Value | None) -> ManagedEntry | None:
        return None if value is None else self._serialization_adapter.load_json(value.text())

    async def _list_names(self, kind: Literal["collection", "key"], prefix: str, limit: int | None) -> list[str]:
        """Return the names of the keys or of the collections directly below a prefix."""
        names: list[str] = []
        cursor = None
        while limit is None or len(names) < limit:
            page = await self._client.page(prefix, delimiter="/", cursor=cursor)
            paths = page.prefixes if kind == "collection" else [item.key for item in page.items]
            for path in paths:
                segment = path.removeprefix(prefix).removesuffix("/")
                if not segment.startswith(DIGEST_MARK):
                    names.append(unquote(segment, errors="surrogatepass"))
                    continue

                # Only a stored document has the long name.
                async for item in self._client.keys(path, values=True, page_size=1):
                    if item.value is not None:
                        names.append(item.value.json()[kind])
                        break

            cursor = page.cursor
            if cursor is None:
                break

        return names[:limit]


def _check_plain_json(value: Any) -> None:
    """Raise SerializationError where the library would write a tuple as a list, or the dict key 1 as "1"."""
    if type(value) in (dict, frozendict) and all(type(name) is str for name in value):
        _check_plain_json(list(value.values()))
    elif type(value) is list:
        for item in value:
            _check_plain_json(item)
    elif type(value) not in (str, int, bool, type(None)) and not (type(value) is float and math.isfinite(value)):
        raise SerializationError(
            f"this {type(value).__name__} would not come back from JSON:"
            " use dicts with string keys, lists, strings, finite numbers, booleans and None"
        )


def _round_ttl(seconds: float | None) -> int | None:
    """Return a TTL in whole seconds. The library itself hides an entry from the exact time of its expiry on."""
    return None if seconds is None else max(1, to_ttl_s(seconds))
