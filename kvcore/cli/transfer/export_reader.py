"""Reading the keys of an export as a snapshot. `kvcore.client._feed.snapshot` explains why the result shows one moment.

The listed keys go into a file, the *listing*. Meanwhile the reader follows the change feed, so that its cursor does not
expire, and collects the keys that change. At the end, these keys replace their lines in the listing.
"""

import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from datetime import datetime
from functools import partial
from typing import IO, Final

import msgspec

from kvcore.cli._output import print_message
from kvcore.cli.transfer.changed_keys import ChangedKey, ChangedKeys
from kvcore.cli.transfer.entries import encode_line
from kvcore.cli.transfer.store_address import StoreAddress
from kvcore.client import Change, ChangePage, Client, ListedKey, Page, Value
from kvcore.client._feed.snapshot import Moment
from kvcore.errors import CursorExpiredError, KeyTooLongError, UnavailableError, UnreadableValueError

_PAGE_KEYS: Final = 1000
_FOLLOW_INTERVAL_S: Final = 2.0
"""How long the reader lists between two visits to the feed. Each visit costs a request, even if nothing has changed."""
_CHUNK_BYTES: Final = 1 << 20


class ExportSummary(msgspec.Struct, kw_only=True):
    """How many keys were exported, the size of their lines, and how many keys were left out as unreadable."""

    keys: int = 0
    bytes: int = 0
    seconds: float = 0.0
    unreadable: int = 0
    snapshot: bool = False


class Progress(msgspec.Struct, forbid_unknown_fields=True):
    """How far an export has come.

    Attributes:
        cursor: The cursor of the next page of keys.
        file_bytes: The size of the listing before that page.
        feed_cursor: The cursor of the change feed. It is None if the export is not a snapshot.
        caught_up_at: The Unix time at which `feed_cursor` was the end of the feed.
        first_expiry: The earliest expiry of a listed key.
        has_changed_keys: The file of `ChangedKeys` is needed.
    """

    prefix: str
    store: StoreAddress = StoreAddress()
    summary: ExportSummary = msgspec.field(default_factory=ExportSummary)
    cursor: str | None = None
    file_bytes: int = 0
    feed_cursor: str | None = None
    caught_up_at: float = 0.0
    first_expiry: datetime | None = None
    has_changed_keys: bool = False


ProgressCallback = Callable[[ExportSummary], object]


class ExportReader:
    """Continues an export from `progress`, and keeps that up to date. The methods raise the errors of the client."""

    def __init__(self, client: Client, progress: Progress, changed_keys: ChangedKeys) -> None:
        self._client = client
        self._progress = progress
        self._changed_keys = changed_keys
        self._moment: Moment | None = None

    def begin_snapshot(self) -> None:
        """Take a cursor of the feed. Call this before the first key is listed."""
        self._progress.feed_cursor = self._client.changes(self._progress.prefix).cursor
        self._progress.caught_up_at = time.time()

    def catch_up(self) -> None:
        """Collect the changes up to now, if the export is a snapshot."""
        progress = self._progress
        if progress.feed_cursor is None:
            return

        behind_s = max(time.time() - progress.caught_up_at, 0)
        catch_up = self._client._catch_up  # noqa: SLF001 - the loop of `Client.snapshot` is not public
        try:
            self._moment = catch_up(progress.prefix, progress.feed_cursor, self._add_changes, behind_s)
        except (CursorExpiredError, UnavailableError) as error:
            raise error.with_message(f"{error}. If the keys may be from different moments, use --no-snapshot") from None
        progress.feed_cursor = self._moment.cursor
        progress.caught_up_at = time.time()

    def read(self, write: Callable[[bytes], object], on_progress: ProgressCallback) -> None:
        """Call `write` with the lines of each remaining page, and then collect the last changes.

        The progress is updated before each call, so that `write` can save the page and the progress together.
        """
        progress = self._progress
        summary = progress.summary

        for page in self._list_pages():
            lines = self._encode_page(page.items)
            progress.cursor = page.cursor
            summary.keys += len(lines)
            summary.bytes += sum(map(len, lines))
            write(b"".join(lines))
            on_progress(summary)

            is_due = not 0 <= time.time() - progress.caught_up_at < _FOLLOW_INTERVAL_S
            if is_due or page.cursor is None:
                self.catch_up()

        summary.unreadable += self._changed_keys.count_unreadable()
        summary.snapshot = self._moment is not None

    @property
    def needs_merge(self) -> bool:
        """Whether the snapshot may differ from the listing, after `read`."""
        has_expired_keys = self._moment is not None and self._moment.has_expired(self._progress.first_expiry)
        return has_expired_keys or self._changed_keys.has_keys

    def finish(self, listing: IO[bytes]) -> Iterator[bytes]:
        """Turn the listing into the export, and yield that in chunks of whole lines.

        Even an export of no keys has a chunk, because an empty file would not be valid gzip.
        """
        if not self.needs_merge:
            yield _read_chunk(listing)
            yield from iter(partial(_read_chunk, listing), b"")
            return

        summary = self._progress.summary
        summary.keys = summary.bytes = 0
        for lines in _group_lines(self._changed_keys.merge(listing, self._moment)):
            chunk = b"".join(lines)
            summary.keys += len(lines)
            summary.bytes += len(chunk)
            yield chunk

    def _list_pages(self) -> Iterator[Page]:
        cursor = self._progress.cursor
        limit = _PAGE_KEYS
        while True:
            # One unreadable value fails its whole page, so halve the page until only that key is left. A single key is
            # listed without its value. If even that fails, the listing itself is damaged, and the export cannot go on.
            try:
                page = self._client.page(self._progress.prefix, values=limit > 1, limit=limit, cursor=cursor)
            except UnreadableValueError, KeyTooLongError:  # a key can be older than a lowered limit
                if limit == 1:
                    raise
                limit //= 2
                continue
            # After an unreadable value, let the pages grow back to their full size.
            limit = min(2 * limit, _PAGE_KEYS)

            yield page
            cursor = page.cursor
            if cursor is None:
                return

    def _encode_page(self, items: Sequence[ListedKey]) -> list[bytes]:
        """Return the lines of the listed keys, except those that are unreadable or were deleted meanwhile."""
        lines = []
        first_expiry = self._progress.first_expiry
        for item in items:
            try:
                value = self._read_value(item)
            except (UnreadableValueError, KeyTooLongError) as error:
                self._changed_keys.add([_report_unreadable(item.key, error)])
                continue

            if value is not None:
                lines.append(encode_line(item.key, value))
                if value.expires_at and (first_expiry is None or value.expires_at < first_expiry):
                    first_expiry = value.expires_at

        self._progress.first_expiry = first_expiry
        return lines

    def _add_changes(self, page: ChangePage) -> bool:
        """Keep the changed keys. Return False if a value had to be read again, and has changed once more meanwhile."""
        keys = []
        is_exact = True
        for change in page.changes:
            try:
                value = None if change.deleted else self._read_value(change)
            except (UnreadableValueError, KeyTooLongError) as error:
                keys.append(_report_unreadable(change.key, error))
                continue

            keys.append(ChangedKey(change.key, None if value is None else encode_line(change.key, value)))
            is_exact &= change.deleted or (value is not None and value.version == change.version)

        self._changed_keys.add(keys)
        return is_exact

    def _read_value(self, item: ListedKey | Change) -> Value | None:
        """Return the exact bytes of a value, or None if the key was deleted since."""
        value = item.value
        if value is None or len(value.data) != item.size_bytes:  # a proxy may have formatted the JSON
            return self._client.get(item.key, from_store=True)
        return value


def _report_unreadable(key: str, error: UnreadableValueError | KeyTooLongError) -> ChangedKey:
    """Name a key on stderr, and return its state. A later change of the key can still make it readable."""
    reason = str(error)
    if isinstance(error, KeyTooLongError):
        reason = f"{key[:200]!r}: {error}. To read it, raise limits.max_key_bytes"
    print_message(f"left out: {reason}")
    return ChangedKey(key, None, is_unreadable=True)


def _read_chunk(listing: IO[bytes]) -> bytes:
    return listing.read(_CHUNK_BYTES) + listing.readline()


def _group_lines(lines: Iterable[bytes]) -> Iterator[list[bytes]]:
    """Yield lists of about `_CHUNK_BYTES`. The last list may be empty."""
    chunk: list[bytes] = []
    size_bytes = 0
    for line in lines:
        chunk.append(line)
        size_bytes += len(line)
        if size_bytes >= _CHUNK_BYTES:
            yield chunk
            chunk = []
            size_bytes = 0
    yield chunk
