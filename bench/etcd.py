"""The calls of etcd's gRPC interface that a lock needs. See rpc.proto and v3lock.proto of etcd."""

import asyncio
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from itertools import count
from typing import Final

import grpc

_LEASE_IDS: Final = count(1)


class EtcdLocks:
    """Takes locks as etcd's own client does, on one connection."""

    def __init__(self, channel: grpc.aio.Channel) -> None:
        self._channel = channel

    @asynccontextmanager
    async def lock(self, name: str, *, ttl_s: int, keys: Mapping[str, bytes]) -> AsyncIterator[None]:
        """Hold a lock under a new lease, with keys that belong to that lease."""
        lease = next(_LEASE_IDS)
        await self._call("etcdserverpb.Lease/LeaseGrant", _encode(ttl_s, lease))
        renewals = asyncio.create_task(self._keep_alive(lease, ttl_s / 3))
        try:
            await self._call("v3lockpb.Lock/Lock", _encode(name.encode(), lease))
            for key, value in keys.items():
                await self._call("etcdserverpb.KV/Put", _encode(key.encode(), value, lease))
            yield
        finally:
            await self._call("etcdserverpb.Lease/LeaseRevoke", _encode(lease))  # deletes the lock and the keys
            renewals.cancel()

    async def _keep_alive(self, lease: int, interval_s: float) -> None:
        stream = self._channel.stream_stream("/etcdserverpb.Lease/LeaseKeepAlive", _as_is, _as_is)()
        try:
            while True:
                await asyncio.sleep(interval_s)
                await stream.write(_encode(lease))
                await stream.read()
        finally:
            stream.cancel()

    async def _call(self, method: str, message: bytes) -> None:
        await self._channel.unary_unary(f"/{method}", _as_is, _as_is)(message)


def _as_is(message: bytes) -> bytes:
    return message


def _encode(*fields: int | bytes) -> bytes:
    """Return a message of Protocol Buffers whose fields have the numbers 1, 2, 3 and so on."""
    return b"".join(
        _varint(number << 3) + _varint(field)
        if isinstance(field, int)
        else _varint(number << 3 | 2) + _varint(len(field)) + field
        for number, field in enumerate(fields, start=1)
    )


def _varint(number: int) -> bytes:
    return bytes([number]) if number < 128 else bytes([number & 127 | 128]) + _varint(number >> 7)
