"""Parsing the responses of a node."""

import gzip
import re
import zlib
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import datetime
from typing import Final

import msgspec

from kvcore.client._endpoint.endpoint import Endpoint
from kvcore.errors import ConditionFailedError, KvcoreError, RequestError, UnavailableError
from kvcore.wire.batch import BatchResults
from kvcore.wire.decoding import json_decoder
from kvcore.wire.kv import ETAG_PATTERN
from kvcore.wire.problems import Problem, build_error
lazy from kvcore.client._endpoint.with_urllib3 import decompress

_ETAG: Final = re.compile(ETAG_PATTERN)
_MAX_SHOWN_KEY: Final = 200
_OUTAGE_STATUSES: Final = (404, 408, 429)
"""The client errors that mean an outage if they come from a proxy."""
_NOT_FORWARDED: Final = (404, 429)
"""The statuses of a proxy that has not passed a request on. Traefik responds with 404 once a container has stopped."""


class ReceivedResponse(msgspec.Struct, frozen=True):
    """A complete response from `endpoint`. `headers` finds a header by its name in lower case."""

    status: int
    headers: Mapping[str, str]
    body: bytes
    endpoint: Endpoint


def decode_body(body: bytes, headers: Mapping[str, str]) -> bytes:
    """Return a body without its `Content-Encoding`. Raises `OSError`."""
    encoding = headers.get("content-encoding")
    if not (body and encoding):
        return body
    if encoding.lower() != "gzip":
        return decompress(body, encoding)

    try:
        return gzip.decompress(body)  # urllib3 and aiohttp would take a stream that is cut off for a shorter value
    except (EOFError, zlib.error) as error:
        raise ConnectionError(f"the response cannot be decompressed: {error}") from error


def json_parser[T](type_: type[T]) -> Callable[[ReceivedResponse], T]:
    """Return a function that returns the JSON body of a response, or raises the error in the response."""

    def parse(response: ReceivedResponse) -> T:
        raise_for_status(response)
        return parse_json(response, type_)

    return parse


def parse_json[T](response: ReceivedResponse, type_: type[T]) -> T:
    """Return the JSON body of a response.

    Raises:
        RequestError, UnavailableError: the response is not from a node.
    """
    try:
        return json_decoder(type_).decode(response.body)
    except msgspec.MsgspecError, UnicodeDecodeError:
        raise unexpected_response_error(response) from None


def raise_for_status(response: ReceivedResponse) -> None:
    """Raise the error in a response, unless the request succeeded."""
    if not 200 <= response.status < 300:
        problem = _find_problem(response)
        if problem is None:
            raise unexpected_response_error(response)

        error = to_error(problem, version=get_version(response), retry_after_s=parse_retry_after(response))
        message = _explain(problem, response.endpoint)
        raise error if message is None else error.with_message(message)


def to_error(problem: Problem, *, version: str | None = None, retry_after_s: float = 1.0) -> KvcoreError:
    """Return the error for a problem that kvcore has responded with. An `UnavailableError` gets the status."""
    error = build_error(problem, version=version, retry_after_s=retry_after_s)
    if isinstance(error, UnavailableError):
        error.status = problem.status
    return name_failed_key(error, problem.operations[0].key) if problem.operations else error


def name_failed_key(error: KvcoreError, key: str) -> KvcoreError:
    """Add the key to the message of a failed condition. The node leaves keys out of its messages."""
    if not isinstance(error, ConditionFailedError):
        return error
    shown = key if len(key) <= _MAX_SHOWN_KEY else f"{key[:_MAX_SHOWN_KEY]}…"
    return error.with_message(f"{error} (key {shown!r})")


def _explain(problem: Problem, endpoint: Endpoint) -> str | None:
    """Return a better message than the node's, if the token or the URL of the client may be the cause."""
    name = problem.type.removeprefix("/problems/")
    if name == "unauthenticated":
        if "Authorization" in endpoint.headers:
            return f"{endpoint.url} does not accept the token: it is wrong, expired or revoked"
        return f"{endpoint.url} requires a token: pass `token` to the client"

    if name in ("no-such-resource", "method-not-allowed"):
        hint = f"; if the node is not mounted at {endpoint.base.path}, remove that from the URL"
        return f"{endpoint.url}: {problem.detail}{hint if endpoint.base.path else ''}"

    # A wrong path in the URL can cause these problems too: a node treats any path below /kv as a key, and responds
    # with 403 instead of 404 to a token that is limited to prefixes.
    if name in ("invalid-request", "forbidden") and endpoint.base.path:
        return f"{endpoint.url}: {problem.detail}"
    return None


def has_problem(response: ReceivedResponse, name: str) -> bool:
    """Return True if a response is the problem with this name."""
    problem = _find_problem(response)
    return problem is not None and problem.type == f"/problems/{name}"


def is_foreign_outage(response: ReceivedResponse) -> bool:
    """Return True if a proxy has responded with a status that a node uses too. The response must not be to HEAD."""
    if response.status < 300:
        # A node sends a value with its version, a JSON object, or its metrics. Only the call can check the object.
        return not response.body.startswith((b"{", b"# HELP")) and get_version(response) is None
    return response.status in _OUTAGE_STATUSES and _find_problem(response) is None


def may_be_local_outage(response: ReceivedResponse, target: str) -> bool:
    """Return True if a node cannot reach its servers, or a proxy its nodes.

    New connections would not shorten a failover, and their handshakes would add to an overload.
    """
    if response.status >= 502:
        problem = _find_problem(response)
        return problem is None or _lacks_servers(problem)

    # A batch succeeds as a whole, and has the problems of its operations among its results.
    if target.startswith("/batch") and b"/problems/unavailable" in response.body:
        with suppress(msgspec.MsgspecError, UnicodeDecodeError):
            results = json_decoder(BatchResults).decode(response.body).data
            return any(_lacks_servers(json_decoder(Problem).decode(each.problem)) for each in results if each.problem)
    return False


def _lacks_servers(problem: Problem) -> bool:
    return problem.type == "/problems/unavailable" and not problem.failover


def _find_problem(response: ReceivedResponse) -> Problem | None:
    """Return the problem in a response of kvcore. Some gateways send problems too, but with their own types."""
    if get_media_type(response) != "application/problem+json":
        return None

    try:
        problem = json_decoder(Problem).decode(response.body)
    except msgspec.MsgspecError, UnicodeDecodeError:
        return None
    return problem if problem.type.startswith("/problems/") else None


def unexpected_response_error(response: ReceivedResponse) -> KvcoreError:
    """Return the error for a response that is not from a node, but from a proxy or another server."""
    endpoint = response.endpoint
    message = f"{endpoint.url} responded with {response.status}, but not as kvcore does;"
    message += " is the URL right, and is it a node?"
    if response.status == 404:
        message += " Or does a proxy replace kvcore's errors with its own error pages?"
    if endpoint.proxy_hint:
        message += f" Note that {endpoint.proxy_hint}"

    if 300 <= response.status < 500 and response.status not in _OUTAGE_STATUSES:
        return RequestError(message)

    # Caddy responds with an empty 200 if it has no route, but a 200 may also be a damaged success. Envoy can respond
    # with 408 after it has passed the request on.
    outage = UnavailableError(message, retry_after_s=parse_retry_after(response))
    outage.status = response.status
    return outage.with_outcome("not-applied") if response.status in _NOT_FORWARDED else outage


def check_value_size(response: ReceivedResponse) -> None:
    """Raise `UnavailableError` unless the body is a whole value. A JSON response needs no such check."""
    headers = response.headers
    size = headers.get("value-size")
    if size is None:
        if "content-length" not in headers and "transfer-encoding" not in headers:
            raise response.endpoint.response_error("the value may be cut off, because its response lacks Value-Size")
    elif size != str(len(response.body)):
        raise response.endpoint.response_error(f"the value has {size} bytes, but {len(response.body)} have arrived")


def get_media_type(response: ReceivedResponse) -> str:
    """Return the media type without its parameters."""
    return response.headers.get("content-type", "").partition(";")[0]


def get_version(response: ReceivedResponse) -> str | None:
    """Return the version in the ETag, or None."""
    match = _ETAG.fullmatch(response.headers.get("etag", ""))
    return match[1] if match else None


def parse_expiry(response: ReceivedResponse) -> datetime | None:
    """Return when the key expires, or None if it does not."""
    text = response.headers.get("expires-at")
    try:
        return datetime.fromisoformat(text) if text else None
    except ValueError:
        raise unexpected_response_error(response) from None


def parse_retry_after(response: ReceivedResponse) -> float:
    """Return the number of seconds in `Retry-After`, or 0."""
    text = response.headers.get("retry-after", "")
    return float(text) if text.isascii() and text.isdigit() else 0.0


def naming_key[T](parse: Callable[[ReceivedResponse], T], key: str) -> Callable[[ReceivedResponse], T]:
    """Return a parser for the write of one key, whose failed condition names that key."""

    def parse_write(response: ReceivedResponse) -> T:
        try:
            return parse(response)
        except ConditionFailedError as error:
            raise name_failed_key(error, key) from None

    return parse_write
