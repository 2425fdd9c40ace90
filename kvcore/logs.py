"""The log of a node or worker: one line for each event, as JSON or for people.

Modules log with `logging`, and structlog formats the lines. They have the ids of the current request and trace, and keys as
digests. Whatever a message contains, it is one line of printable text.
"""

from __future__ import annotations

import hashlib
import logging
import os
import re
import select
import sys
from collections.abc import Iterator, Mapping, MutableMapping
from typing import Any, Final, TextIO

import structlog
from structlog.typing import Processor

from kvcore.config.settings import LogSettings
from kvcore.secret import redact
from kvcore.tracing import ORIGIN, trace_id_of

__all__ = ("LineHandler", "about", "announce", "configure", "hashed", "line_handler", "name_node", "speaks_json")

_PATIENCE_MS: Final = 100
_HASH_DIGITS: Final = 16
_LEVELS: Final = {"debug": "\x1b[2m", "warning": "\x1b[33m", "error": "\x1b[31m", "critical": "\x1b[1;31m"}
_UNPRINTABLE: Final = re.compile(r"[^ -~]")
_PLAIN: Final = re.compile(r"[\w.:/@*+-]+", re.ASCII)
_announcements = logging.getLogger("kvcore.announcements")


def about(*, key: str = "", traceparent: str | None = None, **others: str | float) -> dict[str, Any]:
    """Return `extra` for a log call: the key and other fields.

    `traceparent` is that of a single write. Default: the trace of the current request.
    """
    fields: dict[str, Any] = {"key": key} if key else {}
    if traceparent is not None:
        fields["trace_id"] = trace_id_of(traceparent)
    return {"about": fields | others}


def announce(line: str) -> None:
    """Log a line that other programs wait for, at every `log.level`. In text it has no time and level."""
    _announcements.info("%s", line)


def hashed(key: str) -> str:
    """Return the first 16 hex digits of the SHA-256 of a key."""
    return hashlib.sha256(key.encode("utf-8", "surrogatepass")).hexdigest()[:_HASH_DIGITS]


def configure(settings: LogSettings, stream: TextIO | None = None) -> None:
    """Write the log of this process to a stream. Default: standard error.

    `log.level` applies to kvcore and its plugins. Libraries log from "info" on, since some log passwords at "debug".
    """
    stream = stream or sys.__stderr__
    handler = logging.NullHandler() if stream is None else line_handler(settings, stream, os.environ)
    logging.basicConfig(handlers=[handler], level=settings.level.upper(), force=True)
    _announcements.setLevel(logging.INFO)
    logging.captureWarnings(capture=True)


def line_handler(settings: LogSettings, stream: TextIO, environment: Mapping[str, str]) -> LineHandler:
    """Return a handler that writes to a stream with a file descriptor, in the format of the settings."""
    is_terminal = stream.isatty()
    is_json = settings.format == "json" or (settings.format == "auto" and not is_terminal)
    is_coloured = is_terminal and not environment.get("NO_COLOR") and environment.get("TERM") != "dumb"
    handler = LineHandler(
        stream.fileno(), is_json=is_json, is_coloured=is_coloured, plain_keys=settings.keys == "plain"
    )
    handler.addFilter(lambda record: record.levelno >= logging.INFO or record.name.startswith("kvcore"))
    return handler


def name_node(tag: str) -> None:
    """Add the name of the node or worker to all further lines."""
    for handler in _line_handlers():
        handler.node = tag


def speaks_json() -> bool:
    """Return True if this process logs JSON."""
    return any(handler.is_json for handler in _line_handlers())


def _line_handlers() -> Iterator[LineHandler]:
    return (handler for handler in logging.getLogger().handlers if isinstance(handler, LineHandler))


class LineHandler(logging.Handler):
    """Writes lines to a file descriptor, without ever waiting long for a slow reader.

    If a pipe is full for 0.1 s, lines are dropped until it has room again. Then a line says how many.
    """

    def __init__(
        self, descriptor: int, *, is_json: bool = False, is_coloured: bool = False, plain_keys: bool = False
    ) -> None:
        super().__init__()
        self.node = ""
        self.is_json = is_json
        self._is_coloured = is_coloured
        self._plain_keys = plain_keys
        self._descriptor = descriptor
        self._writable = select.poll()
        self._writable.register(descriptor, select.POLLOUT)
        self._lost = 0
        self._is_torn = False
        render: Processor = structlog.processors.JSONRenderer() if is_json else self._render_text
        self.setFormatter(
            structlog.stdlib.ProcessorFormatter(
                foreign_pre_chain=[
                    structlog.stdlib.add_log_level,
                    structlog.stdlib.add_logger_name,
                    structlog.processors.TimeStamper(fmt="iso", utc=True, key="time"),
                ],
                processors=[self._add_fields, structlog.processors.format_exc_info, _redacted, render],
            )
        )

    def _add_fields(self, _: Any, __: str, event: MutableMapping[str, Any]) -> dict[str, Any]:
        """Return the fields of a line in their order, without empty ones."""
        origin = ORIGIN.get()
        fields = {"node": self.node, "request_id": origin.request_id}
        if len(origin.traceparents) == 1:  # a bulk call for several requests has the trace of none
            fields["trace_id"] = trace_id_of(origin.traceparent)
        fields |= getattr(event["_record"], "about", {})
        if "key" in fields and not self._plain_keys:
            fields["key"] = hashed(fields["key"])
        line = {name: event[name] for name in ("time", "level", "logger")} | {"message": event["event"]}
        line |= {name: value for name, value in fields.items() if value != ""}
        return line | ({"exc_info": event["exc_info"]} if "exc_info" in event else {})

    def _render_text(self, _: Any, __: str, line: MutableMapping[str, Any]) -> str:
        time, level, logger, message = (line.pop(name) for name in ("time", "level", "logger", "message"))
        trace = line.pop("exception", "")
        message = _printable(message)
        if logger == _announcements.name:
            return message
        fields = "".join(f" {name}={_quoted(str(value))}" for name, value in line.items())
        head = f"{level.upper():7}"
        if self._is_coloured:
            head, fields = f"{_LEVELS.get(level, '')}{head}\x1b[0m", f"\x1b[2m{fields}\x1b[0m" if fields else ""
        text = f"{time} {head} {logger}: {message}{fields}"
        return "\n    ".join([text, *map(_printable, trace.splitlines())])

    def emit(self, record: logging.LogRecord) -> None:
        """Write a record, or count it as lost."""
        try:
            line = self.format(record)
        except Exception as error:  # noqa: BLE001 - a wrong log call must not fail a request
            where = f"{record.pathname}:{record.lineno}"
            line = self.format(_record(f"cannot format a line of {where} ({type(error).__name__}): {record.msg!r}"))
        if self._lost and self._write(self.format(_record(f"{self._lost} lines were lost: the reader is too slow")), 0):
            self._lost = 0
        if self._lost or not self._write(line, _PATIENCE_MS):
            self._lost += 1

    def _write(self, line: str, patience_ms: int) -> bool:
        """Write a line in pieces that a pipe takes at once. Return False if it did not take all of them."""
        data = (b"\n" if self._is_torn else b"") + f"{line}\n".encode(errors="backslashreplace")
        sent = 0
        try:
            while sent < len(data) and self._writable.poll(patience_ms):
                sent += os.write(self._descriptor, data[sent : sent + select.PIPE_BUF])
        except OSError:
            pass  # the reader is gone
        if sent:
            self._is_torn = sent < len(data)
        return sent == len(data)


def _redacted(_: Any, __: str, line: MutableMapping[str, Any]) -> dict[str, Any]:
    return {**line, **{name: redact(line[name]) for name in ("message", "exception") if name in line}}


def _record(message: str) -> logging.LogRecord:
    return logging.LogRecord(__name__, logging.WARNING, __file__, 0, message, None, None)


def _printable(text: str) -> str:
    """Return a text with escapes for line ends, control characters and characters that change the direction of text."""
    if text.isprintable():
        return text
    return _UNPRINTABLE.sub(lambda found: found[0] if found[0].isprintable() else ascii(found[0])[1:-1], text)


def _quoted(value: str) -> str:
    """Return a value in quotation marks, unless it is plain."""
    if _PLAIN.fullmatch(value):
        return value
    return '"' + _printable(value.replace("\\", "\\\\").replace('"', '\\"')) + '"'
