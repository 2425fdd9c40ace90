"""The commands that update a key on the node: `increment`, `merge` and `expire`."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Annotated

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
from kvcore.errors import ValueGoneError
from kvcore.wire.decoding import json_decoder
lazy from kvcore.client import Value
lazy from kvcore.wire.validation.json_errors import describe_json_error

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
    the exit code is 1.

    \b
    kvctl merge user/1 '{"name": "Ada", "nickname": null}'
    """
    data = read_argument(patch, connection, param_hint="PATCH").encode()
    try:
        document = json_decoder(msgspec.Raw).decode(data)
    except (msgspec.DecodeError, RecursionError) as error:
        raise typer.BadParameter(
            f"this is not valid JSON: {describe_json_error(data, error)}", param_hint="PATCH"
        ) from None
    if not bytes(document).startswith(b"{"):
        raise typer.BadParameter("it must be a JSON object. To replace the value, use `kvctl put`", param_hint="PATCH")

    check_conditions(if_match, if_none_match)
    effective_key, hint = resolve_idempotency_key(idempotency_key, is_needed=True)
    with connection.open(unknown_outcome_hint=hint) as client, _succeed_without_value(key, as_json):
        value = client.merge(
            key, document, ttl_s=ttl, if_match=if_match, if_absent=if_none_match, idempotency_key=effective_key
        )
    _show_patched_value(key, value, ttl, as_json=as_json)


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
