"""A node with scripted responses, for the clients and for kvctl."""

import inspect
import json
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from typing import Any

import httpx
import pytest

from kvcore.client._calls.responses import ReceivedResponse
from kvcore.client._calls.retry import Call
from kvcore.client._endpoint.endpoint import Endpoint
from kvcore.client._transport.with_aiohttp import AiohttpTransport
from kvcore.client._transport.with_sockets import SocketTransport
from kvcore.wire.idempotency import is_short_lived

PAGE_TIME = "2020-01-01T00:00:00Z"
VERSION = "0198f3a7c2d10000a1b2c3d4"

Handler = Callable[[httpx.Request], httpx.Response]
ScriptedResponse = httpx.Response | Exception | Handler

FOREIGN_SUCCESSES = {
    "empty": httpx.Response(200),
    "no content": httpx.Response(204),
    "page": httpx.Response(200, html="<html>", headers={"etag": '"65a1f2c3-6"'}),
    "empty object": httpx.Response(200, json={}),
    "other object": httpx.Response(202, json={"status": "ok"}),
}
"""What a proxy without a route, or another server, may respond to every request."""


def problem_document(status: int, name: str, **members: object) -> dict[str, Any]:
    """Return a problem document."""
    return {"type": f"/problems/{name}", "title": name, "status": status, "detail": f"{name}!", **members}


def problem(status: int, name: str, headers: dict[str, str] | None = None, **members: object) -> httpx.Response:
    """Return an error of a node."""
    media_type = {"content-type": "application/problem+json"}
    return httpx.Response(status, headers=media_type | (headers or {}), json=problem_document(status, name, **members))


def value_response(
    data: bytes = b'"v"', version: str = VERSION, media_type: str = "application/json"
) -> httpx.Response:
    """Return the response to a read."""
    headers = {"etag": f'"{version}"', "content-type": media_type, "value-size": str(len(data))}
    return httpx.Response(200, headers=headers, content=data)


def write_response(version: str = VERSION, *, status: int = 200) -> httpx.Response:
    """Return the response to a write."""
    detail = "queued" if status == 202 else "stored"
    return httpx.Response(status, json={"data": {"key": "k", "version": version}, "detail": detail})


def data_response(content: object, **members: object) -> httpx.Response:
    """Return a response with data, such as a page of a listing or the results of a batch."""
    return httpx.Response(200, json={"data": content, **members})


def changes_response(cursor: str, *keys: str, more: bool = False) -> httpx.Response:
    """Return a page of the change feed in which keys were deleted."""
    members = {"version": VERSION, "deleted": True, "size": None, "media_type": None, "expires_at": None}
    return data_response(
        [{"key": key, **members, "cursor": f"{cursor}.{index}"} for index, key in enumerate(keys)],
        cursor=cursor,
        more=more,
        time=PAGE_TIME,
    )


def stored_result(key: str = "k", version: str = VERSION) -> dict[str, Any]:
    """Return the result of a write in a batch."""
    return {"status": 200, "key": key, "version": version, "detail": "stored"}


def failed_result(key: str, status: int, name: str, **members: object) -> dict[str, Any]:
    """Return the result of an operation that failed in a batch."""
    return {"status": status, "key": key, "problem": problem_document(status, name, **members)}


def describe_request(request: httpx.Request) -> set[str]:
    """Return what a request asks for, as words such as {"PUT", "/raw", "key=k", "ttl=60", "if-match=*", "body=1"}.

    The words cover the query, the conditions, and the members of a JSON body at any depth. `VERSION` is written as "V",
    and an idempotency key that the client has generated as "random".
    """
    headers = ("if-match", "if-none-match", "idempotency-key", "cache-control")
    pairs = request.url.params.multi_items()
    pairs += [(name, request.headers[name].strip('"')) for name in headers if name in request.headers]
    if request.headers.get("content-type") == "application/json":
        pairs += _flatten("body", json.loads(request.content))

    words = {f"{name}={'random' if is_short_lived(text) else text.replace(VERSION, 'V')}" for name, text in pairs}
    return {request.method, request.url.path, *words}


def _flatten(name: str, value: object) -> list[tuple[str, str]]:
    if isinstance(value, dict):
        return [pair for member in value.items() for pair in _flatten(*member)]
    if isinstance(value, list):
        return [pair for item in value for pair in _flatten(name, item)]
    return [(name, value if isinstance(value, str) else json.dumps(value))]


class FakeNode:
    """Returns its responses in order, repeats the last one, and keeps the requests."""

    def __init__(self) -> None:
        self.responses: deque[ScriptedResponse] = deque([write_response()])
        self.requests: list[httpx.Request] = []

    def __call__(self, request: httpx.Request) -> httpx.Response:
        """Handle a request."""
        self.requests.append(request)
        response = self.responses[0] if len(self.responses) == 1 else self.responses.popleft()
        if isinstance(response, Exception):
            raise response
        if isinstance(response, httpx.Response):  # a response can be sent only once
            return httpx.Response(response.status_code, headers=response.headers, content=response.content)
        return response(request)

    def respond_with(self, *responses: ScriptedResponse) -> None:
        """Set the responses from now on."""
        self.responses = deque(responses)

    @property
    def last_request(self) -> httpx.Request:
        """The last request."""
        return self.requests[-1]


class FakeTransport:
    """Lets a function handle the requests of a `Client`. It uses the requests, responses and errors of httpx."""

    def __init__(self, handler: Handler, endpoint: Endpoint) -> None:
        self._handler, self._endpoint = handler, endpoint

    def send(self, call: Call[object], timeout_s: float, deadline_s: float) -> ReceivedResponse:
        with _translate_errors(self._endpoint):
            return _convert(self._handler(_build_request(self._endpoint, call, timeout_s)), self._endpoint)

    def close(self) -> None:
        pass


class AsyncFakeTransport:
    """The same for an `AsyncClient`. The function may be a coroutine function."""

    def __init__(
        self, handler: Callable[[httpx.Request], httpx.Response | Awaitable[httpx.Response]], endpoint: Endpoint
    ) -> None:
        self._handler, self._endpoint = handler, endpoint

    async def send(self, call: Call[object], timeout_s: float, deadline_s: float) -> ReceivedResponse:
        with _translate_errors(self._endpoint):
            response = self._handler(_build_request(self._endpoint, call, timeout_s))
            return _convert(await response if inspect.isawaitable(response) else response, self._endpoint)

    async def close(self) -> None:
        pass


def _build_request(endpoint: Endpoint, call: Call[object], timeout_s: float) -> httpx.Request:
    return httpx.Request(
        call.method,
        endpoint.url + call.target,
        headers={**endpoint.headers, **call.headers},
        content=call.body,
        extensions={"timeout": httpx.Timeout(timeout_s).as_dict()},
    )


def _convert(response: httpx.Response, endpoint: Endpoint) -> ReceivedResponse:
    return ReceivedResponse(response.status_code, response.headers, response.read(), endpoint)


@contextmanager
def _translate_errors(endpoint: Endpoint) -> Iterator[None]:
    try:
        yield
    except (httpx.ConnectError, httpx.ConnectTimeout) as error:
        raise endpoint.connect_error(str(error)) from None
    except httpx.HTTPError as error:
        raise endpoint.response_error(str(error)) from None


def connect_kvctl(monkeypatch: pytest.MonkeyPatch, handler: Handler) -> None:
    """Let a function handle all requests of kvctl, and of any other client."""
    monkeypatch.setattr(
        AiohttpTransport, "send", lambda self, *arguments: AsyncFakeTransport(handler, self._endpoint).send(*arguments)
    )
    monkeypatch.setattr(
        SocketTransport, "send", lambda self, *arguments: FakeTransport(handler, self._endpoint).send(*arguments)
    )
