"""Replies, and their encoding in RESP2 and RESP3.

Only an error that Redis itself would give may begin with `ERR`, because phpredis returns `false` for such an error
instead of raising it. A rate limiter would then let every request pass. So raise `CommandError` for the errors of
Redis, `MissingFeatureError` for what kvcore lacks, and `RequestError` for its limits.
"""

import re
from collections.abc import Sequence
from typing import Final

from kvcore.plugin import (
    DamagedStoreError,
    ForbiddenError,
    KvcoreError,
    RequestError,
    UnauthenticatedError,
    UnavailableError,
    UnsupportedError,
)

OK: Final = "OK"

_BULK_TYPES: Final = (bytes, memoryview)
_HTTP_ADVICE: Final = re.compile(r"^operation \d+: |; without an Idempotency-Key.*")
"""The parts of the service's messages that would mean nothing to a Redis client."""
_is_plausible_name: Final = re.compile(rb"[a-z][a-z._-]{1,23}|redis\.\w{1,24}", re.IGNORECASE).fullmatch
"""Anything else could be a token or a value that somebody has pasted into `redis-cli`.

The log and the metrics keep these names, so each alternative must limit the length.
"""


class CommandError(RequestError):
    """An error of Redis. Clients choose their exception by its `prefix`."""

    def __init__(self, message: str = "syntax error", prefix: str = "ERR") -> None:
        super().__init__(message)
        self.prefix = prefix


class NoScriptError(CommandError):
    """This node does not have the script of an `EVALSHA`."""

    def __init__(self) -> None:
        super().__init__("No matching script. Please use EVAL.", "NOSCRIPT")


class MissingFeatureError(UnsupportedError):
    """kvcore lacks what `words` name: a command, or a command with a subcommand or an option.

    Attributes:
        feature: The name for the log and the metrics, such as "client list".
        is_probe: The client only asks what kind of server this is, and expects a refusal.
    """

    def __init__(self, message: str, *words: bytes, is_probe: bool = False) -> None:
        super().__init__(message)
        self.is_probe = is_probe
        self.feature = b" ".join(words).decode().lower() if all(map(_is_plausible_name, words)) else "other"


class WrongPasswordError(UnauthenticatedError):
    """The token in `AUTH` or `HELLO` is not valid."""


class Text(bytes):
    """Text for people, which RESP3 calls a verbatim string."""

    def to_resp3(self) -> bytes:
        """Return the reply in RESP3."""
        return b"=%d\r\ntxt:%b\r\n" % (len(b"txt:") + len(self), self)


class Double(bytes):
    """The text of a number. It is a double in RESP3, and a bulk string in RESP2 and for scripts."""

    def to_resp3(self) -> bytes:
        """Return the reply in RESP3."""
        return b",%b\r\n" % self


class NullArray:
    """The reply to an `EXEC` after a watched key has changed."""


type Reply = bytes | memoryview | str | int | Sequence[Reply] | dict[bytes, Reply] | NullArray | KvcoreError | None
"""`bytes` and `memoryview` are bulk strings, and `str` is a simple string such as "OK"."""


def encode(reply: Reply, protocol: int) -> bytes:
    """Return a reply in version 2 or 3 of the protocol."""
    if isinstance(reply, bytes):
        if protocol == 3 and isinstance(reply, (Text, Double)):
            return reply.to_resp3()
        return b"$%d\r\n%b\r\n" % (len(reply), reply)
    if isinstance(reply, str):
        return b"+%b\r\n" % reply.encode()
    if isinstance(reply, int):
        return b":%d\r\n" % reply
    if reply is None:
        return b"$-1\r\n" if protocol == 2 else b"_\r\n"
    if isinstance(reply, memoryview):
        return b"".join([b"$%d\r\n" % len(reply), reply, b"\r\n"])
    if isinstance(reply, NullArray):
        return b"*-1\r\n" if protocol == 2 else b"_\r\n"
    if isinstance(reply, KvcoreError):
        # A line break would begin another reply. Do not split the text, because a script can give it a million lines.
        text = _describe(reply).encode(errors="replace")
        return b"-%b\r\n" % text.replace(b"\r\n", b" ").replace(b"\r", b" ").replace(b"\n", b" ")

    if isinstance(reply, dict):
        header = b"*%d\r\n" % (2 * len(reply)) if protocol == 2 else b"%%%d\r\n" % len(reply)
        return header + b"".join(encode(item, protocol) for pair in reply.items() for item in pair)

    # Most long arrays hold plain strings, and a call for each would take twice as long.
    items = [b"$%d\r\n%b\r\n" % (len(item), item) if type(item) is bytes else encode(item, protocol) for item in reply]
    return b"".join([b"*%d\r\n" % len(reply), *items])


def reply_bytes(reply: Reply) -> int:
    """Return the size of the values in a reply. A value counts as often as it appears."""
    if isinstance(reply, _BULK_TYPES):
        return len(reply)
    return sum(map(reply_bytes, reply)) if isinstance(reply, list) else 0


def repeated_bytes(replies: list[Reply]) -> int:
    """Return how much larger replies become when they are encoded, because of repeated values or ranges."""
    items = (item for reply in replies for item in (reply if isinstance(reply, list) else [reply]))
    sizes = {id(item): len(item) for item in items if isinstance(item, bytes)}
    return reply_bytes(replies) - sum(sizes.values())


def quote(word: bytes) -> str:
    """Return the beginning of a client's word in quotes, without control characters."""
    return repr(word[:64]).removeprefix("b")


def get_prefix(error: KvcoreError) -> str:
    """Return the first word of an error. Clients choose their exception by it, and some repeat `TRYAGAIN`."""
    if error.outcome == "unknown":
        return "UNCERTAIN"
    if isinstance(error, CommandError):
        return error.prefix
    if isinstance(error, UnauthenticatedError):
        return "WRONGPASS" if isinstance(error, WrongPasswordError) else "NOAUTH"
    if isinstance(error, ForbiddenError):
        return "NOPERM"
    if isinstance(error, UnavailableError) and not isinstance(error, DamagedStoreError):
        return "TRYAGAIN"
    return "UNSUPPORTED" if isinstance(error, UnsupportedError) else "REFUSED"


def _describe(error: KvcoreError) -> str:
    message = str(error)
    if error.outcome == "unknown":
        message = _HTTP_ADVICE.sub("", message) + "; the write may have been applied"
    elif isinstance(error, ForbiddenError):
        message = message.replace("GET /whoami", "kvctl whoami") + "; check the number of the database too"
    elif not isinstance(error, CommandError | MissingFeatureError | UnauthenticatedError):
        message = _HTTP_ADVICE.sub("", message) + "; nothing was changed"
    return f"{get_prefix(error)} {message}" if message else get_prefix(error)
