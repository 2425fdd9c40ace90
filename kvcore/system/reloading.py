"""Files that are read again after each change, so that secrets and certificates can be replaced without a restart."""

import logging
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any, Final
from weakref import WeakSet

from kvcore.errors import SettingsError
from kvcore.system.environment import read_small_file

logger = logging.getLogger(__name__)


_INTERVAL_S: Final = 1.0
_in_use: Final[WeakSet[ReloadedFiles[Any]]] = WeakSet()


class ReloadedFiles[T]:
    """Holds the object that `load` builds from some files, such as a TLS context.

    `content` checks the files at most once a second. If one is missing or broken, the old content stays valid,
    `on_error` is called, and the log says why. The files should be small and on a local disk, since they are read in
    the event loop. Replace each by renaming a new file.
    """

    def __init__(
        self,
        paths: Iterable[str],
        load: Callable[[], T],
        *,
        on_error: Callable[[], None] = lambda: None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """Read the files.

        Raises:
            SettingsError: `load` refuses them. Its message must not repeat their content.
        """
        paths = tuple(paths)
        # A pipe can be read only once. Without paths to watch, `content` never sees a change.
        has_pipe = any(map(_is_pipe, paths))
        self.paths = () if has_pipe else paths
        self._load = load
        self._on_error = on_error
        self._clock = clock

        self._next_check_at = clock() + _INTERVAL_S
        self._signatures = list(map(_read_signature, self.paths))
        self._content = load()
        self._problem = ""
        self.owner: object = None
        _in_use.add(self)

    def content(self) -> T:
        """Return the content. It is the same object until the files are read again."""
        now = self._clock()
        if now >= self._next_check_at:
            self._next_check_at = now + _INTERVAL_S
            has_changed = list(map(_read_signature, self.paths)) != self._signatures

            # Also retry unchanged files, because a read can fail for a moment, as with too many open files.
            if has_changed or self._problem:
                is_loaded = self.reload(is_retry=not has_changed)
                if is_loaded:
                    logger.info("read the new %s", ", ".join(self.paths))

        return self._content

    def is_broken(self) -> bool:
        """Return True if the files cannot be used now."""
        self.content()  # checks the files, if that is due
        return bool(self._problem)

    def reload(self, *, is_retry: bool = False) -> bool:
        """Read the files now. If that fails, keep the old content and return False. A retry logs no failure."""
        self._signatures = list(map(_read_signature, self.paths))
        self._problem = ""
        try:
            self._content = self._load()
        except SettingsError as error:
            self._problem = str(error)
        except Exception as error:  # noqa: BLE001 - a bug in the parser; its message may have a secret
            self._problem = f"{', '.join(self.paths)} cannot be parsed ({type(error).__name__})"

        if self._problem and not is_retry:
            self._on_error()
            logger.error("%s; the old content stays valid", self._problem)
        return not self._problem


class ReloadedFile[T](ReloadedFiles[T]):
    """Holds the object that `parse` builds from the bytes of one file."""

    def __init__(
        self,
        path: str,
        parse: Callable[[bytes], T],
        *,
        on_error: Callable[[], None] = lambda: None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        super().__init__([path], lambda: parse(_read(path)), on_error=on_error, clock=clock)


def reload_all() -> dict[str, bool]:
    """Read all files that this process uses. Return for each path whether its content is now in use."""
    results: dict[str, bool] = {}
    for files in [files for files in _in_use if files.paths]:
        is_loaded = files.reload()
        results |= {path: is_loaded and results.get(path, True) for path in files.paths}
    return dict(sorted(results.items()))


def claim_files(owner: object) -> None:
    """Give all files without an owner to `owner`. An application can have several nodes, and outlive each of them."""
    for files in list(_in_use):
        files.owner = files.owner or owner


def count_broken_files(owner: object = None) -> int:
    """Return how many secrets and certificates have files that cannot be used. Those of other owners do not count."""
    return sum(files.is_broken() for files in list(_in_use) if owner is None or (files.owner or owner) is owner)


def _read(path: str) -> bytes:
    try:
        return read_small_file(path)
    except OSError as error:
        raise SettingsError(f"the file {path} cannot be read: {error.strerror}") from None


def _is_pipe(path: str) -> bool:
    """Return True for a file that can be read only once. Another read would wait forever."""
    try:
        return Path(path).is_fifo() or Path(path).is_char_device()
    except OSError:
        return False


def _read_signature(path: str) -> tuple[int, ...] | None:
    """Return values that differ after every change of a file. None: it does not exist."""
    try:
        stat = Path(path).stat()
    except OSError, ValueError:
        return None
    return stat.st_ino, stat.st_size, stat.st_mtime_ns, stat.st_ctime_ns
