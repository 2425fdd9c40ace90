"""The option `--encrypted`: every node and worker that a test starts as a process encrypts its values."""

import secrets
from base64 import b64encode
from collections.abc import Sequence
from typing import Any

import pytest

from deploy.servers.nodes import NodeProcess


def new_key() -> str:
    """Return a random encryption key."""
    return b64encode(secrets.token_bytes(32)).decode()


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add `--encrypted`."""
    parser.addoption("--encrypted", action="store_true", help="start all nodes and workers with store-encryption on")


def pytest_configure(config: pytest.Config) -> None:
    """Give each process the same key."""
    if not config.getoption("--encrypted"):
        return
    flag, initialize = f"--set=plugins.store_encryption.keys={new_key()}", NodeProcess.__init__

    def initialize_with_key(self: NodeProcess, name: str, arguments: Sequence[str], **options: Any) -> None:
        initialize(self, name, [*arguments, flag], **options)

    patch = pytest.MonkeyPatch()
    patch.setattr(NodeProcess, "__init__", initialize_with_key)
    config.add_cleanup(patch.undo)
