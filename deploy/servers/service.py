"""Runs API nodes and workers as separate processes against existing servers."""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Final

from deploy.servers.group import ServerGroup
from deploy.servers.nodes import NodeProcess
from deploy.servers.ports import HOST, free_port
from deploy.servers.process import ServerError, wait_until
from kvcore import __version__

SettingValue = str | bool | int | float | Sequence[str]
"""A TOML setting value. Strings are never parsed as other types."""

Flags = Callable[[str], Sequence[str]]
"""Returns more command-line arguments for the process with a given name."""

_HEALTHY_TIMEOUT_S: Final = 30.0


class Service(ServerGroup):
    """API nodes and workers that share a settings file.

    Only the owner can read the file, because it contains passwords.

    Each process listens on its own port of 127.0.0.1 and keeps it across restarts. The group is healthy when all
    tiers of every node are healthy.

    Args:
        settings: Values by path, such as {"profile": "memory"}. Excludes listen addresses.
        nodes: Number of API nodes.
        workers: Number of workers. Workers need a shared queue, cache and store.
        folder: See `ServerGroup`.
        flags: Returns the additional arguments of a process, for settings that differ between processes.

    Attributes:
        nodes: The API nodes.
        workers: The workers.
        config: The settings file, which `kvctl --config` also accepts.
    """

    kind = "kvcore"

    def __init__(
        self,
        settings: Mapping[str, SettingValue],
        *,
        nodes: int = 1,
        workers: int = 0,
        folder: Path | None = None,
        flags: Flags = lambda _: (),
    ) -> None:
        super().__init__(folder)
        self.config = self.folder / "kvcore.toml"
        self.config.touch(mode=0o600)
        self.config.write_text(_toml({"http.host": HOST, "worker.host": HOST, **settings}), encoding="utf-8")

        def create_process(name: str, command: str) -> NodeProcess:
            arguments = [command, f"--config={self.config}", *flags(name)]
            return NodeProcess(name, arguments, folder=self.folder / name, port=free_port())

        self.nodes = tuple(create_process(f"node-{number}", "serve") for number in range(1, nodes + 1))
        self.workers = tuple(create_process(f"worker-{number}", "worker") for number in range(1, workers + 1))
        self.processes = (*self.workers, *self.nodes)

    @property
    def version(self) -> str:
        """`kvcore` and its version."""
        return f"kvcore {__version__}"

    @property
    def urls(self) -> list[str]:
        """The node URLs, such as ["http://127.0.0.1:8000"]."""
        return [node.url for node in self.nodes]

    def _find_executables(self) -> None:
        """Do nothing: the service uses the current interpreter."""

    def wait_until_healthy(self) -> None:  # noqa: D102 - documented in the base class
        wait_until(self._is_healthy, timeout_s=_HEALTHY_TIMEOUT_S, what="all tiers of every node are healthy")

    def _is_healthy(self) -> bool:
        for node in self.nodes:
            _, health = node.get("/health")
            if json.loads(health)["status"] != "healthy":
                raise ServerError(f"{node.name}: {health}")
        return True


def _toml(settings: Mapping[str, SettingValue]) -> str:
    """Return the settings as TOML. A JSON value is valid TOML, except that TOML requires the escape for DEL."""
    lines = (f"{path} = {json.dumps(value, ensure_ascii=False)}\n" for path, value in settings.items())
    return "".join(lines).replace("\x7f", "\\u007f")
