"""Fixtures that several tests of the deployment need."""

import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from deploy.servers.ports import HOST
from tests.deploy.fake_node import FakeNode
from tests.support.fixtures import require_tool


@pytest.fixture(scope="session")
def certificate(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Provide a certificate for this machine, with its key beside it as key.pem."""
    folder = tmp_path_factory.mktemp("tls")
    file = folder / "certificate.pem"
    openssl_args = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 2 -subj /CN=localhost"
    files = ["-keyout", str(folder / "key.pem"), "-out", str(file)]
    openssl = require_tool("openssl")
    command = [openssl, *openssl_args.split(), "-addext", f"subjectAltName=DNS:localhost,IP:{HOST}", *files]
    subprocess.run(command, check=True, capture_output=True)
    return file


@pytest.fixture(scope="module")
def node() -> Iterator[FakeNode]:
    """Provide a node that records every request and responds with 200."""
    with FakeNode() as node:
        yield node
