"""The commands that inspect and maintain a running node."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Annotated, Final

import typer

from kvcore.cli._arguments import Yes, confirm
from kvcore.cli._connection import TokenFile, Url, connected, explained
from kvcore.cli._output import (
    AsJson,
    ExitCode,
    ValueFile,
    in_line,
    note,
    progress,
    save,
    show,
    shown_key,
    table,
    visible,
)
from kvcore.environment import LOCAL_URL
from kvcore.errors import UnavailableError

if TYPE_CHECKING:
    from kvcore.client import Client, DeadLetter

__all__ = ("cache", "dead_letters", "health", "purge", "queue")

_LETTERS_AT_ONCE: Final = 1000

cache = typer.Typer(name="cache", help="Show or clear the cache.", no_args_is_help=True, rich_markup_mode=None)
queue = typer.Typer(name="queue", help="Show the queue.", no_args_is_help=True, rich_markup_mode=None)
dead_letters = typer.Typer(
    name="dead-letters",
    help="Show, replay or discard writes that the store has rejected.",
    no_args_is_help=True,
    rich_markup_mode=None,
)


def health(url: Url = LOCAL_URL, token_file: TokenFile = None, as_json: AsJson = False) -> None:
    """Show the health of a node and its tiers. If it is unhealthy, the exit code is 1."""
    with connected(url, token_file) as client:
        found = client.health()
    head = in_line(f"{found.status}: node {found.node}, profile {found.profile}, kvcore {found.version}")
    rows = [
        (kind, tier.status, tier.backend, f"{tier.ping_ms:g} ms", tier.detail)
        for kind, tier in found.components.items()
    ]
    remarks = [f"warning: {kind}: {text}" for kind, tier in found.components.items() for text in tier.warnings]
    remarks += [found.detail] if found.detail else []
    show(found, "\n".join([head, table(rows), *map(in_line, remarks)]), as_json=as_json)
    if found.status == "unhealthy":
        raise typer.Exit(ExitCode.FAILED)


def purge(url: Url = LOCAL_URL, token_file: TokenFile = None, as_json: AsJson = False) -> None:
    """Remove expired values and old tombstones from the store.

    Nodes also do this every store.purge_interval_s. A deleted or expired key leaves a tombstone, which is kept for
    store.tombstone_retention_s. The token needs the scope admin.
    """
    with connected(url, token_file) as client, progress("values and tombstones removed") as at:
        removed = client.admin.purge(at)
    show({"removed": removed}, f"removed {removed}", as_json=as_json)


@cache.command("stats")
def cache_stats(url: Url = LOCAL_URL, token_file: TokenFile = None, as_json: AsJson = False) -> None:
    """Show the size and the hit rate of the cache."""
    with connected(url, token_file) as client:
        found = client.cache_stats()
    rows = [
        ("keys", _limited(found.keys_count, found.max_keys_limit)),
        ("bytes", _limited(found.memory_used_bytes, found.max_memory_bytes)),
        ("evictions", f"{found.evictions:,}"),
        ("hits, all nodes", _hits(found.cache_hits, found.cache_misses, found.hit_rate)),
        ("hits, this node", _hits(found.node.cache_hits, found.node.cache_misses, found.node.hit_rate)),
    ]
    show(found, table(rows), as_json=as_json)


def _limited(used: int, limit: int | None) -> str:
    return f"{used:,} of {limit:,}" if limit is not None else f"{used:,}"


def _hits(hits: int, misses: int, rate: float) -> str:
    reads = hits + misses
    return f"{rate:g} % ({hits:,} of {reads:,} reads)" if reads else "no reads yet"


@cache.command("clear")
def clear_cache(url: Url = LOCAL_URL, token_file: TokenFile = None, yes: Yes = False, as_json: AsJson = False) -> None:
    """Clear the cache of all nodes that share it.

    No data is lost, but reads go to the store until the cache is full again. The token needs the scope admin.
    """
    confirm(f"Clear the cache of {url}? Reads will go to the store until it is full again.", yes=yes)
    with connected(url, token_file) as client:
        client.admin.clear_cache()
    show({"detail": "cleared"}, "cleared", as_json=as_json)


@queue.command("stats")
def queue_stats(url: Url = LOCAL_URL, token_file: TokenFile = None, as_json: AsJson = False) -> None:
    """Show the messages in the queue, the workers, the dead letters and the lag.

    The lag is the time that an accepted write takes from the node to the store. If it cannot be measured within 5 seconds, the exit
    code is 1: no worker is running, or the store is down. The token needs the scope admin.
    """
    lag_s, failure = None, ""
    with connected(url, token_file) as client:
        found = client.admin.queue()
        try:
            lag_s = client.admin.lag()
        except UnavailableError as error:
            failure = explained(error)
    rows = [("CHANNEL", "WAITING", "UNSETTLED", "CONSUMERS")]
    rows += [
        (name, _number(channel.waiting), _number(channel.unsettled), _number(channel.consumers))
        for name, channel in found.channels.items()
    ]
    lag = "unknown" if lag_s is None else f"{lag_s * 1000:,.1f} ms"
    text = f"{table(rows)}\ndead letters: {_number(found.dead_letters)}\nlag: {lag}"
    members = {"channels": found.channels, "dead_letters": found.dead_letters, "lag_s": lag_s}
    show(members, text, as_json=as_json)
    if failure:
        note(f"cannot measure the lag: {failure}")
        raise typer.Exit(ExitCode.FAILED)


def _number(number: int | None) -> str:
    return "unknown" if number is None else f"{number:,}"


# --- dead letters -----------------------------------------------------------------------------------------------------

Ids = Annotated[
    list[str] | None, typer.Argument(metavar="ID...", show_default=False, help="IDs that `list` has printed.")
]
All = Annotated[bool, typer.Option("--all", help="All dead letters.")]


@dead_letters.command("list")
def list_letters(
    limit: Annotated[int, typer.Option(metavar="N", min=1, max=_LETTERS_AT_ONCE, help="Print at most N.")] = 100,
    url: Url = LOCAL_URL,
    token_file: TokenFile = None,
    as_json: AsJson = False,
) -> None:
    """List the dead letters with the reasons, the oldest first. The token needs the scope admin."""
    with connected(url, token_file) as client:
        letters = client.admin.dead_letters(limit)
    rows = [("ID", "KEY", "OP", "BYTES", "VERSION", "REASON")]
    rows += [
        (one.id, shown_key(one.key), one.op, f"{one.size_bytes:,}", one.version, _one_line(one.reason))
        for one in letters
    ]
    show(letters, table(rows) if letters else "no dead letters", as_json=as_json)


@dead_letters.command("show")
def show_letter(
    id: Annotated[str, typer.Argument(metavar="ID", show_default=False)],  # noqa: A002 - the name in the API
    output: ValueFile = None,
    url: Url = LOCAL_URL,
    token_file: TokenFile = None,
    as_json: AsJson = False,
) -> None:
    """Show a dead letter with its value. If it does not exist, the exit code is 3."""
    with connected(url, token_file) as client:
        letter = client.admin.dead_letter(id)
    if letter is None:
        note(f"the dead letter {id!r} does not exist; it may have been replayed or discarded")
        raise typer.Exit(ExitCode.NOT_FOUND)
    if output is None:
        show(letter, _letter_text(letter), as_json=as_json)
    elif letter.value is None:
        raise typer.BadParameter("a delete has no value", param_hint="--output")
    else:
        save(output, letter.value.data)


@dead_letters.command()
def replay(
    ids: Ids = None, every: All = False, url: Url = LOCAL_URL, token_file: TokenFile = None, as_json: AsJson = False
) -> None:
    """Put dead letters back on the queue.

    Do this when the reason for the rejection is gone. A replayed write keeps its version, so it does not overwrite newer
    values. If the store rejects it again, it is a dead letter again.

    \b
    kvctl dead-letters replay 7f3a 7f3b
    kvctl dead-letters replay --all
    """
    _check_choice(ids, every=every)
    with connected(url, token_file) as client:
        _settle(client, client.admin.replay, "replayed", ids, as_json=as_json)


@dead_letters.command()
def discard(
    ids: Ids = None,
    every: All = False,
    url: Url = LOCAL_URL,
    token_file: TokenFile = None,
    yes: Yes = False,
    as_json: AsJson = False,
) -> None:
    """Delete dead letters. Their values are lost."""
    _check_choice(ids, every=every)
    which = "ALL dead letters" if every else f"{len(ids or ())} dead letters"
    confirm(f"Delete {which} at {url}? Their values will be lost.", yes=yes)
    with connected(url, token_file) as client:
        _settle(client, client.admin.discard, "discarded", ids, as_json=as_json)


def _check_choice(ids: list[str] | None, *, every: bool) -> None:
    if every == bool(ids):
        raise typer.BadParameter("give either IDs or --all", param_hint="ID...")


def _settle(
    client: Client, act: Callable[[Sequence[str]], int], done: str, ids: list[str] | None, *, as_json: bool
) -> None:
    """Replay or discard letters, all of them if there are no ids, and print how many."""
    count = 0
    parts: Iterable[Sequence[str]] = [ids] if ids else _all_ids(client)
    with progress(f"dead letters {done}") as at:
        try:
            for part in parts:
                count += act(part)
                at(count)
        except UnavailableError as error:
            raise error.after(may_have_applied=count > 0) from None
    show({done: count}, f"{done} {count}", as_json=as_json)
    if ids and (missing := len(set(ids)) - count) > 0:
        note(f"{missing} of these do not exist; they may have been replayed or discarded before")
        raise typer.Exit(ExitCode.NOT_FOUND)


def _all_ids(client: Client) -> Iterator[Sequence[str]]:
    """Yield the ids of all dead letters in parts, each of which the caller settles before the next.

    A letter that comes back because the store rejects it again is yielded only once, or this might never end.
    """
    seen: set[tuple[str, str]] = set()
    while letters := [one for one in client.admin.dead_letters(_LETTERS_AT_ONCE) if (one.key, one.version) not in seen]:
        seen.update((one.key, one.version) for one in letters)
        yield [one.id for one in letters]


def _letter_text(letter: DeadLetter) -> str:
    rows = [
        ("key", shown_key(letter.key)),
        ("op", letter.op),
        ("version", letter.version),
        ("reason", _one_line(letter.reason)),
        ("condition", letter.condition or "none"),
        ("expires", letter.expires_at.isoformat() if letter.expires_at else "never"),
    ]
    if letter.value is None:
        return table(rows)
    rows += [("media type", letter.media_type or ""), ("bytes", f"{letter.size_bytes:,}")]
    try:
        text = visible(letter.value.text())
    except UnicodeDecodeError:
        text = "(the value is not text; --json prints it in base64)"
    return f"{table(rows)}\n\n{text}"


def _one_line(reason: str) -> str:
    return " ".join(reason.split())
