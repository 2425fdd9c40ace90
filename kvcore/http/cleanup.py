"""Frees what Litestar keeps of finished requests, which `limits.buffered_bytes` does not count.

Litestar caches what it has parsed: the last 1,024 queries, cookie headers and forms, and the last 128 URLs. It limits
their number but not their size, and a query of 240 KB takes 8 MiB once it is parsed. Litestar has no setting for these
caches, so this module uses their private names. A test fails if a new release of Litestar adds a cache.

A failed request can also stay in a reference cycle: an exception has a traceback, whose frames have the request and the
exception. Python starts a garbage collection by the number of new objects and ignores their size, so a hundred bodies
of 10 MB could wait for it.
"""

import traceback
from typing import Any, Final
from urllib.parse import urlsplit

from litestar._asgi.routing_trie.traversal import parse_path_params
from litestar._kwargs.extractors import create_query_default_dict
from litestar._parsers import parse_cookie_string, parse_query_string, parse_url_encoded_form_data
from litestar.datastructures import URL

from kvcore.http.scope import ERROR

CACHED_PARSERS: Final[tuple[Any, ...]] = (
    create_query_default_dict,
    parse_cookie_string,
    parse_path_params,
    parse_query_string,
    parse_url_encoded_form_data,
    URL._new,  # noqa: SLF001 - see above
    URL.from_components,
    urlsplit,  # `URL` calls it
)


async def remember_error(error: Exception, scope: Any) -> None:
    """Keep an exception for `free_request`. Litestar calls this hook even if a plugin handles the exception."""
    scope[ERROR] = error


def free_request(scope: Any) -> None:
    """Free what Litestar has kept of a request whose response has been sent."""
    # A request in progress loses nothing, because its scope has what it has parsed.
    for parser in CACHED_PARSERS:
        parser.cache_clear()

    _drop_tracebacks(scope.pop(ERROR, None))


def _drop_tracebacks(error: BaseException | None) -> None:
    """Remove the traceback of an exception, and of the exceptions that have led to it."""
    if error is None or error.__traceback__ is None:
        return

    _drop_parameter_errors(error)
    error.__traceback__ = None

    members = error.exceptions if isinstance(error, BaseExceptionGroup) else ()
    for earlier in (error.__cause__, error.__context__, *members):
        _drop_tracebacks(earlier)


def _drop_parameter_errors(error: BaseException) -> None:
    """Free the list in which Litestar collects an exception for each invalid parameter.

    The list is in a frame of these exceptions' tracebacks. They are not chained to `error`, so the only way to that
    frame is the loop variable of the function that has raised `error`.
    """
    for frame, _ in traceback.walk_tb(error.__traceback__):
        if frame.f_code.co_name == "parse_values_from_connection_kwargs":
            last_error = frame.f_locals.get("exc")
            if isinstance(last_error, Exception):
                traceback.clear_frames(last_error.__traceback__)
                last_error.__traceback__ = None
