"""Reading the answers of a node."""

from __future__ import annotations

import re
from collections import OrderedDict
from collections.abc import Callable
from datetime import datetime
from threading import Lock
from typing import Any, Final, TypeVar

import httpx
import msgspec

from kvcore.errors import KvcoreError, RequestError, UnavailableError
from kvcore.model import VERSION_PATTERN
from kvcore.wire.problems import Problem, error_of

__all__ = (
    "Memory",
    "expiry_of",
    "foreign",
    "has_problem",
    "media_type_of",
    "parsed",
    "reading",
    "refuse",
    "retry_after_s",
    "version_of",
)

T = TypeVar("T")

_ETAG: Final = re.compile(f'(?:W/)?"({VERSION_PATTERN})"')


class Memory:
    """The newest known versions of the keys that a session used last."""

    def __init__(self, max_keys: int) -> None:
        self._max_keys = max_keys
        self._versions: OrderedDict[str, str] = OrderedDict()
        self._lock = Lock()

    def note(self, key: str, version: str) -> None:
        """Remember a version, unless a newer one is known."""
        if not self._max_keys:
            return
        with self._lock:
            self._versions[key] = max(version, self._versions.pop(key, ""))
            if len(self._versions) > self._max_keys:
                self._versions.popitem(last=False)

    def newest(self, key: str) -> str:
        """Return the newest known version of a key, or an empty string."""
        with self._lock:
            return self._versions.get(key, "")


def reading(type_: type[T]) -> Callable[[httpx.Response], T]:
    """Return a function that returns the JSON body of an answer, or raises the error that the answer means."""

    def read(answer: httpx.Response) -> T:
        refuse(answer)
        return parsed(answer, type_)

    return read


def parsed(answer: httpx.Response, type_: type[T]) -> T:
    """Return the JSON body of an answer.

    Raises:
        RequestError, UnavailableError: the answer is not from a node.
    """
    try:
        return msgspec.json.decode(answer.content, type=type_)
    except (msgspec.MsgspecError, UnicodeDecodeError):
        raise foreign(answer) from None


def refuse(answer: httpx.Response) -> None:
    """Raise the error that an answer means, unless the request succeeded."""
    if not answer.is_success:
        raise error_of(_problem(answer), version=version_of(answer), retry_after_s=retry_after_s(answer))


def has_problem(answer: httpx.Response, name: str) -> bool:
    """Return True if an answer is this problem.

    Raises:
        RequestError, UnavailableError: the answer is an error, but not from a node.
    """
    return answer.is_error and _problem(answer).type == f"/problems/{name}"


def _problem(answer: httpx.Response) -> Problem:
    if media_type_of(answer) != "application/problem+json":
        raise foreign(answer)
    return parsed(answer, Problem)


def foreign(answer: httpx.Response) -> KvcoreError:
    """Return the error for an answer that is not from a node, but from a proxy or another server."""
    where = f"{answer.request.url.scheme}://{answer.request.url.netloc.decode()}"
    what_to_do = answer.request.extensions.get("via") or "is it a node?"
    message = f"{where} answered {answer.status_code}, but not as kvcore does; {what_to_do}"
    if answer.is_server_error:
        return UnavailableError(message, retry_after_s=retry_after_s(answer))
    return RequestError(message)


def media_type_of(answer: httpx.Response) -> str:
    """Return the media type without its parameters."""
    return str(answer.headers.get("content-type", "")).partition(";")[0]


def version_of(answer: httpx.Response) -> str | None:
    """Return the version in the ETag, or None."""
    found = _ETAG.fullmatch(answer.headers.get("etag", ""))
    return found and found[1]


def expiry_of(answer: httpx.Response) -> datetime | None:
    """Return when the key expires, or None if it does not."""
    text = answer.headers.get("expires-at")
    try:
        return datetime.fromisoformat(text) if text else None
    except ValueError:
        raise foreign(answer) from None


def retry_after_s(answer: httpx.Response) -> float:
    """Return the number of seconds in `Retry-After`, or 0."""
    text: Any = answer.headers.get("retry-after", "")
    return float(text) if text.isascii() and text.isdigit() else 0.0
