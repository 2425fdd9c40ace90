"""Export: all keys with a prefix as JSON lines, in the order of their bytes."""

import gzip
import os
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, nullcontext
from pathlib import Path
from typing import Final

import msgspec

from kvcore.cli._output import print_message
from kvcore.cli.files import can_replace, fsync_path, move_into_place, open_output, replace_file, translate_write_errors
from kvcore.cli.transfer.entries import encode_line
from kvcore.cli.transfer.reader import zstd
from kvcore.cli.transfer.store_address import StoreAddress
from kvcore.client import Client, ListedKey
from kvcore.errors import KeyTooLongError, SettingsError, UnreadableValueError
from kvcore.wire.decoding import json_decoder

_PAGE_KEYS: Final = 1000


class ExportSummary(msgspec.Struct, kw_only=True):
    """How many keys were exported, the size of their lines, and how many keys were left out as unreadable."""

    keys: int = 0
    bytes: int = 0
    seconds: float = 0.0
    unreadable: int = 0


class _Progress(msgspec.Struct, forbid_unknown_fields=True):
    """How far an export has come: the cursor of the next page, and the size of the file before that page."""

    prefix: str
    store: StoreAddress = StoreAddress()
    summary: ExportSummary = msgspec.field(default_factory=ExportSummary)
    cursor: str | None = None
    file_bytes: int = 0


ProgressCallback = Callable[[ExportSummary], object]


def export(
    client: Client, prefix: str, write: Callable[[bytes], object], on_progress: ProgressCallback
) -> ExportSummary:
    """Export the keys that begin with a prefix. `write` is called with the lines of each page.

    A key whose value the node cannot read is left out, named on stderr, and counted in the summary.

    Raises:
        KvcoreError: the node is unavailable, or refuses the request.
    """
    return _export(client, _Progress(prefix), write, on_progress)


def export_file(
    client: Client, prefix: str, path: Path, on_progress: ProgressCallback, *, store: StoreAddress, resume: bool = False
) -> ExportSummary:
    """Export into a file. It is compressed if its name ends in .gz or .zst.

    The file is called `FILE.part` until it is complete, so a failed export does not destroy an old backup. With
    `resume`, an interrupted export of the same `store` continues. A pipe or a device is written directly, and cannot be
    resumed.

    An export that lacks unreadable values does not replace an existing file either, and becomes `FILE.incomplete`.

    Raises:
        KvcoreError: the node is unavailable, or refuses the request.
        SettingsError: the file cannot be written, another export is writing it, the saved progress does not match it,
            or an export of no keys would replace it.
    """
    if not can_replace(path):
        if resume:
            raise SettingsError(f"--resume needs a regular file in a folder that you can write to, and {path} is not")
        if _has_content(path) and next(client.keys(prefix), None) is None:
            raise _no_keys_error(path)
        lock = _lock(path, path) if path.is_file() else nullcontext()
        with translate_write_errors(path), lock, open_output(path) as output:
            return export(client, prefix, lambda data: output.write(_compress(data, path.suffix)), on_progress)

    target = path.resolve()
    part_path = Path(f"{target}.part")
    progress_path = Path(f"{target}.part.progress")

    def write(data: bytes) -> None:
        with part_path.open("ab") as file:
            progress.file_bytes += file.write(_compress(data, path.suffix))
        fsync_path(part_path)  # before the progress says that this page is done
        if progress.cursor is not None:
            replace_file(progress_path, msgspec.json.encode(progress))

    with translate_write_errors(part_path), _lock(path, Path(f"{target}.part.lock")):
        if not resume:
            progress_path.unlink(missing_ok=True)
            part_path.unlink(missing_ok=True)
        part_path.touch(mode=0o600)
        progress = _Progress(prefix, store)
        if progress_path.exists():
            progress = _load_progress(progress_path, part_path, prefix)
            store.check_same(progress.store, progress_path)
        # Drop what was written after the last saved progress, because that page is exported again.
        os.truncate(part_path, progress.file_bytes)

        summary = _export(client, progress, write, on_progress)
        progress_path.unlink(missing_ok=True)

        if summary.unreadable and _has_content(target):
            target = Path(f"{target}.incomplete")
            print_message(f"{path} was not replaced, because it may have the missing values. The export is in {target}")
        elif not summary.keys and _has_content(target):
            part_path.unlink()
            raise _no_keys_error(path)
        move_into_place(part_path, target)
    return summary


@contextmanager
def _lock(path: Path, lock_path: Path) -> Iterator[None]:
    """Keep other exports away from `path`, by a lock on `lock_path` that ends with this process at the latest."""
    with ExitStack() as stack:
        # A killed export leaves its lock file, which the next export must be able to read, even as another user.
        stack.callback(os.umask, os.umask(0o022))
        is_read_only = lock_path.exists() and not os.access(lock_path, os.W_OK)

        try:
            import fcntl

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


def _export(
    client: Client, progress: _Progress, write: Callable[[bytes], object], on_progress: ProgressCallback
) -> ExportSummary:
    """Pass each page after `progress.cursor` to `write`.

    `progress` is updated before each call, so that `write` can save the page and the progress together.
    """
    started_at = time.monotonic()
    summary = progress.summary
    limit = _PAGE_KEYS

    while True:
        # One unreadable value fails its whole page, so halve the page until only that key is left. A single key is
        # listed without its value. If even that fails, the listing itself is damaged, and the export cannot go on.
        try:
            page = client.page(progress.prefix, values=limit > 1, limit=limit, cursor=progress.cursor)
        except (UnreadableValueError, KeyTooLongError):  # a key can be older than a lowered limit
            if limit == 1:
                raise
            limit //= 2
            continue
        # After an unreadable value, let the pages grow back to their full size.
        limit = min(2 * limit, _PAGE_KEYS)

        lines = []
        for entry in page.items:
            line = _export_line(client, entry, summary)
            if line:
                lines.append(line)

        progress.cursor = page.cursor
        summary.keys += len(lines)
        summary.bytes += sum(map(len, lines))
        write(b"".join(lines))

        summary.seconds = time.monotonic() - started_at
        on_progress(summary)
        if page.cursor is None:
            return summary


def _export_line(client: Client, entry: ListedKey, summary: ExportSummary) -> bytes | None:
    """Return a key as a line, or None if it is unreadable or was deleted since it was listed."""
    value = entry.value
    if value is None or len(value.data) != entry.size_bytes:  # a proxy may have formatted the JSON
        try:
            value = client.get(entry.key, from_store=True)
        except (UnreadableValueError, KeyTooLongError) as error:
            reason = str(error)
            if isinstance(error, KeyTooLongError):
                reason = f"{entry.key[:200]!r}: {error}. To export it, raise limits.max_key_bytes"
            print_message(f"not exported: {reason}")
            summary.unreadable += 1
            return None
    return encode_line(entry.key, value) if value else None


def _load_progress(progress_path: Path, part_path: Path, prefix: str) -> _Progress:
    try:
        progress = json_decoder(_Progress).decode(progress_path.read_bytes())
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise SettingsError(
            f"cannot read the progress in {progress_path}: {error}. Start again without --resume"
        ) from None

    if progress.prefix != prefix or part_path.stat().st_size < progress.file_bytes:
        raise SettingsError(f"{part_path} has another prefix, or was changed. Start again without --resume")
    return progress


def _compress(data: bytes, suffix: str) -> bytes:
    """Compress a page. A gzip or zstd file may consist of many compressed parts."""
    if suffix == ".gz":
        return gzip.compress(data, compresslevel=6)
    if suffix == ".zst":
        return zstd.compress(data, options={zstd.CompressionParameter.checksum_flag: True})
    return data
