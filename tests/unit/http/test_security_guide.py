"""What docs/operate/security.md says, in each `auth.mode`. `test_web_pages.py` covers host names and origins."""

import asyncio
import json
import logging
import time
from base64 import b64encode
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import httpx
import pytest

from kvcore.errors import SettingsError
from kvcore.wire.problems import PROBLEMS
from tests.plugins.auth_jwt.test_jwt import CLAIMS, Key, Provider
from tests.support.tokens import hash_token, new_token
from tests.unit.http.test_web_pages import BROWSER, FOREIGN, FRIEND, PUBLIC, build_plugin, serve

WITH_TOKENS, WITHOUT_TOKENS = ["not set, with a file", "tokens", "jwt"], ["not set", "none"]
CALLERS = {
    "read": (["read"], None),
    "write": (["write"], None),
    "admin": (["admin"], None),
    "some": (["read", "write", "admin"], "a"),
    "all": (["read", "write", "admin"], None),
    "expired": (["read", "write", "admin"], None),
}
"""The scopes and the prefix of each token."""
OPEN_PATHS = {
    "/health": "open_health",
    "/metrics": "open_metrics",
    "/metrics/cluster": "open_metrics",
    "/docs": "open_docs",
    "/": "open_console",
}


class Mode:
    """The settings of a mode, and a token for each of the callers."""

    def __init__(self, name: str, folder: Path) -> None:
        self.has_tokens = name in WITH_TOKENS
        self.settings = {} if name.startswith("not set") else {"auth.mode": name}
        self.file = folder / "keys.json"
        if name == "jwt":
            self._use_jwt(folder)
        else:
            self._use_file()
            if name != "not set":  # "none" ignores the file
                self.settings["auth.file"] = str(self.file)

    def _use_file(self) -> None:
        self.tokens, self.revoked = {name: new_token() for name in CALLERS}, ""
        self.file.write_text(
            "".join(
                f'[[tokens]]\nname = "{name}"\nsha256 = "{hash_token(self.tokens[name]).hex()}"\nscopes = {scopes}\n'
                + f'prefixes = ["{prefix}"]\n' * bool(prefix)
                + "expires = 2020-01-01T00:00:00Z\n" * (name == "expired")
                for name, (scopes, prefix) in CALLERS.items()
            )
        )

    def _use_jwt(self, folder: Path) -> None:
        key, self.tokens, self.revoked = Key("one"), {}, json.dumps({"keys": []})
        Provider(folder).publish(key.jwk)
        table = {"keys": str(self.file), "issuer": CLAIMS["iss"], "audience": CLAIMS["aud"], "prefix_claim": "keys"}
        self.settings |= {f"auth.jwt.{name}": value for name, value in table.items()}
        for name, (scopes, prefix) in CALLERS.items():
            times = {"nbf": None, "iat": None, "exp": 1 if name == "expired" else time.time() + 3600}
            scope = scopes if prefix else [*scopes, "all-keys"]
            self.tokens[name] = key.sign({"sub": name, "scope": scope, "keys": prefix or "", **times})

    def bearer(self, name: str) -> dict[str, str]:
        """Return the header with the token of a caller."""
        return {"Authorization": f"Bearer {self.tokens[name]}"}

    def refusal(self, status: int = 401) -> int:
        """Return the status of a read that a node with tokens refuses."""
        return status if self.has_tokens else 200

    @asynccontextmanager
    async def serve(self, settings: dict[str, str] | None = None, **options: Any) -> AsyncIterator[httpx.AsyncClient]:
        """Yield a client of a node that has the key "a"."""
        async with serve("node", self.settings | (settings or {}), **options) as client:
            (await client.put("/kv/a", json=1, headers=self.bearer("all"))).raise_for_status()
            yield client


@pytest.fixture
def anyio_backend() -> str:
    """Use real time, like the authenticators."""
    return "asyncio"


@pytest.fixture(params=WITH_TOKENS + WITHOUT_TOKENS)
def mode(request: pytest.FixtureRequest, tmp_path: Path) -> Mode:
    """Provide each mode."""
    return Mode(request.param, tmp_path)


def only(modes: Sequence[object]) -> pytest.MarkDecorator:
    """Run a test in some of the modes."""
    return pytest.mark.parametrize("mode", modes, indirect=True)


async def test_a_public_address_needs_tokens_or_the_mode_none(mode: Mode) -> None:
    """With tokens, any host name and any page may send one."""
    if not mode.settings:
        with pytest.raises(SettingsError, match=r"auth\.mode"):
            async with mode.serve(PUBLIC):
                pass
        return
    async with mode.serve(PUBLIC) as client:
        headers = mode.bearer("read") | {"Host": "any.example"}
        assert (await client.get("/kv/a", headers=headers)).status_code == 200
        from_page = await client.get("/kv/a", headers=headers | {"Origin": FOREIGN})
        assert from_page.status_code == (200 if mode.has_tokens else 421)


async def test_scopes_and_prefixes(mode: Mode) -> None:
    """No scope includes another, and the routes of plugins need all keys. Without tokens, all callers are alike."""
    async with mode.serve(plugin=build_plugin([])) as client:
        for method, target, body, allowed in (
            ("GET", "/kv/ab", None, {"read", "some"}),
            ("GET", "/kv/b", None, {"read"}),
            ("GET", "/keys", None, {"read"}),
            ("GET", "/changes?prefix=a", None, {"read", "some"}),
            ("GET", "/changes", None, {"read"}),
            ("PUT", "/kv/ab", 1, {"write", "some"}),
            ("DELETE", "/kv/b", None, {"write"}),
            ("DELETE", "/keys?prefix=b", None, {"write"}),
            ("PATCH", "/kv", {"data": {"key": "a", "increment": 1}}, {"some"}),
            ("GET", "/admin/config", None, {"admin"}),
            ("GET", "/effect", None, {"read"}),
            ("POST", "/effect", None, {"write"}),
            ("POST", "/open", None, set(CALLERS)),
        ):
            for name in CALLERS:
                status = (await client.request(method, target, json=body, headers=mode.bearer(name))).status_code
                if name in allowed | {"all"} or not mode.has_tokens:
                    assert status in (200, 201, 404), (method, target, name)
                else:
                    assert status == (401 if name == "expired" else 403), (method, target, name)


@only(["tokens", "none", *(pytest.param(mode, marks=pytest.mark.slow) for mode in WITH_TOKENS if mode != "tokens")])
@pytest.mark.parametrize("kind", ["node", "worker"])
async def test_what_needs_no_token(mode: Mode, kind: str) -> None:
    """Each setting closes its own paths, on a worker too. The mode "none" ignores them."""
    paths = ["/health", "/metrics"] if kind == "worker" else list(OPEN_PATHS)
    for closed in (None, *set(OPEN_PATHS.values())):
        async with serve(kind, mode.settings | ({f"auth.{closed}": "false"} if closed else {})) as client:
            for path in paths:
                expected = mode.refusal() if OPEN_PATHS[path] == closed else 200
                assert (await client.get(path)).status_code == expected, (closed, path)
            assert (await client.get("/health/live")).status_code == 200
            assert (await client.get("/health/ready")).json().get("type") != "/problems/unauthenticated"


@only(["tokens", "not set"])
@pytest.mark.parametrize("kind", ["node", "worker"])
async def test_the_type_of_each_problem_opens_its_explanation(mode: Mode, kind: str) -> None:
    """It needs no token, whatever is closed. A name that the node refuses still shows why."""
    closed = {f"auth.{name}": "false" for name in OPEN_PATHS.values() if mode.has_tokens}
    async with serve(kind, mode.settings | closed) as client:
        for type_ in PROBLEMS.values():
            assert type_.meaning in " ".join((await client.get(type_.uri)).text.split())
        assert (await client.get("/problems/typo")).status_code == 404
        client.headers["Host"] = "any.example"
        refusal = (await client.get("/health")).json()
        assert (await client.get(refusal["type"])).text.startswith(refusal["title"])


async def test_passwords_and_cookies(mode: Mode) -> None:
    """A program can send the token as a password, and a browser only from the node's pages. Cookies only watch."""
    token = mode.tokens["read"]
    password = {"Authorization": f"Basic {b64encode(f'anybody:{token}'.encode()).decode()}"}
    async with mode.serve() as client:
        for target, headers, status in (
            ("/kv/a", password, 200),
            ("/kv/a", password | {"User-Agent": "Mozilla/5.0 PowerShell/7"}, 200),
            ("/kv/a", password | {"Sec-Fetch-Site": "same-origin"}, 200),
            ("/kv/a", password | {"Sec-Fetch-Site": "none"}, 200),
            ("/kv/a", password | BROWSER, 401 if mode.has_tokens else 403),
            ("/kv/a", password | {"Origin": FRIEND}, mode.refusal()),
            ("/kv/a", password | {"Sec-Fetch-Site": "same-site"}, 401 if mode.has_tokens else 403),
            ("/kv/a", {"Cookie": f"kvcore_token={token}"} | BROWSER, 401 if mode.has_tokens else 403),
            ("/changes", {"Cookie": f"kvcore_token={token}"}, 200),
        ):
            response = await client.get(target, headers=headers)
            assert response.status_code == status, (target, headers)
            assert "Basic" not in response.headers.get("www-authenticate", "")
            assert "set-cookie" not in response.headers
        for page in ("/", "/docs"):
            assert "frame-ancestors 'none'" in (await client.get(page)).headers["content-security-policy"]


async def test_pages_of_other_origins(mode: Mode) -> None:
    """Only a configured origin gets CORS headers. It needs a token like any client, except for its preflight."""
    async with mode.serve() as client:
        for origin in (FRIEND, FOREIGN):
            page = BROWSER | {"Origin": origin, "Sec-Fetch-Site": "cross-site"}
            responses = [
                await client.options("/kv/a", headers=page | {"Access-Control-Request-Method": "PUT"}),
                await client.put("/kv/a", json=1, headers=page),
                await client.put("/kv/a", json=1, headers=page | mode.bearer("write")),
            ]
            foreign = [401, 401, 200] if mode.has_tokens else [403] * 3
            statuses = [response.status_code for response in responses]
            assert statuses == ([204, mode.refusal(), 200] if origin == FRIEND else foreign)
            for response in responses:
                assert response.headers.get("access-control-allow-origin") == (origin if origin == FRIEND else None)
                assert "access-control-allow-credentials" not in response.headers


@only(WITH_TOKENS)
async def test_refusals_tell_nothing(mode: Mode) -> None:
    """Neither why a token is refused, nor whether a key exists."""
    async with mode.serve() as client:
        callers: list[dict[str, str]] = [{}, {"Authorization": f"Bearer {new_token()}"}, mode.bearer("expired")]
        assert len({(await client.get("/kv/a", headers=headers)).text for headers in callers}) == 1
        assert len({(await client.get(f"/kv/{key}", headers=mode.bearer("write"))).text for key in "ab"}) == 1


async def test_no_token_key_or_address_is_shown(mode: Mode, caplog: pytest.LogCaptureFixture) -> None:
    """Logs and responses have no tokens, and metrics have no keys or addresses either."""
    caplog.set_level(logging.INFO, "kvcore")
    async with mode.serve({"log.requests": "true"}) as client:
        texts = [
            (await client.get(path, headers=mode.bearer(name))).text
            for name in CALLERS
            for path in ("/kv/a-private-key", "/admin/config", "/health")
        ]
        metrics = "".join([(await client.get(path)).text for path in OPEN_PATHS if path.startswith("/metrics")])
    shown = f"{texts} {metrics} {[vars(record) for record in caplog.records]}"
    assert not any(token[-24:] in shown for token in mode.tokens.values())
    assert not any(text in metrics for text in ("a-private-key", "127.0.0.1"))


@only(["jwt", *(pytest.param(mode, marks=pytest.mark.slow) for mode in WITH_TOKENS if mode != "jwt")])
async def test_a_broken_file_changes_nothing_and_a_revoked_watcher_gets_nothing(mode: Mode) -> None:
    """The node counts the broken file. After the last token is revoked, it refuses everybody."""
    async with mode.serve() as client, asyncio.timeout(30):
        reader = mode.bearer("read")
        mode.file.write_text("[[")
        while "\nkvcore_auth_file_errors_total 1" not in (await client.get("/metrics")).text:
            assert (await client.get("/kv/a", headers=reader)).status_code == 200
            await asyncio.sleep(0.05)  # the node announces nothing to wait for
        watcher = asyncio.create_task(client.get("/changes", headers=reader | {"Accept": "text/event-stream"}))
        await client.get("/kv/a", headers=reader)
        mode.file.write_text(mode.revoked)
        assert (await watcher).status_code == 200  # it had begun, and has ended
        assert [(await client.get("/kv/a", headers=headers)).status_code for headers in (reader, {})] == [401, 401]
