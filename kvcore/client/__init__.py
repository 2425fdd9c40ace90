"""The Python client: `Client`, and `AsyncClient` for asyncio, with the same methods.

::

    from kvcore.client import Client

    with Client("http://127.0.0.1:8000") as client:
        client.put("greeting", "hello", ttl_s=60)
        value = client.get("greeting")
        print(value.json() if value else "gone")

Errors are those of `kvcore.errors`.
"""

from __future__ import annotations

from kvcore.client._admin import Admin, AsyncAdmin, Restore, Restored
from kvcore.client._batches import Delete, Get, Operation, Put, Result, Written
from kvcore.client._clients import AsyncClient, Client
from kvcore.client._retry import Retries
from kvcore.model import Ack, Limits
from kvcore.wire.admin import Backend, BrokenPlugin, Channel, DeadLetter, Plugin, Plugins, QueueStats, Setting
from kvcore.wire.changes import Change, ChangePage
from kvcore.wire.health import CacheStats, Health, NodeCacheStats
from kvcore.wire.health import ComponentHealth as Tier
from kvcore.wire.keys import KeyPage as Page
from kvcore.wire.keys import ListedKey
from kvcore.wire.kv import Value

__all__ = (
    "Ack",
    "Admin",
    "AsyncAdmin",
    "AsyncClient",
    "Backend",
    "BrokenPlugin",
    "CacheStats",
    "Change",
    "ChangePage",
    "Channel",
    "Client",
    "DeadLetter",
    "Delete",
    "Get",
    "Health",
    "Limits",
    "ListedKey",
    "NodeCacheStats",
    "Operation",
    "Page",
    "Plugin",
    "Plugins",
    "Put",
    "QueueStats",
    "Restore",
    "Restored",
    "Result",
    "Retries",
    "Setting",
    "Tier",
    "Value",
    "Written",
)
