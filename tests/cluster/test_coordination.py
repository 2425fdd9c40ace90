"""The three recipes for coordination run together, in Python and TypeScript, while holders and nodes are killed."""

import itertools
import os
import re
import signal
import subprocess
import sys
import threading
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import pytest

from deploy.servers.nodes import running_node
from deploy.servers.ports import free_port
from deploy.servers.process import wait_until
from kvcore.client import Client, Retries
from kvcore.errors import UnavailableError
from tests.api.test_recipes import load_recipe
from tests.support.typescript import ENVIRONMENT, install_client, run

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

TTL_S = 4
# Each new leader begins with events that the log already has, as it would after reading them from a queue again.
PYTHON = f"""
import sys, threading
from kvcore.client import Client
from tests.api.test_recipes import load_recipe

url, name, address = sys.argv[1:]
client = Client(url)
append = load_recipe("Append to an ordered log")["append"]

def work(lock):
    head = client.get_json(f"{{name}}/head", default=0, from_store=True)
    for event in range(max(head - 2, 1), head + 20):
        print(event, append(client, lock, name, str(event), [event, address]), flush=True)

arguments = [client, name, address, threading.Event(), {TTL_S}]
threading.Thread(target=load_recipe("Register a service")["register"], args=arguments).start()
load_recipe("Elect a leader and find it")["lead"](client, name, address, work, {TTL_S})
"""
TYPESCRIPT = f"""
const [url, name, address] = process.argv.slice(2) as [string, string, string];
const client = new Client(url);

async function work(lock: Lock) {{
  const head = (await client.get(`${{name}}/head`, {{ fromStore: true }}))?.json<number>() ?? 0;
  for (let event = Math.max(head - 2, 1); event < head + 20; event++) {{
    console.log(event, await append(client, lock, name, String(event), [event, address]));
    if (![address, undefined].includes(await findLeader(client, name))) await client.transaction([lock.check()]);
  }}
}}
await Promise.all([register(client, name, address, new AbortController().signal, {TTL_S}), lead(client, name, address, work, {TTL_S})]);
"""
# These leaders have the default TTL, and print their fencing token after each write.
PYTHON_LEADER = """
import sys
from kvcore.client import Client
from tests.api.test_recipes import load_recipe

def work(lock):
    client.put("work", 1)
    print(lock.fencing_token, flush=True)

client = Client(sys.argv[1])
load_recipe("Elect a leader and find it")["lead"](client, "job", "address", work)
"""
TYPESCRIPT_LEADER = """
const client = new Client(process.argv[2]!);
await lead(client, "job", "address", (lock) => client.put("work", 1).then(() => console.log(lock.fencingToken)));
"""


@pytest.fixture(scope="module")
def application(tmp_path_factory):
    """Provide a folder with the TypeScript client and the programs."""
    folder = tmp_path_factory.mktemp("coordination") / "application"
    folder.mkdir()
    run("npm init --yes", folder)
    install_client(folder)
    page = (Path(__file__).parents[2] / "docs/use/typescript.md").read_text("utf-8")
    [recipes] = re.findall(r"### Recipes\n.*?```typescript\n(.*?)```", page, re.DOTALL)
    (folder / "main.mts").write_text(recipes + TYPESCRIPT)
    (folder / "leader.mts").write_text(recipes + TYPESCRIPT_LEADER)
    return folder


@pytest.fixture(params=["sqlite", pytest.param("stack", marks=pytest.mark.servers)])
def service(request, tmp_path):
    """Provide a URL, and the nodes behind it."""
    if request.param == "stack":
        topology = request.getfixturevalue("fault_topology")
        yield topology.proxy.url, topology.service.nodes
    else:
        with running_node({"store.sqlite.path": str(tmp_path / "kvcore.db"), "http.port": str(free_port())}) as node:
            yield node.url, [node]


@contextmanager
def checking_copies(client, name):
    """Check all the time that the leader's address is there exactly if its lock is."""
    stop, sizes = threading.Event(), set()

    def check():
        while not stop.wait(0.005):
            with suppress(UnavailableError):
                sizes.add(len(mirror.copy()))

    with client.mirror(f"leaders/{name}") as mirror:
        (thread := threading.Thread(target=check)).start()
        try:
            yield
        finally:
            stop.set()
            thread.join()
    assert sizes == {0, 2}


@pytest.mark.parametrize("language", ["python", "typescript"])
def test_the_recipes_outlast_kills(service, application, tmp_path, language):
    """The log has each acknowledged event once and in order, and the registry has the living processes."""
    (url, nodes), name = service, f"{language}-{os.urandom(4).hex()}"
    addresses, processes = (f"10.0.0.{number}:80" for number in itertools.count(1)), {}
    find_leader = load_recipe("Elect a leader and find it")["find_leader"]

    def start():
        address = next(addresses)
        program = [sys.executable, "-c", PYTHON] if language == "python" else ["node", application / "main.mts"]
        processes[address] = process = subprocess.Popen(
            [*program, url, name, address], stdout=output, env=os.environ | ENVIRONMENT, cwd=Path(__file__).parents[2]
        )
        stack.callback(process.wait)
        stack.callback(process.kill)

    def wait_until_settled():
        def is_registered():
            with suppress(UnavailableError):
                registry.refresh()
                return set(registry.values()) == set(processes)

        wait_until(is_registered, timeout_s=60, what="the registry has the living processes")
        head = client.get_json(f"{name}/head", default=0, from_store=True)
        wait_until(lambda: client.get_json(f"{name}/head", default=0) > head + 20, timeout_s=60, what="the log grows")
        wait_until(lambda: find_leader(client, name) in processes, timeout_s=60, what="a living leader")

    with ExitStack() as stack:
        output = stack.enter_context((tmp_path / "acknowledged").open("a"))
        client = stack.enter_context(Client(url, retries=Retries(tries=None)))
        registry = load_recipe("Register a service")["open_service"](client, name)
        with checking_copies(client, name):
            for _ in range(3):
                start()
            wait_until_settled()

            for _ in range(2):
                processes.pop(find_leader(client, name)).kill()
                start()
                wait_until_settled()

            paused = processes.pop(address := find_leader(client, name))
            paused.send_signal(signal.SIGSTOP)
            wait_until_settled()
            paused.send_signal(signal.SIGCONT)
            processes[address] = paused
            wait_until_settled()

            for victims, down_s in ((nodes[:1], 0), (nodes, TTL_S + 1)):
                for node in victims:
                    node.kill()
                threading.Event().wait(down_s)  # the duration of the outage
                for node in victims:
                    node.start()
                wait_until_settled()

        client.delete_many([f"leaders/{name}/address", f"services/{name}/{next(iter(processes))}"])
        wait_until_settled()

        assert [process.poll() for process in processes.values()] == [None] * 3
        for process in processes.values():
            process.kill()
            process.wait()
        log = load_recipe("Append to an ordered log")["read_log"](client, name)

    acknowledged = {tuple(map(int, line.split())) for line in (tmp_path / "acknowledged").read_text().splitlines()}
    assert [event for event, _ in log] == list(range(1, len(log) + 1))
    assert acknowledged <= {(event, event) for event, _ in log}
    assert len(list(itertools.groupby(log, lambda each: each[1]))) >= 4, "fewer terms than take-overs"
    print(f"{len(log)} events")


@pytest.mark.parametrize("language", ["python", "typescript"])
def test_a_leader_keeps_its_lock_while_its_node_restarts(application, tmp_path, language):
    """If the leader left the block, its release would fail, and nobody would lead until the lock has expired."""
    program = [sys.executable, "-c", PYTHON_LEADER] if language == "python" else ["node", application / "leader.mts"]
    tokens, warnings = tmp_path / "tokens", tmp_path / "warnings"
    with ExitStack() as stack:
        settings = {"store.sqlite.path": str(tmp_path / "kvcore.db"), "http.port": str(free_port())}
        node = stack.enter_context(running_node(settings))
        leader = subprocess.Popen(
            [*program, node.url],
            stdout=stack.enter_context(tokens.open("w")),
            stderr=stack.enter_context(warnings.open("w")),
            env=os.environ | ENVIRONMENT,
            cwd=Path(__file__).parents[2],
        )
        stack.callback(leader.wait)
        stack.callback(leader.kill)
        wait_until(tokens.read_text, timeout_s=60, what="the leader works")

        node.kill()
        wait_until(lambda: node.address in warnings.read_text(), timeout_s=60, what="the work meets the outage")
        before = tokens.read_text()
        node.start()
        wait_until(lambda: tokens.read_text() != before, timeout_s=60, what="the leader works again")

    assert len(set(tokens.read_text().split())) == 1, warnings.read_text()
