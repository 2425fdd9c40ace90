"""The commands that update a key on the node: `increment`, `merge` and `expire`."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Annotated, Final

import msgspec
import typer

from kvcore.cli._connection import Connection, connected
from kvcore.cli._input import read_argument
from kvcore.cli._options import (
    IdempotencyKey,
    IfMatch,
    IfNoneMatch,
    Key,
    check_conditions,
    parse_ttl,
    resolve_idempotency_key,
)
from kvcore.cli._output import AsJson, print_message, show, value_to_dict
from kvcore.errors import ConditionFailedError, ValueGoneError, WrongTypeError
from kvcore.wire.decoding import json_decoder

if TYPE_CHECKING:
    from kvcore.client import Client, Value

_MERGE_TRIES: Final = 100

InitialTtl = Annotated[
    int | None,
    typer.Option(
        "--ttl", metavar="TIME", parser=parse_ttl, help="If this creates the key, delete it after this time: 60 or 12h."
    ),
]


@connected
def increment(
    connection: Connection,
    key: Key,
    by: Annotated[int, typer.Argument(metavar="[AMOUNT]", help="What to add. It can be negative.")] = 1,
    minimum: Annotated[
        int | None, typer.Option(metavar="N", help="Change nothing if the result would be lower.")
    ] = None,
    maximum: Annotated[
        int | None, typer.Option(metavar="N", help="Change nothing if the result would be higher.")
    ] = None,
    ttl: InitialTtl = None,
    if_match: IfMatch = None,
    if_none_match: IfNoneMatch = False,
    idempotency_key: IdempotencyKey = None,
    as_json: AsJson = False,
) -> None:
    """Add to a counter, and print its new value.

    A counter is a signed 64-bit integer. It starts at 0, and keeps its expiry. If the result would be outside
    --minimum and --maximum, nothing changes and the exit code is 4.

    \b
    kvctl increment visits
    kvctl increment stock -5 --minimum 0
    kvctl increment requests/ada --ttl 60
    """
    check_conditions(if_match, if_none_match)

    effective_key, hint = resolve_idempotency_key(idempotency_key, is_needed=True)
    with connection.open(unknown_outcome_hint=hint) as client, _succeed_without_value(key, as_json):
        value = client.increment(
            key,
            by,
            minimum=minimum,
            maximum=maximum,
            ttl_s=ttl,
            if_match=if_match,
            if_absent=if_none_match,
            idempotency_key=effective_key,
        )
    _show_patched_value(key, value, ttl, as_json=as_json)


@connected
def merge(
    connection: Connection,
    key: Key,
    patch: Annotated[str, typer.Argument(metavar="PATCH", show_default=False, help="JSON, or '-' for stdin.")],
    ttl: InitialTtl = None,
    if_match: IfMatch = None,
    if_none_match: IfNoneMatch = False,
    idempotency_key: IdempotencyKey = None,
    as_json: AsJson = False,
) -> None:
    """Change members of a JSON value, and print the new value.

    PATCH is a JSON object, which is applied as a merge patch (RFC 7396): null removes a member. A missing key is
    created. If the value is not a JSON object, such as text from `kvctl put` without --json-value, nothing changes and
    the exit code is 1. If you give --idempotency-key, also give --if-match VERSION or --if-none-match. Otherwise a
    write at the same moment can escape this check.

    \b
    kvctl merge user/1 '{"name": "Ada", "nickname": null}'
    """
    data = read_argument(patch, connection, param_hint="PATCH").encode()
    try:
        document = json_decoder(msgspec.Raw).decode(data)
    except (msgspec.DecodeError, RecursionError) as error:
        from kvcore.wire.validation.json_errors import describe_json_error

        raise typer.BadParameter(
            f"this is not valid JSON: {describe_json_error(data, error)}", param_hint="PATCH"
        ) from None
    if not _is_object(bytes(document)):
        raise typer.BadParameter("it must be a JSON object. To replace the value, use `kvctl put`", param_hint="PATCH")

    check_conditions(if_match, if_none_match)
    effective_key, hint = resolve_idempotency_key(idempotency_key, is_needed=True)

    # RFC 7396 replaces a value that is not an object. To prevent that, kvctl checks the value, and makes the merge
    # conditional on the version that it checked. It adds no such condition if the user gives a version, or an
    # idempotency key: a repeat with that key must be the same request, but would find another version.
    pins_version = if_match in (None, "*") and not (if_none_match or idempotency_key)
    with (
        connection.open(unknown_outcome_hint=lambda: hint) as client,
        _succeed_without_value(key, as_json),
    ):
        for attempt in range(_MERGE_TRIES):
            # After a conflict, bypass the cache, which may have returned an old version.
            current = _read_for_merge(client, key, from_store=attempt > 0)
            version = if_match
            if_absent = if_none_match
            if pins_version:
                # `if_match` can only be "*" here, which requires that the key exists.
                if current is None and if_match:
                    raise ConditionFailedError(f"the key {key!r} does not exist")
                version = current.version if current else None
                if_absent = current is None

                # Each attempt has another condition, so it is a new request and gets a new idempotency key.
                effective_key, hint = resolve_idempotency_key(idempotency_key, is_needed=True)
                if effective_key:
                    condition = f"--if-match {version}" if version else "--if-none-match"
                    hint += f" and the condition {condition}"

            try:
                value = client.merge(
                    key, document, ttl_s=ttl, if_match=version, if_absent=if_absent, idempotency_key=effective_key
                )
            except ConditionFailedError:
                if not pins_version:
                    raise
            else:
                _show_patched_value(key, value, ttl, as_json=as_json)
                return

        raise ConditionFailedError(
            f"the key {key!r} has changed during each of {_MERGE_TRIES} tries. `kvctl batch` merges without a check"
        )


@connected
def expire(
    connection: Connection,
    key: Key,
    ttl: Annotated[str, typer.Argument(metavar="TIME", show_default=False, help="3600, 45s, 1h30m, 90d or never.")],
    if_match: IfMatch = None,
    idempotency_key: IdempotencyKey = None,
    as_json: AsJson = False,
) -> None:
    """Set or remove the expiry of a key, and print it.

    If the key does not exist, the exit code is 3.

    \b
    kvctl expire greeting 30m
    kvctl expire greeting never
    """
    ttl_s = None if ttl == "never" else parse_ttl(ttl)
    effective_key, hint = resolve_idempotency_key(idempotency_key, is_needed=True)
    with connection.open(unknown_outcome_hint=hint) as client, _succeed_without_value(key, as_json):
        value = client.expire(key, ttl_s, if_match=if_match, idempotency_key=effective_key)

    text = f"expires at {value.expires_at.isoformat()}" if value.expires_at else "never expires"
    show({"key": key, **value_to_dict(value)}, text, as_json=as_json)


def _read_for_merge(client: Client, key: str, *, from_store: bool) -> Value | None:
    """Return the value of a key, and refuse JSON that is not an object. The node refuses other media types."""
    value = client.get(key, from_store=from_store)
    if value and value.is_json and not _is_object(value.data):
        raise WrongTypeError(f"the value of {key!r} is not a JSON object, so a merge would replace it")
    return value


def _is_object(document: bytes) -> bool:
    return document.lstrip().startswith(b"{")


def _show_patched_value(key: str, value: Value, ttl: int | None, *, as_json: bool) -> None:
    show({"key": key, **value_to_dict(value)}, value.text(), as_json=as_json)
    if ttl is not None and value.expires_at is None:
        print_message("the key never expires: --ttl applies only to a new key. Use `kvctl expire`")


@contextmanager
def _succeed_without_value(key: str, as_json: bool) -> Iterator[None]:
    """Exit with 0 if the patch was applied, but the node no longer has the resulting value for the retry.

    If kvctl reported a failure, a script might apply the patch again.
    """
    try:
        yield
    except ValueGoneError as error:
        print_message(str(error))
        if as_json:
            show({"key": key, "version": error.version, "value_gone": True}, "", as_json=True)
        raise typer.Exit from None
