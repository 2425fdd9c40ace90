"""Serves a group of `GET` requests."""

from functools import partial
from typing import Final

from kvcore.backends.authenticator import Grant
from kvcore.backends.operations import ReadResult
from kvcore.errors import KvcoreError, unwrap
from kvcore.http.responses import Response
from kvcore.http.routes.kv import build_read_response
from kvcore.http.server.fast_path.group import RequestGroup
from kvcore.http.server.fast_path.matching import FastRequest
from kvcore.node.clock import latest_timestamp
from kvcore.node.items import ReadItem
from kvcore.node.memory import SMALL_BYTES

_JSON_FORM: Final = b"/kv?key="


class _RespondingRead(ReadItem, kw_only=True):
    group: RequestGroup
    request: FastRequest

    def finish(self, result: ReadResult | KvcoreError) -> None:
        group = self.group
        request = self.request
        if not isinstance(result, ReadResult):
            group.fail(request, result)
            return

        entry = result.entry
        headers = request.read_headers
        not_modified = headers is not None and entry is not None and headers.has_version(entry.version)
        size_bytes = 0 if entry is None or not_modified else len(entry.value or b"")
        if size_bytes > SMALL_BYTES and not group.claim_for([request]).fits(size_bytes):
            group.fail(request, group.node.memory.refuse())
            return

        try:
            response = build_read_response(result, group.key.form != _JSON_FORM, not_modified)
        except Exception as error:  # noqa: BLE001 - a damaged entry must not fail the other requests
            group.fail(request, error)
        else:
            group.respond(request, response)


async def serve_reads(group: RequestGroup, requests: list[FastRequest], grant: Grant) -> None:
    """Respond to each read as soon as its value is known, so that a cached key does not wait for the store."""
    decode_key = group.decode_key
    items: list[ReadItem] = []
    for request in requests:
        try:
            key = request.key = decode_key(request.raw_key)
            grant.check("read", key)
        except KvcoreError as error:
            group.fail(request, error)
        else:
            items.append(_RespondingRead(key, request.min_version, group=group, request=request))

    reads = group.node.service.reads
    from_store = group.key.from_store
    if group.key.may_wait:
        await _serve_reads_with_min_version(group, items)
        return

    # `serve_hits` is the cheapest way to a cached value, but `serve` then looks the other keys up again. With a cache
    # on another server, that would cost a round trip.
    if reads.cache_is_in_process and not from_store:
        items = await reads.serve_hits(items)
    if items:
        with group.claim_for(items):
            await reads.serve(items, from_store=from_store, inline=True)


async def _serve_reads_with_min_version(group: RequestGroup, items: list[ReadItem]) -> None:
    """Serve the hits together. Give each other read a task, which waits for its version or refuses it."""
    has_future_version = group.node.clock.is_ahead(latest_timestamp(item.min_version for item in items))
    if not (group.key.from_store or has_future_version):
        await group.node.service.reads.serve_hits(items)

    for request in group.requests:
        if not request.response_started:
            group.serve_alone(request, partial(_read_one, group, request))


async def _read_one(group: RequestGroup, request: FastRequest) -> Response:
    (result,) = await group.node.service.read(
        [request.key], min_version=request.min_version, wait_s=request.wait_s, from_store=group.key.from_store
    )
    await group.authorize_after_wait(request)

    found = unwrap(result)
    headers = request.read_headers
    not_modified = found.entry is not None and headers is not None and headers.has_version(found.entry.version)
    is_raw = group.key.form != _JSON_FORM
    return build_read_response(found, is_raw, not_modified)
