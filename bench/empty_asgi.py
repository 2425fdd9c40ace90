"""An empty ASGI application, which shows what HTTP alone costs in Python."""

from collections.abc import Awaitable, Callable
from functools import cache
from typing import Any

Message = dict[str, Any]


async def app(
    scope: Message, receive: Callable[[], Awaitable[Message]], send: Callable[[Message], Awaitable[None]]
) -> None:
    """Read the request and send a constant response. The path is the size of its body, such as /100."""
    if scope["method"] == "PUT":
        while (await receive()).get("more_body"):
            pass
    start, body = _response(scope["path"])
    await send(start)
    await send(body)


@cache
def _response(path: str) -> tuple[Message, Message]:
    headers = [(b"content-type", b"application/json"), (b"content-length", path[1:].encode())]
    return (
        {"type": "http.response.start", "status": 200, "headers": headers},
        {"type": "http.response.body", "body": b"1" * int(path[1:])},
    )
