"""The error messages of NGINX, as problem documents like those of a node."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any, Final, NamedTuple

from kvcore.http.problems import MEDIA_TYPE, problem_body
from kvcore.http.server.protocol import MAX_HEAD_BYTES
from kvcore.wire.problems import PROBLEMS

__all__ = ("locations", "too_large")

_RETRY_SOON: Final = "Retry-After 1"
_RETRY_LATER: Final = "Retry-After 30"


class _Problem(NamedTuple):
    """A problem document and the location that returns it."""

    location: str
    name: str
    detail: str
    headers: tuple[str, ...] = ()
    outcome: str = ""


_PROBLEMS: Final = (
    _Problem(
        "@unavailable",
        "unavailable",
        "no node responded: send the same request again",
        (_RETRY_SOON,),
        "$kvcore_outcome",
    ),
    _Problem(
        "@overloaded",
        "overloaded",
        "too many requests from this address at the same time: send the same request again",
        (_RETRY_SOON,),
        "not-applied",
    ),
    _Problem(
        "@rate_limited",
        "rate-limited",
        "too many requests from this address: send the same request again later",
        (_RETRY_SOON,),
        "not-applied",
    ),
    _Problem(
        "@maintenance",
        "unavailable",
        "the service is under maintenance: send the same request again later",
        (_RETRY_LATER,),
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
    subject = "value" if name == "value-too-large" else "body"
    return _quote(problem_body(name, f"the {subject} is larger than {limit_bytes} bytes", limit_bytes=limit_bytes))


def locations(common_headers: Iterable[str]) -> str:
    """Return the locations of all error messages. Each message has the headers `common_headers`."""
    common_headers = ("X-Request-Id $request_id", *common_headers)
    lines = [line for problem in _PROBLEMS for line in _problem_locations(problem, common_headers)]
    return "\n".join((*lines, *_location("@too_large", MEDIA_TYPE.decode(), 413, "$kvcore_too_large", common_headers)))


def _problem_locations(problem: _Problem, common_headers: Iterable[str]) -> Iterator[str]:
    members: dict[str, Any] = {"outcome": problem.outcome} if problem.outcome else {}
    document = problem_body(problem.name, problem.detail, **members)
    status, headers = PROBLEMS[problem.name].status, (*common_headers, *problem.headers)
    directives: tuple[str, ...] = ()
    if _RETRY_SOON in headers or _RETRY_LATER in headers:
        location, event = f"{problem.location}_event", _quote(b"event: problem\ndata: %s\n\n" % document)
        yield from _location(location, "text/event-stream", 200, event, (*headers, "Cache-Control no-store"))
        directives = (f"error_page 477 =200 {location};", 'if ($kvcore_resumes_after != "") { return 477; }')
    yield from _location(problem.location, MEDIA_TYPE.decode(), status, _quote(document), headers, *directives)


def _location(
    location: str, media_type: str, status: int, body: str, headers: Iterable[str], *directives: str
) -> Iterator[str]:
    yield f"location {location} {{"
    if not location.startswith("@"):
        yield "    internal;"
    for directive in directives:
        yield f"    {directive}"
    yield f"    default_type {media_type};"
    for header in headers:
        yield f"    add_header {header} always;"
    yield f"    return {status} {body};"
    yield "}"


def _quote(text: bytes) -> str:
    """Return text as a string for the configuration of NGINX. NGINX replaces variables such as `$request_id` in it."""
    escaped = text.decode().replace("\\", "\\\\").replace("'", "\\'").replace("\n", "\\n")
    return f"'{escaped}'"
