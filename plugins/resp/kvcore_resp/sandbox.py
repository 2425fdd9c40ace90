"""Runs Lua with `sandbox.lua`, and converts values as Redis does (https://redis.io/docs/latest/develop/programmability/lua-api/).

Python starts a script, and resumes it with the reply to each of its calls. Each step returns one of these:

    "call", words…          the script calls a command
    "return", value         the script has ended
    "error", text, line     the script has raised an error
    "invalid", text         the source does not compile
    "stopped", reason       "time", "memory", "depth", or the name of a function that kvcore lacks

This is Lua 5.2, because a script can crash Lua 5.1, and later versions have other numbers.
"""

import math
import threading
import time
from collections.abc import Callable, Sequence
from decimal import Decimal
from importlib.resources import files
from typing import Any, Final

from lupa import lua52  # type: ignore[import-untyped]  # it has no types

from kvcore.plugin import RequestError
from kvcore_resp.allowance import Allowance, ScriptTimeoutError
from kvcore_resp.operations import INTEGERS
from kvcore_resp.replies import CommandError, MissingFeatureError, Reply, reply_bytes

_MAX_BYTES: Final = 4 << 20
"""The memory of a script. `sandbox.lua` checks it every few instructions."""
_MAX_HEAP_BYTES: Final = 3 * _MAX_BYTES
"""No step can take more. The difference leaves room for its arguments, because lupa aborts if they do not fit."""
_MAX_WORDS: Final = 8000
"""The arguments of a script or of a call. `unpack` has this limit in Redis."""
_MAX_DEPTH: Final = 32
_RESP3_FIELDS: Final = (b"double", b"big_number", b"verbatim_string", b"map", b"set")


class Sandbox:
    """One interpreter for all scripts of a node. Any thread may call it."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._lua = lua52.LuaRuntime(encoding=None, register_eval=False, register_builtins=False, max_memory=0)
        source = files(__package__).joinpath("sandbox.lua").read_bytes()
        self._start, self._resume, self._reset = self._lua.execute(
            source, time.thread_time, _MAX_BYTES, _MAX_WORDS, name="=kvcore"
        )

    def check(self, source: bytes) -> None:
        """Raise `CommandError` if a script does not compile."""
        with self._lock:
            _check_compiled(self._step(self._start, source))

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
        if len(keys) + len(arguments) > _MAX_WORDS or sum(map(len, [*keys, *arguments])) > _MAX_BYTES:
            raise _memory_error()

        with self._lock, allowance:
            try:
                tables = self._to_lua(keys), self._to_lua(arguments)
                step = self._step(self._start, source, *tables, allowance.cpu_deadline_s)
                _check_compiled(step)
                while step[0] == b"call":
                    reply = _answer(step[1:], call, allowance)
                    step = self._step(self._resume, self._to_lua(reply))
                return _finish(step, digest, allowance)
            finally:
                self._reset()

    def _step(self, function: Callable[..., Any], *arguments: object) -> Any:
        """Call Lua with a limit on its heap, and return a tuple."""
        self._lua.set_max_memory(_MAX_HEAP_BYTES)
        try:
            result = function(*arguments)
        except lua52.LuaMemoryError:
            raise _memory_error() from None
        finally:
            self._lua.set_max_memory(0)  # no limit
        return result if isinstance(result, tuple) else (result,)

    def _to_lua(self, reply: Reply) -> Any:
        if isinstance(reply, bytes):
            return reply
        if isinstance(reply, int):
            return float(reply)
        if isinstance(reply, str):
            return self._lua.table_from({b"ok": reply.encode()})
        if isinstance(reply, CommandError):
            return self._lua.table_from({b"err": f"{reply.prefix} {reply}".encode()})
        if isinstance(reply, list | tuple):
            return self._lua.table_from([False if item is None else item for item in reply])
        return False


def _check_compiled(step: Any) -> None:
    if step[0] != b"invalid":
        return

    problem = step[1].decode(errors="replace")
    if "invalid escape sequence" in problem or problem.endswith("near 'goto'"):  # Lua 5.1 allows these
        raise MissingFeatureError(f"the Lua 5.2 of kvcore cannot compile this script: {problem}", b"eval", b"syntax")
    raise CommandError(f"Error compiling script (new function): {problem}")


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

    if reply_bytes(reply) > _MAX_BYTES:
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


def _finish(step: Any, digest: bytes, allowance: Allowance) -> Reply:
    match step:
        case b"return", value:
            return _to_reply(value, allowance, 0)
        case b"error", text, line:
            allowance.take(4 * len(text))  # as a string
            return _to_error(text + b" script: %b, on @user_script%b." % (digest, b":%d" % line if line else b""))
        case _, b"time":
            raise ScriptTimeoutError
        case _, b"memory":
            raise _memory_error()
        case _, b"depth":
            raise RequestError("a script has nested too many calls of pcall")
    raise MissingFeatureError(f"the scripts of kvcore do not have {step[1].decode()}", b"eval", step[1].strip(b"_"))


def _to_reply(value: Any, allowance: Allowance, depth: int) -> Reply:
    allowance.take(len(value) if isinstance(value, bytes) else 0)
    if isinstance(value, bytes):
        return value
    if isinstance(value, bool):
        return 1 if value else None
    if isinstance(value, int | float):
        return int(value) if INTEGERS.start <= value < INTEGERS.stop else INTEGERS.start  # as C does on x86-64
    if lua52.lua_type(value) != "table":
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
            return _to_error(text) if field == b"err" else _to_line(text)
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
    return RequestError(f"a script may use {_MAX_BYTES} bytes of memory, and get or pass {_MAX_WORDS} arguments")
