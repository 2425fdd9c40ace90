"""The clients in an application whose tests use VCR.py."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from deploy.servers.nodes import NodeProcess, running_node
from tests.support.certificates import Authority, node_settings

PROGRAM = """
import asyncio, vcr

async def use_clients(value):
    from kvcore.client import AsyncClient, Client

    with Client() as client:
        client.put("vcr", value)
    async with AsyncClient() as client:
        assert await client.get_json("vcr") == value

with vcr.use_cassette("cassette.yaml", ignore_localhost=True, record_mode="none") as cassette:
    asyncio.run(use_clients("inside"))
asyncio.run(use_clients("afterwards"))
assert len(cassette) == 0
"""


def run_program(**variables: str) -> None:
    """Use a new process, because this process has imported the transports already."""
    subprocess.run([sys.executable, "-c", PROGRAM], env=os.environ | variables, check=True, timeout=100)


def test_the_first_client_can_be_created_in_a_cassette(embedded: NodeProcess) -> None:
    """The clients reach the node inside the cassette and afterwards."""
    run_program(KVCORE_URL=embedded.url)


@pytest.mark.slow
def test_the_first_client_in_a_cassette_can_use_tls(tmp_path: Path) -> None:
    """VCR.py has a separate stub for HTTPS."""
    authority = Authority(tmp_path / "ca.crt")
    with running_node(node_settings(tmp_path, authority)) as node:
        run_program(KVCORE_URL=f"https://{node.address}", SSL_CERT_FILE=str(authority.file))
