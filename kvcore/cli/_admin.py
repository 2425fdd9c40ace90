"""The commands that inspect and maintain a running node."""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Annotated, Final

import typer

from kvcore.cli._connection import Connection, connected, format_error, slow_retries
from kvcore.cli._options import Yes, confirm
from kvcore.cli._output import (
    AsJson,
    ExitCode,
    ValueFile,
    escape_controls,
    escape_line,
    format_duration,
    format_key,
    format_percent,
    format_table,
    print_message,
    progress_bar,
    save_value,
    show,
)
from kvcore.errors import UnavailableError
from kvcore.system.page_size import PageSize
lazy from kvcore.client import Client, DeadLetter, ReplayResult, SkippedLetter

_MAX_DEAD_LETTERS: Final = 1000
_SKIP_REASONS: Final = {
    "deleted": "the key was deleted since",
    "too-old": "it is older than the deletes that the store remembers",
}
_EXPLANATIONS: Final = {
    "stored": "the key has this value now",
    "superseded": "the key keeps its newer write, which may lack this change",
    "expired": "its TTL has ended, so it has not changed the key",
}

cache = typer.Typer(name="cache", help="Show or clear the cache.", no_args_is_help=True, rich_markup_mode=None)
queue = typer.Typer(name="queue", help="Show the queue.", no_args_is_help=True, rich_markup_mode=None)
dead_letters = typer.Typer(
    name="dead-letters",
    help="Show, replay or discard writes that the store has rejected.",
    no_args_is_help=True,
    rich_markup_mode=None,
)


@connected
def health(connection: Connection, as_json: AsJson = False) -> None:
    """Show the health of a node and its tiers. If it is unhealthy, the exit code is 1."""
    with connection.open() as client:
        state = client.health()

    heading = escape_line(f"{state.status}: node {state.node}, profile {state.profile}, kvcore {state.version}")
    rows = [
        (kind, tier.status, tier.backend, format_duration(tier.ping_ms / 1000), tier.detail)
        for kind, tier in state.components.items()
    ]
    remarks = [f"warning: {kind}: {text}" for kind, tier in state.components.items() for text in tier.warnings]
    if state.detail:
        remarks.append(state.detail)

    show(state, "\n".join([heading, format_table(rows), *map(escape_line, remarks)]), as_json=as_json)
    if state.status == "unhealthy":
        raise typer.Exit(ExitCode.FAILED)


@connected
def whoami(connection: Connection, as_json: AsJson = False) -> None:
    """Show the name, scopes and key prefixes of your token."""
    with connection.open() as client:
        caller = client.whoami()

    prefixes = "(all keys)" if "" in caller.prefixes else " ".join(map(format_key, caller.prefixes))
    rows = [("name", caller.name), ("scopes", " ".join(caller.scopes) or "(none)"), ("prefixes", prefixes or "(none)")]
    show(caller, format_table(rows), as_json=as_json)


@connected
def purge(connection: Connection, as_json: AsJson = False) -> None:
    """Remove expired values and old tombstones from the store.

    Nodes also do this every second. A deleted or expired key leaves a tombstone, which is kept for up to
    store.retention_s. The token needs the scope admin.
    """
    with (
        connection.open(retries=slow_retries()) as client,
        progress_bar("values and tombstones removed") as update_progress,
    ):
        removed = client.admin.purge(update_progress)
    show({"removed": removed}, f"removed {removed}", as_json=as_json)


@cache.command("stats")
@connected
def cache_stats(connection: Connection, as_json: AsJson = False) -> None:
    """Show the size and the hit rate of the cache."""
    with connection.open() as client:
        stats = client.cache_stats()

    rows = [
        ("keys", _format_usage(stats.keys_count, stats.max_keys_limit)),
        ("bytes", _format_usage(stats.memory_used_bytes, stats.max_memory_bytes)),
        ("evictions", f"{stats.evictions:,}"),
        ("hits, all nodes", _format_hit_rate(stats.cache_hits, stats.cache_misses, stats.hit_rate)),
        ("hits, this node", _format_hit_rate(stats.node.cache_hits, stats.node.cache_misses, stats.node.hit_rate)),
    ]
    text = format_table(rows) if stats.has_cache else "this node has no cache: it reads straight from the store"
    show(stats, text, as_json=as_json)


def _format_usage(used: int, limit: int | None) -> str:
    return f"{used:,} of {limit:,}" if limit is not None else f"{used:,}"


def _format_hit_rate(hits: int, misses: int, rate: float) -> str:
    reads = hits + misses
    return f"{format_percent(rate / 100)} ({hits:,} of {reads:,} reads)" if reads else "no reads yet"


@cache.command("clear")
@connected
def clear_cache(connection: Connection, yes: Yes = False, as_json: AsJson = False) -> None:
    """Clear the cache of all nodes that share it.

    Reads go to the store until the cache is full again. No data is lost, and queued writes stay in the cache until
    they are stored. The token needs the scope admin.
    """
    confirm(f"Clear the cache of {connection.url}? Reads will go to the store until it is full again.", yes=yes)
    with connection.open(retries=slow_retries()) as client:
        client.admin.clear_cache()
    show({"detail": "cleared"}, "cleared", as_json=as_json)


@queue.command("stats")
@connected
def queue_stats(connection: Connection, as_json: AsJson = False) -> None:
    """Show the messages in the queue, the workers, the dead letters and the lag.

    The lag is the time that an accepted write takes from the node to the store. If it cannot be measured within 5
    seconds, the exit code is 1: no worker is running, or the store or the queue is down. UNACKED is unknown while a
    worker does not reply, and CONSUMERS then still counts that worker. The token needs the scope admin.
    """
    lag_s = None
    failure = ""
    with connection.open() as client:
        stats = client.admin.queue()
        try:
            lag_s = client.admin.lag()
        except UnavailableError as error:
            failure = format_error(error)

    rows = [("CHANNEL", "WAITING", "UNACKED", "CONSUMERS")]
    rows += [
        (name, _format_count(channel.waiting), _format_count(channel.unacked), _format_count(channel.consumers))
        for name, channel in stats.channels.items()
    ]
    lag = "unknown" if lag_s is None else format_duration(lag_s)
    text = f"{format_table(rows)}\ndead letters: {_format_count(stats.dead_letters)}\nlag: {lag}"
    members = {"channels": stats.channels, "dead_letters": stats.dead_letters, "lag_s": lag_s}
    show(members, text, as_json=as_json)

    if failure:
        print_message(f"cannot measure the lag: {failure}")
        raise typer.Exit(ExitCode.FAILED)


def _format_count(number: int | None) -> str:
    return "unknown" if number is None else f"{number:,}"


# --- dead letters -----------------------------------------------------------------------------------------------------

Ids = Annotated[
    list[str] | None, typer.Argument(metavar="ID...", show_default=False, help="IDs that `list` has printed.")
]
All = Annotated[bool, typer.Option("--all", help="All dead letters.")]


@dead_letters.command("list")
@connected
def list_dead_letters(
    connection: Connection,
    limit: Annotated[int, typer.Option(metavar="N", min=1, max=_MAX_DEAD_LETTERS, help="Print at most N.")] = 100,
    as_json: AsJson = False,
) -> None:
    """List the dead letters with the reasons, the oldest first. The token needs the scope admin."""
    with connection.open(retries=slow_retries()) as client:
        letters = client.admin.dead_letters(limit)

    rows = [("ID", "KEY", "OP", "BYTES", "VERSION", "REASON")]
    rows += [
        (
            letter.id,
            format_key(letter.key),
            letter.op,
            f"{letter.size_bytes:,}",
            letter.version,
            _one_line(letter.reason),
        )
        for letter in letters
    ]
    show(letters, format_table(rows) if letters else "no dead letters", as_json=as_json)


@dead_letters.command("show")
@connected
def show_dead_letter(
    connection: Connection,
    id: Annotated[str, typer.Argument(metavar="ID", show_default=False)],  # noqa: A002 - the name in the API
    output: ValueFile = None,
    as_json: AsJson = False,
) -> None:
    """Show a dead letter with its value. If it does not exist, the exit code is 3."""
    with connection.open(retries=slow_retries()) as client:
        letter = client.admin.dead_letter(id)
    if letter is None:
        print_message(f"the dead letter {id!r} does not exist; it may have been replayed or discarded")
        raise typer.Exit(ExitCode.NOT_FOUND)

    if output is None:
        show(letter, _format_dead_letter(letter), as_json=as_json)
    elif letter.value is None:
        raise typer.BadParameter("a delete has no value", param_hint="--output")
    else:
        save_value(output, letter.value.data)


@dead_letters.command()
@connected
def replay(
    connection: Connection,
    ids: Ids = None,
    select_all: All = False,
    force: Annotated[bool, typer.Option("--force", help="Store a write even if a deleted key may come back.")] = False,
    as_json: AsJson = False,
) -> None:
    """Write dead letters again.

    Do this when the reason for the rejection is gone. A replayed write keeps its version, so it does not overwrite
    newer values. The command names each dead letter, and says what has happened to its key.

    A write stays a dead letter unless it is stored. If it is refused again, the exit code is 1. If a newer write has
    superseded it, if its TTL has ended, or if it is skipped because its key was or may have been deleted since, the
    exit code is 4. --force cannot store a write while the store has a newer delete of that very key.

    \b
    kvctl dead-letters replay 7f3a 7f3b
    kvctl dead-letters replay --all
    """
    _require_ids_or_all(ids, select_all=select_all)
    report = _ReplayReport()
    with connection.open(retries=slow_retries()) as client:
        try:
            count = _settle(client, partial(report.replay, client, force=force), "replayed", ids) - report.duplicates
        except BaseException:  # also Ctrl-C; raised again, after the results that a second run would not find
            for line in report.describe():
                print_message(line)
            raise

    results, skipped = list(report.results.values()), list(report.skipped.values())
    counts = Counter[str](item.result for item in results)
    summary = [f"replayed {count}"]
    summary += [f"{name} {counts[name]}" for name in ("superseded", "expired", "refused", "skipped") if counts[name]]
    members = {"replayed": count, "results": results} | ({"skipped": skipped} if skipped else {})
    show(members, "\n".join([*report.describe(), ", ".join(summary)]), as_json=as_json)

    kept = counts["superseded"] + counts["expired"] + counts["skipped"]
    if kept:
        print_message(
            "the superseded, expired and skipped writes are still dead letters: discard them. To keep a value, first"
            " save it with `kvctl dead-letters show ID --output FILE`"
        )
    if any(letter.can_force for letter in skipped):
        print_message("to store the marked writes although their keys may have been deleted, replay them with --force")
    if counts["refused"]:
        print_message("the refused writes are still dead letters: correct the cause and replay them, or discard them")
        raise typer.Exit(ExitCode.FAILED)

    _exit_if_missing(ids, count + kept)
    if kept:
        raise typer.Exit(ExitCode.CONDITION_FAILED)


class _ReplayReport:
    """The results of a replay, by id. After a worker's crash, the queue can have a letter twice.

    Attributes:
        duplicates: How many letters the node has counted as replayed for the second time.
    """

    def __init__(self) -> None:
        self.results: dict[str, ReplayResult] = {}
        self.skipped: dict[str, SkippedLetter] = {}
        self.duplicates = 0
        self._missing: list[str] = []

    def replay(self, client: Client, ids: Sequence[str], *, force: bool) -> int:
        """Replay letters, and add their results."""
        count = client.admin.replay(ids, force=force, on_skip=self._add_skipped, on_result=self._add_result)
        self._missing += [id_ for id_ in dict.fromkeys(ids) if id_ not in self.results]
        return count

    def _add_result(self, result: ReplayResult) -> None:
        earlier = self.results.get(result.id)
        if earlier is None or earlier.stays:
            self.results[result.id] = result
        elif not result.stays:
            self.duplicates += 1

    def _add_skipped(self, letter: SkippedLetter) -> None:
        self.skipped[letter.id] = letter

    def describe(self) -> list[str]:
        """Return a line for each dead letter."""
        lines = [
            f"{item.result} {item.id} {format_key(item.key)}: {self._explain(item)}" for item in self.results.values()
        ]
        lines += [f"missing {id_}: it may have been replayed or discarded before" for id_ in self._missing]
        return list(map(escape_line, lines))

    def _explain(self, item: ReplayResult) -> str:
        if item.result == "skipped":
            letter = self.skipped[item.id]
            return _SKIP_REASONS[letter.reason] + ("; --force stores it" if letter.can_force else "")
        if item.result == "stored" and item.is_delete:
            return "the key is deleted now"
        return _EXPLANATIONS.get(item.result) or _one_line(item.reason)


@dead_letters.command()
@connected
def discard(
    connection: Connection,
    ids: Ids = None,
    select_all: All = False,
    yes: Yes = False,
    as_json: AsJson = False,
) -> None:
    """Delete dead letters. Their values are lost."""
    _require_ids_or_all(ids, select_all=select_all)
    description = "ALL dead letters" if select_all else f"{len(ids or ())} dead letters"
    confirm(f"Delete {description} at {connection.url}? Their values will be lost.", yes=yes)

    with connection.open(retries=slow_retries()) as client:
        count = _settle(client, client.admin.discard, "discarded", ids)
    show({"discarded": count}, f"discarded {count}", as_json=as_json)
    _exit_if_missing(ids, count)


def _require_ids_or_all(ids: list[str] | None, *, select_all: bool) -> None:
    if select_all == bool(ids):
        raise typer.BadParameter("give either IDs or --all", param_hint="ID...")


def _settle(client: Client, action: Callable[[Sequence[str]], int], label: str, ids: list[str] | None) -> int:
    """Replay or discard letters, all of them if there are no ids, and return how many."""
    count = 0
    chunks: Iterable[Sequence[str]] = [ids] if ids else _all_ids(client)
    with progress_bar(f"dead letters {label}") as update_progress:
        try:
            for chunk in chunks:
                count += action(chunk)
                update_progress(count)
        except UnavailableError as error:
            # If earlier chunks have succeeded, the error must not claim that nothing was applied.
            raise error.after(may_have_applied=count > 0) from None
    return count


def _exit_if_missing(ids: list[str] | None, found: int) -> None:
    missing = len(set(ids)) - found if ids else 0
    if missing > 0:
        print_message(f"{missing} of these do not exist; they may have been replayed or discarded before")
        raise typer.Exit(ExitCode.NOT_FOUND)


def _all_ids(client: Client) -> Iterator[Sequence[str]]:
    """Yield the ids of all dead letters in pages. The caller must replay or discard a page before it takes the next.

    A dead letter that stays after a replay moves to the end of the queue, so a page of letters that were yielded before
    usually means that there are no others. But after a worker's crash, the queue can have a whole page twice. So such a
    page ends the loop only once as many letters were yielded as the queue had at first.
    """
    remaining = 0
    with suppress(UnavailableError):  # the dead letters can be reached while another queue has no leader
        remaining = client.admin.queue().dead_letters or 0

    # A refused write costs several calls to the store, so a full page would time out if the store is far away.
    page_size = PageSize(start=50, minimum=10, maximum=_MAX_DEAD_LETTERS, target_s=10, max_latency_s=20)
    seen: set[tuple[str, str]] = set()
    while True:
        page = client.admin.dead_letters(page_size.limit)
        letters = [letter for letter in page if (letter.key, letter.version) not in seen] or page[: max(0, remaining)]
        if not letters:
            return

        seen.update((letter.key, letter.version) for letter in letters)
        remaining -= len(letters)
        with page_size.measure(len(letters)):
            yield [letter.id for letter in letters]


def _format_dead_letter(letter: DeadLetter) -> str:
    rows = [
        ("key", format_key(letter.key)),
        ("op", letter.op),
        ("version", letter.version),
        ("reason", _one_line(letter.reason)),
        ("expires", letter.expires_at.isoformat() if letter.expires_at else "never"),
    ]
    if letter.value is None:
        return format_table(rows)

    rows += [("media type", letter.media_type or ""), ("bytes", f"{letter.size_bytes:,}")]
    try:
        text = escape_controls(letter.value.text())
    except UnicodeDecodeError:
        text = "(the value is not text; --json prints it in base64)"
    return f"{format_table(rows)}\n\n{text}"


def _one_line(reason: str) -> str:
    return " ".join(reason.split())
