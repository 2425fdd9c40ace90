"""What the readers of a mirror see.

A commit changes one dict in place, because copying 500,000 keys takes 17 ms. A reader must still never see a part of a
commit, such as a new pointer and then no data. So while the commit runs, `fast` is empty. A reader that misses a key
there asks again under the lock, and thereby waits for the end of the commit.
"""

import threading
from collections.abc import Collection, Mapping
from typing import Any, Final, NamedTuple, NoReturn

from kvcore.client._per_process import PerProcess

MISSING: Final = object()


class Update(NamedTuple):
    """The changes of one commit. `errors` are all errors after it. With `replaces_all`, `items` are all items."""

    items: dict[str, Any]
    removed_keys: Collection[str]
    errors: frozendict[str, Exception]
    replaces_all: bool


class _ItemsWithErrors(frozendict[str, Any]):
    """The valid items. Asking for another key that exists raises its error, so that the key does not look deleted."""

    errors: Mapping[str, Exception] = frozendict()

    def __missing__(self, key: str) -> NoReturn:
        _raise_anew(self.errors.get(key) or KeyError(key))

    def __contains__(self, key: object) -> bool:
        return key in self.errors or super().__contains__(key)

    def get(self, key: str, default: Any = None, /) -> Any:
        return self[key] if key in self else default


class MirrorItems:
    """The valid items of a mirror, and the errors of its other keys. Any thread may use it.

    Attributes:
        fast: The items, to read without the lock. It is empty during a commit, so call `find` for a missing key.
    """

    def __init__(self) -> None:
        self.fast = self._items = dict[str, Any]()
        self._errors: frozendict[str, Exception] = frozendict()
        self._frozen: frozendict[str, Any] | None = None
        self._update: Update | None = None
        # The lock makes a read five times slower. So reads avoid it if there is neither an update nor an error.
        self._lock = PerProcess(threading.RLock)
        self._is_plain = True
        self._count = 0

    def apply(self, update: Update) -> None:
        """Show a commit."""
        with self._lock.get():
            self._finish_update()
            self._update = update
            self._finish_update()

    def find(self, key: str) -> Any:
        """Return the item of a key, or `MISSING`. Raise the error of an invalid value."""
        if self._is_plain:
            item = self._items.get(key, MISSING)
            if self._is_plain:
                return item

        with self._lock.get():
            self._finish_update()
            if key in self._errors:
                _raise_anew(self._errors[key])
            return self._items.get(key, MISSING)

    def has(self, key: Any) -> bool:
        """Return True if a key exists, even with an invalid value."""
        if self._is_plain and key not in self._items and self._is_plain:
            return False

        with self._lock.get():
            self._finish_update()
            return key in self._items or key in self._errors

    def count(self) -> int:
        """Return the number of valid items."""
        if self._update is not None:
            with self._lock.get():
                self._finish_update()
        return self._count

    def get_errors(self) -> frozendict[str, Exception]:
        """Return the keys with invalid values."""
        with self._lock.get():
            self._finish_update()
            return self._errors

    def freeze(self) -> frozendict[str, Any]:
        """Return all items. They are copied at most once for each commit."""
        if (frozen := self._frozen) is not None:
            return frozen

        with self._lock.get():
            self._finish_update()
            if self._frozen is None and self._errors:
                with_errors = _ItemsWithErrors(self._items)
                with_errors.errors = self._errors
                self._frozen = with_errors  # last, because other threads read it without the lock
            elif self._frozen is None:
                self._frozen = frozendict(self._items)
            return self._frozen

    def _finish_update(self) -> None:
        """Apply the waiting update. Readers call this too, because a fork or a signal can interrupt `apply`."""
        if (update := self._update) is None:
            return

        self.fast, self._frozen, self._is_plain = {}, None, False
        if update.replaces_all:
            self._items = update.items
        else:
            self._items.update(update.items)
            for key in update.removed_keys:
                self._items.pop(key, None)
        self._errors, self._count = update.errors, len(self._items)
        self.fast, self._is_plain, self._update = self._items, not update.errors, None


def _raise_anew(error: Exception) -> NoReturn:
    raise type(error)(*error.args)  # a new error, or its traceback would grow with each read
