"""`kvctl import redis://…` from a real Redis into a real node."""

import json
import os
import re
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import redis
from typer.testing import Result

from deploy.servers.group import find_executable
from deploy.servers.nodes import NodeProcess, running_node
from deploy.servers.ports import HOST, free_port
from deploy.servers.process import ServerProcess, wait_until
from kvcore.cli.transfer.redis_connection import RedisConnection
from kvcore.client import Client, Value
from kvcore.model import JSON, to_unix_ms
from tests.support.certificates import Authority, issue_without_key_identifier
from tests.support.fixtures import required
from tests.support.kvctl import kvctl

pytestmark = pytest.mark.servers

PASSWORD = "swordfish"  # noqa: S105 - so weak that `redact` does not hide it outside a URL
MIB = 1 << 20


@contextmanager
def running_redis(folder: Path, *options: object) -> Iterator[Any]:
    """Run a Redis, and yield a client of it that also has its `address`."""
    program, port = required(lambda: find_executable("redis-server", package="redis-server")), free_port()

    def is_listening() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex((HOST, port)) == 0

    command = [program, "--bind", HOST, "--port", port, "--save", "", "--requirepass", PASSWORD, *options]
    server = ServerProcess("redis", list(map(str, command)), folder=folder, port=port, is_ready=is_listening)
    server.start()
    try:
        with redis.Redis(HOST, port, password=PASSWORD, protocol=2) as client:
            vars(client)["address"] = server.address
            client.ping()
            yield client
    finally:
        server.kill()


@pytest.fixture(scope="module")
def shared_redis(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    """Provide the Redis of this module."""
    with running_redis(tmp_path_factory.mktemp("redis")) as client:
        yield client


@pytest.fixture
def source(shared_redis: Any) -> Any:
    """Provide an empty Redis."""
    shared_redis.flushall()
    return shared_redis


class Target:
    """A prefix of a node to import into."""

    def __init__(self, url: str, prefix: str) -> None:
        self._url, self._prefix = url, prefix

    def run(self, source: Any, *options: str, code: int = 0, **variables: Any) -> Result:
        """Import from a URL or a client's server, and check the exit code and that no password is printed."""
        url = source if isinstance(source, str) else f"redis://:{PASSWORD}@{source.address}"
        result = kvctl("import", url, *options, "--prefix", self._prefix, "--url", self._url, **variables)
        assert result.exit_code == code, result.output
        assert not isinstance(result.exception, Exception)
        assert PASSWORD not in result.output
        return result

    def read(self) -> dict[str, Value]:
        """Return the imported keys."""
        with Client(self._url) as client:
            values = client.get_many(item.key for item in client.keys(self._prefix))
        return {key.removeprefix(self._prefix): value for key, value in values.items()}


@pytest.fixture
def target(embedded: NodeProcess, tmp_path: Path) -> Target:
    """Provide an empty target."""
    return Target(embedded.url, f"test/{tmp_path.name}/")


def after_command(monkeypatch: pytest.MonkeyPatch, command: str, action: Callable[[], object]) -> None:
    """Run an action once, after the first pipeline with a command."""
    run, actions = RedisConnection.run, [action]

    def run_and_act(connection: RedisConnection, commands: Any) -> object:
        pipeline = list(commands)
        replies = run(connection, pipeline)
        if actions and any(name == command for name, *_ in pipeline):
            actions.pop()()
        return replies

    monkeypatch.setattr(RedisConnection, "run", run_and_act)


@pytest.mark.parametrize(
    "variables", [{"REDISCLI_AUTH": "kvc_" + "a" * 40}, dict.fromkeys(("REDISCLI_AUTH", "KVCORE_TOKEN"), "opaque")]
)
def test_a_token_of_kvcore_is_not_sent_to_redis(source: Any, target: Target, variables: dict[str, str]) -> None:
    """A user of the Redis port has it in REDISCLI_AUTH. A password in the URL still works."""
    source.acl_log_reset()
    assert "has a token of kvcore" in target.run(f"redis://{source.address}", code=1, **variables).stderr
    assert source.acl_log() == []
    target.run(source, **variables)


@pytest.mark.parametrize(
    ("credentials", "password"),
    [("", "opaque"), ("", " kvc_" + "a" * 40), (":opaque@", ""), (f"kvc_{'a' * 40}@", ""), (f"kvc_{'a' * 40}:x@", "")],
)
def test_a_token_is_not_sent_on_another_path(
    source: Any, target: Target, tmp_path: Path, credentials: str, password: str
) -> None:
    """It is in the URL, or only the token file shows that it is a token."""
    (tmp_path / "token").write_text("opaque")
    source.acl_log_reset()
    url = f"redis://{credentials}{source.address}"
    result = target.run(url, "--token-file", str(tmp_path / "token"), code=1, REDISCLI_AUTH=password)
    assert "has a token of kvcore" in result.stderr
    assert source.acl_log() == []


def test_other_databases_stay_behind_only_if_the_url_names_one(source: Any, target: Target) -> None:
    """A URL without a number may be meant for the whole server."""
    source.set("a", 1)
    source.swapdb(0, 2)
    source.set("b", 1)
    assert "database 2" in target.run(source, code=1).stderr
    assert target.read() == {}

    target.run(f"redis://:{PASSWORD}@{source.address}/0")
    assert list(target.read()) == ["b"]


def test_values_and_expiry_times_arrive(source: Any, target: Target) -> None:
    """JSON keeps its bytes, and what a node would refuse as JSON becomes text."""
    documents = ["41", "-0", "1.10", "9" * 30, "null", '"a"', ' {"a": 1}\n', "[" * 62 + "]" * 62]
    texts = ["", "grüß", "007", "+1", "1e999", "NaN", "9" * 5000, '{"a":1,"a":2}', '"\\ud800"', "[" * 63 + "]" * 63]
    source.mset({f"={text}": text for text in documents + texts} | {"binary": b"\xff", "escapes": "\x01" * 200_000})
    source.hset("hash", mapping={"age": 36, "ü": ""})
    expires_at_ms = int(time.time()) * 1000 + 3_600_123
    source.pexpireat("hash", expires_at_ms)
    source.rpush("jobs", 1)

    assert "--skip-other-types" in target.run(source, code=1).stderr
    assert "1 list" in target.run(source, "--skip-other-types").stdout
    values = target.read()
    assert [values[f"={text}"].text() for text in documents] == documents
    assert [values[f"={text}"].json() for text in texts] == texts
    assert values["hash"].json() == {"age": "36", "ü": ""}
    assert {key: (value.data, value.media_type) for key, value in values.items() if value.media_type != JSON} == {
        "binary": (b"\xff", "application/octet-stream"),
        "escapes": (b"\x01" * 200_000, "text/plain; charset=utf-8"),
    }
    assert {key: to_unix_ms(value.expires_at) for key, value in values.items() if value.expires_at} == {
        "hash": expires_at_ms
    }


def test_raw_strings_keep_their_bytes(source: Any, target: Target) -> None:
    """Only what a node accepts as JSON gets that media type, and hashes are counted as skipped."""
    documents = [b"41", b"-0", b"null", b'"tea"', b' {"a": 1}\n']
    others = [b"", b"tea", b"007", b"1e999", b'{"a":1,"a":2}', b"\xff", b'"\xff"', b"\xef\xbb\xbf1"]
    strings = {f"={value.hex()}": value for value in documents + others}
    source.mset(strings)
    source.hset("hash", "age", 36)

    assert "skipped other types: 1 hash" in target.run(source, "--raw", code=1).stdout

    values = target.read()
    assert {key: value.data for key, value in values.items()} == strings
    assert {value.data for value in values.values() if value.media_type == JSON} == set(documents)


@pytest.mark.slow
def test_a_redis_client_goes_on_after_a_raw_import(source: Any) -> None:
    """The client finds its values, counters and expiry times under their old names."""
    source.mset({"text": "tea", "quoted": '"tea"', "binary": b"\xff"})
    source.set("visits", 41, ex=600)

    port = free_port()
    with running_node({"profile": "memory", "plugins.resp.port": str(port)}) as node, redis.Redis(HOST, port) as client:
        Target(node.url, "redis/0/").run(source, "--raw")

        assert client.mget("text", "quoted", "binary") == [b"tea", b'"tea"', b"\xff"]
        assert client.incr("visits") == 42
        assert 0 < client.ttl("visits") <= 600


def test_an_import_that_redis_clients_cannot_read_gets_a_warning(source: Any, target: Target) -> None:
    """The dry run warns too, so that the user learns of the mistake before stopping any program."""
    assert "Add --raw" in Target(target._url, "redis/0/").run(source, code=2).stderr
    assert "need a prefix" in Target(target._url, "redis/0").run(source, "--dry-run", "--raw").stderr


def test_another_value_is_replaced_only_with_overwrite(source: Any, target: Target) -> None:
    """A repeated import names the key that has changed, and takes the others as done."""
    source.mset({"drink": "tea", "cups": 1})
    source.expire("cups", 3600)
    target.run(source)
    target.run(source)

    source.set("drink", "coffee")
    assert "drink' exists" in target.run(source, code=4).stderr
    assert target.read()["drink"].json() == "tea"

    target.run(source, "--overwrite")
    assert target.read()["drink"].json() == "coffee"


def test_raw_is_refused_for_a_file(target: Target) -> None:
    """The option would have no effect."""
    assert "needs the URL of a Redis" in target.run("keys.jsonl", "--raw", code=2).output


def test_keys_that_fail_are_named(source: Any, target: Target) -> None:
    """A dry run names the same keys, the import can be repeated, and huge values stay in Redis."""
    source.mset({"good": 1, b"\xffname": 1, "nul\0": 1})
    source.set("eternal", 1, px=2**60)
    source.hset("pickled", "field", b"\x80")
    source.setrange("long", 8 * MIB, "x")
    source.hset("wide", mapping=dict.fromkeys(range(1024), "x" * 8192))

    for options, imported in ((["--dry-run"], []), ([], ["good"]), ([], ["good"])):
        source.config_resetstat()
        errors = target.run(source, *options, code=1).stderr
        named = {line.split("'")[1] for line in errors.splitlines()}
        assert named == {"\\xffname", "nul\\x00", "eternal", "pickled", "long", "wide"}
        assert list(target.read()) == imported
        assert source.info()["total_net_output_bytes"] < 2 * MIB


@pytest.fixture
def _needs_field_ttls(source: Any) -> None:
    if tuple(map(int, source.info()["redis_version"].split(".")[:2])) < (7, 4):
        pytest.skip("the fields of a hash have a TTL only from Redis 7.4 on")


@pytest.mark.usefixtures("_needs_field_ttls")
def test_a_hash_fails_if_a_field_has_a_ttl(source: Any, target: Target) -> None:
    """The field would live for ever. A dry run names the key too, and other hashes arrive."""
    for name in ("user", "plain"):
        source.hset(name, mapping={"name": "Ada", "code": 1234})
    source.hexpire("user", 600, "code")

    for options, imported in ((["--dry-run"], []), ([], ["plain"])):
        (line,) = target.run(source, *options, code=1).stderr.splitlines()
        assert re.search("'user'.*'code'.*HPERSIST", line)
        assert list(target.read()) == imported


@pytest.mark.usefixtures("_needs_field_ttls")
def test_a_field_that_expires_between_the_steps_is_left_out(
    source: Any, target: Target, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The import has read its value, but can no longer read its TTL."""
    source.hset("user", mapping={"name": "Ada", "code": 1234})
    source.hexpire("user", 600, "code")
    after_command(monkeypatch, "HGETALL", lambda: source.hexpire("user", 0, "code"))
    target.run(source)
    assert target.read()["user"].json() == {"name": "Ada"}


@pytest.mark.usefixtures("_needs_field_ttls")
def test_hashes_need_the_ttls_of_fields_only_if_the_server_has_them(
    source: Any, target: Target, tmp_path: Path
) -> None:
    """A user who may not ask is refused. A server that lacks the command has no such TTLs."""
    source.execute_command("ACL", "SETUSER", "reader", "reset", "on", f">{PASSWORD}", "~*", "+@read", "-httl")
    source.hset("user", "name", "Ada")
    assert "+@read" in target.run(f"redis://reader:{PASSWORD}@{source.address}", code=1).stderr

    with running_redis(tmp_path, "--rename-command", "HTTL", "") as old:
        old.hset("user", "name", "Ada")
        target.run(old)
    assert list(target.read()) == ["user"]


def test_a_pattern_and_a_database_select_keys(source: Any, target: Target) -> None:
    """The matches are spread over several pages, and the import mentions the other databases."""
    source.mset(dict.fromkeys(range(3000), 1))
    source.swapdb(0, 2)
    source.set("other 77", 1)
    result = target.run(f"valkey://{source.address}/2", "--match", "*77", "--json", REDISCLI_AUTH=PASSWORD)
    assert json.loads(result.stdout)["summary"]["written"] == len(target.read()) == 30
    assert "but not the keys in database 0" in result.stderr


@pytest.mark.parametrize("rules", ["+@read", "+@read -memory -pexpiretime"])
def test_a_read_only_user_is_enough(source: Any, target: Target, rules: str) -> None:
    """The second user lacks the commands that old servers lack. A key outside the user's ACL fails alone."""
    source.execute_command("ACL", "SETUSER", "reader", "reset", "on", f">{PASSWORD}", "~my*", *rules.split())
    source.set("theirs", 1)
    source.hset("my hash", "a", "b")
    source.expire("my hash", 3600)
    assert "'theirs'" in target.run(f"redis://reader:{PASSWORD}@{source.address}", code=1).stderr
    (value,) = target.read().values()
    assert value.json() == {"a": "b"}
    assert to_unix_ms(value.expires_at) == pytest.approx(source.pexpiretime("my hash"), abs=5000)


@pytest.mark.parametrize("command", ["SCAN", "TYPE", "STRLEN"])
def test_keys_may_change_between_the_steps(
    source: Any, target: Target, monkeypatch: pytest.MonkeyPatch, command: str
) -> None:
    """A key that vanishes is left out, and a key with a new type is read as that type."""

    def change() -> None:
        source.flushall()
        source.hset("a", "new", 1)
        source.rpush("b", 1)
        source.set("d", 2)

    source.mset(dict.fromkeys("abc", 1))
    for name in "de":
        source.hset(name, "old", 1)
    after_command(monkeypatch, command, change)
    assert "2 expired, 0 failed\nskipped other types: 1 list" in target.run(source, code=1).stdout
    assert {key: value.json() for key, value in target.read().items()} == {"a": {"new": "1"}, "d": 2}


def test_a_lost_connection_ends_the_import(source: Any, target: Target, monkeypatch: pytest.MonkeyPatch) -> None:
    """A new connection could reach a restarted server, where the cursor would skip keys."""
    source.set("a", 1)
    after_command(monkeypatch, "SCAN", lambda: source.client_kill_filter(_type="normal", skipme=True))
    assert "cannot read from" in target.run(source, code=1).stderr


@pytest.mark.parametrize(
    ("url", "message"),
    [
        ("redis://ADDRESS", "REDISCLI_AUTH"),
        ("redis://SECRETx@ADDRESS", "REDISCLI_AUTH"),
        ("redis://:SECRET@ADDRESS/99", "out of range"),
        ("redis://127.0.0.1:1?password=SECRET", "refused"),
        ("unix://:SECRET@/none", "No such file"),
        ("redis://:SECRET@ADDRESS/one", "must have the form"),
        ("redis://:a@SECRET/1@ADDRESS", "must have the form"),
        ("redis://SECRET#@ADDRESS", "must have the form"),
        ("redis://user:SECRET", "must have the form"),
        ("redis://ADDRESS?password=a&SECRET", "must have the form"),
        ("redis+sentinel://:SECRET@ADDRESS", "must have the form"),
    ],
)
def test_an_error_never_has_the_password(
    source: Any, target: Target, monkeypatch: pytest.MonkeyPatch, url: str, message: str
) -> None:
    """It says what is wrong instead."""
    monkeypatch.setattr("kvcore.system.secret._secret_patterns", {})  # so that no case hides the password for another
    assert message in target.run(url.replace("ADDRESS", source.address).replace("SECRET", PASSWORD), code=1).stderr


def test_a_missing_driver_names_the_extra(target: Target, monkeypatch: pytest.MonkeyPatch) -> None:
    """The extra `cli` does not have redis-py."""
    monkeypatch.setitem(sys.modules, "redis", None)
    assert "kvcore[redis]" in target.run("redis://cache", code=1).stderr


@pytest.mark.slow
def test_a_cluster_is_refused_but_its_rdb_file_works(target: Target, tmp_path: Path) -> None:
    """The import recognizes a cluster even if the user may not call INFO."""
    with running_redis(tmp_path, "--cluster-enabled", "yes", "--cluster-port", free_port()) as cluster:
        cluster.execute_command("CLUSTER", "ADDSLOTSRANGE", 0, 16383)
        wait_until(lambda: cluster.cluster("INFO")["cluster_state"] == "ok", timeout_s=30, what="the cluster is up")
        cluster.set("a", 1)
        cluster.save()
        cluster.execute_command("ACL", "SETUSER", "default", "-@all", "+@read")
        assert "Redis Cluster" in target.run(cluster, code=1).stderr
    assert target.read() == {}

    with running_redis(tmp_path, "--replicaof", HOST, 1) as replica:
        assert "no link to its master" in target.run(replica, code=1).stderr
        replica.execute_command("ACL", "SETUSER", "default", "-info")
        assert "cannot tell whether this replica is current" in target.run(replica, code=1).stderr
        replica.replicaof("NO", "ONE")
        target.run(replica)
    assert list(target.read()) == ["a"]


@pytest.mark.slow
def test_the_recipe_for_rdb_files_always_ends(embedded: NodeProcess, tmp_path: Path) -> None:
    """It fails if the file is missing or damaged, and leaves no Redis running, which would keep the output open."""
    guide = (Path(__file__).parents[2] / "docs/use/transfer.md").read_text()
    (recipe,) = re.findall(r"(?s)### From an RDB file.*?```console\n(.*?)```", guide)
    program = Path(required(lambda: find_executable("redis-server", package="redis-server")))
    environment = os.environ | {"KVCORE_URL": embedded.url, "PATH": f"{program.parent}:{os.environ['PATH']}"}

    def run_recipe() -> int:
        command = ["sh", "-c", recipe]
        return subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, check=False).returncode

    assert run_recipe() != 0

    with running_redis(tmp_path) as source:
        source.set("from-rdb", 1)
        source.save()
    assert run_recipe() == 0
    with Client(embedded.url) as client:
        assert client.get("from-rdb") is not None

    os.truncate(tmp_path / "dump.rdb", 20)
    assert run_recipe() != 0


@pytest.mark.slow
def test_tls_checks_the_certificate(target: Target, tmp_path: Path) -> None:
    """The URL can name a CA and a client certificate."""
    authority, port = Authority(tmp_path / "ca.crt"), free_port()
    cert, key = authority.issue(tmp_path / "redis")
    options = ("--tls-port", port, "--tls-cert-file", cert, "--tls-key-file", key, "--tls-ca-cert-file", authority.file)
    url = f"rediss://:{PASSWORD}@{HOST}:{port}?ssl_certfile={cert}&ssl_keyfile={key}"
    with running_redis(tmp_path, *options) as source:
        source.set("a", 1)
        assert "private CA" in target.run(url, code=1).stderr
        target.run(f"{url}&ssl_ca_certs={authority.file}")
    assert list(target.read()) == ["a"]


@pytest.mark.slow
def test_tls_accepts_a_certificate_that_redis_cli_accepts(target, tmp_path):
    (ca_file, pem), port = issue_without_key_identifier(tmp_path), free_port()
    options = ("--tls-port", port, "--tls-cert-file", pem, "--tls-key-file", pem, "--tls-auth-clients", "no")
    with running_redis(tmp_path, *options) as source:
        source.set("a", 1)
        target.run(f"rediss://:{PASSWORD}@{HOST}:{port}?ssl_ca_certs={ca_file}")
    assert list(target.read()) == ["a"]
