"""Frees what Litestar keeps of finished requests, which `limits.buffered_bytes` does not count.

Litestar caches what it has parsed: the last 1,024 queries, cookie headers and forms, and the last 128 URLs. It limits
their number but not their size, and a query of 240 KB takes 8 MiB once it is parsed. Litestar has no setting for these
caches, so this module uses their private names. A test fails if a new release of Litestar adds a cache.
"""

from __future__ import annotations

import asyncio
import gc
from typing import Any, Final
from urllib.parse import urlsplit

from litestar._asgi.routing_trie.traversal import parse_path_params
from litestar._kwargs.extractors import create_query_default_dict
from litestar._parsers import parse_cookie_string, parse_query_string, parse_url_encoded_form_data
from litestar.datastructures import URL

from kvcore.http.scope import RECEIVED_BYTES

__all__ = ("CACHED_PARSERS", "CycleCollector", "clear_parser_caches")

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
_MAX_UNCOLLECTED_BYTES: Final = 512 * 1024


def clear_parser_caches() -> None:
    """Empty the caches. A request in progress loses nothing, because its scope has what it has parsed."""
    for parser in CACHED_PARSERS:
        parser.cache_clear()


class CycleCollector:
    """Starts a garbage collection whenever failed requests have added up to `_MAX_UNCOLLECTED_BYTES`.

    If the route of a plugin fails, for example with an invalid parameter, Litestar can leave the request in a reference
    cycle with the exception. Python starts a collection by the number of new objects and ignores their size, so a
    hundred bodies of 10 MB could wait for it.
    """

    def __init__(self) -> None:
        self._uncollected_bytes = 0

    def count(self, scope: Any) -> None:
        """Count a failed request whose response has been sent."""
        header_bytes = sum(len(name) + len(value) for name, value in scope["headers"])
        self._uncollected_bytes += len(scope["query_string"]) + header_bytes + scope.get(RECEIVED_BYTES, 0)

        if self._uncollected_bytes > _MAX_UNCOLLECTED_BYTES:
            self._uncollected_bytes = 0
            asyncio.get_running_loop().call_soon(gc.collect)  # by then, the caller no longer refers to the request
