"""What a command does with keys, and the arguments that several commands share."""

import re
import time
from collections.abc import Callable, Sequence
from typing import Final

import msgspec

from kvcore.plugin import Draft, Entry, RequestError, Write, detect_media_type
from kvcore_resp.replies import CommandError, Reply

INTEGERS: Final = range(-(2**63), 2**63)
EXPIRY_UNITS: Final = {b"EX": 1000, b"PX": 1, b"EXAT": 1000, b"PXAT": 1}
"""The four ways to give an expiry, with the milliseconds of their unit."""
MISSING_CONDITIONS: Final = (b"IFNE", b"IFDEQ", b"IFDNE")
"""The conditions of `SET` and `DELEX` that Redis has and kvcore lacks."""

_MAX_TTL_MS: Final = 100 * 366 * 86_400_000
_is_integer: Final = re.compile(rb"0|-?[1-9][0-9]{0,18}").fullmatch


class KeyOperation(msgspec.Struct):
    """A command whose arguments are checked.

    Attributes:
        keys: All keys that the command uses, as kvcore names them.
        apply: Takes a `Draft`, and returns the reply. If it raises `RequestError`, it must not have written anything.
        value_keys: The keys whose values `apply` needs. Of other keys, it knows only the existence and the expiry.
        hides_values: The client learns nothing about these values, so a write does not need the scope `read`.
        is_blind: The command writes its keys whatever they have, as a plain `SET`, `MSET` and `DEL` do.
        for_part: Returns the operation for a part of the keys. None: the command must be atomic.
        script: The source, if the operation is a script. Its `apply` also takes an `Allowance`.
    """

    keys: Sequence[str]
    apply: Callable[..., Reply]
    value_keys: Sequence[str] = ()
    hides_values: bool = False
    is_blind: bool = False
    for_part: Callable[[Sequence[str]], KeyOperation] | None = None
    script: bytes | None = None


class Database(msgspec.Struct, frozen=True):
    """A numbered database of Redis, which is a prefix of kvcore. `check_entry` is `Gateway.check_entry`."""

    number: int
    prefix: str
    check_entry: Callable[[str, bytes], None]

    def key(self, name: bytes, value: bytes = b"") -> str:
        """Return kvcore's name for a key. Raise `RequestError` if kvcore cannot store the key, or this value."""
        try:
            key = self.prefix + name.decode()
        except UnicodeDecodeError:
            raise RequestError("kvcore stores only keys in UTF-8: encode a binary key, for example in hex") from None

        self.check_entry(key, value)
        return key

    def build_write(self, name: bytes, value: bytes) -> Write:
        """Return the write of a value without an expiry. Raise `RequestError` if kvcore cannot store it."""
        return Write(self.key(name, value), value, detect_media_type(value, for_write=True))


def build_put(key: str, content: Entry | Write, expires_at_ms: int | None, at_ms: int) -> Write:
    """Return the write that gives a key a value and an expiry. If the expiry has passed at `at_ms`, it is a delete."""
    if expires_at_ms is not None and expires_at_ms <= at_ms:
        return Write(key)
    return Write(key, content.value, content.media_type, expires_at_ms=expires_at_ms)


def write_put(draft: Draft, key: str, content: Write, expires_at_ms: int | None) -> None:
    """Write the result of `build_put`, unless it would delete a missing key. `WATCH` would take that for a change."""
    put = build_put(key, content, expires_at_ms, draft.now_ms)
    if put.value is not None or draft.exists(key):
        draft.write(put)


def now_ms() -> int:
    """Return the milliseconds since 1970."""
    return time.time_ns() // 1_000_000


def parse_integer(word: bytes) -> int:
    """Return a signed 64-bit integer. As in Redis, it has no spaces, no plus, and no leading zeros, and is not -0."""
    if not _is_integer(word) or int(word) not in INTEGERS:
        raise CommandError("value is not an integer or out of range")
    return int(word)


def resolve_expiry(command: str, unit: bytes, amount: int, at_ms: int) -> int:
    """Return an expiry in milliseconds since 1970. `unit` is in `EXPIRY_UNITS`, and a duration begins at `at_ms`."""
    amount_ms = amount * EXPIRY_UNITS[unit]
    expires_at_ms = amount_ms if unit.endswith(b"AT") else at_ms + amount_ms
    if amount_ms not in INTEGERS or expires_at_ms not in INTEGERS:
        raise CommandError(f"invalid expire time in '{command}' command")
    if expires_at_ms > at_ms + _MAX_TTL_MS:
        raise RequestError("an expiry may be at most 100 years away: to keep a key for ever, give it no expiry")
    return expires_at_ms


def parse_expiry(command: str, options: dict[bytes, bytes], at_ms: int) -> int | None:
    """Return the expiry among the options of `SET` or `GETEX`, which must be positive. See `resolve_expiry`."""
    for unit, word in options.items():
        if unit in EXPIRY_UNITS:
            amount = parse_integer(word)
            if amount <= 0:
                raise CommandError(f"invalid expire time in '{command}' command")
            return resolve_expiry(command, unit, amount, at_ms)
    return None


def arity_error(command: str) -> CommandError:
    """Return the error for a wrong number of arguments."""
    return CommandError(f"wrong number of arguments for '{command}' command")
