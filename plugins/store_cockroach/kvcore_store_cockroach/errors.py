"""What an error of the driver means: whether the statement ran, and whether to send it again.

It is always safe to send a single statement again, because it either only reads or compares versions before it writes.
A transaction may start again, unless its COMMIT was sent and may have succeeded.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from enum import Enum, auto
from typing import Final

import msgspec
import psycopg
from psycopg_pool import TooManyRequests

from kvcore.plugin import OverloadedError, UnavailableError

CHANGED_TABLE: Final = (
    "the database has another layout: if an older version of kvcore created it, export the keys with that version, and "
    "import them into a new schema. Otherwise restore a backup"
)
MIGRATE_REMEDY: Final = "run `kvctl store migrate`, or read its error if it has already run"
IDLE_REMEDY: Final = "if the link is slow or this node is busy, raise store.deadline_s"
PLAIN_TEXT: Final = "a connection is plain text, although a file for TLS is configured"
NO_FREE_CONNECTION: Final = "too many (clients|connections)|connection slots|no more connections"
"""Matches the message of a server or pooler that is at its connection limit. A failed login has no SQLSTATE."""


class Retry(Enum):
    """Whether a failed statement ran, and what to do with it."""

    SAME_CONNECTION = auto()
    """It did not run, and may succeed in a moment."""
    OTHER_CONNECTION = auto()
    """It did not run, and may succeed on another connection."""
    IN_DOUBT = auto()
    """It may have run. Send it again, on another connection."""
    REFUSED = auto()
    """It did not run, and never will: the database does not accept the data."""
    NEVER = auto()
    """It did not run, and will not until somebody changes the settings or the server."""


class Failure(msgspec.Struct, frozen=True):
    """What an error means.

    `reason` describes the problem, and may add a remedy after a colon. `evidence` is the error's own message.
    `public_evidence` leaves out a message that could quote a key or a value.
    """

    retry: Retry
    reason: str
    evidence: str
    public_evidence: str

    def __str__(self) -> str:
        return f"{self.reason} ({self.evidence})"


class StandbyError(psycopg.errors.ReadOnlySqlTransaction):
    """The server is a standby. `version` has its name and version."""

    version = ""


class WrongServerError(psycopg.OperationalError):
    """The server has a different database than the process must use, or an outdated copy of it."""


class SlowTransactionError(psycopg.OperationalError):
    """The connection was lost during a transaction that had been open for longer than its idle timeout.

    If the server ends an idle transaction while a message is still on its way, its explanation often gets lost.
    """


_UNSENT_MESSAGES: Final = ("client_idle_timeout", "query_wait_timeout")
"""PgBouncer closes a connection with one of these messages only if it has not passed the statement to the server."""
_PUBLIC_SQLSTATES: Final = ("08", "0A", "25", "26", "28", "3D", "3F", "42", "53", "57", "58030", "58P", "XXC02")
"""Errors about the server, the session or the schema. Others, such as a conflict, can quote a key or a value."""
_SQLSTATE_RULES: Final = (
    # Each rule has what to do, the reason, and its SQLSTATEs. Two characters stand for all codes of that class which no
    # other rule names. Old versions of CockroachDB use CR000 instead of 40001.
    # https://www.postgresql.org/docs/current/errcodes-appendix.html
    (Retry.SAME_CONNECTION, "too many concurrent writes of the same keys", "40001 40P01 55P03 CR000"),
    (Retry.SAME_CONNECTION, "other nodes keep saving the same results", "23505"),  # see insert_results.sql
    (Retry.SAME_CONNECTION, "CockroachDB limits transactions: set a valid licence key in enterprise.license", "XXC02"),
    (Retry.OTHER_CONNECTION, "the schema has changed", "26 42P05"),
    (Retry.OTHER_CONNECTION, "the database is read-only: connect to the primary, or allow writes", "25006"),
    (Retry.OTHER_CONNECTION, "the server is starting or stopping", "57P03"),
    (Retry.IN_DOUBT, "the connection was lost", "08"),
    (Retry.IN_DOUBT, "the server does not know whether the statement was committed", "40"),
    (Retry.IN_DOUBT, "the server is stopping, or has canceled the statement", "57"),
    (Retry.IN_DOUBT, "the server has an internal error: see its log", "58 72 XX"),
    (Retry.REFUSED, "the database does not accept the data", "22 23 54"),
    (Retry.NEVER, "the login failed: check the user name and the password", "28"),
    (Retry.NEVER, "the database does not exist: run CREATE DATABASE, then `kvctl store migrate`", "3D 57P04"),
    (Retry.NEVER, CHANGED_TABLE, "3F 42P01 42703"),
    (Retry.NEVER, "the schema is too new: update kvcore", "42P16"),  # see `schema`
    (Retry.NEVER, "the user lacks privileges: see `kvctl doctor`", "42501"),
    (Retry.NEVER, "the server has no connection, memory or disk space left", "53"),
    (Retry.NEVER, "this server does not support a statement of kvcore: report this with the server's version", "0A"),
    (Retry.NEVER, "the configuration of the server is damaged", "F0"),
    (Retry.NEVER, "a trigger or function in the database has refused the statement", "P0001"),
    (Retry.NEVER, "this is a bug in kvcore", "01 02 03 09 0B 0F 0L 0P 0Z 10 20 21 24 25 27 2B 2D 2F"),
    (Retry.NEVER, "this is a bug in kvcore", "34 38 39 3B 42 44 55 HV P0"),
)
_BY_STATE: Final = {state: (retry, reason) for retry, reason, states in _SQLSTATE_RULES for state in states.split()}


def classify_error(error: psycopg.Error) -> Failure:
    """Return what an error means."""
    state = error.sqlstate or _guess_state_class(error)
    state_class = state[:2]
    # Look up the exact SQLSTATE, then its class. An unknown error is treated like class 42, an invalid statement.
    retry, reason = _BY_STATE.get(state) or _BY_STATE.get(state_class) or _BY_STATE["42"]

    # 57P05 means that the server has closed an idle session. In both cases, the statement has not run.
    if state == "57P05" or format_error(error) in _UNSENT_MESSAGES:
        retry, reason = Retry.OTHER_CONNECTION, "the connection was closed after a timeout"
    # PostgreSQL and CockroachDB both report an outdated prepared statement as "not supported", with this message.
    elif state == "0A000" and "cached plan must not change" in format_error(error):
        retry, reason = Retry.OTHER_CONNECTION, "the schema has changed"
    elif state == "42704" and "the_server_has_changed" in format_error(error):  # see session.sql
        retry, reason = Retry.OTHER_CONNECTION, "the pooler has changed the server"
    elif state == "42P01" and "the schema lacks" in format_error(error):  # see `schema.check`
        reason = f"a migration has not run, or has not finished: {MIGRATE_REMEDY}"
    # The idle timeout of our transaction has ended the session. The server has not failed, so its other connections
    # need not be replaced.
    elif state == "25P03":
        retry, reason = Retry.SAME_CONNECTION, f"the server has ended a transaction that was idle: {IDLE_REMEDY}"
    elif isinstance(error, SlowTransactionError):
        reason = f"the connection was lost in a transaction that may have been idle for too long: {IDLE_REMEDY}"
    elif error.diag.severity_nonlocalized in ("FATAL", "PANIC"):  # the session may have ended during the commit
        retry = Retry.IN_DOUBT

    name = " ".join(filter(None, (type(error).__name__, error.sqlstate, vars(error).get("location"))))
    evidence = f"{name}: {format_error(error)}"

    is_from_trigger = error.diag.source_function == "exec_stmt_raise"  # RAISE can choose any SQLSTATE
    is_public = state.startswith(_PUBLIC_SQLSTATES) and not is_from_trigger
    return Failure(retry, reason, evidence, evidence if is_public else f"{name}: kvcore's log has the message")


def _guess_state_class(error: psycopg.Error) -> str:
    """Return a class of SQLSTATEs for an error that has no code, because the driver has raised it."""
    if isinstance(error, psycopg.DataError):
        return "22"  # the data is wrong
    if isinstance(error, (psycopg.ProgrammingError, psycopg.NotSupportedError)):
        return "42"  # the statement is wrong, and was not sent
    return "08"  # the connection has failed


def note_statement(error: psycopg.Error, name: str) -> None:
    """Make `classify_error` name `<name>.sql` if the server finds it unsupported or invalid, or fails internally."""
    if name and (error.sqlstate or "").startswith(("0A", "42", "XX")):
        vars(error)["location"] = f"in {name}.sql"  # not `add_note`, by which `schema` marks a failed migration


def format_error(error: psycopg.Error) -> str:
    """Return the message of the server or the driver, in one line."""
    return " ".join((error.diag.message_primary or str(error)).split())


def unavailable(reason: object) -> UnavailableError:
    """Return the error for a database that cannot serve a call now."""
    return UnavailableError(f"the database is unavailable: {reason}", outcome="not-applied")


@contextmanager
def translate_errors() -> Iterator[None]:
    """Turn exceptions of the driver and its pool into `OverloadedError` or `UnavailableError`, both "not-applied".

    Use this only for code that runs before a statement is sent. After that, only `classify_error` can tell whether the
    statement ran.
    """
    try:
        yield
    except TooManyRequests as error:
        raise OverloadedError("too many calls wait for a connection to the database: try again") from error
    except psycopg.OperationalError as error:
        raise unavailable(format_error(error)) from error
