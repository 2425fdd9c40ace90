"""Splits the bytes of a connection into commands (https://redis.io/docs/latest/develop/reference/protocol-spec/).

A command is an array of bulk strings, here called its *words*. Redis also accepts "inline" commands, which are lines of
text. A web page can send such lines in the body of a request, so this parser accepts only two of them: `PING`, for
health checks, and a few empty lines, which `redis-cli --pipe` and the programs that feed it send.

`hiredis.Reader` is no alternative: it reserves 800 MB when it is given the header `*100000000`.
"""

import re
from typing import Final

from kvcore.plugin import RequestError
from kvcore_resp.replies import CommandError

WORD_BYTES: Final = 64
"""What each word adds to the size of its command, besides its content. So the size also limits the number of words."""

_MAX_EMPTY_LINES: Final = 8
"""Between two commands. Endless empty lines would only waste CPU time."""
_MIN_LEADING_GETS: Final = 8
"""Fewer `GET`s before other commands are not worth a round of their own."""
_match_array: Final = re.compile(rb"\*([1-9][0-9]{0,9})\r\n").match
_match_bulk: Final = re.compile(rb"\$(0|[1-9][0-9]{0,9})\r\n").match
_match_get: Final = re.compile(rb"\*2\r\n\$3\r\n(?:GET|get)\r\n\$([1-9][0-9]{0,2})\r\n([ -~]{1,999})\r\n").match
_match_inline: Final = re.compile(rb"(PING)?\r?\n", re.IGNORECASE).match
_is_partial_array: Final = re.compile(rb"(?:\*[0-9]{0,10}|P|PI|PIN|PING)?\r?", re.IGNORECASE).fullmatch
_is_partial_bulk: Final = re.compile(rb"(?:\$[0-9]{0,10}\r?)?").fullmatch


class Parser:
    """Add the bytes that arrive to `buffer`, and call `read`.

    Attributes:
        buffer: The bytes that are not parsed yet.
        partial_bytes: The size of the incomplete command so far, without `buffer`.
        awaited_bytes: The length of the word that is arriving, or 0.
    """

    def __init__(self) -> None:
        self.buffer = bytearray()
        self.partial_bytes = 0
        self.awaited_bytes = 0
        self._words: list[bytes] = []
        self._missing_words = 0
        self._empty_lines = 0

    def read(self, max_bytes: int) -> tuple[list[bytes], int] | None:
        """Return the words and the size of the next command, or None if the command is not complete yet.

        Raises:
            RequestError: the input is malformed, or announces a command of more than `max_bytes`. The connection cannot
                continue, so each further call raises the error again.
        """
        buffer = self.buffer
        position = 0
        if not self._missing_words:
            header = _match_array(buffer)
            if header is None:
                return self._read_inline(max_bytes)

            self._missing_words = int(header[1])
            self._empty_lines = 0
            position = header.end()

        try:
            while self._missing_words:
                header = _match_bulk(buffer, position)
                length = self.awaited_bytes = int(header[1]) if header else 0
                if self.partial_bytes + length + WORD_BYTES * self._missing_words > max_bytes:
                    self.awaited_bytes = 0  # or the connection would collect the word while earlier commands run
                    raise RequestError(f"the command is longer than {max_bytes} bytes")
                if header is None:
                    if not _is_partial_bulk(buffer, position):
                        raise CommandError("Protocol error: expected '$' and the length of a bulk string")
                    return None

                end = header.end() + length
                if len(buffer) < end + 2:
                    return None
                if not buffer.startswith(b"\r\n", end):
                    raise CommandError("Protocol error: a bulk string is longer than its length")

                self._words.append(bytes(buffer[end - length : end]))
                self._missing_words -= 1
                self.partial_bytes += WORD_BYTES + length
                position = end + 2
        finally:
            del buffer[:position]

        command = self._words, self.partial_bytes
        self._words = []
        self.partial_bytes = self.awaited_bytes = 0
        return command

    def take_gets(self, max_count: int) -> list[bytes]:
        """If the input begins with a run of `GET`s of short keys in ASCII, remove the run, and return its keys."""
        names: list[bytes] = []
        if self._missing_words or self._empty_lines:
            return names

        buffer = self.buffer
        position = 0
        while match := _match_get(buffer, position):
            length, name = match.groups()
            if int(length) != len(name):
                break

            names.append(name)
            position = match.end()
            if position == len(buffer) or len(names) == max_count:
                del buffer[:position]
                return names

        if len(names) < _MIN_LEADING_GETS:
            return []
        del buffer[:position]
        return names

    def _read_inline(self, max_bytes: int) -> tuple[list[bytes], int] | None:
        if _is_partial_array(self.buffer):
            return None

        line = _match_inline(self.buffer)
        is_empty = line is not None and not line[1]
        if line is None or (is_empty and self._empty_lines == _MAX_EMPTY_LINES):
            raise RequestError("this port of kvcore is for Redis clients, which send each command as an array")

        del self.buffer[: line.end()]
        self._empty_lines = self._empty_lines + 1 if is_empty else 0
        return self.read(max_bytes) if is_empty else ([b"PING"], WORD_BYTES)
