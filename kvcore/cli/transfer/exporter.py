"""Export: a snapshot of all keys with a prefix as JSON lines, in the order of their bytes."""

import gzip
import io
import os
import time
from collections.abc import Callable, Iterator
from compression import zstd
from contextlib import ExitStack, closing, contextmanager, nullcontext
from pathlib import Path
from tempfile import SpooledTemporaryFile
from typing import IO, Any, Final

import msgspec

from kvcore.cli._output import print_message
from kvcore.cli.files import (
    can_replace,
    fsync_path,
    move_into_place,
    open_output,
    replace_file,
    translate_write_errors,
    try_rename,
)
from kvcore.cli.transfer.changed_keys import ChangedKeys
from kvcore.cli.transfer.export_reader import ExportReader, ExportSummary, Progress, ProgressCallback
from kvcore.cli.transfer.store_address import StoreAddress
from kvcore.client import Client
from kvcore.errors import CursorExpiredError, SettingsError
from kvcore.wire.decoding import json_decoder

_MEMORY_BYTES: Final = 4 << 20
"""An export to a stream keeps a compressed listing of up to this size in memory, so it needs no writable folder."""


def export(
    client: Client,
    prefix: str,
    write: Callable[[bytes], object],
    on_progress: ProgressCallback,
    *,
    is_snapshot: bool = True,
) -> ExportSummary:
    """Export the keys that begin with a prefix. `write` is called with whole lines, once the snapshot is complete.

    A key whose value the node cannot read is left out, named on stderr, and counted in the summary. Without
    `is_snapshot`, the export is a plain listing.

    Raises:
        KvcoreError: the node is unavailable or refuses the request, or the export cannot be a snapshot.
        SettingsError: the temporary files cannot be written.
    """
    started_at = time.monotonic()
    progress = Progress(prefix)
    for chunk in read_export(client, progress, on_progress, is_snapshot=is_snapshot):
        write(chunk)

    progress.summary.seconds = time.monotonic() - started_at
    return progress.summary


def read_export(
    client: Client, progress: Progress, on_progress: ProgressCallback, *, is_snapshot: bool
) -> Iterator[bytes]:
    """Collect all keys in temporary files, and then yield the export in chunks of whole lines. See `export`."""
    with (
        _translate_temporary_errors(),
        closing(ChangedKeys(None)) as changed_keys,
        SpooledTemporaryFile(_MEMORY_BYTES) as listing,
    ):
        reader = ExportReader(client, progress, changed_keys)
        if is_snapshot:
            reader.begin_snapshot()
        reader.read(lambda data: listing.write(zstd.compress(data, level=1)), on_progress)

        listing.seek(0)
        yield from reader.finish(_decompress(listing, ".zst"))


def export_file(
    client: Client,
    prefix: str,
    path: Path,
    on_progress: ProgressCallback,
    *,
    store: StoreAddress,
    resume: bool = False,
    is_snapshot: bool = True,
) -> ExportSummary:
    """Export into a file. It is compressed if its name ends in .gz or .zst.

    The file is called `FILE.part` until it is complete, so a failed export does not destroy an old backup. With
    `resume`, an interrupted export of the same `store` continues. A pipe or a device is written directly, and cannot be
    resumed.

    An export that lacks unreadable values does not replace an existing file either, and becomes `FILE.incomplete`.

    Raises:
        KvcoreError: the node is unavailable or refuses the request, or the export cannot be a snapshot.
        SettingsError: the file cannot be written, another export is writing it, the saved progress does not match it,
            an export of no keys would replace it, or it has content and cannot be replaced by a rename.
    """
    if not can_replace(path):
        if resume:
            raise SettingsError(f"--resume needs a regular file in a folder that you can write to, and {path} is not")
        return _export_in_place(client, prefix, path, on_progress, is_snapshot=is_snapshot)

    started_at = time.monotonic()
    target = path.resolve()
    part = _PartialExport(target, path.suffix)

    with translate_write_errors(part.listing_path), _lock(path, Path(f"{target}.part.lock")), closing(part):
        progress = part.resume(client, prefix, store, is_snapshot=is_snapshot) if resume else None
        if progress is None:
            progress = part.begin(client, prefix, store, is_snapshot=is_snapshot)
        finished_path = part.complete(client, progress, on_progress)

        summary = progress.summary
        if summary.unreadable and _has_content(target):
            target = Path(f"{target}.incomplete")
            print_message(f"{path} was not replaced, because it may have the missing values. The export is in {target}")
        elif not summary.keys and _has_content(target):
            part.remove()
            raise _no_keys_error(path)

        if not _has_content(target):
            move_into_place(finished_path, target)
        elif not try_rename(finished_path, target):
            finished_path.replace(f"{target}.new")
            part.remove()
            raise SettingsError(
                f"{target} was not replaced, because it belongs to another user or group, or is mounted. The export is"
                f" in {target}.new. Next time, export as the owner of the file, or choose another file"
            )
        part.remove()

    summary.seconds = time.monotonic() - started_at
    return summary


def _export_in_place(
    client: Client, prefix: str, path: Path, on_progress: ProgressCallback, *, is_snapshot: bool
) -> ExportSummary:
    """Export into a pipe, a device, or an empty file in a read-only folder."""
    is_file = path.is_file()
    lock = _lock(path, path) if is_file else nullcontext()
    with translate_write_errors(path), lock:
        # Only a rename replaces a file at once. Overwriting it could fail halfway, or lack values that it has.
        if _has_content(path):
            raise SettingsError(
                f"{path} was not replaced, because a failed export would destroy it: kvctl must be able to write both"
                " the file and its folder. Choose another file, or empty this one first"
            )

        with open_output(path, "r+b" if is_file else "wb") as output:

            def write(data: bytes) -> None:
                output.write(_compress(data, path.suffix))

            return export(client, prefix, write, on_progress, is_snapshot=is_snapshot)


class _PartialExport:
    """The files of an export that is not finished, beside its target. They outlast an interruption, for `--resume`."""

    def __init__(self, target: Path, suffix: str) -> None:
        self.listing_path = Path(f"{target}.part")
        self._progress_path = Path(f"{target}.part.progress")
        self._changes_path = Path(f"{target}.part.changes")
        self._merged_path = Path(f"{target}.merged.part")
        self._suffix = suffix
        self._changed_keys = ChangedKeys(self._changes_path)

    def begin(self, client: Client, prefix: str, store: StoreAddress, *, is_snapshot: bool) -> Progress:
        """Remove the files of an earlier export, and return the progress of a new export."""
        self.remove()
        progress = Progress(prefix, store)
        if is_snapshot:
            ExportReader(client, progress, self._changed_keys).begin_snapshot()
        self.listing_path.touch(mode=0o600)
        return progress

    def resume(self, client: Client, prefix: str, store: StoreAddress, *, is_snapshot: bool) -> Progress | None:
        """Return the progress of an interrupted export, or None if the export must start again."""
        if not self._progress_path.exists():
            return None

        progress = self._load_progress(prefix)
        store.check_same(progress.store, self._progress_path)
        was_snapshot = progress.feed_cursor is not None
        if was_snapshot != is_snapshot:
            print_message("starting again, because a snapshot and a plain listing cannot continue each other")
            return None

        try:
            ExportReader(client, progress, self._changed_keys).catch_up()
        except CursorExpiredError:
            print_message("starting again, because the change log no longer has all changes since the interruption")
            return None

        # Drop what was written after the last saved progress, because that page is exported again.
        os.truncate(self.listing_path, progress.file_bytes)
        return progress

    def complete(self, client: Client, progress: Progress, on_progress: ProgressCallback) -> Path:
        """Read the remaining keys, and return the file that has the whole export."""
        reader = ExportReader(client, progress, self._changed_keys)
        try:
            reader.read(lambda data: self._save_page(data, progress), on_progress)
        except CursorExpiredError:
            self.remove()  # no resume can close the gap
            raise

        if not reader.needs_merge:
            self._progress_path.unlink(missing_ok=True)  # before the listing is renamed
            return self.listing_path

        self._merged_path.unlink(missing_ok=True)
        with self.listing_path.open("rb") as listing, open_output(self._merged_path, "xb") as merged:
            for chunk in reader.finish(_decompress(listing, self._suffix)):
                merged.write(_compress(chunk, self._suffix))
        return self._merged_path

    def close(self) -> None:
        """Keep only the files that a resume needs."""
        self._changed_keys.close()
        self._merged_path.unlink(missing_ok=True)

    def remove(self) -> None:
        """Remove all files. The progress goes first, because it refers to the others."""
        self.close()
        for path in (self._progress_path, self.listing_path, Path(f"{self._changes_path}-journal"), self._changes_path):
            path.unlink(missing_ok=True)

    def _save_page(self, data: bytes, progress: Progress) -> None:
        with self.listing_path.open("ab") as file:
            progress.file_bytes += file.write(_compress(data, self._suffix))
        if progress.cursor is None:  # a resume lists the last page again
            return

        # The page and the changes must be on the disk before the progress says that they are done.
        fsync_path(self.listing_path)
        self._changed_keys.commit()
        progress.has_changed_keys = self._changed_keys.has_keys
        replace_file(self._progress_path, msgspec.json.encode(progress))

    def _load_progress(self, prefix: str) -> Progress:
        try:
            progress = json_decoder(Progress).decode(self._progress_path.read_bytes())
        except (msgspec.MsgspecError, UnicodeDecodeError) as error:
            raise SettingsError(
                f"cannot read the progress in {self._progress_path}: {error}. Start again without --resume"
            ) from None

        listing_bytes = self.listing_path.stat().st_size if self.listing_path.exists() else -1
        if progress.prefix != prefix or listing_bytes < progress.file_bytes:
            raise SettingsError(f"{self.listing_path} has another prefix, or was changed. Start again without --resume")
        if progress.has_changed_keys and not _has_content(self._changes_path):
            raise SettingsError(f"{self._changes_path} is missing. Start again without --resume")
        return progress


@contextmanager
def _lock(path: Path, lock_path: Path) -> Iterator[None]:
    """Keep other exports away from `path`, by a lock on `lock_path` that ends with this process at the latest."""
    with ExitStack() as stack:
        # A killed export leaves its lock file, which the next export must be able to read, even as another user.
        stack.callback(os.umask, os.umask(0o022))
        is_read_only = lock_path.exists() and not os.access(lock_path, os.W_OK)

        try:
            import fcntl  # noqa: PLC0415 - Windows lacks it, and must not get a lock file

            file = stack.enter_context(lock_path.open("rb" if is_read_only else "ab"))  # NFS needs "ab" for a lock
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            # Since the open, an export can have removed this file, and a third export can have locked a new one.
            is_busy = lock_path != path and not os.path.samestat(lock_path.stat(), os.fstat(file.fileno()))
        except (ImportError, OSError) as error:  # Windows and some file systems have no flock, so go on without it
            is_busy = isinstance(error, BlockingIOError | FileNotFoundError)

        if is_busy:
            raise SettingsError(f"another export is writing {path}. Wait until it ends, or choose another file")
        if lock_path != path and not is_read_only:  # in a folder such as /tmp, only its owner may remove a file
            stack.callback(lock_path.unlink, missing_ok=True)
        yield


def _has_content(path: Path) -> bool:
    with translate_write_errors(path):
        return path.is_file() and path.stat().st_size > 0


def _no_keys_error(path: Path) -> SettingsError:
    return SettingsError(
        f"{path} was not replaced, because the export has no keys. Check the prefix and the URL, or delete the file"
    )


@contextmanager
def _translate_temporary_errors() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise SettingsError(
            f"cannot write the temporary files: {error.strerror}. Set TMPDIR to a folder with room for them"
        ) from None


def _compress(data: bytes, suffix: str) -> bytes:
    """Compress a page. A gzip or zstd file may consist of many compressed parts."""
    if suffix == ".gz":
        return gzip.compress(data, compresslevel=6)
    if suffix == ".zst":
        return zstd.compress(data, options={zstd.CompressionParameter.checksum_flag: True})
    return data


def _decompress(file: IO[bytes], suffix: str) -> IO[bytes]:
    """Return a reader of what `_compress` has written."""
    if suffix not in (".gz", ".zst"):
        return file
    decompressed: Any = gzip.GzipFile(fileobj=file, mode="rb") if suffix == ".gz" else zstd.ZstdFile(file)
    return io.BufferedReader(decompressed, 1 << 20)  # this reads lines much faster
