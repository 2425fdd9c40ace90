"""The services of compose.yaml without an engine or images: this machine's programs, in Linux namespaces.

A service gets its command, environment, user, volumes, host name and address, a read-only root, and no capabilities.
The network has no link to that of the machine. Memory limits, restart policies and published ports are ignored.
"""

from __future__ import annotations

import json
import os
import pwd
import shutil
import subprocess
import sys
from contextlib import ExitStack
from graphlib import TopologicalSorter
from pathlib import Path
from typing import Any

from deploy.servers.group import find_executable
from deploy.servers.process import ServerProcess, wait_until
from tests.support.fixtures import required, skip_or_fail

__all__ = ("Sandboxes", "configuration")

_ROOT = Path(__file__).parents[3]
_SYSTEM = ("/usr", "/bin", "/sbin", "/lib", "/lib64", "/sys", "/etc/alternatives", "/etc/passwd", "/etc/group")
_PYTHON = (sys.prefix, sys.base_prefix, str(_ROOT))
_DATA = ("/data", "/var/lib/rabbitmq", "/var/lib/postgresql")
"""Folders that belong to the server's user in the public images. A new volume inherits that owner."""
_IMAGES: dict[str, dict[str, Any]] = {
    "kvcore": {
        "user": "nobody",
        "entrypoint": ["kvctl"],
        "command": ["serve"],
        "healthcheck": {"test": ["CMD", "python", "-I", f"{_ROOT}/deploy/compose/image/is_ready.py"]},
    },
    "postgres": {
        "entrypoint": ["sh", f"{_ROOT}/tests/deploy/containers/stand_ins/postgres.sh"],
        "command": ["postgres"],
    },
}
_USERS = {"nginx": "nobody", "999:999": "postgres"}
_TIMEOUT_S = 300.0


def configuration(**variables: str) -> dict[str, Any]:
    """Return the services that Compose finds in the root of the repository."""
    plugins = "/usr/libexec/docker/cli-plugins"
    compose = required(lambda: find_executable("docker-compose", package="docker-compose", first=plugins))
    if subprocess.check_output([compose, "version", "--short"], text=True).startswith("1."):
        skip_or_fail("compose.yaml needs Compose 2.24 or later")
    command = [compose, "--env-file", os.devnull, "config", "--format=json"]
    result = subprocess.run(command, cwd=_ROOT, env=variables, capture_output=True, text=True, check=False)
    assert (result.returncode, result.stderr) == (0, "")
    services: dict[str, Any] = json.loads(result.stdout)["services"]
    return services


class Sandboxes:
    """One process for each service. `cleanup` ends them."""

    def __init__(self, services: dict[str, Any], folder: Path, cleanup: ExitStack) -> None:
        required(lambda: find_executable("bwrap", package="bubblewrap"))
        if os.geteuid() != 0:
            skip_or_fail("only root can run servers as their own users")
        self._folder, self._cleanup = folder, cleanup
        self._services = {
            name: _IMAGES.get(service["image"].partition(":")[0], {})
            | ({"command": []} if service.get("entrypoint") else {})
            | {key: value for key, value in service.items() if value is not None}
            for name, service in services.items()
        }
        self._networks = {"gateway": self._new_network()}
        gateway = services["setup"]["environment"]["GATEWAY"]
        self._ip("gateway", "link add hub up type bridge", f"address add {gateway}/24 dev hub")
        self.processes: dict[str, ServerProcess] = {}
        for number, name in enumerate(services, 128):
            self._add(name, f"{gateway.rpartition('.')[0]}.{number}")

    def up(self) -> None:
        """Start what does not run, in the order of the dependencies, and wait for it."""
        services = {name: service for name, service in self._services.items() if "profiles" not in service}
        order = TopologicalSorter({name: service.get("depends_on", ()) for name, service in services.items()})
        order.prepare()
        while names := order.get_ready():
            for name in names:
                self.processes[name].start(wait=False)
            for name in names:
                self.wait_for(name)
            order.done(*names)

    def wait_for(self, name: str) -> None:
        """Wait until a server is healthy, or a job has succeeded."""
        process = self.processes[name]
        if self._services[name]["restart"] == "no":
            wait_until(lambda: not process.is_running, timeout_s=_TIMEOUT_S, what=f"{name} ends")
            assert process.exit_code == 0, process.log_tail()
        else:
            process.wait_until_ready()

    def run(self, name: str, *command: str) -> subprocess.CompletedProcess[str]:
        """Run a command like a service, or on the machine that the services know as "gateway"."""
        prefix = self._enter(name) if name == "gateway" else self._sandbox(name)
        return subprocess.run([*prefix, *command], capture_output=True, text=True, check=False, timeout=_TIMEOUT_S)

    def _add(self, name: str, free_address: str) -> None:
        service = self._services[name]
        address = (service["networks"]["default"] or {}).get("ipv4_address", free_address)
        pid = self._networks[name] = self._new_network()
        self._ip("gateway", f"link add v{pid} up master hub type veth peer name eth0 netns {pid}")
        self._ip(name, "link set lo up", "link set eth0 up", f"address add {address}/24 dev eth0")
        hosts = ["localhost=127.0.0.1", *service.get("extra_hosts", ())]
        lines = ("{1} {0}\n".format(*host.split("=")) for host in hosts)
        (self._folder / f"{name}.hosts").write_text("".join(lines))
        self.processes[name] = ServerProcess(
            name,
            [*self._sandbox(name), *service["entrypoint"], *service["command"]],
            folder=self._folder,
            port=0,
            is_ready=lambda: self.run(name, *service["healthcheck"]["test"][1:]).returncode == 0,
            start_timeout_s=_TIMEOUT_S,
        )
        self.processes[name].log.touch()
        self.processes[name].log.chmod(0o666)  # NGINX opens /dev/stdout
        self._cleanup.callback(self.processes[name].kill)

    def _sandbox(self, name: str) -> list[str]:
        service = self._services[name]
        user = pwd.getpwnam(_USERS.get(service["user"]) or service["user"])
        argv = ["bwrap", "--die-with-parent", "--unshare-pid", "--unshare-ipc", "--unshare-uts", "--hostname", name]
        argv += ["--proc", "/proc", "--dev", "/dev", "--chdir", service.get("working_dir", "/")]
        for tmpfs in ("/dev/shm", *service["tmpfs"]):  # noqa: S108 - in the sandbox
            argv += ["--perms", "1777", "--tmpfs", tmpfs.partition(":")[0]]
        mounts = [("--ro-bind-try", path, path) for path in (*_SYSTEM, *_PYTHON)]
        mounts.append(("--ro-bind", f"{self._folder}/{name}.hosts", "/etc/hosts"))
        for volume in service["volumes"]:
            source = self._folder / volume["source"]
            if volume["type"] == "volume":
                source.mkdir(exist_ok=True)
                if volume["target"] in _DATA:
                    shutil.chown(source, user.pw_uid)
            mounts.append(("--ro-bind" if volume.get("read_only") else "--bind", str(source), volume["target"]))
        for mount in mounts:
            argv += ["--dir", str(Path(mount[2]).parent), *mount]
        argv += ["--remount-ro", "/", "setpriv", f"--reuid={user.pw_uid}", f"--regid={user.pw_gid}"]
        argv += ["--clear-groups", "--inh-caps=-all", "--bounding-set=-all", "env", "-i", "LANG=C.UTF-8"]
        argv += [f"PATH={sys.prefix}/bin:/usr/lib/rabbitmq/bin:/usr/sbin:/usr/bin:/bin"]
        argv += ["KVCORE_CONFIG=/etc/kvcore/kvcore.toml", "PGDATA=/var/lib/postgresql/data"]
        argv += [f"{key}={value}" for key, value in service.get("environment", {}).items()]
        return [*self._enter(name), *argv]

    def _new_network(self) -> int:
        """Return the id of a process that keeps a network namespace alive until its input is closed."""
        command = ["unshare", "--net", "sh", "-c", "echo; exec cat"]
        holder = self._cleanup.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
        assert holder.stdout is not None
        assert holder.stdout.readline(), "cannot create a network namespace"
        return holder.pid

    def _enter(self, name: str) -> list[str]:
        return ["nsenter", f"--target={self._networks[name]}", "--net"]

    def _ip(self, name: str, *commands: str) -> None:
        subprocess.run([*self._enter(name), "ip", "-batch", "-"], input="\n".join(commands), text=True, check=True)
