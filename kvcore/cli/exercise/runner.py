"""Runs the steps of the self-test below a fresh prefix, and removes what they have written."""

import secrets
import shlex
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, Literal

import msgspec

from kvcore.cli._output import format_key, print_message
from kvcore.cli.exercise.steps import REQUIRED_STEP, STEPS, TTL_S, Sandbox, WrongResultError
from kvcore.client import Client, Limits
from kvcore.errors import (
    ForbiddenError,
    HistoryFullError,
    KvcoreError,
    RefusedByPluginError,
    RequestError,
    UnavailableError,
    UnsupportedError,
)
from kvcore.wire.admin import MAX_DEAD_LETTERS

_SCOPES: Final = ("read", "write", "admin")
_NAME_BYTES: Final = 16
"""How much a step adds to the prefix of the run at most, except for its long keys."""
_RULED_OUT: Final = (UnsupportedError, RefusedByPluginError, HistoryFullError)
"""The errors by which a working node says that its backends, plugins or limits do not allow a request."""


class StepFinding(msgspec.Struct, frozen=True):
    """The result of a step. It has the fields of a backend's `Finding`, but a step can also be skipped."""

    level: Literal["ok", "skipped", "error"]
    subject: str
    summary: str
    evidence: str = ""
    remedy: str = ""


class ExerciseFindings(msgspec.Struct, frozen=True):
    """The results of the self-test at one URL."""

    url: str
    findings: Sequence[StepFinding]


def exercise(client: Client, parent: str, report: Callable[[StepFinding], None]) -> None:
    """Run all steps below a new prefix that begins with `parent`. Clean up even after Ctrl-C.

    `report` gets the result of each step as soon as the step has ended, and last the result of the cleanup.

    Raises:
        KvcoreError: the self-test cannot start, or would be unable to clean up. Nothing was written.
    """
    prefix = f"{parent}{secrets.token_hex(6)}/"
    limits = _read_limits(client, prefix)
    _check_access(client)
    print_message(f"trying every kind of request below {prefix!r}")

    used_keys: set[str] = set()
    try:
        for number, (name, step) in enumerate(STEPS.items(), 1):
            sandbox = Sandbox(client, limits, f"{prefix}{number}/", used_keys)
            report(_run_step(name, partial(step, client, sandbox)))
    except KeyboardInterrupt, SystemExit:
        print_message("interrupted: the self-test is incomplete, and now cleans up")
        raise
    finally:
        report(_clean_up(client, prefix, used_keys))


def _read_limits(client: Client, prefix: str) -> Limits:
    """Return the limits of the node. Raise `RequestError` if the steps cannot run there."""
    limits = client.health().limits
    if limits is None:
        raise RequestError("--exercise needs the URL of a node, and this is the URL of a worker")

    excess_bytes = len(prefix.encode()) + _NAME_BYTES - limits.max_key_bytes
    if excess_bytes > 0:
        raise RequestError(f"the keys would exceed limits.max_key_bytes by {excess_bytes}: choose a shorter --prefix")
    return limits


def _check_access(client: Client) -> None:
    caller = client.whoami()
    missing = [scope for scope in _SCOPES if scope not in caller.scopes]
    if missing:
        raise ForbiddenError(f"--exercise needs the scopes {', '.join(_SCOPES)}: the token lacks {', '.join(missing)}")
    if "" not in caller.prefixes:
        raise ForbiddenError("--exercise cleans up through /admin, which needs a token for all keys")

    try:
        client.admin.config()
    except (RequestError, ForbiddenError, UnavailableError) as error:  # a proxy may block a path with 404
        raise RequestError(
            f"--exercise needs /admin to clean up ({error}). If a proxy blocks /admin, use the URL of a node"
        ) from None


def _run_step(name: str, step: Callable[[], str]) -> StepFinding:
    try:
        return StepFinding("ok", name, step())
    except _RULED_OUT as error:
        if name == REQUIRED_STEP:
            return StepFinding("error", name, "the node refuses it", str(error), "choose another --prefix")
        return StepFinding("skipped", name, str(error))
    except KvcoreError as error:
        return StepFinding("error", name, "a request has failed", str(error))
    except WrongResultError as error:
        return StepFinding("error", name, "a result is wrong", str(error))


def _clean_up(client: Client, prefix: str, keys: set[str]) -> StepFinding:
    """Remove the keys, and then their history, which would otherwise record the deletes. Go on after a failure."""
    errors: list[KvcoreError] = []
    for remove in (
        partial(_delete_keys, client, keys),
        partial(client.admin.erase_history, prefix=prefix),
        partial(_discard_dead_letters, client, prefix),
    ):
        try:
            with suppress(UnsupportedError):
                remove()
        except KvcoreError as error:
            errors.append(error)

    if not errors:
        return StepFinding("ok", "cleanup", "removed the keys and their history")

    command = f"kvctl erase-history --prefix {shlex.quote(format_key(prefix))}"
    remedy = f"the keys expire within {TTL_S // 60} minutes. When the node works again, run `{command}`"
    return StepFinding("error", "cleanup", "a request has failed", str(errors[0]), remedy)


def _delete_keys(client: Client, keys: set[str]) -> None:
    """Delete the keys by name, because listings may be what is broken."""
    try:
        client.delete_many(keys, ack="stored")
    except RequestError:
        # A plugin or a store that has refused to write a key may also refuse to delete it. Nothing is left then.
        if client.get_many(keys, from_store=True):
            raise


def _discard_dead_letters(client: Client, prefix: str) -> None:
    if client.admin.queue().dead_letters:
        letters = client.admin.dead_letters(MAX_DEAD_LETTERS)
        client.admin.discard(letter.id for letter in letters if letter.key.startswith(prefix))
