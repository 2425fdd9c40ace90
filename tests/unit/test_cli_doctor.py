"""What `kvctl doctor --url` concludes from the answers of nodes and workers."""

from __future__ import annotations

from typing import Any

import httpx
import msgspec
import pytest

from kvcore.cli._findings import judged
from kvcore.cli._snapshots import Samples, Snapshot
from kvcore.client import Backend, Channel, Health, Limits, Plugin, Plugins, QueueStats, Setting, Tier
from kvcore.errors import RequestError, UnauthenticatedError, UnavailableError, UnsupportedError
from tests.unit.answering import FakeNode, kvctl

A, B, C = "http://a:8000", "http://b:8000", "http://c:8001"
BACKENDS = {"cache": "redis", "queue": "rabbitmq", "store": "cockroach"}
SHARED = [Backend(kind=kind, name=name, abilities=["shared"]) for kind, name in BACKENDS.items()]
PLUGINS = Plugins(loaded=[Plugin(name="all", distribution="all 1", hooks=[], backends=SHARED)], broken=[])
NOT_FOUND = RequestError("there is nothing at this path")
AWAY = UnavailableError("no node answers")


def tier(**members: Any) -> Tier:
    """Return a healthy tier, except for these members."""
    return Tier(**{"status": "up", "backend": "redis", "ping_ms": 0.1, "breaker": "closed", "server": "x", **members})


def health(status: str = "healthy", *, version: str = "1.0", is_worker: bool = False, **tiers: Tier) -> Health:
    """Return the health of a node or worker."""
    components = {kind: tier() for kind in BACKENDS} | tiers
    limits = None if is_worker else Limits(max_key_bytes=1, max_value_bytes=1)
    return Health(status=status, components=components, version=version, node="a1", profile="production", limits=limits)


def settings(**values: Any) -> list[Setting]:
    """Return settings; two underscores in a name stand for a dot."""
    found = {f"{kind}__backend": name for kind, name in BACKENDS.items()} | values
    return [Setting(setting=name.replace("__", "."), value=value, source="default") for name, value in found.items()]


def queue(waiting: int | None = 0, consumers: int | None = 1, dead_letters: int = 0) -> QueueStats:
    """Return the state of the queue."""
    return QueueStats(channels={"writes": Channel(waiting=waiting, consumers=consumers)}, dead_letters=dead_letters)


def look(url: str = A, **members: Any) -> Snapshot:
    """Return the answers of a healthy node, except for these members."""
    well: dict[str, Any] = {
        "health": health(),
        "metrics": Samples({}),
        "settings": settings(),
        "plugins": PLUGINS,
        "queue": queue(),
        "lag_s": 0.004,
    }
    return Snapshot(url=url, **{**well, **members})


def all_parts(answer: object) -> dict[str, Any]:
    """Return the same answer to each question."""
    return dict.fromkeys(("health", "metrics", "settings", "plugins", "queue", "lag_s"), answer)


def worker(**members: Any) -> Snapshot:
    """Return the answers of a healthy worker, which has only health and metrics."""
    well = {"health": health(is_worker=True), "metrics": Samples({})}
    return look(C, **{**all_parts(NOT_FOUND), **well, **members})


def differing(setting: str) -> list[Snapshot]:
    """Return two nodes with different values of a setting."""
    return [look(A, settings=settings(**{setting: 61})), look(B, settings=settings(**{setting: 62}))]


NO_QUEUE: dict[str, Any] = dict.fromkeys(("queue", "lag_s"), UnsupportedError("no queue"))
NO_TOKEN: dict[str, Any] = dict.fromkeys(("settings", "plugins", "queue"), UnauthenticatedError("no token"))
ALONE = settings(store__backend="sqlite")

CASES = {
    "a healthy cluster": ([look(A), look(B), worker()], []),
    "a node does not answer": ([look(A, **all_parts(AWAY)), look(B)], ["error address"]),
    "another server answers": ([look(A, **all_parts(NOT_FOUND))], ["error address"]),
    "a tier is down": ([look(health=health("degraded", store=tier(status="down")))], ["warning health"]),
    "a node is unhealthy": ([look(health=health("unhealthy", store=tier(status="down")))], ["error health"]),
    "a breaker is open": ([look(health=health(store=tier(breaker="half-open")))], ["warning circuit breakers"]),
    "a process has an open breaker": (
        [look(metrics=Samples.parsed('kvcore_breaker_open{tier="cache"} 1\n'))],
        ["warning circuit breakers"],
    ),
    "versions are ahead": ([look(metrics=Samples.parsed("kvcore_clock_ahead_seconds 1.5\n"))], ["warning clock"]),
    "versions are too far ahead": ([look(metrics=Samples.parsed("kvcore_clock_ahead_seconds 70\n"))], ["error clock"]),
    "a worker cannot store": (
        [look(), worker(metrics=Samples.parsed("kvcore_lag_oldest_seconds 61\n"))],
        ["warning lag"],
    ),
    "writes do not reach the store": ([look(lag_s=AWAY)], ["error lag"]),
    "a node without a queue": (
        [look(health=msgspec.structs.replace(health(), components={}), **NO_QUEUE)],
        [],
    ),
    "the token is missing": (
        [look(**NO_TOKEN)],
        ["warning not checked", "warning not checked", "warning workers"],
    ),
    "different versions of kvcore": ([look(A), look(B, health=health(version="1.1"))], ["warning versions"]),
    "backends of one process": ([look(A, settings=ALONE), look(B, settings=ALONE)], ["error backends"]),
    "one node on its own": ([look(A, settings=ALONE)], []),
    "different caches": ([look(A), look(B, health=health(cache=tier(server="y")))], ["error cache"]),
    "no workers": ([look(queue=queue(waiting=9, consumers=0))], ["error workers"]),
    "a worker on another queue": ([look(A, settings=settings(worker__in_node=True)), worker()], ["warning workers"]),
    "workers are not known": ([look(queue=queue(consumers=None))], ["warning workers"]),
    "dead letters": ([look(queue=queue(dead_letters=3))], ["warning dead letters"]),
    "different lifetimes in the cache": (differing("cache__ttl_s"), ["warning setting cache.ttl_s"]),
    "different limits": (differing("limits__max_value_bytes"), ["warning setting limits.max_value_bytes"]),
    "different databases": (differing("store__cockroach__database"), ["error setting store.cockroach.database"]),
    "different namespaces": (differing("cache__redis__namespace"), ["error setting cache.redis.namespace"]),
    "different ports": (differing("http__port"), []),
    "different hosts of the queue": (differing("queue__rabbitmq__hosts"), []),
    "different users": (differing("store__cockroach__username"), []),
    "different timeouts": (differing("queue__rabbitmq__connect_timeout_s"), []),
}


@pytest.mark.parametrize(("looks", "expected"), CASES.values(), ids=CASES)
def test_the_findings_name_what_is_wrong(looks: list[Snapshot], expected: list[str]) -> None:
    """Each problem is found once, with evidence and what to do."""
    findings = [one for part in judged(looks) for one in part.findings if one.level != "ok"]
    assert [f"{one.level} {one.about}" for one in findings] == expected
    assert all(one.evidence and one.remedy for one in findings)


@pytest.mark.parametrize("status", [200, 404])
def test_doctor_accepts_any_answer(node: FakeNode, status: int) -> None:
    """A server that is not a node is an error and not a crash."""
    node.says(httpx.Response(status, text="<html>"))
    result = kvctl("doctor", "--url", A)
    assert (result.exit_code, "error    address" in result.stdout) == (1, True)
