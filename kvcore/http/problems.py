"""Error responses: problem documents (RFC 9457) of the types in `kvcore.wire.problems`."""

import logging
import math
import textwrap
from typing import Any, Final

import msgspec

from kvcore.backends.tracer import REQUEST_CONTEXT
from kvcore.errors import (
    ConditionFailedError,
    HistoryFullError,
    KeyTooLongError,
    KvcoreError,
    UnauthenticatedError,
    UnavailableError,
    ValueTooLargeError,
)
from kvcore.http.responses import CLOSE, NO_STORE, Response, make_response
from kvcore.node.logs import log_fields
from kvcore.system.secret import redact
from kvcore.wire.problems import PROBLEMS, ProblemName, get_problem_name
from kvcore.wire.validation.errors import InvalidRequestError

logger = logging.getLogger(__name__)

KEY_NOT_FOUND: Final = "Key not found"
"""Clients look for this text in `detail`."""
MEDIA_TYPE: Final = b"application/problem+json"
_BASIC: Final = b'www-authenticate: Basic realm="kvcore"\r\n'
_BEARER: Final = b'www-authenticate: Bearer realm="kvcore"\r\n'


class BodyTooLargeError(InvalidRequestError):
    """A body is larger than `limit_bytes`, which `source` sets. The rest is not read, so the connection is closed."""

    def __init__(self, limit_bytes: int, *, problem: ProblemName, source: str) -> None:
        super().__init__(f"the body is larger than {limit_bytes} bytes ({source})", problem=problem)
        self.limit_bytes = limit_bytes


class ProgramUnauthenticatedError(UnauthenticatedError):
    """A client that is not a browser has no valid token. The response also asks for Basic credentials."""


def problem_body(name: str, detail: str, **members: Any) -> bytes:
    """Return a problem document as JSON."""
    type_ = PROBLEMS[name]
    document = {"type": type_.uri, "title": type_.title, "status": type_.status, "detail": detail, **members}
    return msgspec.json.encode(document)


def explain(name: str) -> bytes:
    """Return the explanation of a type of problem, which is served at the URL in its `type`."""
    type_ = PROBLEMS[name]
    paragraphs = (
        f"{type_.title} (HTTP {type_.status})",
        type_.meaning,
        f"Programs recognize this error of kvcore by its `type`, {type_.uri}. Its `detail` describes the single case.",
    )
    return "\n".join(f"{textwrap.fill(text, 80, break_on_hyphens=False)}\n" for text in paragraphs).encode()


def problem(name: str, detail: str, headers: bytes = NO_STORE, **members: Any) -> Response:
    """Return a problem document as a response. `headers` need a `Cache-Control`, unless the middleware sends them."""
    body = problem_body(name, detail, **members)
    return make_response(body, MEDIA_TYPE, headers, status=PROBLEMS[name].status)


def problem_response(error: KvcoreError) -> Response:
    """Return the response to an error."""
    name = error.problem if isinstance(error, InvalidRequestError) else get_problem_name(error)
    detail = str(error)
    headers = b""
    members: dict[str, Any] = {} if error.outcome is None else {"outcome": error.outcome}

    if isinstance(error, UnavailableError):
        detail = redact(detail)  # it may quote a driver
        headers = b"retry-after: %d\r\n" % max(1, math.ceil(error.retry_after_s))
        if error.is_failover:
            members["failover"] = True
    elif isinstance(error, UnauthenticatedError):
        # Basic comes first, because some clients read only one challenge, and so does `auth_request` of NGINX 1.22.
        headers = _BASIC + _BEARER if isinstance(error, ProgramUnauthenticatedError) else _BEARER
    elif isinstance(error, KeyTooLongError | ValueTooLargeError | BodyTooLargeError):
        members["limit_bytes"] = error.limit_bytes
        if isinstance(error, BodyTooLargeError):
            headers = CLOSE
    elif isinstance(error, HistoryFullError):
        members["reason"] = error.reason
    elif isinstance(error, ConditionFailedError) and error.operations:
        members["operations"] = error.operations
    elif isinstance(error, ConditionFailedError) and error.version is not None:
        members["version"] = error.version  # a batch has no ETag for each operation
        headers = b'etag: "%s"\r\n' % error.version.encode()

    return problem(name, detail, headers + NO_STORE, **members)


def internal_error(key: str, error: BaseException) -> Response:
    """Log an unexpected error of the current request, and return the response. `key` is the request's key, or ""."""
    request_id = REQUEST_CONTEXT.get().request_id
    logger.error("a request caused an unexpected error", exc_info=error, extra=log_fields(key=key))
    return problem("internal", f"an internal error; the log has it under the request id {request_id}")


def shutdown_response() -> Response:
    """Return the response to a request that is cancelled because the node stops."""
    return problem_response(UnavailableError("this node stopped before the request was done"))
