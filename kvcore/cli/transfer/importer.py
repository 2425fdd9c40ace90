"""Import: writing the entries of a file in batches, and continuing after an interruption.

Several batches are sent at the same time, but their results are counted in the order of the file. So the number of
counted entries says where to continue.
"""

import json
import os
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, suppress
from itertools import chain, islice
from pathlib import Path
from typing import IO, Final

import msgspec

from kvcore.cli._output import print_message
from kvcore.cli.files import fsync_path, is_stream, open_to_append, replace_file, translate_write_errors
from kvcore.cli.transfer.entries import OCTET_STREAM, ImportItem, NoEntryError, parse_item
from kvcore.cli.transfer.formats import FormatChooser
from kvcore.cli.transfer.reader import Format, Record, Source, read_records
from kvcore.cli.transfer.store_address import StoreAddress
from kvcore.cli.transfer.writer import BatchWriter, Result
from kvcore.errors import KvcoreError, RequestError, SettingsError, UnavailableError, without_frames
from kvcore.wire.decoding import json_decoder

_MAX_BATCH_ITEMS: Final = 1000
_MAX_BATCH_CHARS: Final = 2 << 20
_MAX_CONCURRENT_BATCHES: Final = 3
_MAX_INVALID_FIRST_BATCHES: Final = 3
_MAX_DROPPED_KINDS: Final = 10
_FORMS: Final = 'An import needs JSON lines or a JSON array of objects such as {"key": "tea", "value": 3}'

type Batch[Origin] = list[tuple[Origin, ImportItem | Result]]
"""Records of a file or names in Redis, each with the item to send, or with its result if there is nothing to send."""


class ImportOptions(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """How to import. `prefix` is put before each key. `media_type` is for bytes that come without one."""

    prefix: str = ""
    keep_versions: bool = False
    overwrite: bool = False
    media_type: str = OCTET_STREAM
    format: Format | None = None
    database: str | None = None
    empty_values: bool = False


class SkipCounts(msgspec.Struct, kw_only=True):
    """How many entries were not written, for each reason. See `Result`."""

    expired: int = 0
    newer: int = 0
    existing: int = 0
    folders: int = 0


class ImportSummary(msgspec.Struct, kw_only=True):
    """How many entries were read, and what happened to them.

    `written` includes the `unchanged` entries, whose keys had that value already. `bytes` is the size of the written
    keys and values. `dropped` counts what kvcore cannot store, such as Consul's flags. `decoded` counts the values
    that were decoded from base64, by the program whose format they had. `seconds` covers only this run. The other
    fields include the interrupted runs before it.
    """

    read: int = 0
    written: int = 0
    unchanged: int = 0
    skipped: SkipCounts = msgspec.field(default_factory=SkipCounts)
    failed: int = 0
    dropped: dict[str, int] = {}
    decoded: dict[str, int] = {}
    bytes: int = 0
    seconds: float = 0.0

    def count_entry(self, item: ImportItem | Result, result: Result) -> None:
        """Count an entry of a batch with its result."""
        self.read += 1
        if isinstance(item, ImportItem) and item.decoded_as:
            self.decoded[item.decoded_as] = self.decoded.get(item.decoded_as, 0) + 1

        if result == "expired":
            self.skipped.expired += 1
        elif result == "newer":
            self.skipped.newer += 1
        elif result == "exists":
            self.skipped.existing += 1
        elif result == "folder":
            self.skipped.folders += 1
        elif isinstance(item, ImportItem) and result in ("written", "unchanged"):
            self.written += 1
            self.unchanged += result == "unchanged"
            self.bytes += len(item.key.encode()) + len(item.value)
            self._count_dropped(item.dropped)
        else:
            self.failed += 1

    def _count_dropped(self, features: tuple[str, ...]) -> None:
        """Count what an entry has lost. Only the first kinds get names, because each entry could bring a new kind."""
        for feature in features:
            has_room = feature in self.dropped or len(self.dropped) < _MAX_DROPPED_KINDS
            kind = feature if has_room else "other members"
            self.dropped[kind] = self.dropped.get(kind, 0) + 1


class Progress(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The saved progress of an import. `file` identifies the file by its size and time of change."""

    file: tuple[int, int]
    options: ImportOptions
    summary: ImportSummary
    failed_bytes: int
    store: StoreAddress = StoreAddress()


def write_batches[Origin](
    batches: Iterable[Batch[Origin]],
    write: BatchWriter,
    summary: ImportSummary,
    on_batch: Callable[[list[tuple[Origin, KvcoreError]]], object],
) -> None:
    """Write several batches at once. In their order, count each in `summary`, and pass its failures to `on_batch`.

    A key that keeps another value is named on stderr.

    Raises:
        KvcoreError: the node is unavailable, or refuses every request.
    """
    started_at = time.monotonic()
    # The batches that are being written, oldest first, each with its keys and its future results.
    in_flight: deque[tuple[Batch[Origin], set[str], Future[list[Result]]]] = deque()

    def finish_oldest() -> None:
        batch, _, future = in_flight.popleft()
        results = iter(future.result())

        failures = []
        for origin, item in batch:
            # Only items were sent. Other entries, such as invalid or expired ones, are already their own result.
            result = next(results) if isinstance(item, ImportItem) else item
            summary.count_entry(item, result)
            if isinstance(result, KvcoreError):
                failures.append((origin, result))
            elif result == "exists" and isinstance(item, ImportItem):
                print_message(f"the key {item.key!r} exists, and keeps its value")

        summary.seconds = time.monotonic() - started_at
        on_batch(failures)

    pool = ThreadPoolExecutor(_MAX_CONCURRENT_BATCHES)
    try:
        for batch in batches:
            items = [item for _, item in batch if isinstance(item, ImportItem)]
            keys = {item.key for item in items}

            # If a key comes twice, wait for its earlier batch, because the last value must win.
            while len(in_flight) == _MAX_CONCURRENT_BATCHES or any(keys & other_keys for _, other_keys, _ in in_flight):
                finish_oldest()
            in_flight.append((batch, keys, pool.submit(write, items)))

            # A value that is larger than a batch exists in several copies, so finish it before reading the next one.
            while in_flight and any(len(item.value) > _MAX_BATCH_CHARS for item in items):
                finish_oldest()

        while in_flight:
            finish_oldest()
    except UnavailableError as error:
        raise error.after(may_have_applied=True) from None  # even if this batch was not written, others were
    finally:
        pool.shutdown(wait=False, cancel_futures=True)  # after Ctrl-C, do not wait for a node that is down


class Importer:
    """Imports a file.

    Entries that fail are kept in `failed_path`. The progress is saved in `progress_path`, unless that is None.

    Raises:
        SettingsError: `failed_path` exists already, or the saved progress belongs to another file, options or store.
    """

    def __init__(
        self,
        source: Source,
        options: ImportOptions,
        failed_path: Path,
        progress_path: Path | None,
        *,
        store: StoreAddress,
        resume: bool = False,
        now_s: Callable[[], float] = time.time,
    ) -> None:
        self._source = source
        self._options = options
        self._failed_path = failed_path
        self._progress_path = progress_path
        self._store = store
        self._now_s = now_s
        self._file_id = (source.stat.st_size, source.stat.st_mtime_ns) if source.stat else (0, 0)

        progress = self._load_progress(progress_path) if resume and progress_path else None
        self.summary = progress.summary if progress else ImportSummary()
        self._resume_offset = self.summary.read

        self.first_reason = ""
        self._failed_stream: IO[bytes] | None = None
        if self._has_failed_file():
            if progress is None:
                raise SettingsError(
                    f"{failed_path} contains entries that failed in an earlier import. Import it and then delete it, or"
                    " name another file with --failed"
                )
            # The entries after the saved progress are read again, so remove their failures to avoid duplicates.
            os.truncate(failed_path, min(progress.failed_bytes, failed_path.stat().st_size))
            with suppress(OSError, ValueError, msgspec.MsgspecError), failed_path.open("rb") as file:  # it may be empty
                self.first_reason = msgspec.convert(json.loads(file.readline()), FailedEntry).reason

    def run(self, write: BatchWriter, on_progress: Callable[[ImportSummary], object]) -> ImportSummary:
        """Import the file with `write`, and call `on_progress` after each batch.

        Raises:
            KvcoreError: no entry at the beginning is valid, or the node is unavailable or refuses every request.
        """
        if is_stream(self._failed_path):  # opened only once, because closing a pipe ends its reader
            with translate_write_errors(self._failed_path):
                self._failed_stream = open_to_append(self._failed_path)

        try:
            return self._run(write, on_progress)
        finally:
            if self._failed_stream:
                with suppress(OSError):  # each write was flushed, so its error has been raised already
                    self._failed_stream.close()

    def _has_failed_file(self) -> bool:
        path = self._failed_path
        return not is_stream(path) and path.is_file() and path.stat().st_size > 0

    def _run(self, write: BatchWriter, on_progress: Callable[[ImportSummary], object]) -> ImportSummary:
        batches = self._batches()
        first_batches = iter([] if self._resume_offset else _read_until_valid(batches))  # lets go of them at the end
        self._save_progress()

        def finish_batch(failures: list[tuple[Record, KvcoreError]]) -> None:
            if failures:
                self.first_reason = self.first_reason or str(failures[0][1])
                self._keep_failed(b"".join(_encode_failed_entry(record, str(error)) for record, error in failures))
            self._save_progress()
            on_progress(self.summary)

        write_batches(chain(first_batches, batches), write, self.summary, finish_batch)
        if self._progress_path:
            self._progress_path.unlink()
        return self.summary

    def _batches(self) -> Iterator[Batch[Record]]:
        """Yield the entries that were not imported before."""
        options = self._options
        chooser = FormatChooser(self._source, options.format, options.database, empty_values=options.empty_values)
        records = chooser.choose(map(_unwrap_failed_entry, read_records(self._source)))

        batch: Batch[Record] = []
        chars = 0
        for record in islice(records, self._resume_offset, None):
            if batch and (len(batch) == _MAX_BATCH_ITEMS or chars + len(record.text) > _MAX_BATCH_CHARS):
                yield batch
                batch = []
                chars = 0

            batch.append(self._prepare(record))
            chars += len(record.text)

        if batch:
            yield batch

    def _prepare(self, record: Record) -> tuple[Record, ImportItem | Result]:
        """Return a record with the item to write, or with its final result if it is invalid or has expired."""
        if self._options.prefix:  # it replaces the prefix of the earlier import, so repeating --prefix adds it once
            record = msgspec.structs.replace(record, prefix=self._options.prefix)
        if record.problem:
            return record, RequestError(record.problem)

        now_s = self._now_s()
        try:
            item = parse_item(record.text, self._options.media_type, now_s, record.format or "plain")
        except RequestError as error:
            return record, without_frames(error)

        if item is None:
            return record, "folder"
        if self._options.keep_versions and not item.version:
            return record, RequestError("the entry has no version, which --keep-versions needs")
        if item.expires_at and item.expires_at.timestamp() <= now_s:
            return record, "expired"
        return record, msgspec.structs.replace(item, key=record.prefix + item.key) if record.prefix else item

    def _keep_failed(self, lines: bytes) -> None:
        with translate_write_errors(self._failed_path), ExitStack() as stack:
            file = self._failed_stream or stack.enter_context(open_to_append(self._failed_path))
            file.write(lines)
            file.flush()

    def _save_progress(self) -> None:
        if self._progress_path is None:
            return

        failed_bytes = 0
        if self._has_failed_file():
            fsync_path(self._failed_path)  # before the progress says that these entries are done
            failed_bytes = self._failed_path.stat().st_size

        progress = Progress(
            file=self._file_id,
            options=self._options,
            summary=self.summary,
            failed_bytes=failed_bytes,
            store=self._store,
        )
        replace_file(self._progress_path, msgspec.json.encode(progress))

    def _load_progress(self, path: Path) -> Progress | None:
        """Return the progress of an interrupted import, or None if there is none."""
        try:
            progress = json_decoder(Progress).decode(path.read_bytes())
        except FileNotFoundError:
            return None
        except (OSError, msgspec.MsgspecError, UnicodeDecodeError) as error:
            raise SettingsError(f"cannot read the progress in {path}: {error}. Start again without --resume") from None

        self._store.check_same(progress.store, path)
        if (progress.file, progress.options) != (self._file_id, self._options):
            raise SettingsError(
                f"{path} is the progress of an import with other options, or the file has changed since. Use the same"
                " options, or start again without --resume"
            )
        return progress


def _read_until_valid(batches: Iterator[Batch[Record]]) -> list[Batch[Record]]:
    """Return the batches up to the first valid entry. One batch proves nothing, because a large entry fills it alone.

    Raises:
        SettingsError: the first batches have only invalid entries, so the file probably has the wrong format.
    """
    first_batches = []
    for batch in islice(batches, _MAX_INVALID_FIRST_BATCHES):
        first_batches.append(batch)
        if not all(isinstance(result, RequestError) for _, result in batch):
            return first_batches

    if not first_batches:
        return []
    _, first_error = first_batches[0][0]
    advice = f". {_FORMS}" if isinstance(first_error, NoEntryError) else ""
    raise SettingsError(f"no entry of the file can be imported; the first one: {first_error}{advice}")


class FailedEntry(msgspec.Struct, frozen=True, omit_defaults=True):
    """An entry that could not be imported, as a line of the file that keeps them."""

    failed_line: int
    reason: str
    line: str
    prefix: str = ""
    format: Format | None = None
    is_unclear: bool = False


def _encode_failed_entry(record: Record, reason: str) -> bytes:
    entry = FailedEntry(record.number, reason, record.text, record.prefix, record.format, record.is_unclear)
    failed = msgspec.to_builtins(entry)
    # Surrogate escapes, which stand for invalid bytes, become escapes of JSON.
    return json.dumps(failed, ensure_ascii=False).encode(errors="backslashreplace") + b"\n"


def _unwrap_failed_entry(record: Record) -> Record:
    """Return the entry that a line of a file of failed entries contains. Return any other record as it is."""
    if not record.text.startswith('{"failed_line"'):
        return record

    try:
        failed = msgspec.convert(json.loads(record.text), FailedEntry)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        return Record(record.number, record.text, str(error))

    # Without its former neighbours, an unclear entry could look plain.
    problem = failed.reason if failed.is_unclear else ""
    return Record(failed.failed_line, failed.line, problem, failed.prefix, failed.format, failed.is_unclear)
