"""Secrets that come from a file, and follow its changes."""

import logging
import os
import re
from collections.abc import Callable
from typing import Final

from kvcore.errors import SettingsError
from kvcore.system.environment import decode_text, read_small_file
from kvcore.system.reloading import ReloadedFiles
from kvcore.system.secret import Secret, register_secrets

logger = logging.getLogger(__name__)

_WITHOUT_BLANK_LINES: Final = re.compile(r"(?<![^\r\n])[^\r\n\S]*+\S(.*\S)?[^\r\n\S]*", re.DOTALL)
_CREDENTIALS: Final = re.compile(r"(?<=://)[^/@]*@|(?<=[?&])(?:user|username|password)=[^&]*")
_VALID_CREDENTIALS: Final = re.compile(r"(?:[\w.~!$&'()*+,;=:-]|%(?!00)[0-9A-Fa-f]{2})*@?", re.ASCII)
"""Matches the users and passwords that RFC 3986 allows in a URL. Every driver accepts these."""


class FileSecret(Secret):
    """The content of a file, without the line ends and blank lines around it.

    `setting` names the file, and `source` says where it was set.

    Raises:
        SettingsError: the file cannot be read.
    """

    __slots__ = ("_checks", "_files")

    def __init__(self, setting: str, file: str, source: str) -> None:
        # The secret at the start, which later contents are checked against. It is None during the first `load`.
        first: str | None = None
        checks: list[Callable[[str], object]] = []

        def load() -> str:
            text = _read_text(setting, file, source)
            register_secrets(Secret(text))
            if first is not None and text != first:
                _check_replacement(setting, first, text)
            try:
                for check in checks:
                    check(text)
            except ValueError as error:
                raise SettingsError(f"{setting}: {error}") from None
            return text

        self._checks = checks
        self._files = ReloadedFiles([file], load)
        first = self._files.content()
        super().__init__(first)

    def reveal(self) -> str:
        """Return what the file has now, or its last usable content."""
        return self._files.content()

    def check_changes(self, check: Callable[[str], object]) -> None:
        self._checks.append(check)


def _read_text(setting: str, file: str, source: str) -> str:
    try:
        text = decode_text(read_small_file(file))
    except (OSError, ValueError) as error:
        # Show the path only if its folder exists, because the operator may have given the secret in place of a path.
        folder = file.rpartition("/")[0]
        display = f" {file!r}" if os.path.isdir(folder) else ""  # noqa: PTH112 - unlike Path.is_dir, it never raises
        reason = error.strerror if isinstance(error, OSError) else str(error)
        raise SettingsError(f"{setting}: the file{display} cannot be read: {reason} (from {source})") from None

    match = _WITHOUT_BLANK_LINES.search(text)
    secret = match[0] if match else ""

    # A password may have any character, so these are only warnings.
    line = text.count("\n", 0, match.start() if match else 0) + 1
    if setting.endswith(("password_file", "url_file")) and "\n" in secret:
        logger.warning("%s: the file has more than one line, and all from line %d on are the secret", setting, line)
    elif secret != secret.strip() and not setting.endswith("url_file"):
        logger.warning("%s: line %d begins or ends with white space, which is a part of the secret", setting, line)
    return secret


def _check_replacement(setting: str, first: str, text: str) -> None:
    """Raise `SettingsError` if a running process cannot replace the secret `first` with `text`.

    With another server or database in a URL, old and new connections would reach different data.
    """
    if not text:
        raise SettingsError(f"{setting}: the file is empty")
    if not setting.endswith(".url_file"):
        return

    if _CREDENTIALS.sub("", text).strip() != _CREDENTIALS.sub("", first).strip():
        raise SettingsError(
            f"{setting}: only the user and the password of a URL can change without a restart; percent-encode their @ and /"
        )
    if not all(map(_VALID_CREDENTIALS.fullmatch, _CREDENTIALS.findall(text.strip()))):
        raise SettingsError(f"{setting}: percent-encode the special characters of the user and the password")
