"""The log: what a line contains, that it stays one line, and that a slow reader does not block a node."""

import fcntl
import json
import logging
import os
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import datetime
from typing import Any
from unittest.mock import Mock

import httpx
import pytest
from hypothesis import given
from hypothesis import strategies as st

from deploy.servers.nodes import running_node
from kvcore.backends.tracer import REQUEST_CONTEXT, RequestContext
from kvcore.config.settings import LogSettings
from kvcore.node.logs import (
    LineHandler,
    announce,
    configure,
    hash_key,
    hold_records,
    line_handler,
    log_fields,
    set_node_name,
)
from tests.support.kvctl import KVCTL

TRACEPARENT = f"00-{'a1' * 16}-{'b2' * 8}-01"
OTHER = f"00-{'c3' * 16}-{'d4' * 8}-01"

# Any text, including lone surrogates; above all characters that end lines, change the direction of text or control a
# terminal.
hostile_text = st.text(
    st.one_of(st.characters(exclude_categories=()), st.sampled_from("\n\r\x00\x1b\x7f\x9b\x85\u2028\u202e\ud800\"'\\="))
)


def format_record(record: logging.LogRecord, *, is_json: bool = True, plain_keys: bool = False, node: str = "") -> str:
    """Return the line of a record."""
    handler = LineHandler(sys.__stderr__.fileno(), is_json=is_json, plain_keys=plain_keys)  # type: ignore[union-attr]  # pytest has a stderr
    handler.node = node
    return handler.format(record)


def record(message: str = "said", *arguments: object, **attributes: Any) -> logging.LogRecord:
    """Return a record of the logger kvcore.test."""
    log_record = logging.LogRecord("kvcore.test", logging.ERROR, __file__, 1, message, arguments, None)
    vars(log_record).update(attributes)
    return log_record


def failure(message: str) -> Any:
    """Return the `exc_info` of an exception with a traceback."""
    try:
        raise ValueError(message)
    except ValueError:
        return sys.exc_info()


@contextmanager
def request_context(context: RequestContext) -> Iterator[None]:
    """Set the request context."""
    token = REQUEST_CONTEXT.set(context)
    try:
        yield
    finally:
        REQUEST_CONTEXT.reset(token)


class Pipe:
    """A small pipe that a log is written to."""

    def __init__(self) -> None:
        self.read_fd, write_fd = os.pipe()
        self.stream = os.fdopen(write_fd, "w")
        self.handler = LineHandler(write_fd)
        self.handler.setFormatter(logging.Formatter())
        if sys.platform == "linux":
            fcntl.fcntl(write_fd, fcntl.F_SETPIPE_SZ, 16_384)
        os.set_blocking(self.read_fd, False)

    def write(self, message: str) -> None:
        """Log a message."""
        self.handler.handle(record("%s", message))

    def read(self) -> str:
        """Return what was written since the last call."""
        return os.read(self.read_fd, 1 << 20).decode()


@pytest.fixture
def pipe() -> Iterator[Pipe]:
    """Return a pipe."""
    log_pipe = Pipe()
    yield log_pipe
    log_pipe.stream.close()
    with suppress(OSError):  # a test may have closed it
        os.close(log_pipe.read_fd)


@pytest.fixture
def _root_logger() -> Iterator[None]:
    """Restore the root logger after the test."""
    logger = logging.getLogger()
    handlers, level = list(logger.handlers), logger.level
    logger.handlers.clear()  # `configure` would close them
    yield
    logging.captureWarnings(capture=False)
    logger.handlers[:] = handlers
    logger.setLevel(level)


@given(hostile_text, hostile_text, hostile_text)
def test_a_record_is_one_line_whatever_it_contains(message: str, key: str, client: str) -> None:
    """A line is printable text, so nobody can forge lines or control a terminal; JSON gives back the same values."""
    log_record = record("%s", message, **log_fields(key=key, client=client))
    assert format_record(log_record, is_json=False, plain_keys=True).isprintable()
    line = format_record(log_record, plain_keys=True)
    assert line.isprintable()
    parsed = json.loads(line)
    assert [parsed["message"], parsed.get("key", ""), parsed.get("client", "")] == [message, key, client]


def test_long_texts_lose_their_middle() -> None:
    """That holds for the message, the traceback and each field. The line says how much is left out."""
    text = "<" + "z" * 999_998 + ">"
    log_record = record("%s", text, exc_info=failure(text), **log_fields(key=text, client="z" * 1000))
    assert len(format_record(log_record, is_json=False, plain_keys=True)) < 40_000

    line = json.loads(format_record(log_record, plain_keys=True))
    assert line["key"] == f"{text[:500]}[999000 characters left out]{text[-500:]}"
    assert line["message"] == f"{text[:8000]}[984000 characters left out]{text[-8000:]}"
    assert re.fullmatch(r"Traceback .*ValueError: <z+\[\d+ characters left out\]z+>", line["exception"], re.DOTALL)
    assert line["client"] == "z" * 1000


def test_shortening_a_message_reveals_no_password() -> None:
    """Without the `@` after it, the beginning of a password would not be recognized."""
    message = " " * 7975 + "amqp://user:swordfish-and-more@host" + " " * 10_000
    assert "swordfish" not in format_record(record("%s", message))


def test_a_field_is_redacted_together_with_its_name() -> None:
    """That holds at every depth, and the other fields keep their types."""
    line = json.loads(format_record(record(db_password=1234, form=[{"user": "ada", "password": "Form-71kq"}], tries=2)))
    assert json.loads(format_record(record(has_password=True)))["has_password"] is True
    expected = {"db_password": "******", "form": [{"user": "ada", "password": "******"}], "tries": 2}
    assert expected.items() <= line.items()


def test_a_field_cannot_cost_its_line(monkeypatch: pytest.MonkeyPatch) -> None:
    """A large value is left out before it is redacted, and so is a value that cannot be written."""
    circle: list[object] = []
    circle.append(circle)
    unprintable = type("Unprintable", (), {"__str__": lambda _: 1 / 0})()
    fields = {"circle": circle, "odd": unprintable, "items": ["a"] * 200_000, "text": "a" * 200_000, "number": 10**5000}

    redact_all = Mock(side_effect=lambda value: value)
    monkeypatch.setattr("kvcore.node.logs.redact_all", redact_all)
    line = json.loads(format_record(record(exc_info=failure("down"), key=unprintable, small=1, **fields)))

    assert line["exception"].endswith("ValueError: down")
    assert [name for name in fields if not line[name].startswith("[left out: ")] == []
    redact_all.assert_called_once_with({"small": 1})


@pytest.mark.usefixtures("_root_logger")
def test_held_records_neither_enable_debug_lines_nor_raise(capsys: pytest.CaptureFixture[str]) -> None:
    """A library with its own handler would print its debug lines without redaction."""
    with hold_records():
        assert not logging.getLogger("library").isEnabledFor(logging.DEBUG)
        logging.getLogger().handlers[-1].handle(record("using the port %d", "80"))

    assert "using the port %d" in capsys.readouterr().err


def test_a_json_line_names_the_node_the_request_the_trace_and_the_key() -> None:
    """Fields that have no value are left out."""
    line = json.loads(format_record(record("%d of %s", 3, "them")))
    assert datetime.fromisoformat(line.pop("time")).tzinfo
    assert line == {"level": "error", "logger": "kvcore.test", "message": "3 of them"}
    with request_context(RequestContext("r-1", (TRACEPARENT,))):
        actual = json.loads(format_record(record("said", **log_fields(key="foo", status=200)), node="b3d0e9b2"))
    expected = {
        "node": "b3d0e9b2",
        "request_id": "r-1",
        "trace_id": "a1" * 16,
        "key": "2c26b46b68ffc68f",
        "status": 200,
    }
    assert {name: actual[name] for name in expected} == expected


def test_a_traceback_belongs_to_its_line() -> None:
    """JSON has it as one member; in text its lines are indented, so that they cannot be taken for log lines."""
    log_record = record("failed", exc_info=failure("\x1b[2J\r\nINFO x: y\x0bz"))
    assert json.loads(format_record(log_record))["exception"].endswith("ValueError: \x1b[2J\r\nINFO x: y\x0bz")
    first, *rest = format_record(log_record, is_json=False).splitlines()
    assert first.endswith("failed")
    assert len(rest) > 3
    assert all(line.startswith("    ") and line.isprintable() for line in rest)


@pytest.mark.usefixtures("_root_logger")
@pytest.mark.parametrize("log_format", ["json", "text"])
@pytest.mark.parametrize("arguments", [("no number",), (1, 2)], ids=str)
def test_a_line_with_wrong_arguments_is_still_written(pipe: Pipe, log_format: Any, arguments: tuple[Any, ...]) -> None:
    """A mistake in a log call neither raises nor loses the message."""
    configure(LogSettings(format=log_format), pipe.stream)
    logging.getLogger("kvcore.test").error("it took %d s", *arguments)
    (line,) = pipe.read().splitlines()
    assert "it took %d s" in line


@pytest.mark.parametrize("key", ["a status=500", 'a" status="500', "a\\", "a\nERROR x: y", "ü"])
def test_a_key_cannot_forge_members_of_a_text_line(key: str) -> None:
    """A value whose end would be unclear is quoted, and quotation marks in it are escaped."""
    line = format_record(record(**log_fields(key=key)), is_json=False, plain_keys=True)
    assert re.fullmatch(r'[^ ]+ ERROR   kvcore\.test: said key="((?:[^"\\]|\\.)*)"', line)


def test_a_line_has_the_trace_that_it_is_about() -> None:
    """The trace of one write takes precedence over that of the request; work for several requests has none."""

    def trace_id(**fields: Any) -> str | None:
        actual: str | None = json.loads(format_record(record(**log_fields(**fields)))).get("trace_id")
        return actual

    with request_context(RequestContext("", (OTHER,))):
        assert trace_id() == "c3" * 16
        assert trace_id(traceparent=TRACEPARENT) == "a1" * 16
        assert trace_id(traceparent="") is None
    with request_context(RequestContext("", (TRACEPARENT, OTHER))):
        assert trace_id() is None


@pytest.mark.parametrize(
    ("is_terminal", "log_format", "environment", "is_json", "use_color"),
    [
        (True, "auto", {}, False, True),
        (True, "json", {}, True, False),
        (True, "auto", {"NO_COLOR": "1"}, False, False),
        (True, "auto", {"NO_COLOR": ""}, False, True),
        (True, "auto", {"TERM": "dumb"}, False, False),
        (False, "auto", {}, True, False),
        (False, "text", {}, False, False),
    ],
)
def test_the_format_depends_on_the_setting_and_the_stream(
    pipe: Pipe, is_terminal: bool, log_format: Any, environment: dict[str, str], is_json: bool, use_color: bool
) -> None:
    """`auto` is text on a terminal and JSON elsewhere; only a terminal gets colours. Keys are hashed by default."""
    pipe.stream.isatty = lambda: is_terminal  # type: ignore[method-assign]  # a real terminal would be no different
    line_handler(LogSettings(format=log_format), pipe.stream, environment).handle(
        record(**log_fields(key="customer:7"))
    )
    line = pipe.read()
    assert line.startswith("{") == is_json
    assert ("\x1b[31m" in line) == use_color
    assert hash_key("customer:7") in line


@pytest.mark.usefixtures("_root_logger")
def test_the_level_applies_to_kvcore_and_its_plugins(pipe: Pipe) -> None:
    """The debug lines of libraries are never written: some of them contain passwords."""
    configure(LogSettings(format="json", level="debug"), pipe.stream)
    for name in ("kvcore.node.worker", "kvcore_cache_redis.cache", "aiormq.connection"):
        logging.getLogger(name).debug("debug of %s", name)
    logging.getLogger("aiormq.connection").info("info of aiormq")
    lines = [json.loads(line)["message"] for line in pipe.read().splitlines()]
    assert lines == ["debug of kvcore.node.worker", "debug of kvcore_cache_redis.cache", "info of aiormq"]


@pytest.mark.usefixtures("_root_logger")
def test_an_announcement_is_written_at_every_level(pipe: Pipe) -> None:
    """In text it stands alone, without time and level; in JSON it names the node like every line."""
    for log_format in ("text", "json"):
        configure(LogSettings(format=log_format, level="error"), pipe.stream)
        set_node_name("b3d0e9b2")
        logging.getLogger("kvcore").warning("below the level")
        announce("kvcore is ready, 100 %s")
    text, line = pipe.read().splitlines()
    assert text == "kvcore is ready, 100 %s"
    assert json.loads(line)["message"] == text
    assert json.loads(line)["node"] == "b3d0e9b2"


@pytest.mark.linux  # only Linux can set the size of the pipe
def test_a_full_pipe_loses_lines_and_reports_how_many(pipe: Pipe) -> None:
    """Nothing waits for a reader that does not read. The lines that it gets are whole."""
    pipe.write("first")
    assert pipe.read() == "first\n"
    for number in range(100):
        pipe.write(f"{number:02}" + "x" * 998)
    whole = pipe.read().splitlines()
    assert [line[:2] for line in whole] == [f"{number:02}" for number in range(len(whole))]
    assert all(len(line) == 1000 for line in whole)
    pipe.write("again")
    report, last = pipe.read().splitlines()
    assert report.startswith(f"{100 - len(whole)} lines were lost")
    assert last == "again"


@pytest.mark.linux  # only Linux can set the size of the pipe
def test_a_line_after_a_torn_line_is_whole(pipe: Pipe) -> None:
    """A line that does not fit into the pipe is torn; the next one starts on a new line."""
    pipe.write("x" * 100_000)
    assert "\n" not in pipe.read()
    pipe.write("whole")
    end_of_torn, report, last = pipe.read().splitlines()
    assert end_of_torn == ""
    assert report[:2] == "1 "
    assert last == "whole"


def test_a_closed_pipe_is_no_error(pipe: Pipe) -> None:
    """A process outlives the reader of its log."""
    os.close(pipe.read_fd)
    pipe.write("to nobody")


@pytest.mark.slow
def test_a_node_that_cannot_start_says_why_in_json() -> None:
    """Where the log is JSON, the final error of the process is JSON too."""
    settings = ["--port=0", "--profile=memory", "--set", "log.format=json", "--set", "auth.mode=tokens"]
    command = [*KVCTL, "serve", *settings]
    process = subprocess.run(command, capture_output=True, text=True, check=False, timeout=200)
    assert process.returncode == 1
    (line,) = map(json.loads, process.stderr.splitlines())
    assert line["level"] == "critical"
    assert "kvctl token create" in line["message"]


@pytest.mark.slow
def test_every_line_of_a_node_is_json_and_names_it() -> None:
    """That includes its start and its end, whose words other programs wait for."""
    with running_node({"profile": "memory", "log.format": "json", "log.level": "error"}) as node:
        tag = httpx.get(f"{node.url}/health", timeout=60).json()["node"]
        assert node.stop() == 0
        lines = [json.loads(line) for line in node.lines]
    assert {line["node"] for line in lines} == {tag}
    expected = ["kvcore is ready", "kvcore is stopping", "kvcore has stopped"]
    assert [line["message"].partition(", process ")[0] for line in lines[-3:]] == expected


@pytest.mark.slow
def test_no_part_of_a_request_makes_a_line_or_a_metric_huge() -> None:
    """That holds with the settings that log the most, and also for requests that are refused."""
    text = "z" * 50_000
    names = ("X-Request-Id", "traceparent", "X-Forwarded-For", "Idempotency-Key", "Content-Type", "Host", "Origin")
    settings = {"profile": "memory", "log.level": "debug", "log.requests": "true", "log.keys": "plain"}

    with running_node(settings) as node, httpx.Client(base_url=node.url, timeout=60) as http:
        for method in ("GET", "PUT", "PATCH", "POST", "DELETE"):
            for target in ("/", "/kv/", "/raw?key=", "/kv?", "/keys?prefix=", "/history?key=", "/problems/"):
                http.request(method, target + text)
            for name in names:
                http.request(method, "/kv/a", headers={name: text})
            http.request(method, "/kv", json={"data": {"key": text * 10, "value": 1}})

        assert "z" * 100 not in http.get("/metrics").text
        assert node.stop() == 0
        assert 1000 < max(map(len, node.lines)) < 2000
