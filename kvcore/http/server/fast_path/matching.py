"""Decides from the head of a request whether it takes the fast path, and which group it joins.

Whatever is unusual or invalid in a head is left to the handlers. If a request has several mistakes, only they know
which error comes first.
"""

import re
import time
from functools import lru_cache
from typing import Any, Final, Protocol, final

import msgspec

from kvcore.backends.operations import Requester
from kvcore.backends.tracer import new_traceparent, parse_traceparent, should_sample
from kvcore.errors import KvcoreError
from kvcore.http.bodies import INLINE_PARSE_BYTES
from kvcore.http.browsers import get_page_headers, is_from_browser
from kvcore.http.forwarding import FORWARDING_HEADERS, is_forwarded_from_afar
from kvcore.http.headers import (
    READ_OPTION_HEADERS,
    WRITE_OPTION_HEADERS,
    ReadHeaders,
    WriteHeaders,
    parse_read_headers,
    parse_write_headers,
)
from kvcore.http.monitor import RequestMonitor
from kvcore.http.requests import parse_query
from kvcore.model import VERSION_PATTERN, ZERO, Ack, Version
from kvcore.node.auth.authentication import is_open_by_default
from kvcore.node.instance import Node
from kvcore.wire.kv import DeleteQuery, RawPutQuery, ReadQuery, WriteQuery

# Each pattern splits a target into its *form*, its key, and its other parameters. The form is all that comes before the
# key. For example, `/raw?key=a&ttl=60` gives `/raw?key=`, `a` and `ttl=60`. A key in the body is not found here.
_KEY: Final = rb"((?<=/)[!->@-~]*+|(?<==)[!-%'-~]*+)"
"""A key in ASCII: after a slash up to the query, or after `key=` up to the next parameter."""
_KEY_TARGET: Final = re.compile(rb"(/kv/|/kv\?key=|/raw\?key=)%s(?:[?&](.{1,200}))?" % _KEY).fullmatch
_TARGETS: Final = {
    b"GET": _KEY_TARGET,
    b"DELETE": _KEY_TARGET,
    # `/kv` has its key in the body, so `(?<=v)` lets the key be missing after that form.
    b"PUT": re.compile(rb"(/kv/|/raw\?key=|/kv(?=\?|$))(?:(?<=v)|%s)(?:[?&](.{1,200}))?" % _KEY).fullmatch,
}
_TRANSACTION_TARGETS: Final = {
    b"PATCH": re.compile(rb"(/kv)()(?:\?(.{1,200}))?").fullmatch,
    b"POST": re.compile(rb"(/batch)()(?:\?(.{1,200}))?").fullmatch,
}
_MIN_VERSION: Final = re.compile(rb"((?:[^&]*+&)*?min_version=)(%s)(&.*|)" % VERSION_PATTERN.encode()).fullmatch
"""Splits a query into what comes before the value of `min_version`, that value, and what follows it."""
_ZERO: Final = ZERO.encode()
_MAX_LENGTH_DIGITS: Final = 9

_STREAMING_HEADERS: Final = frozenset((b"expect", b"transfer-encoding"))
_UNSUPPORTED_READ_HEADERS: Final = _STREAMING_HEADERS | READ_OPTION_HEADERS
_SPECIAL_HEADERS: Final = {
    b"GET": _UNSUPPORTED_READ_HEADERS | {b"if-none-match", b"cache-control"},
    b"PUT": _STREAMING_HEADERS | WRITE_OPTION_HEADERS,
    b"DELETE": _STREAMING_HEADERS | WRITE_OPTION_HEADERS,
    b"PATCH": _STREAMING_HEADERS | WRITE_OPTION_HEADERS,
    b"POST": _STREAMING_HEADERS,
}
"""The headers that are unsupported or must be parsed. Most requests have none of them, which one test finds out."""
_PLAIN_WRITE: Final = WriteHeaders(condition=None, idempotency_key=b"", content_type=b"")


class ResponseWriter(Protocol):
    """What the fast path needs of the connection of a request."""

    client: tuple[str, int] | None
    requester: Requester

    def send_response(self, request: FastRequest, parts: tuple[bytes, ...]) -> None:
        """Write the whole response to the oldest request of the connection."""


@final
class GroupKey(msgspec.Struct, frozen=True, gc=False, cache_hash=True):
    """What the requests of a group have in common.

    A group is authorized by its first request. So this must contain every header that the authorizer reads, unless
    `RequestMatcher.match` leaves the requests that such a header refuses to the handlers.

    Attributes:
        method: The HTTP method.
        form: The target up to the key, such as `/kv/` or `/raw?key=`.
        ack: The parameter `ack` of a write.
        put_query: The parameters of a raw `PUT`, if it has any besides the key.
        may_wait: The requests have a `min_version` or a condition, and may have to wait for a queued write. Other
            requests must not wait with them.
        from_store: The requests are reads with `Cache-Control: no-cache`.
        content_type: The header `Content-Type`, or nothing.
        host: The header `Host`.
        authorization: The header `Authorization`.
        page: If the requests are from a browser, the headers that tell which page has sent them.
    """

    method: bytes
    form: bytes
    ack: Ack | None
    put_query: RawPutQuery | None
    may_wait: bool
    from_store: bool
    content_type: bytes
    host: bytes | None
    authorization: bytes | None
    page: tuple[bytes | None, ...] | None


@final
class FastRequest(msgspec.Struct, eq=False):
    """A request on the fast path.

    The connection treats it like an `AsgiRequest`, so `keep_alive`, `more_body`, `response_started`, `disconnected`,
    `body` and `head_bytes` mean the same as there.
    """

    connection: ResponseWriter
    group_key: GroupKey
    headers: dict[bytes, bytes]
    raw_key: bytes
    """The key as it is in the target, percent-encoded."""
    id: bytes
    started_at: float
    keep_alive: bool
    min_version: Version
    wait_s: float
    read_headers: ReadHeaders | None
    write_headers: WriteHeaders
    more_body: bool = True
    response_started: bool = False
    disconnected: bool = False
    body: bytes = b""
    head_bytes: int = 0
    key: str = ""
    """The key, once it has been decoded."""
    is_sampled: bool | None = None
    """True if the request gets spans, and so must go to a handler after all. None if the node has no tracer."""
    own_traceparent: str = ""

    def scope(self) -> Any:
        """Return the parts of an ASGI scope that the authorizer and the limiter need."""
        method = self.group_key.method
        return {
            "method": method.decode(),
            "path": "/batch" if method == b"POST" else "/kv",  # all routes of a single key have the same access rule
            "http_version": "1.1",
            "headers": self.headers.items(),
            "client": self.connection.client,
        }

    def traceparent(self) -> str:
        """Return the trace of the request, or "". With a tracer, a request without a trace gets a new one."""
        header = self.headers.get(b"traceparent")
        traceparent = (parse_traceparent(header) if header else "") or self.own_traceparent
        if not traceparent and self.is_sampled is not None:
            traceparent = self.own_traceparent = new_traceparent()
        return traceparent


class RequestMatcher:
    """Recognizes the requests that the fast path can serve."""

    def __init__(self, node: Node, monitor: RequestMonitor) -> None:
        self._monitor = monitor
        self._tracer = node.tracer
        self._is_private = is_open_by_default(node.resolved)
        self._validator = node.service.validator
        self._max_batch_bytes = node.settings.limits.batch_bytes
        # The log line of a write names its trace. A `Write` carries its own trace, but a patch or a transaction takes
        # the trace from the current task, which a group shares. So with `log.requests`, those go to the handlers.
        self._targets = _TARGETS if monitor.logs_requests else _TARGETS | _TRANSACTION_TARGETS

    def match(
        self,
        connection: ResponseWriter,
        method: bytes,
        target: bytes,
        header_list: list[tuple[bytes, bytes]],
        keep_alive: bool,
    ) -> FastRequest | None:
        """Return the request that has this HTTP/1.1 head, or None if a handler must serve it."""
        split_target = self._targets.get(method)
        match = None if split_target is None else split_target(target)
        headers = dict(header_list)
        has_repeated_header = len(headers) != len(header_list)
        # The authorizer must refuse a visitor, but sees only the first request of a group.
        is_visitor = (
            self._is_private and not FORWARDING_HEADERS.isdisjoint(headers) and is_forwarded_from_afar(header_list)
        )
        if match is None or has_repeated_header or is_visitor:
            return None
        if b"content-length" in headers and not self._is_small_body(method, headers[b"content-length"]):
            return None

        form, raw_key, query = match.groups(b"")

        # These defaults hold unless a header or a parameter says otherwise.
        ack = put_query = read_headers = None
        write_headers = _PLAIN_WRITE
        min_version = ZERO
        wait_s = 0.0
        may_wait = from_store = False

        try:
            # Most requests have no header that needs a closer look, and skip this block.
            if not _SPECIAL_HEADERS[method].isdisjoint(headers):
                unsupported_headers = _UNSUPPORTED_READ_HEADERS if method == b"GET" else _STREAMING_HEADERS
                if not unsupported_headers.isdisjoint(headers):
                    return None
                if method == b"GET":
                    read_headers = parse_read_headers(header_list)
                    from_store = read_headers.from_store
                else:
                    write_headers = parse_write_headers(header_list)
                    # A patch is a transaction with or without a condition, so all patches can share a group.
                    may_wait = write_headers.condition is not None and method != b"PATCH"

            if query and method == b"GET":
                min_version, wait_s = _parse_read_query(query)
                may_wait = min_version != ZERO
            elif query:
                ack, put_query = _parse_write_query(method, form, query)
        except KvcoreError:
            return None  # the handler reports the mistake

        # Requests with equal group keys can be authorized and served together.
        group_key = GroupKey(
            method,
            form,
            ack,
            put_query,
            may_wait,
            from_store,
            headers.get(b"content-type", b""),
            headers.get(b"host"),
            headers.get(b"authorization"),
            get_page_headers(headers) if is_from_browser(headers) else None,
        )
        request = FastRequest(
            connection,
            group_key,
            headers,
            raw_key,
            self._monitor.request_id(headers.get(b"x-request-id")),
            time.perf_counter(),
            keep_alive,
            min_version,
            wait_s,
            read_headers,
            write_headers,
        )

        if self._tracer is not None:
            header = headers.get(b"traceparent")
            request.is_sampled = should_sample(self._tracer, parse_traceparent(header) if header else "")
        return request

    def _is_small_body(self, method: bytes, length: bytes) -> bool:
        """Return True if a body is short enough to wait for it, and to parse it in the event loop."""
        if len(length) > _MAX_LENGTH_DIGITS:
            return False
        size_bytes = int(length)
        if size_bytes > INLINE_PARSE_BYTES:
            return False

        if method in (b"GET", b"DELETE"):  # their handlers respond without waiting for a body
            return size_bytes == 0

        max_bytes = self._max_batch_bytes if method == b"POST" else self._validator.limits.max_value_bytes
        return size_bytes <= max_bytes


# The functions below raise InvalidRequestError. Many requests have the same parameters, so the results are cached.


@lru_cache(maxsize=256)
def _parse_write_query(method: bytes, form: bytes, query: bytes) -> tuple[Ack | None, RawPutQuery | None]:
    """Return the `ack` of a write, and all parameters if the write is a raw `PUT`."""
    if method == b"PUT" and form != b"/kv":
        parsed = parse_query(query, RawPutQuery)
        return parsed.ack, parsed
    return parse_query(query, DeleteQuery if method == b"DELETE" else WriteQuery).ack, None


def _parse_read_query(query: bytes) -> tuple[Version, float]:
    """Return the `min_version` of a read, and the seconds to wait for that version."""
    match = _MIN_VERSION(query)
    if match is None:
        parsed = _parse_cached_read_query(query)
        return Version(parsed.min_version or ZERO), parsed.wait / 1000

    # Each request has another version, so the query is cached with a fixed version in its place.
    before, version, after = match.groups()
    parsed = _parse_cached_read_query(before + _ZERO + after)
    return Version(version.decode()), parsed.wait / 1000


@lru_cache(maxsize=256)
def _parse_cached_read_query(query: bytes) -> ReadQuery:
    return parse_query(query, ReadQuery)
