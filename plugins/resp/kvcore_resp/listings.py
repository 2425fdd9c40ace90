"""The commands that go through the keys of a database, page by page."""

import asyncio
import hashlib
import json
import time
from collections.abc import AsyncIterator
from functools import partial
from typing import Final

from kvcore.plugin import DeletionPosition, DeletionResult, KvcoreError, RequestError, ScanPage
from kvcore_resp.memory import key_bytes
from kvcore_resp.operations import parse_integer
from kvcore_resp.parser import WORD_BYTES
from kvcore_resp.patterns import Pattern
from kvcore_resp.replies import OK, CommandError, Reply
from kvcore_resp.state import State
from kvcore_resp.storage import RespCaller

_PAGE_KEYS: Final = 1000
_MAX_MATCHING_S: Final = 0.005
_DEFAULT_COUNT: Final = b"100"
"""Redis has 10, but here each page costs a write."""
_CURSOR_TTL_S: Final = 3600
_MAX_CURSOR: Final = 2**53 - 1
"""JavaScript would round a larger number."""


async def keys(state: State, caller: RespCaller, pattern: bytes) -> Reply:
    """`KEYS pattern`."""
    names: list[bytes] = []
    total_bytes = 0
    async for page in _iter_pages(state, caller, Pattern(pattern)):
        page_bytes = sum(len(name) + len(b"$1\r\n\r\n") for name in page)
        total_bytes += page_bytes
        if total_bytes > state.storage.max_reply_bytes:
            raise RequestError("too many keys match for one reply (limits.page_bytes): use SCAN")

        caller.claim.take(page_bytes + WORD_BYTES * len(page))
        names += page
    return names


async def dbsize(state: State, caller: RespCaller) -> Reply:
    """`DBSIZE`."""
    return sum([len(page) async for page in _iter_pages(state, caller, Pattern(b"*"))])


async def scan(state: State, caller: RespCaller, cursor: bytes, *words: bytes) -> Reply:
    """`SCAN cursor [MATCH pattern] [COUNT count] [TYPE type]`."""
    if not cursor.isdigit() or len(cursor) > 20:
        raise CommandError("invalid cursor")

    options = dict(zip(map(bytes.upper, words[::2]), words[1::2], strict=False))
    count = parse_integer(options.get(b"COUNT", _DEFAULT_COUNT))
    if len(words) % 2 or options.keys() - {b"MATCH", b"COUNT", b"TYPE"} or count < 1:
        raise CommandError

    pattern = Pattern(options.get(b"MATCH", b"*"))
    after = await _load_position(state, caller, int(cursor)) if int(cursor) else None
    names, after = await _list_page(state, caller, pattern, after, min(count, _PAGE_KEYS))
    if options.get(b"TYPE", b"string").lower() != b"string":
        return [b"0", []]

    next_cursor = 0 if after is None else await _save_position(state, caller, after)
    return [b"%d" % next_cursor, names]


async def flushdb(state: State, caller: RespCaller, *words: bytes) -> Reply:
    """`FLUSHDB [ASYNC | SYNC]`. It keeps no undo, because each `cache.clear()` would fill the history."""
    if [word.upper() for word in words] not in ([], [b"ASYNC"], [b"SYNC"]):
        raise CommandError

    prefix = state.database.prefix
    caller.grant.check_prefix_write(prefix)

    async def delete_page(after: DeletionPosition | None) -> DeletionResult:
        caller.claim.release()
        async with state.storage.gateway.turn("prefix-deletion"):
            return await state.storage.service.delete_prefix(
                prefix, after=after, limit=_PAGE_KEYS, ack="stored", caller=caller.grant.name, undo=False
            )

    after = None
    while True:
        try:
            page = await state.storage.outage.repeat(
                partial(delete_page, after), caller.requester, has_written=lambda: True
            )
        except KvcoreError as error:
            return error.with_traceback(None).after(may_have_applied=after is not None)

        after = page.after
        if after is None:
            return OK


async def _iter_pages(state: State, caller: RespCaller, pattern: Pattern) -> AsyncIterator[list[bytes]]:
    after = None
    while True:
        claimed_bytes = caller.claim.size_bytes
        names, after = await _list_page(state, caller, pattern, after, _PAGE_KEYS)
        caller.claim.add(claimed_bytes - caller.claim.size_bytes)  # the service has counted the page, which is now free
        yield names

        if after is None:
            return
        await _let_others_run(caller)  # an embedded store never yields to other requests


async def _list_page(
    state: State, caller: RespCaller, pattern: Pattern, after: str | None, limit: int
) -> tuple[list[bytes], str | None]:
    """Return the matching names among the next keys, and the key after which the listing continues, if any."""
    prefix = state.database.prefix
    caller.grant.check("read", prefix + pattern.prefix)
    caller.claim.take(key_bytes([after or ""]))

    async def list_page() -> tuple[list[bytes], str | None]:
        async with state.storage.gateway.turn("listing", limit):
            page = await state.storage.service.scan(prefix + pattern.prefix, after=after, limit=limit)
            return await _match(page, prefix, pattern, caller), page.after

    return await state.storage.outage.repeat(list_page, caller.requester)


async def _match(page: ScanPage, prefix: str, pattern: Pattern, caller: RespCaller) -> list[bytes]:
    names = [item.key.removeprefix(prefix).encode() for item in page.items]
    if pattern.is_prefix:
        return names

    matching = []
    pause_at = time.monotonic() + _MAX_MATCHING_S
    for name in names:
        if pattern.matches(name):
            matching.append(name)
        if time.monotonic() > pause_at:
            await _let_others_run(caller)  # a long pattern can take milliseconds for each long key
            pause_at = time.monotonic() + _MAX_MATCHING_S
    return matching


async def _let_others_run(caller: RespCaller) -> None:
    if caller.requester.is_gone:
        raise RequestError("the client has closed the connection, so the listing was stopped")
    await asyncio.sleep(0)


async def _save_position(state: State, caller: RespCaller, after: str) -> int:
    """Store a position, so that any node can continue there, and return its cursor.

    The cursor is a hash of the position. So a client that scans again and again reuses its rows, and a token that may
    only read cannot fill the store.
    """
    cursor = 1 + int(_hash(after), 16) % _MAX_CURSOR
    value = json.dumps(after, ensure_ascii=False).encode()
    await state.storage.save_own(_get_cursor_name(state, caller, cursor), value, _CURSOR_TTL_S, caller)
    return cursor


async def _load_position(state: State, caller: RespCaller, cursor: int) -> str:
    value = await state.storage.load_own(_get_cursor_name(state, caller, cursor), caller)
    if value is None:
        raise RequestError("invalid cursor: it has expired, or belongs to another token or database; start again at 0")
    return str(json.loads(value))


def _get_cursor_name(state: State, caller: RespCaller, cursor: int) -> str:
    return "cursors/" + _hash(caller.grant.name, state.database.prefix, cursor)


def _hash(*parts: str | int) -> str:
    return hashlib.sha256(json.dumps(parts).encode()).hexdigest()[:32]
