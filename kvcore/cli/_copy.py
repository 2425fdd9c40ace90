"""The `cp` and `mv` commands."""

from functools import partial
from typing import Annotated

import typer

from kvcore.cli._connection import Connection, connected, format_error, long_retries
from kvcore.cli._options import read_key
from kvcore.cli._output import AsJson, ExitCode, hint_at_pattern, hint_at_prefix, print_message, progress_bar, show
from kvcore.cli._prefixes import build_prefix_warning
from kvcore.cli._transfer import NoSnapshot, check_feed
from kvcore.errors import ConditionFailedError, KvcoreError
lazy from kvcore.cli.transfer.copier import Copier
lazy from kvcore.cli.transfer.export_reader import Progress
lazy from kvcore.cli.transfer.exporter import read_export
lazy from kvcore.client import Client

Source = Annotated[str, typer.Argument(metavar="SOURCE", show_default=False, parser=read_key)]
Target = Annotated[str, typer.Argument(metavar="TARGET", show_default=False, parser=read_key)]
ByPrefix = Annotated[
    bool, typer.Option("--prefix", help="Take all keys that begin with SOURCE, and replace that part with TARGET.")
]
Overwrite = Annotated[bool, typer.Option("--overwrite", help="Replace keys that exist.")]


@connected
def cp(
    connection: Connection,
    source: Source,
    target: Target,
    by_prefix: ByPrefix = False,
    overwrite: Overwrite = False,
    no_snapshot: NoSnapshot = False,
    as_json: AsJson = False,
) -> None:
    """Copy a key, or a snapshot of all keys with a prefix.

    A copy has the media type and the expiry of its source. If a target exists, kvctl skips that key, copies the others,
    and exits with 4. A snapshot is kept in TMPDIR, and its copies do not appear all at once.

    \b
    kvctl cp limits limits.old
    kvctl cp --prefix config/staging/ config/live/ --overwrite
    """
    run = partial(_copy_prefix, is_snapshot=not no_snapshot) if by_prefix else _copy_key
    run(connection, source, target, is_move=False, overwrite=overwrite, as_json=as_json)


@connected
def mv(
    connection: Connection,
    source: Source,
    target: Target,
    by_prefix: ByPrefix = False,
    overwrite: Overwrite = False,
    as_json: AsJson = False,
) -> None:
    """Rename a key, or all keys with a prefix.

    Each key moves atomically, with its media type and its expiry, but without its history. If a target exists, kvctl
    skips that key, moves the others, and exits with 4.

    A prefix does not move all at once. If the move is interrupted, run the same command again. If neither prefix
    has keys, the exit code is 3.

    \b
    kvctl mv draft published
    kvctl mv --prefix user/ customer/
    """
    run = _copy_prefix if by_prefix else _copy_key
    run(connection, source, target, is_move=True, overwrite=overwrite, as_json=as_json)


def _copy_key(
    connection: Connection, source: str, target: str, *, is_move: bool, overwrite: bool, as_json: bool
) -> None:
    if source == target:
        raise typer.BadParameter("it is the same key as SOURCE", param_hint="TARGET")
    if target.endswith("/") and not source.endswith("/"):
        example = target + source.rpartition("/")[2]
        raise typer.BadParameter(f"give the whole new name, such as {example!r}, or add --prefix", param_hint="TARGET")

    with connection.open() as client:
        outcome = Copier(client, source, target, is_move, overwrite).copy_key()
        if isinstance(outcome, KvcoreError):
            raise outcome

    if outcome == "missing":
        print_message(f"the key {source!r} does not exist")
        hint_at_prefix(source)
        raise typer.Exit(ExitCode.NOT_FOUND)

    verb = "moved" if is_move else "copied"
    _show_counts({verb: 1, "skipped": 0, "failed": 0}, as_json=as_json)


def _copy_prefix(
    connection: Connection,
    source: str,
    target: str,
    *,
    is_move: bool,
    overwrite: bool,
    as_json: bool,
    is_snapshot: bool = False,
) -> None:
    """Copy or move all keys with a prefix, and print the counts. Exit with an error if any key is left out."""
    with connection.open() as client:
        _check_prefixes(client, source, target, is_move=is_move)
        if is_snapshot:
            check_feed(client, source)

    verb = "moved" if is_move else "copied"
    risk = "" if is_move or overwrite else ". It skips the targets that exist, so the copies are then from two moments"
    counts = {verb: 0, "skipped": 0, "failed": 0}
    with connection.open(retries=long_retries()) as client, progress_bar(f"keys {verb}") as update_progress:
        copier = Copier(client, source, target, is_move, overwrite)
        export = Progress(source)
        if is_move:
            outcomes = copier.move_prefix()
        else:
            outcomes = copier.copy_export(read_export(client, export, lambda _: None, is_snapshot=is_snapshot))

        try:
            for key, outcome in outcomes:
                if isinstance(outcome, KvcoreError):
                    counts["skipped" if isinstance(outcome, ConditionFailedError) else "failed"] += 1
                    print_message(f"{key!r} was not {verb}: {format_error(outcome)}")
                elif outcome == "done":
                    counts[verb] += 1
                    update_progress(counts[verb])
        except KeyboardInterrupt, KvcoreError:
            if counts[verb]:
                print_message(
                    f"at least {counts[verb]:,} keys were {verb}. For the rest, run the same command again{risk}"
                )
            raise

        counts["failed"] += export.summary.unreadable
        has_keys_left = is_move and _has_keys(client, source)

    _show_counts(counts, as_json=as_json)
    if counts["failed"] or counts["skipped"]:
        raise typer.Exit(ExitCode.FAILED if counts["failed"] else ExitCode.CONDITION_FAILED)
    if has_keys_left:
        print_message(f"keys were written under {source!r} during the move. To move them too, run the command again")
        raise typer.Exit(ExitCode.FAILED)


def _check_prefixes(client: Client, source: str, target: str, *, is_move: bool) -> None:
    """Refuse prefixes that overlap or select nothing, and point out likely mistakes."""
    # No new name may begin with `source`, or this run or a repeated one would take that key again. A move up, from a/b/
    # to a/, gives such a name only to the keys under a/b/b/.
    moves_up = source.startswith(target)
    if target.startswith(source) or (moves_up and _has_keys(client, source + source.removeprefix(target))):
        message = f"the prefixes overlap: new names would begin with {source!r} too. Go through a third prefix"
        raise typer.BadParameter(message, param_hint="TARGET")
    # The source ends with a separator, but the target does not, as in `user/` to `customer`.
    if source.endswith(("/", ":")) and target[-1:].isalnum():
        message = f"{source + 'name'!r} would become {target + 'name'!r}. Did you mean {target + source[-1]!r}?"
        raise typer.BadParameter(message, param_hint="TARGET")

    if not _has_keys(client, source):
        print_message(f"no key begins with {source!r}")
        hint_at_pattern(source)
        # A move can be interrupted after its last key. Repeating that move must succeed.
        may_have_moved = is_move and _has_keys(client, target)
        if not may_have_moved:
            raise typer.Exit(ExitCode.NOT_FOUND)
    else:
        warning = build_prefix_warning(client, source)
        if warning:
            print_message(warning)


def _has_keys(client: Client, prefix: str) -> bool:
    return next(client.keys(prefix), None) is not None


def _show_counts(counts: dict[str, int], *, as_json: bool) -> None:
    parts = [f"{name} {count}" for name, count in counts.items() if count or name in ("copied", "moved")]
    show(counts, ", ".join(parts), as_json=as_json)
