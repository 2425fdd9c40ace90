"""Serves a group of `GET` requests."""

from __future__ import annotations

import time
from collections.abc import Sequence
from functools import partial
from typing import Final

from kvcore.backends.authenticator import Grant
from kvcore.errors import KvcoreError, unwrap
from kvcore.http.responses import Response
from kvcore.http.routes.kv import build_read_response
from kvcore.http.server.fast_path.group import RESPONSE_CHUNK_SIZE, RequestGroup
from kvcore.http.server.fast_path.matching import FastRequest
from kvcore.node.memory import SMALL_BYTES
from kvcore.node.service import ReadResult

__all__ = ("serve_reads",)

_JSON_FORM: Final = b"/kv?key="


async def serve_reads(group: RequestGroup, requests: list[FastRequest], grant: Grant) -> None:
    """Respond to each read as soon as its value is known, so that a cached key does not wait for the store."""
    decode_key = group.decode_key
    pending, keys, min_versions = [], [], []
    for request in requests:
        try:
            key = request.key = decode_key(request.raw_key)
            grant.check("read", key)
        except KvcoreError as error:
            group.fail(request, error)
        else:
            pending.append(request)
            keys.append(key)
            min_versions.append(request.min_version)

    reads = group.node.service.reads
    from_store = group.key.from_store
    has_min_versions = group.key.may_wait

    # `read_hits` is the cheapest way to a cached value, but the keys that it misses are then looked up in the cache
    # again. With a cache on another server, that pays only if the reads would otherwise need a task each.
    if not from_store and (has_min_versions or reads.cache_is_in_process):
        hits = await reads.read_hits(keys, min_versions)
        pending = _send_ready(group, pending, hits)
        del hits  # do not hold these values while the other reads wait

    if has_min_versions:  # each of these reads waits for its own version
        for request in pending:
            group.serve_alone(request, partial(_read_one, group, request))
    elif pending:
        keys = [request.key for request in pending]
        with group.claim_for(pending) as claim:
            # The results arrive in parts: first those from the cache, and then those from the store.
            async for results in reads.iter_reads(keys, from_store=from_store, inline=True):
                claim.release()  # each connection counts the response that its client has not read
                pending = _send_ready(group, pending, [results.get(request.key) for request in pending])


async def _read_one(group: RequestGroup, request: FastRequest) -> Response:
    (result,) = await group.node.service.read(
        [request.key], min_version=request.min_version, wait_s=request.wait_s, from_store=group.key.from_store
    )

    found = unwrap(result)
    headers = request.read_headers
    not_modified = found.entry is not None and headers is not None and headers.has_version(found.entry.version)
    is_raw = group.key.form != _JSON_FORM
    return build_read_response(found, is_raw, int(time.time()), not_modified)


def _send_ready(
    group: RequestGroup, requests: list[FastRequest], results: Sequence[ReadResult | KvcoreError | None]
) -> list[FastRequest]:
    """Respond to the reads that have a result, and return the others."""
    responses: list[tuple[FastRequest, Response]] = []
    remaining: list[FastRequest] = []
    is_raw = group.key.form != _JSON_FORM
    now_s = int(time.time())

    for position, result in enumerate(results):
        request = requests[position]
        if result is None:
            remaining.append(request)
        elif not isinstance(result, ReadResult):
            group.fail(request, result)
        else:
            entry = result.entry
            headers = request.read_headers
            not_modified = entry is not None and headers is not None and headers.has_version(entry.version)

            # A large value is "rationed": it is sent only if the memory budget has room for it.
            size_bytes = 0 if entry is None or not_modified else len(entry.value or b"")
            is_rationed = size_bytes > SMALL_BYTES
            if is_rationed and not group.claim_for([request]).fits(size_bytes):
                group.fail(request, group.node.memory.refuse())
                continue

            try:
                responses.append((request, build_read_response(result, is_raw, now_s, not_modified)))
            except Exception as error:  # noqa: BLE001 - a damaged entry must not fail the other requests
                group.fail(request, error)

            # A rationed response is sent at once, so that its connection has counted it before the next is built.
            if is_rationed or len(responses) == RESPONSE_CHUNK_SIZE:
                group.send(responses)
                responses = []

    if responses:
        group.send(responses)
    return remaining
