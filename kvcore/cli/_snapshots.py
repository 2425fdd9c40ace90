"""The queries of `kvctl doctor --url`. Errors are returned, not raised.

The state of the processes comes from the cluster view, as in `kvctl status`. A node is also asked for its health, which
needs no token, and for what the view does not have, such as its settings.
"""

import asyncio
from collections.abc import Awaitable, Iterable, Sequence
from typing import Any, Final

import msgspec

from kvcore.cli._connection import Connection, format_error
from kvcore.client import (
    AsyncClient,
    Cluster,
    ClusterProcess,
    Health,
    Plugins,
    QueueStats,
    Retries,
    Setting,
)
from kvcore.errors import KvcoreError, UnauthenticatedError, UnavailableError

_REQUEST_TIMEOUT_S: Final = 8.0
"""The slowest query is the lag, which a node measures for up to 5 seconds."""
_TOTAL_TIMEOUT_S: Final = 10.0
"""The timeout for a complete response, in case it arrives very slowly or never ends."""
_MAX_AHEAD_S: Final = 60.0
"""The default of clock.max_ahead_s."""


async def _result_or_error[T](call: Awaitable[T]) -> T | KvcoreError:
    """Return the result of a call, or its error."""
    try:
        async with asyncio.timeout(_TOTAL_TIMEOUT_S):
            return await call
    except TimeoutError:
        return UnavailableError(f"the response was not complete after {_TOTAL_TIMEOUT_S:g} s")
    except UnauthenticatedError as error:
        return error.with_message(format_error(error))
    except KvcoreError as error:
        return error


def find_processes(views: Iterable[Cluster | KvcoreError]) -> dict[str, ClusterProcess]:
    """Return the processes of cluster views by id, each with its newest report. Leave out those that were stopped."""
    processes = [process for view in views if isinstance(view, Cluster) for process in view.processes]
    newest: dict[str, ClusterProcess] = {}
    for process in processes:
        if process.id not in newest or process.age_s < newest[process.id].age_s:
            newest[process.id] = process
    return {process.id: process for process in newest.values() if process.status != "stopped"}


class NodeSnapshot(msgspec.Struct, frozen=True, kw_only=True):
    """All responses of a node or worker."""

    url: str
    health: Health | KvcoreError
    cluster: Cluster | KvcoreError
    settings: list[Setting] | KvcoreError
    plugins: Plugins | KvcoreError
    queue: QueueStats | KvcoreError
    lag_s: float | KvcoreError

    @property
    def is_worker(self) -> bool:
        """Whether it is a worker. Only nodes have limits for keys and values."""
        return isinstance(self.health, Health) and self.health.limits is None

    @property
    def max_ahead_s(self) -> float:
        """How far versions may be ahead of its clock."""
        return float(self.get_setting("clock.max_ahead_s") or _MAX_AHEAD_S)

    def get_setting(self, setting: str) -> Any:
        """Return the value of a setting, or None if it is not known."""
        if isinstance(self.settings, KvcoreError):
            return None
        return next((entry.value for entry in self.settings if entry.setting == setting), None)


async def take_snapshots(urls: Sequence[str], connection: Connection) -> list[NodeSnapshot]:
    """Query nodes and workers, all at the same time.

    Raises:
        RequestError: a URL or the token is not valid.
        SettingsError: a file for TLS cannot be used.
    """
    return await asyncio.gather(*(_take_snapshot(url, connection) for url in dict.fromkeys(urls)))


async def _take_snapshot(url: str, connection: Connection) -> NodeSnapshot:
    retries = Retries(tries=1, try_timeout_s=_REQUEST_TIMEOUT_S, deadline_s=_REQUEST_TIMEOUT_S)
    async with AsyncClient(
        url, token=connection.token, retries=retries, ssl_context=connection.load_tls(url)
    ) as client:
        health, cluster, settings, plugins, queue, lag_s = await asyncio.gather(
            _result_or_error(client.health()),
            _result_or_error(client.admin.cluster()),
            _result_or_error(client.admin.config()),
            _result_or_error(client.admin.plugins()),
            _result_or_error(client.admin.queue()),
            _result_or_error(client.admin.lag()),
        )

    return NodeSnapshot(
        url=url, health=health, cluster=cluster, settings=settings, plugins=plugins, queue=queue, lag_s=lag_s
    )
