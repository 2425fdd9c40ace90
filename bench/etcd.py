"""The calls of etcd's gRPC interface that the benchmark makes with grpcio. See rpc.proto and v3lock.proto of etcd."""

import asyncio
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from itertools import count
from typing import Final

import grpc

from bench.grpc_wire import encode_message

_LEASE_IDS: Final = count(1)


class EtcdClient:
    """Reads, writes and takes locks as etcd's own client does, on one connection. It decodes no response."""

    def __init__(self, channel: grpc.aio.Channel) -> None:
        self._channel = channel
        self._stubs: dict[str, grpc.aio.UnaryUnaryMultiCallable[bytes, bytes]] = {}

    async def get(self, key: str) -> bytes:
        return await self._call("etcdserverpb.KV/Range", encode_message(key.encode()))

    async def put(self, key: str, value: bytes) -> bytes:
        return await self._call("etcdserverpb.KV/Put", encode_message(key.encode(), value))

    @asynccontextmanager
    async def lock(self, name: str, *, ttl_s: int, keys: Mapping[str, bytes]) -> AsyncIterator[None]:
        """Hold a lock under a new lease, with keys that belong to that lease."""
        lease = next(_LEASE_IDS)
        await self._call("etcdserverpb.Lease/LeaseGrant", encode_message(ttl_s, lease))
        renewals = asyncio.create_task(self._keep_alive(lease, ttl_s / 3))
        try:
            await self._call("v3lockpb.Lock/Lock", encode_message(name.encode(), lease))
            for key, value in keys.items():
                await self._call("etcdserverpb.KV/Put", encode_message(key.encode(), value, lease))
            yield
        finally:
            await self._call("etcdserverpb.Lease/LeaseRevoke", encode_message(lease))  # deletes the lock and the keys
            renewals.cancel()

    async def _keep_alive(self, lease: int, interval_s: float) -> None:
        stream = self._channel.stream_stream("/etcdserverpb.Lease/LeaseKeepAlive", _as_is, _as_is)()
        try:
            while True:
                await asyncio.sleep(interval_s)
                await stream.write(encode_message(lease))
                await stream.read()
        finally:
            stream.cancel()

    async def _call(self, method: str, message: bytes) -> bytes:
        if method not in self._stubs:
            self._stubs[method] = self._channel.unary_unary(f"/{method}", _as_is, _as_is)
        return await self._stubs[method](message)


def _as_is(message: bytes) -> bytes:
    return message
