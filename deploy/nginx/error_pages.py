"""The error messages of NGINX, as problem documents like those of a node."""

from typing import Any, Final, NamedTuple

from kvcore.http.problems import explain, problem_body
from kvcore.http.server.reader import MAX_HEAD_BYTES
from kvcore.wire.problems import PROBLEMS

_RETRY_SOON: Final = "Retry-After 1"
_RETRY_LATER: Final = "Retry-After 30"


class ErrorPage(NamedTuple):
    """A problem document and the location that returns it."""

    location: str
    name: str
    detail: str
    headers: tuple[str, ...] = ()
    outcome: str = ""

    @property
    def status(self) -> int:
        """The HTTP status code."""
        return PROBLEMS[self.name].status

    @property
    def is_temporary(self) -> bool:
        """Whether the client should retry."""
        return _RETRY_SOON in self.headers or _RETRY_LATER in self.headers

    @property
    def body(self) -> bytes:
        """The problem document as JSON."""
        members: dict[str, Any] = {"outcome": self.outcome} if self.outcome else {}
        return problem_body(self.name, self.detail, **members)

    @property
    def event(self) -> bytes:
        """The problem document as a server-sent event."""
        return b"event: problem\ndata: %s\n\n" % self.body


ERROR_PAGES: Final = (
    ErrorPage(
        "@unavailable",
        "unavailable",
        "no node responded: send the same request again",
        (_RETRY_SOON,),
        "$kvcore_outcome",
    ),
    ErrorPage(
        "@overloaded",
        "overloaded",
        "too many requests from this address at the same time: send the same request again",
        (_RETRY_SOON,),
        "not-applied",
    ),
    ErrorPage(
        "@rate_limited",
        "rate-limited",
        "too many requests from this address: send the same request again later",
        (_RETRY_SOON,),
        "not-applied",
    ),
    ErrorPage(
        "@maintenance",
        "unavailable",
        "the service is under maintenance: send the same request again later",
        (_RETRY_LATER,),
        "not-applied",
    ),
    ErrorPage(
        "@unauthenticated",
        "unauthenticated",
        "a large body needs a valid token: send it as `Authorization: Bearer …`",
        # `auth_request` adds the first challenge of the node, which is Basic unless the client is a browser.
        ("""WWW-Authenticate 'Bearer realm="kvcore"'""",),
    ),
    ErrorPage("@no_such_resource", "no-such-resource", "this path does not exist, or is closed for this address"),
    ErrorPage("@internal", "internal", "the proxy failed: its log has the request id"),
    ErrorPage(
        "= /.kvcore/malformed-http",
        "malformed-http",
        "the request is not valid HTTP, or its path has invalid percent-encoding, %00, or too many `..`",
    ),
    ErrorPage(
        "= /.kvcore/header-too-large",
        "header-too-large",
        f"the head of the request is larger than {MAX_HEAD_BYTES} bytes",
    ),
    ErrorPage(
        "@method_not_allowed",
        "method-not-allowed",
        "no path supports this method",
        ('Allow "GET, HEAD, PUT, PATCH, POST, DELETE, OPTIONS"',),
    ),
)
EXPLANATIONS: Final = {PROBLEMS[page.name].uri: explain(page.name) for page in ERROR_PAGES if page.is_temporary}
"""The texts that NGINX serves itself, by path: while it responds with these problems, a client reaches no node."""


def too_large(name: str, limit_bytes: int, setting: str) -> bytes:
    """Return the problem document for a body of more than `limit_bytes`, which come from `setting`."""
    subject = "value" if name == "value-too-large" else "body"
    detail = f"the {subject} is larger than {limit_bytes} bytes ({setting}, as it was when NGINX was configured)"
    return problem_body(name, detail, limit_bytes=limit_bytes)
