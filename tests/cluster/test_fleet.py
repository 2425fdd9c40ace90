"""A mirror of devices that send heartbeats, on the whole stack."""

import itertools
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from kvcore.client import Client
from kvcore.errors import UnavailableError

pytestmark = [pytest.mark.slow, pytest.mark.servers]

DEVICES = [f"fleet/{number:04}" for number in range(5000)]


def test_a_mirror_is_right_or_old_while_the_database_hangs(fault_topology):
    """The beats are accepted all the time, but have expired when the workers store them."""
    topology = fault_topology
    stop = threading.Event()
    calls = []
    states = []

    def beat():
        for keys in itertools.cycle(itertools.batched(DEVICES, 250, strict=True)):  # a round in about 3 s
            if stop.wait(0.12):
                return
            client.put_many(dict.fromkeys(keys, 1), ttl_s=10)

    def observe(duration_s):
        end_at = time.monotonic() + duration_s
        while time.monotonic() < end_at:
            try:
                states.append(len(fleet))
            except UnavailableError:
                states.append("old")
            time.sleep(0.05)  # samples the copy, whose age changes without an event

    with Client(topology.proxy.url) as client, ThreadPoolExecutor() as pool:
        client.put_many(dict.fromkeys(DEVICES, 1), ttl_s=10)
        beats = pool.submit(beat)
        try:
            fleet = client.mirror("fleet/", type=int, on_change=lambda *change: calls.append(change))
            observe(3)
            topology.database.processes[0].pause()
            observe(15)
            topology.database.processes[0].resume()
            observe(20)
        finally:
            stop.set()
            beats.result()

    assert (set(states), states[-1], calls) == ({len(DEVICES), "old"}, len(DEVICES), [])
