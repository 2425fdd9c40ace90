"""What `kvctl doctor` checks on the servers of the database."""

import asyncio
import re
import time
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Final, Literal

import psycopg
from msgspec.structs import replace
from psycopg.sql import Identifier

from kvcore.plugin import Diagnosis, Finding, IdentityTracker, SettingsError
from kvcore_store_cockroach.connection import Connection, Server, connect
from kvcore_store_cockroach.dangers import describe_dangers
from kvcore_store_cockroach.errors import CHANGED_TABLE, NO_FREE_CONNECTION, PLAIN_TEXT, StandbyError, classify_error
from kvcore_store_cockroach.public_grants import list_revocations
from kvcore_store_cockroach.schema import check_privileges, tables
from kvcore_store_cockroach.servers import describe_mismatch, identify, observe
from kvcore_store_cockroach.settings import PgwireSettings
from kvcore_store_cockroach.target import ServerAddress, Target

_CHECK_TIMEOUT_S: Final = 3.0
"""How long the checks of one server may take."""
_MAX_GC_TTL_S: Final = 3600
"""CockroachDB should not keep the old versions of rows for longer. Its default is four hours."""
_LICENCE_REMINDER: Final = Finding(
    level="ok",
    subject="licence",
    summary="not checked. Without a licence key, a CockroachDB cluster allows only 5 concurrent transactions after its "
    "first 7 days. An administrator can see the key with `SHOW CLUSTER SETTING enterprise.license`",
)
"""The user of kvcore may not read cluster settings. See https://www.cockroachlabs.com/docs/stable/licensing-faqs."""
_STOP_ONE: Final = "stop the server that was replaced, or make it a standby"
_CONNECTION_ERRORS: Final = (
    # Patterns for the message of a failed connection, because the driver gives no error code for it. Each has a text
    # "summary: remedy". The first pattern that matches is used.
    ("no reply", "the server does not reply: check it and the network, or raise store.{backend}.connect_timeout_s"),
    ("resolve host", "the host name is unknown: correct {hosts} or the name service"),
    ("connection refused|on socket .* no such file", "no server listens at this address: start it, or correct {hosts}"),
    ("has the encoding", "the database is not in UTF-8: create one with ENCODING 'UTF8' LOCALE 'C' TEMPLATE template0"),
    (
        "database .* not exist|no such database",
        "the database does not exist: run `CREATE DATABASE {database} OWNER {user}`, then `kvctl store migrate`",
    ),
    (
        "permission denied for database",
        "the user may not connect: run `GRANT CONNECT ON DATABASE {database} TO {user}`",
    ),
    (
        NO_FREE_CONNECTION,
        "the server has no free connection: raise its limit, or lower store.{backend}.max_connections",
    ),
    ("starting up|shutting down|recovery|not accepting", "the server is starting or stopping: wait, or see its log"),
    ("startup parameter", "the pooler refuses a parameter: remove it from store.{backend}.url"),
    ("authentication failed", "the login failed: check {login}"),
    ("not support SSL", "the server does not offer TLS: enable it there, or {disable_tls}"),
    ("SSL .*required|secure mode", 'the server requires TLS: set {tls} to "verify-full"'),
    ("pg_hba", "the server allows no such connection: set {tls}, or change pg_hba.conf"),
    (
        "does not match host name|host name from server certificate",
        "the server's certificate lacks this host name: connect by a name that it has. Or, if its authority signs only "
        "your own servers, as on Cloud SQL, {skip_host_name}",
    ),
    (
        "certificate|ssl",
        "the TLS handshake failed: check {ca_file}, the names in the certificate, and whether a certificate has expired",
    ),
    ("password|role|user", "the login failed: check {login}"),
    ("", "the connection failed: check {hosts} and the network"),
)
_STATEMENT_ERRORS: Final = (
    # Patterns for failed statements that have a more exact remedy than `classify_error` gives.
    ("is a standby", "the server is a standby, and no primary was reached: add the primary to {hosts}, or promote it"),
    ("row-level security", "row security may hide keys: run `{disable_row_security}`"),
    (
        "42501",
        "the user lacks privileges: run `GRANT USAGE ON SCHEMA {schema} TO {user}; "
        "GRANT SELECT, INSERT, UPDATE, DELETE ON TABLE {tables} TO {user}`",
    ),
    (
        "25006",
        "the database is read-only: check that its disk is not full, then run `SET default_transaction_read_only = off` "
        "and `ALTER ROLE {user} IN DATABASE {database} SET default_transaction_read_only = off`",
    ),
    ("(relation|column) .* does not exist", CHANGED_TABLE),
)


async def diagnose(settings: PgwireSettings) -> Diagnosis:
    """Check each server: whether it accepts a connection, and whether the store can read and write there."""
    try:
        target = Target.from_settings(settings)
    except SettingsError as error:
        summary, _, remedy = str(error).partition(": ")
        finding = Finding(
            level="error", subject="database", summary=summary, evidence="it cannot be parsed", remedy=remedy
        )
        return Diagnosis(findings=[finding])

    return await _Doctor(settings, target).run()


def _by_host(servers: Mapping[ServerAddress, Finding]) -> Iterator[Finding]:
    """Yield the findings for each host.

    A host name often has an address that nothing listens on, such as the IPv6 address of "localhost". Such an address
    is left out, unless no address of the host accepts connections.
    """
    for host in dict.fromkeys(address.host for address in servers):
        findings = [finding for address, finding in servers.items() if address.host == host]
        listening = [each for each in findings if "connection refused" not in each.evidence.lower()]
        first, *others = listening or findings[:1]
        # Several findings keep their addresses as subjects. A single finding is named after the host.
        if others:
            yield from (first, *others)
        else:
            yield replace(first, subject=f"database server {host}")


def _describe_tls_settings(settings: PgwireSettings, target: Target) -> dict[str, str]:
    """Return the placeholders for TLS. They name the place that has chosen the authority, which may be a variable."""
    table = f"store.{settings.backend}"
    tls = f"sslmode in {table}.url" if settings.url else f"{table}.tls"
    ca_file = target.ca_source or f"{table}.tls_ca_file"

    disable_tls = f'set {tls} to "disable"'
    if target.ca_source:  # for example, PGSSLROOTCERT=system enforces verify-full in every mode
        disable_tls = f"remove {target.ca_source} and {disable_tls}"
    return {
        "tls": tls,
        "ca_file": ca_file,
        "disable_tls": disable_tls,
        "skip_host_name": f'set {tls} to "verify-ca", with the file of that authority in {ca_file}',
    }


class _Doctor:
    """One run of the checks."""

    def __init__(self, settings: PgwireSettings, target: Target) -> None:
        self._settings = settings
        self._target = target
        self._tracker = IdentityTracker()
        self._reached: dict[ServerAddress, Connection] = {}
        self._ahead_ms: dict[str, int] = {}
        self._standbys: set[ServerAddress] = set()
        self._primaries: dict[str, str] = {}  # the address of each primary by its start time, which identifies it
        self._findings: list[Finding] = []  # findings about the database as a whole, not about one server

        table = f"store.{settings.backend}"
        self._placeholders = {
            "backend": settings.backend,
            "hosts": f"{table}.url" if settings.url else f"{table}.hosts",
            "login": f"{table}.{'url' if settings.url else 'username'} and {table}.password",
            "user": Identifier(target.parameters["user"]).as_string(),
            "database": Identifier(target.parameters["dbname"]).as_string(),
            **_describe_tls_settings(settings, target),
        }
        self._set_table_placeholders(target.schema or "public", Server("PostgreSQL", ()))

    async def run(self) -> Diagnosis:
        addresses = await self._target.resolve()
        server_findings = await asyncio.gather(*map(self._check_server, addresses))
        finding_by_address = dict(zip(addresses, server_findings, strict=True))

        has_reached_primary = bool(self._ahead_ms)
        if has_reached_primary:
            # `_check_server` has reported each standby as an error, but beside a primary it is normal.
            for address in self._standbys:
                finding_by_address[address] = Finding(
                    level="ok", subject=finding_by_address[address].subject, summary="a standby, used once promoted"
                )

        # Only now is the newest identity known. Report the servers that have an older or a different database.
        for address, connection in self._reached.items():
            problem = describe_mismatch(connection.identity, self._tracker)
            if problem:
                summary, _, remedy = problem.partition(": ")
                remedy = _STOP_ONE if len(self._primaries) > 1 else remedy
                evidence = f"its identity is {connection.identity}, and the newest is {self._tracker.newest}"
                subject = finding_by_address[address].subject
                finding_by_address[address] = Finding(
                    level="error", subject=subject, summary=summary, evidence=evidence, remedy=remedy
                )

        if len(self._primaries) > 1:
            summary = "several servers are primaries, so their data diverges"
            hosts = sorted(self._primaries.values())
            self._add_finding("error", "database", summary, ", ".join(hosts), _STOP_ONE)

        return Diagnosis(
            findings=[*_by_host(finding_by_address), *dict.fromkeys(self._findings)], ahead_ms=self._ahead_ms
        )

    def _set_table_placeholders(self, schema: str, server: Server) -> None:
        names = [Identifier(schema, table).as_string() for table in tables(server)]
        self._placeholders |= {
            "schema": Identifier(schema).as_string(),
            "tables": ", ".join(names),
            "set_logged": "; ".join(f"ALTER TABLE {name} SET LOGGED" for name in names),
            "disable_row_security": "; ".join(f"ALTER TABLE {name} DISABLE ROW LEVEL SECURITY" for name in names),
        }

    def _add_finding(
        self, level: Literal["ok", "warning", "error"], subject: str, summary: str, evidence: str, remedy: str
    ) -> None:
        remedy = remedy.format_map(self._placeholders)
        self._findings.append(Finding(level=level, subject=subject, summary=summary, evidence=evidence, remedy=remedy))

    async def _check_server(self, address: ServerAddress) -> Finding:
        """Return whether a server works. Findings about the database as a whole are added to `_findings`."""
        subject = f"database server {address}"
        try:
            async with await connect(self._settings, address) as connection, asyncio.timeout(_CHECK_TIMEOUT_S):
                await self._check_database(connection)
        except TimeoutError:
            summary = "the server accepts connections, but does not finish statements"
            evidence = f"a small read and write took more than {_CHECK_TIMEOUT_S:g} s"
            remedy = "check what locks the tables, and that the synchronous standbys or a majority of the cluster run"
        except psycopg.Error as error:
            if isinstance(error, StandbyError):
                self._standbys.add(address)

            failure = classify_error(error)
            evidence = failure.evidence
            patterns = _CONNECTION_ERRORS if error.sqlstate is None else _STATEMENT_ERRORS
            reasons = (reason for pattern, reason in patterns if re.search(pattern, evidence, re.IGNORECASE))
            # The first pattern that matches wins over the general reason. Both have the form "summary: remedy".
            summary, _, remedy = next(reasons, failure.reason).format_map(self._placeholders).partition(": ")
        else:
            if connection.server.is_supported:
                path = ", through a pooler" if connection.is_behind_pooler else ""
                return Finding(level="ok", subject=subject, summary=f"{connection.server} reads and writes{path}")

            summary = "the server is too old"
            remedy = "update to CockroachDB 21.2.2, PostgreSQL 15 or later"
            return Finding(
                level="warning", subject=subject, summary=summary, evidence=str(connection.server), remedy=remedy
            )

        return Finding(
            level="error", subject=subject, summary=summary, evidence=evidence, remedy=remedy or "see the server's log"
        )

    async def _check_database(self, connection: Connection) -> None:
        self._set_table_placeholders(connection.schema, connection.server)

        if connection.lacks_tls:
            evidence = "the sslmode allows plain text, as `prefer` does if the server has no TLS, or a file is unusable"
            remedy = 'set {tls} to "verify-full", which refuses plain text and shows the reason'
            self._add_finding("warning", "database", PLAIN_TEXT, evidence, remedy)

        started_at = time.time()
        ((server_ms,),) = await connection.run("now")
        local_ms = (started_at + time.time()) / 2 * 1000  # the middle of the round trip
        self._ahead_ms[connection.address.host] = int(server_ms - local_ms)

        await identify(connection)
        observe(connection, self._tracker)
        self._reached[connection.address] = connection

        # The next checks use every table, so they time out if a table is locked. First find out who holds the lock.
        if connection.server.kind == "PostgreSQL":
            await self._check_long_transactions(connection)

        await check_privileges(connection)
        ((_, danger_names, _),) = await connection.run("ping")
        revocations = await list_revocations(connection, tables(connection.server))
        if revocations:
            self._placeholders["revoke_public_grants"] = "; ".join(revocations)
            danger_names.append("public_grants")

        for danger in describe_dangers(self._settings, danger_names):
            self._add_finding(danger.level, danger.subject, danger.summary, danger.evidence, danger.remedy)

        if connection.server.kind == "PostgreSQL":
            await self._check_replication(connection)
        else:
            await self._check_cockroachdb(connection)

    async def _check_cockroachdb(self, connection: Connection) -> None:
        self._findings.append(_LICENCE_REMINDER)
        await connection.run("log_watermarks")

        # https://www.cockroachlabs.com/docs/stable/show-zone-configurations. Some hosted plans forbid the statement.
        with suppress(psycopg.errors.InsufficientPrivilege, psycopg.errors.FeatureNotSupported):
            cursor = await connection.execute("SHOW ZONE CONFIGURATION FROM TABLE kvcore_entries")
            setting = re.search(r"gc\.ttlseconds = (\d+)", str(await cursor.fetchall()))
            if setting and int(setting[1]) > _MAX_GC_TTL_S:
                self._add_finding(
                    "warning",
                    "database",
                    "old versions of rows are kept for hours, so writes of a large, busy key can be held back",
                    setting[0],
                    "run `ALTER DATABASE {database} CONFIGURE ZONE USING gc.ttlseconds = 600`",
                )

    async def _check_replication(self, connection: Connection) -> None:
        ((asynchronous_standbys,),) = await connection.run("replication")
        self._primaries[connection.started_at] = str(connection.address)
        if asynchronous_standbys:
            self._add_finding(
                "warning",
                "database",
                "all standbys are asynchronous, so a failover to one of them can lose stored writes",
                "synchronous_standby_names is empty",
                "if you fail over to them, run `ALTER SYSTEM SET synchronous_standby_names = '*'` and "
                "`SELECT pg_reload_conf()`; writes then wait while no standby runs",
            )

    async def _check_long_transactions(self, connection: Connection) -> None:
        for pid, user, application, age_s, locked_tables in await connection.run("long_transactions"):
            if locked_tables:
                summary = f"a transaction holds locks on {locked_tables}, so writes and their events may wait"
            else:
                summary = "a long transaction keeps the log from being vacuumed, but does not delay events"

            age = f", open for {age_s:.0f} s" if age_s else ""
            evidence = f"process {pid} of user {user}, application {application!r}{age}"
            remedy = f"let it finish, or end it with `SELECT pg_terminate_backend({pid})`"
            self._add_finding("warning", "change feed", summary, evidence, remedy)
