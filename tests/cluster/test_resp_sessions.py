"""A Django site with the settings of the guide keeps its sessions on the Redis port of two nodes behind NGINX."""

import json
import re
import subprocess
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Final

import pytest

from deploy.nginx.configuration import render_resp
from deploy.servers import NginxProxy, ReplicatedPostgres
from deploy.servers.nodes import running_node
from deploy.servers.ports import HOST, free_port
from deploy.servers.process import wait_until
from tests.support.fixtures import required

pytestmark = [pytest.mark.slow, pytest.mark.servers]

ROOT: Final = Path(__file__).parents[2]
VISITORS: Final = 8


def read_settings(port: int) -> str:
    """Return the source of Django's settings in the guide."""
    section = (ROOT / "docs/use/redis-clients.md").read_text(encoding="utf-8").partition("## Outages")[2]
    return re.findall(r"```python\n(.*?)```", section, re.DOTALL)[0].replace("127.0.0.1:6380", f"{HOST}:{port}")


def wait_for_requests(site: subprocess.Popen[str]) -> None:
    """Wait until the site has served more requests."""

    def count() -> int:
        assert site.stdin is not None
        assert site.stdout is not None
        print(file=site.stdin, flush=True)
        return int(site.stdout.readline())

    target = count() + 300
    wait_until(lambda: count() >= target, timeout_s=60, what="the site serves requests")


def test_no_user_is_logged_out_by_a_failover_or_a_killed_node() -> None:
    """The outage is longer than the default timeout of redis-py. Only a request that was being committed may fail."""
    port, http_port, node_ports = free_port(), free_port(), [free_port(), free_port()]
    with ExitStack() as stack:
        postgres = stack.enter_context(required(ReplicatedPostgres))
        settings = {"store": postgres.url(), "cache": "none"}
        nodes = [stack.enter_context(running_node(settings | {"plugins.resp.port": str(own)})) for own in node_ports]

        stream = render_resp([f"{HOST}:{own}" for own in node_ports], listen=f"{HOST}:{port}")
        http = f"server {{ listen {HOST}:{http_port}; }}"
        stack.enter_context(required(lambda: NginxProxy(http, port=http_port, stream=stream)))

        command = [sys.executable, str(ROOT / "tests/plugins/resp/programs/django_site.py"), read_settings(port)]
        site = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True))
        wait_for_requests(site)

        postgres.primary.kill()
        time.sleep(6)  # the time that a failover tool takes
        postgres.promote()
        wait_for_requests(site)

        assert "kvcore_resp_connections 0" not in nodes[0].get("/metrics")[1]
        nodes[0].kill()
        wait_for_requests(site)
        seen = json.loads(site.communicate()[0])

    print(seen)
    assert seen["statuses"].keys() <= {"200", "500"}
    assert seen["statuses"].get("500", 0) <= VISITORS
    assert 5 < seen["longest_s"] < 15
