"""Serves a group of patches, or a group of batches."""

from collections.abc import Callable
from functools import partial
from typing import Any

from kvcore.backends.authenticator import Grant
from kvcore.errors import KvcoreError
from kvcore.http.requests import estimate_parsed_bytes, parse_patch
from kvcore.http.responses import Response
from kvcore.http.routes.batch import BatchRunner, parse_batch
from kvcore.http.server.fast_path.group import RequestGroup, request_context
from kvcore.http.server.fast_path.matching import FastRequest
from kvcore.http.turns import FEW_KEYS, Turns, estimate_keys
from kvcore.http.writes import build_patch, build_patch_response, check_patch_head
from kvcore.model import Entry
from kvcore.node.items import PatchItem, TransactionItem
from kvcore.node.memory import SMALL_BYTES, get_claim, wait_for_memory
from kvcore.node.transactions.operations import TransactionResult


class _RespondingPatch(PatchItem, kw_only=True):
    group: RequestGroup
    request: FastRequest

    def finish(self, result: Entry | KvcoreError) -> None:
        _respond(self, build_patch_response, self.patch, result)


class _RespondingTransaction(TransactionItem, kw_only=True):
    group: RequestGroup
    request: FastRequest
    runner: BatchRunner

    def finish(self, result: TransactionResult) -> None:
        _respond(self, self.runner.build_transaction_response, self.transaction.operations, result)


def _respond(
    item: _RespondingPatch | _RespondingTransaction,
    build: Callable[[Any, Any], Response],
    asked: object,
    result: object,
) -> None:
    if item.claimed_bytes:
        get_claim().add(-item.claimed_bytes)  # from now on, the connection counts what its client has not read

    try:
        response = build(asked, result)
    except Exception as error:  # noqa: BLE001 - a damaged entry must not fail the other requests
        item.group.fail(item.request, error)
    else:
        item.group.respond(item.request, response)


async def serve_patches(group: RequestGroup, requests: list[FastRequest], grant: Grant) -> None:
    """Pass all patches to the service in one call."""
    check_patch_head(grant, group.key.ack)

    items = []
    for request in requests:
        try:
            data = parse_patch(request.body)
            request.key = data.key
            patch = build_patch(data, grant, request.write_headers, request.connection.requester)
            items.append(_RespondingPatch(patch, group=group, request=request))
        except Exception as error:  # noqa: BLE001 - even a bug that one body triggers must not fail the other requests
            group.fail(request, error)

    with group.claim_for(requests):
        await group.node.service.transactions.run(items, grant.name)


async def serve_batches(group: RequestGroup, requests: list[FastRequest], grant: Grant) -> None:
    """Pass all atomic batches to the service in one call. Other batches get a task each, if there are several."""
    node = group.node
    limits = node.settings.limits
    items = []
    runner = BatchRunner(node.service, limits, node.metrics, node.token_usage, grant, group.key.ack)

    with group.claim_for(requests) as claim:
        for request in requests:
            try:
                headers = request.headers.items()
                size_bytes = estimate_parsed_bytes(request.body, limits)
                idempotency_key = runner.check_head(headers)

                may_wait = size_bytes > SMALL_BYTES or estimate_keys(request.body) > FEW_KEYS
                if may_wait:  # for memory or for its turn, which must not delay the group
                    run = partial(_wait_and_run_batch, runner, group.turns, request, idempotency_key, size_bytes)
                    group.serve_alone(request, run)
                    continue

                operations, is_atomic = parse_batch(request.body, limits, idempotency_key)
                if is_atomic:
                    claim.add(size_bytes)
                    transaction = runner.build_transaction(operations, idempotency_key, request.connection.requester)
                    item = _RespondingTransaction(transaction, group=group, request=request, runner=runner)
                    item.claimed_bytes = size_bytes
                    items.append(item)
                elif len(requests) > 1:
                    run = partial(runner.run_independently, operations, headers)
                    group.serve_alone(request, run, held_bytes=size_bytes)
                else:  # the only request can use the task of its group
                    claim.add(size_bytes)
                    with request_context(request):
                        response = await runner.run_independently(operations, headers)
                    claim.release()
                    group.respond(request, response)
            except Exception as error:  # noqa: BLE001 - a bug that one body triggers must not fail the other requests
                group.fail(request, error)

        try:
            if items:
                await node.service.transactions.run(items, is_batch=True)
        except Exception as error:  # noqa: BLE001 - the batches that run in their own tasks must not get this error
            for item in items:
                group.fail(item.request, error)


async def _wait_and_run_batch(
    runner: BatchRunner, turns: Turns, request: FastRequest, idempotency_key: bytes, size_bytes: int
) -> Response:
    async with turns.batch(request.body):
        await wait_for_memory(size_bytes)
        operations, is_atomic = parse_batch(request.body, runner.limits, idempotency_key)
        return await runner.run(operations, is_atomic, idempotency_key, request.headers.items())
