"""Translates exceptions of the driver into errors of kvcore."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

import apsw

from kvcore.plugin import DamagedStoreError, DiskFullError, FailureOutcome, KvcoreError, ReadOnlyError, UnavailableError

REPAIR: Final = "stop the node, and run `kvctl sqlite repair`"
DRIVER_ERRORS: Final = (apsw.Error, UnicodeDecodeError)
DAMAGE_ERRORS: Final = (apsw.CorruptError, apsw.FormatError, UnicodeDecodeError)
"""The driver raises `UnicodeDecodeError` for text in which a bit has flipped."""

_REASONS: Final[tuple[tuple[tuple[type[Exception], ...], str], ...]] = (
    ((apsw.FullError,), "the disk is full: free some space"),
    ((apsw.IOError, OSError), "the disk returned an error: check its free space and the system log"),
    ((apsw.NoMemError, apsw.TooBigError), "there is not enough memory"),
    (
        (apsw.BusyError, apsw.LockedError, apsw.ProtocolError),
        "another program holds a lock on the database",
    ),
    (
        (apsw.CantOpenError, apsw.PermissionsError, apsw.ReadOnlyError, apsw.AuthError),
        "the file cannot be opened for writing: correct the permissions of the folder and its files",
    ),
    ((apsw.NotADBError,), "the file is not an SQLite database. If it was one, run `kvctl sqlite repair`"),
    (DAMAGE_ERRORS, f"the database is damaged: {REPAIR}"),
    ((apsw.ConnectionClosedError, apsw.CursorClosedError, apsw.VFSFileClosedError), "the store has been closed"),
    ((apsw.NoLFSError, apsw.VFSNotImplementedError), "the file system does not support SQLite: use a local disk"),
    ((apsw.AbortError, apsw.InterruptError), "the work was interrupted"),
    # These would be bugs in this plugin.
    (
        (
            apsw.BindingsError,
            apsw.ConnectionNotClosedError,
            apsw.ConstraintError,
            apsw.EmptyError,
            apsw.ExecTraceAbort,
            apsw.ExecutionCompleteError,
            apsw.ExtensionLoadingError,
            apsw.ForkingViolationError,
            apsw.IncompleteExecutionError,
            apsw.InternalError,
            apsw.InvalidContextError,
            apsw.MismatchError,
            apsw.MisuseError,
            apsw.NoFTS5Error,
            apsw.NotFoundError,
            apsw.RangeError,
            apsw.SQLError,
            apsw.SchemaChangeError,
            apsw.ThreadingViolationError,
        ),
        "a bug in kvcore",
    ),
)


def describe_error(error: Exception) -> str:
    """Return what an exception means and what to do about it, with the message of the driver."""
    # SQLite rolls back after some errors. The rollback of a `with` block then fails too, and hides the first error.
    if isinstance(error, apsw.SQLError) and isinstance(error.__context__, apsw.Error):
        error = error.__context__

    meaning = next((text for classes, text in _REASONS if isinstance(error, classes)), "SQLite failed")
    if getattr(error, "extendedresult", None) == apsw.SQLITE_IOERR_SHMMAP:
        meaning = "the file system cannot map files into shared memory, as on many network mounts: use a local disk"
    return f"{meaning} ({type(error).__name__}: {error})"


def unavailable(outcome: FailureOutcome) -> Callable[[str], UnavailableError]:
    """Return a function that turns a reason into an `UnavailableError` with this outcome."""
    return lambda reason: UnavailableError(f"the SQLite store cannot serve now: {reason}", outcome=outcome)


def read_only(outcome: FailureOutcome) -> Callable[[str], ReadOnlyError]:
    """Return a function that turns a reason into a `ReadOnlyError` with this outcome."""
    return lambda reason: ReadOnlyError(f"the SQLite store cannot write now: {reason}", outcome=outcome)


@contextmanager
def translate_errors(make_error: Callable[[str], KvcoreError]) -> Iterator[None]:
    """Translate exceptions of the driver with `make_error`, which gets the reason."""
    try:
        yield
    except DRIVER_ERRORS as error:
        raise make_error(describe_error(error)) from error


def damaged(error: Exception, outcome: FailureOutcome = "not-applied") -> DamagedStoreError:
    """Translate one of the `DAMAGE_ERRORS`."""
    return DamagedStoreError(describe_error(error), outcome=outcome)


def disk_full() -> DiskFullError:
    """Return the error for a write that does not fit on the disk."""
    return DiskFullError(
        "the SQLite store cannot take new values: the disk is full. Delete keys, or free disk space. "
        "Small values free their space only after store.retention_s"
    )


def to_write_error(error: Exception, outcome: FailureOutcome) -> KvcoreError:
    """Translate an exception of the write connection.

    A full disk always means "not-applied", whatever `outcome` is: the last page of the commit did not reach the
    write-ahead log, so SQLite will ignore the transaction even when it recovers the log after a crash.
    """
    if isinstance(error, DAMAGE_ERRORS):
        return damaged(error, outcome)
    return disk_full() if isinstance(error, apsw.FullError) else read_only(outcome)(describe_error(error))
