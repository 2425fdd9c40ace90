"""The summary of the status: one line for each cause, and then what still works.

One outage has many consequences. Without the store, its circuit breakers open, the cache cannot be confirmed, the
stored tokens cannot be read, and all workers are unhealthy. The summary says only "the store is down". The consequences
and the errors of the drivers are in the `detail` of each tier and process.

Conclusions come only from fields, such as `Report.faults`. The sentences of other processes are shown, and merged if
they are equal.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import Final

from kvcore.node.cluster.report import Report
from kvcore.node.tiers.circuit_breaker import BreakerState
from kvcore.node.tiers.tier import READS_ONLY
from kvcore.wire.cluster import ClusterTier
from kvcore.wire.health import ComponentHealth, Health

_DOWN: Final = {kind: f"the {kind} is down" for kind in ("store", "queue", "cache")}
_FAILING: Final = {kind: f"the {kind} responds, but recent calls to it have failed" for kind in _DOWN}
_DISK_FULL: Final = "the disk of the store is full: delete keys, or free disk space"
_NO_WORKER: Final = "no worker takes the writes from the queue: start one with `kvctl worker`"
WAITING_FOR_WORKERS: Final = (
    "listings and transactions fail: the cache cannot say which writes are queued, so they wait for the workers"
)
_PREDICTABLE: Final = ("down", "full", "unknown")
"""The faults whose impact is known. With any other fault, the summary promises nothing."""
_JUDGED: Final = ("healthy", "degraded", "unhealthy", "starting")
"""The statuses of a process that come from a current health check."""


def find_faults(health: Health) -> dict[str, str]:
    """Return the fault of each part of a process that has one, such as {"store": "down"}.

    A tier is "down", "failing", "reads-only" or "full". The "clock" is "set-back". The "backlog" is "unknown" if
    requests wait for the workers in vain. These names travel in reports.
    """
    faults = {kind: _find_fault(kind, component) for kind, component in health.components.items()}
    faults["clock"] = "set-back" if health.is_clock_set_back else ""
    faults["backlog"] = "unknown" if health.is_waiting_for_workers else ""
    return {part: fault for part, fault in faults.items() if fault}


def _find_fault(kind: str, component: ComponentHealth) -> str:
    if component.status == "down":
        return "down"
    if component.reads_only:
        return "reads-only"
    if component.breaker != BreakerState.CLOSED:
        return "failing"
    if kind == "store" and component.detail:  # see `ping`: no other error leaves the store up
        return "full"
    return ""


def find_tier_problems(components: Mapping[str, ComponentHealth]) -> Iterator[str]:
    """Yield what the health check of one process has found wrong with its tiers."""
    for kind in _DOWN:
        component = components.get(kind)
        if component is None:
            continue

        sentences = {"down": _DOWN[kind], "reads-only": READS_ONLY, "failing": _FAILING[kind], "full": _DISK_FULL}
        fault = _find_fault(kind, component)
        if fault:
            yield sentences[fault]
        if fault != "down":
            yield from (f"the {kind} warns: {warning}" for warning in component.warnings)


def find_cluster_problems(
    reports: Sequence[Report], tiers: Mapping[str, ClusterTier], *, has_no_consumer: bool
) -> list[str]:
    """Return the causes of all that is wrong. Each report must have the status that the view shows for its process."""
    judged = [report for report in reports if report.status in _JUDGED]
    needs_worker = _needs_worker(reports, has_no_consumer=has_no_consumer)
    problems = [*_merge_problems(judged), *_check_servers(tiers)]
    if needs_worker:
        problems.append(_NO_WORKER)
    elif has_no_consumer and not problems:
        problems.append("no worker takes the writes from the queue")

    gone = [report for report in reports if report.status == "gone" and not (needs_worker and report.role == "worker")]
    if gone:
        problems.append(_describe_status(gone))

    # These statuses are usually consequences. But a process may report no problems, only its status.
    known = [report for report in judged if report.faults is not None]
    has_outage = bool(known) and any(all(_is_down(kind, report) for report in known) for kind in _DOWN)
    for status in ("unhealthy", "degraded", "unknown"):
        unexplained = [report for report in reports if report.status == status and not report.problems]
        if unexplained and not (has_outage if status == "unhealthy" else problems):
            problems.append(_describe_status(unexplained))
    return problems


def _needs_worker(reports: Sequence[Report], *, has_no_consumer: bool) -> bool:
    # Starting a worker helps only if none runs. A queue also lacks consumers if the workers cannot reach it, or if it
    # has lost its majority.
    workers = [report for report in reports if report.role == "worker" or report.has_worker]
    return has_no_consumer and all(worker.status in ("stopped", "gone") for worker in workers)


def _is_down(kind: str, report: Report) -> bool:
    return report.faults is not None and report.faults.get(kind) == "down"


def _merge_problems(reports: Sequence[Report]) -> Iterator[str]:
    """Yield each problem once, outages first. If some processes do not have a problem, name those that have it."""
    affected: defaultdict[str, list[Report]] = defaultdict(list)
    for report in reports:
        for problem in report.problems:
            affected[problem].append(report)

    def is_everywhere(problem: str) -> bool:
        telling = [report for report in reports if report.problems or report.status == "healthy"]
        return len(affected[problem]) == len(telling)

    for kind, outage in _DOWN.items():
        if any(_is_down(kind, report) for report in reports) and affected.get(outage):
            yield outage if is_everywhere(outage) else f"{_name_processes(affected[outage])} cannot use the {kind}"
            del affected[outage]
            affected.pop(_FAILING[kind], None)  # other processes see the same outage begin or end

    for problem, processes in affected.items():
        yield problem if is_everywhere(problem) else f"on {_name_processes(processes)}, {problem}"


def _check_servers(tiers: Mapping[str, ClusterTier]) -> Iterator[str]:
    """Yield the faulty servers of the tiers that still work."""
    for kind, tier in tiers.items():
        faulty = [server for server in tier.servers if server.address and server.status != "up"]
        # A server that is down degrades others, such as its replicas. A warning of the tier may name a server too.
        down = [server for server in faulty if server.status == "down"]
        degraded = [server for server in faulty if server.address not in tier.detail]
        if tier.status != "down":
            yield from (f"the {kind}'s {each.role} {each.address} is {each.status}" for each in down or degraded)


def _name_processes(reports: Sequence[Report]) -> str:
    if len(reports) == 1:
        return f"the {reports[0].role} {reports[0].address}"

    roles = {report.role for report in reports}
    return f"{len(reports)} {roles.pop()}s" if len(roles) == 1 else f"{len(reports)} processes"


def _describe_status(reports: Sequence[Report]) -> str:
    return f"{_name_processes(reports)} {'is' if len(reports) == 1 else 'are'} {reports[0].status}"


# --- what still works; the source is "When a server is down" in docs/understand/guarantees.md -------------------------


def describe_cluster_impact(
    health: Health, reports: Sequence[Report], tiers: Mapping[str, ClusterTier], *, has_no_consumer: bool
) -> str:
    """Return what still works on the node with this `health`, or "" if other processes may differ.

    A report may be seconds old, so it can only be a reason to say nothing. A report without `faults` is such a reason.
    """
    faults = find_faults(health)
    has_unknown_node = any(report.role == "node" and report.status in ("starting", "unknown") for report in reports)
    # Workers do not check the backlog, and other nodes may not have done so yet.
    same_faults = (faults, {part: fault for part, fault in faults.items() if part != "backlog"})
    has_other_faults = any(report.faults not in same_faults for report in reports if report.status in _JUDGED)
    if has_unknown_node or has_other_faults:
        return ""

    if not faults and not has_no_consumer and health.status != "unhealthy" and _has_spare_for_loss(reports, tiers):
        return "Reads and writes still work."
    return describe_impact(health, needs_worker=_needs_worker(reports, has_no_consumer=has_no_consumer))


def _has_spare_for_loss(reports: Sequence[Report], tiers: Mapping[str, ClusterTier]) -> bool:
    """Return True if a process or a server is lost, and each tier has a server that is not."""
    are_down = [[server.status == "down" for server in tier.servers] for tier in tiers.values()]
    has_loss = any(map(any, are_down)) or any(report.status == "gone" for report in reports)
    return has_loss and not any(map(all, are_down))


def describe_impact(health: Health, *, needs_worker: bool = False) -> str:
    """Return what works and what fails on a node, or "" if it has no outage. `needs_worker`: no worker runs."""
    faults = find_faults(health)
    if not faults and not needs_worker:
        return ""
    if any(fault not in _PREDICTABLE for fault in faults.values()):
        return ""

    down = {kind for kind, fault in faults.items() if fault == "down"}
    is_full = faults.get("store") == "full"
    has_queue = health.can_queue_writes and "queue" in health.components
    # Without the cache, only the workers can show that no accepted write is missing: see `kvcore.node.writes.backlog`.
    is_waiting = health.is_waiting_for_workers or (has_queue and "cache" in down and needs_worker)
    if is_waiting and "store" not in down:
        first = "the queue is back and " if "queue" in down else "a worker runs and " if needs_worker else ""
        plain = f"Plain {'reads' if is_full else 'reads and writes'} still work."
        if not has_queue and "queue" not in down:  # see `Backlog.holds_up_plain_reads`
            plain = "Plain reads can fail." if is_full else "Plain writes still work, but plain reads can fail."
        return (
            f"{plain} Listings, watches, transactions, increments, locks, conditional writes, deletions by prefix and"
            f" reads with no-cache fail until {first}the workers have stored all earlier writes."
        )

    can_queue = has_queue and down.isdisjoint({"queue", "cache"})  # only the cache could show a queued write
    queued = "Plain writes over HTTP" if health.default_ack == "accepted" else "Plain writes with ack=accepted"
    if ("store" in down or is_full) and can_queue:
        # A cache warns if it cannot keep accepted writes, for example because it has lost its replicas.
        has_warning = "cache" in health.components and health.components["cache"].warnings
        fate = "can fail, because the cache has a warning" if has_warning else "wait in the queue"
        writes = f"{queued} {fate}. Other writes fail, such as conditional writes and all writes of Redis clients."
    elif "store" in down:
        writes = "Writes fail."
    elif is_full:
        writes = "Writes fail, except for deletes."
    elif can_queue and needs_worker:
        writes = f"{queued} wait in the queue until a worker runs. Other writes still work."
    elif "cache" in down:
        writes = "Writes still work." if has_queue else "Writes still work, except for deletions by prefix."
    else:
        writes = "Writes still work, and go directly to the store."
    return f"{_describe_reads(health, down)} {writes}"


def _describe_reads(health: Health, down: set[str]) -> str:
    if "store" not in down:
        return "Reads still work, but without the cache they are slower." if "cache" in down else "Reads still work."
    if "cache" in health.components and "cache" not in down:
        return "Cached keys can still be read. Other reads and listings fail."
    return "Reads fail."
