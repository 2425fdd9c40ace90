"""The servers of parallel test runs and local stacks do not take each other's ports."""

import socket
import subprocess
import sys

import pytest

from deploy.servers.nginx import NginxProxy
from deploy.servers.ports import HOST, free_port
from deploy.servers.process import ServerError
from tests.support.fixtures import required
from tests.support.installation import ROOT

PORTS = 600  # two random choices of this size have about 16 ports in common


def test_two_processes_get_different_ports_before_any_server_listens() -> None:
    """A port is chosen up to a minute before its server starts."""
    program = f"from deploy.servers.ports import free_port; print(*(free_port() for _ in range({PORTS})))"

    ours = {free_port() for _ in range(PORTS)}
    output = subprocess.check_output([sys.executable, "-c", program], cwd=ROOT, text=True)
    theirs = set(map(int, output.split()))

    assert len(ours) == PORTS
    assert len(theirs) == PORTS
    assert ours & theirs == set()


@pytest.mark.slow
@pytest.mark.servers
def test_nginx_says_that_another_program_has_its_port() -> None:
    """The other program accepts connections, which must not count as a successful start."""
    port = free_port()
    proxy = required(lambda: NginxProxy(f"server {{ listen {HOST}:{port}; }}", port=port))

    with socket.create_server((HOST, port)), pytest.raises(ServerError, match="Address already in use"), proxy:
        pass
