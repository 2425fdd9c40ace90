"""Serves a group of `PUT` or `DELETE` requests."""

from __future__ import annotations

from typing import Final

from kvcore.backends.authenticator import Grant
from kvcore.errors import KvcoreError
from kvcore.http.requests import parse_put
from kvcore.http.server.fast_path.group import RequestGroup, filter_pending
from kvcore.http.server.fast_path.matching import FastRequest
from kvcore.http.writes import (
    build_delete,
    build_json_write,
    build_raw_write,
    build_write_response,
    check_json_write_head,
    check_raw_write_head,
)
from kvcore.node.service import Write, WriteResult
from kvcore.wire.kv import RawPutQuery

__all__ = ("serve_writes",)

_NO_PARAMETERS: Final = RawPutQuery()


async def serve_writes(group: RequestGroup, requests: list[FastRequest], grant: Grant) -> None:
    """Pass all writes to the service in one call. If some take longer, the others get their responses first."""
    writes = _build_writes(group, requests, grant)
    # The invalid requests have their responses. Without them, `requests[i]` belongs to `writes[i]`.
    if len(writes) < len(requests):
        requests = filter_pending(requests)

    def on_early_result(position: int, result: WriteResult | KvcoreError) -> None:
        group.send([(requests[position], build_write_response(writes[position], result))])

    results = await group.node.service.write(
        writes, ack=group.key.ack, caller=grant.name, on_early_result=on_early_result
    )

    responses = []
    for position, request in enumerate(requests):
        if not request.response_started:
            responses.append((request, build_write_response(writes[position], results[position])))
    group.send(responses)


def _build_writes(group: RequestGroup, requests: list[FastRequest], grant: Grant) -> list[Write]:
    """Return the writes of the requests that are valid and allowed, and respond to the other requests."""
    is_json = group.key.form == b"/kv"
    is_delete = group.key.method == b"DELETE"
    if is_json:
        check_json_write_head(grant)

    writes = []
    for request in requests:
        try:
            headers = request.write_headers
            trace = request.traceparent()
            requester = request.connection.requester

            if is_json:
                data = parse_put(request.body)
                request.key = data.key
                writes.append(build_json_write(data, grant, headers, trace, requester))
                continue

            key = request.key = group.decode_key(request.raw_key)
            if is_delete:
                writes.append(build_delete(key, grant, headers, trace, requester))
            else:
                media_type = check_raw_write_head(key, group.key.content_type.strip(), grant)
                query = group.key.put_query or _NO_PARAMETERS
                writes.append(build_raw_write(request.body, key, media_type, query, headers, trace, requester))
        except Exception as error:  # noqa: BLE001 - even a bug that one body triggers must not fail the other requests
            group.fail(request, error)

    return writes
