"""The commands that read and write values. https://redis.io/docs/latest/commands/ defines what each does."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Final

from kvcore.plugin import Draft, Write
from kvcore_resp.operations import (
    EXPIRY_UNITS,
    MISSING_CONDITIONS,
    Database,
    KeyOperation,
    arity_error,
    build_put,
    now_ms,
    parse_expiry,
    parse_integer,
    write_put,
)
from kvcore_resp.replies import OK, CommandError, MissingFeatureError, Reply

_EXPIRIES: Final = {b"KEEPTTL", b"PERSIST", *EXPIRY_UNITS}
# Each option, with the other options that must not come before it.
_GETEX_OPTIONS: Final = dict.fromkeys(_EXPIRIES - {b"KEEPTTL"}, _EXPIRIES)
_SET_OPTIONS: Final[dict[bytes, set[bytes]]] = {
    b"NX": {b"XX"},
    b"XX": {b"NX"},
    b"IFEQ": {b"NX", b"XX"},
    b"GET": set(),
    **dict.fromkeys(_EXPIRIES - {b"PERSIST"}, _EXPIRIES),
}
_MSETEX_OPTIONS: Final = {name: others for name, others in _SET_OPTIONS.items() if name not in (b"IFEQ", b"GET")}
_OPTIONS_WITH_ARGUMENT: Final = {b"IFEQ", *EXPIRY_UNITS}
_KEY_COUNTS: Final = range(1, 2**31)


def get(database: Database, name: bytes) -> KeyOperation:
    """`GET key`."""
    key = database.key(name)
    return KeyOperation([key], partial(_get_value, key), [key])


def mget(database: Database, *names: bytes) -> KeyOperation:
    """`MGET key [key …]`."""
    keys = list(map(database.key, names))
    return KeyOperation(keys, lambda draft: [_get_value(key, draft) for key in keys], keys)


def strlen(database: Database, name: bytes) -> KeyOperation:
    """`STRLEN key`."""
    key = database.key(name)
    return KeyOperation([key], lambda draft: len(_get_value(key, draft) or b""), [key])


def getrange(database: Database, name: bytes, start_word: bytes, end_word: bytes) -> KeyOperation:
    """`GETRANGE key start end` and `SUBSTR`. The range includes its end. A negative position counts from the end."""
    key = database.key(name)
    start = parse_integer(start_word)
    end = parse_integer(end_word)

    def apply(draft: Draft) -> Reply:
        value = _get_value(key, draft) or b""
        if end < start < 0:
            return b""

        first, last = (position if position >= 0 else max(0, len(value) + position) for position in (start, end))
        # A thousand copies of a large value would exist before anything could count their memory.
        return memoryview(value)[first : last + 1]

    return KeyOperation([key], apply, [key])


def set_(database: Database, name: bytes, value: bytes, *words: bytes) -> KeyOperation:
    """`SET key value [NX | XX | IFEQ value] [GET] [EX s | PX ms | EXAT s | PXAT ms | KEEPTTL]`."""
    return _set("set", database.build_write(name, value), _parse_options(words, _SET_OPTIONS))


def setex(command: str, unit: bytes, database: Database, name: bytes, duration: bytes, value: bytes) -> KeyOperation:
    """`SETEX key s value` and `PSETEX key ms value`."""
    return _set(command, database.build_write(name, value), {unit: duration})


def getset(database: Database, name: bytes, value: bytes) -> KeyOperation:
    """`GETSET key value`."""
    return set_(database, name, value, b"GET")


def _set(command: str, write: Write, options: dict[bytes, bytes]) -> KeyOperation:
    key = write.key
    is_blind = options.keys() <= EXPIRY_UNITS.keys()

    def apply(draft: Draft) -> Reply:
        expires_at_ms = parse_expiry(command, options, draft.now_ms)
        current = None if is_blind else draft.get(key)
        if current is None:
            is_allowed = b"XX" not in options and b"IFEQ" not in options
        else:
            is_allowed = b"NX" not in options and options.get(b"IFEQ") in (None, current.value)
            if b"KEEPTTL" in options:
                expires_at_ms = current.expires_at_ms

        if is_allowed:
            write_put(draft, key, write, expires_at_ms)

        if b"GET" in options:
            return None if current is None else current.value
        return OK if is_allowed else None

    parse_expiry(command, options, now_ms())  # so that `MULTI` refuses an expiry beyond kvcore's limit
    needs_value = b"GET" in options or b"IFEQ" in options
    return KeyOperation([key], apply, [key] if needs_value else [], is_blind=is_blind)


def mset(database: Database, *words: bytes) -> KeyOperation:
    """`MSET key value [key value …]`."""
    writes = _parse_pairs("mset", database, words)
    return _write_all(writes, list(writes))


def _write_all(writes: Mapping[str, Write], keys: Sequence[str]) -> KeyOperation:
    def apply(draft: Draft) -> Reply:
        draft.write(*(writes[key] for key in keys))
        return OK

    return KeyOperation(keys, apply, is_blind=True, for_part=partial(_write_all, writes))


def msetnx(database: Database, *words: bytes) -> KeyOperation:
    """`MSETNX key value [key value …]` and `SETNX key value`."""
    writes = _parse_pairs("msetnx", database, words)

    def apply(draft: Draft) -> Reply:
        if any(map(draft.get, writes)):
            return 0
        draft.write(*writes.values())
        return 1

    return KeyOperation(list(writes), apply)


def msetex(database: Database, count_word: bytes, *words: bytes) -> KeyOperation:
    """`MSETEX count key value [key value …] [NX | XX] [EX s | PX ms | EXAT s | PXAT ms | KEEPTTL]`."""
    word_count = 2 * _parse_key_count(count_word)
    if word_count > len(words):
        raise CommandError("wrong number of key-value pairs")

    options = _parse_options(words[word_count:], _MSETEX_OPTIONS)
    parse_expiry("msetex", options, now_ms())  # so that `MULTI` refuses an expiry beyond kvcore's limit
    writes = _parse_pairs("msetex", database, words[:word_count])
    is_blind = options.keys() <= EXPIRY_UNITS.keys()

    def apply(draft: Draft) -> Reply:
        expiries = dict.fromkeys(writes, parse_expiry("msetex", options, draft.now_ms))
        entries = [] if is_blind else list(map(draft.get, writes))
        if (b"NX" in options and any(entries)) or (b"XX" in options and not all(entries)):
            return 0
        if b"KEEPTTL" in options:
            expiries |= {key: entry.expires_at_ms for key, entry in zip(writes, entries, strict=True) if entry}

        puts = [build_put(key, write, expiries[key], draft.now_ms) for key, write in writes.items()]
        # Unlike `SET`, this command creates a key even if its expiry has passed, and `WATCH` notices that.
        draft.write(*(writes[put.key] for put in puts if put.value is None))
        draft.write(*puts)
        return 1

    return KeyOperation(list(writes), apply, is_blind=is_blind)


def _parse_key_count(word: bytes) -> int:
    with suppress(CommandError):
        count = parse_integer(word)
        if count in _KEY_COUNTS:
            return count
    raise CommandError("invalid numkeys value")


def getdel(database: Database, name: bytes) -> KeyOperation:
    """`GETDEL key`."""
    key = database.key(name)

    def apply(draft: Draft) -> Reply:
        value = _get_value(key, draft)
        if value is not None:
            draft.write(Write(key))
        return value

    return KeyOperation([key], apply, [key])


def getex(database: Database, name: bytes, *words: bytes) -> KeyOperation:
    """`GETEX key [EX s | PX ms | EXAT s | PXAT ms | PERSIST]`."""
    key = database.key(name)
    options = _parse_options(words, _GETEX_OPTIONS)
    with suppress(CommandError):  # check only kvcore's limit now, because Redis first looks for the key
        parse_expiry("getex", options, now_ms())

    def apply(draft: Draft) -> Reply:
        current = draft.get(key)
        if current is None:
            return None

        expires_at_ms = parse_expiry("getex", options, draft.now_ms)
        removes_expiry = b"PERSIST" in options and current.expires_at_ms is not None
        if expires_at_ms is not None or removes_expiry:
            draft.write(build_put(key, current, expires_at_ms, draft.now_ms))
        return current.value

    return KeyOperation([key], apply, [key])


def _get_value(key: str, draft: Draft) -> bytes | None:
    entry = draft.get(key)
    return None if entry is None else entry.value


def _parse_pairs(command: str, database: Database, words: Sequence[bytes]) -> dict[str, Write]:
    """Return the last write of each key."""
    if len(words) % 2:
        raise arity_error(command)
    return {write.key: write for write in map(database.build_write, words[::2], words[1::2], strict=True)}


def _parse_options(words: Sequence[bytes], conflicts: Mapping[bytes, set[bytes]]) -> dict[bytes, bytes]:
    """Return options in upper case, each with its argument or with empty bytes. An option may be repeated."""
    options: dict[bytes, bytes] = {}
    remaining = iter(words)
    for word in remaining:
        option = word.upper()
        if option in MISSING_CONDITIONS and conflicts is _SET_OPTIONS:
            raise MissingFeatureError("of the comparisons of SET, kvcore has only IFEQ", b"set", option)

        argument = next(remaining, None) if option in _OPTIONS_WITH_ARGUMENT else b""
        if argument is None or option not in conflicts or conflicts[option] & (options.keys() - {option}):
            raise CommandError
        options[option] = argument
    return options
