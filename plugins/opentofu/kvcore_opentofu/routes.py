"""The protocol of the HTTP backend: https://opentofu.org/docs/language/settings/backends/http/.

kvcore itself takes the token from the password of Basic authentication, and refuses such a password from a web page.

The user chooses the method and the address of each request, and often keeps them from another server. So the method
alone does not say what a request means: with GitLab's settings, POST takes the lock and DELETE releases it. A request
is about the lock if it has a lock document, or if its address ends in `/lock`. Such a request never changes the state:

    LOCK, POST, PUT    take the lock
    UNLOCK, DELETE     release the lock
    other methods      are refused

The programs take any 200 as proof that they hold the lock. So a request that may be meant to take the lock gets 200
only if it has done so. They show only the status of a refusal, so the node logs the reason.
"""

import asyncio
import logging
from base64 import b64encode
from hashlib import md5
from typing import Any, Final
from urllib.parse import parse_qs

from litestar import Request, Response, Router, route
from litestar.di import NamedDependency, Provide
from litestar.exceptions.http_exceptions import RequestEntityTooLarge

from kvcore.plugin import JSON, Grant, KeyNotFoundError, RequestError, Service, ValueTooLargeError, check_json
from kvcore_opentofu.state import LockDetails, LockError, State, read_lock_details

logger = logging.getLogger(__name__)

AnyRequest = Request[Any, Any, Any]

_MAX_LOCK_BYTES: Final = 16 * 1024
"""The programs send a few hundred bytes."""
_MAX_PARAMETERS: Final = 100
"""The programs add one parameter to the address.

Parsed, a query of short parameters takes 35 times its size. `request.query_params` would hold that memory, which no
limit counts, for as long as the request waits for the store.
"""
_LOCK_SUFFIX: Final = "/lock"
_PROGRAM_AGENTS: Final = ("Go-http-client/", "OpenTofu/", "Terraform/")
_METHOD_ADVICE: Final = "remove lock_method and unlock_method from the backend"


def build_router(prefix: str, max_state_bytes: int) -> Router:
    """Return the routes of `/tofu/<name>`. The keys of that state begin with `<prefix><name>/`."""
    parsing = asyncio.Lock()  # checking JSON needs many times its size in memory, so check one state at a time

    async def open_state(
        request: AnyRequest, service: NamedDependency[Service], grant: NamedDependency[Grant]
    ) -> State:
        state = State(service, grant, prefix + _get_name(request).removesuffix(_LOCK_SUFFIX))
        state.check_access(may_change=request.method != "GET")
        return state

    @route(http_method=["POST", "PUT"], status_code=200, request_max_body_size=max_state_bytes)
    async def write_or_lock(request: AnyRequest, remote_state: NamedDependency[State]) -> None:
        try:
            body = await _read_body(request)
        except RequestEntityTooLarge:
            message = f"a state may have at most {max_state_bytes} bytes: raise limits.max_value_bytes"
            logger.warning("refused a request of OpenTofu or Terraform with 413: %s", message)
            raise ValueTooLargeError(message, limit_bytes=max_state_bytes) from None

        async with parsing:
            await asyncio.to_thread(check_json, body)
            details = await asyncio.to_thread(read_lock_details, body)

        # A lock can be sent with POST or PUT too. It is recognized by its body or by its address.
        if details is not None or _is_lock_address(request):
            await _lock(remote_state, body, request.method)
        else:
            await remote_state.write(body, _get_lock_id(request))

    @route(http_method="POST", status_code=200, request_max_body_size=_MAX_LOCK_BYTES)
    async def lock(request: AnyRequest, remote_state: NamedDependency[State]) -> None:
        await _lock(remote_state, await _read_body(request), request.method)

    @route(http_method="POST", status_code=200, request_max_body_size=_MAX_LOCK_BYTES)
    async def unlock(request: AnyRequest, remote_state: NamedDependency[State]) -> None:
        await _unlock(remote_state, await _read_body(request))

    # The programs use these methods by default. Litestar routes any method, but its decorators accept only common ones.
    lock.http_methods, unlock.http_methods = {"LOCK"}, {"UNLOCK"}  # type: ignore[arg-type]  # see above
    return Router(
        "/tofu/{name:path}",
        route_handlers=[_read, write_or_lock, _delete_or_unlock, lock, unlock],
        dependencies={"remote_state": Provide(open_state)},
        exception_handlers={LockError: _respond_to_lock_error},
        opt={"access": "token"},
        include_in_schema=False,  # OpenAPI cannot describe LOCK and UNLOCK
    )


@route(http_method="GET", request_max_body_size=_MAX_LOCK_BYTES)
async def _read(request: AnyRequest, remote_state: NamedDependency[State]) -> Response[bytes]:
    if await request.body():
        raise _refuse(f"GET and HEAD cannot take or release a lock, or write a state: {_METHOD_ADVICE}")
    if _is_lock_address(request):
        raise _refuse(f"the address of a state cannot end in {_LOCK_SUFFIX}, because that is the address of a lock")

    value = await remote_state.read()
    if value is None:
        raise KeyNotFoundError("this state does not exist yet")
    return Response(value, media_type=JSON, headers={"cache-control": "no-store"})


@route(http_method="DELETE", status_code=200, request_max_body_size=_MAX_LOCK_BYTES)
async def _delete_or_unlock(request: AnyRequest, remote_state: NamedDependency[State]) -> None:
    body = await _read_body(request)
    if body or _is_lock_address(request):
        await _unlock(remote_state, body)
    elif _is_from_program(request):
        # No command of the programs deletes a state, so this is a force-unlock without a body.
        raise _refuse(f"this force-unlock looks like a deletion of the state: {_METHOD_ADVICE}")
    else:
        await remote_state.write(None, _get_lock_id(request))


async def _lock(state: State, document: bytes, method: str) -> None:
    """Take the lock for the run that `document` describes. Refuse a request that may be meant as an unlock."""
    details = _check_lock_document(document)
    cannot_release = f"{method} cannot release a lock: {_METHOD_ADVICE}"
    is_force_unlock = details.operation == ""
    if is_force_unlock:
        raise _refuse(cannot_release)

    # A second LOCK of the holder is a retry. A second POST may be a retry too, so it must not release the lock. But it
    # may also come from `unlock_method = "POST"`, so it must not report success either.
    is_new = await state.lock(document, details.id)
    if not is_new and method != "LOCK":
        raise _refuse(
            f"this run holds the lock already, so the request is a retry or an unlock. {cannot_release}."
            " Then run force-unlock"
        )


async def _unlock(state: State, document: bytes) -> None:
    """Remove the lock, either for `force-unlock` or at the end of the run that holds it."""
    if not document:  # the force-unlock of Terraform and of older OpenTofu sends no body, and so no ID
        await state.unlock(lock_id=None)
        return

    details = _check_lock_document(document)
    is_force_unlock = not details.operation
    if is_force_unlock:
        await state.unlock(details.id)
        return

    # With `lock_method = "DELETE"`, a run would take 200 for its lock, and go on to create resources.
    had_lock = await state.release(document, details.id)
    if not had_lock:
        raise _refuse(
            f"this run has no lock to release. If nobody ran force-unlock, the method is wrong: {_METHOD_ADVICE}"
        )


def _get_lock_id(request: AnyRequest) -> str | None:
    try:
        parameters = parse_qs(request.scope["query_string"].decode("latin-1"), max_num_fields=_MAX_PARAMETERS)
    except ValueError:
        raise _refuse(f"the address of a state may have at most {_MAX_PARAMETERS} parameters") from None

    return parameters["ID"][0] if "ID" in parameters else None


def _get_name(request: AnyRequest) -> str:
    # Litestar would percent-decode the parameter `name` a second time, so "%41" and "A" would be the same state.
    return request.scope["path"].removeprefix("/tofu/")


def _is_lock_address(request: AnyRequest) -> bool:
    return _get_name(request).endswith(_LOCK_SUFFIX)


def _is_from_program(request: AnyRequest) -> bool:
    """Return True if OpenTofu or Terraform may have sent a request without a body."""
    return "content-md5" in request.headers or request.headers.get("user-agent", "").startswith(_PROGRAM_AGENTS)


def _refuse(reason: str) -> RequestError:
    """Log why a request is refused, and return the error."""
    logger.warning("refused a request of OpenTofu or Terraform with 400: %s", reason)
    return RequestError(reason)


async def _read_body(request: AnyRequest) -> bytes:
    body = await request.body()
    checksum = b64encode(md5(body, usedforsecurity=False).digest()).decode()
    if request.headers.get("content-md5", checksum) != checksum:
        raise _refuse("the body does not match Content-MD5")
    return body


def _check_lock_document(document: bytes) -> LockDetails:
    details = read_lock_details(document) if len(document) <= _MAX_LOCK_BYTES else None
    if details is None or not details.id:
        raise _refuse("the body must be a lock document with an ID; a state needs POST or PUT, at its own address")
    check_json(document)
    return details


def _respond_to_lock_error(request: AnyRequest, error: LockError) -> Response[Any]:
    """Respond with the document of the holder, which the programs show to their user."""
    if error.holder is None:
        return Response({"detail": "the lock of this run was removed, so it may not write the state"}, status_code=409)
    return Response(error.holder, media_type=JSON, status_code=423)
