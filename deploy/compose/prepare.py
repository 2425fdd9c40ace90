"""The job `setup`: check the settings, create missing secrets, and write the files of the servers.

It changes no file of a server unless all checks pass. `--keep-nginx` leaves the files of NGINX as they are, for an
update that has not started its new nodes yet.

Containers run as different users, so all files are readable by everyone. Each container mounts only its own secrets.
"""

import json
import os
import re
import secrets
import shlex
import shutil
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from deploy.compose.certificate import read_certificate
from deploy.nginx.configuration import render_resp
from kvcore.errors import SettingsError

_SOURCE: Final = Path(__file__).parent
_SECRETS: Final = Path("/secrets")
_CONFIG: Final = Path("/config")
_NGINX: Final = Path("/nginx")

_PASSWORDS: Final = {
    "redis_password": ("redis", "kvcore"),
    "rabbitmq_password": ("rabbitmq", "kvcore"),
    "erlang_cookie": ("rabbitmq",),
    "database_password": ("database", "kvcore"),
    "grafana_password": ("grafana",),
}
"""The folders in /secrets that get each password, besides `admin`."""

_MIN_FREE_BYTES: Final = 1_500_000_000
"""RabbitMQ takes no writes with less than 1 GB (rabbitmq.conf), and its first start needs some space."""
_DOCKER_DESKTOP_HOST: Final = "192.168.65.1"


def main() -> None:
    """Run the job.

    Raises:
        SettingsError: a check failed.
    """
    _check_database(os.environ["DATABASE"])
    _check_limits(os.environ)
    nodes = _list_nodes(os.environ["PROFILES"])
    nginx_files = _build_nginx_files(os.environ, nodes)
    _create_secrets()
    _run("kvctl", "config", "check")
    for name, content in _build_server_files(nodes).items():
        _write(_CONFIG / name, content)
    if "--keep-nginx" not in sys.argv:
        for name, content in nginx_files.items():
            _write(_NGINX / name, content)
        for file in _NGINX.iterdir():
            if file.name not in nginx_files:
                file.unlink()
    if not (_CONFIG / "ready").exists():
        _finish_first_run()


def _finish_first_run() -> None:
    """Record that the stack has no data yet, unless production.sh has found some, and let the servers start."""
    (_CONFIG / "database").touch()

    # With `docker compose up`, the containers of the servers have started already, and wait for the file `ready`.
    # production.sh would report them as outdated if their files were newer than that start.
    for file in _CONFIG.rglob("*"):
        os.utime(file, (0, 0))
    _write(_CONFIG / "ready", b"")


def _check_database(chosen: str) -> None:
    """Refuse any other database than the one that the job `record-database` has recorded."""
    record = _CONFIG / "database"
    existing = record.read_text(encoding="utf-8").strip() if record.exists() else ""
    if existing and existing != chosen:
        raise SettingsError(
            f"this stack keeps its data in {existing}, and would start empty with {chosen}.\n"
            f"Set KVCORE_DATABASE={existing} in .env, and run: docker compose up -d --remove-orphans\n"
            "To change the database, see docs/deploy/compose.md"
        )


def _check_limits(environment: Mapping[str, str]) -> None:
    size = environment["CACHE_MAX_MEMORY"]
    if not re.fullmatch(r"[1-9][0-9]*[kmg]b?|[1-9][0-9]{6,}", size, re.IGNORECASE):
        raise SettingsError(f"CACHE_MAX_MEMORY is {size!r}, but must be a whole number with a unit, such as 100mb")
    # A stack that has run must be able to start again, so that its owner can delete keys.
    if not (_CONFIG / "ready").exists() and (free := shutil.disk_usage(_CONFIG).free) < _MIN_FREE_BYTES:
        raise SettingsError(
            f"Docker's disk has only {free / 1e9:.1f} GB free. Free at least {_MIN_FREE_BYTES / 1e9} GB"
        )


def _list_nodes(profiles: str) -> list[str]:
    """Return the addresses of the first three nodes, and of those that a profile adds."""
    return [f"api-{number}:8000" for number in sorted({"1", "2", "3", *re.findall(r"\bapi-([4-8])\b", profiles)})]


def _build_nginx_files(environment: Mapping[str, str], nodes: list[str]) -> dict[str, bytes]:
    if not environment["CHOSEN_TRANSPORT"] and (_NGINX / "tls.pem").exists():  # .env was probably lost
        raise SettingsError(
            "this stack has used TLS, but .env does not say so. Start it with --tls NAME, or with --plain"
        )
    main_file = (_SOURCE / "nginx.conf").read_bytes() + _build_resp_block(environment, nodes).encode()
    files = {"nginx.conf": main_file, "access.conf": b""}
    options = [f"--node={node}" for node in nodes]
    options += [f"--limits={environment['KVCORE_CONFIG']}", "--access-log=/dev/stdout"]
    options += ["--maintenance-file=/tmp/kvcore.maintenance"]
    # Requests from this machine come from these addresses. The console needs /admin and /metrics.
    options += [f"--internal={environment['NETWORK']}.1", f"--internal={_DOCKER_DESKTOP_HOST}"]
    if environment["TRANSPORT"] == "tls":
        # One file, so that NGINX never reads a new certificate with the old key.
        files["tls.pem"] = read_certificate(Path("/tls"), environment["TLS_NAME"])
        options += ["--listen=8443", "--redirect-from=8080"]
        options += ["--certificate=/etc/kvcore/tls.pem", "--key=/etc/kvcore/tls.pem"]
    else:
        options += ["--listen=8080"]
    if environment["TRANSPORT"] == "open":
        # Before Docker 28, machines on the same network can reach a port that is published on 127.0.0.1.
        allowed = (f"{environment['NETWORK']}.0/24", _DOCKER_DESKTOP_HOST, "127.0.0.1")
        files["access.conf"] = "".join(f"allow {network};\n" for network in allowed).encode() + b"deny all;\n"
    try:
        options += shlex.split(environment["NGINX_OPTIONS"])
    except ValueError as error:
        raise SettingsError(f"KVCORE_NGINX_OPTIONS: {error}") from None
    return files | {"kvcore.conf": _run(sys.executable, "-m", "deploy.nginx", *options)}


def _build_resp_block(environment: Mapping[str, str], nodes: list[str]) -> str:
    """Return the configuration of NGINX for Redis clients, which is empty if the nodes do not serve them."""
    port = environment["KVCORE_PLUGINS__RESP__PORT"]
    if not port:
        return ""

    return render_resp(
        [f"{node.partition(':')[0]}:{port}" for node in nodes],
        listen=port,
        tls_file="/etc/kvcore/tls.pem" if environment["TRANSPORT"] == "tls" else "",
        access_file="/etc/kvcore/access.conf",
    )


def _build_server_files(nodes: list[str]) -> dict[str, bytes]:
    """Return the files of the volume `config`. production.sh expects a server's name in the path of its files."""
    monitoring = _SOURCE.parent / "monitoring"
    sources = {
        "rabbitmq.conf": _SOURCE / "rabbitmq.conf",
        "prometheus/prometheus.yml": _SOURCE / "prometheus.yml",
        "prometheus/alerts.yml": monitoring / "alerts.yml",
        "grafana/dashboards/kvcore.yml": _SOURCE / "grafana/dashboards.yml",
        "grafana/datasources/kvcore.yml": _SOURCE / "grafana/datasource.yml",
        **{f"scripts/{file.name}": file for file in _SOURCE.glob("scripts/*.sh")},
        **{f"dashboards/{file.name}": file for file in monitoring.glob("dashboards/*.json")},
    }
    targets = json.dumps([{"targets": nodes}]).encode()
    return {name: file.read_bytes() for name, file in sources.items()} | {"nodes.json": targets}


def _create_secrets() -> None:
    for name, folders in _PASSWORDS.items():
        original = _SECRETS / "admin" / name
        if not original.exists():
            _write(original, secrets.token_hex(24).encode())
        for folder in folders:
            _write(_SECRETS / folder / name, original.read_bytes())
    _create_token(_SECRETS / "admin/api_token", "start", "--scope=read", "--scope=write", "--scope=admin")
    _create_token(_SECRETS / "prometheus/prometheus_token", "prometheus", "--scope=read", "--prefix=none/")


def _create_token(file: Path, name: str, *options: str) -> None:
    if file.exists():
        return
    tokens = _SECRETS / "kvcore/tokens.toml"
    # The name must be new: a token whose file was deleted is still in the list.
    token = _run("kvctl", "token", "create", f"{name}-{secrets.token_hex(3)}", *options, f"--file={tokens}")
    tokens.chmod(0o644)
    _write(file, token)


def _write(file: Path, content: bytes) -> None:
    """Replace a file in one step. Skip an unchanged file, because production.sh finds outdated servers by its time."""
    if file.exists() and file.read_bytes() == content:
        return
    file.parent.mkdir(parents=True, exist_ok=True)
    new = file.with_name(f".{file.name}.new")
    new.write_bytes(content)
    new.replace(file)


def _run(*command: str) -> bytes:
    result = subprocess.run(command, check=False, capture_output=True)  # noqa: S603 - our own commands
    if result.returncode:
        raise SettingsError((result.stderr or result.stdout).decode(errors="replace").strip())
    return result.stdout


if __name__ == "__main__":
    os.umask(0o022)
    try:
        main()
    except SettingsError as error:
        sys.exit(str(error))
