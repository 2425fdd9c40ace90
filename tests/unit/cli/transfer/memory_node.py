"""A node in memory that can do what exports and imports need."""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import datetime
from functools import partial
from typing import Any

import httpx
import msgspec
import pytest

from kvcore.client import Client, Value
from kvcore.errors import UnavailableError
from kvcore.model import JSON
from tests.support.fake_node import (
    PAGE_TIME,
    FakeTransport,
    Handler,
    failed_result,
    problem,
    stored_result,
    value_response,
)

HEALTH = {
    "status": "healthy",
    "components": {},
    "version": "0.1.0",
    "node": "b3d0e9b2",
    "profile": "memory",
    "limits": {"max_key_bytes": 100, "max_value_bytes": 1 << 20},
}


class BatchItem(msgspec.Struct):
    """An operation of a batch, or an entry to be restored."""

    key: str
    op: str = "put"
    if_match: str | None = None
    if_none_match: str | None = None
    value: msgspec.Raw = msgspec.field(default_factory=msgspec.Raw)
    value_base64: bytes | None = None
    media_type: str = JSON
    version: str | None = None
    expires_at: datetime | None = None


class Batch(msgspec.Struct):
    """A batch, or entries to be restored."""

    operations: list[BatchItem] = []
    entries: list[BatchItem] = []
    atomic: bool = False


class MemoryNode:
    """Keeps keys in memory.

    `invalid_keys`: keys for which it refuses the whole batch. `forbidden_keys`: keys that fail alone. `on_request` is
    called with each request, and may raise.
    """

    def __init__(self) -> None:
        self.entries: dict[str, Value] = {}
        self.invalid_keys: set[str] = set()
        self.forbidden_keys: set[str] = set()
        self.on_request: Callable[[httpx.Request], object] = lambda request: None
        self.requests: list[str] = []
        self._lock = threading.Lock()
        self.writable = True
        self._states: list[dict[str, Value]] = []  # a cursor of the feed is an index into this list

    def put(self, key: str, data: bytes, media_type: str = JSON, **members: Any) -> None:
        """Store a value, under a new version unless one is given."""
        defaults: dict[str, Any] = {"version": f"{len(self.requests):012x}{len(self.entries):012x}"}
        self.entries[key] = Value(data=data, media_type=media_type, **defaults | members)

    def __call__(self, request: httpx.Request) -> httpx.Response:
        """Handle a request."""
        self.on_request(request)
        with self._lock:
            path = request.url.path
            self.requests.append(path)
            if path == "/health/ready":
                if not self.writable:
                    return problem(503, "unavailable")
                return httpx.Response(200, json={"status": "ready"})
            if path == "/health":
                return httpx.Response(200, json=HEALTH)
            if path == "/whoami":
                return httpx.Response(200, json={"data": {"name": "ada", "scopes": ["write"], "prefixes": [""]}})
            if path == "/keys":
                return self._page(**request.url.params)
            if path == "/changes":
                return self._changes(request.url.params["prefix"], request.url.params["after"])
            if path in ("/batch", "/admin/restore"):
                return self._write(msgspec.json.decode(request.content, type=Batch))
            entry = self.entries.get(request.url.params["key"])
            return (
                value_response(entry.data, entry.version, entry.media_type) if entry else problem(404, "key-not-found")
            )

    @contextmanager
    def expect_failure(self, error: BaseException, *, after: int) -> Iterator[None]:
        """Raise an error instead of responding, after some requests; the caller must see it."""
        remaining = iter(range(after))

        def fail(request: httpx.Request) -> None:
            if next(remaining, None) is None:
                raise error

        self.on_request = fail
        with pytest.raises(UnavailableError if isinstance(error, httpx.HTTPError) else type(error)):
            yield
        self.on_request = lambda request: None

    def _page(self, prefix: str, limit: str, values: str = "", cursor: str = "") -> httpx.Response:
        keys = sorted(key for key in self.entries if key.startswith(prefix) and key > cursor)
        page = keys[: int(limit)]
        body = {"data": [self._line(key) for key in page], "cursor": page[-1] if len(keys) > len(page) else None}
        return httpx.Response(200, content=msgspec.json.encode(body))

    def _changes(self, prefix: str, after: str) -> httpx.Response:
        self._states.append(dict(self.entries))
        cursor = str(len(self._states) - 1)
        old = self._states[-1 if after == "now" else int(after)]
        deleted = {"deleted": True, "size": None, "media_type": None, "expires_at": None}
        changes = [
            {"cursor": cursor, "deleted": False}
            | (self._line(key) if key in self.entries else {"key": key, "version": old[key].version, **deleted})
            for key in old | self.entries
            if key.startswith(prefix) and old.get(key) is not self.entries.get(key)
        ]
        page = {"data": changes, "cursor": cursor, "more": False, "time": PAGE_TIME}
        return httpx.Response(200, content=msgspec.json.encode(page))

    def _line(self, key: str) -> dict[str, object]:
        entry = self.entries[key]
        value_members = {"value": msgspec.Raw(entry.data)} if entry.media_type == JSON else {"value_base64": entry.data}
        return {"key": key, "size": len(entry.data), **msgspec.structs.asdict(entry), **value_members}

    def _write(self, batch: Batch) -> httpx.Response:
        items = batch.operations or batch.entries
        if {item.key for item in items} & self.invalid_keys:
            return problem(400, "invalid-json")

        if batch.atomic and {item.key for item in items} & self.forbidden_keys:
            return problem(403, "forbidden")
        failures = [
            {"index": index, "key": item.key, "version": self._get_version(item.key)}
            for index, item in enumerate(items)
            if batch.atomic and not self._meets_condition(item)
        ]
        if failures:
            return problem(412, "condition-failed", operations=failures)
        return httpx.Response(200, content=msgspec.json.encode({"data": [self._result(item) for item in items]}))

    def _get_version(self, key: str) -> str | None:
        return self.entries[key].version if key in self.entries else None

    def _meets_condition(self, item: BatchItem) -> bool:
        version = self._get_version(item.key)
        return version is None if item.if_none_match else item.if_match in (None, version)

    def _result(self, item: BatchItem) -> dict[str, Any]:
        if item.key in self.forbidden_keys:
            return failed_result(item.key, 403, "forbidden")
        entry = self.entries.get(item.key)
        if item.op == "get":
            if entry is None:
                return failed_result(item.key, 404, "key-not-found")
            return {"status": 200} | {name: member for name, member in self._line(item.key).items() if name != "size"}
        if not self._meets_condition(item):
            return failed_result(item.key, 412, "condition-failed")
        if item.version is not None and entry is not None and entry.version > item.version:
            return stored_result(item.key, entry.version) | {"detail": "newer"}
        restored = {} if item.version is None else {"version": item.version}
        data = bytes(item.value) if item.value_base64 is None else item.value_base64
        self.put(item.key, data, item.media_type, expires_at=item.expires_at, **restored)
        return stored_result(item.key, self.entries[item.key].version) | {
            "detail": "restored" if restored else "stored"
        }


def make_client(node: Handler) -> Client:
    """Return a client of a node, which never sleeps."""
    return Client("http://node", transport=partial(FakeTransport, node), sleep=lambda seconds: None)
