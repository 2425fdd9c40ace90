"""Runs API nodes and workers as separate processes against existing servers."""

import json
import re
from collections.abc import Callable, Mapping, Sequence
from http import HTTPStatus
from pathlib import Path
from typing import Final

import msgspec

from deploy.servers.group import ServerGroup
from deploy.servers.nodes import NodeProcess
from deploy.servers.ports import HOST, free_port
from deploy.servers.process import ServerError, wait_until
from kvcore import __version__
from kvcore.config.settings import CacheSettings
from kvcore.wire.health import Health

SettingValue = str | bool | int | float | Sequence[str]
"""A TOML setting value. Strings are never parsed as other types."""

Flags = Callable[[str], Sequence[str]]
"""Returns more command-line arguments for the process with a given name."""

_HEALTHY_TIMEOUT_S: Final = 30.0
_CACHE_LAG: Final = re.compile(r"^kvcore_cache_invalidation_lag_seconds (\S+)$", re.MULTILINE)
_MAX_CACHE_LAG_S: Final = CacheSettings(backend="").max_staleness_s


class Service(ServerGroup):
    """API nodes and workers that share a settings file.

    Only the owner can read the file, because it contains passwords.

    Each process listens on its own port of 127.0.0.1 and keeps it across restarts. `start` waits until every node can
    use all its tiers, even if a plugin reports a problem. `wait_until_healthy` and `restore` wait until no node reports
    any problem.

    Args:
        settings: Values by path, such as {"profile": "memory"}. Excludes listen addresses.
        nodes: Number of API nodes.
        workers: Number of workers. Workers need a shared queue, cache and store.
        folder: See `ServerGroup`.
        flags: Returns the additional arguments of a process, for settings that differ between processes.
        overrides: Texts by path, which each process parses as those of `--set`. They are not in the settings file,
            because TOML needs the type of a value. Other users cannot see them.
        environment: Variables to add to those of each process.
        working_folder: The folder at which relative paths begin. Default: a folder for each process.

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
        overrides: Mapping[str, str] | None = None,
        environment: Mapping[str, str] | None = None,
        working_folder: Path | None = None,
    ) -> None:
        super().__init__(folder)
        self.config = self.folder / "kvcore.toml"
        self.config.touch(mode=0o600)
        self.config.write_text(_toml({"http.host": HOST, "worker.host": HOST, **settings}), encoding="utf-8")

        def create_process(name: str, command: str) -> NodeProcess:
            return NodeProcess(
                name,
                [command, f"--config={self.config}", *flags(name)],
                folder=self.folder / name,
                port=free_port(),
                environment=environment,
                working_folder=working_folder,
                private_arguments=[f"--set={path}={text}" for path, text in (overrides or {}).items()],
            )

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

    def start(self) -> None:
        """Start any stopped processes, and wait until every node can use all its tiers.

        Raises:
            ServerError: a process did not become ready in time.
        """
        self._start_processes()
        wait_until(
            lambda: all(map(_can_use_tiers, self.nodes)),
            timeout_s=_HEALTHY_TIMEOUT_S,
            what="every node can use all its tiers",
        )

    def restore(self) -> None:  # noqa: D102 - documented in the base class
        super().restore()
        self.wait_until_healthy()

    def wait_until_healthy(self) -> None:  # noqa: D102 - documented in the base class
        wait_until(self._is_healthy, timeout_s=_HEALTHY_TIMEOUT_S, what="every node is healthy")

    def _is_healthy(self) -> bool:
        for node in self.nodes:
            _, health = node.get("/health")
            if json.loads(health)["status"] != "healthy":
                raise ServerError(f"{node.name}: {health}")
        return True


def _can_use_tiers(node: NodeProcess) -> bool:
    """Return True if a node is ready and nothing is wrong with its tiers. Otherwise raise ServerError with its report.

    The status "degraded" does not tell, because the problem of a plugin causes it too, and may last.
    """
    status, text = node.get("/health")
    if status == HTTPStatus.UNAUTHORIZED:  # with auth.open_health = false, only the readiness is public
        return _check_readiness(node)

    if status != HTTPStatus.OK:
        raise ServerError(f"{node.name}: {text}")

    health = msgspec.convert(json.loads(text), Health)
    if health.status == "healthy":
        return True

    has_faulty_tier = any(
        tier.status != "up" or tier.breaker != "closed" or tier.reads_only or tier.warnings
        for tier in health.components.values()
    )
    if has_faulty_tier or _is_cache_unconfirmed(node):
        raise ServerError(f"{node.name}: {text}")
    return _check_readiness(node)


def _check_readiness(node: NodeProcess) -> bool:
    status, text = node.get("/health/ready")
    if status != HTTPStatus.OK:
        raise ServerError(f"{node.name}: {text}")
    return True


def _is_cache_unconfirmed(node: NodeProcess) -> bool:
    """Return True if the metrics show a lag. /health has it only as a sentence, and /metrics may need a token."""
    _, metrics = node.get("/metrics")
    lag = _CACHE_LAG.search(metrics)
    return lag is not None and float(lag[1]) > _MAX_CACHE_LAG_S


def _toml(settings: Mapping[str, SettingValue]) -> str:
    """Return the settings as TOML. A JSON value is valid TOML, except that TOML requires the escape for DEL."""
    lines = (f"{path} = {json.dumps(value, ensure_ascii=False)}\n" for path, value in settings.items())
    return "".join(lines).replace("\x7f", "\\u007f")
