"""What `kvctl doctor --url` concludes from the responses of nodes and workers."""

from typing import Any

import httpx
import msgspec
import pytest

from kvcore.cli._findings import diagnose
from kvcore.cli._snapshots import NodeSnapshot
from kvcore.client import Backend, Channel, Health, Limits, Plugin, Plugins, ProcessMetrics, QueueStats, Setting, Tier
from kvcore.config import describe
from kvcore.errors import RequestError, UnauthenticatedError, UnavailableError, UnsupportedError, copy_error
from kvcore.registry import load_plugins
from tests.support.cluster_views import make_process, make_view
from tests.support.fake_node import FakeNode
from tests.support.kvctl import kvctl

A, B, C = "http://a:8000", "http://b:8000", "http://c:8001"
BACKENDS = {"cache": "redis", "queue": "rabbitmq", "store": "cockroach"}
SHARED = [Backend(kind=kind, name=name, capabilities=["shared"]) for kind, name in BACKENDS.items()]
PLUGINS = Plugins(loaded=[Plugin(name="all", distribution="all 1", hooks=[], backends=SHARED)])
AGREEMENTS = {setting.path: setting.agreement for setting in describe(load_plugins())}
NOT_FOUND = RequestError("there is nothing at this path")
UNAVAILABLE = UnavailableError("no node responds")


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
    all_values = {f"{kind}__backend": name for kind, name in BACKENDS.items()} | values
    paths = {name.replace("__", "."): value for name, value in all_values.items()}
    return [Setting(path, value, "default", agreement=AGREEMENTS[path]) for path, value in paths.items()]


def queue(waiting: int | None = 0, consumers: int | None = 1, dead_letters: int = 0) -> QueueStats:
    """Return the state of the queue."""
    return QueueStats(channels={"writes": Channel(waiting=waiting, consumers=consumers)}, dead_letters=dead_letters)


def metrics(**members: Any) -> ProcessMetrics:
    """Return the metrics of an idle process, except for these members."""
    return ProcessMetrics(duration_s=10, **members)


def make_snapshot(url: str = A, **members: Any) -> NodeSnapshot:
    """Return the responses of a healthy node, except for these members."""
    defaults: dict[str, Any] = {
        "health": health(),
        "cluster": make_view(make_process("a1", "a:8000")),
        "settings": settings(),
        "plugins": PLUGINS,
        "queue": queue(),
        "lag_s": 0.004,
    }
    if "metrics" in members:
        members["cluster"] = make_view(make_process("a1", "a:8000", metrics=members.pop("metrics")))
    return NodeSnapshot(url=url, **{**defaults, **members})


def same_responses(response: object) -> dict[str, Any]:
    """Return the same response for each query."""
    return dict.fromkeys(("health", "cluster", "settings", "plugins", "queue", "lag_s"), response)


def worker(**members: Any) -> NodeSnapshot:
    """Return the responses of a healthy worker, which has only its health."""
    defaults = {"health": health(is_worker=True)}
    return make_snapshot(C, **{**same_responses(NOT_FOUND), **defaults, **members})


def with_other_process(**members: Any) -> list[NodeSnapshot]:
    """Return a healthy node whose cluster view has a process with these members."""
    return [make_snapshot(cluster=make_view(make_process("a1", "a:8000"), make_process("d1", "d:8000", **members)))]


def make_mismatched_nodes(setting: str) -> list[NodeSnapshot]:
    """Return two nodes with different values of a setting."""
    return [make_snapshot(A, settings=settings(**{setting: 61})), make_snapshot(B, settings=settings(**{setting: 62}))]


NO_QUEUE: dict[str, Any] = dict.fromkeys(("queue", "lag_s"), UnsupportedError("no queue"))
NO_TOKEN: dict[str, Any] = dict.fromkeys(("cluster", "settings", "plugins", "queue"), UnauthenticatedError("no token"))
SQLITE_SETTINGS = settings(store__backend="sqlite")

CASES = {
    "a healthy cluster": ([make_snapshot(A), make_snapshot(B), worker()], []),
    "a node does not respond": ([make_snapshot(A, **same_responses(UNAVAILABLE)), make_snapshot(B)], ["error address"]),
    "another server responds": ([make_snapshot(A, **same_responses(NOT_FOUND))], ["error address"]),
    "a tier is down": ([make_snapshot(health=health("degraded", store=tier(status="down")))], ["warning health"]),
    "a node is unhealthy": ([make_snapshot(health=health("unhealthy", store=tier(status="down")))], ["error health"]),
    "a breaker is open": (
        [make_snapshot(health=health(store=tier(breaker="half-open")))],
        ["warning circuit breakers"],
    ),
    "a process has an open breaker": (
        [make_snapshot(metrics=metrics(open_breakers=["cache"]))],
        ["warning circuit breakers"],
    ),
    "versions are ahead": (
        [make_snapshot(metrics=metrics(clock_ahead_s=1.5))],
        ["warning clock"],
    ),
    "versions are too far ahead": (
        [make_snapshot(metrics=metrics(clock_ahead_s=70))],
        ["error clock"],
    ),
    "a worker cannot store": (
        with_other_process(role="worker", metrics=metrics(oldest_write_s=61)),
        ["warning lag"],
    ),
    "writes do not reach the store": ([make_snapshot(lag_s=UNAVAILABLE)], ["error lag"]),
    "a proxy hides the lag": ([make_snapshot(lag_s=copy_error(UNAVAILABLE, status=404))], []),
    "a proxy has no route for the lag": ([make_snapshot(lag_s=copy_error(UNAVAILABLE, status=200))], []),
    "a node without a queue": (
        [make_snapshot(health=msgspec.structs.replace(health(), components={}), **NO_QUEUE)],
        [],
    ),
    "the token is missing": (
        [make_snapshot(**NO_TOKEN)],
        [*["warning not checked"] * 3, "warning workers"],
    ),
    "different versions of kvcore": (
        [make_snapshot(A), make_snapshot(B, health=health(version="1.1"))],
        ["warning versions"],
    ),
    "backends of one process": (
        [make_snapshot(A, settings=SQLITE_SETTINGS), make_snapshot(B, settings=SQLITE_SETTINGS)],
        ["error backends"],
    ),
    "one node on its own": ([make_snapshot(A, settings=SQLITE_SETTINGS)], []),
    "different caches": ([make_snapshot(A), make_snapshot(B, health=health(cache=tier(server="y")))], ["error cache"]),
    "no workers": ([make_snapshot(queue=queue(waiting=9, consumers=0))], ["error workers"]),
    "no consumers because the queue is down": (
        [make_snapshot(health=health("degraded", queue=tier(status="down")), queue=queue(consumers=0))],
        ["warning health"],
    ),
    "only the view has a problem": (
        [
            make_snapshot(
                cluster=msgspec.structs.replace(make_view(make_process("a1", "a:8000")), problems=["a replica is down"])
            )
        ],
        ["warning cluster"],
    ),
    "a worker on another queue": (
        [make_snapshot(A, settings=settings(worker__in_node=True)), worker()],
        ["warning workers"],
    ),
    "workers are not known": ([make_snapshot(queue=queue(consumers=None))], ["warning workers"]),
    "only the view has a worker": (
        [make_snapshot(queue=queue(consumers=None), cluster=make_view(make_process("d1", "d:8001", role="worker")))],
        [],
    ),
    "another process is unhealthy": (with_other_process(status="unhealthy"), ["error health"]),
    "another process is gone": (with_other_process(status="gone", version="0.9", metrics=None), ["warning health"]),
    "another process was stopped": (with_other_process(status="stopped", version="0.9", metrics=None), []),
    "another process has a wrong clock": (with_other_process(metrics=metrics(clock_ahead_s=70)), ["error clock"]),
    "another process has another version": (with_other_process(version="1.1"), ["warning versions"]),
    "dead letters": ([make_snapshot(queue=queue(dead_letters=3))], ["warning dead letters"]),
    "different TTLs in the cache": (make_mismatched_nodes("cache__ttl_s"), ["warning setting cache.ttl_s"]),
    "different limits": (make_mismatched_nodes("limits__max_value_bytes"), ["warning setting limits.max_value_bytes"]),
    "different databases": (
        make_mismatched_nodes("store__cockroach__database"),
        ["error setting store.cockroach.database"],
    ),
    "different namespaces": (make_mismatched_nodes("cache__redis__namespace"), ["error setting cache.redis.namespace"]),
    "different retention": (make_mismatched_nodes("store__retention_s"), ["warning setting store.retention_s"]),
    "different undo": (make_mismatched_nodes("history__undo_s"), ["warning setting history.undo_s"]),
    "a plugin on one node": (
        [make_snapshot(A), make_snapshot(B, settings=settings(plugins__validate_jsonschema__schemas={}))],
        ["warning setting plugins.validate_jsonschema.schemas"],
    ),
    "different ports": (make_mismatched_nodes("http__port"), []),
    "different hosts of the queue": (make_mismatched_nodes("queue__rabbitmq__hosts"), []),
    "different users": (make_mismatched_nodes("store__cockroach__username"), []),
    "different timeouts": (make_mismatched_nodes("queue__rabbitmq__connect_timeout_s"), []),
}


@pytest.mark.parametrize(("snapshots", "expected"), CASES.values(), ids=CASES)
def test_the_findings_name_what_is_wrong(snapshots: list[NodeSnapshot], expected: list[str]) -> None:
    """Each problem is found once, with evidence and what to do."""
    findings = [finding for part in diagnose(snapshots) for finding in part.findings if finding.level != "ok"]
    assert [f"{finding.level} {finding.subject}" for finding in findings] == expected
    assert all(finding.evidence and finding.remedy for finding in findings)


@pytest.mark.parametrize("has_worker", [False, True])
def test_doctor_advises_a_worker_only_if_none_runs(has_worker: bool) -> None:
    """A queue that has just lost its majority also has no consumers, and returns no probe."""
    snapshot = make_snapshot(settings=settings(worker__in_node=has_worker), queue=queue(consumers=0), lag_s=UNAVAILABLE)
    remedies = [finding.remedy for part in diagnose([snapshot]) for finding in part.findings]
    assert any("kvctl worker" in remedy for remedy in remedies) is not has_worker


@pytest.mark.parametrize("status", [200, 404])
def test_doctor_accepts_any_response(node: FakeNode, status: int) -> None:
    """A server that is not a node is an error and not a crash."""
    node.respond_with(httpx.Response(status, text="<html>"))
    result = kvctl("doctor", "--url", A)
    assert result.exit_code == 1, result.output
    assert "error    address" in result.stdout


def test_doctor_takes_the_url_from_the_variable(node: FakeNode, monkeypatch: pytest.MonkeyPatch) -> None:
    """KVCORE_URL works like --url, and --url replaces it."""
    node.respond_with(httpx.Response(404, text="<html>"))
    expected = kvctl("doctor", "--url", A).stdout
    monkeypatch.setenv("KVCORE_URL", A.removeprefix("http://"))
    result = kvctl("doctor")
    assert (result.exit_code, result.stdout) == (1, expected)
    assert A not in kvctl("doctor", "--url", B).stdout


@pytest.mark.parametrize(("breaker", "is_problem"), [("closed", False), ("open", True)])
def test_the_detail_of_a_working_cache_is_no_problem(breaker: str, is_problem: bool) -> None:
    """With a closed breaker, the detail is only a limitation of the backends."""
    degraded = health("degraded", cache=tier(breaker=breaker, detail="the detail"), queue=tier(status="down"))

    finding = diagnose([make_snapshot(health=degraded)])[0].findings[0]

    assert ("the detail" in finding.evidence) is is_problem


def test_doctor_and_status_begin_with_the_cause(node: FakeNode, monkeypatch: pytest.MonkeyPatch) -> None:
    """What still works comes next, and then the consequences, the worst first."""
    view = make_view(make_process("a1", "a:8000"), make_process("d1", "d:8001", status="unhealthy"))
    view = msgspec.structs.replace(view, status="degraded", problems=["the store is down"], impact="Reads fail.")
    summary = "the cluster is degraded\n* the store is down\nReads fail.\n\n"

    async def take_snapshots(*_: object) -> list[NodeSnapshot]:
        return [make_snapshot(cluster=view)]

    monkeypatch.setattr("kvcore.cli._doctor.take_snapshots", take_snapshots)
    assert kvctl("doctor", "--url", A).stdout.startswith(f"{summary}http://d:8001\n")

    node.respond_with(httpx.Response(200, json={"data": msgspec.to_builtins(view)}))
    assert kvctl("status").stdout.startswith(summary)
