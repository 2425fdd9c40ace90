"""No request of an administrator outlasts the timeouts of NGINX."""

import json
import re
import subprocess
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import httpx
import pytest

from deploy.nginx import configuration
from deploy.nginx.proxy import Proxy
from deploy.servers.nodes import running_node
from deploy.servers.process import wait_until
from kvcore.client import Client
from kvcore.config.settings import LimitSettings
from kvcore.http import turns
from kvcore.http.routes import admin
from tests.deploy.fake_node import FakeNode
from tests.deploy.proxy import running_proxy
from tests.deploy.test_nginx_failover import SHORT_DEADLINES, assert_unavailable, send_request, unused_address
from tests.support.encrypted_nodes import new_key
from tests.support.kvctl import KVCTL, kvctl
from tests.support.poison_node import poison_node

SLOW_REQUESTS = (
    ("POST", "/admin/cache/clear"),
    ("GET", "/admin/dead-letters"),
    ("GET", "/admin/dead-letters/x"),
    ("POST", "/admin/dead-letters/discard"),
    ("POST", "/admin/dead-letters/replay"),
    ("POST", "/admin/encryption/rewrite"),
    ("DELETE", "/admin/history"),
    ("POST", "/admin/purge"),
    ("POST", "/admin/restore"),
)


@pytest.mark.parametrize("deadline_s", [0.1, 2, 7.5, 60])
def test_nginx_waits_longer_than_the_slowest_request(deadline_s: float) -> None:
    """That is a restore, which first waits for its turn."""
    limits = LimitSettings(read_deadline_s=deadline_s, write_deadline_s=deadline_s)
    rendered = configuration.render(Proxy(nodes=("127.0.0.1:8000",), limits=limits))
    timeout_s = int(re.findall(r"location @plugin {.*?proxy_read_timeout (\d+)s", rendered, re.DOTALL)[0])
    assert timeout_s > max(turns._LONG_WAIT_S, deadline_s) + admin._DEADLINE_S + deadline_s


@pytest.mark.slow
def test_slow_work_outlasts_the_other_requests(monkeypatch: pytest.MonkeyPatch) -> None:
    """It gets that time also if the first node that NGINX tries is down."""
    monkeypatch.setattr(configuration, "_MAX_VERSION_WAIT_S", 1.0)  # or the test would take a quarter of a minute
    with (
        FakeNode(hangs=True) as node,
        running_proxy(unused_address(), node.address, limits=SHORT_DEADLINES) as proxy,
        ThreadPoolExecutor(len(SLOW_REQUESTS)) as pool,
    ):
        futures = [pool.submit(send_request, proxy.url, method, f"{path}?a=b") for method, path in SLOW_REQUESTS]
        wait_until(lambda: len(node.requests) == len(futures), timeout_s=60, what="all requests have arrived")
        assert_unavailable(send_request(proxy.url, "GET", "/admin/config"), "not-applied")

        node.released.set()
        assert [future.result(60).status_code for future in futures] == [200] * len(futures)


@pytest.mark.slow
def test_a_thousand_dead_letters_are_replayed_through_nginx(tmp_path: Path) -> None:
    """The store needs 20 seconds for them. Each is named, and NGINX sees no request fail."""
    keys = [f"k{number}" for number in range(1000)]
    with (
        poison_node(tmp_path) as node,
        running_proxy(node.url.removeprefix("http://")) as proxy,
        Client(node.url) as client,
    ):
        node.reason.touch()
        for key in keys:
            client.put(key, 1, ack="accepted")
        node.reason.write_text("not yet")
        wait_until(lambda: client.admin.queue().dead_letters == len(keys), timeout_s=60, what="all are dead letters")
        node.reason.unlink()
        node.slow_down()

        result = kvctl(
            "dead-letters", "replay", *(letter.id for letter in client.admin.dead_letters(1000)), "--url", proxy.url
        )
        assert result.exit_code == 0, result.stderr
        assert sorted(line.split()[2] for line in result.stdout.splitlines()[:-1]) == sorted(f"{key}:" for key in keys)
        assert len(list(client.keys())) == len(keys)

        assert httpx.get(f"{proxy.url}/kv/k0").status_code == 200
        log = [json.loads(line) for line in (proxy.folder / "access.log").read_text().splitlines()]
        assert {line["upstream_status"] for line in log if line["path"] == "/admin"} == {"200"}


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_slow_commands_finish_beside_a_node_that_hangs():
    """Each has its own NGINX, which tries that node first."""
    commands = {
        b"/admin/purge": ["purge"],
        b"/admin/cache/clear": ["cache", "clear", "--yes"],
        b"/admin/history": ["erase-history", "a", "--yes"],
        b"/admin/encryption/rewrite": ["encryption", "rewrite"],
    }

    def run(path):
        with FakeNode(hangs=True) as hung, running_proxy(hung.address, node.url.removeprefix("http://")) as proxy:
            command = [*KVCTL, *commands[path], "--url", proxy.url]
            done = subprocess.run(command, capture_output=True, text=True, check=False)
            assert any(path in request.line for request in hung.requests)
        return done.returncode and done.stderr

    with running_node({"plugins.store_encryption.keys": new_key()}) as node, ThreadPoolExecutor(len(commands)) as pool:
        assert list(pool.map(run, commands)) == [0] * len(commands)
