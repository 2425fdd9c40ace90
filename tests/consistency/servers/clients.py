"""A client that records its requests in the terms of the consistency checker."""

from __future__ import annotations

import json
import secrets
import time
from collections.abc import Mapping, Sequence
from typing import Final

from tests.consistency.checker import Condition, Operation, Read, ReadMode, Result, Write
from tests.support.connection import Connection, NoResponseError, Response

__all__ = ("NO_CACHE", "Recorder")

NO_CACHE: Final = {"Cache-Control": "no-cache"}


class Recorder(Connection):
    """A connection to one node. It adds each write and each successful read to `history`."""

    def __init__(self, name: str, url: str, history: list[Operation]) -> None:
        super().__init__([url])
        self._name = name
        self._history = history

    async def read(self, key: str, mode: ReadMode) -> Read | None:
        """Read a key. Return None if that fails."""
        start = time.monotonic()
        try:
            response = await self.request("GET", f"/kv/{key}", {} if mode == "cached" else NO_CACHE)
        except NoResponseError:
            return None
        if response.status == 503:
            return None
        assert response.status in (200, 404), response
        read = Read(
            key=key,
            start=start,
            end=time.monotonic(),
            value=response.document if response.status == 200 else None,
            mode="unconfirmed" if mode == "cached" and response.is_unconfirmed else mode,
            etag=response.version or None,
            note=f"{self._name}: {response.headers['cache-status']}",
        )
        self._history.append(read)
        return read

    async def write(
        self, method: str, key: str, *, ack: str = "stored", condition: Condition | None = None, etag: str | None = None
    ) -> None:
        """PUT a new value, or DELETE the key. `etag` belongs to the condition "match"."""
        value = secrets.token_hex(6) if method == "PUT" else None
        headers = {"Content-Type": "application/json"}
        if condition:
            headers["If-None-Match" if condition == "absent" else "If-Match"] = f'"{etag}"' if etag else "*"
        body = json.dumps(value).encode() if value else b""
        start = time.monotonic()
        result, response = await self._send(method, f"/kv/{key}?ack={ack}", headers, body)
        write = Write(
            key=key,
            start=start,
            end=time.monotonic(),
            value=value,
            result=result,
            accepted=ack == "accepted",
            condition=condition,
            if_match=etag,
            etag=response.version if response and result == "ok" else None,
            note=f"{self._name}: {response and response.status}",
        )
        self._history.append(write)

    async def delete_prefix(self, prefix: str, keys: Sequence[str]) -> None:
        """Delete a prefix. `keys` are all keys that have it, and fit into one page."""
        start = time.monotonic()
        result, _ = await self._send("DELETE", f"/keys?prefix={prefix}&ack=stored", {}, b"")
        end, note = time.monotonic(), f"{self._name}: prefix"
        self._history += [
            Write(key=key, start=start, end=end, value=None, result=result, by_prefix=True, note=note) for key in keys
        ]

    async def _send(
        self, method: str, target: str, headers: Mapping[str, str], body: bytes
    ) -> tuple[Result, Response | None]:
        try:
            response = await self.request(method, target, headers, body)
        except NoResponseError as error:
            return "unknown" if error.sent else "not-applied", None
        if response.status == 503:
            return response.document["outcome"], response
        assert response.status in (200, 201, 202, 412), response
        return "condition-failed" if response.status == 412 else "ok", response
