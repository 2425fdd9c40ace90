"""Sends the requests of `tests.consistency.history` over HTTP."""

import json
from collections.abc import Sequence
from contextlib import closing
from random import Random
from typing import Any

from kvcore.errors import UnavailableError
from kvcore.model import Ack
from tests.support.connection import Connection, NoResponseError, Response


class HttpHistoryApi:
    """Makes each attempt on a random node."""

    def __init__(self, urls: Sequence[str], random: Random) -> None:
        self._urls, self._random = urls, random

    async def _send(self, method: str, target: str, body: bytes = b"", **headers: str) -> Response:
        headers = {name.replace("_", "-"): value for name, value in headers.items()}
        with closing(Connection([self._random.choice(self._urls)])) as connection:
            try:
                response = await connection.request(
                    method, target, {"Content-Type": "application/json"} | headers, body
                )
            except NoResponseError as error:
                raise UnavailableError(str(error), outcome="unknown" if error.sent else "not-applied") from None
        if response.status == 503:
            raise UnavailableError(response.document["detail"], outcome=response.document["outcome"])
        assert response.status in (200, 202) or response.document["type"] == "/problems/key-not-found", response
        return response

    async def write(self, key: str, value: bytes | None, ack: Ack) -> str:
        return (await self._send("PUT" if value else "DELETE", f"/kv/{key}?ack={ack}", value or b"")).version

    async def merge(self, key: str, value: bytes, idempotency_key: bytes) -> str:
        body = b'{"data":{"key":"%s","merge":%s}}' % (key.encode(), value)
        return (await self._send("PATCH", "/kv", body, Idempotency_Key=idempotency_key.hex())).version

    async def versions(self, key: str) -> Sequence[tuple[str, bytes | None]]:
        versions = [item["version"] for item in (await self._send("GET", f"/history?key={key}")).document["data"]]
        return [(version, await self._get(f"/history/value?key={key}&version={version}")) for version in versions]

    async def read(self, key: str, *, from_store: bool) -> bytes | None:
        return await self._get(f"/kv/{key}", **{"Cache_Control": "no-cache"} if from_store else {})

    async def _get(self, target: str, **headers: str) -> bytes | None:
        response = await self._send("GET", target, b"", **headers)
        return response.body if response.status == 200 else None

    async def delete_page(self, prefix: str, cursor: Any, limit: int, *, undo: bool) -> tuple[str | None, Any]:
        target = f"/keys?prefix={prefix}&limit={limit}&undo={json.dumps(undo)}" + (
            f"&cursor={cursor}" if cursor else ""
        )
        page = (await self._send("DELETE", target, Idempotency_Key=prefix)).document
        return page["data"]["deletion_id"], page["cursor"]

    async def undo_page(self, deletion_id: str, cursor: Any) -> Any:
        body = json.dumps({"id": deletion_id, "cursor": cursor}).encode()
        return (await self._send("POST", "/undo", body)).document["cursor"]
