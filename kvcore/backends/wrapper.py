"""A store around another store, for the hook `kvcore_wrap_store`.

A wrapper can encode values, for example to encrypt them. It marks each encoded value with a *label* in front of its
media type. The label has the name of the wrapper and the size of the value before encoding, as in `@encryption:120
application/json`. No valid media type begins with `@`, so no client can forge a label. A listing takes the original
size from the label, without reading the value. Saved results have no media type, so their label is in front of their
data.

A value that cannot be decoded is not an error here: it keeps its label, and the core refuses every value that still has
a label. So one bad value does not fail the other keys of the same call. And a node that lacks a wrapper never serves or
patches the values that this wrapper has encoded.
"""

import logging
import re
import traceback
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from typing import Final

from msgspec.structs import replace

from kvcore.backends.capabilities import Capability
from kvcore.backends.changelog import (
    ChangeLog,
    ChangeRecord,
    ChangeRecordHeader,
    HighWatermarks,
    RecordId,
    StoreView,
    read_expiring,
    read_in_snapshot,
)
from kvcore.backends.factory import require
from kvcore.backends.key_range import KeyRange
from kvcore.backends.reports import Reports, SavedReport
from kvcore.backends.status import PoolStats, ServerState, Status
from kvcore.backends.store import MAX_READ_BYTES, KeyMetadata, Listing, PrefixFences, PurgeResult, ScanPage, Store
from kvcore.backends.transactions import Commit, SavedResult, Snapshot, Transaction
from kvcore.errors import DamagedStoreError, KvcoreError, RejectedByStoreError, UnavailableError, UnreadableValueError
from kvcore.model import ZERO, ApplyResult, ApplyStatus, Entry, Limits, Mutation, Version
from kvcore.system.places import locate

logger = logging.getLogger(__name__)

_LABEL: Final = re.compile(r"@(?P<name>\w+):(?P<size>\d{1,18}) ")
_BYTES: Final = (bytes, bytearray, memoryview)
_RESULT_LABEL: Final = b"\0wrapped"
"""The start of a saved result that a wrapper has encoded, or has failed to decode.

An encoded result goes on with the wrapper's name, a space and the data. A plain result begins with 8 bytes of a hash,
so in practice it never begins like this.
"""
_DAMAGED_RESULT: Final = _RESULT_LABEL + b" "
"""Precedes the reason why no process can read a saved result."""
_UNDECODED_RESULT: Final = _RESULT_LABEL + b"? "
"""Precedes the reason why this process cannot read a saved result, which a process with other settings may."""


class UnreadableEntry(Entry, frozen=True, gc=False):
    """An entry that cannot be decoded, in its stored form. `reason` says why.

    A store returns such an entry with `is_damaged` if it fails its checksum, with the label `@damaged:0` in front of
    the media type. No setting can bring a damaged value back, so a deletion does not insist on keeping it for an undo.
    A wrapper's `decode` sets `is_damaged` too, by raising `DamagedStoreError`.
    """

    reason: str = ""
    is_damaged: bool = False


class StoreWrapper(Store, Listing, PrefixFences, ChangeLog, Reports, Status):
    """Forwards every call to the store `inner`, and has its capabilities.

    To transform values, override `encode` and `decode`. They are called for every value and every saved result.
    Listings and size limits still use the sizes that clients see. To observe calls, override the other methods.

    Attributes:
        inner: The wrapped store.
        name: Stored with each encoded value, so it must never change: letters, digits and `_`. Default: the name of
            the class.
        max_growth_bytes: How many bytes `encode` adds at most. The size limit for values is lowered by this amount.
    """

    name = ""
    max_growth_bytes = 1024

    def __init__(self, inner: Store) -> None:
        self.inner = inner
        self.name = self.name or type(self).__name__
        if not re.fullmatch(r"\w+", self.name):
            raise ValueError(f"the name of a store wrapper has only letters, digits and _, unlike {self.name!r}")

        self.capabilities = inner.capabilities  # type: ignore[misc]  # a backend has them on its class
        self._result_label = _RESULT_LABEL + self.name.encode() + b" "
        self._logged_reasons: set[str] = set()

    def encode(self, key: str, value: bytes, media_type: str) -> bytes | None:
        """Return the bytes to store, or None to store the value as it is.

        For a saved result, `media_type` is empty, and `key` is a made-up key that begins with NUL. This method may run
        in any thread while the store holds locks, so it must do no I/O. If it raises, the write fails.
        """
        return None

    def decode(self, key: str, data: bytes, media_type: str) -> bytes:
        """Return the original value, given the `data` that `encode` has returned for the same key and media type.

        If this raises, the requests that need this value get `UnreadableValueError`, and nothing is changed. For a
        `KvcoreError`, clients see its message. For any other exception, they see only the name of its class.

        Raise `DamagedStoreError` if no setting can make the value readable again. After any other error, the node
        keeps the value for a node that can read it. So it refuses what would discard it, such as a write to a key with
        a history.
        """
        raise NotImplementedError

    def check_unencoded(self) -> None:
        """Called for a value that this wrapper has not encoded. Raise as in `decode` to refuse such values."""

    def describe(self) -> str:
        """Return a few words about this wrapper's state in this process, for the cluster view. Do no I/O."""
        return ""

    # --- entries and saved results ------------------------------------------------------------------------------------

    def encode_entry(self, key: str, entry: Entry) -> Entry:
        """Return an entry as `inner` stores it."""
        if entry.value is None:
            return entry

        data = self._encode_checked(key, entry.value, entry.media_type)
        if data is None:
            return entry
        return Entry(entry.version, data, f"@{self.name}:{len(entry.value)} {entry.media_type}", entry.expires_at_ms)

    def decode_entry(self, key: str, stored: Entry) -> Entry:
        """Reverse `encode_entry`. If the value cannot be decoded, return an `UnreadableEntry`."""
        if stored.value is None:  # the tombstone of an expired key keeps its media type, with the label
            return self._without_label(stored)
        if isinstance(stored, UnreadableEntry):
            return stored

        label = self.match_label(stored.media_type)
        try:
            if label is None:
                self._check_unencoded()
                return stored
            media_type = stored.media_type[label.end() :]
            value = self._decode_checked(key, stored.value, media_type)
            return Entry(stored.version, value, media_type, stored.expires_at_ms)
        except Exception as error:  # noqa: BLE001 - damaged data can make a decoder raise anything
            # The core recognises an unreadable value by its label, so add a label if the value has none.
            media_type = stored.media_type if label else f"@{self.name}:{len(stored.value)} {stored.media_type}"
            reason = self._explain(error, self.decode if label else self.check_unencoded)
            is_lost = isinstance(error, DamagedStoreError)
            return UnreadableEntry(stored.version, stored.value, media_type, stored.expires_at_ms, reason, is_lost)

    def match_label(self, media_type: str) -> re.Match[str] | None:
        """Return this wrapper's label in a media type of `inner`, or None if it has not encoded the value."""
        label = _LABEL.match(media_type)
        return label if label and label["name"] == self.name else None

    # A slip in one of the next three methods must fail. For example, None from `decode` would look like a deleted key.

    def _encode_checked(self, key: str, value: bytes, media_type: str) -> bytes | None:
        data = self.encode(key, value, media_type)
        if data is not None and not isinstance(data, _BYTES):
            raise TypeError(f"`encode`{locate(self.encode)} must return bytes or None, not {type(data).__name__}")
        return data

    def _decode_checked(self, key: str, data: bytes, media_type: str) -> bytes:
        value = self.decode(key, data, media_type)
        if not isinstance(value, _BYTES):
            raise TypeError(f"`decode` must return bytes, not {type(value).__name__}")
        return value

    def _check_unencoded(self) -> None:
        if self.check_unencoded() is not None:  # type: ignore[func-returns-value]  # a subclass may return False
            raise TypeError("`check_unencoded` must return None or raise an exception")

    def _without_label(self, stored: Entry) -> Entry:
        label = self.match_label(stored.media_type)
        return replace(stored, media_type=stored.media_type[label.end() :]) if label else stored

    def _decode_metadata(self, stored: KeyMetadata) -> KeyMetadata:
        label = self.match_label(stored.media_type)
        if label is None:
            return stored
        return replace(stored, size_bytes=int(label["size"]), media_type=stored.media_type[label.end() :])

    def _encode_mutation(self, mutation: Mutation) -> Mutation:
        return replace(mutation, entry=self.encode_entry(mutation.key, mutation.entry))

    def _encode_result(self, digest: bytes, data: bytes) -> bytes:
        encoded = self._encode_checked(f"\0{digest.hex()}", data, "")
        return data if encoded is None else self._result_label + encoded

    def _decode_result(self, digest: bytes, stored: bytes) -> bytes:
        """Reverse `_encode_result`. If the data cannot be decoded, return the reason after a `_RESULT_LABEL`."""
        if stored.startswith((_DAMAGED_RESULT, _UNDECODED_RESULT)):  # keep the reason that `inner` has given
            return stored

        # Decode it as the value of an entry, whose label says whether this wrapper has encoded it.
        is_encoded = stored.startswith(self._result_label)
        entry = Entry(ZERO, stored.removeprefix(self._result_label), f"@{self.name}:0 " if is_encoded else "")
        decoded = self.decode_entry(f"\0{digest.hex()}", entry)
        if isinstance(decoded, UnreadableEntry):
            return (_DAMAGED_RESULT if decoded.is_damaged else _UNDECODED_RESULT) + decoded.reason.encode()
        return decoded.value or b""

    def _explain(self, error: Exception, method: object) -> str:
        if isinstance(error, KvcoreError):
            return str(error)

        reason = f"the store wrapper {self.name} raised {type(error).__name__}"  # the message might quote the value
        if reason not in self._logged_reasons:  # once, because every read of the value fails again
            self._logged_reasons.add(reason)
            logger.error("%s%s\n%s", reason, locate(method), "".join(traceback.format_tb(error.__traceback__)))
        return reason

    # --- calls in which values pass -----------------------------------------------------------------------------------

    @property
    def limits(self) -> Limits:
        """The limits of `inner`, less the bytes that `encode` may add to a value."""
        limits = self.inner.limits
        overrides_encode = type(self).encode is not StoreWrapper.encode
        if not overrides_encode:
            return limits

        max_value_bytes = limits.max_value_bytes - self.max_growth_bytes
        return Limits(max_key_bytes=limits.max_key_bytes, max_value_bytes=max_value_bytes)

    async def get(self, keys: Sequence[str]) -> Sequence[Entry | None]:
        return self._decode_entries(keys, await self.inner.get(keys))

    async def log_snapshot[T](self, read: Callable[[StoreView], Awaitable[T]]) -> T:
        log = require(self.inner, Capability.CHANGES)
        return await read_in_snapshot(log, lambda view: read(_DecodedView(view, self._decode_entries)))

    def _decode_entries(self, keys: Sequence[str], stored_entries: Sequence[Entry | None]) -> Sequence[Entry | None]:
        entries: list[Entry | None] = []
        size_bytes = 0
        for key, stored in zip(keys, stored_entries, strict=False):
            entry = None if stored is None else self.decode_entry(key, stored)
            entries.append(entry)

            size_bytes += len(entry.value or b"") if entry else 0
            if size_bytes > MAX_READ_BYTES:  # `inner` could only limit the encoded size, which may be much smaller
                break

        return entries

    async def apply(self, mutations: Sequence[Mutation]) -> Sequence[ApplyResult]:
        reasons = list(map(self.limits.size_error, mutations))
        valid = [mutation for mutation, reason in zip(mutations, reasons, strict=True) if not reason]
        results = iter(await self.inner.apply(list(map(self._encode_mutation, valid))))
        return [ApplyResult(ApplyStatus.REJECTED, ZERO, reason) if reason else next(results) for reason in reasons]

    async def transact(self, transaction: Transaction, decide: Callable[[Snapshot], Commit]) -> None:
        def decide_encoded(stored: Snapshot) -> Commit:
            commit = decide(self._decode_snapshot(transaction, stored))
            for reason in filter(None, map(self.limits.size_error, commit.writes)):
                raise RejectedByStoreError(reason)

            results = {
                digest: SavedResult(self._encode_result(digest, result.data), result.ttl_s)
                for digest, result in commit.results.items()
            }
            return Commit(list(map(self._encode_mutation, commit.writes)), results)

        # `inner` measures encoded values, so allow for their growth. `_decode_snapshot` enforces the real limit.
        max_bytes = transaction.max_bytes + self.max_growth_bytes * len(transaction.value_keys)
        await self.inner.transact(replace(transaction, max_bytes=max_bytes), decide_encoded)

    def _decode_snapshot(self, transaction: Transaction, snapshot: Snapshot) -> Snapshot:
        """Decode the saved results and the values that a transaction needs. May raise `ResponseTooLargeError`."""
        entries: dict[str, Entry] = {}
        size_bytes = 0
        for key, stored in snapshot.entries.items():
            if key in transaction.value_keys:
                entry = self.decode_entry(key, stored)
                entries[key] = entry
                size_bytes += 0 if isinstance(entry, UnreadableEntry) else len(entry.value or b"")
                transaction.check_size(size_bytes)
            else:
                # The value is not needed, so `inner` may have left it out. Keep only whether this is a tombstone.
                placeholder = None if stored.value is None else b""
                entries[key] = self._without_label(replace(stored, value=placeholder))

        results = {digest: self._decode_result(digest, data) for digest, data in snapshot.results.items()}
        return replace(snapshot, entries=entries, results=results)

    async def edit_results(self, position: bytes, edit: Callable[[bytes, bytes], bytes | None]) -> bytes | None:
        def edit_encoded(digest: bytes, stored: bytes) -> bytes | None:
            data = edit(digest, self._decode_result(digest, stored))
            return None if data is None else self._encode_result(digest, data)

        return await self.inner.edit_results(position, edit_encoded)

    async def scan(self, key_range: KeyRange, limit: int) -> ScanPage:
        page = await require(self.inner, Capability.LISTING).scan(key_range, limit)
        return ScanPage(list(map(self._decode_metadata, page.items)), page.after)

    # --- other calls --------------------------------------------------------------------------------------------------

    async def versions(self, keys: Sequence[str]) -> Sequence[Version]:
        return await self.inner.versions(keys)

    async def purge(self, before: Version, limit: int) -> PurgeResult:
        return await self.inner.purge(before, limit)

    async def check_scrub(self) -> None:
        await self.inner.check_scrub()

    async def scrub(self, position: int) -> int | None:
        return await self.inner.scrub(position)

    async def ping(self) -> str:
        return await self.inner.ping()

    async def now_ms(self) -> int:
        return await self.inner.now_ms()

    async def add_prefix_fence(self, prefix: str, version: Version) -> None:
        await require(self.inner, Capability.FENCES).add_prefix_fence(prefix, version)

    async def log_watermarks(self) -> HighWatermarks:
        return await require(self.inner, Capability.CHANGES).log_watermarks()

    async def log_headers(self, ids: Sequence[RecordId]) -> Sequence[ChangeRecordHeader | None]:
        return await require(self.inner, Capability.CHANGES).log_headers(ids)

    async def log_records(self, ids: Sequence[RecordId]) -> Sequence[ChangeRecord | None]:
        return await require(self.inner, Capability.CHANGES).log_records(ids)

    async def trim_log(self, ids: Sequence[RecordId]) -> None:
        await require(self.inner, Capability.CHANGES).trim_log(ids)

    async def save_report(self, process_id: str, data: bytes) -> None:
        await require(self.inner, Capability.REPORTS).save_report(process_id, data)

    async def reports(self) -> Sequence[SavedReport]:
        return await require(self.inner, Capability.REPORTS).reports()

    async def purge_reports(self, min_age_ms: int) -> None:
        await require(self.inner, Capability.REPORTS).purge_reports(min_age_ms)

    def pool(self) -> PoolStats | None:
        return require(self.inner, Capability.STATUS).pool()

    def warnings(self) -> Sequence[str]:
        return require(self.inner, Capability.STATUS).warnings()

    async def servers(self) -> Sequence[ServerState]:
        return await require(self.inner, Capability.STATUS).servers()


class _DecodedView:
    """A snapshot of the store `inner`, with the entries that a wrapper's `get` would return."""

    def __init__(
        self, inner: StoreView, decode: Callable[[Sequence[str], Sequence[Entry | None]], Sequence[Entry | None]]
    ) -> None:
        self._inner = inner
        self._decode = decode

    async def get(self, keys: Sequence[str]) -> Sequence[Entry | None]:
        return self._decode(keys, await self._inner.get(keys))

    async def log_watermarks(self) -> HighWatermarks:
        return await self._inner.log_watermarks()

    async def log_headers(self, ids: Sequence[RecordId]) -> Sequence[ChangeRecordHeader | None]:
        return await self._inner.log_headers(ids)

    async def log_records(self, ids: Sequence[RecordId]) -> Sequence[ChangeRecord | None]:
        return await self._inner.log_records(ids)

    async def expiring(self, after_ms: int, until_ms: int) -> Mapping[str, Version] | None:
        return await read_expiring(self._inner, after_ms, until_ms)


def iter_wrappers(store: Store) -> Iterator[StoreWrapper]:
    """Yield the wrappers that a store consists of, the outermost first."""
    while isinstance(store, StoreWrapper):
        yield store
        store = store.inner


def remove_wrappers(store: Store) -> Store:
    """Return the backend inside the wrappers of a store."""
    while isinstance(store, StoreWrapper):
        store = store.inner
    return store


def find_unreadable(key: str, entry: Entry) -> UnreadableValueError | None:
    """Return the error for an entry of a store whose value is still encoded, or None if it can be used."""
    if entry.value is None or entry.media_type[:1] != "@":
        return None

    name, _, _ = entry.media_type.removeprefix("@").partition(":")
    reason = entry.reason if isinstance(entry, UnreadableEntry) else _describe_missing_wrapper(name)
    return UnreadableValueError(f"the value of {key[:200]!r} cannot be read: {reason}")


def is_damaged(entry: Entry | None) -> bool:
    """Return True if the store has found an entry damaged."""
    return isinstance(entry, UnreadableEntry) and entry.is_damaged


def unreadable_result(reason: str) -> bytes:
    """Return the bytes that stand for a saved result which is damaged."""
    return _DAMAGED_RESULT + reason.encode()


def is_damaged_result(data: bytes) -> bool:
    """Return True if no setting can make a saved result readable."""
    return data.startswith(_DAMAGED_RESULT)


def find_unreadable_result(data: bytes) -> UnavailableError | None:
    """Return the error for a saved result that is still encoded, or None if it can be used."""
    reason = explain_unreadable_result(data)
    if reason is None:
        return None
    return UnavailableError(f"this Idempotency-Key has a result that cannot be read: {reason}", outcome="unknown")


def explain_unreadable_result(data: bytes) -> str | None:
    """Return why a saved result cannot be used, or None if it can."""
    if not data.startswith(_RESULT_LABEL):
        return None

    name, _, rest = data.removeprefix(_RESULT_LABEL).decode(errors="replace").partition(" ")
    return rest if data.startswith((_DAMAGED_RESULT, _UNDECODED_RESULT)) else _describe_missing_wrapper(name)


def strip_labels(entry: Entry) -> tuple[int, str]:
    """Return the size and the media type that a value was written with, even if it is still encoded."""
    size_bytes = len(entry.value or b"")
    media_type = entry.media_type
    while label := _LABEL.match(media_type):
        size_bytes = int(label["size"])
        media_type = media_type[label.end() :]
    return size_bytes, media_type


def _describe_missing_wrapper(name: str) -> str:
    return f"it needs the store wrapper {name[:100]!r}: give this node the settings of that plugin, and restart it"
