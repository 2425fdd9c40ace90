"""Which address a new connection tries first. `tests/api/test_dead_connections.py` has the tests with sockets."""

from itertools import count

import pytest

from kvcore.client._endpoint import failures as failures_module


@pytest.fixture
def failures(monkeypatch):
    """Each look at the clock takes a tenth of a second."""
    monkeypatch.setattr(failures_module, "monotonic", count(step=0.1).__next__)
    return failures_module.Failures()


def choose(failures):
    return failures.sort("ABC", str)[0]


def time_out(failures, address):
    for _ in range(100):
        failures_module.monotonic()
    failures.record_silence(address, failures.generation, 10, 10)


def test_timeouts_of_healthy_machines_do_not_lead_back_to_one_that_hangs(failures):
    """Their proxies pass some requests to its node."""
    failures.record_response("A", failures.generation, is_outage=False)
    time_out(failures, "A")

    chosen = ""
    for _ in range(6):
        chosen += choose(failures)
        failures.record_response(chosen[-1], failures.generation, is_outage=False)
        time_out(failures, chosen[-1])
    assert chosen == "BCBCBC"


def test_an_address_that_serves_other_requests_is_kept(failures):
    """The connections are still replaced, because a firewall may have forgotten the idle ones."""
    failures.record_response("A", failures.generation, is_outage=False)
    failures.record_silence("A", failures.generation, 10, 10)
    assert choose(failures) == "A"
    assert failures.generation == 1


def test_an_address_that_breaks_a_connection_is_left_at_once(failures):
    failures.record_response("A", failures.generation, is_outage=False)
    failures.record_silence("A", failures.generation, 10, 0.01)
    assert choose(failures) == "B"


@pytest.mark.parametrize(
    "fail", [time_out, lambda failures, address: failures.record_response(address, failures.generation, is_outage=True)]
)
def test_each_address_gets_another_chance(failures, fail):
    """A has failed long ago, and is now the only one that works."""
    for address in "ABC":
        failures.record_response(address, failures.generation, is_outage=False)
        time_out(failures, address)

    chosen = ""
    for _ in range(3):
        chosen += choose(failures)
        fail(failures, chosen[-1])
    assert chosen == "BCA"


def test_short_timeouts_rarely_empty_the_pool(failures):
    """A healthy node can miss the last milliseconds of a time budget."""
    for _ in range(10):
        failures.record_silence("A", failures.generation, 0.002, 0.002)
    assert failures.generation == 1


def test_a_late_success_does_not_lead_back_to_a_machine_that_is_cut_off(failures):
    """A cached read was on its way when a write got 503."""
    generation = failures.generation
    failures.record_response("A", generation, is_outage=True)
    failures.record_response("A", generation, is_outage=False)
    assert choose(failures) == "B"


def test_requests_that_time_out_together_empty_the_pool_once(failures):
    """Otherwise each of them would discard the connections that have replaced theirs."""
    for _ in range(10):
        failures.record_silence("A", 0, 10, 10)
    assert failures.generation == 1
