"""Reading the entries of a file of any size: JSON lines, a JSON array, or the document that `etcdctl` writes.

Each entry is extracted as raw text. So an invalid entry does not affect the others, and can be kept unchanged.
"""

import gzip
import io
import json
import re
import zlib
from collections.abc import Callable, Iterator
from compression import zstd
from functools import cached_property
from itertools import count
from pathlib import Path
from types import TracebackType
from typing import IO, Any, Final, Literal, Self, cast

import msgspec

from kvcore.cli.files import is_stream, open_stdin
from kvcore.errors import SettingsError
from kvcore.system.environment import NOT_UTF8

MIN_RECORD_CHARS: Final = 8 << 20
"""An entry of this length is read whatever the node's limit is, so that it can be kept as a failed entry."""
_CHARS_PER_BYTE: Final = 3
"""How much longer than its value an entry may be. A file of failed entries can escape each character of the value."""
_CHUNK_CHARS: Final = 64 * 1024
_GZIP_MAGIC: Final = b"\x1f\x8b"
_ZSTD_MAGIC: Final = b"\x28\xb5\x2f\xfd"
_SPACE: Final = " \t\r\n\ufeff"  # `cat` leaves byte order marks between files
_SEPARATORS: Final = re.compile(f"[{_SPACE},]*")
_MAX_DEPTH: Final = 100_000
"""Far more levels than a node takes, and few enough to remember their brackets."""
_MORE_KEYS: Final = "etcd has more keys than the file: export them again, without --limit and --count-only"
_MORE_DATA: Final = "there is more data after the end of the array, which was not read"
_TRUNCATED: Final = "cut off, or not valid JSON; the rest of the file was not read"

_READ_ERRORS: Final = (EOFError, OSError, zlib.error, zstd.ZstdError)
"""What reading a truncated or damaged file raises."""

_ARRAY: Final = re.compile(r"\[")
_ETCD_HEADER: Final = re.compile(r'"header"\s*:\s*\{[^{}]*\}')
_ETCD_MEMBER: Final = rf'(?:{_ETCD_HEADER.pattern}|"(?:count|more)"\s*:\s*"?\w+"?)\s*,?\s*'
_ETCD: Final = re.compile(
    rf'\{{\s*(?:{_ETCD_MEMBER})*+"kvs"\s*:\s*\[|\{{\s*(?=.*?"header")(?:{_ETCD_MEMBER})++\}}', re.DOTALL
)
"""etcd's document up to its first key, or the whole document if it has no keys. Its members can be in any order."""
_ETCD_MORE: Final = re.compile(r'"more"\s*:\s*true')
_ETCD_COUNT: Final = re.compile(r'"count"\s*:\s*"?[1-9]')
_INDENTED: Final = re.compile(r"\{[ \t]*[\r\n]")
_BRACKETS_BEFORE_LINES: Final = re.compile(r"\[[^{\]\n]*\][^{\n]*(?<![,\s])[ \r]*\n\s*\{")
"""JSON lines whose first line only looks like an array, such as `[INFO] exporting`."""
_OPEN_STRING: Final = re.compile(r'"(?:[^"\\]++|\\.)*+', re.DOTALL)
_FLAT: Final = rf'[^"\[\]{{}}]++|{_OPEN_STRING.pattern}"'
_UNTIL_BRACKET: Final = re.compile(rf"(?:{_FLAT}|\[(?:{_FLAT})*+\]|\{{(?:{_FLAT})*+\}})*+", re.DOTALL)
"""JSON up to the next bracket or unfinished string. For speed, it passes over arrays and objects of scalars."""
_CLOSING_BRACKETS: Final = {"{": "}", "[": "]"}
_decoder: Final = json.JSONDecoder()

Format = Literal["consul", "etcd", "plain"]
type TextStream = io.TextIOWrapper[Any]


class Record(msgspec.Struct, frozen=True, gc=False):
    """An entry as it is in the file. `number` counts lines, or the elements of an array, from 1.

    `problem` says why the entry could not be read completely. Bytes that are not UTF-8 are in `text` as surrogate
    escapes (PEP 383). An import puts `prefix` before the key. Without a `format`, the entry is plain. With
    `is_unclear`, the problem ends when the user names a format.
    """

    number: int
    text: str
    problem: str = ""
    prefix: str = ""
    format: Format | None = None
    is_unclear: bool = False


class Source:
    """A file to read entries from, or stdin if `name` is "-".

    `get_max_value_bytes` returns the node's limit. It is called only if an entry is longer than `MIN_RECORD_CHARS`.

    Raises:
        SettingsError: the file cannot be read.
    """

    def __init__(self, name: str, get_max_value_bytes: Callable[[], int] = int) -> None:
        self._get_max_value_bytes = get_max_value_bytes
        path = None if name == "-" else Path(name)
        try:
            self._file: IO[bytes] = path.open("rb") if path else open_stdin()
        except OSError as error:
            raise SettingsError(f"cannot read {name}: {error.strerror}") from None

        self.path = path if path and not is_stream(path) else None
        """The path of a regular file. Stdin and pipes cannot be read again."""
        self.stat = self.path.stat() if self.path else None
        self.form: Literal["lines", "array", "etcd"] = "lines"
        """What holds the entries. This is known once the first record has been read."""

        try:
            self.text = _open_text(self._file)
        except _READ_ERRORS as error:
            self._file.close()
            raise SettingsError(f"cannot read {name}: {error}") from None

    def is_too_long(self, chars: int) -> bool:
        """Return True if an entry of this length is too far above the node's limit to be kept in memory."""
        return chars > MIN_RECORD_CHARS and chars > self._max_chars

    @cached_property
    def _max_chars(self) -> int:
        return _CHARS_PER_BYTE * self._get_max_value_bytes()

    def position_bytes(self) -> int:
        """Return how many bytes of the file have been read, before decompression."""
        return self._file.tell() if self.path else 0

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._file.close()


def _open_text(file: IO[bytes]) -> TextStream:
    """Return the text in a file, decompressed if it is gzip or zstd."""
    data: Any = io.BufferedReader(cast("io.RawIOBase", file))  # stdin may be a stream without peek()
    magic = data.peek(4)
    if magic.startswith(_GZIP_MAGIC):
        data = gzip.GzipFile(fileobj=data)
    elif magic.startswith(_ZSTD_MAGIC):
        data = zstd.ZstdFile(data)

    data.peek(1)  # raises if even the start is damaged
    return io.TextIOWrapper(data, "utf-8-sig", errors="surrogateescape")


def read_records(source: Source) -> Iterator[Record]:
    """Yield the entries of a file. If the file is damaged or incomplete, the last record says so."""
    return _report_damage(_read_any_format(source))


def read_lines(source: Source) -> Iterator[Record]:
    """Yield the lines of a file that are not blank. If the file is damaged, the last record says so."""
    return _report_damage(_read_lines(source))


def _report_damage(records: Iterator[Record]) -> Iterator[Record]:
    number = 0
    try:
        for record in records:
            number = record.number
            yield record
    except _READ_ERRORS as error:
        yield Record(number + 1, "", f"the file is damaged from here on: {error}")


def _read_any_format(source: Source) -> Iterator[Record]:
    start = source.text.buffer.peek(1).decode(errors="surrogateescape").lstrip(_SPACE)
    if "\0" in start[:4]:  # as in UTF-16, whose brackets and line ends would be taken for those of UTF-8
        yield Record(1, "", NOT_UTF8)
    elif start.startswith("[") and not _BRACKETS_BEFORE_LINES.match(start):
        source.form = "array"
        yield from _read_array(source, _ARRAY)
    elif _ETCD.match(start):
        source.form = "etcd"
        yield from _read_array(source, _ETCD)
    elif _INDENTED.match(start):
        yield from _read_elements(source, "", in_array=False)
    else:
        yield from _read_lines(source)


def _read_lines(source: Source) -> Iterator[Record]:
    for number in count(1):
        line = source.text.readline(_CHUNK_CHARS)
        if not line:
            return

        if line[-1] != "\n":
            long_line = _LongEntry(source)
            long_line.add(line)
            while line and line[-1] != "\n":
                line = source.text.readline(_CHUNK_CHARS)
                long_line.add(line)
            record = long_line.to_record(number)
        else:
            record = Record(number, line.strip(_SPACE))

        if record.text or record.problem:
            yield record


class _LongEntry:
    """An entry that is read in pieces. If it gets too long, it keeps only its beginning, to name it."""

    def __init__(self, source: Source) -> None:
        self._source = source
        self._start = ""
        self._pieces: list[str] = []
        self._chars = 0

    def add(self, piece: str) -> None:
        self._start = self._start or piece[:60]
        self._pieces.append(piece)
        self._chars += len(piece)
        if self._source.is_too_long(self._chars):
            self._pieces.clear()

    def to_record(self, number: int) -> Record:
        if self._pieces:
            text = "".join(self._pieces)
            self._pieces.clear()
            return Record(number, text.strip(_SPACE))
        problem = f"the entry that begins with {self._start!r} has {self._chars:,} characters"
        return Record(number, "", f"{problem}, far more than limits.max_value_bytes allows")


def _read_array(source: Source, opening: re.Pattern[str]) -> Iterator[Record]:
    buffer = source.text.read(_CHUNK_CHARS).lstrip(_SPACE)
    match = opening.match(buffer)
    if match is None:
        yield Record(1, "", _TRUNCATED)
    elif match[0].endswith("["):
        yield from _read_elements(source, buffer[match.end() :], in_array=True, head=match[0])
    elif _ETCD_COUNT.search(buffer):  # a document without "kvs" is complete only if etcd has no keys
        yield Record(1, "", _MORE_KEYS)
    elif "{" in buffer[match.end() :]:
        yield Record(1, "", _MORE_DATA)


def _check_end(head: str, rest: str) -> str:
    """Return the problem that the text before the array and the text from its end on reveal, or ""."""
    if _ETCD_MORE.search(head + rest):
        return _MORE_KEYS
    if "{" in _ETCD_HEADER.sub("", rest, count=1):
        return _MORE_DATA
    return _TRUNCATED if "," in rest and "}" not in rest else ""  # etcd's document ends before it could say "more"


def _read_elements(source: Source, buffer: str, *, in_array: bool, head: str = "") -> Iterator[Record]:
    """Yield a record for each JSON value in `buffer` and then in the file, up to the end of the array or of the file.

    If the input is cut off, invalid or incomplete, the last record has no text and names that problem.
    """
    position = 0
    for number in count(1):
        # Keep half a chunk ahead, so that an entry of the usual size is complete.
        while True:
            position = _SEPARATORS.match(buffer, position).end()  # type: ignore[union-attr]  # it always matches
            chunk = source.text.read(_CHUNK_CHARS) if len(buffer) - position <= _CHUNK_CHARS // 2 else ""
            if not chunk:
                break
            buffer, position = buffer[position:] + chunk, 0

        if position == len(buffer) or (in_array and buffer[position] == "]"):
            problem = _check_end(head, buffer[position:]) if position < len(buffer) else _TRUNCATED
            if problem and in_array:
                yield Record(number, "", problem)
            return

        try:
            end = _decoder.raw_decode(buffer, position)[1]
        except ValueError, RecursionError:  # the value is invalid, or goes on beyond the buffer
            record, buffer = _read_by_brackets(source, buffer[position:], number)
            position = 0
            yield record
            if record.problem == _TRUNCATED:
                return
        else:
            yield Record(number, buffer[position:end])
            position = end


def _read_by_brackets(source: Source, buffer: str, number: int) -> tuple[Record, str]:
    """Return the object or array at the start of `buffer`, and the text that was read beyond it.

    This builds no values, which would take many times the memory of their text. It also finds the end of an invalid
    object such as {"value": False,}.
    """
    truncated = Record(number, "", _TRUNCATED), ""
    if buffer[0] not in _CLOSING_BRACKETS:
        return truncated

    entry = _LongEntry(source)
    expected = [_CLOSING_BRACKETS[buffer[0]]]
    start, position = 0, 1  # the entry still lacks `buffer[start:]`
    while expected:
        position = _UNTIL_BRACKET.match(buffer, position).end()  # type: ignore[union-attr]  # it always matches
        character = buffer[position : position + 1]

        if character in ("", '"'):
            entry.add(buffer[start:])
            chunk = source.text.read(_CHUNK_CHARS)
            if not chunk:
                return truncated
            # Of an unfinished string, only its quote and a final backslash matter for finding its end.
            string = _OPEN_STRING.match(buffer, position)
            carry = '"' + buffer[string.end() :] if string else ""
            buffer, start, position = carry + chunk, len(carry), 0
            continue

        if character in _CLOSING_BRACKETS:
            expected.append(_CLOSING_BRACKETS[character])
        elif character != expected.pop():
            return truncated
        if len(expected) > _MAX_DEPTH:
            return truncated
        position += 1

    entry.add(buffer[start:position])
    return entry.to_record(number), buffer[position:]
