"""Keeps the values that a deletion by prefix deletes, and brings them back in an undo.

`kvcore.node.prefixes.operations` has the steps of a whole deletion. This module has its commits:

1. `begin` saves the *record* of the deletion, under an id that is a timestamp.
2. `delete_page` gives some keys a tombstone. The same commit saves a *page*, with the old value and the version of the
   tombstone for each key. So no key is deleted without being kept.
3. `undo_page` writes the values of one page again, for those keys that still have the tombstone of the deletion. A key
   with any other version has been written since, and is skipped.

For example, a deletion with id 10 replaces version 4 of `a/1` and `a/2` with tombstones. A client then writes `a/2`,
with version 12. The undo brings back `a/1`, and skips `a/2`. A second deletion of `a/` would not find `a/1`, and
leave its tombstone as it is. `kvcore.node.history.overlaps` explains how the undo still notices that deletion.

The purge must not remove these tombstones. A key without an entry may have been written, deleted and purged since, so
an undo could not tell whether to bring it back. The tombstones therefore get the expiry time of the deletion, and the
purge keeps them until then: see `kvcore.plugin.Store.purge`.
"""

import asyncio
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from hashlib import blake2b
from typing import Final, NamedTuple
from zlib import crc32

import msgspec

from kvcore.backends.key_range import KeyRange
from kvcore.backends.store import MAX_KEY_BYTES, KeyMetadata, ScanPage
from kvcore.backends.transactions import SavedResult
from kvcore.backends.wrapper import find_unreadable, find_unreadable_result, is_damaged
from kvcore.errors import (
    DiskFullError,
    HistoryFullError,
    NotInHistoryError,
    OverloadedError,
    RejectedByStoreError,
    RequestError,
    ResponseTooLargeError,
    UnreadableValueError,
    outcome_not_applied,
)
from kvcore.model import ZERO, Entry, Mutation, Version, successor
from kvcore.node.clock import HybridClock, latest_timestamp
from kvcore.node.commits.builder import CommitBuilder, SnapshotReader, printable_name
from kvcore.node.commits.history_rows import (
    DELETIONS,
    PAGES,
    DeletionRecord,
    KeptKey,
    PageName,
    kept_bytes,
    max_added_bytes,
    put_deletion,
    put_page,
    read_deletion,
    read_keys,
    read_page,
)
from kvcore.node.commits.history_size import HistorySize
from kvcore.node.history.overlaps import Overlaps
from kvcore.node.history.store import HistoryStore
from kvcore.node.memory import wait_for_memory
from kvcore.node.metrics.families import Metrics
from kvcore.node.requester import check_requester, get_requester
from kvcore.node.tuning import HEAVY_TRANSACTION_DEADLINE_S, PAGE_DEADLINE_S
from kvcore.system.page_size import count_fitting
from kvcore.wire.history import SkippedKey
from kvcore.wire.idempotency import result_ttl_s

_MAX_PAGE_BYTES: Final = 2 << 20
_MISSING: Final = Entry(ZERO)
_LISTED_ROWS: Final = 1000
_OPT_OUT: Final = "send it with undo=false"
_DAMAGED_VALUE: Final = "its value is damaged or lost"
_DAMAGED_PAGE: Final = "this list of deleted keys is damaged or lost, so its keys cannot be restored or named"
_LOST_PAGES: Final = "a part of this deletion was lost to damage, so its keys cannot be restored or named"


class KeptPage(NamedTuple):
    """A page of a deletion, as an undo reads it before its commit.

    Attributes:
        name: The name of the page. None: there is no page to undo in this request.
        keys: All keys of the page.
        entries: The entries that the undo may bring back, without those that have expired or are back already.
        after: Where the undo continues. None: this is the last page.
        damaged: The keys whose kept values are damaged.
        has_lost_keys: The page exists, but its list of keys is damaged or was removed by a repair.
    """

    name: PageName | None
    keys: Sequence[str]
    entries: Mapping[str, Entry]
    after: str | None
    damaged: Collection[str] = ()
    has_lost_keys: bool = False


class UndoResult(msgspec.Struct):
    """What an undo did with a page.

    Attributes:
        after: Where the undo continues. None: this was the last page.
        undone: The number of keys that this call has brought back.
        already_undone: The number of keys that earlier calls have brought back.
        skipped: The other keys, each with the reason and a detail for people.
    """

    after: str | None
    undone: int = 0
    already_undone: int = 0
    skipped: list[SkippedKey] = []


class Deletions:
    """Keeps, lists and undoes deletions. All methods raise `UnavailableError` if the store does not respond."""

    def __init__(self, store: HistoryStore, size: HistorySize, *, clock: HybridClock, metrics: Metrics) -> None:
        self._store = store
        self._settings = store.settings
        self._size = size
        self._clock = clock
        self._overlaps = Overlaps(store, clock)
        self._undone_keys = metrics.history.undone
        self._page_size = store.create_page_size(start=512 << 10, minimum=128 << 10, maximum=_MAX_PAGE_BYTES)

    @property
    def are_kept(self) -> bool:
        """Whether a deletion can be undone on this node."""
        return self._settings.undo_s > 0 and self._store.is_supported

    # --- deleting -----------------------------------------------------------------------------------------------------

    async def begin(
        self,
        new_id: Version,
        prefix: str,
        key_range: KeyRange,
        author: str,
        idempotency_key: bytes,
        *,
        is_fenced: bool,
        measure_until: float,
    ) -> Version:
        """Save the record of a deletion of the keys in `key_range`, and return `new_id`. This changes no key.

        For a retry, with the same prefix, author and idempotency key, return the id of the first attempt instead.

        At `measure_until`, a time of the event loop, the deletion stops measuring its keys and begins. It then finds
        out page by page whether it fits.

        Raises:
            HistoryFullError: the history or the disk has no space for the keys.
        """
        # With an idempotency key, the commit saves `new_id` under a digest of the request, where a retry finds it.
        request = msgspec.msgpack.encode((prefix, author, idempotency_key))
        digests = [blake2b(request, digest_size=16).digest()] if idempotency_key else []

        def decide(builder: CommitBuilder) -> Version:
            for saved in builder.snapshot.results.values():  # only a retry finds a saved result
                error = find_unreadable_result(saved)
                if error:
                    raise error
                return Version(saved.decode())

            expires_at_ms = builder.now_ms + int(1000 * self._settings.undo_s)
            record = DeletionRecord(prefix, author, expires_at_ms, is_fenced)
            builder.added_bytes += put_deletion(builder, new_id, record)
            builder.results = dict.fromkeys(digests, SavedResult(new_id.encode(), result_ttl_s(idempotency_key)))
            return new_id

        with outcome_not_applied(), _explain_refusals():  # a record without pages is invisible to clients
            await self._size.check_deletion(await self._measure(key_range, measure_until))
            return await self._store.commit(decide, lock_rows=[DELETIONS + new_id], digests=digests)

    async def begin_for_good(self, prefix: str, author: str) -> bool:
        """Keep the undos of earlier deletions from bringing back keys under `prefix`. Return False if none could."""
        return self._store.is_supported and await self._overlaps.record_final(prefix, author)

    async def _measure(self, key_range: KeyRange, deadline_at: float) -> int:
        """Return the space that the keys in a range need. Stop early if that takes too long, or is too much already."""
        loop = asyncio.get_running_loop()
        size_bytes = 0

        async for page in self._store.scanner.pages(key_range):
            check_requester(get_requester())
            size_bytes += sum(_kept_sizes(page.items)) + self._version_bytes(page.items)
            if loop.time() >= deadline_at or size_bytes > self._size.max_deletion_bytes:
                break
        return size_bytes

    async def delete_page(self, deletion_id: Version, prefix: str, author: str, listed: ScanPage) -> ScanPage:
        """Delete and keep as many of the listed keys as fit into a page. Return these keys.

        Raises:
            HistoryFullError: the history or the disk has no space for them.
            NotInHistoryError: the deletion is gone, or belongs to another prefix or author.
            UnreadableValueError: a value cannot be decoded, so it cannot be kept.
        """
        max_bytes = min(self._page_size.limit, self._store.tier.backend.limits.max_value_bytes)
        sizes = _kept_sizes(listed.items)
        listed = listed.first(count_fitting(sizes, max_bytes))
        keys = [item.key for item in listed.items]
        page = PageName(deletion_id, self._clock.stamp())
        size_bytes = sum(sizes[: len(keys)])
        # The values are in memory twice: as they were read, and joined into the row of the page.
        await wait_for_memory(2 * size_bytes)

        def decide(builder: CommitBuilder) -> ScanPage:
            record = builder.read(DELETIONS + deletion_id, DeletionRecord)
            if record is None or (record.prefix, record.author) != (prefix, author):
                raise NotInHistoryError(
                    "this token has no such deletion in progress: start again, with no cursor and a new Idempotency-Key"
                )

            # The keys may have changed since the listing. Some may be gone, and larger values may shorten the page.
            entries = [(key, builder.snapshot.entries.get(key, _MISSING)) for key in keys]
            new_sizes = (kept_bytes(key, old.media_type, len(old.value or b"")) for key, old in entries)
            count = count_fitting(new_sizes, max_bytes)
            existing = [(key, old) for key, old in entries[:count] if old.value is not None]

            # Each tombstone must get a higher version than the entry that it replaces.
            builder.clock.observe(latest_timestamp(old.version for _, old in existing))
            kept = [_delete_key(builder, record, key, old) for key, old in existing]
            if kept:
                page_bytes = put_page(builder, page, kept, record)
                builder.added_bytes += page_bytes
                record.size_bytes += page_bytes
                record.keys += len(kept)
                record.pages += 1

            deleted = listed.first(count)
            record.is_complete = deleted.after is None
            put_deletion(builder, deletion_id, record)
            return deleted

        # A single value can exceed the size of a page, and its transfer then takes longer.
        min_deadline_s = PAGE_DEADLINE_S if size_bytes > max_bytes else HEAVY_TRANSACTION_DEADLINE_S

        with _explain_refusals():
            async with self._size.adding_page(size_bytes + self._version_bytes(listed.items)):
                with self._page_size.measure(size_bytes):
                    return await self._store.commit(
                        decide,
                        read_values=[DELETIONS + deletion_id, *keys],
                        lock_rows=page.rows,
                        client_keys=keys,
                        author=author,
                        # Leave room for values that have grown since the listing.
                        max_bytes=2 * (size_bytes + _MAX_PAGE_BYTES),
                        min_deadline_s=min_deadline_s,
                    )

    def _version_bytes(self, items: Sequence[KeyMetadata]) -> int:
        """Return the space for the versions that deleting keys and an undo will record."""
        if not self._settings.prefixes:
            return 0

        sizes = {item.key: item.size_bytes for item in items}
        history_keys = self._store.committer.filter_history_keys(sizes)
        return sum(max_added_bytes(key, sizes[key], self._settings.versions) for key in history_keys)

    # --- listing ------------------------------------------------------------------------------------------------------

    async def list(self, before: str | None, limit: int) -> tuple[Sequence[tuple[Version, DeletionRecord]], str | None]:
        """Return a page of the deletions that keep keys, newest first, and the `before` of the next page."""
        # List pages instead of records, because a deletion that found no key has a record, but nothing to undo.
        key_range = KeyRange(reverse=True).with_prefix(PAGES).after(PAGES + before if before else before)
        page = await self._store.scanner.page(key_range, _LISTED_ROWS)
        # A deletion has many rows, so reduce their names to ids. `page.after` counts too, so that the listing advances
        # even if all scanned rows have expired.
        names = [item.key for item in page.items] + ([page.after] if page.after else [])
        ids = sorted({PageName.parse(name).deletion_id for name in names}, reverse=True)

        has_more = page.after is not None or len(ids) > limit
        ids = ids[:limit]
        if not ids:
            return [], None

        await wait_for_memory(2 * len(ids) * MAX_KEY_BYTES)  # a record is mostly its prefix
        stored = await self._store.read([DELETIONS + deletion_id for deletion_id in ids])
        records = [(deletion_id, read_deletion(stored, deletion_id)) for deletion_id in ids]
        found = [(deletion_id, record) for deletion_id, record in records if record]
        return found, ids[-1] if has_more else None

    async def get(self, deletion_id: str) -> DeletionRecord:
        """Return the record of a deletion. Raise `NotInHistoryError` if it is not kept."""
        return _read_record(await self._store.read([DELETIONS + deletion_id]), deletion_id)

    # --- undoing ------------------------------------------------------------------------------------------------------

    async def mark_undone(self, deletion_id: str) -> None:
        """Let undos of earlier deletions bring back keys under the prefix of this deletion. Raises as `get` does."""

        def decide(builder: CommitBuilder) -> None:
            record = _read_record(builder, deletion_id)
            if not record.is_undone:
                record.is_undone = True
                put_deletion(builder, Version(deletion_id), record)

        await self._store.commit(decide, read_values=[DELETIONS + deletion_id])

    async def find_page(self, deletion_id: str, after: str | None) -> KeptPage:
        """Return the next page of a deletion. `after` is None, or comes from the previous page.

        Raises:
            NotInHistoryError: the deletion is not kept.
        """
        # `after` is the stamp of the previous page, whose row of values sorts after its row of keys.
        last_row = after and PageName(Version(deletion_id), after).values_row
        # A page has two rows. If a third row follows, this is not the last page.
        listed = await self._store.scanner.page(KeyRange().with_prefix(PAGES + deletion_id).after(last_row), 3)
        if not listed.items:
            await self.get(deletion_id)  # raises if the deletion is gone
            # The scan may have stopped early among expired rows. The next call then continues from there.
            return KeptPage(name=None, keys=[], entries={}, after=listed.after and PageName.parse(listed.after).stamp)

        page = PageName.parse(listed.items[0].key)
        await wait_for_memory(3 * sum(row.size_bytes for row in listed.items if row.key in page.rows))
        stored = await self._store.read(page.rows)
        kept = read_page(stored, page)

        damaged = {item.key for item, value in kept if not item.matches(value)}
        entries: dict[str, Entry] = {}
        for item, value in kept:
            entry = Entry(item.tombstone, value, item.media_type, item.expires_at_ms)
            if entry.is_live(stored.now_ms) and not item.is_undone and item.key not in damaged:
                entries[item.key] = entry

        is_last = listed.after is None and listed.items[-1].key in page.rows
        has_lost_keys = not kept and any(map(stored.has, page.rows))
        keys = [item.key for item, _ in kept]
        return KeptPage(page, keys, entries, None if is_last else page.stamp, damaged, has_lost_keys)

    async def find_lost_pages(self, deletion_id: str) -> Sequence[SkippedKey]:
        """Return an item for `UndoResult.skipped` if pages of a deletion have no row left. Raises as `get` does."""
        record = await self.get(deletion_id)
        pages: set[PageName] = set()
        async for listed in self._store.scanner.pages(KeyRange().with_prefix(PAGES + deletion_id)):
            pages.update(PageName.parse(row.key) for row in listed.items)

        if len(pages) >= record.pages:
            return []
        if await self.get(deletion_id) != record:  # an erasure may have removed a page during the listing
            return await self.find_lost_pages(deletion_id)
        return [SkippedKey(printable_name(PAGES + deletion_id), "refused", _LOST_PAGES)]

    async def undo_page(
        self, found: KeptPage, after: str | None, refusals: Mapping[str, RequestError], *, author: str, is_dry_run: bool
    ) -> UndoResult:
        """Bring back the keys of a page, except those in `refusals`. A dry run only returns the result.

        `after` was passed to `find_page`. If the search for later deletions needs another request, nothing is brought
        back, and the undo continues at the same place.

        Raises:
            NotInHistoryError: the deletion is not kept any more.
        """
        page = found.name
        if page is None:
            return UndoResult(found.after)
        if found.has_lost_keys:
            unknown_keys = SkippedKey(printable_name(page.keys_row), "refused", _DAMAGED_PAGE)
            return UndoResult(found.after, skipped=[unknown_keys])

        prefix = (await self.get(page.deletion_id)).prefix
        covered = await self._overlaps.find_covered(page.deletion_id, prefix, found.keys)
        if covered is None:
            return UndoResult(after or ZERO)  # `ZERO` sorts before the stamp of the first page

        def decide(builder: CommitBuilder) -> UndoResult:
            record = _read_record(builder, page.deletion_id)
            result = UndoResult(found.after)

            # Read the keys again, because another undo or an erasure may have changed the page since `find_page`.
            items = read_keys(builder, page)
            for item in items:
                if item.is_undone:
                    result.already_undone += 1
                    continue

                obstacle = _find_obstacle(builder, found, item, covered)
                if obstacle:
                    result.skipped.append(obstacle)
                elif item.key in refusals:
                    result.skipped.append(SkippedKey(item.key, "refused", str(refusals[item.key])))
                else:
                    _bring_back(builder, item, found.entries[item.key])
                    result.undone += 1

            # `_bring_back` has marked its items as undone. Save these marks, so that a repeated undo recognises them.
            if result.undone:
                record.undone_keys += result.undone
                builder.put(page.keys_row, items, record.expires_at_ms)
                put_deletion(builder, page.deletion_id, record)
            return result

        rows_to_read = [DELETIONS + page.deletion_id, page.keys_row]
        result = await self._store.commit(
            decide, read_values=rows_to_read, client_keys=found.keys, author=author, is_dry_run=is_dry_run
        )
        self._undone_keys.inc(0 if is_dry_run else result.undone)
        return result


def _delete_key(builder: CommitBuilder, record: DeletionRecord, key: str, old: Entry) -> tuple[KeptKey, bytes]:
    """Write the tombstone of a key whose version the clock has observed. Return what the page keeps of key and value.

    Suppose that the key has version 4, the prefix fence is 10, and a write with version 11 is on its way to the queue.
    A tombstone with a new timestamp, 12, would discard that write, and no undo could bring it back. So the tombstone is
    the successor (4, 12), which sorts directly after 4. The write with version 11 then wins, and the fence stops older
    writes. Without a fence, the tombstone itself must stop them, so it gets the new timestamp.
    """
    error = find_unreadable(key, old)
    if error and not is_damaged(old):
        raise error

    stamp = builder.clock.stamp(builder.now_ms)
    tombstone = successor(old.version, stamp) if record.is_fenced else stamp
    builder.writes.append(Mutation(key, Entry(tombstone, expires_at_ms=record.expires_at_ms)))

    if error:  # keep only the name of a damaged key, so that an undo reports the key
        return KeptKey(key, tombstone, size_bytes=0, media_type="", expires_at_ms=None), b""

    value = old.value or b""
    return KeptKey(key, tombstone, len(value), old.media_type, old.expires_at_ms, checksum=crc32(value)), value


def _find_obstacle(
    stored: SnapshotReader, page: KeptPage, item: KeptKey, covered: Mapping[str, str | None]
) -> SkippedKey | None:
    """Return why an undo must skip a key, or None if the key can come back. `covered` is from `find_covered`."""
    kept_entry = page.entries.get(item.key)
    current = stored.snapshot.entries.get(item.key)

    if is_damaged(current):
        return SkippedKey(item.key, "refused", _DAMAGED_VALUE)
    # A key may come back only if it still has the tombstone that this deletion gave it.
    if current is None or current.version != item.tombstone:
        return SkippedKey(item.key, "changed")
    if item.key in page.damaged:
        return SkippedKey(item.key, "refused", _DAMAGED_VALUE)
    # `page.entries` leaves out the values that had already expired when the page was read.
    if kept_entry is None or not kept_entry.is_live(stored.now_ms):
        return SkippedKey(item.key, "expired")
    return _skip_covered(item.key, covered[item.key]) if item.key in covered else None


def _skip_covered(key: str, later_id: str | None) -> SkippedKey:
    if later_id is None:
        return SkippedKey(key, "changed", "a later deletion by prefix has removed it for good")
    return SkippedKey(key, "changed", f"the later deletion {later_id} covers it: undo that deletion first", later_id)


def _bring_back(builder: CommitBuilder, item: KeptKey, entry: Entry) -> None:
    """Write the old entry of a key with a new version, and mark the key in its page.

    The version is the successor of the tombstone or of the prefix fence, whichever is higher. With the fence 10, an
    undo at time 20 writes (10, 20). A write with version 15 that is still queued came after the deletion, and wins. A
    queued write with version 9 came before the deletion, and stays deleted.
    """
    replaced = max(item.tombstone, builder.snapshot.prefix_fences.get(item.key, ZERO))
    version = successor(replaced, builder.stamp(above=replaced))
    builder.writes.append(Mutation(item.key, msgspec.structs.replace(entry, version=version)))
    item.is_undone = True


def _read_record(stored: SnapshotReader, deletion_id: str) -> DeletionRecord:
    record = read_deletion(stored, deletion_id)
    if record is None:
        raise NotInHistoryError("there is no such deletion, or it has expired (history.undo_s) or was erased")
    return record


def _kept_sizes(items: Iterable[KeyMetadata]) -> list[int]:
    return [kept_bytes(item.key, item.media_type, item.size_bytes) for item in items]


@contextmanager
def _explain_refusals() -> Iterator[None]:
    """Turn the reasons why keys cannot be kept into errors that tell the client what to do."""
    try:
        yield
    except HistoryFullError as error:
        raise error.with_advice(_OPT_OUT) from None
    except ResponseTooLargeError:
        raise OverloadedError("the values have grown while they were listed: try again") from None
    except UnreadableValueError as error:
        raise error.with_message(f"{error}. To delete the keys for good, {_OPT_OUT}") from None
    except RejectedByStoreError as error:
        reason = f"the store refuses to keep the keys for an undo: {error}"
        raise HistoryFullError(reason).with_advice(_OPT_OUT) from None
    except DiskFullError as error:
        if error.outcome == "unknown":
            raise
        raise HistoryFullError("the disk is too full to keep the keys for an undo").with_advice(_OPT_OUT) from None
