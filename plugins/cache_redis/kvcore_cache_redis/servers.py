"""Asks all Redis servers and Sentinels for their state, for the cluster view."""

import asyncio
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple

from redis import exceptions
from redis.asyncio import Redis

from kvcore.plugin import ServerState
from kvcore_cache_redis.connection import Connector, close
from kvcore_cache_redis.errors import DRIVER_ERRORS, explain
from kvcore_cache_redis.settings import Address, RedisSettings

_TIMEOUT_S: Final = 1.0


class _Layout(NamedTuple):
    """The servers that a Sentinel knows. Each failover increases the `epoch`.

    A Sentinel lists the former master as a replica, even if it is dead. So `replicas` has only those of the `others`
    that have told the Sentinel since the last failover which master they follow.
    """

    epoch: int
    master: Address
    others: frozenset[Address]
    replicas: frozenset[Address] = frozenset()


class ServerSurvey:
    """Asks the servers over connections of its own, which it opens on first use."""

    def __init__(self, settings: RedisSettings) -> None:
        self._master_name = settings.master_name
        self._connector = Connector(settings)
        sentinel_connector = Connector(settings, to_sentinels=True)
        self._sentinels = {address: sentinel_connector.client(address) for address in settings.sentinel_addresses}
        self._clients: dict[Address, Redis] = {}
        url = settings.parsed_url
        self._layout = None if url is None else _Layout(0, url.address, frozenset())

    async def run(self) -> Sequence[ServerState]:
        """Return the states of the servers, sorted by address, followed by the states of the Sentinels.

        If no Sentinel replies, ask the servers that they last named.
        """
        replies = await asyncio.gather(*map(self._ask_sentinel, self._sentinels))
        layouts = [layout for _, layout in replies if layout is not None]
        # Each failover increases the epoch, so the highest epoch is the newest view.
        layout = max(layouts, key=lambda layout: layout.epoch, default=self._layout)
        self._layout = layout
        # `others` may include the master. The role "master" then wins.
        roles = {} if layout is None else dict.fromkeys(layout.others, "replica") | {layout.master: "master"}

        unused_clients = [self._clients.pop(address) for address in self._clients.keys() - roles.keys()]
        await asyncio.gather(*map(close, unused_clients))

        servers = await asyncio.gather(*(self._ask_server(address, role) for address, role in sorted(roles.items())))
        return [*servers, *(state for state, _ in replies)]

    async def aclose(self) -> None:
        """Close all connections."""
        await asyncio.gather(*map(close, (*self._sentinels.values(), *self._clients.values())))

    async def _ask_sentinel(self, address: Address) -> tuple[ServerState, _Layout | None]:
        """Return the state of a Sentinel, and the servers that it knows, or None if it names no master."""
        client = self._sentinels[address]
        name = self._master_name
        try:
            async with asyncio.timeout(_TIMEOUT_S):
                info = await _read_info(client)
                async with client.pipeline(transaction=False) as pipeline:
                    # During a failover, only the first command returns the new address.
                    pipeline.sentinel_get_master_addr_by_name(name)
                    pipeline.sentinel_master(name)
                    pipeline.sentinel_slaves(name)
                    master_address, master, replicas = await pipeline.execute(raise_on_error=False)
        except DRIVER_ERRORS as error:
            return _down(address, "sentinel", error), None

        # The pipeline returns the error of a failed command in place of its reply.
        if not isinstance(master_address, tuple) or not isinstance(master, dict):
            return _state(address, "sentinel", info, f"it does not name the master {name!r}"), None

        known = [master, *(replicas if isinstance(replicas, list) else ())]  # an ACL may forbid listing the replicas
        others = frozenset(Address(server["ip"], server["port"]) for server in known)
        followers = frozenset(
            Address(each["ip"], each["port"]) for each in known if each.get("master-host", "?") != "?"
        )
        layout = _Layout(master["config-epoch"], Address(*master_address), others, followers)
        problem = "a failover is in progress" if "failover_in_progress" in master["flags"] else ""
        return _state(address, "sentinel", info, problem), layout

    async def _ask_server(self, address: Address, role: str) -> ServerState:
        if address not in self._clients:
            self._clients[address] = self._connector.client(address)

        try:
            async with asyncio.timeout(_TIMEOUT_S):
                info = await _read_info(self._clients[address])
        except DRIVER_ERRORS as error:
            is_role_known = role == "master" or (self._layout is not None and address in self._layout.replicas)
            return _down(address, role if is_role_known else "server", error)

        problem = ""
        opposite_role = "slave" if role == "master" else "master"
        if info.get("role") == opposite_role:
            problem = f"it does not act as a {role}"
        elif info.get("master_link_status") == "down":
            problem = "it is not connected to the master"
        return _state(address, role, info, problem)


async def _read_info(client: Redis) -> dict[str, Any]:
    """Return the reply to INFO, or nothing if the server forbids that command."""
    with suppress(exceptions.ResponseError):
        return dict(await client.info())
    return {}


def _state(address: Address, role: str, info: dict[str, Any], problem: str) -> ServerState:
    product = "Valkey" if "valkey_version" in info else "Redis"
    number = info.get(f"{product.lower()}_version")
    return ServerState(
        address=str(address),
        role=role,
        status="degraded" if problem else "up",
        version=f"{product} {number}" if number else "",
        detail=problem,
    )


def _down(address: Address, role: str, error: Exception) -> ServerState:
    explanation, _ = explain(error)
    return ServerState(address=str(address), role=role, status="down", detail=explanation)
