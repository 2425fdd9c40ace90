"""A node keeps no memory from a finished request, even while its connection is open."""

import asyncio
import gc
import tracemalloc
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager
from functools import _lru_cache_wrapper
from typing import Any

import pytest
from litestar import Request, Response, get, post
from litestar.di import NamedDependency, Provide
from litestar.exceptions import NotFoundException
from litestar.params import FromQuery, JSONBody, URLEncodedBody

from kvcore.errors import RequestError
from kvcore.http.cleanup import CACHED_PARSERS
from kvcore.testing.waiting import eventually
from tests.unit.http.protocol_harness import ProtocolHarness
from tests.unit.http.test_plugin_routes import open_app

AnyRequest = Request[Any, Any, Any]
LARGE_BYTES = 200_000
FORM = "Content-Type: application/x-www-form-urlencoded"
MULTIPART = "Content-Type: multipart/form-data; boundary=b"
PART = '--b\r\nContent-Disposition: form-data; name="a"%s\r\n\r\nLARGE\r\n--b--\r\n'

# The request line, a header, the body and the status. LARGE stands for a long text.
REQUESTS = {
    "query": ("POST /parse?a=LARGE", FORM, "", 201),
    "cookie": ("POST /parse", "Cookie: a=LARGE", "", 201),
    "accept": ("POST /parse", "Accept: text/LARGE", "", 201),
    "form": ("POST /parse", FORM, "a=LARGE", 201),
    "multipart": ("POST /parse", MULTIPART, PART % "", 201),
    "upload": ("POST /parse", MULTIPART, PART % '; filename="a"', 201),
    "parameter": ("GET /typed?number=1&a=LARGE", FORM, "", 200),
    "invalid parameter": ("GET /typed?number=LARGE", FORM, "", 400),
    "invalid parameters": ("GET /typed?number=LARGE&other=a", FORM, "", 400),
    "missing parameter": ("GET /typed?a=LARGE", FORM, "", 400),
    "invalid form": ("POST /typed", FORM, "a=LARGE", 400),
    "invalid JSON": ("POST /json", "A: b", "LARGE", 400),
    "error of Litestar": ("POST /fail?status=404", FORM, "a=LARGE", 404),
    "error of kvcore": ("POST /fail?status=400", FORM, "a=LARGE", 400),
    "bug": ("POST /fail?status=500", FORM, "a=LARGE", 500),
    "error with dependencies": ("POST /dependent", FORM, "a=LARGE", 404),
    "error in a dependency": ("POST /dependent?refuse=true", FORM, "a=LARGE", 500),
    "error that the plugin handles": ("POST /handled", FORM, "a=LARGE", 422),
    "key": ("GET /kv/a?a=LARGE", FORM, "", 400),
    "batch": ("POST /batch", "Content-Type: application/json", '"LARGE"', 400),
    "value": ("PUT /kv", "Content-Type: application/json", '"LARGE"', 400),
    "console": ("GET /?a=LARGE", FORM, "", 200),
    "API page": ("GET /docs?a=LARGE", FORM, "", 200),
    "file": ("GET /docs/assets/LICENSE?a=LARGE", FORM, "", 200),
    "missing file": ("GET /docs/assets/a?a=LARGE", FORM, "", 404),
    "unknown path": ("GET /LARGE", FORM, "", 404),
}


@post("/parse")
async def _parse(request: AnyRequest) -> int:
    parts = (request.query_params, request.cookies, request.url.query_params, request.base_url, request.accept)
    return len(parts) + len(await request.form())


@get("/typed")
async def _take_parameter(number: FromQuery[int], other: FromQuery[int] = 0) -> None: ...


@post("/typed")
async def _take_form(data: URLEncodedBody[dict[str, int]]) -> None: ...


@post("/handled", exception_handlers={400: lambda *_: Response("", status_code=422)})
async def _handle_error(data: URLEncodedBody[dict[str, int]]) -> None: ...


@post("/json")
async def _take_json(data: JSONBody[dict[str, int]]) -> None: ...


@post("/fail")
async def _fail(request: AnyRequest, status: FromQuery[int]) -> None:
    await request.form()
    raise {400: RequestError, 404: NotFoundException, 500: ValueError}[status]("failed")


async def _open_session(request: AnyRequest, refuse: FromQuery[bool] = False) -> AsyncIterator[int]:
    await request.form()
    if refuse:
        raise ValueError("failed")
    yield 1


@post("/dependent", dependencies={"session": Provide(_open_session)})
async def _fail_in_session(request: AnyRequest, session: NamedDependency[int], service: NamedDependency[Any]) -> None:
    await request.form()
    raise NotFoundException


@pytest.fixture
def anyio_backend() -> str:
    """Use real time, because files are read in threads."""
    return "asyncio"


@contextmanager
def tracing_memory() -> Iterator[None]:
    """Trace allocations. Turn off automatic garbage collection, which in a node waits for 10,000 new objects."""
    gc.disable()
    tracemalloc.start()
    try:
        yield
    finally:
        tracemalloc.stop()
        gc.enable()


async def send(harness: ProtocolHarness, line: str, header: str, body: str, large: str) -> int:
    """Send a request on a new connection, which stays open. Return the status."""
    body = body.replace("LARGE", large)
    head = f"{line} HTTP/1.1\r\nHost: localhost\r\n{header}\r\nContent-Length: {len(body)}\r\n\r\n"
    connection, transport = harness.connect((head.replace("LARGE", large) + body).encode())
    await asyncio.gather(*connection.server_state.tasks)

    status = int(transport.written.split()[1])
    transport.writes.clear()
    return status


async def is_memory_freed() -> bool:
    """Return True if the traced memory is too small to hold the large text."""
    kept_bytes, _ = tracemalloc.get_traced_memory()
    return kept_bytes <= LARGE_BYTES / 2


async def test_a_finished_request_keeps_no_memory(caplog: pytest.LogCaptureFixture) -> None:
    """That holds for each part of a request, on the routes of kvcore and of a plugin, and after errors."""
    caplog.set_level("CRITICAL")  # pytest would keep the tracebacks

    async with open_app(_parse, _take_parameter, _take_form, _take_json, _handle_error, _fail, _fail_in_session) as app:
        harness = ProtocolHarness(app=app, connections=1000)
        for name, (line, header, body, status) in REQUESTS.items():
            await send(harness, line, header, body, "x")  # the first request imports modules
            with tracing_memory():
                assert await send(harness, line, header, body, "a" * LARGE_BYTES) == status, name

                # A thread that parses a body or reads a file reports its result before it drops its arguments.
                await eventually(is_memory_freed, timeout_s=5, what=f"freeing the request {name!r}")


def test_all_caches_of_litestar_are_known() -> None:
    """A new cache must be cleared too, unless clients cannot fill it with large entries."""
    caches: list[Any] = [item for item in gc.get_objects() if type(item) is _lru_cache_wrapper]
    names = {cache.__name__ for cache in caches if str(cache.__module__).startswith("litestar.")}

    # The first cache has the headers that handlers declare, and `RouteTable` limits the second.
    assert names - {parser.__name__ for parser in CACHED_PARSERS} <= {"normalize_headers", "_handle_routing"}
