"""The ids, the count, the durations and the log of requests, which the middleware and the fast path share."""

import itertools
import logging
import re
from collections.abc import Callable
from functools import cache
from typing import Final

from litestar.types import HTTPScope

from kvcore.node.instance import Instance
from kvcore.node.logs import log_fields

logger = logging.getLogger(__name__)

REFUSALS: Final = {403: "forbidden", 429: "rate-limited"}
"""The statuses that count as refusals of a token, with their problems."""
_REQUEST_ID: Final = re.compile(rb"[!-~]{1,128}").fullmatch


class RequestMonitor:
    """Observes the requests of a node or worker. `get_caller` returns the address of a client for the log.

    Attributes:
        in_progress: The number of requests in progress. Whoever serves a request adds it, and subtracts it at the end.
        awaiting_body: How many of these requests wait for their client to send the body.
        durations: Returns the histogram of the durations of an operation with a status.
        logs_requests: The setting `log.requests`. Call `log` only if it is true.
    """

    def __init__(self, instance: Instance, get_caller: Callable[[HTTPScope], str]) -> None:
        self.in_progress = self.awaiting_body = 0
        self.durations = cache(lambda operation, status: instance.metrics.http.requests.labels(operation, str(status)))
        self.logs_requests = instance.settings.log.requests
        self._get_caller = get_caller
        id_format = instance.tag.encode() + b"-%x"
        self._ids = map(id_format.__mod__, itertools.count(1))  # `id_format % number`, without running Python code
        instance.metrics.http.in_progress.set_function(lambda: self.in_progress)

    @property
    def active_requests(self) -> int:
        """The number of requests that count for `limits.concurrent_requests`.

        Requests that wait for their bodies are left out. Otherwise a few clients could keep all others out by sending
        only the heads of requests.
        """
        return self.in_progress - self.awaiting_body

    def request_id(self, header: bytes | None) -> bytes:
        """Return the `X-Request-Id` that the client has sent if it is valid, or else a new id."""
        return header if header and _REQUEST_ID(header) else next(self._ids)

    def log(self, scope: HTTPScope, key: str, operation: str, status: int, seconds: float, token_name: str) -> None:
        """Write a line of the access log. `token_name` is empty if the request has no valid token."""
        client = self._get_caller(scope)
        duration_ms = round(seconds * 1000, 3)
        extra = log_fields(
            key=key, operation=operation, status=status, duration_ms=duration_ms, client=client, token=token_name
        )
        logger.info("%s returned %d", operation, status, extra=extra)
