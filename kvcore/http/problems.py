"""Error answers: problem documents (RFC 9457) of the types in `kvcore.wire.problems`."""

from __future__ import annotations

import math
from typing import Any, Final

import msgspec

from kvcore.errors import (
    ConditionFailedError,
    KeyTooLongError,
    KvcoreError,
    RequestError,
    UnauthenticatedError,
    UnavailableError,
    ValueTooLargeError,
)
from kvcore.http.answers import CLOSE, Answer, answer_with
from kvcore.secret import redact
from kvcore.wire.problems import PROBLEMS, ProblemName, name_of

__all__ = (
    "KEY_NOT_FOUND",
    "BodyTooLargeError",
    "InvalidRequestError",
    "problem",
    "problem_body",
    "problem_of",
)

KEY_NOT_FOUND: Final = "Key not found"
"""Clients look for this text in `detail`."""
MEDIA_TYPE: Final = b"application/problem+json"


class InvalidRequestError(RequestError):
    """A request that does not have the form that the API requires. `problem` names the type of the answer."""

    def __init__(self, message: str, *, problem: ProblemName = "invalid-request") -> None:
        super().__init__(message)
        self.problem = problem


class BodyTooLargeError(InvalidRequestError):
    """A body of more than `limit_bytes`. The rest of it is not read, so the connection is closed."""

    def __init__(self, limit_bytes: int, *, problem: ProblemName) -> None:
        hint = ", the limit for values (limits.max_value_bytes)" if problem == "value-too-large" else ""
        super().__init__(f"the body is larger than {limit_bytes} bytes{hint}", problem=problem)
        self.limit_bytes = limit_bytes


def problem_body(name: str, detail: str, **members: Any) -> bytes:
    """Return a problem document as JSON."""
    type_ = PROBLEMS[name]
    document = {"type": type_.uri, "title": type_.title, "status": type_.status, "detail": detail, **members}
    return msgspec.json.encode(document)


def problem(name: str, detail: str, fields: bytes = b"", **members: Any) -> Answer:
    """Return a problem document as an answer."""
    body = problem_body(name, detail, **members)
    return answer_with(body, MEDIA_TYPE, fields, status=PROBLEMS[name].status)


def problem_of(error: KvcoreError) -> Answer:
    """Return the answer to an error."""
    name = error.problem if isinstance(error, InvalidRequestError) else name_of(error)
    detail, fields = str(error), b""
    members: dict[str, Any] = {}
    if isinstance(error, UnavailableError):
        detail = redact(detail)  # it may quote a driver
        members["outcome"] = error.outcome
        fields = b"retry-after: %d\r\n" % max(1, math.ceil(error.retry_after_s))
    elif isinstance(error, UnauthenticatedError):
        fields = b'www-authenticate: Bearer realm="kvcore"\r\n'
    elif isinstance(error, KeyTooLongError | ValueTooLargeError | BodyTooLargeError):
        members["limit_bytes"] = error.limit_bytes
        if isinstance(error, BodyTooLargeError):
            fields = CLOSE
    elif isinstance(error, ConditionFailedError) and error.version is not None:
        members["version"] = error.version  # a batch has no ETag for each operation
        fields = b'etag: "%s"\r\n' % error.version.encode()
    return problem(name, detail, fields, **members)
