"""Clients that record their requests in the terms of the consistency checker."""

import asyncio
import secrets
import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Final

from kvcore.client import AsyncClient, Retries
from kvcore.errors import ConditionFailedError, UnavailableError
from kvcore.model import Ack
from tests.consistency.checker import Condition, Operation, Read, ReadMode, Result, Write, listing_as_reads
from tests.consistency.transactions import to_document
from tests.support.connection import Connection, NoResponseError, Response

NO_CACHE: Final = {"Cache-Control": "no-cache"}
_RETRIES: Final = Retries(try_timeout_s=0.5, max_delay_s=0.2)
"""Most faults last longer than this timeout."""
_RETRIED: Final = "real client, attempts: "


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
            value=response.document["name"] if response.status == 200 else None,
            mode="unconfirmed" if mode == "cached" and response.is_unconfirmed else mode,
            etag=response.version or None,
            note=f"{self._name}: {response.headers['cache-status']}",
        )
        self._history.append(read)
        return read

    async def write(
        self, method: str, key: str, *, ack: str = "stored", condition: Condition | None = None, etag: str | None = None
    ) -> Write:
        """PUT a new value, or DELETE the key. `etag` belongs to the condition "match"."""
        value = secrets.token_hex(6) if method == "PUT" else None
        headers = {"Content-Type": "application/json"}
        if condition:
            headers["If-None-Match" if condition == "absent" else "If-Match"] = f'"{etag}"' if etag else "*"
        body = to_document(value) if value else b""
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
        return write

    async def list_keys(self, prefix: str, keys: Sequence[str]) -> bool:
        """List a prefix that fits into one page, as a read of each of `keys`. Return False if that fails."""
        start = time.monotonic()
        result, response = await self._send("GET", f"/keys?prefix={prefix}&values=true&limit=1000", {}, b"")
        if response is None or result != "ok":
            return False

        assert response.document["cursor"] is None, response
        listed = {item["key"]: (item["value"]["name"], item["version"]) for item in response.document["data"]}
        self._history += listing_as_reads(
            listed, keys, start=start, end=time.monotonic(), note=f"{self._name}: listing"
        )
        return True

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


class RetryingRecorder:
    """The real client, with its retries. It adds each call to `history` as one write."""

    def __init__(self, url: str, history: list[Operation]) -> None:
        self.client = AsyncClient(url, retries=_RETRIES, sleep=self._pause)
        self._history = history
        self._attempts = 0

    async def _pause(self, seconds: float) -> None:
        self._attempts += 1
        await asyncio.sleep(seconds)  # the client's pause before a retry

    async def write(self, method: str, key: str, *, ack: Ack, if_absent: bool = False) -> None:
        """PUT a new value, or DELETE the key."""
        value = secrets.token_hex(6) if method == "PUT" else None
        result: Result = "ok"
        etag, start, self._attempts = None, time.monotonic(), 1
        try:
            call = (
                self.client.put(key, {"name": value}, ack=ack, if_absent=if_absent)
                if value
                else self.client.delete(key, ack=ack)
            )
            etag = (await call).version
        except ConditionFailedError:
            result = "condition-failed"
        except UnavailableError as error:
            result = error.outcome
        write = Write(
            key=key,
            start=start,
            end=time.monotonic(),
            value=value,
            result=result,
            accepted=ack == "accepted",
            condition="absent" if if_absent else None,
            etag=etag,
            note=f"{_RETRIED}{self._attempts}",
        )
        self._history.append(write)


def count_retries(operation: Operation) -> int:
    """Return how often the real client has repeated a write."""
    return int(operation.note.removeprefix(_RETRIED)) - 1 if operation.note.startswith(_RETRIED) else 0


def add_earlier_attempts(history: Sequence[Operation]) -> list[Operation]:
    """Return a history for the checker, in which each attempt of an unconditional call is a write of its own.

    Each of them may be applied. One whose ETag was read gets its own value, and must take effect before its call
    returns: an attempt that lands later is a violation. The others can only explain a condition or a missing key, and
    count as unknown.
    """
    retried = [
        write
        for write in history
        if isinstance(write, Write) and count_retries(write) and not write.condition and write.result != "not-applied"
    ]
    puts = {write.value: write for write in retried if write.value is not None}
    attempts: dict[object, Operation] = {
        (index, retry): replace(
            write,
            value=None if write.value is None else f"{write.value}#{retry}",
            result="unknown",
            etag=None,
            note="unseen attempt",
        )
        for index, write in enumerate(retried)
        for retry in range(count_retries(write))
    }
    operations = list(history)
    for index, read in enumerate(history):
        if isinstance(read, Read) and (put := puts.get(read.value)) and read.etag != put.etag:
            value = f"{read.value}@{read.etag}"
            attempts[value] = replace(put, value=value, etag=read.etag, note="earlier attempt")
            operations[index] = replace(read, value=value)
    return [*operations, *attempts.values()]
