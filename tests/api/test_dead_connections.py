"""One dead connection costs one attempt, in each client, with and without TLS.

The name `kvcore` has a loopback address for each machine, always in the same order.
"""

import asyncio
import json
import os
import re
import socket
import ssl
import struct
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from functools import partial

import pytest
import trustme

from deploy.servers.ports import free_port
from kvcore.client import AsyncClient, Client, Get, Retries, Value
from kvcore.client._transport import with_aiohttp, with_sockets
from kvcore.errors import LockTimeoutError
from tests.support.fake_node import VERSION, problem_document
from tests.support.typescript import ENVIRONMENT, install_client, run

pytestmark = pytest.mark.linux

ADDRESSES = ("127.0.0.11", "127.0.0.12", "127.0.0.13")
POOL_SIZE = 6
TRY_TIMEOUT_S = 1.0
TYPESCRIPT = """
import dns from "node:dns";
import { createInterface } from "node:readline";
import { Client } from "kvcore";

const { url, addresses, tries, tryTimeoutMs } = JSON.parse(process.argv[1]);
const found = addresses.map((address) => ({ address, family: 4 }));
dns.lookup = (name, options, done) => (options.all ? done(null, found) : done(null, addresses[0], 4));

// A client for each call, as in a handler of Next.js.
const connect = (tryTimeoutMs) => new Client(url, { retries: { tries, tryTimeoutMs, initialDelayMs: 1 } });
for await (const line of createInterface({ input: process.stdin })) {
  // On a busy machine, the first reads need longer than a timeout, because they load `fetch` and TLS.
  const get = (key) => connect(key.endsWith("first") ? 20_000 : tryTimeoutMs).get(key);
  const read = (key) => get(key).then((value) => value.json(), (error) => error.message);
  console.log(JSON.stringify(await Promise.all(JSON.parse(line).map(read))));
}
"""


class Machine:
    """Responds to each read with its own address. Reads of keys that begin with "together" wait for each other."""

    def __init__(self, address, port, tls, barrier):
        self.address = address
        self.connections = []
        self.hosts = set()
        self.is_hanging = False
        self.problem = None
        self._faults = {}
        self._is_paced = False
        self._tls, self._barrier = tls, barrier
        self._listener = socket.create_server((address, port))
        self._is_accepting = True
        self._fillers = []
        self._acceptor = threading.Thread(target=self._accept, daemon=True)
        self._acceptor.start()

    def close(self):
        for sock in (self._listener, *self.connections, *self._fillers):
            with suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)
            sock.close()

    def hang(self):
        """Its kernel still accepts connections."""
        self.is_hanging = True

    def vanish(self):
        """Linux ignores further attempts to connect once the queue of the listener is full."""
        self.is_hanging, self._is_accepting = True, False
        self._fillers.append(socket.create_connection(self._listener.getsockname()))  # ends the last `accept`
        self._acceptor.join()
        self._listener.listen(0)
        for _ in range(4):
            self._fillers.append(filler := socket.socket())
            filler.setblocking(False)
            filler.connect_ex(self._listener.getsockname())

    def forget(self):
        """As a firewall does with the present connections."""
        self._faults = dict.fromkeys(self.connections, "drop")

    def reboot(self):
        """The present connections look open until the client uses them."""
        self._faults = dict.fromkeys(self.connections, "reset")

    def isolate(self, name="unavailable", *, is_paced=True, **members):
        self._is_paced = is_paced
        self.problem = problem_document(503, name, outcome="not-applied", **members)

    def _accept(self):
        with suppress(OSError):
            while self._is_accepting:
                sock, _ = self._listener.accept()
                if self._tls and not self.is_hanging:
                    sock = self._tls.wrap_socket(sock, server_side=True, do_handshake_on_connect=False)
                self.connections.append(sock)
                threading.Thread(target=self._serve, args=[sock], daemon=True).start()

    def _serve(self, sock):
        with suppress(OSError, ValueError, threading.BrokenBarrierError):
            while request := sock.recv(1 << 16):
                if self._faults.get(sock) == "reset":
                    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
                    sock.close()
                elif not (self.is_hanging or sock in self._faults):
                    self._respond(sock, request.lower())
            sock.shutdown(socket.SHUT_RDWR)  # a client with TLS waits for this

    def _respond(self, sock, request):
        self.hosts.add(request.partition(b"\r\nhost: ")[2].partition(b":")[0])
        assert b"authorization" not in request
        if b"together" in request:
            self._barrier.wait(30)

        status, media_type = (503, "application/problem+json") if self.problem else (200, "application/json")
        body = json.dumps(self.problem or self.address)
        if request.startswith(b"post /batch"):
            found = {"status": 200, "version": VERSION, "media_type": "application/json", "value": self.address}
            result = {"status": 503, "problem": self.problem} if self.problem else found | {"expires_at": None}
            status, media_type, body = 200, "application/json", json.dumps({"data": [result | {"key": "a"}]})
        head = f'HTTP/1.1 {status} -\r\netag: "{VERSION}"\r\nretry-after: {int(self._is_paced)}\r\n'
        head += f"content-type: {media_type}\r\ncontent-length: {len(body)}"
        sock.sendall(f"{head}\r\n\r\n{'' if request.startswith(b'head') else body}".encode())


class Site:
    """The machines, and the clients that use them."""

    def __init__(self, stack, kind, scheme, folder, application):
        self._stack, self._kind, self._application = stack, kind, application
        self._ca_file = folder / "ca.crt"
        self._port = free_port()
        self.url = f"{scheme}://kvcore:{self._port}"
        self.machines = []

        authority = trustme.CA()
        authority.cert_pem.write_to_path(self._ca_file)
        self._tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER) if scheme == "https" else None
        if self._tls:
            authority.issue_cert("kvcore").configure_cert(self._tls)

    def start(self, count):
        barrier = threading.Barrier(POOL_SIZE)
        for address in ADDRESSES[:count]:
            self.machines.append(machine := Machine(address, self._port, self._tls, barrier))
            self._stack.callback(machine.close)
        return self.machines

    def build_ssl_context(self):
        return ssl.create_default_context(cafile=self._ca_file)

    def count_connections(self):
        return sum(len(machine.connections) for machine in self.machines)

    def connect(self, *, tries, is_warm=True):
        """Return a function that reads keys at once, and returns the address that has served each, or the error."""
        read = self._connect_typescript(tries) if self._kind == "typescript" else self._connect_python(tries)
        if is_warm:
            assert set(read(*(f"together{number}first" for number in range(POOL_SIZE)))) <= set(ADDRESSES)
        return read

    def _connect_python(self, tries):
        retries = Retries(tries=tries, try_timeout_s=TRY_TIMEOUT_S, initial_delay_s=0.001)
        options = {"retries": retries, "ssl_context": self.build_ssl_context()}
        if self._kind == "sync":
            client = self._stack.enter_context(Client(self.url, **options))
            threads = self._stack.enter_context(ThreadPoolExecutor(POOL_SIZE))

            def read(*keys):
                futures = [threads.submit(client.get_json, key) for key in keys]
                return [str(future.exception() or future.result()) for future in futures]

            return read

        runner = self._stack.enter_context(asyncio.Runner())
        client = AsyncClient(self.url, **options)
        self._stack.callback(lambda: runner.run(client.close()))

        async def read_all(keys):
            tasks = []
            for key in keys:  # calls that start in the same turn of the loop would share a request
                tasks.append(asyncio.create_task(client.get_json(key)))
                await asyncio.sleep(0.001)
            return list(map(str, await asyncio.gather(*tasks, return_exceptions=True)))

        return lambda *keys: runner.run(read_all(keys))

    def _connect_typescript(self, tries):
        addresses = [machine.address for machine in self.machines]
        options = {"url": self.url, "addresses": addresses, "tries": tries, "tryTimeoutMs": TRY_TIMEOUT_S * 1000}
        process = subprocess.Popen(
            ["node", "--input-type=module", "--eval", TYPESCRIPT, json.dumps(options)],
            cwd=self._application(),
            env=os.environ | ENVIRONMENT | {"NODE_EXTRA_CA_CERTS": str(self._ca_file)},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        self._stack.enter_context(process)
        self._stack.callback(process.kill)

        def read(*keys):
            print(json.dumps(keys), file=process.stdin, flush=True)
            return json.loads(process.stdout.readline())

        return read


@pytest.fixture(scope="module")
def application(tmp_path_factory):
    folder = tmp_path_factory.mktemp("typescript") / "application"
    folder.mkdir()
    run("npm init --yes", folder)
    install_client(folder)
    return folder


@pytest.fixture(params=["sync", "async", pytest.param("typescript", marks=pytest.mark.slow)])
def kind(request):
    return request.param


@pytest.fixture(params=["http", pytest.param("https", marks=pytest.mark.slow)])
def site(request, kind, monkeypatch, tmp_path):
    resolve = socket.getaddrinfo

    def resolve_name(host, *arguments, **options):
        names = [machine.address for machine in site.machines] if host == "kvcore" else [host]
        return [found for name in names for found in resolve(name, *arguments, **options)]

    monkeypatch.setattr(socket, "getaddrinfo", resolve_name)
    monkeypatch.setenv("NO_PROXY", "*")
    with ExitStack() as stack:
        site = Site(stack, kind, request.param, tmp_path, partial(request.getfixturevalue, "application"))
        yield site


only_python = pytest.mark.parametrize("kind", ["sync", "async"])


@pytest.mark.parametrize("fault", [pytest.param("forget", marks=pytest.mark.slow), "reboot"])
def test_the_second_attempt_has_a_new_connection(site, fault):
    """All idle connections are dead, and the name has one address."""
    (machine,) = site.start(1)
    read = site.connect(tries=2)
    getattr(machine, fault)()
    assert read("a") == [machine.address]
    assert machine.hosts == {b"kvcore"}


@pytest.mark.parametrize(
    "fault", ["hang", *(pytest.param(name, marks=pytest.mark.slow) for name in ("vanish", "isolate"))]
)
def test_a_lost_machine_costs_one_attempt(site, fault):
    """No later connection goes to its address."""
    first, *others = site.start(3)
    read = site.connect(tries=2)
    getattr(first, fault)()
    for _ in range(POOL_SIZE):
        assert read("a")[0] in ADDRESSES[1:]

    connections = len(first.connections)
    assert set(read(*(f"together{number}" for number in range(POOL_SIZE)))) <= set(ADDRESSES[1:])
    assert len(first.connections) == connections
    assert set.union(*(machine.hosts for machine in others)) == {b"kvcore"}


@pytest.mark.slow
def test_the_machines_fail_in_turn(site):
    """A machine that has failed is used again when the others fail."""
    machines = site.start(2)
    read = site.connect(tries=2, is_warm=False)
    for lost, other in [machines, machines[::-1], machines]:
        lost.is_hanging, other.is_hanging = True, False
        assert read("a") == [other.address]


@only_python
def test_a_batch_leaves_a_machine_that_is_cut_off(site, kind):
    """A batch has the status 200, even if all its operations have failed."""
    first, second = site.start(2)
    first.isolate(is_paced=False)
    options = {"retries": Retries(tries=2, max_delay_s=0.01), "ssl_context": site.build_ssl_context()}

    async def read_async():
        async with AsyncClient(site.url, **options) as client:
            return await client.batch([Get("a")])

    with Client(site.url, **options) as client:
        (result,) = client.batch([Get("a")]) if kind == "sync" else asyncio.run(read_async())
    assert isinstance(result, Value), result
    assert result.json() == second.address


@pytest.mark.slow
def test_an_old_failure_does_not_keep_a_client_on_an_isolated_machine(site):
    first, second = site.start(2)
    read = site.connect(tries=2, is_warm=False)
    first.hang()
    assert read("a") == [second.address]

    first.is_hanging = False
    second.isolate()
    assert read("a") == [first.address]


def test_a_new_client_needs_one_attempt_if_the_first_address_is_silent(site):
    """That is how each run of kvctl begins while a machine is away."""
    first, second = site.start(2)
    first.vanish()
    assert site.connect(tries=1, is_warm=False)("a") == [second.address]


@only_python
def test_a_connection_that_was_idle_for_long_is_not_used(site, monkeypatch):
    for module in (with_sockets, with_aiohttp):
        monkeypatch.setattr(module, "MAX_IDLE_S", 0.05)
    (machine,) = site.start(1)
    read = site.connect(tries=1)
    machine.forget()
    time.sleep(0.1)  # the idle time
    assert read("a") == [machine.address]


@pytest.mark.parametrize(
    ("problem", "new_connections"),
    [({"name": "overloaded"}, 0), ({"failover": True}, 0), ({}, 1)],
    ids=["an overload", "a failover", "the database is down"],
)
def test_an_outage_of_all_machines_causes_no_storm_of_connections(site, problem, new_connections):
    (machine,) = site.start(1)
    read = site.connect(tries=10)
    machine.isolate(is_paced=False, **problem)
    assert read("a") == [machine.problem["detail"]]
    assert site.count_connections() <= POOL_SIZE + 2 * new_connections  # `fetch` frees a connection a moment late


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["async"])
@pytest.mark.parametrize(("patience_s", "expected"), [(0.05, TimeoutError), (1.2, str)])
def test_only_a_late_cancellation_gives_up_the_other_connections(site, patience_s, expected, tmp_path):
    """An application with its own timeout must get away from dead connections too."""
    (machine,) = site.start(1)

    async def main():
        async with AsyncClient(site.url, ssl_context=ssl.create_default_context(cafile=tmp_path / "ca.crt")) as client:
            async with asyncio.TaskGroup() as tasks:
                for number in range(POOL_SIZE):
                    tasks.create_task(client.get(f"together{number}"))
                    await asyncio.sleep(0.001)  # so that the calls share no request
            machine.forget()

            with pytest.raises(TimeoutError):
                await asyncio.wait_for(client.get_json("a"), patience_s)
            return await asyncio.gather(asyncio.wait_for(client.get_json("a"), 1), return_exceptions=True)

    assert isinstance(asyncio.run(main())[0], expected)


def test_a_waiter_that_ends_its_own_poll_keeps_the_connections(embedded):
    """Otherwise each timeout of a lock would make all threads of the client connect again."""
    with Client(embedded.url) as client, client.lock("held"):
        with pytest.raises(LockTimeoutError), client.lock("held", timeout_s=0.3):
            pass
        assert client._endpoint.failures.generation == 0


def test_a_name_whose_addresses_all_refuse_gives_that_reason(site):
    for machine in site.start(3):
        machine.close()
    (error,) = site.connect(tries=4, is_warm=False)("a")
    assert re.match("no (node responds|response from)", error)
    assert "in time" not in error
