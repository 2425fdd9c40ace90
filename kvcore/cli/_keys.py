"""The commands for keys: `get`, `put` and `delete`."""

from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Annotated, Final

import typer

from kvcore.cli._connection import Connection, connected, format_error
from kvcore.cli._formatting import format_metadata, format_value, format_value_line
from kvcore.cli._options import (
    Ack,
    IdempotencyKey,
    IfMatch,
    IfNoneMatch,
    Key,
    NoCache,
    Yes,
    check_conditions,
    check_version,
    describe_write,
    parse_ttl,
    prefix_flag,
    read_key,
    refuse_options,
    resolve_idempotency_key,
)
from kvcore.cli._output import (
    AsJson,
    ExitCode,
    ValueFile,
    format_key,
    hint_at_pattern,
    hint_at_prefix,
    print_message,
    save_value,
    show,
    value_to_dict,
    write_value,
)
from kvcore.errors import ConditionFailedError, KeyNotFoundError, KvcoreError
lazy from kvcore.cli._input import guess_media_type, hint_at_json_value, parse_value, read_file, refuse_json_literal
lazy from kvcore.cli._prefixes import delete_prefix
lazy from kvcore.client import Check, Client, Delete, Get, Retries, Value, Written

_PAGE_SIZE: Final = 1000
_CHECK_TIMEOUT_S: Final = 2.0


Keys = Annotated[list[str] | None, typer.Argument(metavar="KEY", show_default=False, parser=read_key)]


@connected
def get(
    connection: Connection,
    keys: Keys = None,
    prefix: Annotated[str | None, prefix_flag("Print all keys that begin with this text.")] = None,
    output: ValueFile = None,
    version: Annotated[
        str | None,
        typer.Option(
            "--version", metavar="VERSION", callback=check_version, help="Print this version from `kvctl history`."
        ),
    ] = None,
    min_version: Annotated[
        str | None,
        typer.Option(metavar="VERSION", callback=check_version, help="Wait for this version or a newer one."),
    ] = None,
    wait: Annotated[
        float, typer.Option(metavar="SECONDS", min=0, max=10, help="How long to wait for --min-version.")
    ] = 10.0,
    if_none_match: Annotated[
        str | None,
        typer.Option(
            metavar="VERSION", callback=check_version, help="Exit with code 4 if the key still has this version."
        ),
    ] = None,
    head: Annotated[bool, typer.Option("--head", help="Print only the version, size, media type and expiry.")] = False,
    no_cache: NoCache = False,
    as_json: AsJson = False,
) -> None:
    """Print the values of keys.

    A JSON string is printed as plain text, other JSON as it is stored, and any other value as bytes. On a terminal,
    control characters are escaped. If the key does not exist, the exit code is 3.

    With several keys or --prefix, each line has a key, a tab and the value. If one of several keys does not exist, the
    others are printed and the exit code is 3.

    \b
    kvctl get greeting
    kvctl get greeting --json | jq .version
    kvctl get greeting limits
    kvctl get --prefix session/
    """
    keys = _check_keys_or_prefix(keys, prefix)
    if len(keys) != 1:
        refuse_options(
            "it needs exactly one KEY",
            output=output,
            version=version,
            min_version=min_version,
            if_none_match=if_none_match,
            head=head,
        )
        with connection.open() as client:
            if prefix is None:
                _get_several(client, keys, from_store=no_cache, as_json=as_json)
            else:
                _get_prefix(client, prefix, as_json=as_json)
        return

    (key,) = keys
    if version is not None:
        refuse_options(
            "it cannot be used with --version", min_version=min_version, if_none_match=if_none_match, head=head
        )
    if head and (output or if_none_match):
        raise typer.BadParameter("it cannot be combined with --output or --if-none-match", param_hint="--head")

    with connection.open() as client:
        if head:
            entry = _exit_if_missing(key, client.head(key, min_version=min_version, wait_s=wait, from_store=no_cache))
            show(entry, format_metadata(entry), as_json=as_json)
            return

        if version is None:
            result = client.get(
                key, min_version=min_version, wait_s=wait, from_store=no_cache, if_none_match=if_none_match
            )
        else:
            result = client.get_version(key, version)
            if result is None:
                raise KeyNotFoundError(f"version {version} of the key {key!r} is a delete")

    # If the key still has the version of --if-none-match, the client returns that version instead of a value.
    if isinstance(result, str):
        print_message(f"the key {key!r} still has version {result}")
        raise typer.Exit(ExitCode.CONDITION_FAILED)
    _show_value(key, _exit_if_missing(key, result), output, as_json=as_json)


@connected
def put(
    connection: Connection,
    key: Key,
    value: Annotated[
        str | None,
        typer.Argument(metavar="VALUE", show_default=False, help="The value, or '-' for stdin."),
    ] = None,
    json_value: Annotated[
        bool, typer.Option("--json-value", help="VALUE is JSON. By default it is text, stored as a JSON string.")
    ] = False,
    text_value: Annotated[
        bool, typer.Option("--text-value", help="VALUE is text, even if it is true, false or null.")
    ] = False,
    file: Annotated[
        str | None,
        typer.Option("--file", metavar="FILE", help="Store the bytes of this file, or of stdin if it is '-'."),
    ] = None,
    media_type: Annotated[
        str | None,
        typer.Option(
            metavar="TYPE",
            help="The media type of --file. Default: from its extension, such as .json or .png, or else"
            " application/octet-stream.",
        ),
    ] = None,
    ttl: Annotated[
        int | None,
        typer.Option(metavar="TIME", parser=parse_ttl, help="Delete the key after this time: 3600, 45s, 1h30m or 90d."),
    ] = None,
    ack: Ack = None,
    if_match: IfMatch = None,
    if_none_match: IfNoneMatch = False,
    idempotency_key: IdempotencyKey = None,
    as_json: AsJson = False,
) -> None:
    """Write a key, and print its new version.

    VALUE may be a negative number. Put -- before other text that begins with a hyphen. The words true, false and null
    need --json-value or --text-value. If a condition is not met, nothing is written and the exit code is 4.

    \b
    kvctl put greeting hello
    kvctl put limits '{"per_minute": 60}' --json-value
    kvctl put session ada --ttl 3600
    kvctl put leader node-1 --if-none-match
    kvctl put report --file report.txt
    """
    if (value is None) == (file is None):
        raise typer.BadParameter("give either VALUE or --file", param_hint="VALUE")
    if file is None and media_type is not None:
        raise typer.BadParameter("it needs --file", param_hint="--media-type")
    if file is not None and json_value:
        raise typer.BadParameter("use --media-type application/json with --file", param_hint="--json-value")
    if text_value:
        refuse_options("it cannot be used with --text-value", json_value=json_value, file=file)
    check_conditions(if_match, if_none_match)

    data = parse_value(value or "", connection, json_value=json_value) if file is None else read_file(file, connection)
    if isinstance(data, str) and not text_value:
        refuse_json_literal(data)
    if file is not None and media_type is None:
        media_type = guess_media_type(file, data)

    effective_key, unknown_outcome_hint = resolve_idempotency_key(
        idempotency_key, is_needed=if_match is not None or if_none_match
    )
    with connection.open(unknown_outcome_hint=unknown_outcome_hint) as client:
        result = client.put(
            key,
            data,
            media_type=media_type,
            ttl_s=ttl,
            ack=ack,
            if_match=if_match,
            if_absent=if_none_match,
            idempotency_key=effective_key,
        )

    show(*describe_write(result, "stored"), as_json=as_json)
    if isinstance(data, str) and not text_value:
        hint_at_json_value(data)


@connected
def delete(
    connection: Connection,
    keys: Keys = None,
    prefix: Annotated[str | None, prefix_flag("Delete all keys that begin with this text; '' is every key.")] = None,
    no_undo: Annotated[
        bool, typer.Option("--no-undo", help="With --prefix: keep nothing, so that `kvctl undo` cannot restore it.")
    ] = False,
    yes: Yes = False,
    ack: Ack = None,
    if_match: IfMatch = None,
    idempotency_key: IdempotencyKey = None,
    as_json: AsJson = False,
) -> None:
    """Delete keys, by name or with --prefix.

    If a key does not exist, kvctl says so and succeeds. If a condition is not met, nothing is deleted and the exit code
    is 4.
    Several keys are not a range or a transaction: if one fails, the others are deleted and the exit code is 1.

    --prefix shows how many keys match and asks first. Then it prints the command that undoes the deletion.

    \b
    kvctl delete greeting limits
    kvctl delete leader --if-match 0198f3a7c2d10000a1b2c3d4
    kvctl delete --prefix session/ --yes
    """
    keys = _check_keys_or_prefix(keys, prefix)
    if len(keys) != 1:
        refuse_options("it needs exactly one KEY", if_match=if_match, idempotency_key=idempotency_key)
    if keys:
        refuse_options("it needs --prefix", no_undo=no_undo)

    # The response to a delete does not say whether the key existed, so find that out first.
    absent = _find_absent_keys(connection, keys) if keys and if_match is None else set()
    if len(keys) > 1:
        with connection.open() as client:
            _delete_several(client, keys, absent, ack, as_json=as_json)
        return

    if prefix is not None:
        hint = "if you send it again, that is a second deletion" + ("" if no_undo else ", which needs its own undo")
        with connection.open(unknown_outcome_hint=hint) as client:
            delete_prefix(client, connection.url, prefix, undo=not no_undo, ack=ack, yes=yes, as_json=as_json)
        return

    effective_key, unknown_outcome_hint = resolve_idempotency_key(idempotency_key, is_needed=if_match is not None)
    with connection.open(unknown_outcome_hint=unknown_outcome_hint) as client:
        result = client.delete(keys[0], ack=ack, if_match=if_match, idempotency_key=effective_key)
    show(*_describe_delete(result, absent), as_json=as_json)
    _print_absent(absent)


def _check_keys_or_prefix(keys: list[str] | None, prefix: str | None) -> list[str]:
    if bool(keys) == (prefix is not None):
        raise typer.BadParameter("give either KEY or --prefix", param_hint="KEY")
    return keys or []


def _show_value(key: str, value: Value, output: Path | None, *, as_json: bool) -> None:
    if output:
        save_value(output, value.data)
    elif as_json or value.is_json:
        show({"key": key, **value_to_dict(value)}, format_value(value), as_json=as_json)
    else:
        write_value(value.data)


def _get_several(client: Client, keys: list[str], *, from_store: bool, as_json: bool) -> None:
    keys = list(dict.fromkeys(keys))
    results = dict(zip(keys, client.batch(map(Get, keys), from_store=from_store), strict=True))
    values = {key: result for key, result in results.items() if isinstance(result, Value)}
    missing = [key for key, result in results.items() if result is None]
    failed = _list_failures(results)

    if as_json:
        _show_values_as_json(values.items(), missing, failed)
    else:
        _show_values(values.items())

    for key in missing:
        _print_missing(key)
    _exit_if_failed(failed)
    if missing:
        raise typer.Exit(ExitCode.NOT_FOUND)


def _get_prefix(client: Client, prefix: str, *, as_json: bool) -> None:
    values = ((item.key, value) for item in client.keys(prefix, values=True) if (value := item.value) is not None)
    total = _show_values_as_json(values, [], []) if as_json else _show_values(values)
    if not total:
        hint_at_pattern(prefix)


def _show_values(values: Iterable[tuple[str, Value]]) -> int:
    """Print a line for each key, and return their number."""
    total = 0
    for key, value in values:
        total += 1
        show(None, f"{format_key(key)}\t{format_value_line(value)}", as_json=False)
    return total


def _show_values_as_json(values: Iterable[tuple[str, Value]], missing: list[str], failed: list[dict[str, str]]) -> int:
    """Print one document, and return the number of keys that exist."""
    found = [{"key": key, **value_to_dict(value)} for key, value in values]
    show({"keys": found, "missing": missing, "failed": failed}, "", as_json=True)
    return len(found)


def _find_absent_keys(connection: Connection, keys: list[str]) -> set[str]:
    """Return the keys that are known not to exist, because the response to a delete does not say so.

    Errors are ignored, because the delete may work anyway: the token may be allowed to write but not to read, or the
    store may be down while the queue works.
    """
    absent: set[str] = set()
    with connection.open(retries=Retries(tries=1, deadline_s=_CHECK_TIMEOUT_S)) as client:
        for start in range(0, len(keys), _PAGE_SIZE):
            try:  # unlike reads, checks transfer no values
                client.transaction(Check(key, if_match="*") for key in keys[start : start + _PAGE_SIZE])
            except ConditionFailedError as error:
                absent.update(failure.key for failure in error.operations)
            except KvcoreError:
                break
    return absent


def _print_absent(keys: Iterable[str]) -> None:
    for key in sorted(keys):
        print_message(f"the key {key!r} did not exist")
        hint_at_prefix(key)


def _delete_several(client: Client, keys: list[str], absent: set[str], ack: Ack, *, as_json: bool) -> None:
    """Delete keys in a batch, and print the results. `absent` has the keys that did not exist before."""
    keys = list(dict.fromkeys(keys))
    results = dict(zip(keys, client.batch(map(Delete, keys), ack=ack), strict=True))
    # Each description is a pair: the members for --json, and the line of text.
    deleted = {key: _describe_delete(result, absent) for key, result in results.items() if isinstance(result, Written)}
    failed = _list_failures(results)

    if as_json or deleted:
        lines = "\n".join(f"{format_key(key)}\t{text}" for key, (_, text) in deleted.items())
        show({"keys": [members for members, _ in deleted.values()], "failed": failed}, lines, as_json=as_json)

    _print_absent(absent & deleted.keys())
    _exit_if_failed(failed)


def _list_failures(results: Mapping[str, object]) -> list[dict[str, str]]:
    return [
        {"key": key, "error": format_error(result)}
        for key, result in results.items()
        if isinstance(result, KvcoreError)
    ]


def _exit_if_failed(failed: list[dict[str, str]]) -> None:
    for failure in failed:
        print_message(f"{failure['key']!r}: {failure['error']}")
    if failed:
        raise typer.Exit(ExitCode.FAILED)


def _describe_delete(result: Written, absent: set[str]) -> tuple[dict[str, object], str]:
    members, text = describe_write(result, "deleted")
    if result.key in absent:
        return members | {"existed": False}, f"absent {result.version}"
    return members, text


def _print_missing(key: str) -> None:
    print_message(f"the key {key!r} does not exist")
    hint_at_prefix(key)


def _exit_if_missing[T](key: str, result: T | None) -> T:
    if result is None:
        _print_missing(key)
        raise typer.Exit(ExitCode.NOT_FOUND)
    return result
