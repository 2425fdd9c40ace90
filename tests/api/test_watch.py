"""The client and `kvctl watch` on the change feed of a real node."""

import asyncio
import json
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from deploy.servers.nodes import NodeProcess, running_node
from kvcore.client import AsyncClient, Client, Retries
from tests.support.kvctl import KVCTL


@contextmanager
def run_watch(node: NodeProcess, key: str, *options: str) -> Iterator[Any]:
    """Write a key, and yield a process of `kvctl watch` that has printed it."""
    with Client(node.url) as client:
        client.put(key, 1)
    command = [*KVCTL, "watch", key, "--url", node.url, "--after", "beginning", *options]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            assert json.loads(process.stdout.readline())["key"] == key
            yield process
        finally:
            process.kill()


async def test_a_watch_gets_writes_and_deletes(embedded: NodeProcess, key: str) -> None:
    """The same client can write while it waits."""
    async with AsyncClient(embedded.url) as client:
        changes = client.watch(key, after=(await client.changes(key)).cursor, values=True)
        change, _ = await asyncio.gather(anext(changes), client.put(key, b"\xff", ttl_s=600))
        assert change.value == await client.get(key)
        change, deleted = await asyncio.gather(anext(changes), client.delete(key))
        assert change.deleted is True
        assert change.value is None
        assert change.version == deleted.version


@pytest.mark.slow
def test_a_watch_notices_a_frozen_node() -> None:
    """It gives up the request, and resumes without a gap."""
    with running_node({"profile": "memory"}) as node, Client(node.url, retries=Retries(try_timeout_s=2)) as client:
        pages = client.watch_pages(wait_s=1, on_retry=lambda _: node.signal(signal.SIGCONT))
        next(pages)
        client.put("a", 1)
        node.signal(signal.SIGSTOP)
        assert next(change.key for page in pages for change in page.changes) == "a"


@pytest.mark.slow
@pytest.mark.parametrize(("number", "code"), [(signal.SIGINT, 130), (signal.SIGTERM, 0), (None, 0)])
def test_kvctl_stops_quietly(embedded: NodeProcess, key: str, number: signal.Signals | None, code: int) -> None:
    """A signal or a closed pipe ends it without a further change."""
    with run_watch(embedded, key) as process:
        if number:
            process.send_signal(number)
        else:
            process.stdout.close()
        assert (process.wait(15), process.stderr.read().strip()) == (code, "")


@pytest.mark.slow
@pytest.mark.parametrize("code", [0, 1])
def test_sigterm_lets_the_command_finish(embedded: NodeProcess, key: str, tmp_path: Path, code: int) -> None:
    """The change comes again only if the command failed."""
    file = tmp_path / "cursor"
    with run_watch(embedded, key, "--cursor-file", str(file), "--exec", f"kill $PPID; cat; exit {code}") as process:
        assert process.wait(60) == 0
    with Client(embedded.url) as client:
        assert len(client.changes(key, after=file.read_text().strip()).changes) == code
