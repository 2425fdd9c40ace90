"""Parsing the responses of a node."""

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
from kvcore.wire.problems import Problem, build_error

__all__ = (
    "SeenVersions",
    "get_media_type",
    "get_version",
    "has_problem",
    "json_parser",
    "parse_expiry",
    "parse_json",
    "parse_retry_after",
    "raise_for_status",
    "unexpected_response_error",
)

T = TypeVar("T")

_ETAG: Final = re.compile(f'(?:W/)?"({VERSION_PATTERN})"')


class SeenVersions:
    """The newest known versions of the keys that a session used last."""

    def __init__(self, max_keys: int) -> None:
        self._max_keys = max_keys
        self._versions: OrderedDict[str, str] = OrderedDict()
        self._lock = Lock()

    def record(self, key: str, version: str) -> None:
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


def json_parser(type_: type[T]) -> Callable[[httpx.Response], T]:
    """Return a function that returns the JSON body of a response, or raises the error that the response reports."""

    def parse(response: httpx.Response) -> T:
        raise_for_status(response)
        return parse_json(response, type_)

    return parse


def parse_json(response: httpx.Response, type_: type[T]) -> T:
    """Return the JSON body of a response.

    Raises:
        RequestError, UnavailableError: the response is not from a node.
    """
    try:
        return msgspec.json.decode(response.content, type=type_)
    except (msgspec.MsgspecError, UnicodeDecodeError):
        raise unexpected_response_error(response) from None


def raise_for_status(response: httpx.Response) -> None:
    """Raise the error that a response reports, unless the request succeeded."""
    if not response.is_success:
        raise build_error(
            _parse_problem(response), version=get_version(response), retry_after_s=parse_retry_after(response)
        )


def has_problem(response: httpx.Response, name: str) -> bool:
    """Return True if a response is this problem.

    Raises:
        RequestError, UnavailableError: the response is an error, but not from a node.
    """
    return response.is_error and _parse_problem(response).type == f"/problems/{name}"


def _parse_problem(response: httpx.Response) -> Problem:
    if get_media_type(response) != "application/problem+json":
        raise unexpected_response_error(response)
    return parse_json(response, Problem)


def unexpected_response_error(response: httpx.Response) -> KvcoreError:
    """Return the error for a response that is not from a node, but from a proxy or another server."""
    origin = f"{response.request.url.scheme}://{response.request.url.netloc.decode()}"
    hint = response.request.extensions.get("proxy_hint") or "is it a node?"
    message = f"{origin} responded with {response.status_code}, but not as kvcore does; {hint}"
    if response.is_server_error:
        return UnavailableError(message, retry_after_s=parse_retry_after(response))
    return RequestError(message)


def get_media_type(response: httpx.Response) -> str:
    """Return the media type without its parameters."""
    return str(response.headers.get("content-type", "")).partition(";")[0]


def get_version(response: httpx.Response) -> str | None:
    """Return the version in the ETag, or None."""
    match = _ETAG.fullmatch(response.headers.get("etag", ""))
    return match and match[1]


def parse_expiry(response: httpx.Response) -> datetime | None:
    """Return when the key expires, or None if it does not."""
    text = response.headers.get("expires-at")
    try:
        return datetime.fromisoformat(text) if text else None
    except ValueError:
        raise unexpected_response_error(response) from None


def parse_retry_after(response: httpx.Response) -> float:
    """Return the number of seconds in `Retry-After`, or 0."""
    text: Any = response.headers.get("retry-after", "")
    return float(text) if text.isascii() and text.isdigit() else 0.0
