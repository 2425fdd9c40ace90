"""Runs scripts, and converts values as Redis does (https://redis.io/docs/latest/develop/programmability/lua-api/).

Scripts of different grants never share an interpreter. So if a bug in Lua lets a script see or change what other
scripts have left, these are only scripts that could use the same keys.
"""

import math
import threading
from collections.abc import Callable, Sequence
from decimal import Decimal
from typing import Any, Final

from kvcore.plugin import Grant, RequestError
from kvcore_resp.allowance import Allowance, ScriptTimeoutError
from kvcore_resp.interpreter import MAX_BYTES, MAX_IDLE_BYTES, MAX_WORDS, Interpreter, Yield, is_table
from kvcore_resp.memory import ERROR_BYTES
from kvcore_resp.operations import INTEGERS
from kvcore_resp.replies import CommandError, MissingFeatureError, Reply, reply_bytes

_MAX_INTERPRETERS: Final = 64
"""With `MAX_IDLE_BYTES` and their sources, they take at most 48 MiB. Creating one takes about 2 ms."""
_MAX_DEPTH: Final = 32
_RESP3_FIELDS: Final = (b"double", b"big_number", b"verbatim_string", b"map", b"set")


class Sandbox:
    """The interpreters of a node. Any thread may call it, and one script runs at a time."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._interpreters: dict[Grant, Interpreter] = {}  # the least recently used first

    def check(self, source: bytes, allowance: Allowance) -> None:
        """Raise `RequestError` if a script does not compile."""
        with self._lock:
            interpreter = self._take_interpreter(allowance.grant)
            try:
                with allowance:
                    interpreter.compile(source)
            finally:
                self._keep_interpreter(allowance.grant, interpreter)

    def run(
        self,
        source: bytes,
        digest: bytes,
        keys: Sequence[bytes],
        arguments: Sequence[bytes],
        call: Callable[[list[bytes]], Reply],
        allowance: Allowance,
    ) -> Reply:
        """Run a script, and return its reply or its own error. `call` runs a command, and may raise `CommandError`.

        Raises:
            RequestError: the script does not compile, or kvcore cannot run it as Redis would.
        """
        if len(keys) + len(arguments) > MAX_WORDS or sum(map(len, [*keys, *arguments])) > MAX_BYTES:
            raise _memory_error()

        with self._lock:
            # A new interpreter does not count as time of the script, or the first script of a grant would be slow.
            interpreter = self._take_interpreter(allowance.grant)
            try:
                with allowance:
                    result = interpreter.start(source, keys, arguments, allowance.cpu_deadline_s)
                    while result[0] == b"call":
                        result = interpreter.resume(_answer(result[1:], call, allowance))
                    return _finish(result, digest, allowance)
            finally:
                result = ()  # so that Lua can free a table that the script has returned
                self._keep_interpreter(allowance.grant, interpreter)

    def _take_interpreter(self, grant: Grant) -> Interpreter:
        return self._interpreters.pop(grant, None) or Interpreter()

    def _keep_interpreter(self, grant: Grant, interpreter: Interpreter) -> None:
        """Keep an interpreter for the next script of its grant, unless it has stayed large."""
        interpreter.reset()
        if interpreter.size_bytes <= MAX_IDLE_BYTES:
            self._interpreters[grant] = interpreter

        if len(self._interpreters) > _MAX_INTERPRETERS:
            del self._interpreters[next(iter(self._interpreters))]


def _answer(values: Sequence[object], call: Callable[[list[bytes]], Reply], allowance: Allowance) -> Reply:
    """Return the reply to a call of the script."""
    allowance.check_time()
    try:
        words = list(map(_to_word, values))
        allowance.take(sum(map(len, words)))
        if not words:
            raise CommandError("Please specify at least one argument for this redis lib call")
        reply = call(words)
    except CommandError as error:
        return error.with_traceback(None)

    if reply_bytes(reply) > MAX_BYTES:
        raise _memory_error()
    return reply


def _to_word(value: object) -> bytes:
    if isinstance(value, bytes):
        return value
    if isinstance(value, bool) or not isinstance(value, int | float):
        raise CommandError("Lua redis lib command arguments must be strings or integers")
    return _format_number(float(value)).encode()


def _format_number(number: float) -> str:
    """Return the shortest text for a number, with an exponent wherever Redis 8 writes one."""
    if not math.isfinite(number):
        return str(number)
    if number.is_integer() and abs(number) <= 2**62:
        return str(int(number))

    decimal = Decimal(repr(number)).normalize()
    last_exponent = int(decimal.as_tuple().exponent)
    is_plain = -7 < last_exponent < 8 or (last_exponent < 0 and abs(decimal.adjusted()) < 4)
    return format(decimal, "f" if is_plain else "e")


def _finish(result: Yield, digest: bytes, allowance: Allowance) -> Reply:
    match result:
        case b"return", value:
            return _to_reply(value, allowance, 0)
        case b"error", text, line:
            allowance.take(4 * len(text))  # as a string
            place = b" script: %b, on @user_script%b." % (digest, b":%d" % line if line else b"")
            return _to_error(text.partition(b"\0")[0] + place)
        case _, b"time":
            raise ScriptTimeoutError
        case _, b"memory":
            raise _memory_error()
        case _, b"depth":
            raise RequestError("a script has nested too many calls of pcall")
    raise MissingFeatureError(f"the scripts of kvcore do not have {result[1].decode()}", b"eval", result[1].strip(b"_"))


def _to_reply(value: Any, allowance: Allowance, depth: int) -> Reply:
    allowance.take(len(value) if isinstance(value, bytes) else 0)
    if isinstance(value, bytes):
        return value
    if isinstance(value, bool):
        return 1 if value else None
    if isinstance(value, int | float):
        return int(value) if INTEGERS.start <= value < INTEGERS.stop else INTEGERS.start  # as C does on x86-64
    if not is_table(value):
        return None
    if depth == _MAX_DEPTH:
        raise RequestError(f"the reply of a script may have {_MAX_DEPTH} levels")
    return _table_to_reply(value, allowance, depth)


def _table_to_reply(table: Any, allowance: Allowance, depth: int) -> Reply:
    allowance.check_time()
    if next(iter(table), None) is None:  # this includes the proxies, whose other fields cannot be read safely
        return []

    for field in (b"err", b"ok"):
        text = table[field]
        if isinstance(text, bytes):
            allowance.take(4 * len(text))  # as a string
            if field == b"ok":
                return _to_line(text)

            allowance.error_bytes += ERROR_BYTES
            return _to_error(text)
    if any(table[field] is not None for field in _RESP3_FIELDS):
        raise MissingFeatureError("a script cannot return the types of RESP3", b"eval", b"typed-reply")

    items: list[Reply] = []
    while (item := table[len(items) + 1]) is not None:
        items.append(_to_reply(item, allowance, depth + 1))
    return items


def _to_line(text: bytes) -> str:
    """Return a text without line breaks, which would begin another reply."""
    return text.partition(b"\0")[0].replace(b"\r", b" ").replace(b"\n", b" ").decode(errors="replace")


def _to_error(text: bytes) -> CommandError:
    prefix, _, message = _to_line(text.strip(b"\r\n")).partition(" ")
    return CommandError(message, prefix)


def _memory_error() -> RequestError:
    return RequestError(f"a script may use {MAX_BYTES} bytes of memory, and get or pass {MAX_WORDS} arguments")
