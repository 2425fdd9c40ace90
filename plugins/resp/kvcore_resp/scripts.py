"""`EVAL`, `EVALSHA` and `SCRIPT`. A script is one operation on its `KEYS`. `allowance` has its limits."""

import hashlib
import re
import threading
from collections.abc import Sequence
from functools import partial
from typing import Final

from kvcore.plugin import ZERO, Draft, Entry, RequestError, UnreadableValueError, Write
from kvcore_resp.allowance import Allowance
from kvcore_resp.commands import COMMANDS, Command, KeyCommand, SessionCommand, has_arity
from kvcore_resp.handshake import format_time, subcommand_error
from kvcore_resp.operations import Database, KeyOperation, arity_error, parse_integer
from kvcore_resp.replies import OK, CommandError, MissingFeatureError, NoScriptError, Reply, quote
from kvcore_resp.sandbox import Sandbox
from kvcore_resp.state import State
from kvcore_resp.storage import RespCaller

_MAX_SOURCE_BYTES: Final = 16 << 10
"""No limit on time can stop Lua's compiler, whose work can grow with the square of this size."""
_MAX_KEPT_SCRIPTS: Final = 500
_STORED_TTL_S: Final = 30 * 86_400
_is_digest: Final = re.compile(rb"[0-9a-f]{40}").fullmatch


def build_commands() -> dict[bytes, Command]:
    """Return the rows for the table of commands."""
    scripts = _Scripts()
    return {
        b"eval": KeyCommand(-3, "write", scripts.eval, needs_read_and_write=True),
        b"evalsha": KeyCommand(-3, "write", scripts.evalsha, needs_read_and_write=True, prepare=scripts.fetch),
        b"script": SessionCommand(-2, "write", scripts.script, in_multi="hold-reply", needs_read_and_write=True),
    }


class _Scripts:
    """The scripts that this node has used most recently, and the sandbox that runs them."""

    def __init__(self) -> None:
        self._sandbox = Sandbox()
        self._sources: dict[bytes, bytes] = {}  # by digest, the least recently used first
        self._lock = threading.Lock()  # a large command is built in a thread

    def eval(self, database: Database, source: bytes, *words: bytes) -> KeyOperation:
        """`EVAL script count [key …] [argument …]`."""
        _check_source(source)
        digest = _hash(source)
        operation = self._build(database, source, digest, *words)
        self._keep(digest, source)
        return operation

    def evalsha(self, database: Database, digest: bytes, *words: bytes) -> KeyOperation:
        """`EVALSHA digest count [key …] [argument …]`."""
        digest = digest.lower()
        source = self._sources.get(digest)
        if source is None:
            raise NoScriptError

        self._keep(digest, source)
        return self._build(database, source, digest, *words)

    async def script(self, state: State, caller: RespCaller, subcommand: bytes, *words: bytes) -> Reply:
        """`SCRIPT LOAD script` and `SCRIPT EXISTS digest [digest …]`."""
        match subcommand.upper(), words:
            case b"LOAD", (source,):
                return await self._load(state, caller, source)
            case b"EXISTS", (_, *_):
                state.storage.check_key_count(len(words))
                return [int(await self.fetch(state, caller, digest)) for digest in words]
            case b"LOAD" | b"EXISTS", _:
                raise arity_error(f"script|{subcommand.decode().lower()}")
        raise subcommand_error(b"script", subcommand)

    async def fetch(self, state: State, caller: RespCaller, digest: bytes) -> bool:
        """Return True if this node has a script. If necessary, read the script from the store."""
        digest = digest.lower()
        if digest in self._sources or not _is_digest(digest):
            return digest in self._sources

        try:
            source = await state.storage.load_own(_get_stored_name(digest), caller)
        except UnreadableValueError:
            return False  # after NOSCRIPT, the client loads the script again, which replaces the damaged value
        if source is None or _hash(source) != digest:
            return False

        _check_source(source)
        self._keep(digest, source)
        return True

    async def _load(self, state: State, caller: RespCaller, source: bytes) -> Reply:
        def compile_source(_: Draft, allowance: Allowance) -> Reply:
            self._sandbox.check(source, allowance)
            return None

        _check_source(source)
        # As an operation, the compiler takes turns with other work.
        error = await state.storage.write(KeyOperation((), compile_source, script=source), caller)
        if error is not None:
            return error

        digest = _hash(source)
        await state.storage.save_own(_get_stored_name(digest), source, _STORED_TTL_S, caller)
        self._keep(digest, source)
        return digest

    def _keep(self, digest: bytes, source: bytes) -> None:
        with self._lock:
            self._sources.pop(digest, None)
            self._sources[digest] = source
            if len(self._sources) > _MAX_KEPT_SCRIPTS:
                del self._sources[next(iter(self._sources))]

    def _build(
        self, database: Database, source: bytes, digest: bytes, count_word: bytes, *words: bytes
    ) -> KeyOperation:
        count = parse_integer(count_word)
        if count < 0:
            raise CommandError("Number of keys can't be negative")
        if count > len(words):
            raise CommandError("Number of keys can't be greater than number of args")

        names, arguments = words[:count], words[count:]
        keys = list(map(database.key, dict.fromkeys(names)))

        def apply(draft: Draft, allowance: Allowance) -> Reply:
            own_draft = _ScriptDraft(draft, keys)
            reply = self._sandbox.run(source, digest, names, arguments, partial(_call, database, own_draft), allowance)
            draft.write(*own_draft.writes.values())
            return reply

        return KeyOperation(keys, apply, keys, script=source)


class _ScriptDraft:
    """Holds back the writes of a script, so that a script which kvcore stops has changed nothing."""

    def __init__(self, draft: Draft, keys: Sequence[str]) -> None:
        self.now_ms = draft.now_ms
        self.keys = frozenset(keys)
        self.writes: dict[str, Write] = {}
        self._draft = draft

    def get(self, key: str) -> Entry | None:
        write = self.writes.get(key)
        if write is None:
            return self._draft.get(key)
        return None if write.value is None else write.build_entry(ZERO, self.now_ms)

    def exists(self, key: str) -> bool:
        return self.writes[key].value is not None if key in self.writes else self._draft.exists(key)

    def write(self, *writes: Write) -> None:
        for write in writes:
            self.writes[write.key] = write


def _call(database: Database, draft: _ScriptDraft, words: list[bytes]) -> Reply:
    """Run a command for a script."""
    name = words[0].lower()
    command = COMMANDS.get(name)
    if command is None:
        raise MissingFeatureError(f"unknown command {quote(words[0])} in a script", b"eval", name)
    if name == b"select" and words[1:] == [b"%d" % database.number]:  # some locks begin each script with this
        return OK
    if isinstance(command, SessionCommand) and command.in_script is None:
        raise MissingFeatureError(f"kvcore does not allow {quote(words[0])} in a script", b"eval", name)
    if not has_arity(command, len(words)):
        raise CommandError("Wrong number of args calling Redis command from script")
    if name == b"time":  # as in Redis, a script has one time, by which its keys expire too
        return format_time(1000 * draft.now_ms)
    if isinstance(command, SessionCommand):
        return command.in_script and command.in_script(*words[1:])

    operation = command.build(database, *words[1:])
    if not draft.keys.issuperset(operation.keys):
        raise RequestError("a script may use only the keys that it gets in KEYS")
    return operation.apply(draft)


def _check_source(source: bytes) -> None:
    if len(source) > _MAX_SOURCE_BYTES:
        raise RequestError(f"a script may have {_MAX_SOURCE_BYTES} bytes")
    if source.startswith(b"#!"):
        raise MissingFeatureError("a script cannot have flags: remove its first line", b"eval", b"flags")


def _hash(source: bytes) -> bytes:
    return hashlib.sha1(source, usedforsecurity=False).hexdigest().encode()


def _get_stored_name(digest: bytes) -> str:
    return f"scripts/{digest.decode()}"
