"""Reading the entries of a file of any size: JSON lines, a JSON array, or the document that `etcdctl` writes.

Each entry is extracted as raw text. So an invalid entry does not affect the others, and can be kept unchanged.
"""

import gzip
import io
import json
import re
import sys
import zlib
from collections.abc import Iterator
from itertools import count
from pathlib import Path
from types import TracebackType
from typing import IO, Any, Final, Self, TypeAlias, cast

import msgspec

from kvcore.cli.files import is_stream
from kvcore.errors import SettingsError

if sys.version_info >= (3, 14):
    from compression import zstd as zstd
else:
    from backports import zstd as zstd

MAX_RECORD_CHARS: Final = 129 << 20
"""Twice the largest value that a store takes (64 MiB), because a file of failed entries may escape each character."""
_CHUNK_CHARS: Final = 64 * 1024
_GZIP_MAGIC: Final = b"\x1f\x8b"
_ZSTD_MAGIC: Final = b"\x28\xb5\x2f\xfd"
_SPACE: Final = " \t\r\n\ufeff"  # `cat` leaves byte order marks between files
_SEPARATORS: Final = frozenset(f"{_SPACE},")
_TOO_LONG: Final = f"longer than {MAX_RECORD_CHARS >> 20} Mi characters"
_MORE_KEYS: Final = "etcd has more keys than the file: export them again, without --limit and --count-only"
_TRUNCATED: Final = f"cut off, not valid JSON, or {_TOO_LONG}; the rest of the file was not read"

_READ_ERRORS: Final = (EOFError, OSError, UnicodeDecodeError, zlib.error, zstd.ZstdError)
"""What reading a truncated or damaged file raises."""

_ARRAY: Final = re.compile(r"\[")
_ETCD: Final = re.compile(r'\{\s*"header"\s*:')
_ETCD_KEYS: Final = re.compile(r'"kvs"\s*:\s*\[')
_ETCD_MORE: Final = re.compile(r'"more"\s*:\s*true')
_ETCD_COUNT: Final = re.compile(r'"count"\s*:\s*"?[1-9]')
_INDENTED: Final = re.compile(r"\{\s*\n")
_BRACKETS_BEFORE_LINES: Final = re.compile(r"\[[^{\]\n]*\][^{\n]*(?<![,\s])[ \r]*\n\s*\{")
"""JSON lines whose first line only looks like an array, such as `[INFO] exporting`."""
_STRING_OR_BRACKET: Final = re.compile(r'"(?:[^"\\]++|\\.)*+"?|[\[\]{}]', re.DOTALL)
_CLOSING_BRACKETS: Final = {"{": "}", "[": "]"}
_decoder: Final = json.JSONDecoder()

TextStream: TypeAlias = "io.TextIOWrapper[Any]"


class Record(msgspec.Struct, frozen=True, gc=False):
    """An entry as it is in the file. `number` counts lines, or the elements of an array, from 1.

    `problem` says why the entry could not be read completely. Bytes that are not UTF-8 are in `text` as surrogate
    escapes (PEP 383). An import puts `prefix` before the key.
    """

    number: int
    text: str
    problem: str = ""
    prefix: str = ""


class Source:
    """A file to read entries from, or stdin if `name` is "-".

    Raises:
        SettingsError: the file cannot be read.
    """

    def __init__(self, name: str) -> None:
        path = None if name == "-" else Path(name)
        try:
            self._file: IO[bytes] = path.open("rb") if path else sys.stdin.buffer
        except OSError as error:
            raise SettingsError(f"cannot read {name}: {error.strerror}") from None

        self.path = path if path and not is_stream(path) else None
        """The path of a regular file. Stdin and pipes cannot be read again."""
        self.stat = self.path.stat() if self.path else None

        try:
            self.text = open_text(self._file)
        except _READ_ERRORS as error:
            self._file.close()
            raise SettingsError(f"cannot read {name}: {error}") from None

    def position_bytes(self) -> int:
        """Return how many bytes of the file have been read, before decompression."""
        return self._file.tell() if self.path else 0

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._file.close()


def open_text(file: IO[bytes]) -> TextStream:
    """Return the text in a file: decompressed if it is gzip or zstd, in UTF-8, UTF-16 or UTF-32."""
    data: Any = io.BufferedReader(cast("io.RawIOBase", file))  # stdin may be a stream without peek()
    magic = data.peek(4)
    if magic.startswith(_GZIP_MAGIC):
        data = gzip.GzipFile(fileobj=data)
    elif magic.startswith(_ZSTD_MAGIC):
        data = zstd.ZstdFile(data)

    encoding = json.detect_encoding(data.peek(4)[:4])
    return io.TextIOWrapper(data, encoding, errors="surrogateescape", newline="\n")


def read_records(text: TextStream) -> Iterator[Record]:
    """Yield the entries of a text stream. If the stream is damaged or incomplete, the last record says so."""
    return _report_damage(_read_any_format(text))


def read_lines(text: TextStream) -> Iterator[Record]:
    """Yield the lines of a text stream that are not blank. If the stream is damaged, the last record says so."""
    return _report_damage(_read_lines(text))


def _report_damage(records: Iterator[Record]) -> Iterator[Record]:
    number = 0
    try:
        for record in records:
            number = record.number
            yield record
    except _READ_ERRORS as error:
        yield Record(number + 1, "", f"the file is damaged from here on: {error}")


def _read_any_format(text: TextStream) -> Iterator[Record]:
    start = text.buffer.peek(1).decode(text.encoding, "ignore").lstrip(_SPACE)
    if start.startswith("[") and not _BRACKETS_BEFORE_LINES.match(start):
        yield from _read_array(text, _ARRAY)
    elif _ETCD.match(start) and not _begins_with_entry(start):
        yield from _read_array(text, _ETCD_KEYS)
    elif _INDENTED.match(start):
        yield from _read_elements(text, "", in_array=False)
    else:
        yield from _read_lines(text)


def _begins_with_entry(start: str) -> bool:
    """Return True if the first object has a key. An entry can have a member "header", as etcd's document does."""
    try:
        return "key" in _decoder.raw_decode(start)[0]
    except (ValueError, RecursionError):
        return False


def _read_lines(text: TextStream) -> Iterator[Record]:
    for number in count(1):
        line = text.readline(MAX_RECORD_CHARS)
        if not line:
            return

        is_too_long = len(line) == MAX_RECORD_CHARS and line[-1] != "\n"
        if is_too_long:
            while (rest := text.readline(MAX_RECORD_CHARS)) and rest[-1] != "\n":
                pass  # skip to the end of the line
            yield Record(number, "", _TOO_LONG)
            continue

        line = line.strip(_SPACE)
        if line:
            yield Record(number, line)


def _read_array(text: TextStream, opening: re.Pattern[str]) -> Iterator[Record]:
    buffer = text.read(_CHUNK_CHARS)
    match = opening.search(buffer)
    if match:
        yield from _read_elements(text, buffer[match.end() :], in_array=True)
    elif _end_of_element(buffer, buffer.index("{")) is None:
        yield Record(1, "", _TRUNCATED)
    elif _ETCD_COUNT.search(buffer):  # a document without "kvs" is complete only if etcd has no keys
        yield Record(1, "", _MORE_KEYS)


def _check_end(rest: str) -> str:
    """Return the problem that the text from the end of the array on reveals, or ""."""
    if _ETCD_MORE.search(rest):
        return _MORE_KEYS
    if "{" in rest:
        return "there is more data after the end of the array, which was not read"
    return _TRUNCATED if "," in rest and "}" not in rest else ""  # etcd's document ends before it could say "more"


def _read_elements(text: TextStream, buffer: str, *, in_array: bool) -> Iterator[Record]:
    """Yield a record for each JSON value in `buffer` and then `text`, up to the end of the array or of the text.

    If the input is cut off, invalid or incomplete, the last record has no text and names that problem.
    """
    position = 0
    number = 1
    while True:
        while buffer[position : position + 1] in _SEPARATORS:
            position += 1
        if in_array and buffer[position : position + 1] == "]":
            problem = _check_end(buffer[position:] + text.read(_CHUNK_CHARS))
            if problem:
                yield Record(number, "", problem)
            return

        end = _end_of_element(buffer, position)
        # `end` is None for an incomplete value. A value at the very end may be cut too: "12" could be "123".
        if end and end < len(buffer):
            yield Record(number, buffer[position:end])
            position = end
            number += 1
            continue

        # The element may go on beyond the buffer. Double the buffer, so that a long element is parsed only a few times.
        pending_chars = len(buffer) - position
        if pending_chars > MAX_RECORD_CHARS:
            break
        chunk = text.read(max(_CHUNK_CHARS, pending_chars))
        if not chunk:
            break
        buffer = buffer[position:] + chunk
        position = 0

    # Nothing more is read, so a value that ends with the buffer counts as complete.
    if end:
        yield Record(number, buffer[position:])
        number += 1
    # Either the array lacks its "]", or text remains that is not a complete value.
    if in_array or (position < len(buffer) and not end):
        yield Record(number, "", _TRUNCATED)


def _end_of_element(buffer: str, position: int) -> int | None:
    """Return where the JSON value at a position ends, or None if it is incomplete or has no clear end."""
    try:
        return _decoder.raw_decode(buffer, position)[1]
    except (ValueError, RecursionError):
        return _match_brackets(buffer, position) if buffer.startswith("{", position) else None


def _match_brackets(buffer: str, position: int) -> int | None:
    """Return where an invalid object such as {"value": False,} ends, or None if its brackets do not match."""
    expected = []
    for token in _STRING_OR_BRACKET.finditer(buffer, position):
        character = buffer[token.start()]
        if character in _CLOSING_BRACKETS:
            expected.append(_CLOSING_BRACKETS[character])
        elif character != '"' and character != expected.pop():
            return None

        if not expected:
            return token.end()
    return None
