"""The commands for earlier versions and deleted keys: `undo`, `history`, `revert` and `erase-history`."""

import sys
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from typing import Annotated, Final

import typer

from kvcore.cli._connection import Connection, connected, slow_retries
from kvcore.cli._options import (
    IdempotencyKey,
    IfMatch,
    IfNoneMatch,
    Key,
    Yes,
    check_conditions,
    check_version,
    confirm,
    describe_write,
    prefix_flag,
    read_key,
    resolve_idempotency_key,
)
from kvcore.cli._output import (
    AsJson,
    ExitCode,
    escape_line,
    format_key,
    format_table,
    print_message,
    progress_bar,
    show,
)
from kvcore.cli._prefixes import confirm_prefix
from kvcore.errors import ForbiddenError, NotInHistoryError
lazy from kvcore.client import Client, Deletion, KeptVersion, UndoCounts
lazy from kvcore.wire.history import DAMAGED_RECORD

_DAMAGED: Final = "its record is damaged or lost"
_REASONS: Final = {"changed": "written or deleted since", "expired": "expired"}


@connected
def undo(
    connection: Connection,
    deletion_id: Annotated[str | None, typer.Argument(metavar="[ID]", show_default=False)] = None,
    last: Annotated[bool, typer.Option("--last", help="Undo the newest deletion that this token has made.")] = False,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only show what would happen.")] = False,
    yes: Yes = False,
    as_json: AsJson = False,
) -> None:
    """List the recent deletions by prefix, or undo one.

    The keys come back with their media types and expiry times. Keys that have since been written or deleted, or have
    expired, are skipped and printed. So are keys under the prefix of a later deletion, until that is undone too. If the
    command is interrupted, undo the same id again.

    The exit code is 3 if the deletion is no longer kept, and 1 if a key is damaged or the node refuses to write it.

    \b
    kvctl undo
    kvctl undo --last --dry-run
    kvctl undo 0198f3a7c2d10000a1b2c3d4 --yes
    """
    if deletion_id is not None and last:
        raise typer.BadParameter("give either ID or --last", param_hint="ID")
    if deletion_id is None and not last and (dry_run or yes):
        raise typer.BadParameter("say which deletion to undo: give ID or --last", param_hint="ID")

    # The hint names the id, because --last may mean another deletion when the user repeats the command.
    with connection.open(unknown_outcome_hint="undo the same id again to restore the rest") as client:
        if deletion_id is None and not last:
            deletions = client.deletions(limit=sys.maxsize)
            show(deletions, _format_deletions(deletions), as_json=as_json)
            return

        deletion = _find_last(client) if deletion_id is None else client.deletion(deletion_id)
        print_message(_describe_deletion(deletion))
        confirm(f"Restore these keys at {connection.url}?", yes=yes or dry_run)

        try:
            with progress_bar(f"of {deletion.keys:,} keys", deletion.keys) as update_progress:
                run = partial(client.undo, deletion.id, progress=lambda done: update_progress(done, done))
                counts = run(dry_run=dry_run)
                while last and (repeat_id := _find_repeat(client, deletion, counts)):
                    print_message(f"deletion {repeat_id} has repeated it and found no keys, so --last undoes both")
                    if dry_run:
                        break
                    client.undo(repeat_id)
                    counts = run()
        except KeyboardInterrupt:
            if not dry_run:
                print_message(f"interrupted: undo {deletion.id} again to restore the rest")
            raise

    show(counts, _format_counts(counts, dry_run=dry_run), as_json=as_json)
    if counts.refused:
        print_message(f"{counts.refused:,} of the skipped keys are damaged, or refused by a plugin or a limit")
        raise typer.Exit(ExitCode.FAILED)


@connected
def history(connection: Connection, key: Key, as_json: AsJson = False) -> None:
    """List the versions of a key with their times and authors, newest first.

    Only keys under the setting history.prefixes keep earlier versions. If the key has no version, the exit code is 3.

    \b
    kvctl history config/limits
    kvctl get config/limits --version 0198f3a7c2d10000a1b2c3d4
    """
    with connection.open() as client:
        result = client.history(key)

    if result.versions or as_json:
        rows = [("VERSION", "TIME", "AUTHOR", "BYTES", "MEDIA TYPE", ""), *map(_format_version, result.versions)]
        show(result.versions, format_table(rows), as_json=as_json)

    if not result.enabled:
        print_message(f"the key {key!r} keeps no versions: add its prefix to the node's setting history.prefixes")
    elif not result.versions:
        print_message(f"the key {key!r} has no versions")
    if not result.versions:
        raise typer.Exit(ExitCode.NOT_FOUND)


@connected
def revert(
    connection: Connection,
    key: Key,
    version: Annotated[str, typer.Argument(metavar="VERSION", show_default=False, callback=check_version)],
    if_match: IfMatch = None,
    if_none_match: IfNoneMatch = False,
    idempotency_key: IdempotencyKey = None,
    as_json: AsJson = False,
) -> None:
    """Write an earlier version of a key again, and print the new version.

    A version that had a time to live gets it again, from now. Reverting to a delete deletes the key. If the version is
    no longer kept, the exit code is 3.

    \b
    kvctl revert config/limits 0198f3a7c2d10000a1b2c3d4
    """
    check_conditions(if_match, if_none_match)

    # A revert can push the version that it restores out of the history. Without an idempotency key, a retry would fail.
    effective_key, unknown_outcome_hint = resolve_idempotency_key(idempotency_key, is_needed=True)
    with connection.open(unknown_outcome_hint=unknown_outcome_hint) as client:
        result = client.revert(key, version, if_match=if_match, if_absent=if_none_match, idempotency_key=effective_key)
    show(*describe_write(result, "stored"), as_json=as_json)


@connected
def erase_history(
    connection: Connection,
    key: Annotated[str | None, typer.Argument(metavar="KEY", show_default=False, parser=read_key)] = None,
    prefix: Annotated[str | None, prefix_flag("Erase for all keys that begin with this text; '' is every key.")] = None,
    yes: Yes = False,
    as_json: AsJson = False,
) -> None:
    """Erase the earlier versions of keys, and their values in deletions.

    It needs the scope admin. The current value stays. So if a secret has leaked, overwrite or delete the key first.
    --prefix shows how many keys match before it asks.

    \b
    kvctl erase-history config/password
    kvctl erase-history --prefix secrets/ --yes
    """
    if (key is None) == (prefix is None):
        raise typer.BadParameter("give either KEY or --prefix", param_hint="KEY")

    with connection.open(retries=slow_retries()) as client:
        if prefix is None:
            confirm(f"Erase the history of {key!r} at {connection.url}? You cannot undo this.", yes=yes)
        else:
            remark = "Deleted keys are not counted, but they lose their history too. You cannot undo this."
            confirm_prefix(client, prefix, "Erase the history of", connection.url, lambda: remark, yes=yes)

        with progress_bar("values erased") as update_progress:
            erased = client.admin.erase_history(key=key, prefix=prefix, progress=update_progress)

    show({"erased": erased}, f"erased {erased}", as_json=as_json)


def _find_last(client: Client) -> Deletion:
    for deletion in client.deletions(limit=sys.maxsize):
        if deletion.own:
            return deletion
    raise NotInHistoryError("this token has no deletion by prefix to undo. `kvctl undo` also lists those of others")


def _find_repeat(client: Client, deletion: Deletion, counts: UndoCounts) -> str | None:
    """Return the id of a later deletion that has stopped an undo, if the token has merely sent the same one again."""
    for later_id in filter(None, {item.covered_by for item in counts.skipped_keys}):
        with suppress(ForbiddenError):  # it may have a shorter prefix than the token's grant
            later = client.deletion(later_id)
            if later.own and later.prefix == deletion.prefix and not later.keys:
                return later_id
    return None


def _describe_deletion(deletion: Deletion) -> str:
    if _is_damaged(deletion):
        return f"deletion {deletion.id} at {_format_time(deletion.time)} ({_DAMAGED})"

    keys = f"{deletion.keys:,} {'key' if deletion.keys == 1 else 'keys'} with the prefix {deletion.prefix!r}"
    action = f"{escape_line(deletion.author)} deleted {keys}".lstrip()
    text = f"deletion {deletion.id}: {action} at {_format_time(deletion.time)}"
    state = _format_state(deletion)
    return f"{text} ({state})" if state else text


def _format_deletions(deletions: list[Deletion]) -> str:
    rows = [(item.id, _format_time(item.time), *_format_record(item)) for item in deletions]
    return format_table([("ID", "TIME", "AUTHOR", "KEYS", "PREFIX", ""), *rows]) if rows else "no deletions to undo"


def _format_record(deletion: Deletion) -> tuple[str, str, str, str]:
    if _is_damaged(deletion):
        return "?", "?", "?", _DAMAGED
    return deletion.author or "-", f"{deletion.keys:,}", repr(deletion.prefix), _format_state(deletion)


def _is_damaged(deletion: Deletion) -> bool:
    return deletion.author == DAMAGED_RECORD


def _format_state(deletion: Deletion) -> str:
    states = (
        "" if deletion.complete else "not finished",
        f"{deletion.restored:,} restored" if deletion.restored else "",
    )
    return ", ".join(filter(None, states))


def _format_counts(counts: UndoCounts, *, dry_run: bool) -> str:
    restored, skipped = ("would restore", "would skip") if dry_run else ("restored", "skipped")
    lines = [
        f"{skipped} {format_key(item.key)}: {escape_line(item.detail) or _REASONS.get(item.reason)}"
        for item in counts.skipped_keys
    ]
    earlier = f", already restored {counts.already_restored}" if counts.already_restored else ""
    return "\n".join([*lines, f"{restored} {counts.restored}, {skipped} {counts.skipped}{earlier}"])


def _format_version(item: KeptVersion) -> tuple[str, ...]:
    start = (item.version, _format_time(item.time), "(unknown)" if item.author is None else item.author or "-")
    if item.deleted:
        return (*start, "", "", "deleted")
    expiry = f"until {_format_time(item.expires_at)}" if item.expires_at else ""
    return (*start, f"{item.size_bytes:,}", item.media_type or "", expiry)


def _format_time(time: datetime) -> str:
    return time.astimezone(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
