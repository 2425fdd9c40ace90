"""A real node exits after SIGTERM, whatever the lifespan of a plugin does."""

import os
import signal
from pathlib import Path

import pytest

from deploy.servers.nodes import running_node

pytestmark = pytest.mark.slow

PLUGIN = """
import asyncio, threading, time
from contextlib import asynccontextmanager
from kvcore.plugin import hookimpl

async def ignore(error):
    while True:
        try:
            await asyncio.sleep(60)
        except error:
            pass

@hookimpl
@asynccontextmanager
async def kvcore_lifespan(context):
    yield
    %s
"""


@pytest.mark.parametrize(
    ("stop", "exit_code", "clue"),
    [
        ("pass", 0, "kvcore has stopped"),
        ("await ignore(asyncio.CancelledError)", 1, "'stubborn' ignores its cancellation"),
        ("threading.Thread(target=lambda: time.sleep(60)).start()", 1, "stubborn.py"),  # a thread left behind
        ("time.sleep(60)", 1, "stubborn.py"),  # it blocks the event loop
    ],
)
def test_a_plugin_cannot_keep_a_node_from_exiting(
    stop: str, exit_code: int, clue: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The log names the plugin or its file."""
    (info := tmp_path / "stubborn-1.dist-info").mkdir()
    (info / "METADATA").write_text("Metadata-Version: 2.1\nName: stubborn\nVersion: 1\n")
    (info / "entry_points.txt").write_text("[kvcore.plugins]\nstubborn = stubborn\n")
    (tmp_path / "stubborn.py").write_text(PLUGIN % stop)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    with running_node({"http.shutdown_s": "0.1", "worker.shutdown_s": "0.1"}) as node:
        node.signal(signal.SIGTERM)
        assert node.wait(20) == exit_code
        assert clue in "\n".join(node.lines)
