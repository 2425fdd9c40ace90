"""During each single fault, real requests confirm all that the status says about what works."""

import re
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor, wait
from typing import Any, Final

import httpx
import pytest

from deploy.servers import PostgresServer, ServerGroup
from deploy.servers.process import wait_until
from deploy.servers.redis import redis_command
from tests.cluster import test_faults as faults
from tests.cluster.fault_runner import Fault
from tests.cluster.probes import database_is_up, leader_is_elected
from tests.support.kvctl import kvctl
from tests.support.topology import Topology

pytestmark = pytest.mark.slow

_GRACE_S: Final = 3.0
"""How long a sentence may be wrong. A health check takes time, and the status reuses its result for a second."""
_WATCH_S: Final = 2 * _GRACE_S
_TIMEOUT_S: Final = 60.0

REQUESTS: Final[dict[str, tuple[str, str, dict[str, str]]]] = {
    "cached read": ("GET", "/kv/status/cached", {}),
    "read": ("GET", "/kv/status/uncached", {"Cache-Control": "no-cache"}),
    "listing": ("GET", "/keys?prefix=status/c", {}),  # without the plain write, which the listing would have to store
    "plain write": ("PUT", "/kv/status/plain", {}),
    "conditional write": ("PUT", "/kv/status/conditional", {"If-Match": "*"}),
    "deletion by prefix": ("DELETE", "/keys?prefix=status/nothing/", {}),
}
WORKS, QUEUED, FAILS = "works", "queued", "fails"
READS = ("cached read", "read", "listing")
READS_ONLY = "writes are refused by the store, although it serves reads"
_NEED_WORKERS = dict.fromkeys(("read", "listing", "conditional write", "deletion by prefix"), FAILS)

CLAIMS: Final[dict[str, dict[str, str]]] = {
    "Reads and writes still work.": dict.fromkeys((*READS, "plain write", "conditional write"), WORKS),
    "Reads still work.": dict.fromkeys(READS, WORKS),
    "Reads still work, but without the cache they are slower.": dict.fromkeys(READS, WORKS),
    "Cached keys can still be read.": {"cached read": WORKS},
    "Other reads and listings fail.": {"read": FAILS, "listing": FAILS},
    "Reads fail.": dict.fromkeys(READS, FAILS),
    "Plain writes over HTTP wait in the queue.": {"plain write": QUEUED},
    "Plain writes over HTTP wait in the queue until a worker runs.": {"plain write": QUEUED},
    "Other writes fail, such as conditional writes and all writes of Redis clients.": {"conditional write": FAILS},
    "Other writes still work.": {"conditional write": WORKS},
    "Writes fail.": {"plain write": FAILS, "conditional write": FAILS},
    "Writes still work.": dict.fromkeys(("plain write", "conditional write", "deletion by prefix"), WORKS),
    "Writes still work, and go directly to the store.": {"plain write": WORKS, "conditional write": WORKS},
    "Plain reads and writes still work.": {"cached read": WORKS, "plain write": WORKS},
    **{
        "Listings, watches, transactions, increments, locks, conditional writes, deletions by prefix and reads with"
        f" no-cache fail until {first}the workers have stored all earlier writes.": _NEED_WORKERS
        for first in ("", "the queue is back and ", "a worker runs and ")
    },
    "the store is down": {"read": FAILS, "conditional write": FAILS},
    READS_ONLY: {"read": WORKS, "listing": WORKS, "conditional write": FAILS},
}
"""What each sentence says about the requests. A sentence of an `impact` that is missing here fails the test."""
_CLAIMS_AFTER_A_TIMEOUT: Final = ("calls the store down", "the store is down", "Other reads and listings fail.")


def _set_in_database(topology: Topology, setting: str, value: str) -> Fault:
    database = topology.database
    if not isinstance(database, PostgresServer):
        pytest.skip("needs PostgreSQL")

    def alter(change: str) -> None:
        database.execute(f"ALTER SYSTEM {change}")
        database.execute("SELECT pg_reload_conf()")

    return Fault(
        inject=lambda: alter(f"SET {setting} = '{value}'"),
        has_recovered=database_is_up(database),
        repair=lambda: alter(f"RESET {setting}"),
    )


def database_read_only(topology: Topology) -> Fault:
    """Writes get an error."""
    return _set_in_database(topology, "default_transaction_read_only", "on")


def standby_missing(topology: Topology) -> Fault:
    """Commits hang."""
    return _set_in_database(topology, "synchronous_standby_names", "gone")


def rabbitmq_majority_killed(topology: Topology) -> Fault:
    """The last broker responds, and says that its queues have no consumers."""
    last, *others = topology.rabbit.nodes
    return Fault(inject=lambda: faults.kill_all(others), has_recovered=leader_is_elected(topology.rabbit, last))


def all_workers_killed(topology: Topology) -> Fault:
    """This is the only fault against which starting a worker helps."""
    workers = topology.service.workers
    return Fault(inject=lambda: faults.kill_all(workers), has_recovered=workers[0].is_ready)


def cache_emptied_without_workers(topology: Topology) -> Fault:
    """Every server runs, but nobody can say what a queued write has changed."""
    workers, master = topology.service.workers, topology.redis.current_master()

    def inject() -> None:
        faults.kill_all(workers)
        send(topology.urls[0], "plain write")
        redis_command(master.port, "FLUSHALL", password=topology.redis.password)

    return Fault(inject=inject, has_recovered=workers[0].is_ready)


EXPECTED: Final[dict[Callable[[Topology], Fault], str]] = {
    **dict.fromkeys((*faults.QUICK_FAULTS, *faults.SLOW_FAULTS), " is down"),
    faults.all_redis_killed: "Writes still work.",
    faults.all_rabbitmq_killed: "Writes still work, and go directly to the store.",
    faults.database_killed: "Cached keys can still be read.",
    faults.database_paused: "Cached keys can still be read.",
    faults.node_killed: " is gone",
    database_read_only: READS_ONLY,
    standby_missing: READS_ONLY,
    rabbitmq_majority_killed: "the queue is down",
    all_workers_killed: "wait in the queue until a worker runs.",
    cache_emptied_without_workers: "fail until a worker runs and the workers have stored all earlier writes.",
}
"""What the status must come to say during each fault, so that it does not pass by saying nothing."""


class Witness:
    """Compares the status of the running nodes with their responses to requests."""

    def __init__(self, topology: Topology) -> None:
        self._topology = topology
        self._wrong_since: dict[str, float] = {}
        self._said: set[str] = set()

    def watch(self, expected: str) -> None:
        """Compare for a while, and until the status has said what is expected."""
        started_at = time.monotonic()

        def has_seen_enough() -> bool:
            self._compare()
            has_waited = time.monotonic() - started_at > _WATCH_S
            return has_waited and not self._wrong_since and any(expected in sentence for sentence in self._said)

        try:
            wait_until(has_seen_enough, timeout_s=_TIMEOUT_S, what=f"the status says {expected!r}")
        finally:
            print(sorted(self._said))  # shown if the test fails

    def _compare(self) -> None:
        urls = [node.url for node in self._topology.service.nodes if node.is_running]
        asked_at = time.monotonic()
        with ThreadPoolExecutor(len(urls) * (len(REQUESTS) + 4)) as pool:
            healths = {url: pool.submit(_get, f"{url}/health") for url in urls}
            views = {url: pool.submit(_get, f"{url}/admin/cluster") for url in urls}
            # A deletion by prefix raises the cache floor, so an overlapping write needs the store, which may be down.
            writes = {url: pool.submit(send, url, "plain write") for url in urls}
            wait(writes.values())
            sent = {
                url: {name: writes[url] if name == "plain write" else pool.submit(send, url, name) for name in REQUESTS}
                for url in urls
            }
            are_slow = pool.map(_reads_slowly, urls)
            ready = [url for url in urls if _get(f"{url}/health/ready").is_success]
        results = {url: {name: each.result() for name, each in sent[url].items()} for url in urls}

        wrong: set[str] = set()
        for url in urls:
            health, view = healths[url].result().json(), views[url].result().json()["data"]
            wrong.update(self._find_wrong(f"{url}/health", health, health["components"], {url: results[url]}))
            # The cluster view speaks for all nodes to which a load balancer sends requests.
            wrong.update(
                self._find_wrong(f"{url}/admin/cluster", view, view["tiers"], {each: results[each] for each in ready})
            )

        if any(are_slow):  # on a busy machine, the node's own read may have timed out, and then the store is "down"
            wrong = {text for text in wrong if not any(claim in text for claim in _CLAIMS_AFTER_A_TIMEOUT)}

        self._wrong_since = {text: self._wrong_since.get(text, asked_at) for text in wrong}
        lasting = [text for text, since in self._wrong_since.items() if asked_at - since > _GRACE_S]
        assert not lasting, "\n".join(lasting)

    def _find_wrong(
        self, source: str, status: Any, tiers: Mapping[str, Any], results: Mapping[str, Mapping[str, str]]
    ) -> Iterator[str]:
        problems = status.get("problems", [])
        impact = re.findall(r"\S[^.]*\.", status.get("impact", ""))
        self._said.update(problems, impact)

        for sentence in [*impact, *(problem for problem in problems if problem in CLAIMS)]:
            for url, result in results.items():
                for name, claimed in CLAIMS[sentence].items():
                    # A queued write works too.
                    if result[name] != claimed and (claimed, result[name]) != (WORKS, QUEUED):
                        yield f"{source} says {sentence!r}, but on {url}, a {name} {result[name]}"

        topology = self._topology
        for kind, group in (("cache", topology.redis), ("queue", topology.rabbit), ("store", topology.database)):
            is_called_down = f"the {kind} is down" in problems or tiers.get(kind, {}).get("status") == "down"
            if is_called_down and _is_running(group):
                yield f"{source} calls the {kind} down, but all its servers run"

        if any("kvctl worker" in problem for problem in problems):
            assert not any(worker.is_running for worker in topology.service.workers), problems


def _reads_slowly(url: str) -> bool:
    """Return True if a read from the store works, but takes half of the store's deadline."""
    started_at = time.monotonic()
    return send(url, "read") == WORKS and time.monotonic() - started_at > 0.4


def _is_running(group: ServerGroup) -> bool:
    return all(process.is_running and not process.is_paused for process in group.processes)


def _get(url: str) -> httpx.Response:
    return httpx.get(url, timeout=_TIMEOUT_S, trust_env=False, verify=False)  # noqa: S501 - loading certificates is slow


def send(url: str, name: str) -> str:
    """Send a request, and return whether it works, is queued or fails."""
    method, path, headers = REQUESTS[name]
    body = 1 if method == "PUT" else None
    with httpx.Client(timeout=_TIMEOUT_S, trust_env=False, verify=False) as http:  # noqa: S501 - as in `_get`
        response = http.request(method, url + path, headers=headers, json=body)

    assert response.is_success or response.status_code == 503, response.text
    return {202: QUEUED, 503: FAILS}.get(response.status_code, WORKS)


def check_doctor(topology: Topology, url: str) -> None:
    """Check that the doctor has a finding if it says "degraded", and advises a worker only if none runs."""
    said = kvctl("doctor", "--url", url).stdout
    assert "is degraded" not in said or re.search(r"(?m)^  (warning|error) ", said), said
    assert ("kvctl worker" in said) is not any(worker.is_running for worker in topology.service.workers), said


@pytest.mark.parametrize("make_fault", EXPECTED)
def test_the_status_is_true_when(make_fault: Callable[[Topology], Fault], fault_topology: Topology) -> None:
    """That holds for a node that has been running, and for a node that starts during the fault."""
    restarted, running = fault_topology.service.nodes
    for key in ("cached", "uncached", "conditional"):
        httpx.put(f"{running.url}/kv/status/{key}?ack=stored", json=1, timeout=_TIMEOUT_S).raise_for_status()
    assert send(running.url, "cached read") == WORKS
    wait_until(
        lambda: not _get(f"{running.url}/admin/cluster").json()["data"]["problems"],
        timeout_s=_TIMEOUT_S,
        what="the cluster is healthy",
    )
    witness = Witness(fault_topology)
    fault = make_fault(fault_topology)

    fault.inject()
    try:
        witness.watch(EXPECTED[make_fault])
        check_doctor(fault_topology, running.url)

        restarted.kill()
        restarted.start()
        witness.watch(EXPECTED[make_fault])
        check_doctor(fault_topology, restarted.url)
    finally:
        fault.repair()
