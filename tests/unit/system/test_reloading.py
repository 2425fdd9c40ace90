"""A file that is read again when it changes: tokens and keys are replaced without a restart."""

import errno
import logging
import os
from collections.abc import Callable
from pathlib import Path
from unittest.mock import Mock

import pytest

from kvcore.config import resolve
from kvcore.errors import SettingsError
from kvcore.registry import load_plugins
from kvcore.system.reloading import ReloadedFile, reload_all
from kvcore.system.secret import Secret, redact


def parse(content: bytes) -> int:
    """Understand a number, refuse an empty file, and fail by a bug for everything else."""
    if not content:
        raise SettingsError("the file is empty")
    return int(content)


class FileFixture:
    """A file that says 1, and a clock that the test sets."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.now = 0.0
        self.failures = 0
        path.write_text("1")
        self.file = ReloadedFile(str(path), parse, on_error=self._fail, clock=lambda: self.now)

    def _fail(self) -> None:
        self.failures += 1

    def content(self, *, after_s: float = 1.0) -> int:
        """Return the content some time later."""
        self.now += after_s
        return self.file.content()


@pytest.fixture
def watched_file(tmp_path: Path) -> FileFixture:
    """Return a file that is watched."""
    return FileFixture(tmp_path / "file")


def test_a_file_is_read_again_when_it_changes(watched_file: FileFixture) -> None:
    """It is looked at once a second. Another file of the same size and time is recognised."""
    assert watched_file.content() == 1
    watched_file.path.write_text("22")
    assert watched_file.content(after_s=0.999) == 1
    assert watched_file.content(after_s=0.001) == 22
    before = watched_file.path.stat()
    other = watched_file.path.with_name("other")
    other.write_text("33")
    os.utime(other, ns=(before.st_atime_ns, before.st_mtime_ns))
    other.replace(watched_file.path)
    assert watched_file.content() == 33


@pytest.mark.parametrize(
    "corrupt",
    [Path.unlink, lambda file: file.write_text(""), lambda file: file.write_text("secret")],
    ids=["gone", "refused", "bug in the parser"],
)
def test_a_broken_file_changes_nothing(
    watched_file: FileFixture, corrupt: Callable[[Path], object], caplog: pytest.LogCaptureFixture
) -> None:
    """The last good content stays in force. Each change that fails is counted and logged once, without the content."""
    corrupt(watched_file.path)
    assert [watched_file.content() for _ in range(3)] == [1, 1, 1]
    assert watched_file.failures == 1
    (record,) = caplog.records
    assert record.levelno == logging.ERROR
    assert "secret" not in record.getMessage()
    watched_file.path.write_text("22")
    assert watched_file.content() == 22
    assert watched_file.failures == 1


def test_a_read_that_fails_is_repeated(watched_file: FileFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a flood of connections could keep a revoked token valid."""
    watched_file.path.write_text("22")
    with monkeypatch.context() as patch:
        patch.setattr(Path, "open", Mock(side_effect=OSError(errno.EMFILE, "too many open files")))
        assert watched_file.content() == 1
    assert watched_file.content() == 22


def test_a_file_must_be_readable_at_the_start(tmp_path: Path) -> None:
    """A node does not start without the tokens or keys that it should have."""
    with pytest.raises(SettingsError, match="nowhere"):
        ReloadedFile(str(tmp_path / "nowhere"), parse)


def read_secret(file: Path, name: str) -> Secret:
    """Return a setting of the Redis cache that comes from a file."""
    flags = {"cache.backend": "redis", f"cache.redis.{name}_file": str(file)}
    secret: Secret = getattr(resolve(load_plugins(), environment={}, flags=flags).backends["cache"], name)
    return secret


def test_a_secret_follows_its_file(tmp_path: Path) -> None:
    """Both passwords stay hidden. A file that is being written is empty for a moment."""
    (file := tmp_path / "password").write_text("first-4711\n")
    secret = read_secret(file, "password")
    for text, is_used in (("second-4711\n", True), ("", False)):
        file.write_text(text)
        assert reload_all()[str(file)] == is_used
        assert secret.reveal() == "second-4711"
    assert "4711" not in redact("first-4711 or second-4711")


@pytest.mark.parametrize(
    ("url", "is_used"),
    [
        ("redis://other:p%40ss@cache/1", True),
        ("redis://:word@cache/1\n", True),
        ("redis://user:word@cache/2", False),
        ("redis://user:word@other/1", False),
        ("redis://user:p@ss@cache/1", False),
        ("redis://user:p[ss@cache/1", False),
        ("redis://user:p%ss@cache/1", False),
        ("redis://user:wo", False),
    ],
)
def test_only_the_credentials_of_a_url_can_change(url: str, is_used: bool, tmp_path: Path) -> None:
    """Otherwise a process would use two servers at once, or fail to connect."""
    (file := tmp_path / "url").write_text(first := "redis://user:word@cache/1")
    secret = read_secret(file, "url")
    file.write_text(url)
    assert reload_all()[str(file)] == is_used
    assert secret.reveal() == (url.strip() if is_used else first)
