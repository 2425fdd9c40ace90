"""One Lua interpreter, which runs `sandbox.lua`.

This is Lua 5.4, because a script can crash the compilers of Lua 5.1 and 5.2, which nobody maintains. `dialect` gives a
script the results of Redis's Lua 5.1. Lua 5.5 would change some of those results, such as the length of `{1, nil, 3}`.

Python starts a script, and resumes it with the reply to each of its calls. Each time, Lua returns a `Yield`:

    "call", words…          the script calls a command
    "return", value         the script has ended
    "error", text, line     the script has raised an error. The line is False if it is not known.
    "stopped", reason       "time", "memory", "depth", or the name of a function that kvcore lacks
"""

import time
import weakref
from collections.abc import Callable, Sequence
from importlib.resources import files
from typing import Any, Final, NoReturn

from lupa import lua54  # type: ignore[import-untyped]  # it has no types

from kvcore_resp.dialect import translate
from kvcore_resp.replies import CommandError, MissingFeatureError, Reply

MAX_BYTES: Final = 4 << 20
"""The memory of a script. `sandbox.lua` checks it every few instructions."""
MAX_WORDS: Final = 8000
"""The arguments of a script or of a call. `unpack` has this limit in Redis."""
MAX_IDLE_BYTES: Final = 512 << 10
"""The memory that an interpreter may keep between two scripts."""
_MAX_HEAP_BYTES: Final = 3 * MAX_BYTES
"""No single instruction can take more. The difference leaves room for garbage, and for a string that is being built."""

_MAX_COMPILED_SCRIPTS: Final = 16

_PROLOGUE: Final = b"local _ENV, _kvFloat, _kvMod = environment, float, modulo; "
"""Hides the real globals from a script. Lua's `load` could do that too, but it also takes bytecode."""
_SANDBOX: Final = files(__package__).joinpath("sandbox.lua").read_bytes()
_DIALECT: Final = files(__package__).joinpath("dialect.lua").read_bytes()

type Yield = tuple[Any, ...]


class Interpreter:
    """Runs one script at a time. After each script, call `reset`."""

    def __init__(self) -> None:
        self._lua = lua54.LuaRuntime(
            encoding=None,
            register_eval=False,
            register_builtins=False,
            attribute_handlers=(_refuse_attribute, _refuse_attribute),
            max_memory=0,  # no limit, until `sandbox.lua` sets one
        )
        self._compiled: dict[bytes, Any] = {}  # by source, the oldest first
        owner = weakref.proxy(self)  # a reference cycle would keep a dropped interpreter until a garbage collection

        def limit_heap(is_limited: bool) -> None:
            owner._lua.set_max_memory(_MAX_HEAP_BYTES if is_limited else 0)  # noqa: SLF001 - this is `self`

        build_dialect = self._lua.compile(_DIALECT, name="=kvcore", mode="t")
        arguments = build_dialect, time.thread_time, limit_heap, MAX_BYTES, MAX_IDLE_BYTES, MAX_WORDS
        self._start, self._step, self._reset = self._lua.execute(_SANDBOX, *arguments, name="=kvcore", mode="t")

    @property
    def size_bytes(self) -> int:
        """The memory that Lua has allocated."""
        size_bytes: int = self._lua.get_memory_used(total=True)
        return size_bytes

    def compile(self, source: bytes) -> Any:
        """Return a script as a function of Lua.

        Raises:
            CommandError: the source does not compile.
            MissingFeatureError: the source does not compile, although it may in Redis.
        """
        script, problem = self._compile(translate(source))
        if not problem:
            return script

        _, own_problem = self._compile(source)  # the message should quote the script, and not its translation
        if own_problem and not own_problem.endswith("near 'goto'"):  # in Lua 5.1, that is an ordinary name
            raise CommandError(f"Error compiling script (new function): {own_problem}")
        raise MissingFeatureError(f"the Lua 5.4 of kvcore cannot compile this script: {problem}", b"eval", b"syntax")

    def _compile(self, source: bytes) -> tuple[Any, str]:
        """Return the function, or else the problem. A chained error would keep the script's arguments in a cycle."""
        try:
            return self._lua.compile(_PROLOGUE + source, name=b"@user_script", mode=b"t"), ""
        except (lua54.LuaSyntaxError, lua54.LuaMemoryError) as error:  # lupa chooses by the words of the message
            return None, error.args[0].decode(errors="replace")

    def start(self, source: bytes, keys: Sequence[bytes], arguments: Sequence[bytes], deadline_s: float) -> Yield:
        """Run a script up to its first call. `deadline_s` is by `time.thread_time`. Raise the errors of `compile`."""
        script = self._compiled.get(source)
        if script is None:  # a function can run again, because `_PROLOGUE` gives each run its own `_ENV`
            script = self._compiled[source] = self.compile(source)
            if len(self._compiled) > _MAX_COMPILED_SCRIPTS:
                del self._compiled[next(iter(self._compiled))]

        return self._run(self._start, script, self._lua.table_from(keys), self._lua.table_from(arguments), deadline_s)

    def resume(self, reply: Reply) -> Yield:
        """Give the script the reply to its call, and run it up to its next call."""
        return self._run(self._step, self._to_lua(reply))

    def reset(self) -> None:
        """Free the memory of the last script, except for values that Python still refers to."""
        self._reset()

    def _run(self, function: Callable[..., Any], *arguments: object) -> Yield:
        try:
            result = function(*arguments)
        except lua54.LuaMemoryError:
            return b"stopped", b"memory"
        finally:
            self._lua.set_max_memory(0)  # after an error, `sandbox.lua` may not have removed the limit
        return result if isinstance(result, tuple) else (result,)

    def _to_lua(self, reply: Reply) -> Any:
        if isinstance(reply, bytes):
            return reply
        if isinstance(reply, int):
            return float(reply)
        if isinstance(reply, str):
            return self._lua.table_from({b"ok": reply.encode()})
        if isinstance(reply, memoryview):
            return bytes(reply)
        if isinstance(reply, CommandError):
            return self._lua.table_from({b"err": f"{reply.prefix} {reply}".encode()})
        if isinstance(reply, list | tuple):
            return self._lua.table_from(list(map(self._to_lua, reply)))
        return False


def is_table(value: object) -> bool:
    """Return True if a value is a table of Lua."""
    return bool(lua54.lua_type(value) == "table")


def _refuse_attribute(*_: object) -> NoReturn:
    raise AttributeError
