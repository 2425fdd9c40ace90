"""The keys of a transaction, as the function in `TransactionRequest.compute` sees them."""

from collections.abc import Callable, Container, Mapping
from typing import Final

from kvcore.backends.operations import Write
from kvcore.errors import RequestError
from kvcore.model import ZERO, Entry, Version
from kvcore.node.plugin_service import check_plugin_write


class _NotLoaded(bytes):
    """Empty bytes that can be told from a real empty value."""


_NOT_LOADED: Final = _NotLoaded()


class ComputeTypeError(TypeError, RequestError):
    """A wrong type in `compute`. As a `RequestError`, it fails only its transaction, and keeps its message."""


class TransactionDraft:
    """Implements `kvcore.backends.operations.Draft`.

    Args:
        entries: What the transaction has read, by key.
        value_keys: The keys whose values were loaded.
        own_writes: Gets the writes.
        build_entry: Checks a write, and gives it a version. It is also told whether the function has read the key.
        now_ms: The time of the transaction.
        purge_horizon: The purge horizon of the store.
    """

    def __init__(
        self,
        entries: Mapping[str, Entry | None],
        value_keys: Container[str],
        own_writes: dict[str, Entry],
        build_entry: Callable[[Write, bool], Entry],
        now_ms: int,
        purge_horizon: Version,
    ) -> None:
        self.now_ms = now_ms
        self.purge_horizon = purge_horizon
        self._entries = entries
        self._value_keys = value_keys
        self._own_writes = own_writes
        self._build_entry = build_entry
        self._read_keys: set[str] = set()
        self._read_entries: dict[int, Entry] = {}  # by `id(entry.value)`; their JSON needs no second check

    def exists(self, key: str) -> bool:
        """Return True if a key exists. Its writes stay blind."""
        return self._find(key) is not None

    def version(self, key: str) -> Version:
        """Return the version of a key, even if it is deleted or has expired. Its writes stay blind."""
        entry = self._find_last_write(key)
        return ZERO if entry is None else entry.version

    def get(self, key: str) -> Entry | None:
        """Return the entry of a key, or None."""
        entry = self._find(key)
        self._read_keys.add(key)
        if entry is None:
            return None

        if key in self._value_keys or key in self._own_writes:
            self._read_entries[id(entry.value)] = entry
            return entry
        return Entry(entry.version, _NOT_LOADED, expires_at_ms=entry.expires_at_ms)

    def write(self, *writes: Write) -> None:
        """Add all writes or none."""
        entries = {}
        for given in writes:
            if not isinstance(given, Write):
                raise ComputeTypeError(f"each argument of Draft.write must be Write, not {type(given).__name__}")
            if given.value is _NOT_LOADED:
                raise RequestError("compute cannot write a value that was not loaded: get its key with needs_value")
            try:
                write = check_plugin_write(given, self._read_entries.get(id(given.value)))
            except TypeError as error:
                raise ComputeTypeError(str(error)) from None

            if write.key not in self._entries or write.condition is not None:
                raise RequestError("compute can write only the keys that its transaction gets, without conditions")
            entries[write.key] = self._build_entry(write, write.key in self._read_keys)

        self._own_writes.update(entries)

    def _find(self, key: str) -> Entry | None:
        entry = self._find_last_write(key)
        return entry if entry is not None and entry.is_live(self.now_ms) else None

    def _find_last_write(self, key: str) -> Entry | None:
        if key not in self._entries:
            raise RequestError("compute can use only the keys that its transaction gets")
        return self._own_writes.get(key) or self._entries[key]
