"""The summary of the status has one line for each cause, and then says what still works."""

from typing import Any

import pytest
from msgspec.structs import replace

from kvcore.node.cluster.causes import describe_cluster_impact, describe_impact, find_cluster_problems
from kvcore.node.cluster.report import Report
from kvcore.wire.cluster import ClusterServer, ClusterTier
from kvcore.wire.health import ComponentHealth, Health

STORE, QUEUE, CACHE = (f"the {kind} is down" for kind in ("store", "queue", "cache"))
FAILING = "the store responds, but recent calls to it have failed"
NO_WORKER = "no worker takes the writes from the queue: start one with `kvctl worker`"
UP = ComponentHealth(status="up", backend="", breaker="closed", ping_ms=0)
DOWN = replace(UP, status="down")
WARNS = replace(UP, warnings=("no replica is in sync",))
WITHOUT_STORE = Health(status="degraded", version="", node="", profile="", components={"store": DOWN})
WAITING = {"is_waiting_for_workers": True}
FAULTS = {STORE: ("store", "down"), QUEUE: ("queue", "down"), CACHE: ("cache", "down"), FAILING: ("store", "failing")}


def node(status: str = "healthy", *problems: str, role: str = "node") -> Report:
    """Return the report of a node."""
    report = Report(id="", role=role, host="", address="a:1", version="", status=status, uptime_s=1, problems=problems)
    return replace(report, faults=dict(FAULTS[problem] for problem in problems if problem in FAULTS))


def node_without_faults(status: str = "healthy", *problems: str) -> Report:
    """Return the report of a node that has only sentences, and no `faults`."""
    return replace(node(status, *problems), faults=None)


def worker(status: str, *problems: str) -> Report:
    """Return the report of a worker."""
    return node(status, *problems, role="worker")


def tier(status: str, *server_statuses: str) -> ClusterTier:
    """Return a tier with a server for each status."""
    servers = [
        ClusterServer(address="s:1", role="server", version="", status=each, detail="") for each in server_statuses
    ]
    return ClusterTier(backend="", status=status, detail="", servers=servers)


CASES: dict[str, tuple[list[Report], dict[str, ClusterTier], list[str]]] = {
    "an outage": (
        [node("degraded", STORE), worker("unhealthy", STORE), node("unknown")],
        {"store": tier("down", "down")},
        [STORE],
    ),
    "an outage at the start": ([node("starting", STORE)], {}, [STORE]),
    "an outage with a process that names no problem": ([node("degraded", STORE), node("degraded")], {}, [STORE]),
    "an outage with a report without faults": (
        [node("degraded", STORE), node_without_faults("degraded", STORE)],
        {},
        [STORE],
    ),
    "a sentence without a fault": ([node(), node_without_faults("degraded", STORE)], {}, [f"on the node a:1, {STORE}"]),
    "two faults": (
        [node("degraded", STORE), node("gone"), node("gone")],
        {"cache": tier("degraded", "degraded", "down", "up")},
        [STORE, "the cache's server s:1 is down", "2 nodes are gone"],
    ),
    "a cut link": ([node("degraded", STORE), node()], {}, ["the node a:1 cannot use the store"]),
    "an outage that ends": (
        [node("degraded", STORE), node("degraded", FAILING)],
        {},
        ["the node a:1 cannot use the store"],
    ),
    "a problem of one process": ([node("degraded", "it is slow"), node()], {}, ["on the node a:1, it is slow"]),
    "a broken process that names no problem": (
        [node("unhealthy"), node("gone")],
        {},
        ["the node a:1 is gone", "the node a:1 is unhealthy"],
    ),
    "only a process that names no problem": ([node("degraded"), node()], {}, ["the node a:1 is degraded"]),
}


@pytest.mark.parametrize(("reports", "tiers", "expected"), CASES.values(), ids=CASES)
def test_each_cause_has_one_line(reports: list[Report], tiers: dict[str, ClusterTier], expected: list[str]) -> None:
    """Its consequences have none."""
    assert find_cluster_problems(reports, tiers, has_no_consumer=False) == expected


@pytest.mark.parametrize(
    ("report", "expected"),
    [
        (worker("gone"), NO_WORKER),
        (worker("unhealthy", QUEUE), "the worker a:1 cannot use the queue"),
        (worker("healthy"), "no worker takes the writes from the queue"),
        (replace(node(), has_worker=True), "no worker takes the writes from the queue"),
    ],
)
def test_a_queue_without_a_consumer_has_one_cause(report: Report, expected: str) -> None:
    """Starting a worker helps only if none runs."""
    assert find_cluster_problems([node(), report], {}, has_no_consumer=True) == [expected]


@pytest.mark.parametrize(
    ("problems", "members", "expected"),
    [
        ([STORE], {}, "Cached keys can still be read. Other reads and listings fail. Plain writes over HTTP wait"),
        ([STORE], {}, "fail, such as conditional writes and all writes of Redis clients."),
        ([STORE], {"default_ack": "stored"}, "Plain writes with ack=accepted wait in the queue."),
        ([STORE], {"can_queue_writes": False, "components": {"store": DOWN}}, "Reads fail. Writes fail."),
        (
            [STORE],
            {"components": {"store": DOWN, "queue": UP, "cache": WARNS}},
            "over HTTP can fail, because the cache",
        ),
        ([STORE, QUEUE], {}, "listings fail. Writes fail."),
        ([STORE, CACHE], {}, "Reads fail. Writes fail."),
        ([CACHE], {}, "slower. Writes still work."),
        ([CACHE], {"can_queue_writes": False}, "slower. Writes still work, except for deletions by prefix."),
        ([QUEUE], {}, "Reads still work. Writes still work, and go directly to the store."),
        ([CACHE, NO_WORKER], {}, "no-cache fail until a worker runs and the workers have stored all earlier writes."),
        ([CACHE, QUEUE], WAITING, "Plain reads and writes still work. Listings, watches, transactions,"),
        ([QUEUE], WAITING, "fail until the queue is back and the workers have stored all earlier writes."),
        ([], WAITING, "fail until the workers have stored all earlier writes."),
        ([NO_WORKER], WAITING | {"can_queue_writes": False}, "Plain writes still work, but plain reads can fail."),
        ([NO_WORKER], {}, "wait in the queue until a worker runs."),
        ([STORE], {"components": {"store": DOWN}}, "Reads fail. Writes fail."),
    ],
)
def test_the_impact_says_what_still_works(problems: list[str], members: dict[str, Any], expected: str) -> None:
    """It follows the table in the guarantees."""
    components = {kind: DOWN if f"the {kind} is down" in problems else UP for kind in ("store", "cache", "queue")}
    defaults: dict[str, Any] = {"components": components, "can_queue_writes": True, "default_ack": "accepted"}
    health = replace(WITHOUT_STORE, **defaults | members)  # without `problems`, because only fields may count
    reports = [node("degraded", *problems)]
    assert expected in describe_cluster_impact(health, reports, {}, has_no_consumer=NO_WORKER in problems)


@pytest.mark.parametrize(
    "other",
    [node("degraded", STORE, QUEUE), worker("unhealthy", STORE, CACHE), node("degraded", FAILING), node()],
)
def test_the_impact_promises_nothing_that_a_second_fault_may_break(other: Report) -> None:
    """For example, no write can wait in a queue that the nodes cannot use."""
    assert describe_cluster_impact(WITHOUT_STORE, [node("degraded", STORE), other], {}, has_no_consumer=False) == ""


@pytest.mark.parametrize(
    "members",
    [
        {"components": {"cache": DOWN, "store": replace(UP, reads_only=True)}},
        {"components": {"cache": DOWN, "store": replace(UP, breaker="open")}},
        {"components": {"cache": DOWN, "store": UP}, "is_clock_set_back": True},
    ],
)
def test_the_impact_promises_no_writes_that_the_node_may_refuse(members: dict[str, Any]) -> None:
    """Without the second fault, it would say that writes still work."""
    assert describe_impact(replace(WITHOUT_STORE, **members)) == ""


@pytest.mark.parametrize(
    ("reports", "cache", "expected"),
    [
        ([node()], tier("degraded", "down", "up"), "Reads and writes still work."),
        ([node(), node("gone")], tier("up", "up"), "Reads and writes still work."),
        ([node()], tier("up", "up"), ""),
        ([node()], tier("degraded", "down"), ""),  # the health check has not noticed the outage yet
        ([node(), node("degraded", CACHE)], tier("degraded", "down", "up"), ""),
        ([node(), replace(node("degraded"), faults={"backlog": "unknown"})], tier("degraded", "down", "up"), ""),
    ],
)
def test_the_impact_of_a_lost_server_is_that_all_works(
    reports: list[Report], cache: ClusterTier, expected: str
) -> None:
    """That needs a server that has taken over, for every node."""
    health = replace(WITHOUT_STORE, status="healthy", components={"store": UP, "cache": UP})
    assert describe_cluster_impact(health, reports, {"cache": cache}, has_no_consumer=False) == expected


def test_the_impact_concludes_nothing_from_sentences() -> None:
    """The faults of a report without `faults` are unknown."""
    reports = [node("degraded", STORE), node_without_faults("degraded", STORE)]
    assert describe_cluster_impact(WITHOUT_STORE, reports, {}, has_no_consumer=False) == ""


@pytest.mark.parametrize("status", ["starting", "unknown"])
def test_the_impact_is_left_out_if_nodes_may_differ(status: str) -> None:
    """A node that is starting serves nothing, while the others may serve cached keys."""
    assert (
        describe_cluster_impact(
            WITHOUT_STORE, [node("degraded", STORE), node(status, STORE)], {}, has_no_consumer=False
        )
        == ""
    )


def test_the_impact_does_not_come_from_reports() -> None:
    """The outage that a report names may have ended."""
    health = replace(WITHOUT_STORE, status="healthy", components={"store": UP})
    assert describe_cluster_impact(health, [node("degraded", STORE), node()], {}, has_no_consumer=False) == ""
