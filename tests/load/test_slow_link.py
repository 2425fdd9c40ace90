"""Nodes whose database or queue is behind a link of 100 ms and 20 Mbit/s. Most have the default settings.

The link uses up most of a request's deadline, so these tests need an idle machine.
"""

import json
import re
import secrets
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from threading import Event

import pytest

from deploy.servers import Database, RabbitCluster, RedisServers
from deploy.servers.nodes import NodeProcess, running_node, running_worker
from deploy.servers.process import wait_until
from deploy.servers.production import production_settings
from kvcore.client import Client
from tests.api.calls import make_client
from tests.support.kvctl import KVCTL
from tests.support.slow_link import SlowLink

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

SMALL_KEYS = 20_000
LARGE_KEYS = 100
LARGE_BYTES = 500_000
GUIDE = Path(__file__).parents[2] / "docs/start/growing.md"


def read_advised_deadline() -> str:
    """Return the `store.deadline_s` that the guide recommends for a queue with a distant database."""
    section = GUIDE.read_text(encoding="utf-8").partition("### A queue with a distant database")[2]
    advice = re.search(r"`store\.deadline_s = ([\d.]+)`", section)

    assert advice is not None
    return advice[1]


@pytest.fixture
def settings(redis_servers: RedisServers, rabbitmq_cluster: RabbitCluster, database: Database) -> dict[str, str]:
    """The settings of the profile production, with an empty database."""
    return production_settings(redis_servers, rabbitmq_cluster, database, name=f"slow_{secrets.token_hex(4)}")


@pytest.fixture(params=["without a queue", "with a queue"])
def node(request: pytest.FixtureRequest, settings: dict[str, str], database: Database) -> Iterator[NodeProcess]:
    """A node whose database is behind the link. Without a queue, it has no cache either, as with `--store URL`."""
    if request.param == "with a queue":
        settings["worker.in_node"] = "true"
    elif request.param == "with a queue and the advised deadline":
        settings |= {"worker.in_node": "true", "store.deadline_s": read_advised_deadline()}
    else:
        settings = {path: value for path, value in settings.items() if path.startswith("store.")}
    settings["history.prefixes"] = '["history/"]'

    with ExitStack() as stack:
        address = stack.enter_context(SlowLink(database.hosts[0]).running())
        node = stack.enter_context(running_node(settings | {f"store.{database.backend}.hosts": json.dumps([address])}))
        wait_until(
            lambda: json.loads(node.get("/health")[1])["status"] == "healthy", timeout_s=60, what="it is healthy"
        )
        yield node


def run(node: NodeProcess, *arguments: object) -> str:
    """Run a command of kvctl, which must succeed, and return its output."""
    started_at = time.monotonic()
    command = [*KVCTL, *map(str, arguments), "--url", node.url]
    result = subprocess.run(command, capture_output=True, text=True, check=False)

    print(f"{time.monotonic() - started_at:5.1f} s: kvctl", *arguments)
    assert result.returncode == 0, result.stdout[-2000:] + result.stderr
    return result.stdout


def write_entries(path: Path, prefix: str, count: int, value_bytes: int) -> dict[str, str]:
    """Write a file for `kvctl import`, and return its values by key. No compression makes them smaller."""
    values = {f"{prefix}{number:05}": secrets.token_urlsafe(value_bytes)[:value_bytes] for number in range(count)}
    path.write_text("".join(json.dumps({"key": key, "value": value}) + "\n" for key, value in values.items()))
    return values


def export(node: NodeProcess, prefix: str) -> dict[str, str]:
    """Return the values under a prefix, by key."""
    return {entry["key"]: entry["value"] for entry in map(json.loads, run(node, "export", prefix).splitlines())}


@contextmanager
def second_client(node: NodeProcess) -> Iterator[None]:
    """Send small requests that need the store while the block runs, without retries. None of them may fail."""
    stopped = Event()

    def send_requests() -> list[str]:
        errors = []
        with make_client(node) as client:
            while not stopped.wait(0.05):
                responses = [
                    client.put("/kv/other/value?ack=stored", json=1),
                    client.get("/kv/other/value", headers={"Cache-Control": "no-cache"}),
                    client.patch("/kv", json={"data": {"key": "other/counter", "increment": 1}}),
                ]
                errors += [f"{each.request.method}: {each.text}" for each in responses if each.is_error]
        return errors

    with ThreadPoolExecutor(1) as pool:
        errors = pool.submit(send_requests)
        try:
            yield
        finally:
            stopped.set()
        assert not errors.result(), "\n".join(errors.result())


def do_bulk_work(node: NodeProcess, folder: Path, count: int, value_bytes: int) -> None:
    """Import, list, export, delete and restore keys, and check the result of each step."""
    prefix = f"{value_bytes}/"
    values = write_entries(folder / "entries.jsonl", prefix, count, value_bytes)

    run(node, "import", folder / "entries.jsonl")
    assert run(node, "list", prefix).split() == list(values)
    assert export(node, prefix) == values

    run(node, "delete", "--prefix", prefix, "--yes")
    assert run(node, "list", prefix) == ""

    run(node, "undo", "--last", "--yes")
    assert export(node, prefix) == values


def test_bulk_work_finishes_and_fails_no_other_request(node: NodeProcess, tmp_path: Path) -> None:
    """Many small keys and large values pass each kind of paged work. Without a queue, the exercise passes too."""
    with second_client(node):
        do_bulk_work(node, tmp_path, SMALL_KEYS, 50)
        do_bulk_work(node, tmp_path, LARGE_KEYS, LARGE_BYTES)

    has_queue = "queue" in json.loads(node.get("/health")[1])["components"]
    if not has_queue:
        run(node, "doctor", "--exercise")


@pytest.mark.parametrize("node", ["with a queue"], indirect=True)
def test_the_largest_values_pass_all_paged_work(node: NodeProcess, tmp_path: Path) -> None:
    """A page cannot be smaller than one value. Folders, the feed, a move and an erasure finish with short deadlines."""
    value_bytes = (1 << 20) - 2
    prefix = f"{value_bytes}/"

    with second_client(node), Client(node.url) as client:
        do_bulk_work(node, tmp_path, 8, value_bytes)

        pages = [client.page(prefix, delimiter="/", values=True)]
        while pages[-1].cursor:
            pages.append(client.page(prefix, delimiter="/", values=True, cursor=pages[-1].cursor))
        assert sum(len(page.items) for page in pages) == 8

        run(node, "mv", "--prefix", prefix, "moved/")
        assert len(run(node, "list", "moved/").split()) == 8
        run(node, "erase-history", f"{prefix}00003", "--yes")


@pytest.mark.parametrize("node", ["with a queue"], indirect=True)
def test_the_feed_and_the_history_keep_up(node: NodeProcess, tmp_path: Path) -> None:
    """The feed cannot know the sizes of its values in advance, and each key with a history locks a dozen rows."""
    with second_client(node), make_client(node) as http:
        cursor = http.get("/changes?after=now").raise_for_status().json()["cursor"]
        unseen = set(write_entries(tmp_path / "large.jsonl", "a/", 100, 80_000))
        run(node, "import", tmp_path / "large.jsonl")

        while unseen:
            page = http.get("/changes", params={"after": cursor, "values": True}).raise_for_status().json()
            unseen -= {change["key"] for change in page["data"]}
            cursor = page["cursor"]

        values = write_entries(tmp_path / "history.jsonl", "history/", 3000, 50)
        run(node, "import", tmp_path / "history.jsonl")
        run(node, "delete", "--prefix", "history/", "--yes")
        run(node, "undo", "--last", "--yes")
        assert export(node, "history/") == values

        # The second import is small, but replaces large values.
        for value_bytes in (100_000, 50, 100_000):
            values = write_entries(tmp_path / "history.jsonl", "history/large/", 60, value_bytes)
            run(node, "import", tmp_path / "history.jsonl", "--overwrite")
            assert export(node, "history/large/") == values
        run(node, "delete", "--prefix", "history/large/", "--yes", "--no-undo")


@pytest.mark.parametrize("node", ["with a queue"], indirect=True)
def test_a_short_import_replaces_large_values_with_a_history(node: NodeProcess, tmp_path: Path) -> None:
    """The second import is one small batch, but reads too much for the deadline of a small write."""
    with second_client(node):
        for value_bytes in (100_000, 50):
            values = write_entries(tmp_path / "history.jsonl", "history/", 8, value_bytes)
            run(node, "import", tmp_path / "history.jsonl", "--overwrite")
            assert export(node, "history/") == values


@pytest.mark.parametrize("node", ["with a queue and the advised deadline"], indirect=True)
def test_single_writes_succeed_with_the_advice_of_the_guide(node: NodeProcess) -> None:
    """These writes are too small to be heavy, but replacing a value with a history exceeds the default deadline."""
    with second_client(node), make_client(node) as http:
        for number in range(3):
            value = secrets.token_bytes(250_000)

            replaced = http.put("/kv/history/key", content=value)
            assert replaced.is_success, replaced.text

            created = http.put(f"/kv/new/{number}", content=value, headers={"If-None-Match": "*"})
            assert created.is_success, created.text


def test_a_worker_fetches_its_backlog_once(settings: dict[str, str], rabbitmq_cluster: RabbitCluster) -> None:
    """The replies of RabbitMQ wait behind the prefetched messages. That must not look like a broker that hangs."""
    link = SlowLink(rabbitmq_cluster.hosts[0])
    with running_node(settings) as node, Client(node.url) as client, link.running() as address:
        for number in range(LARGE_KEYS):
            client.put(f"a/{number}", secrets.token_bytes(LARGE_BYTES), ack="accepted")

        with running_worker(settings | {"queue.rabbitmq.hosts": json.dumps([address])}) as worker:

            def is_stored() -> bool:
                queue = json.loads(worker.get("/health")[1])["components"]["queue"]
                assert queue["status"] == "up", queue
                return len(list(client.keys("a/"))) == LARGE_KEYS

            wait_until(lambda: next(client.keys("a/"), None) is not None, timeout_s=60, what="the worker has begun")
            wait_until(is_stored, timeout_s=120, what="the backlog is stored")
            assert [line for line in worker.lines if "WARNING" in line.upper()] == []

    assert link.response_bytes < 1.1 * LARGE_KEYS * LARGE_BYTES
