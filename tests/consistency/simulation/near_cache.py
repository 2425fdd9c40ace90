"""Runs real clients with a near cache against the simulated cluster, and checks what they return.

`_Transport` stands for the HTTP layer. The clocks of the clients run five times as fast as those of the cluster, so the
bound of 5 s is `MAX_STALENESS_S`. A run checks:

* A result that the node's cache has not just given was in the store at most that long ago, and has not expired.
* A client never returns a version below one that it has written or returned, unless it has reported an error for it.
* A client with a revoked token stops serving within the bound.
* Once the faults end, reads are served from memory again.
"""

import asyncio
import itertools
import math
import random
from collections import defaultdict
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, get_args
from unittest.mock import patch
from urllib.parse import parse_qsl, urlsplit

import msgspec

from kvcore.backends.operations import Write
from kvcore.client import AsyncClient, Retries, Value
from kvcore.client._calls.responses import ReceivedResponse
from kvcore.client._calls.retry import Call
from kvcore.client._endpoint.endpoint import RESPONSE_TIMED_OUT, Endpoint
from kvcore.errors import KvcoreError, UnauthenticatedError, VersionNotReachedError, unwrap
from kvcore.http.problems import problem_response
from kvcore.model import JSON, ZERO, Ack, ApplyResult, ApplyStatus, Entry, Mutation, Version, to_datetime
from kvcore.node.changes.log import Position
from kvcore.wire.changes import NOW, Change, ChangePage
from tests.consistency.simulation.network import run_sync
from tests.consistency.simulation.simulation import (
    EPOCH_MS,
    MAX_STALENESS_S,
    FailoverCluster,
    Run,
    SimulatedCluster,
    run_scenario,
)

_SPEED = 5 / MAX_STALENESS_S
_CLUSTER_FAULTS = ("backlog", "delay", "reset", "node crash", "partition", "eviction", "cache loss", "failover")
_CLIENT_FAULTS = ("slow fills", "buffered polls", "lost polls", "short pages", "revoked token", "rejection")
_RATES = {"backlog": 0.6, "delay": 0.05, "reset": 0.05}
_OPERATIONS = ("put", "put", "delete", "ttl", "prefix")
_REJECTED = b'"rejected'


@dataclass
class _User:
    """A client, and what it has seen. `last_seen` has each version with the time from which it binds."""

    name: str
    client: AsyncClient = field(init=False)
    last_seen: dict[str, list[tuple[float, str, bool]]] = field(default_factory=lambda: defaultdict(list))
    from_node: dict[tuple[str, str | None], float] = field(default_factory=dict)
    """When the node's cache last gave each version of each key, or None for a 404."""
    revoked_at: float = math.inf


class _Transport:
    """Passes the requests of a client to random nodes."""

    def __init__(self, scenario: _Scenario, user: _User, endpoint: Endpoint) -> None:
        self._scenario, self._cluster, self._user, self._endpoint = scenario, scenario.cluster, user, endpoint

    async def send(self, call: Call[object], timeout_s: float, deadline_s: float) -> ReceivedResponse:
        cluster, rng = self._cluster, self._cluster.rng
        url = urlsplit(call.target)
        query = dict(parse_qsl(url.query, keep_blank_values=True))
        if not (nodes := cluster.running("node")):
            await asyncio.sleep(0.001)
            raise self._endpoint.connect_error("connection refused")
        node = rng.choice(nodes)
        try:
            async with asyncio.timeout(deadline_s / _SPEED):
                await asyncio.sleep(cluster.network.delay_s())
                try:
                    if cluster.now() >= self._user.revoked_at:
                        raise UnauthenticatedError("the token is revoked")
                    response = await self._handle(node, call, url.path, query)
                except KvcoreError as error:
                    problem = problem_response(error)
                    response = self._respond(problem.body, problem.status, content_type="application/problem+json")
                await asyncio.sleep(self._scenario.choose_delay_s(url.path, call))
        except TimeoutError:
            raise self._endpoint.response_error(RESPONSE_TIMED_OUT) from None
        cluster.run.events.append(
            (cluster.now(), self._user.name, call.method, call.target, *call.headers, response.body)
        )
        if node.crashed:
            raise self._endpoint.response_error("connection reset")
        return response

    async def close(self) -> None:
        pass

    def _respond(self, body: Any, status: int = 200, **headers: str) -> ReceivedResponse:
        names = {name.replace("_", "-"): text for name, text in headers.items()}
        data = body if type(body) is bytes else msgspec.json.encode(body)
        return ReceivedResponse(status, names | {"content-length": str(len(data))}, data, self._endpoint)

    async def _handle(self, node: Any, call: Call[object], path: str, query: dict[str, str]) -> ReceivedResponse:
        ack: Any = query.get("ack", "accepted")
        if path == "/changes":
            after = None if query["after"] == NOW else Position.parse(query["after"])
            limit = 1 if "short pages" in self._cluster.run.faults else 1000
            page = await node.feed.read(after, query["prefix"], limit=limit, wait_s=int(query["wait"]) / _SPEED)
            changes = [
                Change(event.key, event.entry.version, event.entry.value is None, None, None, None, "")
                for event in page.changes
            ]
            return self._respond(ChangePage(changes, str(page.position), page.more, to_datetime(page.time_ms)))
        if path == "/keys":
            await node.service.delete_prefix(query["prefix"], limit=10, ack=ack)
            return self._respond({"data": {"deleted": 0}, "cursor": None})
        if path == "/batch":
            keys = [operation["key"] for operation in msgspec.json.decode(call.body or b"")["operations"]]
            entries = await self._read(node, call, keys, query)
            return self._respond({"data": [_to_batch_result(*pair) for pair in zip(keys, entries, strict=True)]})
        if call.method == "GET":
            (entry,) = await self._read(node, call, [query["key"]], query)
            if entry is None:
                return self._respond(_NOT_FOUND, 404, content_type="application/problem+json")
            expires_at = to_datetime(entry.expires_at_ms)
            return self._respond(
                entry.value, etag=f'"{entry.version}"', expires_at=expires_at.isoformat() if expires_at else ""
            )
        write = Write(query["key"], call.body, ttl_s=int(query["ttl"]) if "ttl" in query else None)
        result = unwrap((await node.service.write([write], ack=ack))[0])
        data = {"key": write.key, "version": result.version}
        return self._respond({"data": data, "detail": "stored" if result.stored else "queued"})

    async def _read(self, node: Any, call: Call[object], keys: list[str], query: dict[str, str]) -> list[Entry | None]:
        from_store = "Cache-Control" in call.headers
        results = await node.service.read(
            keys,
            min_version=Version(query.get("min_version", ZERO)),
            wait_s=int(query.get("wait", 0)) / 1000 / _SPEED,
            from_store=from_store,
        )
        entries = [unwrap(result).entry for result in results]
        if not from_store:
            self._user.from_node |= {
                (key, entry and entry.version): self._cluster.now() for key, entry in zip(keys, entries, strict=True)
            }
        return entries


_NOT_FOUND = {"type": "/problems/key-not-found", "title": "", "status": 404, "detail": ""}


def _to_batch_result(key: str, entry: Entry | None) -> dict[str, Any]:
    if entry is None:
        return {"status": 404, "key": key, "problem": _NOT_FOUND}
    members = {"version": entry.version, "media_type": JSON, "expires_at": to_datetime(entry.expires_at_ms)}
    return {"status": 200, "key": key, "value": msgspec.Raw(entry.value or b""), **members}


class _Scenario:
    """Two clients with a near cache. They write too, and so does a third client without one."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self.cluster, self.rng, self.now, self.run = cluster, cluster.rng, cluster.now, cluster.run
        self._has_faults = False
        self._numbers = itertools.count()
        self._stored: dict[str, list[tuple[float, Entry]]] = {key: [(-math.inf, Entry(ZERO))] for key in cluster.keys}
        self._deleted: dict[str, str] = defaultdict(str)
        """The highest version that may have deleted each key."""
        prefixes = self.rng.choice(([""], ["a/", "b/"]))
        self._readers = [self._create_user(name, prefixes) for name in ("client1", "client2")]
        self._writer = self._create_user("writer", [])
        cluster.network.on_call = self._on_call
        if "rejection" in self.run.faults and "failover" not in self.run.faults:
            self._let_store_reject()

    def _create_user(self, name: str, prefixes: Sequence[str]) -> _User:
        user = _User(name)
        user.client = AsyncClient(
            "http://127.0.0.1",
            retries=Retries(tries=2, max_delay_s=0.5),
            cache_prefixes=prefixes,
            cache_max_bytes=self.rng.choice((1000, 1 << 20, 1 << 20)),
            transport=partial(_Transport, self, user),
            sleep=lambda seconds: asyncio.sleep(seconds / _SPEED),
            clock=lambda: self.now() * _SPEED,
        )
        return user

    def _let_store_reject(self) -> None:
        store_apply = self.cluster.store.apply

        async def apply(mutations: Sequence[Mutation]) -> list[ApplyResult]:
            return [
                ApplyResult(ApplyStatus.REJECTED, reason="rejected")
                if (mutation.entry.value or b"").startswith(_REJECTED)
                else (await store_apply([mutation]))[0]
                for mutation in mutations
            ]

        self.cluster.store.apply = apply  # type: ignore[method-assign]  # the links call it

    def _on_call(self, link: str, method: str, arguments: Sequence[Any], result: Any) -> None:
        if method not in ("apply", "publish", "transact"):
            return
        self.run.events.append((self.now(), link, method, *arguments, "->", result))
        for mutation in arguments[-1] if method != "transact" else ():
            if mutation.entry.value is None or mutation.entry.expires_at_ms:
                self._deleted[mutation.key] = max(self._deleted[mutation.key], mutation.version)
        for key, entry in zip(self.cluster.keys, run_sync(self.cluster.store.get(self.cluster.keys)), strict=True):
            if entry is not None and entry.version != self._stored[key][-1][1].version:
                self._stored[key].append((self.now(), entry))

    def choose_delay_s(self, path: str, call: Call[object]) -> float:
        """Return how long a response takes."""
        faults = self.run.faults if self._has_faults else ()
        if path == "/changes" and "buffered polls" in faults and self.rng.random() < 0.3:
            return self.rng.uniform(0.3, 1.7)
        if path == "/changes" and "lost polls" in faults and self.rng.random() < 0.2:
            return 100
        if not call.is_write and path != "/changes" and "slow fills" in faults and self.rng.random() < 0.3:
            return self.rng.uniform(0, self.rng.choice((0.2, 1.5)))
        return self.cluster.network.delay_s()

    async def play(self) -> None:
        cluster, rng, run = self.cluster, self.rng, self.run
        for name in ("node1", "node2", "worker1"):
            await cluster.start(name).ready.wait()
        cluster.network.rates = {fault: rng.uniform(0, rate) for fault, rate in _RATES.items() if fault in run.faults}
        self._has_faults = True
        busy_s = rng.uniform(0.3, 1.2)
        busy_until, faults_until = self.now() + busy_s, self.now() + busy_s + 1.6 * MAX_STALENESS_S
        if "revoked token" in run.faults:
            self._readers[0].revoked_at = self.now() + rng.uniform(0, busy_s)
        injected = [fault for fault in run.faults if fault in _CLUSTER_FAULTS and fault not in _RATES]
        await asyncio.gather(
            *(self._write_until(user, busy_until) for user in (self._writer, *self._readers)),
            *(self._read_until(user, faults_until) for user in self._readers * 2),
            *(cluster.inject(fault, rng.uniform(0, busy_s)) for fault in injected),
        )
        cluster.network.rates, self._has_faults = {}, False
        user = self._readers[1]
        hits = user.client.near_cache_stats().hits
        while user.client.near_cache_stats().hits == hits:  # or the run times out
            await self._read(user, cluster.keys[:1])
            await asyncio.sleep(0.05)
        for user in (self._writer, *self._readers):
            stats = user.client.near_cache_stats()
            run.counts.update({"hits": stats.hits, "misses": stats.misses})
            await user.client.close()

    async def _write_until(self, user: _User, deadline_at: float) -> None:
        rng, client = self.rng, user.client
        while await asyncio.sleep(rng.uniform(0, 0.25), self.now() < deadline_at):
            operation, key = rng.choice(self.run.operations), rng.choice(self.cluster.keys)
            ack: Ack = rng.choice(get_args(Ack))
            is_rejected = "rejection" in self.run.faults and ack == "accepted" and rng.random() < 0.3
            value = f"{'rejected' if is_rejected else 'value'} {next(self._numbers)}"
            with suppress(KvcoreError):
                if operation == "prefix":
                    await self._delete_prefix(user, key[:2])
                    continue
                if operation == "delete":
                    written = await client.delete(key, ack=ack)
                else:
                    written = await client.put(key, value, ack=ack, ttl_s=1 if operation == "ttl" else None)
                user.last_seen[key].append((self.now(), written.version, operation == "delete"))
                if user in self._readers and rng.random() < 0.5:
                    await self._read(user, [key])

    async def _delete_prefix(self, user: _User, prefix: str) -> None:
        keys = [key for key in self.cluster.keys if key.startswith(prefix)]
        before = {key: self._stored[key][-1][1].version for key in keys}
        for key in keys:  # its fence stops writes without a tombstone
            self._deleted[key] = "g"
        await user.client.delete_prefix(prefix)
        for key in keys:
            user.last_seen[key].clear()
        if user in self._readers:
            for key, (value, is_from_node) in (await self._read(user, keys)).items():
                if value and value.version <= before[key] and not is_from_node:
                    self.run.violations.append(f"{user.name} missed its own deletion of {key}: {value}")

    async def _read_until(self, user: _User, deadline_at: float) -> None:
        rng, keys = self.rng, self.cluster.keys
        while await asyncio.sleep(rng.uniform(0, rng.choice((0.02, 0.15))), self.now() < deadline_at):
            await self._read(user, rng.sample(keys, rng.choice((1, 1, len(keys)))))

    async def _read(self, user: _User, keys: Sequence[str]) -> dict[str, tuple[Value | None, bool]]:
        """Read and check keys. Return each value, and whether the node's cache has just given it."""
        start = self.now()
        try:
            values = await user.client.get_many(keys) if keys[1:] else {keys[0]: await user.client.get(keys[0])}
        except KvcoreError as error:
            self.run.counts[f"reads with {type(error).__name__}"] += 1
            if isinstance(error, VersionNotReachedError):
                for key in keys:
                    user.last_seen[key].clear()
            return {}
        if start - user.revoked_at > MAX_STALENESS_S:
            self.run.violations.append(f"{user.name} served {keys} at {start:.4f}, long after its token was revoked")
        results = {}
        for key in keys:
            value = values.get(key)
            is_from_node = user.from_node.get((key, value.version if value else None), -1) >= start
            self._check_order(user, key, value, start)
            if not is_from_node:
                self._check_staleness(user, key, value, start)
            results[key] = value, is_from_node
        return results

    def _check_order(self, user: _User, key: str, value: Value | None, start: float) -> None:
        last_seen = user.last_seen[key]
        version, is_missing = max((seen[1:] for seen in last_seen if seen[0] <= start), default=("", True))
        is_older_miss = value is None and not is_missing and self._deleted[key] < version
        if is_older_miss or (value and (value.version, False) < (version, is_missing)):
            self.run.violations.append(f"{user.name}: {key} went back from {version} to {value} at {start:.4f}")
        last_seen.append((self.now(), value.version if value else version, value is None))

    def _check_staleness(self, user: _User, key: str, value: Value | None, start: float) -> None:
        """Find the last moment at which the store had this result."""
        stored = self._stored[key]
        ends = [at for at, _ in stored[1:]] + [math.inf]
        last_at = -math.inf
        for (_, entry), end in zip(stored, ends, strict=True):
            expires_at = (entry.expires_at_ms - EPOCH_MS) / 1000 if entry.expires_at_ms else math.inf
            if value is None and (entry.value is None or expires_at <= min(end, self.now())):
                last_at = end
            elif value is not None and value.version == entry.version:
                last_at = end
                if start > expires_at + 0.001:
                    self.run.violations.append(f"{user.name} served {key} after its expiry: {value} at {start:.4f}")
        if start - last_at > MAX_STALENESS_S:
            self.run.violations.append(
                f"{user.name} served {key} stale by {start - last_at:.2f} s: {value} at {start:.4f}"
            )
        self.run.longest_staleness_s = max(self.run.longest_staleness_s, start - last_at)


def simulate_near_cache(seed: int, *, faults: Sequence[str] = (), operations: Sequence[str] = ()) -> Run:
    """Run a seed, which chooses the faults and operations unless they are given."""
    rng = random.Random(seed)
    run = Run(
        faults or [fault for fault in _CLUSTER_FAULTS + _CLIENT_FAULTS if rng.random() < 0.3],
        operations or ["put", *(name for name in _OPERATIONS if rng.random() < 0.5)],
        None,
    )
    cluster_type = FailoverCluster if "failover" in run.faults else SimulatedCluster
    with patch("random.uniform", rng.uniform):  # the pauses between retries
        run_scenario(rng, run, cluster_type, lambda cluster: _Scenario(cluster).play())
    run.violations = [text for text in run.violations if text != "the store refused a write: rejected"]
    return run
