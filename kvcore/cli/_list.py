"""The `list` command."""

import heapq
import re
import sys
import time
from collections.abc import Callable, Iterator
from functools import partial
from operator import itemgetter
from typing import Annotated, Final

import typer
lazy import msgspec

from kvcore.cli._connection import Connection, connected
from kvcore.cli._glob import compile_glob
from kvcore.cli._options import Prefix, PrefixOption, choose_prefix, read_key, refuse_options
from kvcore.cli._output import AsJson, format_key, hint_at_pattern, print_message, show
from kvcore.wire.decoding import json_decoder
lazy from kvcore.model import Version, version_ms
lazy from kvcore.wire.keys import KeyPage, ListedKey

_PAGE_SIZE: Final = 1000
_LONG_LINE: Final = "{:>10}  {:>6}  {:>7}  {}"
"""The widths are fixed, because lines are printed before the listing is complete."""

_Line = tuple[str, "ListedKey | None"]
"""The name of a key with its details, or the name of a folder with None."""


@connected
def list_keys(
    connection: Connection,
    prefix: Prefix = "",
    prefix_option: PrefixOption = None,
    match: Annotated[
        str | None,
        typer.Option(
            metavar="GLOB",
            help="List only keys whose whole name matches, with *, ?, [a-z], [^a-z] and \\ to escape. * also matches /.",
        ),
    ] = None,
    long: Annotated[
        bool, typer.Option("--long", "-l", help="Also print the size, the time since the last write, and the expiry.")
    ] = False,
    start: Annotated[
        str | None, typer.Option(metavar="KEY", parser=read_key, help="List only this key and higher ones.")
    ] = None,
    end: Annotated[
        str | None, typer.Option(metavar="KEY", parser=read_key, help="List only keys below this one.")
    ] = None,
    reverse: Annotated[bool, typer.Option("--reverse", help="List in descending order.")] = False,
    delimiter: Annotated[
        str | None, typer.Option(metavar="TEXT", help="Print folders that end with TEXT instead of the keys in them.")
    ] = None,
    limit: Annotated[int | None, typer.Option(metavar="N", min=1, help="Print at most N keys and folders.")] = None,
    cursor: Annotated[
        str | None, typer.Option(metavar="TEXT", help="Continue a listing that --limit has ended.")
    ] = None,
    values: Annotated[bool, typer.Option("--values", help="Include the values. Needs --json.")] = False,
    count: Annotated[bool, typer.Option("--count", help="Print only the number of keys and folders.")] = False,
    as_json: AsJson = False,
) -> None:
    """List keys in the order of their bytes, one per line.

    A key is printed as a JSON string if it begins with a hyphen, or has a space, a quote, a backslash or a control
    character. So xargs cannot take it for an option or for several keys.

    If --limit ends the listing early, the cursor is printed on stderr, or with --json as the member "cursor" of the
    last line. With --json, a folder has the member "prefix" instead of "key".

    \b
    kvctl list
    kvctl list -l --match 'user/*/avatar'
    kvctl list session/ --limit 10
    kvctl list session/ --count
    kvctl list --delimiter /
    kvctl list log/ --start log/2026-03 --end log/2026-04 --reverse
    kvctl list session/ --values --json | jq .value
    """
    prefix = choose_prefix(prefix, prefix_option)
    if count:
        refuse_options("it cannot be used with --count", values=values, limit=limit, long=long)
    if values and not as_json:
        raise typer.BadParameter("it needs --json, because a value can have several lines", param_hint="--values")
    if match is not None and delimiter is None:  # with a delimiter, another prefix would give other folders
        prefix = _narrow_prefix(prefix, match)

    total = 0
    with connection.open() as client:
        read_page = partial(
            client.page, prefix, start=start, end=end, reverse=reverse, delimiter=delimiter, values=values
        )
        pages = _read_pages(read_page, cursor, match, limit or sys.maxsize, reverse=reverse)
        for lines, cursor in pages:
            needs_header = long and not as_json and not total
            if lines and needs_header:
                show(None, _LONG_LINE.format("BYTES", "AGE", "EXPIRES", "KEY"), as_json=False)

            total += len(lines)
            if not count:
                # Pass the cursor only with the page on which --limit ends the listing.
                _show_lines(lines, cursor if total == limit else None, long=long, as_json=as_json)

    _show_end(total, prefix, cursor, count=count, as_json=as_json)


def _show_end(total: int, prefix: str, cursor: str | None, *, count: bool, as_json: bool) -> None:
    if count:
        show({"count": total}, str(total), as_json=as_json)
    if not total:
        hint_at_pattern(prefix)
    if cursor is not None and not as_json:
        print_message(f"there may be more keys: continue with --cursor={cursor}")


def _narrow_prefix(prefix: str, pattern: str) -> str:
    """Return the longest prefix of all keys that can match, so that the node lists fewer keys."""
    literal = re.split(r"[*?\[\\]", pattern)[0]
    return literal if literal.startswith(prefix) else prefix


def _read_pages(
    read_page: Callable[..., KeyPage], cursor: str | None, pattern: str | None, limit: int, *, reverse: bool
) -> Iterator[tuple[list[_Line], str | None]]:
    """Yield the matching lines of each page, up to `limit` in all, and the cursor that continues after these lines."""
    matches = compile_glob("*" if pattern is None else pattern).fullmatch
    page_size = _PAGE_SIZE
    while limit > 0:
        # The pattern is applied here and not by the node, so `limit` matches may need more than `limit` keys.
        page = read_page(cursor=cursor, limit=min(limit, page_size) if pattern is None else page_size)
        keys: list[_Line] = [(item.key, item) for item in page.items]
        folders: list[_Line] = [(folder, None) for folder in page.prefixes]
        lines = list(heapq.merge(keys, folders, key=itemgetter(0), reverse=reverse))
        match_positions = [index for index, (name, _) in enumerate(lines) if matches(name)]

        if pattern is not None and len(match_positions) > limit:
            # The cursor of this page would skip the matches beyond the limit. So read a page that ends before them.
            page_size = match_positions[limit]
            continue

        yield [lines[index] for index in match_positions[:limit]], page.cursor
        if page.cursor is None:
            return

        cursor = page.cursor
        page_size = _PAGE_SIZE
        limit -= len(match_positions)


def _show_lines(lines: list[_Line], final_cursor: str | None, *, long: bool, as_json: bool) -> None:
    for number, (name, item) in enumerate(lines, start=1):
        members: object = {"prefix": name} if item is None else item
        if final_cursor and number == len(lines):
            members = _with_cursor(members, final_cursor)
        show(members, _format_long_line(name, item) if long else format_key(name), as_json=as_json)


def _with_cursor(entry: object, cursor: str) -> dict[str, object]:
    return {**json_decoder(dict[str, msgspec.Raw]).decode(msgspec.json.encode(entry)), "cursor": cursor}


def _format_long_line(name: str, item: ListedKey | None) -> str:
    if item is None:
        return _LONG_LINE.format("-", "-", "-", format_key(name))

    now_s = time.time()
    age = _format_roughly(now_s - version_ms(Version(item.version)) / 1000)
    expiry = _format_roughly(item.expires_at.timestamp() - now_s) if item.expires_at else "never"
    return _LONG_LINE.format(f"{item.size_bytes:,}", age, expiry, format_key(name))


def _format_roughly(seconds: float) -> str:
    """Return a duration in the largest unit of --ttl that it has at least twice, such as 90s, 60m or 3d."""
    for unit, unit_s in (("d", 86400), ("h", 3600), ("m", 60)):
        if seconds >= 2 * unit_s:
            return f"{seconds / unit_s:.0f}{unit}"
    return f"{max(seconds, 0):.0f}s"
