"""A node whose store can be made to reject writes, for tests of dead letters.

The node loads this module as a plugin.
"""

import asyncio
import os
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgspec
import pytest

from deploy.servers.nodes import NodeProcess, running_node
from deploy.servers.process import wait_until
from kvcore.backends.factory import BackendFactory
from kvcore.backends.store import Store
from kvcore.client import Client
from kvcore.hookspecs import hookimpl
from kvcore.model import ApplyResult, ApplyStatus, Mutation
from kvcore.node.tiers.bisection import PROBE
from kvcore_store_memory import MemoryStore

_ROOT: Final = Path(__file__).parents[2]
_SLOW_FILE: Final = "slow"


class PoisonNode(NamedTuple):
    """A node on the memory profile whose store refuses writes while the file `reason` exists."""

    process: NodeProcess
    reason: Path

    @property
    def url(self) -> str:
        """The URL of the node."""
        return self.process.url

    def slow_down(self) -> None:
        """Let each transaction of the store take a second from now on."""
        self.reason.with_name(_SLOW_FILE).touch()

    def dead_letter(self, key: str, value: object, reason: str) -> None:
        """Make the store reject an accepted write, so that it becomes a dead letter."""
        with Client(self.url) as client:
            self.put_and_reject(client, key, value, reason)

    def put_and_reject(self, client: Client, key: str, value: object, reason: str) -> str:
        """Do what `dead_letter` does through a given client, and return the version of the write."""
        self.reason.touch()  # hold the write back, because a node that already knows of the rejection returns 400
        try:
            version = client.put(key, value, ack="accepted").version
            self.reason.write_text(reason, encoding="utf-8")
            wait_until(
                lambda: any(letter.version == version for letter in client.admin.dead_letters(1000)),
                timeout_s=60,
                what="the write is a dead letter",
            )
        finally:
            self.reason.unlink()
        return version


@contextmanager
def poison_node(folder: Path) -> Iterator[PoisonNode]:
    """Start a node with the store below, installed as a plugin for that node alone."""
    dist_info = folder / "rejecting_store-1.dist-info"
    dist_info.mkdir()
    (dist_info / "METADATA").write_text("Metadata-Version: 2.1\nName: rejecting-store\nVersion: 1\n")
    (dist_info / "entry_points.txt").write_text("[kvcore.plugins]\nstore-rejecting = tests.support.poison_node\n")
    reason = folder / "reason"
    settings = {"profile": "memory", "store.backend": "rejecting", "store.rejecting.reason": str(reason)}
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", os.pathsep.join((str(folder), str(_ROOT))), prepend=os.pathsep)
        with running_node(settings) as process:
            yield PoisonNode(process, reason)


class RejectingStoreSettings(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """`reason` is the path of the file that contains the rejection reason."""

    reason: str


class RejectingStore(MemoryStore):
    """A store in memory that refuses every write while the reason file exists. While the file is empty, writes wait."""

    def __init__(self, reason: Path) -> None:
        super().__init__()
        self._reason = reason

    async def apply(self, mutations: Sequence[Mutation]) -> Sequence[ApplyResult]:
        while self._reason.exists():
            if reason := self._reason.read_text(encoding="utf-8"):
                # An open console measures the lag meanwhile, and its probe must not become a dead letter too.
                (probed,) = await super().apply([PROBE])
                rejected = ApplyResult(ApplyStatus.REJECTED, reason=reason)
                return [probed if mutation.key == PROBE.key else rejected for mutation in mutations]
            await asyncio.sleep(0.005)  # the test writes the file from another process
        return await super().apply(mutations)

    async def transact(self, *arguments: Any, **options: Any) -> Any:
        if self._reason.with_name(_SLOW_FILE).exists():
            await asyncio.sleep(1)  # imitates a distant database
        return await super().transact(*arguments, **options)


@asynccontextmanager
async def open_rejecting_store(settings: RejectingStoreSettings) -> AsyncIterator[RejectingStore]:
    """Yield an empty store."""
    yield RejectingStore(Path(settings.reason))


@hookimpl
def kvcore_stores() -> list[BackendFactory[Store]]:
    """Provide the store "rejecting"."""
    return [
        BackendFactory(
            name="rejecting", backend=RejectingStore, settings=RejectingStoreSettings, open=open_rejecting_store
        )
    ]
