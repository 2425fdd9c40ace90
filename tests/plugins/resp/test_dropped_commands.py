"""Commands are dropped at each stage of their way, so that `tests/support/idle.py` sees what they leave behind."""

import socket
import struct

import httpx

from deploy.servers.process import wait_until
from tests.api.calls import metric
from tests.plugins.resp.wire import MEGABYTE, Connect, Wire, pack, with_settings
from tests.support.fakes import FakeStore

WORD = bytes(50_000)
"""It counts in the memory budget, but it is too short for an upload."""
SHORT_WORD = bytes(20_000)
"""It counts too, and it fits into the first TCP segment of a connection, which can end after 32 KiB.

If only a part of a command has arrived while an earlier command waits, the node stops reading. It then sees the reset
only after the earlier command has ended.
"""
STAGES = {
    "words arrive": pack("MSET", "a", WORD, "b", WORD)[:-9],
    "upload arrives": pack("SET", "a", MEGABYTE)[:-9],
    "transaction is open": pack("MULTI") + pack("SET", "a", WORD),
    "shared write waits": pack("SET", "a", MEGABYTE),
    "lone write waits": pack("MSET", "a", WORD, *range(40)),
    "read waits": pack("MGET", "k" * 20_000, *range(20)),
    "listing waits": pack("KEYS", "*") + pack("ECHO", SHORT_WORD),
    "reply is unread": pack("GET", "big") * 30,
}


def buffered_bytes(http: httpx.Client) -> float:
    """Return how much of the memory budget is in use."""
    return metric(http, "kvcore_http_buffered_bytes")


def reach_stage(stage: str, connect: Connect, http: httpx.Client) -> list[Wire]:
    """Return clients whose commands hold memory. They are more than the calls or turns, so some wait in a queue."""
    clients = [connect("root") for _ in range(6)]
    expected_bytes = buffered_bytes(http) + 20_000 * len(clients)

    for client in clients:
        client.socket.sendall(STAGES[stage])
    wait_until(lambda: buffered_bytes(http) > expected_bytes, timeout_s=8, what=stage)
    return clients


@with_settings(store={"backend": "fake", "deadline_s": 20}, limits={"read_deadline_s": 60, "write_deadline_s": 60})
def test_nothing_stays_counted_after_a_reset(
    connect: Connect, redis: Wire, http: httpx.Client, store: FakeStore
) -> None:
    """The store hangs until the clients have gone. The deadlines are long, so that no command leaves its stage."""
    redis.pipeline(("SET", "big", MEGABYTE), ("GET", "big"))
    store.faults.always = "hang"
    clients = [client for stage in STAGES for client in reach_stage(stage, connect, http)]

    for client in clients:
        client.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))  # closing then resets
        client.close()
    wait_until(lambda: metric(http, "kvcore_resp_connections") == 1, timeout_s=8, what="the connections are gone")

    store.faults.heal()


@with_settings(limits={"buffered_bytes": 8 << 20, "read_deadline_s": 0.2})
def test_nothing_stays_counted_after_a_wait_for_memory(connect: Connect, http: httpx.Client) -> None:
    """The first uploads never finish, so the last upload is refused."""
    beginning = pack("SET", "a", MEGABYTE)[:100]
    for _ in range(3):
        connect("root").socket.sendall(beginning)
    wait_until(lambda: buffered_bytes(http) > 4 << 20, timeout_s=8, what="half of the budget is in use")

    late = connect("root")
    late.socket.sendall(beginning)
    assert "limits.buffered_bytes" in late.read()
