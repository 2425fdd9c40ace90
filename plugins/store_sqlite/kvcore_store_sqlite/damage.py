"""Remembers the damage that a node has met, for its log and for `/health`."""

import logging
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager
from typing import Final

import apsw

from kvcore.plugin import DEPENDENCY_ROWS, RESERVED_PREFIX, TOKENS_ROW, WRITER_ROWS, Entry, UnreadableEntry
from kvcore_store_sqlite import rows
from kvcore_store_sqlite.errors import DAMAGE_ERRORS, REPAIR, damaged, describe_error, unavailable

logger = logging.getLogger(__name__)

DAMAGE_WARNING: Final = f"the database is damaged: {REPAIR}. `kvctl sqlite check` lists the damage"
"""The warning names no key, because anybody may be allowed to read `/health`."""
_MAX_KEYS: Final = 100


def describe_key(key: bytes) -> str:
    """Return the name of a key for operators. The name itself may be damaged."""
    name = key.decode(errors="replace").replace(TOKENS_ROW, "(stored tokens)")
    name = name.replace(DEPENDENCY_ROWS, "dependency:").replace(WRITER_ROWS, "dependency:")
    return name.replace(RESERVED_PREFIX, "history:")


class KnownDamage:
    """The damage that this process has met. Each finding is logged once.

    A damaged key is forgotten when a client has overwritten or deleted it. All other damage needs a repair, for which
    the node must stop, so it is never forgotten.
    """

    def __init__(self) -> None:
        self._keys: set[str] = set()
        self._messages: set[str] = set()

    @property
    def warning(self) -> str:
        """The warning for `/health`, or an empty string."""
        return DAMAGE_WARNING if self._keys or self._messages else ""

    def add(self, message: str) -> None:
        """Note damage that does not belong to one key."""
        if message not in self._messages:
            self._messages.add(message)
            logger.error("%s", message)

    def observe(self, keys: Iterable[str], entries: Collection[Entry | None]) -> None:
        """Note which of these keys have a damaged entry."""
        if UnreadableEntry not in map(type, entries):  # every read passes here, and this is faster than the loop
            return

        for key, entry in zip(keys, entries, strict=False):
            if not isinstance(entry, UnreadableEntry) or key in self._keys:
                continue
            if len(self._keys) < _MAX_KEYS:
                self._keys.add(key)
                logger.error("the key %r is damaged: run `kvctl sqlite check`", describe_key(key.encode()[:200]))
            else:
                self.add(f"more than {_MAX_KEYS} keys are damaged: {REPAIR}")

    def forget_replaced_keys(self, connection: apsw.Connection) -> None:
        """Read the damaged keys again. Stop at the first that is still damaged, because the warning then stays."""
        for key in list(self._keys):
            with self.reading():
                (entry,) = rows.read(connection, [key])
            if isinstance(entry, UnreadableEntry):
                return
            self._keys.discard(key)

    @contextmanager
    def reading(self) -> Iterator[None]:
        """Translate the exceptions of a read into `DamagedStoreError` or `UnavailableError`, and note damage."""
        try:
            yield
        except DAMAGE_ERRORS as error:
            self.add(describe_error(error))
            raise damaged(error) from error
        except apsw.Error as error:
            raise unavailable("not-applied")(describe_error(error)) from error
