"""The interfaces that a running program uses. Their connections are open before a job begins."""

import asyncio
import json
import subprocess
from collections.abc import AsyncIterator
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from itertools import islice
from pathlib import Path
from typing import Any

import msgspec
import redis

from bench.data import BATCH
from bench.interfaces.jobs import DATABASE, Job
from bench.typescript import pack_client
from deploy.servers import ServerError
from deploy.servers.group import find_executable
from deploy.servers.ports import HOST
from kvcore.client import AsyncClient, Client, Put
from kvcore.model import JSON


class PlainHttp:
    """The requests that a program without our clients sends, with the standard library."""

    def __init__(self, stack: ExitStack, port: int) -> None:
        self._connection = stack.enter_context(closing(HTTPConnection(HOST, port, timeout=60)))

    def connect(self) -> None:
        """Open a new connection, because the node closes an idle one."""
        self._connection.close()
        self._send("GET", "/health/ready")

    def get(self, job: Job) -> int:
        return len(self._send("GET", f"/kv?key={job.keys[0]}")["data"])

    def put(self, job: Job) -> None:
        self._send("PUT", "/kv", {"data": {"key": job.keys[0], "value": msgspec.Raw(job.value)}})

    def increment(self, job: Job) -> None:
        self._send("PATCH", "/kv", {"data": {"key": job.keys[0], "increment": 1}})

    def transaction(self, job: Job) -> None:
        self._send("POST", "/batch", {"atomic": True, "operations": build_puts(job.keys, job.value)})

    def list_keys(self, job: Job) -> int:
        return sum(map(len, self._fetch_pages("GET", f"/keys?prefix={job.prefix}&limit={BATCH}")))

    def delete_prefix(self, job: Job) -> None:
        self._fetch_pages("DELETE", f"/keys?prefix={job.prefix}&limit={BATCH}")

    def export(self, job: Job) -> int:
        return sum(map(len, self._fetch_pages("GET", f"/keys?prefix={job.prefix}&limit={BATCH}&values=true")))

    def import_keys(self, job: Job) -> None:
        for keys in job.pages:
            self._send("POST", "/batch", {"operations": build_puts(keys, job.value)})

    def watch(self, job: Job) -> int:
        count, page = 0, {"cursor": job.cursor, "more": True}
        while page["more"]:
            page = self._send("GET", f"/changes?prefix={job.prefix}&values=true&after={page['cursor']}")
            count += len(page["data"])
        return count

    def _fetch_pages(self, method: str, target: str) -> list[Any]:
        pages = [self._send(method, target)]
        while cursor := pages[-1]["cursor"]:
            pages.append(self._send(method, f"{target}&cursor={cursor}"))
        return [page["data"] for page in pages]

    def _send(self, method: str, target: str, document: object = None) -> Any:
        body = None if document is None else msgspec.json.encode(document)
        self._connection.request(method, target, body, {"Content-Type": JSON} if body else {})
        response = self._connection.getresponse()
        text = response.read()
        if response.status != 200:
            raise ServerError(f"{method} {target} got {response.status}: {text[:200]!r}")
        return json.loads(text)


def build_puts(keys: list[str], value: str) -> list[dict[str, object]]:
    """Return the operations of `POST /batch` that give each key this JSON value."""
    return [{"op": "put", "key": key, "value": msgspec.Raw(value)} for key in keys]


class PythonClient:
    """`Client`. It is also the `Store` of all interfaces of the node."""

    def __init__(self, stack: ExitStack, url: str) -> None:
        self._client = stack.enter_context(Client(url))

    def begin(self, job: Job) -> None:
        job.cursor = self._client.changes(job.prefix).cursor

    def get(self, job: Job) -> int:
        return int(self._client.get(job.keys[0]) is not None)

    def put(self, job: Job) -> None:
        self._client.put(job.keys[0], job.value[1:-1])

    def increment(self, job: Job) -> None:
        self._client.increment(job.keys[0])

    def transaction(self, job: Job) -> None:
        self._client.transaction(Put(key, job.value[1:-1]) for key in job.keys)

    def list_keys(self, job: Job) -> int:
        return len(list(self._client.keys(job.prefix)))

    def delete_prefix(self, job: Job) -> None:
        self._client.delete_prefix(job.prefix)

    def export(self, job: Job) -> int:
        return len(list(self._client.keys(job.prefix, values=True)))

    def import_keys(self, job: Job) -> None:
        self._client.put_many(dict.fromkeys(job.keys, job.value[1:-1]))

    def watch(self, job: Job) -> int:
        return len(list(islice(self._client.watch(job.prefix, after=job.cursor, values=True), job.count)))

    fill = import_keys


class AsyncPythonClient:
    """`AsyncClient`. Each time includes one start of the event loop."""

    def __init__(self, stack: ExitStack, url: str) -> None:
        self._run = stack.enter_context(asyncio.Runner()).run
        self._client = AsyncClient(url)
        stack.callback(lambda: self._run(self._client.close()))

    def get(self, job: Job) -> int:
        return int(self._run(self._client.get(job.keys[0])) is not None)

    def put(self, job: Job) -> None:
        self._run(self._client.put(job.keys[0], job.value[1:-1]))

    def increment(self, job: Job) -> None:
        self._run(self._client.increment(job.keys[0]))

    def transaction(self, job: Job) -> None:
        self._run(self._client.transaction(Put(key, job.value[1:-1]) for key in job.keys))

    def list_keys(self, job: Job) -> int:
        return self._run(_count(self._client.keys(job.prefix), job.count))

    def delete_prefix(self, job: Job) -> None:
        self._run(self._client.delete_prefix(job.prefix))

    def export(self, job: Job) -> int:
        return self._run(_count(self._client.keys(job.prefix, values=True), job.count))

    def import_keys(self, job: Job) -> None:
        self._run(_discard(self._client.put_many(dict.fromkeys(job.keys, job.value[1:-1]))))

    def watch(self, job: Job) -> int:
        return self._run(_count(self._client.watch(job.prefix, after=job.cursor, values=True), job.count))


async def _count(items: AsyncIterator[object], limit: int) -> int:
    count = 0
    async for _ in items:
        count += 1
        if count == limit:
            break
    return count


async def _discard(call: Any) -> None:
    """Drop a large result, because `asyncio.Runner` may format the result of its task when it restores SIGINT."""
    await call


class TypeScriptClient:
    """The TypeScript client in Node.js, which runs `client.mjs`. Each time includes one message through a pipe."""

    def __init__(self, stack: ExitStack, url: str) -> None:
        node = find_executable("node", package="nodejs")
        folder = pack_client(stack)
        command = [node, str(Path(__file__).with_name("client.mjs")), (folder / "dist/index.js").as_uri(), url]
        self._process = stack.enter_context(
            subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        )
        stack.callback(self._process.kill)

    def __getattr__(self, method: str) -> Any:
        def run(job: Job) -> int:
            members = {"prefix": job.prefix, "count": job.count, "value": job.value[1:-1], "cursor": job.cursor}
            print(json.dumps({"method": method, **members}), file=self._process.stdin, flush=True)
            return int(next(self._process.stdout or iter(())))

        return run


class RedisPort:
    """redis-py on the Redis port, which has no deletion by prefix and no watch."""

    def __init__(self, stack: ExitStack, port: int) -> None:
        self._redis = stack.enter_context(redis.Redis(HOST, port))

    def get(self, job: Job) -> int:
        return int(self._redis.get(to_name(job.keys[0])) is not None)

    def put(self, job: Job) -> None:
        self._redis.set(to_name(job.keys[0]), job.value)

    def increment(self, job: Job) -> None:
        self._redis.incr(to_name(job.keys[0]))

    def transaction(self, job: Job) -> None:
        with self._redis.pipeline() as commands:
            for key in job.keys:
                commands.set(to_name(key), job.value)
            commands.execute()

    def list_keys(self, job: Job) -> int:
        return len(self._scan(job))

    def export(self, job: Job) -> int:
        names = self._scan(job)
        return sum(len(self._redis.mget(names[first : first + BATCH])) for first in range(0, len(names), BATCH))

    def import_keys(self, job: Job) -> None:
        for keys in job.pages:
            self._redis.mset(dict.fromkeys(map(to_name, keys), job.value))

    def _scan(self, job: Job) -> list[bytes]:
        return list(self._redis.scan_iter(f"{to_name(job.prefix)}*", count=BATCH))


def to_name(key: str) -> str:
    """Return what a Redis client calls a key."""
    return key.removeprefix(DATABASE)
