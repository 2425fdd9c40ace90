"""Which requests are admitted, by token, path and Host."""

from contextlib import suppress
from typing import Any

import pytest

from kvcore.backends.authenticator import UNRESTRICTED, Grant
from kvcore.config.settings import AuthSettings
from kvcore.errors import ForbiddenError, UnauthenticatedError, UnavailableError
from kvcore.http.app import _get_core_litestar
from kvcore.http.auth import RequestAuthorizer, get_grant
from kvcore.http.browsers import PageGuard
from kvcore.http.routing import KEY_PATH, RouteTable
from kvcore.wire.validation.errors import InvalidRequestError

ROUTES = RouteTable(_get_core_litestar())
GRANTS = {
    "read": Grant("read", frozenset(("read",))),
    "write": Grant("write", frozenset(("write",))),
    "admin": Grant("admin", frozenset(("admin",))),
    "some-keys": Grant("some-keys", frozenset(("read", "write", "admin")), ("a/",)),
}
ANY_TOKEN = set(GRANTS)
ANYONE = {"", *ANY_TOKEN}


class FakeAuthenticator:
    """Knows the tokens above, and records each call."""

    def __init__(self, error: Exception | None = None) -> None:
        self.tokens: list[str] = []
        self.error = error

    async def authenticate(self, token: str) -> Grant | None:
        self.tokens.append(token)
        if self.error is not None:
            raise self.error
        return GRANTS.get(token)


def request(
    path: str,
    *authorization: bytes,
    method: str = "GET",
    hosts: tuple[bytes, ...] = (b"localhost",),
    version: str = "1.1",
) -> Any:
    """Return the scope of a request."""
    headers = [(b"host", host) for host in hosts] + [(b"authorization", header) for header in authorization]
    return {"type": "http", "path": path, "method": method, "http_version": version, "headers": headers}


async def accepted_tokens(authorizer: RequestAuthorizer, path: str, method: str = "GET") -> set[str]:
    """Return the tokens that may send a request; empty: no token."""
    tokens = set()
    for token in ANYONE:
        with suppress(ForbiddenError if token else UnauthenticatedError):
            await authorizer.authorize(request(path, *([b"Bearer " + token.encode()] if token else []), method=method))
            tokens.add(token)
    return tokens


@pytest.mark.parametrize("header", [b"Bearer read", b"bearer read", b"BEARER   read"])
async def test_a_token_is_found(header: bytes) -> None:
    """The scheme may be written in any case and with any number of spaces."""
    scope = request("/kv", header)
    assert (
        await RequestAuthorizer(ROUTES, AuthSettings(), FakeAuthenticator()).authorize(scope)
        is get_grant(scope)
        is GRANTS["read"]
    )


@pytest.mark.parametrize(
    "headers",
    [
        [],
        [b"Bearer "],
        [b"Bearer\tread"],
        [b"Bearer read read"],
        [b"Bearer read\n"],
        [b"Bearer r\xc3\xa9ad"],
        [b"Basic read"],
        [b"BearerX read"],
        [b"Bearer read", b"Bearer read"],
        [b"Bearer " + b"r" * 8192],
    ],
)
async def test_a_malformed_token_is_refused_like_a_wrong_one(headers: list[bytes]) -> None:
    """The refusal does not tell what was wrong, not even by the time that it takes."""
    authenticator = FakeAuthenticator()
    authorizer = RequestAuthorizer(ROUTES, AuthSettings(), authenticator)
    messages = set()
    for authorization in (headers, [b"Bearer wrong"]):
        with pytest.raises(UnauthenticatedError) as exc_info:
            await authorizer.authorize(request("/kv", *authorization))
        messages.add(str(exc_info.value))
    assert len(messages) == 1
    assert authenticator.tokens == ["", "wrong"]


async def test_a_failure_of_the_authenticator_shows_no_token(caplog: pytest.LogCaptureFixture) -> None:
    """An unexpected exception gets a 503 and logged without its message, which may contain the token."""
    authorizer = RequestAuthorizer(
        ROUTES, AuthSettings(), FakeAuthenticator(error=RuntimeError("cannot parse secret-token"))
    )
    with pytest.raises(UnavailableError) as exc_info:
        await authorizer.authorize(request("/kv", b"Bearer secret-token"))
    assert exc_info.value.outcome == "not-applied"
    assert "RuntimeError" in caplog.text
    assert "secret-token" not in caplog.text + str(exc_info.value)


@pytest.mark.parametrize(
    ("method", "path", "tokens"),
    [
        ("GET", "/health/live", ANYONE),
        ("GET", "/health//ready/", ANYONE),
        ("PUT", "/kv", ANY_TOKEN),
        ("GET", KEY_PATH, ANY_TOKEN),
        ("GET", "//kv/a", {"read"}),
        ("DELETE", "/keys", ANY_TOKEN),
        ("GET", "/cache/stats", ANY_TOKEN),
        ("GET", "/whoami", ANY_TOKEN),
        ("POST", "/admin/cache/clear", {"admin"}),
        ("GET", "//admin//cache/", {"admin"}),
        ("GET", "/plugin", {"read"}),
        ("HEAD", "/kvx", {"read"}),
        ("OPTIONS", "/adminx", {"read"}),
        ("DELETE", "/health/x", {"write"}),
        ("BREW", "/docsx", {"write"}),
    ],
)
async def test_a_path_accepts_the_tokens_that_may_use_it(method: str, path: str, tokens: set[str]) -> None:
    """Key operations check each key themselves. Unknown paths, such as those of plugins, need a token for all keys."""
    closed = AuthSettings(open_health=False, open_metrics=False, open_docs=False, open_console=False)
    assert await accepted_tokens(RequestAuthorizer(ROUTES, closed, FakeAuthenticator()), path, method) == tokens


@pytest.mark.parametrize(
    ("setting", "path"),
    [
        ("open_health", "/health"),
        ("open_metrics", "//metrics/"),
        ("open_docs", "/docs"),
        ("open_docs", "//docs//openapi.json"),
        ("open_console", "/"),
        ("open_console", "/console/0/main.js"),
    ],
)
async def test_a_setting_closes_an_open_page(setting: str, path: str) -> None:
    """A closed page needs any valid token. An open page grants no rights."""
    overrides: dict[str, Any] = {setting: False}
    assert (
        await accepted_tokens(RequestAuthorizer(ROUTES, AuthSettings(**overrides), FakeAuthenticator()), path)
        == ANY_TOKEN
    )
    grant = await RequestAuthorizer(ROUTES, AuthSettings(), FakeAuthenticator()).authorize(
        request(path, b"Bearer admin")
    )
    assert grant.scopes == frozenset()


async def test_without_an_authenticator_everybody_may_do_everything() -> None:
    """A token that is sent anyway is ignored."""
    for path in ("/kv", "/admin/cache", "/metrics"):
        assert (
            await RequestAuthorizer(ROUTES, AuthSettings(), PageGuard(ROUTES)).authorize(request(path, b"Bearer wrong"))
            is UNRESTRICTED
        )


@pytest.mark.parametrize("any_host", [True, False])
async def test_host_is_required_once(any_host: bool) -> None:
    """Two Host headers could be read differently by a proxy and the node. HTTP/1.0 needs none."""
    authorizer = RequestAuthorizer(ROUTES, AuthSettings(), PageGuard(ROUTES, programs_use_any_host=any_host))
    for hosts in ((), (b"127.0.0.1", b"127.0.0.1"), (b"127.0.0.1", b"localhost")):
        with pytest.raises(InvalidRequestError, match="Host"):
            await authorizer.authorize(request("/kv", hosts=hosts))
    await authorizer.authorize(request("/kv", hosts=(), version="1.0"))


@pytest.mark.parametrize(
    "host", ["localhost", "LocalHost:8000", "127.0.0.1", "[::1]", "[::1]:8000", "10.1.2.3:80", "kv.internal:8000"]
)
async def test_an_open_node_responds_to_its_own_names(host: str) -> None:
    """These are localhost, addresses, and the names in `http.hosts`, with any port."""
    authorizer = RequestAuthorizer(ROUTES, AuthSettings(), PageGuard(ROUTES, hosts=["KV.internal"]))
    for _ in range(2):
        await authorizer.authorize(request("/kv", hosts=(host.encode(),)))


@pytest.mark.parametrize(
    "host",
    ["", ":8000", "evil.example", "evil.example:8000", "localhost.evil.example", "127.0.0.1.evil.example", "kv.internal.",
     "xlocalhost", "localhost:80:80", "localhost@evil", "[::1", "[localhost]", "127.0.0.1 ", "1" * 400, "\xff"],
)  # fmt: skip
async def test_an_open_node_refuses_other_names(host: str) -> None:
    """Otherwise a web page could reach the node under a name that resolves to 127.0.0.1 (DNS rebinding)."""
    authorizer = RequestAuthorizer(ROUTES, AuthSettings(), PageGuard(ROUTES, hosts=["kv.internal"]))
    for path in ("/kv", "/health/live"):
        with pytest.raises(InvalidRequestError, match=r"http\.hosts") as exc_info:
            await authorizer.authorize(request(path, hosts=(host.encode("latin-1"),)))
        assert exc_info.value.problem == "unknown-host"
    await RequestAuthorizer(ROUTES, AuthSettings(), FakeAuthenticator()).authorize(
        request("/kv", b"Bearer read", hosts=(host.encode("latin-1"),))
    )
