"""Three machines with an NGINX each, which programs reach through one name."""

import socket
import subprocess
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final, Literal

from deploy.nginx.configuration import render
from deploy.nginx.proxy import Proxy
from deploy.servers import NginxProxy
from deploy.servers.ports import free_port
from tests.support.certificates import Authority

NAME: Final = "kvcore"
Loss = Literal["kill", "pause", "cut", "isolate"]
"""A cut drops all packets of the machine. An isolated machine still gets the requests of its clients."""


class _MachineProxy(NginxProxy):
    """NGINX in the network of a machine, whose sockets this process cannot list."""

    def __init__(self, configuration, network, port):
        super().__init__(configuration, port=port)
        self._address = network.address
        self.process._command[:0] = network.enter

    def _is_ready(self):
        with socket.create_connection((self._address, self.port), timeout=2):
            return True


class Site:
    """Adds the proxies and the name to machines that run in their own networks. Call `become_hub` first."""

    def __init__(self, machines, folder, *, has_tls):
        self._machines = machines
        self._port = free_port()
        self.url = f"{'https' if has_tls else 'http'}://{NAME}:{self._port}"

        authority = Authority(folder / "ca.crt")
        self.variables = dict.fromkeys(("SSL_CERT_FILE", "NODE_EXTRA_CA_CERTS"), str(authority.file)) | {
            "NO_PROXY": "*"
        }
        self._tls = (
            dict(zip(("certificate", "key"), map(str, authority.issue(folder / NAME)), strict=True)) if has_tls else {}
        )

        self._hosts = folder / "hosts"
        self._other_hosts = Path("/etc/hosts").read_text()
        self._proxies = {}

    @contextmanager
    def running(self):
        # Only this process and its children see these files, because the hub has its own mounts.
        (host_conf := self._hosts.with_name("host.conf")).write_text("multi on\n")
        self.list_first(self._machines.all[0])
        for file in (self._hosts, host_conf):
            subprocess.run(["mount", "--bind", file, f"/etc/{file.name}"], check=True)

        with ExitStack() as stack:
            for machine in self._machines.all:
                options = Proxy(
                    nodes=tuple(node.address for node in self._machines.service.nodes),
                    listen=(f"{machine.network.address}:{self._port}",),
                    access_log="access.log",
                    maintenance_file="maintenance",
                    **self._tls,
                )
                proxy = stack.enter_context(_MachineProxy(render(options), machine.network, self._port))
                self._proxies[machine.name] = proxy.process
            yield

    def list_first(self, first):
        """Let the name have the address of this machine first, so that new programs connect to it."""
        machines = sorted(self._machines.all, key=lambda machine: machine is not first)
        self._hosts.write_text(self._other_hosts + "".join(f"\n{each.network.address} {NAME}\n" for each in machines))

    def fail(self, machine, loss: Loss):
        if loss == "cut":
            machine.network.unplug()
        elif loss != "isolate":
            getattr(self._proxies[machine.name], loss)()
        machine.fail("cut" if loss == "isolate" else loss)

    def bring_back(self, machine, loss: Loss):
        if loss == "cut":
            machine.network.plug_in()
        machine.bring_back("cut" if loss == "isolate" else loss)
        self._proxies[machine.name].resume()
        self._proxies[machine.name].start()
