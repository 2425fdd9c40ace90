"""What an operator does with deploy/compose after the first start, with the commands of the documentation."""

import itertools
import json
import re
import socket
import ssl
import stat
import threading
import uuid
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import httpx
import pytest
import redis

from deploy.servers.ports import free_port, is_free
from deploy.servers.process import wait_until
from tests.containers.stack import REPOSITORY, Stack
from tests.support.certificates import Authority, replace_file

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]

_MARK = "python -c 'import kvcore; print(getattr(kvcore, \"MARK\", None))'"


@contextmanager
def _load(stack: Stack) -> Iterator[list[str]]:
    """Write and read keys on connections that stay open. Yield the failed requests. The store must get each write."""
    prefix, is_done = f"load/{uuid.uuid4()}/", threading.Event()
    written: set[str] = set()
    failures: list[str] = []

    def run(thread: int) -> None:
        with stack.client(keep_alive=True) as client:
            for number in itertools.takewhile(lambda _: not is_done.wait(0.2), itertools.count()):
                key = f"{prefix}{thread}-{number}"
                response = client.put(f"/kv/{key}", content=key)
                if response.is_success:
                    written.add(key)
                    response = client.get(f"/kv/{key}")
                if response.text != key:
                    details = (response.headers.get(name) for name in ("Date", "Cache-Status"))
                    failures.append(f"{response.request.method} {response.status_code} {list(details)} {response.text}")

    with ThreadPoolExecutor() as pool:
        threads = [pool.submit(run, thread) for thread in range(4)]
        try:
            yield failures
        finally:
            is_done.set()
    for thread in threads:
        thread.result()
    print(f"{len(written)} keys written and read, {len(failures)} failures")  # for the report of -rP

    def are_stored() -> bool:
        stored, query = set(), {"prefix": prefix, "limit": "1000"}
        with stack.client() as client:
            while True:
                page = client.get("/keys", params=query).json()
                stored |= {item["key"] for item in page["data"]}
                if not page.get("cursor"):
                    return stored >= written
                query["cursor"] = page["cursor"]

    wait_until(are_stored, timeout_s=60, what="the store has all acknowledged writes")


def _append(file: Path, text: str) -> None:
    replace_file(file, file.read_bytes() + text.encode())  # as git does


def _servers(containers: dict[str, str]) -> set[str]:
    return {name for name, service in containers.items() if not service.startswith(("api", "worker", "nginx"))}


def test_a_start_without_changes_replaces_nothing(stack: Stack) -> None:
    """The script and `docker compose up -d` agree on what is up to date."""
    before = stack.containers()
    stack.check("docker compose up -d")
    assert "old settings" not in stack.start()
    assert stack.containers() == before


@pytest.mark.parametrize(
    ("setting", "advice"),
    [
        ("KVCORE_PORT={port}", "KVCORE_PORT"),
        ("CACHE_MAX_MEMORY=much", "CACHE_MAX_MEMORY"),
        ("CACHE_MAX_KEYS=many", "max_keys"),
        ("KVCORE_NETWORK=172.30.79", "down"),
        ("KVCORE_DATABASE={other}", "would start empty"),
        ("KVCORE_NGINX_OPTIONS=--rate $(touch ran) `touch ran`", "--rate"),
    ],
)
def test_a_wrong_setting_changes_nothing(stack: Stack, setting: str, advice: str) -> None:
    """The script names the setting before it touches a container, and does not run .env as a shell script."""
    file, before = stack.folder / ".env", stack.containers()
    original = file.read_bytes()
    with socket.create_server(("", 0)) as taken:
        other = "cockroach" if stack.database == "postgres" else "postgres"
        _append(file, setting.format(port=taken.getsockname()[1], other=other) + "\n")
        result = stack.run("./start.sh production")
    file.write_bytes(original)
    assert result.returncode == 1, result.stderr
    assert advice in result.stderr, result.stderr
    assert "Traceback" not in result.stderr, result.stderr
    assert stack.containers() == before
    assert not (stack.folder / "ran").exists()


def test_a_second_clone_does_not_take_over(stack: Stack, tmp_path: Path) -> None:
    """It can neither update nor delete the stack of the first one."""
    second, before = Stack(tmp_path), stack.containers()
    for arguments in ("", "down --volumes"):
        result = second.run(f"./start.sh production {arguments}")
        assert result.returncode == 1, result.stderr
        assert str(stack.folder) in result.stderr, result.stderr
    assert stack.containers() == before


def test_an_update_and_a_fourth_node_fail_no_request(stack: Stack) -> None:
    """Nodes and workers get the new code and settings. The servers and the number of workers stay."""
    stack.check("docker compose up -d --no-deps --no-recreate --scale worker=3 worker")
    before = stack.containers()
    mark = str(uuid.uuid4())  # the build must not come from the cache, because it competes with the servers
    _append(stack.folder / "kvcore/__init__.py", f"MARK = {mark!r}\n")
    _append(stack.folder / "deploy/compose/kvcore.toml", "[limits]\nmax_value_bytes = 2000000\n")
    _append(stack.folder / "deploy/compose/rabbitmq.conf", "# changed\n")
    with _load(stack) as failures:
        messages = stack.start("--nodes", "4")
    after = stack.containers()
    assert before.keys() & after.keys() == _servers(before) | {name for name in before if before[name] == "nginx"}
    assert list(after.values()).count("worker") == 3
    assert {stack.run_in(service, _MARK) for service in ("api-1", "api-4", "worker")} == {mark}
    assert "old settings: kvcore-test-rabbitmq-1-1 kvcore-test-rabbitmq-2-1 kvcore-test-rabbitmq-3-1." in messages
    with stack.client() as client:
        assert client.put("/kv/large", content=bytes(1_500_000)).is_success
        assert len({client.get("/health").json()["node"] for _ in range(40)}) == 4
    assert failures == []


def test_servers_restart_on_request_and_a_node_leaves(stack: Stack) -> None:
    """`--servers` restarts only the servers whose files have changed, and no request fails."""
    _append(stack.folder / "deploy/compose/rabbitmq.conf", "# changed again\n")
    before = stack.containers()
    with _load(stack) as failures:
        assert "old settings" not in stack.start("--servers", "--nodes", "3", "--workers", "2")
    after = stack.containers()
    assert {before[name] for name in _servers(before) - after.keys()} == {"rabbitmq-1", "rabbitmq-2", "rabbitmq-3"}
    assert "api-4" not in after.values()
    assert list(after.values()).count("worker") == 2
    assert failures == []


def test_compose_alone_takes_new_settings(stack: Stack) -> None:
    """`docker compose up -d` builds the image again. It replaces the nodes, but leaves the servers alone."""
    before = stack.containers()
    _append(stack.folder / "deploy/compose/kvcore.toml", "# pulled\n")
    stack.check("docker compose up -d")
    assert {stack.run_in(name, "tail -n 1 /etc/kvcore/kvcore.toml") for name in ("api-3", "worker")} == {"# pulled"}
    assert _servers(stack.containers()) == _servers(before)
    stack.start()


def test_tls_and_its_renewal(stack: Stack, tmp_path: Path) -> None:
    """A self-signed certificate works, and so does a private CA. A key that does not fit changes nothing."""
    secrets = stack.folder / "deploy/compose/secrets"
    stack.check(
        "mkdir deploy/compose/secrets; cd deploy/compose/secrets\n"
        "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=kvcore -out tls_certificate -keyout tls_key"
    )
    try:
        stack.start("--tls", "kvcore")
        assert json.loads(stack.paste_commands())["data"]["value"] == "bar"
        before, authority = stack.containers(), Authority(tmp_path / "ca.crt")
        certificate, key = authority.issue(tmp_path / "renewed")

        replace_file(secrets / "tls_certificate", certificate.read_bytes())
        result = stack.run("docker compose run --rm setup")
        assert result.returncode == 1, result.stderr
        assert "does not belong" in result.stderr + result.stdout, result.stderr
        replace_file(secrets / "tls_key", key.read_bytes())
        stack.check("docker compose run --rm setup")

        def is_renewed() -> bool:
            with socket.create_connection(("127.0.0.1", httpx.URL(stack.url).port or 443)) as connection:
                context = ssl.create_default_context(cafile=authority.file)
                context.wrap_socket(connection, server_hostname="kvcore").close()
            return True

        wait_until(is_renewed, timeout_s=30, what="NGINX serves the new certificate")
        assert json.loads(stack.paste_commands())["data"]["value"] == "bar"
        assert stack.containers() == before
        assert stat.S_IMODE((secrets / "tls_key").stat().st_mode) == 0o600
        result = stack.run("sed -i /KVCORE_TRANSPORT/d .env; ./start.sh production")
        assert result.returncode == 1, result.stderr
        assert "has used TLS" in result.stderr, result.stderr
    finally:
        stack.start("--plain")


def test_backup_and_restore(stack: Stack) -> None:
    """A private backup brings keys and tokens back: into the running stack, and after all volumes are lost."""
    token = stack.check(
        "docker compose run --rm setup kvctl token create shop --scope read --url api-1:8000 --token-file api_token"
    )

    def write(key: str, value: str) -> None:
        with stack.client() as client:
            client.put(f"/kv/{key}", params={"ack": "stored"}, content=value).raise_for_status()

    def read() -> tuple[str, int]:
        with stack.client() as client:
            client.headers["Authorization"] = f"Bearer {token}"
            return client.get("/kv/saved").text, client.get("/kv/later").status_code

    write("saved", "old")
    stack.check("umask 022; git init --quiet; ./start.sh production backup 'my backup'")
    assert stat.S_IMODE((stack.folder / "my backup").stat().st_mode) == 0o700
    assert "backup" not in stack.check("git status --short")
    write("saved", "new")
    write("later", "new")
    assert read() == ("new", 200)  # now they are in the cache

    assert "--yes" in stack.run("./start.sh production restore 'my backup'").stderr
    stack.start("restore", "my backup", "--yes")
    assert read() == ("old", 404)

    output = stack.output
    stack.check("./start.sh production down --volumes")
    assert "kvcore-test" not in stack.check("docker volume ls")
    stack.start("restore", "my backup")
    assert read() == ("old", 404)
    assert stack.output == output


def test_the_guide_replaces_the_token_of_the_administrator(stack: Stack) -> None:
    """That also works if the file has no other token. A second run of the same commands changes nothing."""
    guide = (REPOSITORY / "docs/deploy/compose.md").read_text(encoding="utf-8")
    list_tokens, replace = re.findall(r"```console\n(docker compose [^`]*tokens\.toml[^`]*)```", guide)
    administrator, prometheus = (
        re.findall(rf"{name}-\w+", stack.check(list_tokens))[0] for name in ("start", "prometheus")
    )
    stack.check(replace.partition(" &&")[0].replace("NAME", prometheus))
    stack.check("docker compose run --rm setup rm ../prometheus/prometheus_token")

    with stack.client() as old_client:
        stack.output = stack.check(replace.replace("NAME", administrator))
        assert old_client.get("/whoami").status_code == 401

    assert stack.run(replace.replace("NAME", administrator)).returncode == 1
    with stack.client() as new_client:
        assert new_client.get("/whoami").status_code == 200
        assert new_client.get("/health").json()["status"] == "healthy"


def test_the_port_for_redis_clients_opens_and_closes(stack: Stack) -> None:
    """The printed URL works with the printed token."""
    port = free_port()
    try:
        stack.start("--resp-port", str(port))
        url = stack.output.partition("Redis URL")[2].split()[0]
        token = stack.output.partition("Token")[2].split()[0]
        with redis.Redis.from_url(url.replace("TOKEN", token)) as client:
            assert client.incr(str(uuid.uuid4())) == 1
    finally:
        stack.start("--resp-port", "off")

    assert "Redis URL" not in stack.output
    assert is_free(port)


def test_open_serves_the_examples_to_this_machine_only(stack: Stack) -> None:
    """Without tokens, the port is on the loopback interface, and web pages of other hosts are refused."""
    try:
        stack.start("--open")
        assert json.loads(stack.paste_commands())["data"]["value"] == "bar"
        assert stack.check("docker compose port nginx 8080").startswith("127.0.0.1:")
        with httpx.Client(base_url=stack.url, trust_env=False) as client:
            assert [client.get(path).status_code for path in ("/", "/docs", "/metrics")] == [200] * 3
            page = {"Host": "evil.example", "Origin": "http://evil.example", "Sec-Fetch-Site": "same-origin"}
            assert client.delete("/kv?key=foo", headers=page).is_client_error
            assert client.get("/kv?key=foo", headers={"Host": "evil.example"}).status_code == 421
            assert client.delete("/kv?key=foo").is_success
    finally:
        stack.start("--plain")
    assert httpx.get(f"{stack.url}/kv?key=foo", trust_env=False).status_code == 401
