"""The service survives the loss of any of three machines."""

import subprocess
import sys
from pathlib import Path
from typing import get_args

import pytest

from deploy.servers import RabbitCluster, RedisServers, ReplicatedPostgres, database_class
from kvcore.client import Client
from kvcore.errors import UnavailableError
from tests.consistency.machines.cluster import Fault
from tests.consistency.machines.network import can_create_namespaces
from tests.consistency.machines.sales import IMPATIENT, PATIENT
from tests.support.fixtures import require_tool, required

pytestmark = [pytest.mark.slow, pytest.mark.servers]

PROGRAMS = "tests.consistency.machines.programs"


def test_transactions_and_listings_work_while_a_dead_machine_stays_away(machines):
    """The queue is empty, but RabbitMQ goes on counting the consumer of the dead machine."""
    lost = machines.choose("master")
    first, second = (machine.node.url for machine in machines.all if machine is not lost)
    with Client(first, retries=PATIENT) as client, Client(second, retries=PATIENT) as other:
        assert client.increment("count").json() == 1

        lost.fail("kill")

        assert client.increment("count").json() == 2
        assert [listed.key for listed in other.keys("")] == ["count"]


def test_a_decrement_sees_a_queued_put_while_the_queue_has_no_leader(machines):
    """The machine with the Redis master and the queue's leader hangs, so RabbitMQ reports an empty queue."""
    lost = machines.choose("both")
    node = next(machine.node for machine in machines.all if machine is not lost)
    with Client(node.url, retries=PATIENT) as client, Client(node.url, retries=IMPATIENT) as impatient:
        client.put("stock", 10, ack="stored")
        assert client.increment("stock", 0).json() == 10
        for worker in machines.service.workers:
            worker.stop()
        assert not client.put("stock", 100).stored

        lost.fail("pause")

        for _ in range(4):  # no worker runs, so every decrement that is served would miss the put
            with pytest.raises(UnavailableError):
                impatient.increment("stock", -1)
        machines.restore()
        assert client.increment("stock", -1).json() == 99


def check_losses(fault, *arguments, module="tests.consistency.machines"):
    """Run the command, which has servers of its own, and fail if it finds a violation."""
    for kind in (RedisServers, RabbitCluster, database_class()):
        required(kind.check_installed)
    if (fault == "cut" or module == PROGRAMS) and not can_create_namespaces():
        pytest.skip("needs iproute2, and the right to create network namespaces, which most containers lack")

    command = [sys.executable, "-m", module, "--faults", fault, *arguments]
    assert subprocess.run(command, cwd=Path(__file__).parents[3], check=False).returncode == 0


@pytest.mark.timeout(900)  # four rounds
@pytest.mark.parametrize("fault", get_args(Fault))
def test_a_machine_stays_away(fault):
    """All requests work again without the machine, whichever roles it had, and no guarantee is broken."""
    check_losses(fault)


@pytest.mark.parametrize("fault", get_args(Fault))
def test_a_machine_returns_soon(fault):
    """No guarantee is broken if the machine is back before the others have given it up."""
    check_losses(fault, "--roles", "both", "--return-after", "6")


@pytest.mark.timeout(900)  # the defaults of RabbitMQ are a minute each
@pytest.mark.parametrize("arguments", [["kill", "--roles", "master"], ["pause", "--roles", "both", "--database"]])
def test_with_default_timeouts(arguments):
    """The service is back before RabbitMQ returns the writes of the lost worker, even on a busy machine."""
    if "--database" in arguments:
        required(ReplicatedPostgres.check_installed)
    check_losses(*arguments, "--default-timeouts", "--max-outage", "45")


@pytest.mark.timeout(900)
@pytest.mark.parametrize(
    "arguments",
    [
        "kill --rounds 2",
        "pause --rounds 2",
        "cut --rounds 1 --tls",
        "isolate --rounds 1",
        "upgrade --rounds 1 --old-machines 3",
        pytest.param("upgrade --rounds 1 --old-machines 3 --old-clients", marks=pytest.mark.nightly),
        pytest.param("kill pause cut --rounds 2 --tls", marks=pytest.mark.nightly),
    ],
)
def test_programs_notice_only_a_pause(arguments):
    """No call fails, no lock is lost, and no increment is lost or doubled."""
    require_tool("npm")
    check_losses(*arguments.split(), module=PROGRAMS)
