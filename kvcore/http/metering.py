"""Counts the body and the response of an ASGI request in its reservation. So this holds for every route."""

from __future__ import annotations

from typing import Any, Final

from litestar.types import Receive, Send

from kvcore.errors import UnavailableError
from kvcore.http.problems import problem_response
from kvcore.http.responses import Response, asgi_headers
from kvcore.node.memory import SMALL_BYTES, MemoryReservation

__all__ = ("meter_receive", "meter_send", "watch_send")

_BODY_COPIES: Final = 2
"""A body, and the values that are taken from it."""
_MIN_GROWTH_BYTES: Final = 2 << 20
"""A large body of unknown length reserves this much at a time, or as much as it has already."""
_MAX_AHEAD_BYTES: Final = 8 << 20
"""A longer response is probably sent in parts, so only this much is reserved when it begins."""


def meter_receive(reservation: MemoryReservation, scope: Any, receive: Receive) -> Receive:
    """Return a `receive` that reserves room for the body before it reads. It raises `NoRoomError`."""
    # The body of a GET is only discarded. Its length must not let a client without a token reserve room.
    has_started, more_body = scope["method"] == "GET", True

    async def receive_body() -> Any:
        nonlocal has_started, more_body
        if not more_body:
            return await receive()  # waits for the client to disconnect
        if not has_started:
            has_started = True
            await reservation.reserve(_BODY_COPIES * (_content_length(scope["headers"]) or 0))
        reservation.blocked += 1
        try:
            event: Any = await receive()
        finally:
            reservation.blocked -= 1
        more_body, size_bytes = bool(event.get("more_body")), _BODY_COPIES * len(event.get("body", b""))
        reservation.record_progress(size_bytes)
        fits = size_bytes <= reservation.own_spare_bytes
        reservation.add(size_bytes)
        if more_body and not fits:
            await reservation.reserve(max(_MIN_GROWTH_BYTES, reservation.used_bytes))
        return event

    return receive_body


def watch_send(reservation: MemoryReservation, send: Send) -> Send:
    """Return a `send` that tells the reservation how fast the client reads."""

    async def send_watched(message: Any) -> None:
        reservation.blocked += 1
        try:
            await send(message)
        finally:
            reservation.blocked -= 1
        reservation.record_progress(len(message.get("body", b"")))

    return send_watched


def cover_response(reservation: MemoryReservation, scope: Any, size_bytes: int) -> Response | None:
    """Count a response that its handler has not reserved. If there is no room, return the one to send instead."""
    if size_bytes <= SMALL_BYTES or reservation.cover(size_bytes):
        return None
    detail = "other requests use all the memory for large responses (limits.buffered_bytes): try again"
    return problem_response(UnavailableError(detail, outcome="not-applied" if scope["method"] == "GET" else "unknown"))


def meter_send(reservation: MemoryReservation, scope: Any, send: Send) -> Send:
    """Return a `send` that counts each part of a response. Without room, it sends 503 or breaks the response off."""
    is_stream = is_dropped = False

    async def send_metered(message: Any) -> None:
        nonlocal is_stream, is_dropped
        if is_dropped:
            return
        if message["type"] == "http.response.start":
            length = _content_length(message.get("headers", ()))
            is_stream = length is None
            if refusal := cover_response(reservation, scope, min(length or 0, _MAX_AHEAD_BYTES)):
                is_dropped = True
                await send(message | {"status": refusal.status, "headers": asgi_headers(refusal.headers)})
                message = {"type": "http.response.body", "body": refusal.body}
            await send(message)
        elif reservation.cover(len(message.get("body", b""))):
            await send(message)
            if is_stream:  # it may never end, so what it has read for this part must not add up
                reservation.release()
        else:
            is_dropped = True
            reservation.evict()

    return send_metered


def _content_length(headers: Any) -> int | None:
    value = next((value for name, value in headers if name.lower() == b"content-length"), b"").strip()
    return int(value) if value.isdigit() else None
