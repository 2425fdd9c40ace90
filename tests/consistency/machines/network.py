"""Gives each machine a network namespace, so that it can be cut off while its processes still reach each other.

The private servers know only the address 127.0.0.1. So every namespace has that address, and the kernel routes a packet
by its destination port. A machine owns the ports of its servers, and a range of ports for its outgoing connections. It
sends all other packets to the hub, which is the namespace of this process, with the clients and the database.
"""

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Final

_IS_HUB: Final = "MACHINES_IN_OWN_NETWORK"
_OUTGOING_PORTS: Final = ("32768-60999", "1100-3999", "4000-6999", "7000-9999")
"""For the hub and each machine. `free_port` gives the servers the ports in between."""

_SETUP: Final = """
cd /proc/sys/net/ipv4
echo {outgoing_ports} > ip_local_port_range
echo 1 > ip_forward
for scope in all default; do
    echo 1 > conf/$scope/route_localnet
    echo 1 > conf/$scope/accept_local
    echo 0 > conf/$scope/rp_filter
done
ip link set lo up
ip rule add priority 1000 lookup local
ip rule delete priority 0
"""
"""Lets packets for 127.0.0.1 leave a namespace, and makes room for rules that come before local delivery."""


def _unshare_command() -> list[str]:
    """Return the command that runs a program in a new network namespace, with the right to configure it.

    The program gets its own mounts too, so that it can replace `/etc/hosts`.
    """
    return ["unshare", "--net", "--mount", *(() if os.geteuid() == 0 else ("--map-current-user", "--keep-caps"))]


def can_create_namespaces() -> bool:
    """Return True if this user has the programs and the rights that a cut needs."""
    if not all(map(shutil.which, ("unshare", "nsenter", "ip"))):
        return False
    script = _setup_script(0)
    return subprocess.run([*_unshare_command(), "sh", "-ec", script], check=False, capture_output=True).returncode == 0


def become_hub() -> None:
    """Start this program again in a network namespace of its own, so that the routes of the host stay as they are."""
    if _IS_HUB not in os.environ:
        command = [*_unshare_command(), sys.executable, *sys.orig_argv[1:]]
        os.execvpe(command[0], command, os.environ | {_IS_HUB: "1"})  # noqa: S606 - these are our own arguments
    _run([], _setup_script(0))


def _setup_script(number: int) -> str:
    return _SETUP.format(outgoing_ports=_OUTGOING_PORTS[number].replace("-", " "))


def _run(enter: Sequence[str], script: str) -> None:
    subprocess.run([*enter, "sh", "-ec", script], check=True)


class Namespace:
    """The network of one machine.

    Attributes:
        enter: The command that runs a program in this network.
        address: The machine's own address, which only the hub can reach.
    """

    def __init__(self, number: int, pid: int) -> None:
        self.enter = ["nsenter", f"--net=/proc/{pid}/ns/net"]
        self.address = f"10.0.{number}.2"
        self._number, self._pid = number, pid
        self._cable = f"machine{number}"

    def connect(self, ports: Sequence[int], client_port: int) -> None:
        """Route the ports of the machine's servers. Clients reach `client_port` even while the machine is cut off."""
        number, cable = self._number, self._cable
        owned = [*map(str, ports), _OUTGOING_PORTS[number]]
        hub = [
            f"ip link add {cable} type veth peer name hub netns {self._pid}",
            f"ip address add 10.0.{number}.1/24 dev {cable}",
            f"ip link set {cable} up",
            f"ip route add 127.0.0.1 via 10.0.{number}.2 src 127.0.0.1 table {number}",
            f"ip rule add priority 10 iif {cable} sport {client_port} dport {_OUTGOING_PORTS[0]} lookup local",
            *(f"ip rule add priority 100 dport {port} lookup {number}" for port in owned),
        ]
        machine = [
            _setup_script(number),
            f"ip address add 10.0.{number}.2/24 dev hub",
            "ip link set hub up",
            f"ip route add 127.0.0.1 via 10.0.{number}.1 src 127.0.0.1 table 1",
            f"ip rule add priority 10 dport {client_port} lookup local",
            *(f"ip rule add priority 100 dport {port} lookup local" for port in owned),
            "ip rule add priority 200 iif lo ipproto tcp lookup 1",
        ]
        _run([], "\n".join(hub))
        _run(self.enter, "\n".join(machine))

    def cut(self) -> None:
        """Drop the packets from and to the machine. They are dropped on arrival, so no sender gets an error."""
        self._change_cut("add")

    def heal(self) -> None:
        """Undo `cut`."""
        self._change_cut("delete")

    def unplug(self) -> None:
        """Drop the packets of clients too, which `cut` spares."""
        self._change_plug("add")

    def plug_in(self) -> None:
        """Undo `unplug`."""
        self._change_plug("delete")

    def _change_plug(self, verb: str) -> None:
        _run([], f"ip rule {verb} priority 5 iif {self._cable} ipproto tcp blackhole")
        _run(self.enter, f"ip rule {verb} priority 5 iif hub ipproto tcp blackhole")

    def _change_cut(self, verb: str) -> None:
        _run([], f"ip rule {verb} priority 20 iif {self._cable} to 127.0.0.1 blackhole")
        _run(self.enter, f"ip rule {verb} priority 20 iif hub to 127.0.0.1 blackhole")


@contextmanager
def namespace(number: int) -> Iterator[Namespace]:
    """Yield the network of machine 1, 2 or 3. Call `become_hub` first."""
    assert _IS_HUB in os.environ, "this would change the routes of the host"

    # A namespace lasts as long as a process is in it. This one ends when its input closes.
    command = ["unshare", "--net", "sh", "-c", "echo; exec cat"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True) as holder:
        assert holder.stdout is not None
        assert holder.stdout.readline(), "unshare has failed"
        yield Namespace(number, holder.pid)
