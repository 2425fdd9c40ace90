"""What is under a prefix, and deleting it: `du` and `delete --prefix`."""

import re
import shlex
import sys
import time
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from typing import Final

import typer
lazy from msgspec.structs import replace

from kvcore.cli._connection import Connection, connected
from kvcore.cli._options import Prefix, PrefixOption, choose_prefix, confirm
from kvcore.cli._output import AsJson, format_key, format_table, hint_at_pattern, print_message, progress_bar, show
from kvcore.errors import (
    ForbiddenError,
    HistoryFullError,
    KvcoreError,
    NotInHistoryError,
    RequestError,
    UnreadableValueError,
)
from kvcore.system.environment import LOCAL_URL
lazy from kvcore.client import Ack, Client, DeletedCount

_DELIMITER: Final = re.compile("[/:]")
"""The characters that end a folder, as in the console."""
_NO_DELIMITER: Final = (("\x01", "/"), ("0", ":"), (";", None))
"""The ranges of all characters except / and :, each from its start up to, but not including, its end."""
_COUNT_S: Final = 3.0
_EXAMPLES: Final = 5
_MAX_EXAMPLE_CHARS: Final = 200
_KEEPS_NOTHING: Final = "warning: the node keeps no deletions (history.undo_s), so you cannot undo this"


@connected
def du(
    connection: Connection,
    prefix: Prefix = "",
    prefix_option: PrefixOption = None,
    as_json: AsJson = False,
) -> None:
    """Show the number of keys and the bytes of their values by folder, largest first.

    A folder ends at the first / or : after PREFIX. The command lists all keys. It does not count the history.

    \b
    kvctl du
    kvctl du shop/
    """
    prefix = choose_prefix(prefix, prefix_option)

    counts: Counter[str] = Counter()
    sizes: Counter[str] = Counter()
    with connection.open() as client, progress_bar("keys counted") as update_progress:
        for number, item in enumerate(client.keys(prefix)):
            folder = _get_folder(item.key, prefix)
            counts[folder] += 1
            sizes[folder] += item.size_bytes
            if number % 1000 == 0:
                update_progress(number)

    # Keys that are in no folder were counted under "". They get their own line, after the folders.
    folders = [(folder, size) for folder, size in sizes.most_common() if folder]
    usages = [(size, counts[folder], format_key(folder)) for folder, size in folders]
    if counts[""]:
        usages.append((sizes[""], counts[""], "(in no folder)"))
    usages.append((sizes.total(), counts.total(), "(total)"))

    size_width = max(len(f"{sizes.total():,}"), len("BYTES"))
    count_width = max(len(f"{counts.total():,}"), len("KEYS"))
    header = ("BYTES".rjust(size_width), "KEYS".rjust(count_width), "FOLDER")
    rows = [(f"{size:>{size_width},}", f"{count:>{count_width},}", name) for size, count, name in usages]

    result = {
        "keys": counts.total(),
        "size": sizes.total(),
        "folders": [{"prefix": folder, "keys": counts[folder], "size": size} for folder, size in folders],
    }
    show(result, format_table([header, *rows]), as_json=as_json)
    if not counts:
        hint_at_pattern(prefix)


def _get_folder(key: str, prefix: str) -> str:
    """Return the folder directly below a prefix that a key is in, or ""."""
    match = _DELIMITER.search(key, len(prefix))
    return key[: match.end()] if match else ""


def delete_prefix(
    client: Client, url: str, prefix: str, *, undo: bool, ack: Ack | None, yes: bool, as_json: bool
) -> None:
    """Ask for confirmation, delete the keys with a prefix, and say how to undo that."""
    confirm_prefix(client, prefix, "Delete", url, lambda: _warn_of_no_undo(client, undo=undo), yes=yes)

    url_option = "" if url == LOCAL_URL else f" --url {shlex.quote(url)}"
    has_progress_bar = sys.stderr.isatty()
    is_announced = False
    deleted = 0

    def announce(so_far: DeletedCount) -> None:
        """Print the id as soon as it is known, because a process that is killed prints nothing later."""
        nonlocal is_announced
        if so_far.deleted and so_far.deletion_id and not is_announced:
            if has_progress_bar:
                typer.echo("\r", nl=False, err=True)  # overwrite the progress bar, which continues on the next line
            print_message(f"to undo this deletion: kvctl undo {so_far.deletion_id}{url_option}")
            is_announced = True

    def report(so_far: DeletedCount) -> None:
        nonlocal deleted
        deleted = so_far.deleted
        announce(so_far)
        update_progress(so_far.deleted)

    try:
        with progress_bar("keys deleted") as update_progress:
            result = client.delete_prefix(prefix, undo=undo, ack=ack, progress=report)
    except (KeyboardInterrupt, KvcoreError) as error:
        if deleted:
            print_message(f"the deletion has stopped early: at least {deleted:,} keys were deleted")

        # Ctrl-C has no outcome, so it counts as "unknown".
        may_have_deleted = getattr(error, "outcome", "unknown") == "unknown"
        if undo and may_have_deleted and not is_announced:
            print_message(f"if keys were deleted, `kvctl undo{url_option}` lists the deletion")
        if isinstance(error, HistoryFullError):
            raise error.with_advice("add --no-undo") from None
        if isinstance(error, UnreadableValueError):
            raise error.with_message(str(error).replace("send it with undo=false", "add --no-undo")) from None
        raise

    result = _recount(client, result)
    announce(result)
    _show_deleted(result, prefix, undo=undo, as_json=as_json)


def _show_deleted(result: DeletedCount, prefix: str, *, undo: bool, as_json: bool) -> None:
    if undo and result.deleted and not result.deletion_id:
        print_message(_KEEPS_NOTHING)
    show(result, f"deleted {result.deleted}", as_json=as_json)
    if not result.deleted:
        hint_at_pattern(prefix)


def _recount(client: Client, result: DeletedCount) -> DeletedCount:
    """If the count is 0, ask the node for the real count: a retry counts 0 if a lost attempt deleted the keys."""
    if result.deletion_id and not result.deleted:
        with suppress(NotInHistoryError):
            return replace(result, deleted=client.deletion(result.deletion_id).keys)
    return result


def confirm_prefix(
    client: Client, prefix: str, action: str, url: str, build_remark: Callable[[], str | None], *, yes: bool
) -> None:
    """Show the matching keys, and ask to confirm `action`. With `yes`, only warn if the prefix ends inside a name."""

    def build_question() -> str:
        try:
            lines = _describe_keys(client, prefix)
        except (ForbiddenError, RequestError) as error:  # a token may change what it cannot read
            lines = [f"Cannot count the keys: {error}"]
        lines += filter(None, [build_prefix_warning(client, prefix), build_remark()])

        keys = f"all keys that begin with {prefix!r}" if prefix else "ALL keys"
        return "\n".join([*lines, f"{action} {keys} at {url}?"])

    confirm(build_question, yes=yes)

    warning = build_prefix_warning(client, prefix) if yes else None  # otherwise the question has shown it
    if warning:
        print_message(warning)


def _warn_of_no_undo(client: Client, *, undo: bool) -> str | None:
    if not undo:
        return "You cannot undo this."
    with suppress(ForbiddenError, RequestError):
        if not client.keeps_deletions():
            return _KEEPS_NOTHING
    return None


def _describe_keys(client: Client, prefix: str) -> list[str]:
    """Return lines with the number of keys and a few examples. The counting stops after a few seconds."""
    deadline = time.monotonic() + _COUNT_S
    count = 0
    cursor = None
    examples: list[str] = []
    while True:
        page = client.page(prefix, cursor=cursor)
        count += len(page.items)
        missing_examples = _EXAMPLES - len(examples)
        examples += [f"  {item.key[:_MAX_EXAMPLE_CHARS]!r}" for item in page.items[:missing_examples]]

        cursor = page.cursor
        if cursor is None or time.monotonic() > deadline:
            break

    amount = f"{'At least ' if cursor else ''}{count:,} {'key matches' if count == 1 else 'keys match'}"
    lines = [f"{amount}{':' if examples else '.'}", *examples]
    if count > len(examples):
        lines.append("  ...")
    return lines


def build_prefix_warning(client: Client, prefix: str) -> str | None:
    """Return a warning if the prefix ends inside a name, as `shop` does in `shopping/`."""
    if not prefix or _DELIMITER.match(prefix[-1]):
        return None

    names: list[str] = []
    with suppress(ForbiddenError, RequestError):  # the deletion reports its own errors
        # List the keys in which neither / nor : follows the prefix. They lie in three ranges around these two.
        for start, end in _NO_DELIMITER:
            end_key = None if end is None else prefix + end
            page = client.page(prefix, start=prefix + start, end=end_key, delimiter="/", limit=_EXAMPLES)
            names += [*page.prefixes, *(_get_folder(item.key, prefix) or item.key for item in page.items)]
    if not names:
        return None

    examples = ", ".join(repr(name[:_MAX_EXAMPLE_CHARS]) for name in sorted(set(names))[:_EXAMPLES])
    return f"warning: {prefix!r} ends inside a name, so it also matches names such as {examples}"
