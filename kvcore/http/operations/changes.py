"""`/changes`: the change feed, as pages of JSON or as Server-Sent Events."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any, Final, NamedTuple

import msgspec
from litestar import get
from litestar.handlers import HTTPRouteHandler
from litestar.types import ASGIApp, Receive, Send

from kvcore.errors import KvcoreError, UnsupportedError
from kvcore.http.admission.gate import Gate, grant_of
from kvcore.http.admission.limiting import Limiter
from kvcore.http.answers import NO_STORE, Answer, answer_with, asgi_headers
from kvcore.http.events import STREAM_FIELDS, accepts_events, event, for_event_source, last_event_id, retry_line
from kvcore.http.middleware import SENT_METHOD, WAITS, Waiting, internal_error
from kvcore.http.openapi import described
from kvcore.http.operations.entries import moment
from kvcore.http.operations.keys import cursor_at, place_of, within
from kvcore.http.problems import problem, problem_of
from kvcore.http.reading.requests import AnyRequest, read_query
from kvcore.model import JSON, Entry
from kvcore.node.changelog import Position
from kvcore.node.feed import Feed
from kvcore.node.runtime import Node
from kvcore.wire.changes import BEGINNING, MAX_CHANGES, NOW, Change, ChangePage, ChangesQuery, Heartbeat, StreamHeaders
from kvcore.wire.kv import embedded

__all__ = ("change_handlers",)

_HEARTBEAT_S: Final = 10.0
_RECHECK_S: Final = 1.0
"""For this time after a check, a token counts as valid."""
_LISTING: Final = "_"
"""In a cursor, this separates the position in the log from the cursor of a listing that is not finished."""
_DRAINING: Final = problem(
    "draining", "this node is stopping: resume on another one", b"retry-after: 1\r\n", outcome="not-applied"
)
_encode: Final = msgspec.json.Encoder().encode


def change_handlers(node: Node, gate: Gate, limiter: Limiter) -> list[HTTPRouteHandler]:
    """Return the handler of `/changes`."""

    @get(
        "/changes",
        operation_class=described({200: ChangePage}, query=ChangesQuery, headers=StreamHeaders),
        operation_id="listChanges",
        tags=["many keys"],
    )
    async def list_changes(request: AnyRequest) -> ASGIApp:
        """Watch the keys that begin with a prefix.

        Send the `cursor` of each answer as `after` in the next request. With `Accept: text/event-stream`, the answer is a
        stream of Server-Sent Events, one for each change.
        """
        query = read_query(request.scope["query_string"], ChangesQuery)
        grant_of(request.scope).check("read", query.prefix)
        if query.prefix:
            node.service.bounds.check_key(query.prefix)
        if node.feed is None:
            raise UnsupportedError(f"{node.tiers['store'].name} has no change feed: choose another backend")
        return _Watch(node, node.feed, gate, limiter, request.scope, query)

    return [list_changes]


class _Page(NamedTuple):
    """Changes, each as its cursor and its JSON; the cursor after them; and whether there are more."""

    changes: Sequence[tuple[str, bytes]]
    cursor: str
    more: bool


class _Watch(Waiting):
    """One request for changes.

    Raises:
        RequestError: the cursor is not valid.
    """

    def __init__(self, node: Node, feed: Feed, gate: Gate, limiter: Limiter, scope: Any, query: ChangesQuery) -> None:
        self._node, self._feed, self._gate, self._limiter = node, feed, gate, limiter
        self._scope, self._query = scope, query
        self._is_stream = accepts_events(scope) and scope.get(SENT_METHOD) != "HEAD"
        scope[WAITS] = self._is_stream or query.wait > 0
        self._limit = MAX_CHANGES if self._is_stream else query.limit
        self._has_started = False
        self._checked_s = asyncio.get_running_loop().time()
        after = last_event_id(scope) or query.after or NOW
        self._position: Position | None = None
        self._is_listing = after == BEGINNING
        self._listed: str | None = None
        if after not in (NOW, BEGINNING):
            position, separator, listing = after.partition(_LISTING)
            self._position = Position.parse(position)
            if separator:
                self._is_listing, self._listed = True, place_of(query.prefix, listing)

    async def answer(self, receive: Receive, send: Send) -> None:
        """Send a page, or a stream that ends with the reason."""
        answer = _DRAINING
        try:
            with self._limiter.watcher(grant_of(self._scope)):
                if self._is_stream:
                    await self._stream(send)
                elif not self._feed.is_draining:
                    answer = _json(await self._next(self._query.wait))
        except KvcoreError as error:
            answer = problem_of(error)
        except Exception as error:  # noqa: BLE001 - it is logged
            answer = internal_error("", error)
        if self._has_started:
            await self._send(send, event(answer.body, name=b"problem"), more=False)
        else:
            await for_event_source(self._scope, answer)(self._scope, receive, send)

    async def _stream(self, send: Send) -> None:
        """Send events until the node drains."""
        is_behind = True
        while not self._feed.is_draining:
            page = await self._next(0 if is_behind else _HEARTBEAT_S)
            beats = not (self._has_started and page.changes) or (is_behind and not page.more)
            await self._send(send, _events(page, heartbeat=beats))
            is_behind = page.more
            # Wait until the client has read this page, without holding it or the next one.
            del page
            await self._send(send, b"")

    async def _send(self, send: Send, events: bytes, *, more: bool = True) -> None:
        if not self._has_started:
            self._has_started = True
            await send({"type": "http.response.start", "status": 200, "headers": asgi_headers(STREAM_FIELDS)})
            events = retry_line() + events
        await send({"type": "http.response.body", "body": events, "more_body": more})

    async def _next(self, wait_s: float) -> _Page:
        """Return the next page, if the token is still valid."""
        page = await (self._next_listed() if self._is_listing else self._next_changed(wait_s))
        now_s = asyncio.get_running_loop().time()
        if now_s - self._checked_s >= _RECHECK_S:
            (await self._gate.admit(self._scope)).check("read", self._query.prefix)
            self._checked_s = now_s
        return page

    async def _next_changed(self, wait_s: float) -> _Page:
        page = await self._feed.read(self._position, self._query.prefix, limit=self._limit, wait_s=wait_s)
        self._position, values = page.position, self._query.values
        for change in page.changes:
            if values not in change.encoded:
                change.encoded[values] = self._encoded(change.key, change.entry, str(change.position))
        return _Page([change.encoded[values] for change in page.changes], str(page.position), page.more)

    async def _next_listed(self) -> _Page:
        """Return existing keys. The position is from before the listing, so the log has everything that the listing misses."""
        prefix = self._query.prefix
        # Get a position, or check that ours has not expired.
        page = await self._feed.read(self._position, prefix, limit=1)
        self._position = self._position or page.position
        start = f"{self._position}{_LISTING}"
        async with self._feed.listings:
            scanned = await self._node.service.scan(prefix, after=self._listed, limit=self._limit)
            scanned = within(scanned, self._feed.page_bytes, with_values=True)
            keys = [listed.key for listed in scanned.listed]
            entries = await self._feed.entries(keys)
        self._listed = scanned.after if len(entries) == len(keys) else keys[len(entries) - 1]
        self._is_listing = self._listed is not None
        changes = [
            self._encoded(key, entry, start + cursor_at(prefix, key))
            for key, entry in zip(keys, entries, strict=False)
            if entry is not None
        ]
        cursor = str(self._position) if self._listed is None else start + cursor_at(prefix, self._listed)
        return _Page(changes, cursor, more=True)

    def _encoded(self, key: str, entry: Entry, cursor: str) -> tuple[str, bytes]:
        if entry.value is None or not entry.is_live(self._node.clock.now_ms()):
            return cursor, _encode(Change(key, entry.version, True, None, None, None, cursor))
        value = embedded(entry.value, as_json=entry.media_type == JSON) if self._query.values else {}
        size, expires_at = len(entry.value), moment(entry.expires_at_ms)
        return cursor, _encode(Change(key, entry.version, False, size, entry.media_type, expires_at, cursor, **value))


def _json(page: _Page) -> Answer:
    changes: Any = [msgspec.Raw(change) for _, change in page.changes]
    return answer_with(_encode(ChangePage(changes, page.cursor, page.more)), b"application/json", NO_STORE)


def _events(page: _Page, *, heartbeat: bool) -> bytes:
    events = [event(data, cursor) for cursor, data in page.changes]
    if heartbeat:
        events.append(event(_encode(Heartbeat(page.cursor, page.more)), page.cursor, b"heartbeat"))
    return b"".join(events)
