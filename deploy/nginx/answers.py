"""The error messages of NGINX, as problem documents like those of a node."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any, Final, NamedTuple

from kvcore.http.problems import MEDIA_TYPE, problem_body
from kvcore.http.server.protocol import MAX_HEAD_BYTES
from kvcore.wire.problems import PROBLEMS

__all__ = ("locations", "too_large")

_SOON: Final = "Retry-After 1"
_LATER: Final = "Retry-After 30"


class _Problem(NamedTuple):
    """A problem document and the location that returns it."""

    location: str
    name: str
    detail: str
    headers: tuple[str, ...] = ()
    outcome: str = ""


_PROBLEMS: Final = (
    _Problem(
        "@unavailable", "unavailable", "no node answered: send the same request again", (_SOON,), "$kvcore_outcome"
    ),
    _Problem(
        "@overloaded",
        "overloaded",
        "too many requests from this address at the same time: send the same request again",
        (_SOON,),
        "not-applied",
    ),
    _Problem(
        "@rate_limited",
        "rate-limited",
        "too many requests from this address: send the same request again later",
        (_SOON,),
        "not-applied",
    ),
    _Problem(
        "@maintenance",
        "unavailable",
        "the service is under maintenance: send the same request again later",
        (_LATER,),
        "not-applied",
    ),
    _Problem(
        "@unauthenticated",
        "unauthenticated",
        "a large body needs a valid token: send it as `Authorization: Bearer …`",
        ("""WWW-Authenticate 'Bearer realm="kvcore"'""",),
    ),
    _Problem("@no_such_resource", "no-such-resource", "this path does not exist, or is closed for this address"),
    _Problem("@internal", "internal", "the proxy failed: its log has the request id"),
    _Problem(
        "= /.kvcore/malformed-http",
        "malformed-http",
        "the request is not valid HTTP, or its path has invalid percent-encoding, %00, or too many `..`",
    ),
    _Problem(
        "= /.kvcore/header-too-large",
        "header-too-large",
        f"the head of the request is larger than {MAX_HEAD_BYTES} bytes",
    ),
    _Problem(
        "@method_not_allowed",
        "method-not-allowed",
        "no path supports this method",
        ('Allow "GET, HEAD, PUT, POST, DELETE, OPTIONS"',),
    ),
)


def too_large(name: str, limit_bytes: int) -> str:
    """Return the problem document for a body of more than `limit_bytes`, as a string for the configuration of NGINX."""
    what = "value" if name == "value-too-large" else "body"
    return _quoted(problem_body(name, f"the {what} is larger than {limit_bytes} bytes", limit_bytes=limit_bytes))


def locations(always: Iterable[str]) -> str:
    """Return the locations of all error messages. Each message has the header fields `always`."""
    always = ("X-Request-Id $request_id", *always)
    lines = [line for problem in _PROBLEMS for line in _answers(problem, always)]
    return "\n".join((*lines, *_location("@too_large", MEDIA_TYPE.decode(), 413, "$kvcore_too_large", always)))


def _answers(problem: _Problem, always: Iterable[str]) -> Iterator[str]:
    members: dict[str, Any] = {"outcome": problem.outcome} if problem.outcome else {}
    document = problem_body(problem.name, problem.detail, **members)
    status, headers = PROBLEMS[problem.name].status, (*always, *problem.headers)
    first: tuple[str, ...] = ()
    if _SOON in headers or _LATER in headers:
        place, event = f"{problem.location}_event", _quoted(b"event: problem\ndata: %s\n\n" % document)
        yield from _location(place, "text/event-stream", 200, event, (*headers, "Cache-Control no-store"))
        first = (f"error_page 477 =200 {place};", 'if ($kvcore_resumes_after != "") { return 477; }')
    yield from _location(problem.location, MEDIA_TYPE.decode(), status, _quoted(document), headers, *first)


def _location(
    place: str, media_type: str, status: int, body: str, headers: Iterable[str], *first: str
) -> Iterator[str]:
    yield f"location {place} {{"
    if not place.startswith("@"):
        yield "    internal;"
    for directive in first:
        yield f"    {directive}"
    yield f"    default_type {media_type};"
    for header in headers:
        yield f"    add_header {header} always;"
    yield f"    return {status} {body};"
    yield "}"


def _quoted(text: bytes) -> str:
    """Return text as a string for the configuration of NGINX. NGINX replaces variables such as `$request_id` in it."""
    escaped = text.decode().replace("\\", "\\\\").replace("'", "\\'").replace("\n", "\\n")
    return f"'{escaped}'"
