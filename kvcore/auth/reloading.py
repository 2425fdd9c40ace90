"""A file that is read again after each change, so that tokens and keys can be replaced without a restart."""

from __future__ import annotations

import logging
import time
from collections.abc import Callable
from pathlib import Path
from typing import Final, Generic, TypeVar

from kvcore.errors import SettingsError

__all__ = ("ReloadedFile",)

logger = logging.getLogger(__name__)

T = TypeVar("T")

_INTERVAL_S: Final = 1.0


class ReloadedFile(Generic[T]):
    """The parsed content of a file.

    `content` checks the file at most once a second. If the file is missing or broken, the old content stays valid,
    `on_error` is called, and the log says why. The file should be small and on a local disk, since it is read in the
    event loop. Replace it by renaming a new file.
    """

    def __init__(
        self,
        path: str,
        parse: Callable[[bytes], T],
        *,
        on_error: Callable[[], None] = lambda: None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        """Read the file.

        Raises:
            SettingsError: the file cannot be read, or `parse` refuses it. Its message must not repeat the content.
        """
        self._path = Path(path)
        self._parse = parse
        self._on_error = on_error
        self._clock = clock
        self._next_check_at = clock() + _INTERVAL_S
        self._last_signature = self._signature()
        self._content = self._read()

    def content(self) -> T:
        """Return the content. It is the same object until the file changes."""
        now = self._clock()
        if now >= self._next_check_at:
            self._next_check_at = now + _INTERVAL_S
            signature = self._signature()
            if signature != self._last_signature:
                self._last_signature = signature
                self._reload()
        return self._content

    def _reload(self) -> None:
        try:
            self._content = self._read()
        except SettingsError as error:
            self._on_error()
            logger.error("%s; the old content stays valid", error)  # noqa: TRY400 - not our bug
        except Exception as error:  # noqa: BLE001 - a bug in the parser; its message may have a secret
            self._on_error()
            kind = type(error).__name__
            logger.error("%s cannot be parsed (%s); the old content stays valid", self._path, kind)  # noqa: TRY400 - see above
        else:
            logger.info("read the new %s", self._path)

    def _read(self) -> T:
        try:
            content = self._path.read_bytes()
        except OSError as error:
            raise SettingsError(f"the file {self._path} cannot be read: {error.strerror}") from None
        return self._parse(content)

    def _signature(self) -> tuple[int, ...] | None:
        """Return values that differ after every change of the file. None: the file does not exist."""
        try:
            stat = self._path.stat()
        except OSError:
            return None
        return stat.st_ino, stat.st_size, stat.st_mtime_ns, stat.st_ctime_ns
