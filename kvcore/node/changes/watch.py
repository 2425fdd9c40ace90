"""One request for changes: where it is in the feed, and what its next page has.

A watch that starts at the beginning first *lists* the existing keys, and then follows the log. Its cursor has the
position in the log, the last listed key while it lists, and the keys that it is missing (see `starvation`).

Each page also says whether the client's copy is the store at one moment, and at which time: see `pages`. That needs
the accepted writes, which the log lacks. So a watch first stores the backlog of its prefix, and `more` stays true until
it has stored all of it.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple, Protocol

from kvcore.backends.key_range import KeyRange
from kvcore.backends.store import ScanPage
from kvcore.errors import CursorExpiredError
from kvcore.model import Entry
from kvcore.node.changes.blocks import Block, EncodedPage, Encoding
from kvcore.node.changes.draft import ChangeEvent
from kvcore.node.changes.feed import Feed
from kvcore.node.changes.log import Position
from kvcore.node.changes.starvation import STARVED, Miss, track_miss
from kvcore.node.changes.watchers import Page
from kvcore.node.memory import MemoryClaim
from kvcore.node.scanner import truncate_page
from kvcore.wire.changes import BEGINNING, LISTING_SEPARATOR, NOW
from kvcore.wire.cursors import decode_cursor, encode_cursor

_MAX_LISTED_KEYS: Final = 1000
_STARVED: Final = (
    f"{STARVED}: start again with after=beginning. To keep up, ask again at once while more is true, pass no limit,"
    " leave out the values, or watch a longer prefix"
)


class _Backlog(Protocol):
    async def store_page(self, key_range: KeyRange) -> str | None: ...


class _Service(Protocol):
    """What a watch needs of `kvcore.node.service.KeyValueService`, which itself depends on the feed."""

    @property
    def backlog(self) -> _Backlog: ...

    async def scan(self, prefix: str, *, after: str | None, limit: int) -> ScanPage: ...


class WatchPage(NamedTuple):
    """A page for a client. Unless there are `more`, its copy is then the store at the Unix time `time_ms`."""

    blocks: Sequence[Block]
    cursor: str
    more: bool
    time_ms: int


class Watch:
    """Reads the changes of a prefix, page by page. `after` is a cursor, `NOW` or `BEGINNING`.

    Raises:
        RequestError: the cursor is not valid.
    """

    def __init__(
        self,
        feed: Feed,
        service: _Service,
        claim: MemoryClaim,
        encoding: Encoding,
        *,
        prefix: str,
        after: str,
        limit: int,
    ) -> None:
        self._feed = feed
        self._service = service
        self._claim = claim
        self._encoding = encoding
        self._prefix = prefix
        self._limit = limit

        self._lacks_backlog = True
        self._time_ms = 0  # see `Page.time_ms`

        self._position: Position | None = None
        self._miss: Miss | None = None
        self._is_listing = after == BEGINNING
        self._last_listed_key: str | None = None
        if after not in (NOW, BEGINNING):
            self._seek(after)

    def _seek(self, cursor: str) -> None:
        self._miss, cursor = Miss.split_off(cursor)
        position, separator, listing = cursor.partition(LISTING_SEPARATOR)
        self._position = Position.parse(position)
        self._is_listing = bool(separator)
        self._last_listed_key = decode_cursor(self._prefix, listing) if separator else None

    def _format_cursor(self, position: Position) -> str:
        return str(position) if self._miss is None else self._miss.add_to(str(position))

    async def next_page(self, wait_s: float) -> WatchPage:
        """Return as much of the next page as fits into the memory budget. Wait up to `wait_s` for a change.

        The claim holds the blocks of the page. Release it before the next call.

        Raises:
            CursorExpiredError: the log does not continue from the cursor, or the watcher starves.
            NoMemoryError: not even the first block fits.
            UnavailableError: the store does not respond.
        """
        # The page must have the writes that were accepted before the request. A long backlog takes several pages.
        if self._lacks_backlog:
            await self._store_backlog()

        is_listing_page = self._is_listing
        if is_listing_page:
            page = self._hold(await self._list_next_keys())
        else:
            page = await self._hold_next_changes(0 if self._lacks_backlog else wait_s)
        if self._miss is not None and self._miss.is_starving:
            raise CursorExpiredError(_STARVED)

        more = page.more or self._lacks_backlog
        if is_listing_page and not more:  # this takes a round of the feed, so the page must be held already
            more = await self._has_changed_since_listing()

        # A stream's next page may have no changes. Its time must still be after the writes in this page.
        self._lacks_backlog = more
        return WatchPage(page.blocks, page.cursor, more, self._time_ms)

    async def _store_backlog(self) -> None:
        self._time_ms = self._feed.now_ms()
        last_key = await self._service.backlog.store_page(KeyRange().with_prefix(self._prefix))
        self._lacks_backlog = last_key is not None

    def _hold(self, page: EncodedPage) -> EncodedPage:
        """Count the first blocks in the memory budget, as many as fit. The next page then begins with the rest."""
        count = self._claim.share(data for _, data in page.blocks)
        if count == len(page.blocks):
            return page
        if not count:
            raise self._claim.budget.refuse()

        cursor, _ = page.blocks[count - 1]
        self._seek(cursor)
        return EncodedPage(page.blocks[:count], cursor, more=True)

    # --- following the log --------------------------------------------------------------------------------------------

    async def _hold_next_changes(self, wait_s: float) -> EncodedPage:
        page = await self._feed.read(
            self._position,
            self._prefix,
            limit=self._limit,
            values=self._encoding.values,
            wait_s=wait_s,
            renewed_until_ms=self._time_ms,
        )
        earlier_miss = self._miss
        self._position = page.position
        self._time_ms = max(self._time_ms, page.time_ms)
        self._miss = track_miss(earlier_miss, page, self._feed.now_ms())

        whole = self._encode_page(page)
        held = self._hold(whole)
        if held is whole:
            return held

        # If the last keys are cut off each time, and change again meanwhile, the watcher never gets them.
        count = [change.position for change in page.changes].index(self._position) + 1
        cut_off_key = page.changes[-1].key
        sent = Page(page.changes[:count], self._position, more=True, log_end=page.log_end, missed_keys=(cut_off_key,))
        self._miss = track_miss(earlier_miss, sent, self._feed.now_ms())
        return held._replace(cursor=self._format_cursor(self._position))

    def _encode_page(self, page: Page) -> EncodedPage:
        # Watchers share pages and changes, so each of these is encoded only once for each encoding. A miss belongs to
        # one watcher, so only the cursors of the page and of its last change have it.
        encoding = self._encoding
        shared_count = len(page.changes) if self._miss is None else max(0, len(page.changes) - 1)
        if (encoding, shared_count) not in page.encoded:
            shared = page.changes[:shared_count]
            for change in shared:
                if encoding not in change.encoded:
                    change.encoded[encoding] = self._encode_change(change, str(change.position))
            page.encoded[encoding, shared_count] = encoding.join([change.encoded[encoding] for change in shared])

        own = [self._encode_change(last, self._format_cursor(last.position)) for last in page.changes[shared_count:]]
        return EncodedPage([*page.encoded[encoding, shared_count], *own], self._format_cursor(page.position), page.more)

    def _encode_change(self, change: ChangeEvent, cursor: str) -> Block:
        return self._encoding.encode(change.key, change.entry, change.size_bytes, cursor)

    # --- listing the existing keys ------------------------------------------------------------------------------------

    async def _list_next_keys(self) -> EncodedPage:
        """Return a page of the keys that exist. Its `more` says only whether the listing goes on.

        The position in the change log is taken before the listing begins. So if a key changes after the listing has
        passed it, the watcher gets that change from the log afterwards.
        """
        # Get a position, or check that ours has not expired.
        self._position = (await self._feed.read(self._position, self._prefix, limit=0)).position

        # The identity includes the prefix, so a watcher never gets keys that only another watcher's token may read.
        identity = (self._prefix, self._position, self._last_listed_key, self._limit, self._encoding)
        page = await self._feed.listings.get_page(identity, self._list_page)
        self._seek(page.cursor)
        return page

    async def _list_page(self) -> EncodedPage:
        start = f"{self._position}{LISTING_SEPARATOR}"
        scan_page, entries = await self._read_listing()
        keys = [metadata.key for metadata in scan_page.items]
        changes = [
            self._encoding.encode(key, entry, len(entry.value or b""), start + encode_cursor(self._prefix, key))
            for key, entry in zip(keys, entries, strict=False)
            if entry is not None
        ]

        # If only the first entries fit into the page, continue after the last of them. At the end of the listing,
        # `last_key` is None, and the cursor is only the position in the change log.
        last_key = scan_page.after if len(entries) == len(keys) else keys[len(entries) - 1]
        cursor = str(self._position) if last_key is None else start + encode_cursor(self._prefix, last_key)
        return EncodedPage(self._encoding.join(changes), cursor, more=last_key is not None)

    async def _read_listing(self) -> tuple[ScanPage, list[Entry | None]]:
        """Return the next keys, and the entries of as many of them as a page has space for."""
        limit = min(self._limit, _MAX_LISTED_KEYS)
        page = await self._service.scan(self._prefix, after=self._last_listed_key, limit=limit)
        if self._encoding.values and page.items and not self._claim.fits(page.items[0].size_bytes):
            raise self._claim.budget.refuse()  # do not read and encode values only to drop them

        page = truncate_page(page, self._feed.page_bytes, with_values=True)
        return page, await self._feed.entries([metadata.key for metadata in page.items])

    async def _has_changed_since_listing(self) -> bool:
        """Return True unless the finished listing is the store at one moment, because none of its keys has changed."""
        await self._store_backlog()  # the time of the moment must be after the listed writes
        page = await self._feed.read(self._position, self._prefix, limit=1, values=False)
        return self._lacks_backlog or page.more or bool(page.changes)
