"""What `kvctl doctor` checks on the servers of the database."""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import AsyncIterator
from typing import Final, Literal

import psycopg

from kvcore.backends import Diagnosis, Finding
from kvcore_store_cockroach.connection import Connection, connect
from kvcore_store_cockroach.errors import explain
from kvcore_store_cockroach.schema import check
from kvcore_store_cockroach.settings import CockroachSettings

__all__ = ("diagnose",)

_CHECKS_S: Final = 3.0
"""How long the checks of one server may take."""
_REFUSALS: Final = (
    # Why a connection failed, by the message: the driver has no code for it. The first pattern that matches counts.
    ("no answer", "the server does not answer: check it and the network, or raise store.cockroach.connect_timeout_s"),
    ("resolve host", "the host name is unknown: correct store.cockroach.hosts or the name service"),
    ("connection refused", "no server listens at this address: start it, or correct store.cockroach.hosts"),
    ("has the encoding", "the database is not in UTF-8: create one with ENCODING 'UTF8' TEMPLATE template0"),
    ("database .* not exist", "the database does not exist: run CREATE DATABASE, then `kvctl store migrate`"),
    ("too many|connection slots", "the server has no free connection: lower store.cockroach.connections"),
    ("starting up|shutting down|recovery|not accepting", "the server is starting or stopping: wait, or see its log"),
    ("not support SSL", 'the server does not offer TLS: enable it there, or set store.cockroach.tls = "disable"'),
    ("SSL .*required|secure mode", 'the server requires TLS: set store.cockroach.tls = "verify-full"'),
    ("pg_hba", "the server allows no such connection: set store.cockroach.tls, or change pg_hba.conf"),
    ("certificate|ssl", "the TLS handshake failed: check store.cockroach.ca_file and the names in the certificate"),
    ("password|role|user", "the login failed: check store.cockroach.username and store.cockroach.password"),
    ("", "the connection failed: check store.cockroach.hosts and the network"),
)


async def diagnose(settings: CockroachSettings) -> Diagnosis:
    """Check each server: whether it accepts a connection, and whether the store can read and write there."""
    ahead_ms: dict[str, int] = {}
    findings = await asyncio.gather(*(_check_server(settings, host, ahead_ms) for host in settings.hosts))
    working = [host for host, finding in zip(settings.hosts, findings, strict=True) if finding.level != "error"]
    if working:
        try:
            async with await connect(settings, working[0]) as connection, asyncio.timeout(_CHECKS_S):
                findings += [finding async for finding in _check_feed(connection)]
        except (TimeoutError, psycopg.Error) as error:
            evidence = str(explain(error)) if isinstance(error, psycopg.Error) else f"no answer within {_CHECKS_S:g} s"
            remedy = "check the privileges of the user, and look for long transactions on the tables of kvcore"
            findings.append(_about_feed("error", "the change log cannot be used", evidence, remedy))
    return Diagnosis(findings=findings, ahead_ms=ahead_ms)


async def _check_feed(connection: Connection) -> AsyncIterator[Finding]:
    """Yield what holds the change feed back."""
    if connection.server.kind == "CockroachDB":
        if await connection.run("may_log") != [(True,)]:
            raise psycopg.errors.InsufficientPrivilege("missing: UPDATE on change_lanes")
        await connection.run("log_ends")
        return
    if await connection.run("triggers") != [(True,)]:
        remedy = "run ALTER TABLE kv ENABLE TRIGGER USER, then TRUNCATE changes, so that watchers start again"
        yield _about_feed("error", "writes are not logged", "a trigger on the table kv is disabled or missing", remedy)
    for pid, user, application, age_s, locked in await connection.run("long_transactions"):
        yield _about_feed(
            "warning",
            f"a transaction holds locks on {locked}, so writes and their events may wait"
            if locked
            else "a long transaction keeps the log from being vacuumed, but does not delay events",
            f"process {pid} of user {user}, application {application!r}"
            + (f", open for {age_s:.0f} s" if age_s else ""),
            f"let it finish, or end it with SELECT pg_terminate_backend({pid})",
        )


def _about_feed(level: Literal["warning", "error"], what: str, evidence: str, remedy: str) -> Finding:
    return Finding(level=level, about="change feed", what=what, evidence=evidence, remedy=remedy)


async def _check_server(settings: CockroachSettings, host: str, ahead_ms: dict[str, int]) -> Finding:
    about = f"database server {host}"
    try:
        async with await connect(settings, host) as connection, asyncio.timeout(_CHECKS_S):
            before_s = time.time()
            ((server_ms,),) = await connection.run("now")
            ahead_ms[host] = int(server_ms - (before_s + time.time()) / 2 * 1000)
            await check(connection)
            if missing := await connection.run("privileges"):
                rights = ", ".join(f"{privilege} on {table}" for table, privilege in missing)
                raise psycopg.errors.InsufficientPrivilege(f"missing: {rights}")
            await connection.run("ping")
    except TimeoutError:
        what = "the server accepts connections, but does not finish statements"
        evidence = f"a small read and write took more than {_CHECKS_S:g} s"
        remedy = "check that a majority of the servers runs (`cockroach node status`), and what locks the tables"
    except psycopg.Error as error:
        failure = explain(error)
        reason, evidence = failure.reason, failure.evidence
        if error.sqlstate is None:
            reason = next(reason for pattern, reason in _REFUSALS if re.search(pattern, evidence, re.IGNORECASE))
        what, _, remedy = reason.partition(": ")
    else:
        if connection.server.is_supported:
            return Finding(level="ok", about=about, what=f"{connection.server} reads and writes")
        what, remedy = "the server is too old", "update to CockroachDB 21.2, PostgreSQL 15 or later"
        return Finding(level="warning", about=about, what=what, evidence=str(connection.server), remedy=remedy)
    return Finding(level="error", about=about, what=what, evidence=evidence, remedy=remedy)
