"""`kvctl doctor` on the production profile finds what is wrong, and says what to do."""

import json
import re
import time
from collections.abc import Sequence

import pytest

from tests.support.kvctl import kvctl
from tests.support.topology import Topology

NOWHERE = '["127.0.0.1:1"]'


def doctor(topology: Topology, *changes: str) -> tuple[int, set[str]]:
    """Run it with changed settings; return the exit code, and the tiers with an error."""
    flags = [argument for change in changes for argument in ("--set", change)]
    result = kvctl("doctor", "--json", f"--config={topology.service.config}", *flags)
    errors = set()
    for part in json.loads(result.stdout):
        for finding in part["findings"]:
            assert finding["level"] == "ok" or finding["remedy"]
            if finding["level"] == "error":
                errors.add(part["tier"] or "machine")
    return result.exit_code, errors


def test_a_healthy_topology_has_no_errors(topology: Topology) -> None:
    """The exit code is 0."""
    assert doctor(topology) == (0, set())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "tiers"),
    [
        (["cache.redis.password=wrong"], {"cache"}),
        (["cache.redis.master_name=other"], {"cache"}),
        (["queue.rabbitmq.password=wrong"], {"queue"}),
        (["queue.rabbitmq.max_length=1234"], {"queue"}),
        (["store.cockroach.database=nowhere", "store.postgres.database=nowhere"], {"store"}),
        ([f"cache.redis.sentinels={NOWHERE}", f"queue.rabbitmq.hosts={NOWHERE}"], {"cache", "queue"}),
    ],
)
def test_a_wrong_setting_is_found(topology: Topology, changes: Sequence[str], tiers: set[str]) -> None:
    """The exit code is 1, and the tier with the wrong setting has an error."""
    assert doctor(topology, *changes) == (1, tiers)


@pytest.mark.slow
def test_a_wrong_clock_is_found(topology: Topology, monkeypatch: pytest.MonkeyPatch) -> None:
    """This machine is two minutes behind its servers."""
    real_time = time.time
    monkeypatch.setattr(time, "time", lambda: real_time() - 120)
    assert doctor(topology) == (1, {"machine"})


@pytest.mark.slow
def test_a_queue_without_a_majority_is_found(fault_topology: Topology) -> None:
    """Two of three RabbitMQ nodes are dead."""
    for node in fault_topology.rabbit.nodes[1:]:
        node.kill()
    assert doctor(fault_topology) == (1, {"queue"})


@pytest.mark.slow
@pytest.mark.parametrize(("prefix", "skipped"), [("exercise/", "versions"), ("history/exercise/", "queue")])
def test_the_self_test_passes_through_nginx(topology: Topology, prefix: str, skipped: str) -> None:
    """Keys either keep their versions or are queued, so one step is skipped."""
    result = kvctl("doctor", "--exercise", "--url", topology.proxy.url, "--prefix", prefix)
    assert result.exit_code == 0, result.output
    assert re.findall(r"skipped +(\w+):", result.stdout) == [skipped]
