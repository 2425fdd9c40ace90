"""The errors of the driver, and whether a statement that failed is sent again."""

from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from types import SimpleNamespace
from typing import Any

import psycopg
import pytest

from kvcore.errors import RejectedByStoreError, UnavailableError
from kvcore_store_cockroach import CockroachSettings, pool
from kvcore_store_cockroach.errors import _BY_STATE, Retry, classify_error
from kvcore_store_cockroach.pool import Database


def classes(root: type[psycopg.Error]) -> Iterator[type[psycopg.Error]]:
    """Yield a class and all classes below it."""
    yield root
    for kind in root.__subclasses__():
        yield from classes(kind)


class FailingDatabase(Database):
    """Provides a connection on which every statement raises an error."""

    def __init__(self, error: psycopg.Error) -> None:
        super().__init__(CockroachSettings())
        self._error = error

    @asynccontextmanager
    async def _connection(self) -> AsyncIterator[Any]:
        async def run(*_: object) -> None:
            raise self._error

        yield SimpleNamespace(run=run)


@pytest.mark.parametrize("kind", sorted(set(classes(psycopg.Error)), key=str), ids=lambda kind: kind.__name__)
@pytest.mark.sampled
async def test_translates_every_exception_of_the_driver(
    kind: type[psycopg.Error], monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Each has an explanation, and the caller learns whether the statement may have run."""
    monkeypatch.setattr(pool, "_MIN_RETRY_DELAY_S", 0.0)
    if state := kind.sqlstate:
        assert state in _BY_STATE or state[:2] in _BY_STATE
    retry = classify_error(kind("words")).retry
    in_doubt_calls: list[None] = []
    with pytest.raises(
        RejectedByStoreError if retry is Retry.REFUSED else UnavailableError, match=kind.__name__
    ) as raised:
        await FailingDatabase(kind("words")).run("upsert", on_in_doubt=lambda: in_doubt_calls.append(None))

    is_only_logged = "log has the message" in str(raised.value)
    assert "words" in (caplog.text if is_only_logged else str(raised.value))
    assert bool(in_doubt_calls) == (retry is Retry.IN_DOUBT)


@pytest.mark.parametrize(
    ("kind", "retry"),
    [
        (psycopg.errors.SerializationFailure, Retry.SAME_CONNECTION),
        (psycopg.errors.DeadlockDetected, Retry.SAME_CONNECTION),
        (psycopg.errors.UniqueViolation, Retry.SAME_CONNECTION),
        (psycopg.errors.ReadOnlySqlTransaction, Retry.OTHER_CONNECTION),
        (psycopg.errors.IdleSessionTimeout, Retry.OTHER_CONNECTION),
        (psycopg.errors.CannotConnectNow, Retry.OTHER_CONNECTION),
        (psycopg.errors.StatementCompletionUnknown, Retry.IN_DOUBT),
        (psycopg.errors.AdminShutdown, Retry.IN_DOUBT),
        (psycopg.errors.QueryCanceled, Retry.IN_DOUBT),
        (psycopg.errors.ConnectionFailure, Retry.IN_DOUBT),
        (psycopg.OperationalError, Retry.IN_DOUBT),
        (psycopg.DatabaseError, Retry.IN_DOUBT),
        (psycopg.errors.ProgramLimitExceeded, Retry.REFUSED),
        (psycopg.errors.CharacterNotInRepertoire, Retry.REFUSED),
        (psycopg.errors.CheckViolation, Retry.REFUSED),
        (psycopg.DataError, Retry.REFUSED),
        (psycopg.errors.InsufficientPrivilege, Retry.NEVER),
        (psycopg.errors.FeatureNotSupported, Retry.NEVER),
        (psycopg.errors.UndefinedTable, Retry.NEVER),
        (psycopg.errors.DiskFull, Retry.NEVER),
        (psycopg.errors.SyntaxError, Retry.NEVER),
        (psycopg.ProgrammingError, Retry.NEVER),
    ],
)
def test_repeats_only_what_may_succeed(kind: type[psycopg.Error], retry: Retry) -> None:
    """The code of the server tells whether a statement was undone, is in doubt, or will always be refused."""
    assert classify_error(kind("words")).retry is retry


def test_a_transaction_over_the_licence_limit_did_not_run() -> None:
    """CockroachDB refuses it with a code among the internal errors."""
    error = psycopg.InternalError("words")
    error.sqlstate = "XXC02"
    assert classify_error(error).retry is Retry.SAME_CONNECTION


def test_only_an_outdated_plan_is_reported_as_a_changed_schema() -> None:
    """Both errors have the SQLSTATE 0A000."""
    outdated = classify_error(psycopg.errors.FeatureNotSupported("cached plan must not change result type"))
    assert (outdated.retry, outdated.reason) == (Retry.OTHER_CONNECTION, "the schema has changed")
    assert "does not support" in classify_error(psycopg.errors.FeatureNotSupported("unimplemented")).reason
