"""The console on the production topology: its status during outages, its secrets, and a conflict between nodes."""

import json
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager

import httpx
import pytest
from playwright.sync_api import Response, expect

from deploy.servers.nodes import running_node
from deploy.servers.process import wait_until
from deploy.servers.production import production_settings
from kvcore.client import Client
from tests.browser.console import VIEWS, Console, get_text
from tests.cluster import test_faults as faults
from tests.cluster.fault_runner import Fault
from tests.cluster.test_status import all_workers_killed
from tests.support.chromium import TIMEOUT_MS, running_chromium
from tests.support.kvctl import kvctl
from tests.support.tokens import hash_token, new_token
from tests.support.topology import Topology

pytestmark = pytest.mark.slow

expect.set_options(timeout=TIMEOUT_MS)


@contextmanager
def open_console(url: str, view: str) -> Iterator[Console]:
    """Open a console in a browser of its own, because the event loop of a browser would disturb the other tests."""
    with running_chromium() as browser:
        console = Console(browser.new_page(), url)
        console.page.set_default_timeout(TIMEOUT_MS)
        console.open(view)
        yield console


def expect_healthy(console: Console) -> None:
    """Wait until the summary has neither a cause nor a consequence."""
    expect(console.verdict).to_have_text("The cluster is healthy All tiers are up.")


@pytest.mark.parametrize(
    ("make_fault", "cause", "impact"),
    [
        (faults.database_killed, "The store is down.", "Cached keys can still be read."),
        (all_workers_killed, "No worker takes the writes", "wait in the queue until a worker runs."),
        (faults.all_rabbitmq_killed, "The queue is down.", "Writes still work, and go directly to the store."),
    ],
    ids=["store", "workers", "queue"],
)
def test_the_status_follows_an_outage(
    fault_topology: Topology, make_fault: Callable[[Topology], Fault], cause: str, impact: str
) -> None:
    """It names the cause, says what works as `kvctl status` does, and recovers without a reload."""
    fault = make_fault(fault_topology)  # this may need an event loop, so it comes before the browser
    with open_console(fault_topology.proxy.url, "status") as console:
        expect_healthy(console)
        fault.inject()
        expect(console.verdict).to_contain_text(cause)
        expect(console.verdict).to_contain_text(impact)
        wait_until(
            lambda: impact in " ".join(kvctl("status", "--url", fault_topology.urls[0]).stdout.split()),
            timeout_s=30,
            what="kvctl says the same",
        )

        fault_topology.restore()
        expect_healthy(console)


def test_a_dead_master_is_not_called_a_replica(fault_topology: Topology) -> None:
    """The Sentinels list it as one after the failover. The summary says that the service goes on."""
    master = fault_topology.redis.current_master()
    with open_console(fault_topology.proxy.url, "status") as console:
        expect_healthy(console)
        master.kill()
        servers = console.page.get_by_role("region", name="Cache").get_by_role("listitem")
        expect(servers.filter(has_text=re.compile(r"up\s*master"))).to_have_count(1)
        expect(console.verdict).to_contain_text(f"The cache's server {master.address} is down.")
        expect(console.verdict).to_contain_text("Reads and writes still work.")
        expect(servers.filter(has_text=master.address).first).not_to_contain_text("replica")

        fault_topology.restore()
        expect_healthy(console)


@pytest.mark.parametrize("is_valid", [True, False], ids=["right passwords", "wrong passwords"])
def test_no_screen_has_a_password_or_a_token(topology: Topology, is_valid: bool) -> None:
    """Neither has any response that the page gets. With wrong passwords, the page shows the errors of the drivers."""
    redis, rabbit, database = topology.redis, topology.rabbit, topology.database
    store = f"store.{database.backend}"
    name = production_settings(redis, rabbit, database, name="console")[f"{store}.database"]
    passwords = [redis.password, rabbit.password] if is_valid else ["wrong-for-redis", "wrong-for-rabbit"]
    token = new_token()
    digest = hash_token(token).hex()
    settings = {
        "profile": "production",
        "cache.redis.url": f"redis://:{passwords[0]}@{redis.current_master().address}/0",
        "cache.redis.namespace": f"console-{is_valid}",
        "queue.rabbitmq.url": f"amqp://{rabbit.username}:{passwords[1]}@{rabbit.hosts[0]}/",
        "queue.rabbitmq.prefix": f"console-{is_valid}",
        "store.backend": database.backend,
        f"{store}.url": database.url(name),
        "auth.tokens": json.dumps([{"name": "ops", "sha256": digest, "scopes": ["read", "write", "admin"]}]),
    }
    signs = {
        "keys": "no keys yet" if is_valid else "ACCESS_REFUSED",  # neither tier can say which writes are queued
        "deletions": "no recent deletions",
        "status": "Circuit breaker",
        "tokens": "From the configuration",
        "dead-letters": "no dead letters" if is_valid else "Request ID",
        "settings": "auth.tokens",
    }

    with running_node(settings) as node, open_console(node.url, "keys") as console:
        responses: list[Response] = []
        console.page.on("requestfinished", lambda request: responses.extend(filter(None, [request.response()])))
        console.enter_token(token)
        texts = []
        for view in VIEWS:
            console.open(view)
            expect(console.page.locator(f"#view-{view}:visible")).to_contain_text(signs[view])
            if view == "status":
                expect(console.page.get_by_role("region", name="Nodes")).to_be_visible()
                cache = console.page.get_by_role("region", name="Cache")
                expect(console.get_property("From this node", parent=cache)).to_have_text("up" if is_valid else "down")
            texts.append(console.page.content())
        texts += [response.text() for response in list(responses) if response.request.resource_type == "fetch"]

    for secret in filter(None, [*passwords, database.password, token, digest]):
        assert secret not in "".join(texts)


def test_a_conflict_between_nodes_is_resolved(fault_topology: Topology) -> None:
    """The other node's write waits in the queue. Without the store, "Save anyway" goes through the queue too."""
    first, second = fault_topology.urls
    key = "console/conflict"
    with Client(second) as client, open_console(first, "keys") as console:
        client.put(key, "first", ack="stored")
        console.read(key, "first")
        console.enter_value("mine")
        faults.kill_all(fault_topology.service.workers)
        assert not client.put(key, "theirs", ack="accepted").stored
        console.press("Save")
        expect(console.alert.get_by_role("deletion")).to_have_text(['"theirs"'])

        faults.database_killed(fault_topology).inject()
        console.press("Save anyway")
        expect(console.alert).to_contain_text("The queue can still take the change")
        with console.page.expect_response("**/raw?*ack=accepted") as saved:
            console.press("Save anyway")
        assert saved.value.status == 202
        expect(console.result).to_contain_text("Saved")
        assert get_text(client, key) == '"mine"'

        fault_topology.restore()
        stored = {"Cache-Control": "no-cache"}
        wait_until(
            lambda: httpx.get(f"{second}/kv/{key}", headers=stored, timeout=30).text == '"mine"',
            timeout_s=60,
            what="the store has the edit",
        )
