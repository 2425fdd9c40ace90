"""The files of deploy/compose are valid and fit kvcore. tests/containers starts them on a Docker engine."""

import json
import os
import re
import subprocess
import sys
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, Final

import pytest
import trustme
import yaml

from deploy.compose import prepare
from deploy.compose.certificate import read_certificate
from deploy.servers.ports import free_port
from deploy.servers.rabbitmq import _MAX_LOG_BYTES
from kvcore import __version__
from kvcore.config import resolve
from kvcore.errors import SettingsError
from kvcore.registry import load_plugins
from kvcore.system.environment import NOT_SETTINGS
from tests.deploy.fake_node import FakeNode
from tests.support.fixtures import require_tool

ROOT: Final = Path(__file__).parents[2]
COMPOSE: Final = ROOT / "deploy/compose"
VARIABLES: Final = dict(re.findall(r"(?m)^(\w+)=(.*)$", (COMPOSE / ".env").read_text(encoding="utf-8")))


def read(name: str) -> dict[str, Any]:
    """Return the content of a compose file, with the default values of the variables."""
    text = (COMPOSE / name).read_text(encoding="utf-8")
    variables = VARIABLES | {"COMPOSE_PROJECT_NAME": "kvcore"}
    text = re.sub(r"\$\{(\w+)(?::-(\w+)|:\+\w+)?\}", lambda match: variables[match[1]] or match[2] or "", text)
    document: dict[str, Any] = yaml.safe_load(text)
    return document


def merge(first: Any, second: Any) -> Any:
    """Merge two compose files."""
    if isinstance(first, dict):
        return first | {key: merge(first.get(key), value) for key, value in second.items()}
    return first + second if isinstance(first, list) else second


@pytest.fixture(scope="module", params=["cockroach", "postgres"])
def stack(request: pytest.FixtureRequest) -> Any:
    """Provide the compose file with each database."""
    return merge(read("docker-compose.yml"), read(f"docker-compose.{request.param}.yml"))


def start(folder: Path, *arguments: str, **variables: str) -> subprocess.CompletedProcess[str]:
    """Run `./start.sh production` with a `docker` that has no containers and cannot build. It records its calls."""
    (folder / "docker").write_text(f"""#!/bin/sh
echo "$*" >>'{folder}/calls'
case $* in
version) exit "${{ENGINE_STATUS:-0}}" ;;
'compose version'*) echo "${{COMPOSE_VERSION:-2.24.0}}" ;;
'compose config') printf 'name: kvcore\\nservices:\\n  setup:\\n      CHOSEN_DATABASE: %s\\n' "${{KVCORE_DATABASE-}}" ;;
info*) echo "${{MEMORY_BYTES:-3900000000}}" ;;
'volume inspect kvcore_config' | 'volume inspect kvcore_cockroach-1') [ -n "${{RECORD+set}}" ] ;;
run*/config/database*) [ "$RECORD" != unreadable ] && echo "$RECORD" ;;
'volume inspect kvcore_postgresql' | 'compose build'*) [ -n "${{LOST_CONFIG-}}" ] ;;
*' inspect '* | *deploy.compose.prepare*) exit 1 ;;
esac
""")
    (folder / "docker").chmod(0o755)
    command = [str(ROOT / "start.sh"), "production", *arguments]
    environment = {"PATH": f"{folder}:{os.defpath}"} | variables
    return subprocess.run(command, env=environment, capture_output=True, text=True, check=False, timeout=60)


@pytest.mark.parametrize(
    ("arguments", "variables", "advice"),
    [
        ("", {"ENGINE_STATUS": "1"}, "./start.sh local"),
        ("", {"COMPOSE_VERSION": "v2.23.3"}, "2.24 or later"),
        ("", {"MEMORY_BYTES": "2000000000"}, "./start.sh production --postgres"),
        ("--postgres", {"MEMORY_BYTES": "1000000000"}, "needs 1500 MB"),
        ("", {"COMPOSE_VERSION": "podman-compose version 1.6.0"}, "podman-compose cannot"),
        ("--postgres", {"RECORD": "cockroach"}, "would start empty"),
        ("--postgres", {"RECORD": "unreadable"}, "would start empty"),
        ("dwon", {}, "Usage"),
        ("--nodes 9", {}, "from 3 to 8"),
        ("--workers", {}, "from 1 to 16"),
        ("--resp-port 65536", {}, "from 1 to 65535"),
        ("backup", {}, "needs a folder"),
        ("restore docs", {}, "is not a backup"),
    ],
)
def test_a_refused_start_says_what_to_do(
    tmp_path: Path, arguments: str, variables: dict[str, str], advice: str
) -> None:
    """It does so before it builds anything."""
    (tmp_path / "calls").touch()
    result = start(tmp_path, *arguments.split(), **variables)
    assert result.returncode == 1, result.stderr
    assert advice in result.stderr, result.stderr
    assert "build" not in (tmp_path / "calls").read_text()


def test_4_gb_are_enough_and_cockroachdb_needs_a_licence(tmp_path: Path) -> None:
    """The script goes on to the build. It warns about the licence only with CockroachDB."""
    for arguments, has_warning in (([], True), (["--postgres"], False)):
        messages = start(tmp_path, *arguments).stderr
        assert "building the image" in messages
        assert ("7 days" in messages) == has_warning


def test_the_memory_check_allows_for_the_sizes_of_cockroachdb(tmp_path: Path) -> None:
    """The cache has room beside the memtables, and the script asks for the memory that the three servers may use."""
    script = (COMPOSE / "scripts/cockroach.sh").read_text(encoding="utf-8")
    cache_mib, sql_mib = map(int, re.findall(r"--(?:cache|max-sql-memory)=(\d+)MiB", script))
    assert cache_mib >= 256

    server_mb = (cache_mib + 2.25 * sql_mib) * 2**20 / 1e6
    stack_mb = round(1100 + 3 * server_mb, -2)
    assert f"needs {stack_mb:.0f} MB" in start(tmp_path, MEMORY_BYTES="2000000000").stderr


@pytest.mark.parametrize("record", ["", "postgres"])
def test_an_unused_volume_of_cockroachdb_does_not_prevent_postgres(tmp_path: Path, record: str) -> None:
    """A failed first start leaves such a volume, and so does a refused `docker compose up`."""
    assert "building the image" in start(tmp_path, "--postgres", RECORD=record).stderr


def test_a_failed_step_names_the_next_command(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The command works in the caller's folder. PostgreSQL is offered only while the stack has no data."""
    monkeypatch.chdir(tmp_path)
    for record, offers_postgres in (("", True), ("cockroach", False)):
        advice = start(tmp_path, "--workers", "3", RECORD=record).stderr.partition("could not build")[2]
        assert f"run: cd '{ROOT.resolve()}' && ./start.sh production --workers 3\n" in advice
        assert ("--postgres" in advice) == offers_postgres
        assert ("--workers 3 --postgres" in advice) == offers_postgres


def test_a_lost_record_of_the_database_is_written_again(tmp_path: Path) -> None:
    """Only the volume of the database is left. The record must exist before `setup` runs."""
    start(tmp_path, "--postgres", LOST_CONFIG="true")
    assert re.search(r"record-database\n.*deploy.compose.prepare", (tmp_path / "calls").read_text())


def test_setup_refuses_another_database(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """This protects those who run `docker compose up` without the script."""
    monkeypatch.setattr(prepare, "_CONFIG", tmp_path)
    monkeypatch.setenv("DATABASE", "cockroach")
    (tmp_path / "database").write_text("postgres\n")
    with pytest.raises(SettingsError, match="Set KVCORE_DATABASE=postgres"):
        prepare.main()


def test_compose_may_have_no_version_number(tmp_path: Path) -> None:
    """That of conda-forge has none."""
    assert "building the image" in start(tmp_path, COMPOSE_VERSION="dev").stderr


def test_variables_of_the_stack_are_not_settings() -> None:
    """A user may export them in the shell that runs kvctl."""
    assert {name for name in VARIABLES if name.startswith("KVCORE_")} - set(NOT_SETTINGS) == {"KVCORE_PORT"}


@pytest.mark.parametrize("transport", ["plain", "tls", "open"])
def test_each_node_has_the_same_settings(stack: dict[str, Any], transport: str) -> None:
    """Each overlay lists the nodes again. The only mounted folder of the clone has a label for SELinux."""
    services = merge(stack, read(f"docker-compose.{transport}.yml"))["services"]
    for name in (f"api-{number}" for number in range(1, 9)):
        assert services[name]["hostname"] == name
        assert services[name]["environment"] == services["api-1"]["environment"]
    mounts = [mount for service in services.values() for mount in service["volumes"] if mount.startswith(".")]
    assert mounts == (["./secrets:/tls:ro,z"] if transport == "tls" else [])


def test_nodes_without_tokens_serve_only_the_names_of_the_stack(stack: dict[str, Any]) -> None:
    """Without `http.hosts`, a node would serve any name to a client that does not look like a browser."""
    hosts = json.loads(read("docker-compose.open.yml")["services"]["api-1"]["environment"]["KVCORE_HTTP__HOSTS"])
    assert set(hosts) == {name for name in stack["services"] if name.startswith(("api-", "nginx"))}


@pytest.mark.parametrize("transport", ["plain", "tls", "open"])
def test_redis_clients_get_the_same_protection_as_http(transport: str) -> None:
    """Their port has the same address, access rules and TLS, and leads to every node."""
    http_port, *_ = read(f"docker-compose.{transport}.yml")["services"]["nginx"]["ports"]
    (resp_port,) = read(f"resp/ports.{transport}.yml")["services"]["nginx"]["ports"]
    address, _, container_port = resp_port.split(":")
    assert http_port.startswith(f"{address}:")

    environment = {"TRANSPORT": transport, "KVCORE_PLUGINS__RESP__PORT": container_port}
    block = prepare._build_resp_block(environment, prepare._list_nodes("api-4"))
    assert re.findall(r"server api-(\d):6380", block) == ["1", "2", "3", "4"]
    assert "include /etc/kvcore/access.conf;" in block
    assert ("listen 6380 ssl" in block) == (transport == "tls")


def test_the_redis_protocol_is_off_by_default(stack: dict[str, Any]) -> None:
    """NGINX then needs no stream module."""
    assert prepare._build_resp_block(stack["services"]["setup"]["environment"], ["api-1:8000"]) == ""


def test_a_certificate_is_checked(tmp_path: Path) -> None:
    """Its name may have a wildcard. A missing file, another name and an expired certificate are refused."""

    def issue(not_after: datetime | None = None) -> None:
        certificate = trustme.CA().issue_cert("*.example.com", not_after=not_after)
        certificate.cert_chain_pems[0].write_to_path(tmp_path / "tls_certificate")
        certificate.private_key_pem.write_to_path(tmp_path / "tls_key")

    with pytest.raises(SettingsError, match="secrets/tls_certificate is missing"):
        read_certificate(tmp_path, "kv.example.com")
    issue()
    assert b"PRIVATE KEY" in read_certificate(tmp_path, "KV.example.com")
    with pytest.raises(SettingsError, match=r"is for \*.example.com"):
        read_certificate(tmp_path, "example.com")
    issue(datetime(2020, 1, 1, tzinfo=UTC))
    with pytest.raises(SettingsError, match="expired on 2020-01-01"):
        read_certificate(tmp_path, "kv.example.com")


@pytest.mark.parametrize("transport", ["plain", "tls", "open"])
def test_a_compose_file_is_valid(stack: dict[str, Any], transport: str) -> None:
    """The files follow the Compose specification, and all networks, volumes and secrets that they use exist."""
    compose_spec = pytest.importorskip("compose_spec", reason="compose-spec has no wheel for this Python and processor")
    compose_spec.PyCompose.from_json(json.dumps(merge(stack, read(f"docker-compose.{transport}.yml")))).validate()


def test_the_stack_has_its_clusters(stack: dict[str, Any]) -> None:
    """There are two workers and three servers of each kind, at the addresses under which the others know them."""
    services = stack["services"]
    kinds = ["api", "redis", "sentinel", "rabbitmq", *([] if "postgresql" in services else ["cockroach"])]
    for name in (f"{kind}-{number}" for kind in kinds for number in (1, 2, 3)):
        host = f"{name}:{services[name]['networks']['default']['ipv4_address']}"
        assert host in set(services["worker"]["extra_hosts"]) & set(services[name]["extra_hosts"])
    assert services["worker"]["scale"] == 2


@pytest.mark.parametrize("path", ["deploy/compose/Dockerfile", "deploy/terraform/Dockerfile"])
@pytest.mark.slow
def test_a_dockerfile_has_no_findings(path: str) -> None:
    """Hadolint accepts the file."""
    result = subprocess.run(
        [require_tool("hadolint"), ROOT / path], capture_output=True, text=True, check=False, timeout=60
    )
    assert result.returncode == 0, result.stdout


def test_secrets_and_ports_are_closed(stack: dict[str, Any]) -> None:
    """No container has a password in its environment or extra rights, and other machines can reach only NGINX."""
    for name, service in stack["services"].items():
        variables = service.get("environment", {})
        assert not [
            variable for variable in variables if re.search(r"(PASSWORD|TOKEN|SECRET|COOKIE)(?!.*_FILE$)", variable)
        ], name
        assert service["cap_drop"] == ["ALL"], name
        assert service["read_only"] is True, name
        assert name == "nginx" or all(port.startswith("127.0.0.1:") for port in service.get("ports", ())), name


def test_kvcore_accepts_the_settings(stack: dict[str, Any], tmp_path: Path) -> None:
    """The settings are valid, name containers, and limit the cache to 100 MB and 10,000 keys."""
    services = stack["services"]
    text = (COMPOSE / "kvcore.toml").read_text(encoding="utf-8")
    copy = tmp_path / "kvcore.toml"
    copy.write_text(text.replace("/run/secrets", str(tmp_path)), encoding="utf-8")
    for name in ("redis_password", "rabbitmq_password", "database_password", "ca.crt"):
        (tmp_path / name).write_text("secret")
    variables = services["api-1"]["environment"]
    environment = {name: str(value).replace("/run/secrets", str(tmp_path)) for name, value in variables.items()}
    backends: Any = resolve(load_plugins(), file=copy, environment=environment).backends
    assert services["redis-1"]["environment"]["CACHE_MAX_MEMORY"] == "100mb"
    assert backends["cache"].max_keys == 10_000
    addresses = [*backends["cache"].sentinels, *backends["queue"].hosts, *backends["store"].hosts]
    assert {address.partition(":")[0] for address in addresses} <= services.keys()


def test_versions_agree() -> None:
    """The Dockerfiles and Kubernetes name the image of this version."""
    files = [*ROOT.glob("deploy/*/Dockerfile"), *ROOT.glob("deploy/kubernetes/**/kustomization.yaml")]
    text = "".join(path.read_text(encoding="utf-8") for path in files)
    versions = re.findall(r"(?:newTag: |ARG VERSION=|ARG IMAGE=kvcore:)([\w.]+)", text)
    assert versions == [__version__] * 4


def test_compose_and_kubernetes_use_the_same_servers() -> None:
    """Each official image has one version in all files."""
    text = "".join(path.read_text(encoding="utf-8") for path in ROOT.glob("deploy/**/*.y*ml"))
    images = set(re.findall(r"image: (nginx|postgres|rabbitmq|redis):([\d.]+)", text))
    assert sorted(name for name, _ in images) == ["nginx", "postgres", "rabbitmq", "redis"]


@pytest.mark.parametrize(
    "paths",
    [
        ["compose/rabbitmq.conf", "compose/docker-compose.yml"],
        ["servers/rabbitmq.py"],
        ["kubernetes/servers/rabbitmq.yaml"],
        ["kubernetes/overlays/trial/servers.yaml"],
    ],
    ids=["compose", "local", "kubernetes", "trial"],
)
def test_the_log_of_rabbitmq_is_limited_in_both_versions(paths: list[str]) -> None:
    """RabbitMQ 4.2 and 4.3 each ignore the setting of the other, and the tests download only 4.2."""
    text = "".join((ROOT / "deploy" / path).read_text(encoding="utf-8") for path in paths)
    text = re.sub(r"(?i)\{_?max_log_bytes\}", str(_MAX_LOG_BYTES), text)  # the local stack fills in a constant

    assert re.findall(r"(?:raft\.|-ra )wal_max_size_bytes[ =]+(\d+)", text) == ["32000000"]
    assert re.findall(r"quorum_wal_max_size_bytes[ ,]+(\d+)", text) == ["32000000"]


@pytest.mark.parametrize(
    "path",
    [
        "deploy/compose/docker-compose.yml",
        "deploy/servers/rabbitmq.py",
        "deploy/kubernetes/servers/rabbitmq.yaml",
        "deploy/kubernetes/overlays/trial/servers.yaml",
        "docs/deploy/bare-machines.md",
    ],
)
def test_rabbitmq_gets_the_timeout_for_consumers_in_a_form_that_all_versions_accept(path: str) -> None:
    """RabbitMQ 4.3 needs the timeout, and older versions do not start if it is a key of rabbitmq.conf."""
    text = (ROOT / path).read_text(encoding="utf-8")

    assert re.findall(r"(?:-rabbit |\{)consumer_disconnected_timeout,? (\d+)", text) == ["5000"]
    assert not re.search(r"consumer_disconnected_timeout *=", text)


def test_no_test_looks_for_files_above_the_repository() -> None:
    """Such a path would otherwise fail only at night, when the tests with containers run."""
    for file in ROOT.glob("tests/**/*.py"):
        for level in re.findall(r"Path\(__file__\)\.parents\[(\d)\]", file.read_text(encoding="utf-8")):
            assert file.parents[int(level)].is_relative_to(ROOT), file


def test_no_printed_command_has_the_token_as_an_argument() -> None:
    """Other users of the machine can see the arguments of curl and docker."""
    script = (COMPOSE / "production.sh").read_text()
    (function,) = re.findall(r"(?ms)^print_addresses\(\) \{.*?^\}", script)
    stubs = "".join(f"{name}() {{ :; }}\n" for name in ("ports", "published_port", "setting", "services"))
    stubs += "in_setup() { echo kvc_secret; }\n"
    output = subprocess.check_output(["sh", "-c", f"{stubs}{function}\nprint_addresses"], text=True)

    commands = re.findall(r"(?m)(?:: |^)((?:export|echo|curl|docker) .*)", output)
    programs = 'curl() { echo "curl $*"; }; docker() { echo "docker $*"; }'
    calls = subprocess.check_output(["sh", "-c", "\n".join([programs, *commands])], text=True)
    assert calls.count("curl ") == 3
    assert "kvc_secret" not in calls


def test_saving_a_setting_keeps_lines_in_another_encoding(tmp_path: Path) -> None:
    """The user's .env may have a comment in Latin-1, which grep takes for binary data."""
    (function,) = re.findall(r"(?ms)^save_settings\(\).*?^}$", (COMPOSE / "production.sh").read_text())
    (tmp_path / "deploy").symlink_to(COMPOSE.parent)
    (tmp_path / ".env").write_bytes(b"MINE=1 # caf\xe9\n")

    script = f"{function}\nsay() {{ :; }}; project=shop; save_settings"
    subprocess.run(["sh", "-ec", script], cwd=tmp_path, env={"PATH": os.defpath, "LC_ALL": "C.UTF-8"}, check=True)

    assert (tmp_path / ".env").read_bytes() == b"MINE=1 # caf\xe9\nCOMPOSE_PROJECT_NAME=shop\n"


def warn_about_ignored_settings(folder: Path, **variables: str) -> str:
    """Return the notice that ends the output of `./start.sh production` in a clone."""
    (folder / "deploy").symlink_to(COMPOSE.parent)
    script = "for part in stack checks; do . deploy/compose/production/$part.sh; done; warn_about_ignored_settings"
    environment = {"PATH": os.defpath, "LC_ALL": "C.UTF-8", "script": "./start.sh production"} | variables
    result = subprocess.run(["sh", "-eufc", script], cwd=folder, env=environment, capture_output=True, check=True)
    return result.stderr.decode()


def test_ignored_settings_are_named_without_their_values(tmp_path: Path) -> None:
    """They can be in .env, in the shell and in the file of a single node. The notice names the file that works."""
    lines = [b"KVCORE_CACHE__TTL_S=hidden # caf\xe9", b" export KVCORE_HTTP__HOST = hidden", b"kvcore_profile: hidden"]
    (tmp_path / ".env").write_bytes(b"\r\n".join([*lines, b"# KVCORE_LOG__LEVEL=hidden", b"KVCORE_QUEUE=", b""]))
    (tmp_path / "kvcore.toml").touch()

    notice = warn_about_ignored_settings(tmp_path, KVCORE_CONFIG="a\nKVCORE_hidden=b", KVCORE_CACHE__TTL_S="hidden")

    names = ["KVCORE_CACHE__TTL_S", "KVCORE_CONFIG", "KVCORE_HTTP__HOST", "kvcore_profile"]
    assert re.findall(r"(?m)^    (.*)", notice) == [*names, f"{tmp_path}/kvcore.toml"]
    assert "hidden" not in notice
    assert notice.endswith("/deploy/compose/kvcore.toml, and run: ./start.sh production\n")


def test_variables_that_are_no_settings_cause_no_notice(tmp_path: Path) -> None:
    """These are the variables of the stack and of kvctl, and empty ones."""
    names = {*VARIABLES, *NOT_SETTINGS} - {"KVCORE_CONFIG"}
    (tmp_path / ".env").write_text("".join(f"{name}=1\n" for name in names))

    assert warn_about_ignored_settings(tmp_path, KVCORE_STORE="", **dict.fromkeys(names, "1")) == ""


@pytest.mark.parametrize(
    ("packages", "error"),
    [
        ("", ""),
        ("./extra-packages/orders/ extra-packages/orders[a,b] billing[pdf]>=1,<2 other==1.* https://a/b.whl", ""),
        ("billing extra-packages/ordres", "cannot find extra-packages/ordres"),
        ("/etc", "root of the clone"),
        ("~/orders", "root of the clone"),
        ("../orders", "root of the clone"),
        ("orders", "name it as extra-packages/orders"),
        ("-e extra-packages/orders", "options of pip"),
    ],
)
def test_extra_packages_are_checked(tmp_path: Path, packages: str, error: str) -> None:
    """The build refuses a folder that it cannot read, and a folder that pip would take for the name of a package."""
    (tmp_path / "extra-packages/orders").mkdir(parents=True)
    command = ["sh", str(COMPOSE / "image/check_packages.sh")]
    environment = {"PATH": os.defpath, "EXTRA_PACKAGES": packages}

    result = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)

    assert result.returncode == (1 if error else 0), result.stderr
    assert error in result.stderr


@pytest.mark.parametrize(
    "project_file",
    [
        "extra-packages/orders/pyproject.toml",
        "extra-packages/our shop/orders/setup.py",
        "examples/audit/pyproject.toml",
    ],
)
@pytest.mark.parametrize(
    ("name", "is_kept"),
    [
        ("build/lib/orders.py", False),
        ("build/lib/orders/__init__.py", False),
        ("build/lib.linux-x86_64-cpython-313/orders.py", False),
        ("build/bdist.linux-x86_64/wheel/orders.py", False),
        ("build/scripts-3.13/orders", False),
        ("build/temp.linux-x86_64-cpython-313/orders.o", False),
        ("build/__init__.py", True),
        ("build/lib.py", True),
        ("build/lib/__init__.py", True),
        ("build/library/orders.py", True),
        ("orders/static/build/lib/orders.js", True),
    ],
)
def test_the_image_gets_no_output_of_an_earlier_build(
    tmp_path: Path, project_file: str, name: str, is_kept: bool
) -> None:
    """Setuptools would pack the old code in that output. A plugin's own folder with the name build is kept."""
    file = (tmp_path / project_file).parent / name
    file.parent.mkdir(parents=True)
    file.touch()
    (tmp_path / project_file).touch()
    command = ["sh", str(COMPOSE / "image/check_packages.sh")]

    subprocess.run(command, cwd=tmp_path, env={"PATH": os.defpath}, check=True)

    assert file.exists() == is_kept


@pytest.mark.parametrize(
    ("build_system", "is_kept"),
    [
        ('build-backend = "hatchling.build"', True),
        ("  build-backend='mesonpy'  # before: setuptools", True),
        ('requires = ["hatchling", "setuptools"]\n"build-backend" = "hatchling.build"', True),
        ('requires = ["setuptools-scm"]\nbuild-backend = "own"\nbackend-path = ["."]', True),
        ('requires = ["setuptools>=70"]\nbuild-backend = "own"\nbackend-path = ["."]', False),
        ('build-backend = "setuptools.build_meta"', False),
        ('# build-backend = "hatchling.build"', False),
    ],
)
def test_only_setuptools_loses_its_folder_build(tmp_path: Path, build_system: str, is_kept: bool) -> None:
    """Another backend may pack a library from build/lib on purpose, even if the project also has a setup.py."""
    library = tmp_path / "build/lib/libfast.so"
    library.parent.mkdir(parents=True)
    library.touch()
    (tmp_path / "setup.py").touch()
    (tmp_path / "pyproject.toml").write_text(f"[build-system]\n{build_system}\n")
    command = ["sh", str(COMPOSE / "image/check_packages.sh")]

    subprocess.run(command, cwd=tmp_path, env={"PATH": os.defpath}, check=True)

    assert library.exists() == is_kept


BACKUP_SCRIPT = """
set -euf
. "$1/production/stack.sh"
. "$1/production/backup.sh"
database=$2 folder=$PWD/backup volumes=old
statuses() { echo '(healthy)'; }
in_postgres() { :; }
in_cockroach() { :; }
docker() { :; }
in_setup() {
    for word; do shift; set -- "$@" "$(printf %s "$word" | sed "s|/secrets|$volumes|")"; done
    "$@"
}
back_up
volumes=new
restore_missing_secrets
"""


@pytest.mark.linux
@pytest.mark.parametrize(("digits", "expected"), [("1", "current"), ("3", "saved")])
def test_a_restore_keeps_the_token_file_of_the_same_stack(tmp_path: Path, digits: str, expected: str) -> None:
    """The token 2 was revoked since the backup. A new stack has neither of its tokens, so it gets and lists them."""
    for folder, state, tokens in (("old", "saved", "12"), ("new", "current", digits)):
        for name in ("admin/api_token", "prometheus/prometheus_token", "kvcore/tokens.toml", "kvcore/plugin"):
            (tmp_path / folder / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / folder / name).write_text("\n".join([state, *(digit * 64 for digit in tokens)]))

    script = BACKUP_SCRIPT.replace("restore_missing_secrets", "kvctl() { echo listed; }\nrestore_secrets")
    result = subprocess.run(
        ["sh", "-c", script, "sh", COMPOSE, "postgres"], cwd=tmp_path, check=True, capture_output=True, text=True
    )

    for name in ("admin/api_token", "kvcore/tokens.toml"):
        assert (tmp_path / "new" / name).read_text().startswith(expected)
    assert (tmp_path / "new/kvcore/plugin").read_text().startswith("saved")
    assert ("listed" in result.stderr) == (expected == "saved")


@pytest.mark.linux
@pytest.mark.parametrize("database", ["postgres", "cockroach"])
def test_a_backup_leaves_out_only_the_files_of_the_stack(tmp_path: Path, database: str) -> None:
    """A plugin's files may have the same names. A new stack gets them before its settings are checked."""
    own = ["redis_password", "rabbitmq_password", "database_password", "tokens.toml"]
    of_plugins = {f"{folder}/{name}" for folder in ("orders", "orders/kvcore") for name in (*own, "ca.crt")}
    files = [f"kvcore/{name}" for name in (*own, "ca.crt", *of_plugins)]
    for name in ("admin/api_token", "prometheus/prometheus_token", *files):
        (tmp_path / "old" / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / "old" / name).touch()
    (tmp_path / "new").mkdir()

    subprocess.run(["sh", "-c", BACKUP_SCRIPT, "sh", COMPOSE, database], cwd=tmp_path, check=True)

    folder = tmp_path / "new/kvcore"
    restored = {str(path.relative_to(folder)) for path in folder.rglob("*") if path.is_file()}
    assert restored == of_plugins | ({"ca.crt"} if database == "postgres" else set())


@pytest.mark.parametrize(
    ("variable", "value"),
    [("KVCORE_HTTP__PORT", "{port}"), ("KVCORE_WORKER__PORT", "{port}"), ("kvcore_http__port", '"{port}"')],
)
def test_the_health_check_of_the_image_follows_the_port(variable: str, value: str) -> None:
    """A hosting platform chooses the port. `docker run --env-file` keeps quotation marks."""
    script = COMPOSE / "image/is_ready.py"
    with FakeNode() as node:
        environment = {"kvcore_http__port": str(free_port()), variable: value.format(port=node.address.split(":")[1])}
        subprocess.run([sys.executable, "-I", script], env=environment, check=True)
        assert [request.line for request in node.requests] == [b"GET /health/ready HTTP/1.1"]
