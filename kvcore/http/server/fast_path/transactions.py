"""Serves a group of patches, or a group of batches."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import TypeVar

from kvcore.backends.authenticator import Grant
from kvcore.http.requests import estimate_parsed_bytes, parse_patch
from kvcore.http.responses import MAX_COPIED_BYTES, Response
from kvcore.http.routes.batch import BatchRunner, parse_batch
from kvcore.http.server.fast_path.group import RESPONSE_CHUNK_SIZE, RequestGroup, request_context
from kvcore.http.server.fast_path.matching import FastRequest
from kvcore.http.turns import FEW_KEYS, Turns, estimate_keys
from kvcore.http.writes import build_patch, build_patch_response, check_patch_head
from kvcore.node.memory import SMALL_BYTES, get_claim, wait_for_memory
from kvcore.node.service import Patch, TransactionRequest

__all__ = ("serve_batches", "serve_patches")

Item = TypeVar("Item")
Result = TypeVar("Result")


async def serve_patches(group: RequestGroup, requests: list[FastRequest], grant: Grant) -> None:
    """Pass all patches to the service in one call."""
    check_patch_head(grant, group.key.ack)

    patches: dict[FastRequest, Patch] = {}
    for request in requests:
        try:
            data = parse_patch(request.body)
            request.key = data.key
            patches[request] = build_patch(data, grant, request.write_headers, request.connection.requester)
        except Exception as error:  # noqa: BLE001 - even a bug that one body triggers must not fail the other requests
            group.fail(request, error)

    with group.claim_for(requests):
        await _transact(group, patches, partial(group.node.service.patch, caller=grant.name), build_patch_response)


async def serve_batches(group: RequestGroup, requests: list[FastRequest], grant: Grant) -> None:
    """Pass all atomic batches to the service in one call. Other batches get a task each, if there are several."""
    node = group.node
    limits = node.settings.limits
    runner = BatchRunner(node.service, limits, node.metrics, grant, group.key.ack)
    transactions: dict[FastRequest, TransactionRequest] = {}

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
                    requester = request.connection.requester
                    transactions[request] = runner.build_transaction(operations, idempotency_key, requester)
                elif len(requests) > 1:
                    run = partial(runner.run_independently, operations, headers)
                    group.serve_alone(request, run, held_bytes=size_bytes)
                else:  # the only request can use the task of its group
                    claim.add(size_bytes)
                    with request_context(request):
                        response = await runner.run_independently(operations, headers)
                    claim.release()
                    group.send([(request, response)])
            except Exception as error:  # noqa: BLE001 - a bug that one body triggers must not fail the other requests
                group.fail(request, error)

        if transactions:
            await _transact(
                group,
                transactions,
                node.service.transact_many,
                lambda transaction, result: runner.build_transaction_response(transaction.operations, result),
            )


async def _wait_and_run_batch(
    runner: BatchRunner, turns: Turns, request: FastRequest, idempotency_key: bytes, size_bytes: int
) -> Response:
    async with turns.batch(request.body):
        await wait_for_memory(size_bytes)
        operations, is_atomic = parse_batch(request.body, runner.limits, idempotency_key)
        return await runner.run(operations, is_atomic, idempotency_key, request.headers.items())


async def _transact(
    group: RequestGroup,
    items_by_request: Mapping[FastRequest, Item],
    run: Callable[..., Awaitable[Sequence[Result]]],
    build_response: Callable[[Item, Result], Response],
) -> None:
    """Pass patches or transactions to `run`, which is a method of the service, and respond to their requests.

    If some of them must wait for queued writes, the service reports the results of the others early.
    """
    requests = list(items_by_request)
    items = list(items_by_request.values())

    def respond(results: Iterable[tuple[int, Result]]) -> None:
        responses = []
        for position, result in results:
            request = requests[position]
            # The final results include those that were reported early, and have been sent already.
            if request.response_started:
                continue

            try:
                response = build_response(items[position], result)
            except Exception as error:  # noqa: BLE001 - a damaged entry must not fail the other requests
                group.fail(request, error)
                continue

            responses.append((request, response))
            # A large response is sent at once, so that its connection has counted it before the next is built.
            if len(response.body) > MAX_COPIED_BYTES or len(responses) == RESPONSE_CHUNK_SIZE:
                group.send(responses)
                responses = []

        if responses:
            group.send(responses)

    try:
        results = await run(items, on_early_result=lambda position, result: respond([(position, result)]))
    except Exception as error:  # noqa: BLE001 - the batches that run in their own tasks must not get this error
        for request in requests:
            group.fail(request, error)
    else:
        get_claim().release()  # each connection counts the response that its client has not read
        respond(enumerate(results))
