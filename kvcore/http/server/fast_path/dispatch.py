"""Collects requests in groups, and serves each group in one task."""

import asyncio
from contextvars import Context
from typing import Final

from kvcore.http.middleware import Middleware
from kvcore.http.server.fast_path.group import RequestGroup
from kvcore.http.server.fast_path.matching import FastRequest, GroupKey, RequestMatcher
from kvcore.http.server.fast_path.reads import serve_reads
from kvcore.http.server.fast_path.transactions import serve_batches, serve_patches
from kvcore.http.server.fast_path.writes import serve_writes
from kvcore.node.instance import Node
from kvcore.node.tiers.batcher import linger

_TARGET_GROUP_SIZE: Final = 256
"""A group of this size does not wait for more requests."""
_ROUTES: Final = {
    (b"GET", b"/kv?key="): ("getValue", serve_reads),
    (b"GET", b"/kv/"): ("getRawValue", serve_reads),
    (b"GET", b"/raw?key="): ("getRawValueByQuery", serve_reads),
    (b"PUT", b"/kv"): ("putValue", serve_writes),
    (b"PUT", b"/kv/"): ("putRawValue", serve_writes),
    (b"PUT", b"/raw?key="): ("putRawValueByQuery", serve_writes),
    (b"DELETE", b"/kv?key="): ("deleteValue", serve_writes),
    (b"DELETE", b"/kv/"): ("deleteRawValue", serve_writes),
    (b"DELETE", b"/raw?key="): ("deleteRawValueByQuery", serve_writes),
    (b"PATCH", b"/kv"): ("patchValue", serve_patches),
    (b"POST", b"/batch"): ("runBatch", serve_batches),
}
"""For each method and form: the `operation_id` of the handler that the fast path stands in for, and what serves it."""


class FastPath:
    """The fast path of a node. It adds its tasks to `tasks`, which the server waits for when it stops.

    A connection calls `match_request` with the head of a request, and `add` when the body is complete.
    """

    def __init__(self, middleware: Middleware, node: Node, tasks: set[asyncio.Task[None]]) -> None:
        self.match_request = RequestMatcher(node, middleware.monitor).match
        self._middleware = middleware
        self._node = node
        self._tasks = tasks
        self._loop = asyncio.get_running_loop()
        self._open_groups: dict[GroupKey, RequestGroup] = {}

    def add(self, request: FastRequest) -> None:
        """Serve a complete request. It gets exactly one response, in a later iteration of the event loop."""
        group = self._open_groups.get(request.group_key)
        if group is None:
            group = RequestGroup(request, self._middleware, self._node, self._tasks)
            self._open_groups[request.group_key] = group
            # The current context may belong to the previous request of the connection, so the task gets a new one.
            group.task = self._loop.create_task(self._serve(group), context=Context())
            self._tasks.add(group.task)

        group.requests.append(request)

    async def _serve(self, group: RequestGroup) -> None:
        """Close a group, and respond to its requests. An error becomes the response of each request that has none."""
        middleware = self._middleware
        requests = group.requests
        try:
            try:
                if len(requests) > 1:  # after a request that arrives alone, no others are likely to follow
                    await linger(requests, _TARGET_GROUP_SIZE)
            finally:
                # The group closes before it calls the service. So no request gets the result of a call that began
                # before the request arrived, which would make a read with `no-cache` miss a completed write.
                del self._open_groups[group.key]
                middleware.monitor.in_progress += len(requests)

            # Each limit responds to the requests that it refuses, and returns the others. All requests of a group have
            # the same credentials, so one authorization covers them.
            if middleware.limiter.may_refuse(middleware.monitor.active_requests):
                requests = group.apply_request_limits(requests)
                if not requests:
                    return

            grant = await middleware.authorizer.authorize(group.scope)
            if middleware.limiter.limits_tokens:
                requests = group.apply_token_limit(requests, grant)

            group.operation, serve = _ROUTES[group.key.method, group.key.form]
            await serve(group, requests, grant)
            for task in group.tasks_of_requests:  # the group holds no values and no memory claim meanwhile
                await task
        except (Exception, asyncio.CancelledError) as error:  # noqa: BLE001 - it becomes the response
            for request in group.requests:
                group.fail(request, error)
        finally:
            self._tasks.discard(group.task)  # a callback would need another iteration of the event loop
