"""Counts the body and the response of an ASGI request in its memory claim, so that no route has to do that itself."""

from typing import Any, Final

from litestar.types import Receive, Send

from kvcore.http.problems import problem_response
from kvcore.http.responses import asgi_headers
from kvcore.http.scope import ABORT
from kvcore.node.memory import SMALL_BYTES, MemoryClaim, NoMemoryError

STATUS_PATHS: Final = ("/metrics", "/admin/cluster")
"""Prefixes of the paths that operators need most while the budget is exhausted. Their responses always fit."""
_BODY_COPIES: Final = 2
"""A body is in memory twice: as it has arrived, and as the values that are taken from it."""
_MIN_GROWTH_BYTES: Final = 2 << 20
"""The claim for a large body of unknown length grows by at least this much, so that it rarely waits again."""
_MAX_AHEAD_BYTES: Final = 8 << 20
"""A longer response is probably sent in parts, so only this much is counted when it begins."""


def meter_receive(claim: MemoryClaim, scope: Any, receive: Receive) -> Receive:
    """Return a `receive` that waits for the memory of the body before it reads. It may raise `NoMemoryError`."""
    # The body of a GET is only discarded. Otherwise a client without a token could claim memory by announcing a body.
    must_claim = scope["method"] != "GET"
    claimed_bytes = needed_bytes = 0

    async def receive_body() -> Any:
        nonlocal must_claim, claimed_bytes, needed_bytes
        # Before the first read, claim the memory for the whole length that the client has declared.
        if must_claim:
            must_claim = False
            claimed_bytes = _BODY_COPIES * (_content_length(scope["headers"]) or 0)
            await claim.wait_for(claimed_bytes)

        event: Any = await receive()
        needed_bytes += _BODY_COPIES * len(event.get("body", b""))

        growth_bytes = needed_bytes - claimed_bytes
        if growth_bytes > 0:  # the body is chunked, so its length is not known
            # While a large body goes on, claim ahead, so that not every chunk has to wait for memory.
            if event.get("more_body") and needed_bytes > SMALL_BYTES:
                growth_bytes = max(_MIN_GROWTH_BYTES, needed_bytes)
            claimed_bytes += growth_bytes
            await claim.wait_for(growth_bytes)
        return event

    return receive_body


def meter_send(claim: MemoryClaim, scope: Any, send: Send) -> Send:
    """Return a `send` that counts each part of a response.

    If the response does not fit when it begins, the client gets 503 instead. If a later part does not fit, the
    connection is closed.
    """
    if scope["path"].startswith(STATUS_PATHS):
        return send

    # `is_dropped`: the response did not fit, so all that the handler still sends is discarded.
    is_stream = is_dropped = False

    async def send_metered(message: Any) -> None:
        nonlocal is_stream, is_dropped
        if is_dropped:
            return

        if message["type"] == "http.response.start":
            length = _content_length(message.get("headers", ()))
            is_stream = length is None
            # Count the declared length in advance, while a 503 can still replace the response.
            error = _count_response(claim, min(length or 0, _MAX_AHEAD_BYTES))
            if error:
                is_dropped = True
                # The handler has finished, so a write may have been committed.
                refusal = problem_response(error.after(may_have_applied=scope["method"] != "GET"))
                await send(message | {"status": refusal.status, "headers": asgi_headers(refusal.headers)})
                message = {"type": "http.response.body", "body": refusal.body}
            await send(message)
            return

        # This is a part of the body. The status has been sent, so only a closed connection can show a failure.
        error = _count_response(claim, len(message.get("body", b"")))
        if error:
            is_dropped = True
            if ABORT not in scope:
                raise error  # another server closes the connection if a response fails after it has begun
            scope[ABORT]()
        else:
            await send(message)
            if is_stream:  # a stream may never end, so the values that it has read for each part must not add up
                claim.release()

    return send_metered


def _count_response(claim: MemoryClaim, size_bytes: int) -> NoMemoryError | None:
    """Grow a claim to the size of a response, or return the error if the response does not fit.

    The claim usually covers the values of the response already. The JSON around them must not cause a refusal.
    """
    missing_bytes = size_bytes - claim.size_bytes
    if missing_bytes > SMALL_BYTES and not claim.fits(missing_bytes):
        return claim.budget.refuse()

    if missing_bytes > 0:
        claim.add(missing_bytes)
    return None


def _content_length(headers: Any) -> int | None:
    value = next((value for name, value in headers if name.lower() == b"content-length"), b"").strip()
    return int(value) if value.isdigit() else None
