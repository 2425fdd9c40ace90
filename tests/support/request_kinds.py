"""One request of each kind and size that has its own path, and its status according to "When a server is down"."""

import asyncio
import json
from typing import Final, Literal, NamedTuple

import httpx

SETTINGS: Final = {"history.prefixes": '["history/"]', "limits.max_value_bytes": str((4 << 20) + 1)}
"""The limit allows a large value, but is too low to change the default deadlines."""

Served = Literal["by the cache", "by the queue", "by the store", "by the cache and the store"]


class RequestKind(NamedTuple):
    """A request, and which tier serves it while all tiers work."""

    served: Served
    method: str
    path: str
    body: bytes = b""

    def expected_status(self, down: str, *, has_queue: bool, has_cache: bool = True) -> int:
        """Return the status while a tier is down."""
        if self.served == "by the queue" and has_queue and has_cache and down != "queue":
            return 202
        if self.served == "by the cache" and has_cache:
            return 200
        if self.served == "by the cache and the store" and down == "cache" and not has_queue:
            return 503
        return 503 if down == "store" else 200

    @property
    def needs_earlier_writes(self) -> bool:
        """Whether the request depends on what the store has, so that it waits for the workers without a cache."""
        return self.path.startswith("/keys") or b'"patch"' in self.body

    async def send(self, client: httpx.AsyncClient, run: int = 0) -> tuple[set[int], float]:
        """Return the statuses of the request or of its operations, and the seconds that it took.

        `run` replaces "RUN" in the keys. If the queue has not confirmed a write, and a concurrent write of the same key
        overtakes it, then its outcome is unknown.
        """
        path = self.path.replace("RUN", str(run))
        body = self.body.replace(b"RUN", b"%d" % run)
        loop = asyncio.get_running_loop()
        is_batch = self.path.startswith("/batch")
        headers = {"content-type": "application/json" if is_batch else "application/octet-stream"}

        started_at = loop.time()
        response = await client.request(self.method, path, content=body, headers=headers)
        elapsed_s = loop.time() - started_at

        if is_batch and response.is_success:
            return {result["status"] for result in response.json()["data"]}, elapsed_s
        return {response.status_code}, elapsed_s


def _batch(op: str, prefix: str, count: int, *, atomic: bool = False, **members: object) -> bytes:
    operations = [{"op": op, "key": f"{prefix}{number}", **members} for number in range(count)]
    return json.dumps({"operations": operations, "atomic": atomic}).encode()


KINDS: Final = {
    "read": RequestKind("by the cache", "GET", "/kv/cached/0"),
    "read of 2 MiB": RequestKind("by the cache", "GET", "/kv/cached/long"),
    "300 reads": RequestKind("by the cache", "POST", "/batch", _batch("get", "cached/", 300)),
    "put": RequestKind("by the queue", "PUT", "/kv/small/RUN", b"1"),
    "delete": RequestKind("by the queue", "DELETE", "/kv/small/RUN"),
    "put of 300 KiB": RequestKind("by the queue", "PUT", "/kv/heavy/RUN", bytes(300 << 10)),
    "put of 2 MiB": RequestKind("by the queue", "PUT", "/kv/long/RUN", bytes(2 << 20)),
    "2 puts": RequestKind("by the queue", "POST", "/batch", _batch("put", "few/RUN/", 2, value=1)),
    "300 puts": RequestKind("by the queue", "POST", "/batch", _batch("put", "many/RUN/", 300, value=1)),
    "put of a large value": RequestKind("by the store", "PUT", "/kv/large", bytes((4 << 20) + 1)),
    "read of a large value": RequestKind("by the store", "GET", "/kv/large"),
    "stored put": RequestKind("by the store", "PUT", "/kv/stored?ack=stored", b"1"),
    "300 stored puts": RequestKind("by the store", "POST", "/batch?ack=stored", _batch("put", "stored/", 300, value=1)),
    "put with a history": RequestKind("by the store", "PUT", "/kv/history/key", b"1"),
    "20 patches with a history": RequestKind(
        "by the store", "POST", "/batch", _batch("patch", "history/", 20, increment=1)
    ),
    "transaction of 300 puts": RequestKind(
        "by the store", "POST", "/batch", _batch("put", "atomic/", 300, atomic=True, value=1)
    ),
    "listing": RequestKind("by the store", "GET", "/keys?prefix=cached/29&values=true"),
    "deletion by prefix": RequestKind("by the cache and the store", "DELETE", "/keys?prefix=few/"),
}


async def write_keys(client: httpx.AsyncClient) -> None:
    """Store the keys that the requests read. A write also caches its value, unless the value is large."""
    for write in (
        RequestKind("by the store", "POST", "/batch?ack=stored", _batch("put", "cached/", 300, value=1)),
        RequestKind("by the store", "PUT", "/kv/cached/long?ack=stored", bytes(2 << 20)),
        KINDS["put of a large value"],
    ):
        statuses, _ = await write.send(client)
        assert statuses == {200}
