"""Serves a group of `PUT` or `DELETE` requests."""

from typing import Final

from kvcore.backends.authenticator import Grant
from kvcore.backends.operations import WriteResult
from kvcore.errors import KvcoreError
from kvcore.http.requests import parse_put
from kvcore.http.server.fast_path.group import RequestGroup
from kvcore.http.server.fast_path.matching import FastRequest
from kvcore.http.writes import (
    build_delete,
    build_json_write,
    build_raw_write,
    build_write_response,
    check_json_write_head,
    check_raw_write_head,
)
from kvcore.node.items import WriteItem
from kvcore.wire.kv import RawPutQuery

_NO_PARAMETERS: Final = RawPutQuery()


class _RespondingWrite(WriteItem, kw_only=True):
    group: RequestGroup
    request: FastRequest

    def finish(self, result: WriteResult | KvcoreError) -> None:
        write = self.write
        is_put = write.value is not None
        self.group.respond(self.request, build_write_response(write.key, write.condition, result, is_put))


async def serve_writes(group: RequestGroup, requests: list[FastRequest], grant: Grant) -> None:
    """Pass the writes that are valid and allowed to the service, in one call."""
    is_json = group.key.form == b"/kv"
    is_delete = group.key.method == b"DELETE"
    if is_json:
        check_json_write_head(grant)

    items = []
    for request in requests:
        headers = request.write_headers
        requester = request.connection.requester
        try:
            trace = request.traceparent()
            if is_json:
                data = parse_put(request.body)
                request.key = data.key
                write = build_json_write(data, grant, headers, trace, requester)
            elif is_delete:
                request.key = group.decode_key(request.raw_key)
                write = build_delete(request.key, grant, headers, trace, requester)
            else:
                request.key = group.decode_key(request.raw_key)
                media_type = check_raw_write_head(request.key, group.key.content_type.strip(), grant)
                query = group.key.put_query or _NO_PARAMETERS
                write = build_raw_write(request.body, request.key, media_type, query, headers, trace, requester)
        except Exception as error:  # noqa: BLE001 - even a bug that one body triggers must not fail the other requests
            group.fail(request, error)
        else:
            items.append(_RespondingWrite(write, group=group, request=request))

    await group.node.service.serve_writes(items, group.key.ack, grant.name)
