"""The `batch` command."""

import re
import sys
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from typing import Annotated, Any, Final

import msgspec
import typer
from msgspec import UNSET

from kvcore.cli._connection import READ_FIRST_HINT, RETRY_HINT, Connection, connected, format_error
from kvcore.cli._input import fetch_max_value_bytes
from kvcore.cli._options import Ack, IdempotencyKey, NoCache, describe_write, resolve_idempotency_key
from kvcore.cli._output import ExitCode, print_message, progress_bar, show, value_to_dict
from kvcore.errors import ConditionFailedError, KvcoreError, RequestError, UnavailableError, ValueGoneError
from kvcore.system.environment import NOT_UTF8
from kvcore.wire.decoding import json_decoder
lazy from kvcore import client
lazy from kvcore.cli.transfer.entries import describe_entry_error
lazy from kvcore.cli.transfer.reader import Record, Source, read_lines
lazy from kvcore.client import Check, Expire, Get, Increment, Merge, Operation, Result, Value, Written
lazy from kvcore.wire import batch as wire
lazy from kvcore.wire.batch import PatchOperation
lazy from kvcore.wire.validation.bounds import check_bounds
lazy from kvcore.wire.validation.entries import parse_embedded_value

_MAX_CHUNK_LINES: Final = 1000
_MAX_CHUNK_CHARS: Final = 4 << 20
_MAX_CHUNK_READS: Final = 100
"""The result of a read or a merge has a value of any size, and a chunk's results are in memory together."""
_MAX_TRANSACTION_LINES: Final = 100_000
_MAX_TRANSACTION_CHARS: Final = 32 << 20
"""These are far above the default limits of a node, which has the last word on smaller transactions."""
_FORM: Final = "Each operation needs one line of its own, as `jq -c` writes it"
_UNKNOWN_OUTCOME_HINT: Final = (
    f"{RETRY_HINT}, except for patches and conditional operations without an idempotency_key: read their keys first"
)


@connected
def batch(
    connection: Connection,
    file: Annotated[str, typer.Argument(metavar="FILE", show_default=False, help="The file, or '-' for stdin.")],
    atomic: Annotated[bool, typer.Option("--atomic", help="Run all lines as one transaction.")] = False,
    idempotency_key: IdempotencyKey = None,
    ack: Ack = None,
    no_cache: NoCache = False,
) -> None:
    """Run many operations from a file.

    Each line is a JSON object in the form of POST /batch: "op" is "put", "get", "delete" or "patch", and "key" is the
    key. A put has "value" or "value_base64", and optionally "media_type", "ttl" or "expires_at", "if_match",
    "if_none_match" and "idempotency_key". A delete has optionally "if_match" and "idempotency_key". A patch has
    "increment", "merge" or "ttl", and optionally the conditions and "idempotency_key". An increment can also have
    "minimum" and "maximum". The file may be compressed with gzip or zstd.

    Results are printed as JSON lines. The operations are sent up to 1,000 at a time and are not atomic. If a line is
    not valid, kvctl stops and says on which line to continue. If an operation fails, the exit code is 1.

    With --atomic, up to 1,000 operations succeed or fail together. "op" can also be "check", with "if_match",
    "if_none_match", "value" or "value_base64". If a condition is not met, nothing changes and the exit code is 4.

    \b
    kvctl batch operations.jsonl
    kvctl batch operations.jsonl --atomic
    echo '{"op": "put", "key": "greeting", "value": "hello"}' | kvctl batch -
    """
    get_max_value_bytes = partial(fetch_max_value_bytes, connection)
    if atomic:
        if ack == "accepted":
            raise typer.BadParameter("a transaction is always stored", param_hint="--ack")
        with Source(file, get_max_value_bytes) as source:
            _run_transaction(_read_transaction(source), idempotency_key, connection)
        return

    if idempotency_key is not None:
        raise typer.BadParameter("it needs --atomic", param_hint="--idempotency-key")

    failures = total = last_line = 0
    with (
        Source(file, get_max_value_bytes) as source,
        connection.open(unknown_outcome_hint=_UNKNOWN_OUTCOME_HINT) as client,
        progress_bar("operations done", hidden=sys.stdout.isatty()) as update_progress,
    ):
        try:
            for operations, line in _read_chunks(read_lines(source)):
                results = client.batch(operations, ack=ack, from_store=no_cache)
                total += len(operations)
                last_line = line

                for operation, result in zip(operations, results, strict=True):
                    show(_result_to_dict(operation, result), "", as_json=True)
                    # ValueGoneError is no failure: the operation was applied, and only its result is no longer kept.
                    if isinstance(result, KvcoreError) and not isinstance(result, ValueGoneError):
                        failures += 1
                update_progress(total)
        except BaseException:  # includes a pipe that `head` has closed, for which nothing else is printed
            print_message(f"stopped after {total:,} operations; continue with line {last_line + 1}")
            raise

    if failures:
        print_message(f"{failures:,} of {total:,} operations failed")
        raise typer.Exit(ExitCode.FAILED)


def _read_chunks(records: Iterable[Record]) -> Iterator[tuple[list[Operation], int]]:
    """Yield the operations in groups that need little memory, each with the number of its last line."""
    operations: list[Operation] = []
    chars = reads = 0
    for record in records:
        operations.append(_parse_operation(record))
        chars += len(record.text)
        reads += isinstance(operations[-1], Get | Merge | Expire)

        if len(operations) == _MAX_CHUNK_LINES or chars >= _MAX_CHUNK_CHARS or reads == _MAX_CHUNK_READS:
            yield operations, record.number
            operations = []
            chars = reads = 0

    if operations:
        yield operations, record.number


def _read_transaction(source: Source) -> list[Record]:
    """Return all lines of a file. Raises RequestError as soon as they are too many for one request."""
    records = []
    chars = 0
    for record in read_lines(source):
        records.append(record)
        chars += len(record.text)
        if len(records) > _MAX_TRANSACTION_LINES or (chars > _MAX_TRANSACTION_CHARS and source.is_too_long(chars)):
            raise RequestError(
                f"the first {record.number:,} lines are too much for one transaction (limits.batch_operations,"
                " limits.batch_bytes). If you split the file or leave out --atomic, the lines are no longer applied"
                " all or none"
            )
    return records


def _run_transaction(records: list[Record], idempotency_key: str | None, connection: Connection) -> None:
    """Run all lines as one transaction. Print the results, or the lines whose conditions have failed."""
    operations = [_parse_operation(record) for record in records]
    is_write = any(not isinstance(operation, Get | Check) for operation in operations)
    effective_key, hint = resolve_idempotency_key(idempotency_key, is_needed=is_write)

    with connection.open(unknown_outcome_hint=hint) as client:
        try:
            results: Sequence[Any] = client.transaction(operations, idempotency_key=effective_key)
        except ValueGoneError as error:
            # This was a retry of a transaction that has succeeded. Only some values of its results are gone.
            results = error.results
        except KvcoreError as error:
            for failure in error.operations if isinstance(error, ConditionFailedError) else ():
                state = _describe_failure(operations[failure.index], failure.version)
                print_message(f"line {records[failure.index].number}: the key {failure.key!r} {state}")

            # The node counts operations from 0, but the user has a file with lines.
            message = re.sub(r"^operation (\d+):", lambda match: f"line {records[int(match[1])].number}:", str(error))
            raise error.with_message(message) from error.__cause__

    for operation, result in zip(operations, results, strict=True):
        show(_result_to_dict(operation, result), "", as_json=True)


def _describe_failure(operation: Operation, version: str | None) -> str:
    """Return what is the matter with the key of an operation whose condition has failed."""
    state = f"has version {version}" if version else "does not exist"
    if not isinstance(operation, Increment) or (operation.minimum is None and operation.maximum is None):
        return state

    has_other_condition = operation.if_match is not None or operation.if_absent
    return f"{state}, or would be outside its bounds" if has_other_condition else "would be outside its bounds"


def _parse_operation(record: Record) -> Operation:
    """Return the operation on a line.

    Raises:
        RequestError: the line is not an operation.
    """
    try:
        if record.problem:
            raise RequestError(record.problem)
        operation = json_decoder(wire.BatchOperation).decode(record.text)
        if isinstance(operation, wire.GetOperation):
            return client.Get(operation.key)
        if isinstance(operation, wire.DeleteOperation):
            return client.Delete(operation.key, operation.if_match, operation.idempotency_key)
        if isinstance(operation, wire.PatchOperation):
            return _parse_patch(operation)

        # A check or a put remains. Its value is either JSON ("value") or binary ("value_base64").
        has_json = operation.json_value is not UNSET
        value = operation.json_value if has_json else operation.binary_value
        if isinstance(operation, wire.CheckOperation):
            if has_json and operation.binary_value is not UNSET:
                raise RequestError("a check cannot have both value and value_base64")
            return client.Check(operation.key, operation.if_match, operation.if_none_match is not None, value)

        # Refuse a put that has both kinds of value, or neither.
        if has_json == (operation.binary_value is not UNSET):
            raise RequestError("a put needs either value or value_base64")
        if has_json:
            parse_embedded_value(operation, operation.media_type)  # refuses any media type but that of JSON
        return client.Put(
            operation.key,
            value,
            media_type=None if has_json else operation.media_type,
            ttl_s=operation.ttl,
            expires_at=operation.expires_at,
            if_match=operation.if_match,
            if_absent=operation.if_none_match is not None,
            idempotency_key=operation.idempotency_key,
        )
    except (KvcoreError, msgspec.MsgspecError, UnicodeError, RecursionError) as error:
        raise RequestError(f"line {record.number} is not a valid operation: {_explain(error, record)}") from None


def _explain(error: Exception, record: Record) -> str:
    """Return why a line is not an operation, and what to do."""
    if isinstance(error, UnicodeError) or "\0" in record.text:
        return NOT_UTF8
    if record.problem:
        return record.problem

    reason = describe_entry_error(record.text, error)
    is_one_object = record.text.startswith("{") and record.text.endswith("}")
    if not is_one_object:
        return f"{reason}. {_FORM}. See `kvctl batch --help`"
    if '"op"' not in record.text:
        return f"{reason}. {_FORM}, with the member 'op'. For keys with their values, use `kvctl import`"
    return f"{reason}. See `kvctl batch --help`"


def _parse_patch(patch: PatchOperation) -> Operation:
    """Return the client's operation for a patch: an increment, a merge, or only a change of the expiry."""
    increment, minimum, maximum = (None if n is UNSET else n for n in (patch.increment, patch.minimum, patch.maximum))
    check_bounds(increment, minimum, maximum)

    if_absent = patch.if_none_match is not None
    options = (None if patch.ttl is UNSET else patch.ttl, patch.if_match, if_absent, patch.idempotency_key)

    if increment is not None:
        if patch.merge is not UNSET:
            raise RequestError("a patch cannot have both increment and merge")
        return Increment(patch.key, increment, *options, minimum=minimum, maximum=maximum)
    if patch.merge is not UNSET:
        return Merge(patch.key, patch.merge, *options)

    if patch.ttl is UNSET or if_absent:
        raise RequestError("a patch needs increment, merge, or ttl without if_none_match")
    return Expire(patch.key, patch.ttl, patch.if_match, patch.idempotency_key)


def _result_to_dict(operation: Operation, result: Result) -> dict[str, Any]:
    """Return the result of an operation as members of a JSON document."""
    is_patch = isinstance(operation, Increment | Merge | Expire)
    members: dict[str, Any] = {"op": "patch" if is_patch else type(operation).__name__.lower(), "key": operation.key}

    if isinstance(result, Written):
        write_members, _ = describe_write(result, "stored")
        return members | write_members
    if isinstance(result, Value):
        return members | value_to_dict(result)
    if isinstance(result, ValueGoneError):
        return members | {"version": result.version, "value_gone": True}
    if result is None:
        return members | {"detail": "passed" if isinstance(operation, Check) else "the key does not exist"}

    # The operation has failed. The advice depends on whether repeating it is safe. A patch or a conditional write is
    # safe to repeat only with an idempotency key.
    is_conditional = getattr(operation, "if_match", None) is not None or getattr(operation, "if_absent", False)
    needs_idempotency_key = is_conditional or is_patch
    is_idempotent = not needs_idempotency_key or getattr(operation, "idempotency_key", None)
    members["error"] = format_error(result, unknown_outcome_hint=RETRY_HINT if is_idempotent else READ_FIRST_HINT)
    if isinstance(result, UnavailableError):
        members["outcome"] = result.outcome
    if isinstance(result, ConditionFailedError):
        members["version"] = result.version
    return members
