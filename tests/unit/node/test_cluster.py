"""The cluster view: processes find each other, come and go, and tiers fail. Time is virtual."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from typing import Any, ClassVar

import msgspec
import pytest

from kvcore.backends.capabilities import Capability
from kvcore.backends.factory import Kind
from kvcore.backends.reports import SavedReport
from kvcore.backends.status import ServerState, Status
from kvcore.node.auth.usage import TokenUsage
from kvcore.node.cluster.causes import find_tier_problems
from kvcore.node.cluster.reporter import Reporter
from kvcore.node.cluster.view import ClusterView
from kvcore.node.metrics.families import Metrics
from kvcore.node.tiers.tier import Tier, ping
from kvcore.wire.health import Health
from tests.support.fake_cluster import make_settings
from tests.support.fakes import Faults, loop_ms


class Server:
    """A cache or store that only keeps reports."""

    capabilities: ClassVar[frozenset[Capability]] = frozenset({Capability.SHARED, Capability.REPORTS})

    def __init__(self) -> None:
        self.faults = Faults()
        self.saved: dict[str, tuple[bytes, int]] = {}

    async def ping(self) -> str:
        """Return the version."""
        return await self.faults.call("ping", lambda: "Fake 1.0")

    async def save_report(self, process_id: str, data: bytes) -> None:
        """Replace a report."""
        await self.faults.call("save_report", lambda: self.saved.update({process_id: (data, loop_ms())}))

    async def reports(self) -> Sequence[SavedReport]:
        """Return all reports."""
        return await self.faults.call(
            "reports", lambda: [SavedReport(data, loop_ms() - at_ms) for data, at_ms in self.saved.values()]
        )

    async def purge_reports(self, min_age_ms: int) -> None:
        """Remove old reports."""
        self.saved = {name: saved for name, saved in self.saved.items() if loop_ms() - saved[1] < min_age_ms}


class Process:
    """A node that serves ten reads per second."""

    def __init__(self, name: str, port: int, servers: dict[Kind, Server]) -> None:
        self.metrics = Metrics()
        self.usage = TokenUsage(make_settings().limits, self.metrics)
        self.problem = ""
        self.tiers: dict[Kind, Tier[Any]] = {
            kind: Tier(kind, server, getattr(make_settings(), kind)) for kind, server in servers.items()
        }
        self.reporter = Reporter(
            name,
            "node",
            tiers=self.tiers,
            metrics=self.metrics,
            token_usage=self.usage,
            check_health=self._health,
            get_phase=lambda: "ready",
        )
        self.reporter.set_address("10.0.0.1", port)
        self.view = ClusterView(self.reporter, self.tiers)
        self._tasks = [asyncio.create_task(self.reporter.run()), asyncio.create_task(self._serve())]

    async def crash(self) -> None:
        """End without a last report."""
        for task in self._tasks:
            task.cancel()
        await asyncio.wait(self._tasks)
        await self.view.aclose()
        await self.reporter.health.aclose()

    async def statuses(self) -> dict[str, str]:
        """Return the status of each process, as this one sees it."""
        return {process.id: process.status for process in (await self.view.read()).processes}

    async def gauge(self, name: str, **labels: str) -> float | None:
        """Return a metric of the cluster, as the `/metrics` of this process shows it."""
        self.metrics.cluster.set(await self.view.read())
        return self.metrics.registry.get_sample_value(f"kvcore_cluster_{name}", labels)

    async def _serve(self) -> None:
        while True:
            await asyncio.sleep(0.5)
            for _ in range(5):
                self.metrics.http.requests.labels("getValue", "200").observe(0.002)

    async def _health(self) -> Health:
        components = {str(kind): await ping(tier) for kind, tier in self.tiers.items()}
        is_healthy = not self.problem and all(component.status == "up" for component in components.values())
        status = "healthy" if is_healthy else "degraded"
        problems = (*find_tier_problems(components), *filter(None, [self.problem]))
        return Health(
            status=status,
            problems=problems,
            components=components,
            version="",
            node="",
            profile="",
            detail=self.problem,
        )


@asynccontextmanager
async def running(servers: dict[Kind, Server], names: str = "ab") -> AsyncIterator[list[Process]]:
    """Yield processes that have run for a while. Those that are added to the list are stopped too."""
    processes = [Process(name, port, servers) for port, name in enumerate(names)]
    try:
        await asyncio.sleep(20)
        yield processes
    finally:
        for process in processes:
            await process.crash()


async def test_the_view_adds_up_the_busiest_tokens_of_all_nodes() -> None:
    """A busy token stays visible among any number of other names, and leaves the view when it falls silent."""
    async with running({"store": Server()}) as processes:
        for process in processes:
            process.usage.count_requests("importer", 110)
            for _ in range(55):
                process.usage.count_refusal("importer", "rate-limited")
            for number in range(5000):
                process.usage.count_requests(f"{number}\ud800" + "x" * 1000)
        await asyncio.sleep(3)

        tokens = (await processes[0].view.read()).tokens
        assert len(tokens) == 20
        assert tokens[0].name == "importer"
        assert tokens[0].requests_per_s == pytest.approx(20, rel=0.15)
        assert tokens[0].refusals_per_s == pytest.approx(10, rel=0.15)
        assert len(tokens[1].name) == 200

        await asyncio.sleep(15)
        assert (await processes[0].view.read()).tokens == []


async def test_the_metrics_of_a_node_show_the_work_of_the_others() -> None:
    """The node's own counters stay at 0, so a sum over all processes counts nothing twice."""
    async with running({"cache": Server(), "store": Server()}, "abc") as (first, *others):
        for process in others:
            process.metrics.reads.results["hit"].inc()
            for _ in range(55):
                process.metrics.worker.lag.observe(0.01)
                process.metrics.tiers.call_observer("store", "apply", "ok")(0.01)
        await asyncio.sleep(3)

        assert await first.gauge("worker_writes_per_second") == pytest.approx(10, rel=0.15)
        assert await first.gauge("store_calls_per_second", operation="apply") == pytest.approx(10, rel=0.15)
        assert await first.gauge("cache_hit_ratio") == 1
        assert first.metrics.registry.get_sample_value("kvcore_lag_seconds_count") == 0

        await others[0].crash()
        await asyncio.sleep(20)
        assert await first.gauge("store_calls_per_second", operation="apply") == 0
        assert await first.gauge("processes", role="node", status="gone") == 1


async def test_the_figures_are_those_of_all_nodes() -> None:
    """Errors that clients expect do not count."""
    async with running({"cache": Server(), "store": Server()}, "abc") as (first, second, third):
        first.metrics.reads.results["hit"].inc(50)
        first.metrics.reads.results["unconfirmed"].inc(40)
        second.metrics.reads.results["miss"].inc(10)
        third.metrics.invalidation.lag.set(7)
        third.metrics.worker.lag.observe(0.09)
        for operation, status in (
            ("putValue", "503"),
            ("putValue", "400"),
            ("none", "401"),
            ("getValue", "404"),
            ("listKeys", "501"),
            ("listChanges", "499"),
            ("getHealth", "503"),
        ):
            third.metrics.http.requests.labels(operation, status).observe(0.002)
        await asyncio.sleep(3)
        metrics = await first.view.metrics()
    assert metrics.nodes == 3
    assert metrics.cache_staleness_s == 7
    assert metrics.requests_per_s["reads"] == pytest.approx(30, rel=0.1)
    assert metrics.errors_per_s == {"503": pytest.approx(0.1, rel=0.25)}
    assert metrics.hit_ratio == pytest.approx(0.9, abs=0.03)
    assert metrics.latency_p99_s == pytest.approx(0.0025, rel=0.05)
    assert metrics.queue_lag_s == pytest.approx(0.1, rel=0.05)


async def test_a_process_that_ends_is_shown_and_then_forgotten() -> None:
    """Only a crash is a problem."""
    store = Server()
    async with running({"store": store}, "abc") as (first, stopped, crashed):
        await stopped.crash()
        await stopped.reporter.aclose()
        await asyncio.sleep(11)
        assert (await first.view.read()).status == "healthy"
        await crashed.crash()
        await asyncio.sleep(11)
        assert await first.statuses() == {"a": "healthy", "b": "stopped", "c": "gone"}
        view = await first.view.read()
        assert view.status == "degraded"
        assert view.problems == ["the node 10.0.0.1:2 is gone"]
        assert view.impact == "Reads and writes still work."
        assert view.metrics.nodes == 1
        await asyncio.sleep(360)
        assert await first.statuses() == {"a": "healthy"}
        assert list(store.saved) == ["a"]


async def test_a_restarted_process_replaces_the_one_before() -> None:
    """Its counters begin at 0, and the rates are still right."""
    servers: dict[Kind, Server] = {"store": Server()}
    async with running(servers) as processes:
        await processes[1].crash()
        await asyncio.sleep(1)
        processes.append(Process("c", 1, servers))
        await asyncio.sleep(5)
        assert await processes[0].statuses() == {"a": "healthy", "c": "healthy"}
        assert (await processes[0].view.metrics()).requests_per_s["reads"] == pytest.approx(20, rel=0.15)


async def test_running_processes_with_the_same_address_both_count() -> None:
    """Containers may have the same host name."""
    servers: dict[Kind, Server] = {"store": Server()}
    async with running(servers) as processes:
        processes.append(Process("c", 1, servers))
        await asyncio.sleep(5)
        assert (await processes[0].view.metrics()).nodes == 3


@pytest.mark.parametrize("fault", ["before", "hang"])
@pytest.mark.parametrize("kind", ["cache", "store"])
async def test_the_view_is_complete_while_one_tier_is_down(kind: Kind, fault: Any) -> None:
    """It responds in time, and leaves the circuit breakers of requests alone."""
    servers: dict[Kind, Server] = {"cache": Server(), "store": Server()}
    async with running(servers) as (first, _):
        servers[kind].faults.always = fault
        for _second in range(60):
            await asyncio.sleep(1)
            async with asyncio.timeout(3.1):
                view = await first.view.read()
            assert view.metrics.nodes == 2
        view = await first.view.read()
        assert view.tiers[kind].status == "down"
        assert view.status == "degraded"
        assert view.problems == [f"the {kind} is down"]
        assert first.tiers[kind].breaker.state == "closed"


@pytest.mark.parametrize("fault", ["before", "hang"])
async def test_each_scrape_shows_which_tier_is_down(fault: Any) -> None:
    """Prometheus asks so rarely that no result of its previous request is recent."""
    store = Server()
    async with running({"cache": Server(), "store": store}) as (first, _):
        store.faults.always = fault
        for tier, value in [("store", 0), ("cache", 1)] * 3:
            await asyncio.sleep(15)
            assert await first.gauge("tier_up", tier=tier) == value


async def test_nobody_is_gone_because_the_only_store_is_down() -> None:
    """That also holds just after the outage, when the reports are still old."""
    store = Server()
    async with running({"store": store}) as (first, _):
        await first.view.read()
        store.faults.always = "before"
        await asyncio.sleep(30.5)
        assert await first.statuses() == {"a": "degraded", "b": "unknown"}
        assert (await first.view.metrics()).detail
        assert await first.gauge("worker_writes_per_second") is None
        store.faults.heal()
        for _step in range(40):
            await asyncio.sleep(0.5)
            assert "gone" not in (await first.statuses()).values()
        assert await first.statuses() == {"a": "healthy", "b": "healthy"}


async def test_old_reports_promise_nothing_when_the_only_store_dies() -> None:
    """The other node's last report says "healthy", and is only seconds old."""
    store = Server()
    async with running({"store": store}) as (first, _):
        await first.view.read()
        store.faults.always = "before"
        await asyncio.sleep(1.5)

        view = await first.view.read()

        assert await first.statuses() == {"a": "degraded", "b": "unknown"}
        assert view.problems == ["the store is down"]
        assert view.impact == ""


async def test_a_process_is_not_gone_because_one_server_of_the_store_hangs() -> None:
    """Its next report reaches another server."""
    store = Server()
    async with running({"store": store}) as (first, _):
        save_report, has_hung = store.save_report, False

        async def hang_once(process_id: str, data: bytes) -> None:
            nonlocal has_hung
            if process_id == "b" and not has_hung:
                has_hung = True
                await asyncio.Event().wait()
            await save_report(process_id, data)

        store.save_report = hang_once  # type: ignore[method-assign]  # a fault for one process
        for _second in range(30):
            await asyncio.sleep(1)
            assert await first.statuses() == {"a": "healthy", "b": "healthy"}


async def test_a_process_is_healthy_within_seconds_after_its_own_problem_ends() -> None:
    """Its tiers are up all the time, as they are while a worker confirms the cache after a failover."""
    async with running({"store": Server()}) as (first, second):
        second.problem = "the cache was not confirmed"
        await second.reporter.health.latest(0)
        await asyncio.sleep(3)  # virtual time: one report, but no routine health check
        assert (await first.statuses())["b"] == "degraded"
        second.problem = ""
        await asyncio.sleep(3)  # virtual time: one report, but no routine health check
        assert (await first.statuses())["b"] == "healthy"


async def test_servers_stay_in_the_view_while_their_backend_hangs() -> None:
    """They keep their addresses and versions."""

    class ListingServer(Server, Status):
        capabilities = Server.capabilities | {Capability.STATUS}

        async def servers(self) -> Sequence[ServerState]:
            state = ServerState(address="db:5432", role="primary", status="up", version="Fake 1.0")
            return await self.faults.call("servers", lambda: [state])

    store = ListingServer()
    async with running({"store": store}) as (first, _):
        await first.view.read()
        store.faults.always = "hang"
        await asyncio.sleep(15)
        (server,) = (await first.view.read()).tiers["store"].servers
    assert server.address == "db:5432"
    assert server.version == "Fake 1.0"
    assert server.status == "down"


async def test_the_cost_does_not_grow_with_the_number_of_consoles() -> None:
    """Without any, nothing is read."""
    store = Server()
    async with running({"store": store}) as (first, _):
        assert store.faults.calls["reports"] == 0
        store.faults.calls.clear()
        for _step in range(100):
            await asyncio.gather(*(read() for read in (first.view.read, first.view.metrics) for _ in range(10)))
            await asyncio.sleep(0.1)
        assert max(store.faults.calls["reports"], store.faults.calls["ping"]) <= 11


@pytest.mark.parametrize("data", [b'{"id": 1}', b'{"id": "\xff"}', b'{"new": ' + b"[" * 100_000], ids=len)
async def test_a_report_in_another_format_is_left_out(data: bytes) -> None:
    """It does not break the view."""
    store = Server()
    async with running({"store": store}) as (first, _):
        await store.save_report("c", data)
        assert await first.statuses() == {"a": "healthy", "b": "healthy"}


async def test_a_password_in_the_report_of_another_process_is_hidden() -> None:
    """A report can quote the error of a backend."""
    store = Server()
    async with running({"store": store}) as (first, second):
        detail = "cannot connect to redis://kvcore:hunter2@cache:6379"
        report = msgspec.structs.replace(await second.reporter.report(), id="c", address="10.0.0.2:1", detail=detail)
        await store.save_report("c", msgspec.json.encode(report))
        details = {process.id: process.detail for process in (await first.view.read()).processes}
    assert details["c"].startswith("cannot connect to redis://")
    assert "hunter2" not in details["c"]


async def test_a_shared_store_without_the_capability_shows_this_node_and_says_so() -> None:
    """That is no problem of the cluster."""

    class PlainServer(Server):
        capabilities = frozenset({Capability.SHARED})

    async with running({"store": PlainServer()}) as (first, _):
        view = await first.view.read()
    assert view.status == "healthy"
    assert [process.id for process in view.processes] == ["a"]
    assert "`reports`" in view.metrics.detail
    assert [(server.version, server.status) for server in view.tiers["store"].servers] == [("Fake 1.0", "up")]
