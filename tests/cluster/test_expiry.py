"""Certificates that expire, with real servers and a real Prometheus."""

import json
import re
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import httpx
import pytest
import trustme

from deploy.servers import ServerProcess
from deploy.servers.nodes import NodeProcess, running_node, running_worker
from deploy.servers.ports import HOST, free_port
from deploy.servers.process import wait_until
from tests.cluster.test_certificates import Servers, issue
from tests.deploy.monitoring.monitoring import MONITORING
from tests.support.certificates import issue_dated, replace_file
from tests.support.fixtures import require_tool
from tests.support.kvctl import kvctl

pytestmark = [pytest.mark.slow, pytest.mark.servers]


@pytest.fixture
def authority(tmp_path: Path) -> trustme.CA:
    """Provide the authority of all certificates in `tmp_path`."""
    authority = trustme.CA()
    replace_file(tmp_path / "ca.crt", authority.cert_pem.bytes())
    issue(tmp_path, authority)
    return authority


@pytest.fixture
def servers(tmp_path: Path, authority: trustme.CA) -> Iterator[Servers]:
    """Provide Redis, RabbitMQ and PostgreSQL with TLS."""
    with ExitStack() as stack:
        servers = Servers(tmp_path, stack)
        servers.reload_certificates()
        servers.set_password("first-4711")
        yield servers


@contextmanager
def running_prometheus(folder: Path, processes: dict[str, NodeProcess]) -> Iterator[httpx.Client]:
    """Run Prometheus with the shipped alerts, in which a second replaces each minute of `for`."""
    rules = (MONITORING / "alerts.yml").read_text(encoding="utf-8")
    (folder / "alerts.yml").write_text(re.sub(r"(for: \d+)m", r"\1s", rules), encoding="utf-8")

    tls = {"ca_file": "ca.crt", "cert_file": "node.pem", "key_file": "node.pem"}
    jobs = [
        {"job_name": job, "scheme": "https", "tls_config": tls, "static_configs": [{"targets": [process.address]}]}
        for job, process in processes.items()
    ]
    intervals = {"scrape_interval": "2s", "evaluation_interval": "1s"}
    configuration = {"global": intervals, "rule_files": ["alerts.yml"], "scrape_configs": jobs}
    (folder / "prometheus.yml").write_text(json.dumps(configuration), encoding="utf-8")

    port = free_port()
    options = [f"--config.file={folder}/prometheus.yml", f"--storage.tsdb.path={folder}/samples"]
    command = [require_tool("prometheus"), *options, f"--web.listen-address={HOST}:{port}"]
    server = ServerProcess("prometheus", command, folder=folder, port=port, is_ready=lambda: has_started())
    with httpx.Client(base_url=f"http://{HOST}:{port}", trust_env=False) as client, ExitStack() as stack:

        def has_started() -> bool:
            return "Server is ready" in server.log.read_text(encoding="utf-8")

        stack.callback(server.kill)
        server.start()
        yield client


def test_the_alert_begins_and_a_renewal_ends_it(tmp_path: Path, authority: trustme.CA, servers: Servers) -> None:
    """A node and a worker use the certificate for their port and their servers. Neither is restarted."""

    def write_certificate(age_days: int, days_left: int) -> None:
        pem = issue_dated(age_days, days_left, authority).private_key_and_cert_chain_pem
        replace_file(tmp_path / "node.pem", pem.bytes())

    def query_jobs(expression: str) -> set[str]:
        result = prometheus.get("/api/v1/query", params={"query": expression}).json()["data"]["result"]
        return {sample["metric"]["job"] for sample in result}

    write_certificate(392, 5)
    with ExitStack() as stack:
        node = stack.enter_context(running_node(servers.settings() | {"store.auto_migrate": "true"}))
        worker = stack.enter_context(running_worker(servers.settings()))
        processes = {"kvcore-node": node, "kvcore-worker": worker}
        prometheus = stack.enter_context(running_prometheus(tmp_path, processes))
        firing = 'ALERTS{alertname="KvcoreCertificateExpiring", alertstate="firing"}'

        wait_until(lambda: query_jobs(firing) == set(processes), timeout_s=90, what="the alert fires")
        assert query_jobs("kvcore_ready == 1") == set(processes)
        for process in processes.values():
            assert "".join(process.lines).count("node.pem expires at") == 1

        write_certificate(1, 396)
        wait_until(lambda: not query_jobs(firing), timeout_s=60, what="the alert ends")
        assert query_jobs('kvcore_expiring{kind="certificate"} == 0') == set(processes)


def test_the_doctor_suspects_the_expiry_of_each_server(tmp_path: Path, authority: trustme.CA, servers: Servers) -> None:
    """Otherwise the operator would look only at the file of authorities."""
    expired = issue_dated(398, -1, authority)
    replace_file(tmp_path / "server.crt", expired.cert_chain_pems[0].bytes())
    replace_file(tmp_path / "server.key", expired.private_key_pem.bytes())
    servers.reload_certificates()

    def find_suspicious_tiers() -> set[str]:
        result = kvctl("doctor", "--json", *(f"--set={path}={value}" for path, value in servers.settings().items()))
        remedies = {each["tier"]: [one["remedy"] for one in each["findings"]] for each in json.loads(result.stdout)}
        return {tier for tier, texts in remedies.items() if "expired" in " ".join(texts)}

    wait_until(lambda: find_suspicious_tiers() == {"cache", "queue", "store"}, timeout_s=60, what="the doctor's advice")
