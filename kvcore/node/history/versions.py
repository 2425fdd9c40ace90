"""Reads the versions of a key, and stores imported entries with their history."""

from collections.abc import Sequence
from functools import partial

from kvcore.backends.key_range import KeyRange
from kvcore.backends.wrapper import is_damaged
from kvcore.config.settings import MAX_VERSIONS, LimitSettings
from kvcore.errors import KvcoreError, NotInHistoryError, RejectedByStoreError, ResponseTooLargeError
from kvcore.model import ApplyResult, ApplyStatus, Entry, Mutation, evaluate_mutation, version_ms
from kvcore.node.commits.builder import CommitBuilder, SnapshotReader
from kvcore.node.commits.history_rows import VersionRecord, list_name, read_records, value_row_name, version_rows
from kvcore.node.history.store import HistoryStore
from kvcore.node.memory import wait_for_memory
from kvcore.node.tiers.bisection import FailedCall, Resend, bisect, split_on_damage
from kvcore.node.tuning import PAGE_DEADLINE_S
from kvcore.node.writes.backlog import Backlog
from kvcore.wire.validation.entries import EntryValidator


class Versions:
    """The versions of keys.

    The methods that read raise `RequestError` for an invalid key, `UnsupportedError` if the store cannot list keys, and
    `UnavailableError` if it does not respond.
    """

    def __init__(self, store: HistoryStore, backlog: Backlog, validator: EntryValidator, limits: LimitSettings) -> None:
        self._store = store
        self._backlog = backlog
        self._validator = validator
        self._max_bytes = max(limits.page_bytes, limits.max_value_bytes)

        # The size of the values that a restore replaces is not known, so only the number of keys can make it quicker.
        max_keys = store.committer.max_history_keys
        self._page_size = store.create_page_size(start=max_keys, minimum=1, maximum=max_keys)

    def are_kept(self, key: str) -> bool:
        """Return True if this node records the writes of a key."""
        return bool(self._store.committer.filter_history_keys([key]))

    async def list(self, key: str) -> Sequence[VersionRecord]:
        """Return the versions of a key, newest first. The current value is always one of them."""
        self._validator.check_key(key)
        await self._backlog.store_keys([key])

        # A listing gives the size of the current value without reading it.
        page = await self._store.scanner.page(KeyRange.only(key), 1)
        stored = await self._store.read([list_name(key)], without_values=[key, *version_rows(key, MAX_VERSIONS)])
        records = _find_records(stored, key)

        current = stored.snapshot.entries.get(key)
        if current is not None and not (records and records[0].version == current.version):
            # The history lacks the current version, or its value. Describe it from the key's own entry.
            authors = {record.version: record.author for record in read_records(stored, key)}
            version_time_author = current.version, version_ms(current.version), authors.get(current.version)
            if current.is_live(stored.now_ms):
                size_bytes = page.items[0].size_bytes if page.items else 0  # a snapshot has no sizes
                records.insert(
                    0, VersionRecord(*version_time_author, size_bytes, current.media_type, current.expires_at_ms)
                )
            elif records:
                # The key is deleted or has expired. Show that as a delete, but only after earlier versions.
                records.insert(0, VersionRecord(*version_time_author))

        return records[: self._store.settings.versions]

    async def read(self, key: str, version: str) -> Entry:
        """Return a version of a key. Raise `NotInHistoryError` if `list` does not have it."""
        record = next((record for record in await self.list(key) if record.version == version), None)
        if record is not None and record.is_delete:
            return Entry(record.version)

        if record is not None:
            await wait_for_memory(record.size_bytes)
            if record.value_row is None:  # the current value, which only the key itself has
                stored = await self._store.read([key])
                entry = stored.snapshot.entries.get(key)
                value = stored.value(key) if entry and entry.version == version else None
                if value is None:  # a write has replaced the value meanwhile, and may have put it into the history
                    return await self.read(key, version)
            else:
                name = value_row_name(list_name(key), record.value_row)
                stored = await self._store.read([list_name(key), name])
                # If the record has left the list meanwhile, a newer version may have reused its row.
                value_rows = {listed.version: listed.value_row for listed in read_records(stored, key)}
                value = stored.value(name) if value_rows.get(record.version) == record.value_row else None

            if value is not None:
                return Entry(record.version, value, record.media_type or "", record.expires_at_ms)

        raise NotInHistoryError("the history of the key does not have this version")

    async def restore(self, mutations: Sequence[Mutation], author: str) -> Sequence[ApplyResult | KvcoreError]:
        """Store imported entries as `Store.apply` does, and record their versions. Each key may appear once."""
        results: list[ApplyResult | KvcoreError] = []
        while len(results) < len(mutations):
            page = mutations[len(results) : len(results) + self._page_size.limit]
            try:
                with self._page_size.measure(len(page)):
                    results += await self._restore_page(author, page)
            except KvcoreError as error:
                results += await bisect(partial(self._restore_page, author), FailedCall(page, error), _split_page)
        return results

    async def _restore_page(self, author: str, page: Sequence[Mutation]) -> Sequence[ApplyResult | KvcoreError]:
        keys = [mutation.key for mutation in page]
        commit = partial(self._store.commit, partial(_apply, page), client_keys=keys, read_values=keys, author=author)
        if len(page) == 1:
            return await commit(min_deadline_s=PAGE_DEADLINE_S)
        if len(page) == 2:  # `PageSize` tries two keys even if the value of one key has used up the time of a page
            return await commit(min_deadline_s=PAGE_DEADLINE_S, max_bytes=self._max_bytes)
        return await commit(max_bytes=self._max_bytes)


async def _split_page(failure: FailedCall[Mutation]) -> Sequence[ApplyResult | KvcoreError] | Resend:
    """Let `bisect` use several commits if the replaced values are too large together, or after a refusal or damage."""
    if isinstance(failure.error, ResponseTooLargeError | RejectedByStoreError) and len(failure.items) > 1:
        return Resend.IN_HALVES
    return await split_on_damage(failure)


def _find_records(stored: SnapshotReader, key: str) -> list[VersionRecord]:
    """Return the records of a key, newest first. Stop before the first that has expired or was erased.

    An erasure leaves a tombstone. A value without any row was lost in a repair, which says nothing about older values.
    """
    name = list_name(key)
    records = []
    for record in reversed(read_records(stored, key)):
        if record.kept_until_ms <= stored.now_ms:
            break

        # A delete needs no row. A value's row is live, or is erased or expired (stop), or was lost (skip the record).
        row = value_row_name(name, record.value_row or 0)
        if record.value_row is None or stored.has(row):
            records.append(record)
        elif row in stored.snapshot.entries:
            break
    return records


def _apply(mutations: Sequence[Mutation], builder: CommitBuilder) -> list[ApplyResult]:
    results = []
    for mutation in mutations:
        current = builder.snapshot.entries.get(mutation.key)
        results.append(evaluate_mutation(mutation, current, builder.now_ms))
        is_stored = current is not None and current.version == mutation.version and not is_damaged(current)
        if results[-1].status is ApplyStatus.APPLIED and not is_stored:
            builder.writes.append(mutation)
    return results
