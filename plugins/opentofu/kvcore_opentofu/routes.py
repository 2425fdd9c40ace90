"""The protocol of the HTTP backend: https://opentofu.org/docs/language/settings/backends/http/.

kvcore itself takes the token from the password of Basic authentication, and refuses such a password from a web page.
"""

import asyncio
from base64 import b64encode
from hashlib import md5
from typing import Any, Final

from litestar import Request, Response, Router, get, route
from litestar.di import NamedDependency, Provide
from litestar.exceptions.http_exceptions import RequestEntityTooLarge

from kvcore.plugin import JSON, Grant, KeyNotFoundError, KeyValueService, RequestError, ValueTooLargeError, check_json
from kvcore_opentofu.state import LockError, State, read_lock_id

__all__ = ("build_router",)

AnyRequest = Request[Any, Any, Any]

_MAX_LOCK_BYTES: Final = 16 * 1024
"""The programs send a few hundred bytes."""


def build_router(prefix: str, max_state_bytes: int) -> Router:
    """Return the routes of `/tofu/<name>`. The keys of that state begin with `<prefix><name>/`."""
    parsing = asyncio.Lock()  # checking JSON needs many times its size in memory, so check one state at a time

    async def open_state(
        request: AnyRequest, service: NamedDependency[KeyValueService], grant: NamedDependency[Grant]
    ) -> State:
        # Litestar would percent-decode the parameter `name` a second time, so "%41" and "A" would be the same state.
        state = State(service, grant, prefix + request.scope["path"].removeprefix("/tofu/"))
        state.check_access(may_change=request.method != "GET")
        return state

    @get()
    async def read(remote_state: NamedDependency[State]) -> Response[bytes]:
        if (value := await remote_state.read()) is None:
            raise KeyNotFoundError("this state does not exist yet")
        return Response(value, media_type=JSON, headers={"cache-control": "no-store"})

    @route(http_method=["POST", "PUT"], status_code=200, request_max_body_size=max_state_bytes)
    async def write(request: AnyRequest, remote_state: NamedDependency[State]) -> None:
        try:
            value = await _read_body(request)
        except RequestEntityTooLarge:
            message = f"a state may have at most {max_state_bytes} bytes: raise limits.max_value_bytes"
            raise ValueTooLargeError(message, limit_bytes=max_state_bytes) from None
        async with parsing:
            await asyncio.to_thread(check_json, value)
        await remote_state.write(value, request.query_params.get("ID") or None)

    @route(http_method="DELETE", status_code=200)
    async def delete(request: AnyRequest, remote_state: NamedDependency[State]) -> None:
        await remote_state.write(None, request.query_params.get("ID") or None)

    @route(http_method="POST", status_code=200, request_max_body_size=_MAX_LOCK_BYTES)
    async def lock(request: AnyRequest, remote_state: NamedDependency[State]) -> None:
        await remote_state.lock(_check_lock_document(await _read_body(request)))

    @route(http_method="POST", status_code=200, request_max_body_size=_MAX_LOCK_BYTES)
    async def unlock(request: AnyRequest, remote_state: NamedDependency[State]) -> None:
        document = await _read_body(request)  # Terraform's force-unlock sends no body, and so no ID
        await remote_state.unlock(read_lock_id(_check_lock_document(document)) if document else None)

    # The programs use these methods by default. Litestar routes any method, but its decorators accept only common ones.
    lock.http_methods, unlock.http_methods = {"LOCK"}, {"UNLOCK"}  # type: ignore[arg-type]  # see above
    return Router(
        "/tofu/{name:path}",
        route_handlers=[read, write, delete, lock, unlock],
        dependencies={"remote_state": Provide(open_state)},
        exception_handlers={LockError: _respond_to_lock_error},
        opt={"access": "token"},
        include_in_schema=False,  # OpenAPI cannot describe LOCK and UNLOCK
    )


async def _read_body(request: AnyRequest) -> bytes:
    body = await request.body()
    checksum = b64encode(md5(body, usedforsecurity=False).digest()).decode()
    if request.headers.get("content-md5", checksum) != checksum:
        raise RequestError("the body does not match Content-MD5")
    return body


def _check_lock_document(document: bytes) -> bytes:
    check_json(document)
    if read_lock_id(document) is None:
        raise RequestError("the body must be a JSON object with the ID of the lock")
    return document


def _respond_to_lock_error(request: AnyRequest, error: LockError) -> Response[Any]:
    """Respond with the document of the holder, which the programs show to their user."""
    if error.holder is None:
        return Response({"detail": "the lock of this run was removed, so it may not write the state"}, status_code=409)
    return Response(error.holder, media_type=JSON, status_code=423)
