"""The operations of the cache as Redis commands.

A slot is a Redis key. A lease is stored as "L" and its token. An entry is stored as a msgpack array that begins with the
version, so the scripts read only the first bytes. Redis ends lifetimes, and evicts slots when its memory is full.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Any, ClassVar, Final, TypeVar

import msgspec
from redis import exceptions

from kvcore.backends import READ_BYTES, Ability, CachePage, CacheStats, Install, PoolStats, Refresh, Reserve
from kvcore.model import Entry, Version
from kvcore.slots import Reservation
from kvcore_cache_redis import ABILITIES
from kvcore_cache_redis.connections import translating
from kvcore_cache_redis.key_limit import KeyLimit, count_keys
from kvcore_cache_redis.master import Argument, Script
from kvcore_cache_redis.settings import RedisSettings
from kvcore_cache_redis.watch import Watch

__all__ = ("RedisCache", "open_redis")

# Limits of one command, since Redis executes commands one after the other.
_MAX_SLOTS: Final = 256
_MAX_BYTES: Final = 1 << 20

_READ: Final = Script("read")
_RESERVE: Final = Script("head", "put", "reserve")
_INSTALL: Final = Script("head", "put", "install")
_REFRESH: Final = Script("head", "put", "refresh")
_INVALIDATE: Final = Script("head", "invalidate")
_FENCE: Final = Script("fence")
_SCAN: Final = Script("head", "scan")

_FENCE_KEY: Final = ""  # not a valid key
_LEASE: Final = ord("L")
_GLOB_CHARACTER: Final = re.compile(r"[\\*?\[\]]")

_encode: Final = msgspec.msgpack.Encoder().encode
_decode: Final = msgspec.msgpack.Decoder(Entry).decode

T = TypeVar("T")


class RedisCache:
    """A cache in Redis: see `kvcore.backends.Cache`.

    With a server in cluster mode it acts like a cache that evicts everything at once. Errors would make the workers queue
    their refreshes forever.
    """

    abilities: ClassVar[frozenset[Ability]] = ABILITIES

    def __init__(self, watch: Watch, settings: RedisSettings) -> None:
        self._watch = watch
        self._settings = settings
        self.limit = KeyLimit(watch, settings.max_keys)

    async def read(self, keys: Sequence[str]) -> Sequence[Entry | None]:
        if not keys or self._watch.is_cluster:
            return [None] * len(keys)
        first = next(_parts(keys, len))  # the core asks for the others
        slots = await self._watch.master().run(_READ, first, [READ_BYTES])
        return [_entry(slot) for slot in slots]

    async def reserve(self, asked: Sequence[Reserve]) -> Sequence[Reservation]:
        if self._watch.is_cluster:
            return [Reservation(granted=True)] * len(asked)
        reservations: list[Reservation] = []
        for part in _parts(asked, lambda ask: len(ask.key)):
            arguments: list[Argument] = []
            for ask in part:
                arguments += (ask.token, "reader" if ask.reader else "writer", ask.lifetime_ms)
            answers = await self._watch.master().run(_RESERVE, [ask.key for ask in part], arguments)
            reservations += map(_reservation, answers)
        return reservations

    async def install(self, installs: Sequence[Install]) -> Sequence[bool]:
        if self._watch.is_cluster:
            return [False] * len(installs)
        shown: list[bool] = []
        for part in _parts(installs, lambda fill: _size_bytes(fill.key, fill.entry)):
            arguments: list[Argument] = []
            for fill in part:
                arguments += (_encode(fill.entry), fill.token, fill.lifetime_ms)
            arguments.append(bytes([fill.accepted for fill in part]))
            keys = [*[fill.key for fill in part], _FENCE_KEY]
            shown += map(bool, await self._watch.master().run(_INSTALL, keys, arguments))
        self.limit.added(sum(1 for fill in installs if fill.token))
        return shown

    async def refresh(self, refreshes: Sequence[Refresh]) -> Sequence[bool]:
        if self._watch.is_cluster:
            return [False] * len(refreshes)
        stale: list[bool] = []
        for part in _parts(refreshes, lambda fresh: _size_bytes(fresh.key, fresh.entry)):
            arguments: list[Argument] = []
            if all(fresh.entry is None for fresh in part):
                script = _INVALIDATE
                arguments += [fresh.version for fresh in part]
            else:
                script = _REFRESH
                for fresh in part:
                    entry = b"" if fresh.entry is None else _encode(fresh.entry)
                    arguments += (fresh.version, entry, fresh.token, fresh.lifetime_ms)
            stale += map(bool, await self._watch.master().run(script, [fresh.key for fresh in part], arguments))
        self.limit.added(sum(1 for fresh in refreshes if fresh.token))
        return stale

    async def fence(self, version: Version) -> None:
        if not self._watch.is_cluster:  # after any other error, other processes may still use the cache
            await self._watch.master().run(_FENCE, [_FENCE_KEY], [version])

    async def scan(self, prefix: str, cursor: str | None) -> CachePage:
        if self._watch.is_cluster:
            return CachePage({}, None)
        master = self._watch.master()
        pattern = master.prefix + _GLOB_CHARACTER.sub(r"\\\g<0>", prefix) + "*"
        next_cursor, found = await master.run(_SCAN, [], [cursor or "0", pattern, _MAX_BYTES])
        versions = {slot.decode().removeprefix(master.prefix): Version(held.decode()) for slot, held in found}
        return CachePage(versions, None if next_cursor == b"0" else next_cursor.decode())

    async def checkpoint(self) -> str:
        return await self._watch.master().checkpoint()

    async def save_checkpoint(self, previous: str, checkpoint: str) -> bool:
        return await self._watch.master().save_checkpoint(previous, checkpoint)

    async def clear(self) -> None:
        master = self._watch.master()
        with translating(str(master), "unknown"):
            pattern = f"{self._settings.namespace}:{'[0-9a-f]' * 16}:*"  # the slots of all eras
            cursor = None
            while cursor != 0:
                cursor, keys = await master.client.scan(cursor or 0, match=pattern, count=_MAX_SLOTS)
                if keys:
                    await master.client.delete(*keys)

    async def count_reads(self, hits: int, misses: int) -> None:
        await self._watch.master().count(hits=hits, misses=misses)

    async def stats(self) -> CacheStats:
        """Return the numbers. The memory and the evictions for memory are those of the whole server, or 0 without INFO."""
        master = self._watch.master()
        info: dict[str, Any] = {}
        with translating(str(master), "unknown"), suppress(exceptions.ResponseError):
            info = await master.client.info()
        hits, misses, evictions = await master.count()
        return CacheStats(
            keys_count=await count_keys(master),
            max_keys=self._settings.max_keys,
            memory_used_bytes=info.get("used_memory", 0),
            max_memory_bytes=info.get("maxmemory") or None,
            hits=hits,
            misses=misses,
            evictions=evictions + info.get("evicted_keys", 0),
        )

    async def ping(self) -> str:
        master = self._watch.master()
        return f"Redis {await master.version()}, master {master.address}"

    def pool(self) -> PoolStats:
        opened, used = self._watch.connections
        return PoolStats(open=opened, in_use=used, limit=self._settings.max_connections, retries=self._watch.retries)


def _entry(slot: bytes | None) -> Entry | None:
    """Return the entry in a slot, or None if it has none that this version of kvcore can read."""
    if slot is None or slot[0] == _LEASE:
        return None
    try:
        return _decode(slot)
    except msgspec.MsgspecError:
        return None


def _parts(items: Sequence[T], size_bytes: Callable[[T], int]) -> Iterator[Sequence[T]]:
    """Split items into parts, each small enough for one command."""
    start = total = 0
    for position, item in enumerate(items):
        size = size_bytes(item)
        if position > start and (position - start == _MAX_SLOTS or total + size > _MAX_BYTES):
            yield items[start:position]
            start, total = position, 0
        total += size
    if items:
        yield items[start:]


def _size_bytes(key: str, entry: Entry | None) -> int:
    return len(key) + len(entry.value or b"" if entry else b"")


def _reservation(answer: int | bytes) -> Reservation:
    """Translate an item of the answer of `reserve.lua`."""
    if isinstance(answer, bytes):
        return Reservation(granted=False, version=Version(answer.decode()))
    return Reservation(granted=answer == 1)


@asynccontextmanager
async def open_redis(settings: RedisSettings) -> AsyncIterator[RedisCache]:
    """Yield the cache after the first search for the master, whether it was successful or not.

    Raises:
        SettingsError: The settings name no server, or a certificate cannot be used.
    """
    watch = Watch(settings)
    cache = RedisCache(watch, settings)
    tasks = [asyncio.create_task(watch.run()), asyncio.create_task(cache.limit.run())]
    try:
        await watch.tried.wait()
        yield cache
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
        await watch.aclose()
