"""Sends several statements in one round trip, with libpq's pipeline mode.

Parameters are bound, and never a part of the SQL text, because the server logs the text of a statement that fails.
This module bypasses the cursors of psycopg, which would use more CPU time than the server does for a small transaction.

PostgreSQL runs its idle timeout only from a Sync message until the end of the next message. So a Sync precedes large
parameters in a transaction: if the node freezes while it sends them, the server releases its locks. If the node freezes
between two other messages, no timeout of the server helps, and the nodes that wait end its session: see `frozen`.
"""

import re
from collections import deque
from collections.abc import Iterable, Sequence
from functools import cache
from itertools import count
from typing import Final

import msgspec
import psycopg
from psycopg import generators
from psycopg.abc import Buffer, PQGen
from psycopg.pq import ExecStatus, Format, TransactionStatus
from psycopg.pq.abc import PGconn, PGresult

from kvcore_store_cockroach.errors import note_statement

_PARAMETER: Final = re.compile(r"%\((\w+)\)b")
_PADDING: Final = re.compile(r"^ *--.*\n|^ +", re.MULTILINE)
_LARGE_BYTES: Final = 16 << 10
"""Smaller parameters get no Sync, because the server's reply to each Sync wakes this process once more."""


class Statement(msgspec.Struct, frozen=True):
    """A statement with `size_bytes` of parameters in binary format. `name` is its file without `.sql`, if any."""

    text: bytes
    name: str = ""
    values: Sequence[Buffer | None] = ()
    types: Sequence[int] = ()
    size_bytes: int = 0

    @property
    def is_large(self) -> bool:
        """Whether a Sync precedes the parameters, if the transaction has begun in an earlier round trip."""
        return self.size_bytes > _LARGE_BYTES


@cache
def number_parameters(text: str) -> tuple[bytes, Sequence[str]]:
    """Turn `%(keys)b` into `$1`, and so on. Return the new text, and the names in the order of their numbers."""
    text = _PADDING.sub("", text)  # behind a pooler, each transaction sends and parses the text again
    names = list(dict.fromkeys(_PARAMETER.findall(text)))
    return _PARAMETER.sub(lambda match: f"${names.index(match[1]) + 1}", text).encode(), names


class _Command(msgspec.Struct, frozen=True):
    """A command whose result is outstanding. If it prepares a statement for later, it has the last two members."""

    name: str = ""
    text: bytes = b""
    prepared_name: bytes = b""


class Pipeline:
    """The pipeline of one connection, and the statements that it has prepared."""

    def __init__(self, pgconn: PGconn) -> None:
        self._pgconn = pgconn
        self._names = (b"kvcore_%d" % number for number in count())
        self._prepared: dict[bytes, bytes] = {}  # the name in the session, by the text
        self._outstanding: deque[_Command] = deque()

    def start(self, statements: Iterable[Statement], *, keep_prepared: bool) -> None:
        """Begin to send statements. With `keep_prepared`, the session parses each text only once."""
        # After an error, the server skips statements only until the next Sync. So a Sync is safe only if BEGIN has
        # succeeded: otherwise the following statements would run, and commit, without their transaction.
        is_in_transaction = self._pgconn.transaction_status == TransactionStatus.INTRANS
        self._pgconn.enter_pipeline_mode()

        for statement in statements:
            needs_sync = is_in_transaction and statement.is_large
            formats = [Format.BINARY] * len(statement.values)
            if keep_prepared or needs_sync:
                name = self._prepared.get(statement.text) or self._prepare(statement, keep_prepared=keep_prepared)
                if needs_sync and self._outstanding:
                    self._sync()
                self._pgconn.send_query_prepared(name, statement.values, formats, Format.BINARY)
            else:
                self._pgconn.send_query_params(
                    statement.text, statement.values, statement.types, formats, Format.BINARY
                )
            self._outstanding.append(_Command(statement.name))

        self._sync()

    def _prepare(self, statement: Statement, *, keep_prepared: bool) -> bytes:
        name = next(self._names) if keep_prepared else b""
        self._pgconn.send_prepare(name, statement.text, statement.types)
        self._outstanding.append(_Command(statement.name, statement.text, name))
        return name

    def _sync(self) -> None:
        self._pgconn.pipeline_sync()
        self._outstanding.append(_Command())

    def finish(self) -> PQGen[PGresult | None]:
        """Wait for all results. Raise the first error, or return the last result of a query.

        If the waiting is cancelled, another call goes on with it.
        """
        if not self._outstanding:  # a cursor has sent the statement
            self._outstanding.append(_Command())

        errors = []
        last = None
        try:
            yield from generators.send(self._pgconn)
            while self._outstanding:
                results = yield from generators.fetch_many(self._pgconn)
                command = self._outstanding.popleft()
                for result in results:
                    status = result.status
                    if status == ExecStatus.FATAL_ERROR:
                        errors.append(psycopg.errors.error_from_result(result))
                        note_statement(errors[-1], command.name)
                    elif status == ExecStatus.TUPLES_OK:
                        last = result
                    elif status == ExecStatus.COMMAND_OK and command.prepared_name:
                        self._prepared[command.text] = command.prepared_name
            self._pgconn.exit_pipeline_mode()
        except psycopg.OperationalError as error:  # the connection is lost, and an earlier error may say why
            self._pgconn.finish()
            errors.append(error)

        if errors:
            raise errors[0]
        return last
