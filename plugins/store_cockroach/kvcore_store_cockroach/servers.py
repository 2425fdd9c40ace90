"""Asks all database servers for their state, for the cluster view."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

import psycopg
from psycopg.rows import TupleRow

from kvcore.backends import ServerState
from kvcore.errors import UnavailableError
from kvcore_store_cockroach.connection import Connection, Server
from kvcore_store_cockroach.errors import format_error
from kvcore_store_cockroach.pool import Database
from kvcore_store_cockroach.sql import statement
from kvcore_store_cockroach.target import Target

__all__ = ("ask_servers",)


async def ask_servers(database: Database, target: Target) -> Sequence[ServerState]:
    """Return the state of each host in the settings."""

    async def ask(host: str) -> ServerState:
        try:
            # With one host the pool will do. A new connection might take the last one that the server allows.
            query = database.run("server_role") if len(target.hosts) == 1 else _ask_directly(target, host)
            async with asyncio.timeout(target.timeout_s):
                ((version, is_standby),) = await query
        except TimeoutError:
            detail = f"no reply within {target.timeout_s:g} s"
        except psycopg.Error as error:
            detail = format_error(error)
        except (UnavailableError, UnicodeError) as error:  # the latter for a host name that cannot be resolved
            detail = str(error).removeprefix(f"{host}: ")
        else:
            server = Server.parse(version)
            role = "node" if server.kind == "CockroachDB" else "standby" if is_standby else "primary"
            return ServerState(address=host, role=role, status="up", version=str(server))
        return ServerState(address=host, role="server", status="down", detail=detail)

    return await asyncio.gather(*map(ask, target.hosts))


async def _ask_directly(target: Target, host: str) -> Sequence[TupleRow]:
    connection = await Connection.connect(autocommit=True, **target.parameters_for(host))
    try:
        return (await connection.run_script(statement("server_role")))[0]
    finally:
        await connection.close()
