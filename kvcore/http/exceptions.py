"""Turns the exceptions of Litestar handlers into problem documents."""

import logging
from http.client import responses as status_phrases
from typing import Any, Final

from litestar import Response
from litestar.exceptions import HTTPException, ImproperlyConfiguredException

from kvcore.errors import KvcoreError
from kvcore.http.auth import get_request_key
from kvcore.http.problems import MEDIA_TYPE, internal_error, problem_response
from kvcore.http.requests import AnyRequest
from kvcore.system.places import locate
from kvcore.wire.problems import PROBLEMS

logger = logging.getLogger(__name__)

_CLIENT_LEFT: Final = "client disconnected prematurely"
"""Litestar reports a client that leaves as an internal error. It is not logged, or any client could fill the log."""
_PROBLEMS_BY_STATUS: Final = {
    PROBLEMS[name].status: PROBLEMS[name]
    for name in (
        "invalid-request",
        "unauthenticated",
        "forbidden",
        "no-such-resource",
        "method-not-allowed",
        "body-too-large",
        "rate-limited",
        "internal",
    )
}
"""The generic problem type of each status. Other statuses get `about:blank` (RFC 9457, section 4.2.1)."""


def handle_exception(request: AnyRequest, error: Exception) -> Any:
    """Return the response to an exception.

    Register this only for `Exception`, so that the more specific exception handlers of plugins take precedence.
    """
    if isinstance(error, KvcoreError):
        return problem_response(error)
    if isinstance(error, HTTPException) and not isinstance(error, ImproperlyConfiguredException):
        return _http_exception_response(error)

    # Litestar prefers this function to a plugin's handler for the status 500, so call the plugin's handler here.
    route_handler: Any = request.scope.get("route_handler")  # missing if routing failed
    if route_handler is not None:
        fallback = route_handler.resolve_exception_handlers().get(500)
        if fallback:
            return fallback(request, error)
        # The traceback has no line of the plugin if Litestar refuses what the route has returned.
        note = f"in the route{locate(route_handler.fn)}"
        if note not in getattr(error, "__notes__", ()):  # a plugin may raise the same object again
            error.add_note(note)

    return internal_error(get_request_key(request.scope), error)


def _http_exception_response(error: HTTPException) -> Response[Any]:
    """Return a response with the status, the detail and the headers of an exception."""
    status = error.status_code
    headers = {name: str(value) for name, value in (error.headers or {}).items()}
    if status in (204, 304):
        return Response(None, status_code=status, headers=headers)

    if status == 413:
        headers["connection"] = "close"  # the rest of the body is not read
    elif status == 500 and error.detail != _CLIENT_LEFT:
        logger.error("a route raised an internal error", exc_info=error)

    problem_type = _PROBLEMS_BY_STATUS.get(status)
    document: dict[str, Any] = {
        "type": problem_type.uri if problem_type else "about:blank",
        "title": problem_type.title if problem_type else status_phrases.get(status, "Error"),
        "status": status,
        "detail": error.detail,
    }
    if error.extra is not None:
        document["extra"] = error.extra
    return Response(document, status_code=status, headers=headers, media_type=MEDIA_TYPE.decode())
