"""A node with scripted responses, for the clients and for kvctl."""

from __future__ import annotations

import ssl
from collections import deque
from collections.abc import Callable
from typing import Any

import httpx
import pytest
from typer.testing import CliRunner, Result

from kvcore.cli._app import app

VERSION = "0198f3a7c2d10000a1b2c3d4"

Handler = Callable[[httpx.Request], httpx.Response]
ScriptedResponse = httpx.Response | Exception | Handler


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
    return httpx.Response(200, headers={"etag": f'"{version}"', "content-type": media_type}, content=data)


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
    )


def stored_result(key: str = "k", version: str = VERSION) -> dict[str, Any]:
    """Return the result of a write in a batch."""
    return {"status": 200, "key": key, "version": version, "detail": "stored"}


def failed_result(key: str, status: int, name: str, **members: object) -> dict[str, Any]:
    """Return the result of an operation that failed in a batch."""
    return {"status": status, "key": key, "problem": problem_document(status, name, **members)}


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


def connect_kvctl(monkeypatch: pytest.MonkeyPatch, handler: Handler) -> None:
    """Let a function handle all requests of kvctl."""
    transport = httpx.MockTransport(handler)
    monkeypatch.setattr(httpx.HTTPTransport, "handle_request", lambda _, request: transport.handle_request(request))
    monkeypatch.setattr(
        httpx.AsyncHTTPTransport, "handle_async_request", lambda _, request: transport.handle_async_request(request)
    )
    # Loading the certificates of the system takes longer than most tests.
    monkeypatch.setattr(ssl, "create_default_context", lambda **_: ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT))
    for name in ("KVCORE_URL", "KVCORE_TOKEN"):
        monkeypatch.delenv(name, raising=False)


def kvctl(*arguments: object, stdin: bytes | None = None) -> Result:
    """Run kvctl in this process."""
    return CliRunner().invoke(app, [str(argument) for argument in arguments], input=stdin)
