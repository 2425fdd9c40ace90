"""The keys of a mirror, without I/O.

Changes are *staged* until the feed has reached a moment, and are then *committed* together. So readers never see a
part of a transaction.
"""

from collections.abc import Iterable, Mapping
from contextlib import suppress
from datetime import datetime
from typing import Any, Final

import msgspec
from msgspec import UNSET

from kvcore.client._feed.snapshot import Moment
from kvcore.client._mirrors.items import MirrorItems, Update
from kvcore.client._values.decoding import decode_or_default
from kvcore.errors import ResponseTooLargeError, UnreadableValueError
from kvcore.wire.changes import Change
from kvcore.wire.kv import Value

_OVERHEAD_BYTES: Final = 400
"""The memory that Python needs for a record, without its key and value."""


class Record(msgspec.Struct):
    """A key's value, and either the `item` that readers get, or the `error` that they get instead.

    `last_valid`: with an error, the record that the callback has been told of.
    """

    value: Value
    item: Any = None
    error: Exception | None = None
    last_valid: Record | None = None


type Difference = tuple[str, Record | None, Record | None]
"""A key, and its valid record before and after. None means that the key does not exist."""


def have_same_content(old: Record | None, new: Record | None) -> bool:
    """Return True if two states of a key differ at most in their version and expiry."""
    if old is None or new is None:
        return old is new
    return old.value.data == new.value.data and old.value.media_type == new.value.media_type


class MirrorCopy:
    """The copy of a prefix. One thread at a time may change it, and any thread may read `items`.

    It begins with a *reload*: the staged keys replace all keys at the next commit. A copy can start from the `earlier`
    copy of a parent process, even if the fork has interrupted a commit.
    """

    def __init__(self, prefix: str, type_: Any, max_bytes: int, earlier: MirrorCopy | None = None) -> None:
        self.items = MirrorItems()
        self.errors: frozendict[str, Exception] = earlier.items.get_errors() if earlier else frozendict()
        if earlier:
            self.items.apply(Update(dict(earlier.items.freeze().items()), (), self.errors, replaces_all=True))
        self._prefix = prefix
        self._type = type_
        self._max_bytes = max_bytes

        self._records: dict[str, Record] = dict(earlier._records) if earlier else {}  # noqa: SLF001 - of this class
        self._expiries: dict[str, datetime] = {}
        self.next_expiry: datetime | None = None  # no key expires earlier
        self.reload()

    def reload(self) -> None:
        """Drop the staged changes, and expect all keys again."""
        self._staged: dict[str, Record | None] = {}
        self._is_reloading = True
        self._size_bytes = 0  # with the staged changes

    def stage(self, changes: Iterable[Change]) -> None:
        """Keep changes for the next commit.

        Raises:
            ResponseTooLargeError: the keys no longer fit. Call `reload`.
        """
        self._stage_records((change.key, self._read_change(change)) for change in changes)

    def stage_repairs(self, values: Mapping[str, Value]) -> None:
        """Do the same for values that the node can read again. Ignore a value whose key has changed meanwhile."""
        versions = self.list_unreadable()
        repaired = (key for key, value in values.items() if versions.get(key) == value.version)
        self._stage_records((key, self._build_record(key, values[key])) for key in repaired)

    def _stage_records(self, records: Iterable[tuple[str, Record | None]]) -> None:
        committed = {} if self._is_reloading else self._records
        for key, record in records:
            self._size_bytes += _measure(key, record) - _measure(key, self._staged.pop(key, committed.get(key)))
            if record is not None or key in committed:
                self._staged[key] = record

        if self._size_bytes > self._max_bytes:
            raise ResponseTooLargeError(
                f"the keys under {self._prefix!r} need more than the mirror's {self._max_bytes:,} bytes, at"
                f" {_OVERHEAD_BYTES} bytes for each key plus its name and value: raise `max_bytes`, or mirror a longer"
                " prefix"
            )

    def commit(self, moment: Moment) -> list[Difference]:
        """Apply the staged changes, drop the keys that have expired at this moment, and return what differs."""
        staged, self._staged = self._staged, {}
        replaces_all = self._is_reloading
        if self._is_reloading:
            staged = dict.fromkeys(key for key in self._records if key not in staged) | staged
            self._is_reloading = False
            self._expiries.clear()
        self._stage_expiries(staged, moment)

        differences: list[Difference] = []
        changed: dict[str, Record | None] = {}
        for key, record in staged.items():
            old = _get_valid(self._records.get(key))
            if self._put(key, record) or replaces_all:
                changed[key] = record
            if not have_same_content(old, new := _get_valid(record)):
                differences.append((key, old, new))

        if changed or replaces_all:
            self._publish(changed, replaces_all=replaces_all)
        return differences

    def _stage_expiries(self, staged: dict[str, Record | None], moment: Moment) -> None:
        """Note when the staged keys expire, and add the deletion of each key that has expired."""
        for key, record in staged.items():
            expires_at = record.value.expires_at if record else None
            if expires_at is None:
                self._expiries.pop(key, None)
            else:
                self._expiries[key] = expires_at
                if self.next_expiry is None or expires_at < self.next_expiry:
                    self.next_expiry = expires_at

        # Renewals leave `next_expiry` too early, so this scan may find no key. A heap would grow with each renewal.
        if moment.has_expired(self.next_expiry):
            for key in [key for key, expires_at in self._expiries.items() if moment.has_expired(expires_at)]:
                self._size_bytes -= _measure(key, staged.get(key) or self._records[key])
                staged[key] = None
                del self._expiries[key]
            self.next_expiry = min(self._expiries.values(), default=None)

    def _put(self, key: str, record: Record | None) -> bool:
        """Replace or remove the record of a key. Return False if readers see no difference."""
        old = self._records.get(key)
        if record is None:
            self._records.pop(key, None)
            return old is not None

        self._records[key] = record
        if record.error is None:
            return old is None or old.error is not None or old.item is not record.item

        record.last_valid = _get_valid(old)
        return True

    def _publish(self, changed: Mapping[str, Record | None], *, replaces_all: bool) -> None:
        items = {key: record.item for key, record in changed.items() if record and record.error is None}
        new_errors = {key: record.error for key, record in changed.items() if record and record.error is not None}
        if replaces_all or new_errors or any(key in self.errors for key in changed):
            kept_errors = {} if replaces_all else {key: self.errors[key] for key in self.errors if key not in changed}
            self.errors = frozendict(kept_errors | new_errors)
        self.items.apply(Update(items, changed.keys() - items.keys(), self.errors, replaces_all))

    def list_unreadable(self) -> dict[str, str]:
        """Return the keys whose values the node could not read, with their versions, unless they have changed since."""
        if self._is_reloading:
            return {}
        keys = (key for key, error in self.errors.items() if isinstance(error, UnreadableValueError))
        return {key: self._records[key].value.version for key in keys if key not in self._staged}

    def _read_change(self, change: Change) -> Record | None:
        """Return the record of a change, or None for a deletion."""
        if change.unreadable:
            unknown = Value(data=b"", media_type="", version=change.version, expires_at=change.expires_at)
            return Record(unknown, error=UnreadableValueError(change.unreadable))
        value = change.value
        return None if value is None else self._build_record(change.key, value)

    def _build_record(self, key: str, value: Value) -> Record:
        """Return the record of a value. A renewal keeps the item of the key."""
        record = Record(value, item=value)
        if self._type is UNSET:
            return record

        old = self._records.get(key)
        try:
            is_renewal = old is not None and old.error is None and have_same_content(old, record)
            record.item = old.item if old and is_renewal else self._decode(key, value)
        except msgspec.DecodeError as error:
            record.error = type(error)(*error.args)  # without the traceback, whose frames hold a whole page
        except Exception as error:  # noqa: BLE001 - the application's class can raise anything
            record.error = msgspec.ValidationError(f"the value of {key!r} does not match the type: {error!r}")
        return record

    def _decode(self, key: str, value: Value) -> Any:
        # A first error may come from a signal handler, such as a time limit. It must not stay with a valid value.
        with suppress(Exception):
            return decode_or_default(key, value, self._type, None)
        return decode_or_default(key, value, self._type, None)


def _get_valid(record: Record | None) -> Record | None:
    return record if record is None or record.error is None else record.last_valid


def _measure(key: str, record: Record | None) -> int:
    return 0 if record is None else len(key) + len(record.value.data) + _OVERHEAD_BYTES
