"""compose.yaml without a Docker engine: Compose accepts it, and its scripts and settings work with local servers."""

from __future__ import annotations

import json
from contextlib import ExitStack
from pathlib import Path

import pytest

from deploy.servers.process import wait_until
from tests.deploy.containers.sandboxes import Sandboxes, configuration

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1200)]


@pytest.mark.parametrize("profile", ["", "monitoring"])
@pytest.mark.parametrize("transport", ["", "tls"])
@pytest.mark.parametrize("database", ["", "postgres"])
def test_compose_accepts_each_variant(database: str, transport: str, profile: str) -> None:
    """The variables select the services, and all mounted files exist in a fresh clone."""
    services = configuration(KVCORE_DATABASE=database, KVCORE_TRANSPORT=transport, COMPOSE_PROFILES=profile)
    assert ("postgresql" in services, "cockroach-3" in services) == (bool(database), not database)
    assert ("secrets" in services["nginx"], "grafana" in services) == (bool(transport), bool(profile))
    volumes = [volume for service in services.values() for volume in service["volumes"]]
    assert all(Path(volume["source"]).exists() for volume in volumes if volume["type"] == "bind")


@pytest.mark.servers
def test_the_stack_survives_failures_and_restarts(tmp_path: Path) -> None:
    """The stack works without the Redis master and a RabbitMQ node, and keeps its state when everything is killed."""
    services = configuration(KVCORE_DATABASE="postgres", COMPOSE_PROFILES="smoke-test", CACHE_MAX_MEMORY="50mb")
    url = f"http://{services['nginx']['networks']['default']['ipv4_address']}:8080"
    with ExitStack() as cleanup:
        stack = Sandboxes(services, tmp_path, cleanup)
        stack.up()
        token = stack.run("setup", "cat", "api_token").stdout.strip()

        def curl(path: str, *options: str, source: str = "gateway") -> str:
            command = ["curl", "--silent", "--noproxy", "*", "--oauth2-bearer", token, *options, url + path]
            return stack.run(source, *command).stdout

        def status(path: str, *options: str, source: str = "gateway") -> int:
            return int(curl(path, "--output", "/dev/null", "--write-out", "%{http_code}", *options, source=source))

        def redis(name: str, command: str) -> list[str]:
            script = f"REDISCLI_AUTH=$(cat /run/secrets/redis_password) redis-cli {command}"
            return stack.run(name, "sh", "-c", script).stdout.split()

        def masters() -> list[str]:
            return [name for name in ("redis-1", "redis-2", "redis-3") if "master" in redis(name, "role")]

        def smoke_test() -> None:
            stack.processes["smoke-test"].start(wait=False)
            stack.wait_for("smoke-test")

        smoke_test()
        for path in ("/", "/docs", "/metrics", "/cache/stats", "/admin/config", "/admin/queue"):
            assert status(path) == 200, path
        assert status("/admin/config", source="smoke-test") == 404
        assert redis("redis-1", "config get maxmemory") == ["maxmemory", str(50 * 2**20)]
        queues = stack.run("rabbitmq-1", "rabbitmqctl", "list_queues", "type", "members", "--formatter=json").stdout
        assert {len(queue["members"]) for queue in json.loads(queues) if queue["type"] == "quorum"} == {3}
        assert status("/kv/kept", "-X", "PUT", "-d", "value") == 202

        assert masters() == ["redis-1"]
        stack.processes["redis-1"].kill()
        stack.processes["rabbitmq-1"].kill()
        wait_until(lambda: bool(masters()), timeout_s=90, what="Redis has a new master")
        smoke_test()
        assert curl("/kv/kept") == "value"
        (promoted,) = masters()

        stack.up()
        assert masters() == [promoted]

        for process in sorted(stack.processes.values(), key=lambda process: "sentinel" not in process.name):
            process.kill()
        stack.up()
        smoke_test()
        assert (masters(), curl("/kv/kept")) == ([promoted], "value")
