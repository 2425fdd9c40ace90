"""The peak memory of a node with default settings, while 1,000 Redis clients send commands and read nothing.

`./test.sh -e load -- -rP` prints the peaks. All floods hit the same node, as in `test_memory.py`.
"""

import re
import socket
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from deploy.servers.nodes import NodeProcess, running_node
from deploy.servers.ports import HOST, free_port
from deploy.servers.process import wait_until
from kvcore.http.server.system import raise_file_limit
from tests.api.calls import make_client, metric
from tests.plugins.resp.wire import Wire, pack, write_tokens

pytestmark = [pytest.mark.slow, pytest.mark.linux]  # the peak is in /proc

MAX_MIB = 512
CLIENTS = 1000
FLOOD_S = 3.0
VALUE = bytes(1_000_000)
NESTED = b"[%b[]]" % (b"[[[[[[[[]]]]]]]]," * 50_000)
LARGE_REPLY = "local s = 'x' for i = 1, 20 do s = s .. s end return {s, s, s, s, s, s, s}"
AUTH = pack("AUTH", "app")
FLOODS = {
    "no token, garbage": VALUE,
    "no token, huge header": b"*100000000\r\n" + VALUE,
    "no token, guesses": pack("AUTH", "x") * 50_000,
    "no token, incomplete": pack("AUTH", bytes(9000))[:-9],
    "small reads": AUTH + pack("GET", 2) * 100_000,
    "medium reads": AUTH + pack("GET", "medium") * 1000,
    "large reads": AUTH + pack("GET", "large") * 100,
    "repeated values": AUTH + pack("MGET", *["large"] * 8) * 10,
    "values in transactions": AUTH + (pack("MULTI") + pack("GET", "large") * 8 + pack("EXEC")) * 10,
    "values after writes": AUTH + pack("GETEX", "large") * 100,
    "increments": AUTH + pack("INCR", "count") * 2000,
    "large writes": AUTH + pack("SET", "new", VALUE) * 3,
    "nested JSON": AUTH + pack("SET", "new", NESTED),
    "incomplete values": AUTH + pack("SET", "new", VALUE * 8)[:-9],
    "many words": AUTH + pack("EXISTS", *range(100_000)),
    "open transactions": AUTH + pack("MULTI") + pack("SET", "a", 1, "EX", 9) * 20_000,
    "endless loops": AUTH + pack("EVAL", "while true do end", 1, "count") * 10,
    "replies of scripts": AUTH + pack("EVAL", LARGE_REPLY, 0) * 10,
    "writes of scripts": AUTH
    + pack("EVAL", "redis.call('SET', KEYS[2], redis.call('GET', KEYS[1]))", 2, "large", "new") * 10,
    "listings": AUTH + pack("KEYS", "*") * 10,
}


@pytest.fixture(scope="module")
def port() -> int:
    """Choose the port for Redis clients."""
    return free_port()


@pytest.fixture(scope="module")
def node(port: int, tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeProcess]:
    """Run a node with 20,000 small keys, and a cache that is full of large values."""
    raise_file_limit(CLIENTS)
    file = write_tokens(tmp_path_factory.mktemp("resp") / "tokens.toml", app=(["read", "write"], "redis/"))
    with running_node({"plugins.resp.port": str(port), "auth.file": file}) as process:
        with Wire(port) as client:
            client("AUTH", "app")
            assert client("MSET", *range(40_000), "large", VALUE, "medium", bytes(30_000)) == "+OK"
            for number in range(100):
                assert client.pipeline(("SET", f"filler{number}", VALUE), ("STRLEN", f"filler{number}"))[0] == "+OK"
        yield process


def flood(port: int, data: bytes) -> None:
    """Send as much of the data on each connection as the node takes, and then reset the connections."""
    with ExitStack() as stack:
        unsent = {}
        for _ in range(CLIENTS):
            client = stack.enter_context(socket.socket())
            for option in (socket.SO_RCVBUF, socket.SO_SNDBUF):  # or the kernel would hold gigabytes
                client.setsockopt(socket.SOL_SOCKET, option, 32 << 10)
            client.connect((HOST, port))
            client.setblocking(False)
            unsent[client] = memoryview(data)

        deadline_at = time.monotonic() + FLOOD_S
        while time.monotonic() < deadline_at:
            for client, rest in unsent.items():
                with suppress(OSError):
                    unsent[client] = rest[client.send(rest) :]
            time.sleep(0.02)  # leave the CPU to the node


def wait_until_accepted(port: int) -> None:
    """Wait until the node has accepted all earlier connections.

    The metrics do not show the connections that still wait in the kernel's queue, so these would join the next flood.
    The queue keeps its order, so it is empty when a new connection gets a reply.
    """
    with Wire(port) as client:
        client.socket.settimeout(90)
        assert client("AUTH", "app") == "+OK"


@pytest.mark.parametrize("name", FLOODS)
def test_a_flood_neither_stalls_the_node_nor_exceeds_its_memory(node: NodeProcess, port: int, name: str) -> None:
    """Small requests are served meanwhile, and all memory becomes free afterwards."""
    status = Path(f"/proc/{node.pid}/status")
    status.with_name("clear_refs").write_text("5")  # resets the peak

    slowest_s = 0.0
    with ThreadPoolExecutor(1) as pool, Wire(port) as client, make_client(node) as http:
        client("AUTH", "app")
        flooding = pool.submit(flood, port, FLOODS[name])
        while not flooding.done():
            started_at = time.monotonic()
            assert client("GET", 0) == b"1"
            read_at = time.monotonic()
            assert http.get("/health/live", headers={"Connection": "close"}).status_code == 200
            slowest_s = max(slowest_s, read_at - started_at, time.monotonic() - read_at)
            time.sleep(0.05)  # the interval of the probes
        flooding.result()

    ended_at = time.monotonic()
    wait_until_accepted(port)
    with make_client(node) as http:
        wait_until(lambda: metric(http, "kvcore_resp_connections") == 0, timeout_s=30, what="the clients are gone")
        # The request for the metrics counts too.
        wait_until(lambda: metric(http, "kvcore_http_buffered_bytes") < 8192, timeout_s=30, what="all memory is free")

    peak_mib = int(re.findall(r"VmHWM:\s*(\d+)", status.read_text())[0]) // 1024
    recovery_s = time.monotonic() - ended_at
    print(f"{name}: {peak_mib} MiB at the peak; slowest request {slowest_s:.2f} s; idle after {recovery_s:.1f} s")
    assert peak_mib <= MAX_MIB
    assert slowest_s < 3
    assert "ERROR" not in node.log_tail()
