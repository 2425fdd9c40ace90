"""A node whose store can be told to refuse writes, for tests of dead letters. The node loads this module as a plugin."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from typing import Final, NamedTuple

import msgspec
import pytest

from deploy.servers.nodes import NodeProcess, running_node
from deploy.servers.process import wait_until
from kvcore.backends import Factory, Store
from kvcore.client import Client
from kvcore.hookspecs import hookimpl
from kvcore.model import Mutation, Outcome, Verdict
from kvcore_store_memory import MemoryStore

__all__ = ("PickyNode", "kvcore_stores", "picky_node")

_ROOT: Final = Path(__file__).parents[1]


class PickyNode(NamedTuple):
    """A node on the memory profile whose store refuses writes while the file `reason` exists."""

    process: NodeProcess
    reason: Path

    @property
    def url(self) -> str:
        """The URL of the node."""
        return self.process.url

    def bury(self, key: str, value: object, reason: str) -> None:
        """Have an accepted write refused, so that it becomes a dead letter."""
        self.reason.write_text(reason, encoding="utf-8")
        try:
            with Client(self.url) as client:
                version = client.put(key, value, ack="accepted").version
                wait_until(
                    lambda: any(letter.version == version for letter in client.admin.dead_letters(1000)),
                    within_s=60,
                    what="the write is a dead letter",
                )
        finally:
            self.reason.unlink()


@contextmanager
def picky_node(folder: Path) -> Iterator[PickyNode]:
    """Start a node with the store below, installed as a plugin for that node alone."""
    about = folder / "picky_store-1.dist-info"
    about.mkdir()
    (about / "METADATA").write_text("Metadata-Version: 2.1\nName: picky-store\nVersion: 1\n")
    (about / "entry_points.txt").write_text("[kvcore.plugins]\nstore-picky = tests.picky_node\n")
    reason = folder / "reason"
    settings = {"profile": "memory", "store.backend": "picky", "store.picky.reason": str(reason)}
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", os.pathsep.join((str(folder), str(_ROOT))))
        with running_node(settings) as process:
            yield PickyNode(process, reason)


class PickySettings(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The path of the file."""

    reason: str


class PickyStore(MemoryStore):
    """A store in memory that refuses every write while there is a reason."""

    def __init__(self, reason: Path) -> None:
        super().__init__()
        self._reason = reason

    async def apply(self, mutations: Sequence[Mutation]) -> Sequence[Outcome]:
        if self._reason.exists():
            reason = self._reason.read_text(encoding="utf-8")
            return [Outcome(Verdict.REJECTED, reason=reason) for _ in mutations]
        return await super().apply(mutations)


@asynccontextmanager
async def open_picky(settings: PickySettings) -> AsyncIterator[PickyStore]:
    """Yield an empty store."""
    yield PickyStore(Path(settings.reason))


@hookimpl
def kvcore_stores() -> list[Factory[Store]]:
    """Give the store "picky"."""
    return [Factory(name="picky", backend=PickyStore, settings=PickySettings, open=open_picky)]
