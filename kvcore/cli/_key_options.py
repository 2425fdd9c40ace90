"""What the commands for keys share: versions, conditions, idempotency keys, and the result of a write."""

from __future__ import annotations

import re
import shlex
import time
from typing import TYPE_CHECKING, Annotated, Final, Literal

import typer

from kvcore.cli._arguments import parse_duration
from kvcore.cli._connection import READ_FIRST_HINT, RETRY_HINT
from kvcore.wire.idempotency import RETRY_WINDOW_S, SHORT_LIVED_PREFIX, generate_idempotency_key

if TYPE_CHECKING:
    from kvcore.client import Written

__all__ = (
    "Ack",
    "IdempotencyKey",
    "IfMatch",
    "IfNoneMatch",
    "Key",
    "NoCache",
    "check_conditions",
    "check_version",
    "describe_write",
    "parse_ttl",
    "resolve_idempotency_key",
)


def check_version(text: str | None) -> str | None:
    """Reject a string that is not a version."""
    from kvcore.model import is_version

    if text is not None and not is_version(text):
        raise typer.BadParameter(f"{text!r} is not a version: use one that a write has printed")
    return text


def _check_version_or_wildcard(text: str | None) -> str | None:
    return text if text == "*" else check_version(text)


def parse_ttl(text: str | int) -> int:
    """Return the seconds of a time to live. Typer also passes the default of an option."""
    seconds = parse_duration(str(text))
    if seconds is None:
        raise typer.BadParameter(f"{text!r} is not a time to live, such as 3600 (seconds), 45s, 30m, 12h or 90d")
    return seconds


Key = Annotated[str, typer.Argument(metavar="KEY", show_default=False)]
Ack = Annotated[
    Literal["accepted", "stored"] | None,
    typer.Option(
        "--ack",
        help="When a write succeeds: accepted by a durable queue, or stored. Default: the node's setting"
        " queue.default_ack, or stored without a durable queue.",
    ),
]
NoCache = Annotated[bool, typer.Option("--no-cache", help="Read from the store instead of the cache.")]
IfMatch = Annotated[
    str | None,
    typer.Option(
        "--if-match",
        metavar="VERSION",
        callback=_check_version_or_wildcard,
        help="Write only if the key has this version, or if it is '*', only if the key exists.",
    ),
]
IfNoneMatch = Annotated[bool, typer.Option("--if-none-match", help="Write only if the key does not exist.")]
_GENERATED_KEY: Final = re.compile(re.escape(SHORT_LIVED_PREFIX) + r"[0-9a-f]{32}@([0-9]{1,12})")
IdempotencyKey = Annotated[
    str | None,
    typer.Option(
        "--idempotency-key",
        metavar="TEXT",
        help="Makes a conditional write, patch or transaction safe to repeat: with the same string, it is applied once"
        " and has the same result for a day. Another command with that string fails. Default: a random string, which is"
        " printed if the outcome is unknown, and works for 5 minutes. '' turns it off.",
    ),
]


def check_conditions(if_match: str | None, if_none_match: bool) -> None:
    """Reject two conditions that contradict each other."""
    if if_match is not None and if_none_match:
        raise typer.BadParameter("it cannot be used with --if-none-match", param_hint="--if-match")


def describe_write(result: Written, stored_label: str) -> tuple[dict[str, object], str]:
    """Return the result of a write as members and as text. `stored_label` is its word if it is not only queued."""
    detail = "stored" if result.stored else "queued"
    members: dict[str, object] = {"key": result.key, "version": result.version, "detail": detail}
    if result.created:
        members["created"] = True
    return members, f"{stored_label if result.stored else detail} {result.version}"


def resolve_idempotency_key(idempotency_key: str | None, *, is_needed: bool) -> tuple[str | Literal[False], str]:
    """Return the idempotency key to send, or False, and what to do if the outcome is unknown.

    A generated key has the time of its creation, so that a later command can tell whether its result may be gone.

    Raises:
        typer.BadParameter: it is too late to repeat a command with this key.
    """
    if idempotency_key is None and is_needed:
        idempotency_key = f"{generate_idempotency_key()}@{int(time.time())}"
    if idempotency_key:
        hint = f"repeat the command with --idempotency-key {shlex.quote(idempotency_key)}"
        if generated := _GENERATED_KEY.fullmatch(idempotency_key):
            if not -RETRY_WINDOW_S < time.time() - int(generated[1]) < RETRY_WINDOW_S:
                message = "it is too old, so the command could be applied twice. Read the key to see whether it was"
                raise typer.BadParameter(message, param_hint="--idempotency-key")
            hint = f"within {RETRY_WINDOW_S // 60} minutes, {hint}"
        return idempotency_key, hint
    return False, READ_FIRST_HINT if is_needed else RETRY_HINT
