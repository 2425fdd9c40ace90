"""`Client` under gevent, over HTTPS."""

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from deploy.servers.nodes import running_node
from tests.support.certificates import Authority, node_settings


@pytest.fixture(scope="module")
def tls_node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[tuple[str, str]]:
    """Provide the URL of a node with TLS, and the file of its CA."""
    folder = tmp_path_factory.mktemp("gevent")
    authority = Authority(folder / "ca.crt")
    with running_node(node_settings(folder, authority)) as node:
        yield f"https://{node.address}", str(authority.file)


@pytest.mark.slow
@pytest.mark.parametrize("order", ["first", "before-import", "after-import", "after-use", "after-fork"])
def test_greenlets_share_a_client_whenever_the_patches_are_applied(tls_node: tuple[str, str], order: str) -> None:
    """This holds for the default SSL context, a `TlsContext`, and a context of the application.

    "after-fork" is the order of `gunicorn --preload`.
    """
    url, ca_file = tls_node
    command = [sys.executable, str(Path(__file__).with_name("gevent_program.py")), url, ca_file, order]
    environment = os.environ | {"SSL_CERT_FILE": ca_file}
    result = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=100, check=False)
    assert (result.returncode, result.stderr) == (0, "")
