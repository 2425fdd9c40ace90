"""Tokens: what each one allows, how a request without one is refused, and that none is ever shown."""

import json
from base64 import b64encode
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple
from unittest.mock import ANY

import httpx
import pytest

from deploy.servers.nodes import NodeProcess, running_node
from deploy.servers.process import wait_until
from tests.api.calls import JSON, make_client, metric, parse_problem, send
from tests.support.kvctl import kvctl
from tests.support.tokens import hash_token, new_token

TOKENS = {
    "reader": (["read"], [""]),
    "writer": (["write"], [""]),
    "both": (["read", "write"], [""]),
    "a-reader": (["read"], ["a/"]),
    "a-both": (["read", "write"], ["a/", "c/"]),
    "admin": (["admin"], [""]),
    "a-admin": (["admin"], ["a/"]),
}
"""Scopes and prefixes of each token."""
BASIC, BEARER = 'Basic realm="kvcore"', 'Bearer realm="kvcore"'
FIREFOX = "Mozilla/5.0 (X11; Linux x86_64; rv:140.0) Gecko/20100101 Firefox/140.0"
POWERSHELL = "Mozilla/5.0 (Windows NT 10.0; Microsoft Windows 10.0.26100; en-US) PowerShell/7.5.0"


class AuthNode(NamedTuple):
    """A node that asks for tokens, the file that lists them, and the tokens by name."""

    node: NodeProcess
    client: httpx.Client
    file: Path
    tokens: dict[str, str]

    def request(self, token: str | None, method: str, target: str, content: str = "") -> httpx.Response:
        """Send a request with a token."""
        headers = JSON | ({} if token is None else {"Authorization": f"Bearer {token}"})
        return send(self.client, method, target, content=content or None, headers=headers)


def format_token_entry(name: str, token: str, scopes: list[str], prefixes: list[str]) -> str:
    """Return the entry of a token in the token file."""
    digest = hash_token(token).hex()
    return f'[[tokens]]\nname = "{name}"\nsha256 = "{digest}"\nscopes = {scopes}\nprefixes = {prefixes}\n'


@pytest.fixture(scope="module")
def auth_node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[AuthNode]:
    """Provide a node with all of the tokens, one of which has expired, and with two keys."""
    file = tmp_path_factory.mktemp("auth") / "tokens.toml"
    tokens = {name: new_token() for name in [*TOKENS, "expired"]}
    lines = [format_token_entry(name, tokens[name], *allowed) for name, allowed in TOKENS.items()]
    lines += [
        format_token_entry("expired", tokens["expired"], ["read", "write", "admin"], [""]),
        "expires = 2020-01-01T00:00:00Z\n",
    ]
    file.write_text("".join(lines))
    with running_node({"profile": "memory", "auth.file": str(file)}) as node, make_client(node) as client:
        fixture = AuthNode(node, client, file, tokens)
        for key in ("a/1", "b/1"):
            fixture.request(tokens["writer"], "PUT", f"/kv/{key}", "1").raise_for_status()
        yield fixture


READ, WRITE = {"reader", "both"}, {"writer", "both"}
READ_A, WRITE_A = READ | {"a-reader", "a-both"}, WRITE | {"a-both"}


@pytest.mark.parametrize(
    ("method", "target", "content", "status", "allowed"),
    [
        ("GET", "/kv?key=a/1", "", 200, READ_A),
        ("GET", "/kv?key=b/1", "", 200, READ),
        ("GET", "/kv?key=b/missing", "", 404, READ),
        ("HEAD", "/kv?key=b/1", "", 200, READ),
        ("PUT", "/kv", '{"data": {"key": "a/2", "value": 1}}', 200, WRITE_A),
        ("PUT", "/kv", '{"data": {"key": "b/2", "value": 1}}', 200, WRITE),
        ("DELETE", "/kv?key=b/3", "", 200, WRITE),
        ("GET", "/kv/a%2F1", "", 200, READ_A),
        ("GET", "/kv/b/1", "", 200, READ),
        ("GET", "/kv//a/1", "", 404, READ),
        ("GET", "/kv/a%252F1", "", 404, READ),
        ("PUT", "/kv/b/4", "{}", 200, WRITE),
        ("DELETE", "/kv/b/5", "", 200, WRITE),
        ("GET", "/keys?prefix=a/b", "", 200, READ_A),
        ("GET", "/keys?prefix=c/&values=true", "", 200, READ | {"a-both"}),
        ("GET", "/keys?prefix=a", "", 200, READ),
        ("GET", "/keys?prefix=a/&delimiter=/&reverse=true", "", 200, READ_A),
        ("GET", "/keys?start=a/&end=a0", "", 200, READ),
        ("PATCH", "/kv", '{"data": {"key": "a/count", "increment": 1}}', 200, READ_A & WRITE_A),
        ("PATCH", "/kv", '{"data": {"key": "b/1", "ttl": null}}', 200, READ & WRITE),
        ("DELETE", "/keys?prefix=a/d/", "", 200, WRITE_A),
        ("DELETE", "/keys?prefix=b/d/", "", 200, WRITE),
        ("GET", "/nothing", "", 404, READ),
        ("POST", "/nothing", "", 404, WRITE),
        ("GET", "//admin//nothing", "", 404, {"admin"}),
        ("GET", "/cache/stats", "", 200, set(TOKENS)),
        ("GET", "/whoami", "", 200, set(TOKENS)),
        ("OPTIONS", "/kv", "", 204, set(TOKENS)),
        ("GET", "/health/live", "", 200, {*TOKENS, "expired"}),
    ],
)
def test_a_token_allows_what_its_scopes_and_prefixes_say(
    auth_node: AuthNode, method: str, target: str, content: str, status: int, allowed: set[str]
) -> None:
    """Other known tokens are refused with 403, and expired ones with 401, whether the key exists or not."""
    responses = {name: auth_node.request(token, method, target, content) for name, token in auth_node.tokens.items()}
    error_statuses = {name: 401 if name == "expired" else 403 for name in auth_node.tokens}
    assert {name: response.status_code for name, response in responses.items()} == error_statuses | dict.fromkeys(
        allowed, status
    )


def test_a_refusal_says_what_the_token_allows(auth_node: AuthNode) -> None:
    """The caller can tell a missing scope from a key outside its prefixes."""
    for name, text in {"reader": "scopes: read; its keys: all", "a-both": "read, write; its keys: only"}.items():
        assert text in auth_node.request(auth_node.tokens[name], "PUT", "/kv/b/1", "1").json()["detail"]


def test_a_token_can_ask_what_it_allows(auth_node: AuthNode) -> None:
    """That needs no particular scope or prefix, but it needs a token."""
    for name, (scopes, prefixes) in TOKENS.items():
        caller = auth_node.request(auth_node.tokens[name], "GET", "/whoami").json()["data"]
        assert caller == {"name": name, "scopes": scopes, "prefixes": prefixes, "store_id": ANY}
    assert auth_node.request(None, "GET", "/whoami").status_code == 401


def test_kvctl_shows_what_a_token_allows(auth_node: AuthNode, monkeypatch: pytest.MonkeyPatch) -> None:
    """It asks through the Python client."""
    monkeypatch.setenv("KVCORE_URL", auth_node.node.url)
    monkeypatch.setenv("KVCORE_TOKEN", auth_node.tokens["a-both"])
    assert kvctl("whoami").stdout.splitlines() == ["name      a-both", "scopes    read write", "prefixes  a/ c/"]
    assert json.loads(kvctl("whoami", "--json").stdout)["prefixes"] == ["a/", "c/"]


def test_a_range_does_not_reach_beyond_the_prefix(auth_node: AuthNode) -> None:
    """`start` and `end` only narrow a listing."""
    for query in ("start=b", "start=b&delimiter=/", "end=a&reverse=true"):
        page = auth_node.request(auth_node.tokens["a-reader"], "GET", f"/keys?prefix=a/&{query}").json()
        assert page["data"] == []
        assert page.get("prefixes", []) == []
        assert page["cursor"] is None


def test_an_idempotency_key_belongs_to_its_token(auth_node: AuthNode) -> None:
    """Another token neither gets the saved response, nor passes the check of its keys with it."""

    def transact(name: str, key: str) -> httpx.Response:
        headers = {"Authorization": f"Bearer {auth_node.tokens[name]}", "Idempotency-Key": "same"}
        body = {"atomic": True, "operations": [{"op": "get", "key": key}]}
        return auth_node.client.post("/batch", json=body, headers=headers)

    assert transact("both", "a/new").json()["data"][0]["status"] == 404
    assert transact("both", "b/1").status_code == 422
    assert transact("a-both", "b/1").status_code == 403
    auth_node.request(auth_node.tokens["writer"], "PUT", "/kv/a/new", "1").raise_for_status()
    assert [transact(name, "a/new").json()["data"][0]["status"] for name in ("both", "a-both")] == [404, 200]


@pytest.mark.parametrize("form", ["PUT", "PATCH", "DELETE"])
def test_two_tokens_can_use_the_same_idempotency_key(auth_node: AuthNode, form: str) -> None:
    """Each for its own write. Neither gets 422 because of the other."""
    for name in ("both", "a-both"):
        key = f"a/own-{form}-{name}"
        auth_node.request(auth_node.tokens["writer"], "PUT", f"/kv/{key}", "1").raise_for_status()
        headers = {"Authorization": f"Bearer {auth_node.tokens[name]}", "Idempotency-Key": form, "If-Match": "*"}
        target, body = ("/kv", {"data": {"key": key, "increment": 1}}) if form == "PATCH" else (f"/kv/{key}", None)
        assert auth_node.client.request(form, target, json=body, headers=headers).json()["data"]["key"] == key


def test_every_operation_is_protected(auth_node: AuthNode) -> None:
    """Every operation needs a token unless it is open on purpose. Administration needs `admin` for all keys."""
    public_paths = {"/health", "/health/live", "/health/ready", "/metrics", "/metrics/cluster"}
    for path, item in auth_node.client.get("/docs/openapi.json").json()["paths"].items():
        for method, operation in item.items():
            target = path.format(key="a", id="x")
            response = auth_node.request(new_token(), method.upper(), target)
            assert (response.status_code == 401) is (path not in public_paths), (method, path)
            if operation["tags"] == ["administration"]:
                statuses = {
                    name: auth_node.request(auth_node.tokens[name], method.upper(), target).status_code
                    for name in TOKENS
                }
                assert statuses.pop("admin") not in (401, 403), (method, path)
                assert set(statuses.values()) == {403}, (method, path)


def test_each_operation_of_a_batch_is_checked(auth_node: AuthNode) -> None:
    """An operation that is not allowed is refused by itself, and tells nothing about its key."""
    operations = [
        {"op": "get", "key": "a/1"},
        {"op": "put", "key": "a/6", "value": 1},
        {"op": "get", "key": "b/1"},
        {"op": "get", "key": "b/missing"},
        {"op": "delete", "key": "b/6"},
    ]
    for name, expected in {
        "a-reader": [200, 403, 403, 403, 403],
        "a-both": [200, 200, 403, 403, 403],
        "writer": [403, 200, 403, 403, 200],
    }.items():
        response = auth_node.request(auth_node.tokens[name], "POST", "/batch", json.dumps({"operations": operations}))
        results = response.json()["data"]
        assert [result["status"] for result in results] == expected, name
        assert all(set(result) == {"status", "key", "problem"} for result in results if result["status"] == 403)


def test_all_refusals_are_alike(auth_node: AuthNode) -> None:
    """A refusal has the same bytes for every path, existing or not, and for every kind of wrong token."""
    bodies_by_status: dict[int, set[str]] = {401: set(), 403: set()}
    targets = ["/kv?key=a/1", "/kv?key=b/missing", "/kv/b/1", "/keys", "/admin/config", "/admin/nothing", "/nothing"]
    tokens = [None, ".", new_token(), auth_node.tokens["expired"], auth_node.tokens["reader"][:-1]]
    for target in targets:
        for token in [*tokens, auth_node.tokens["a-admin"]]:
            response = auth_node.request(token, "GET", target)
            headers = [pair for pair in response.headers.multi_items() if pair[0] not in ("date", "x-request-id")]
            bodies_by_status[response.status_code].add(f"{headers} {response.text}")
    assert [len(refusals) for refusals in bodies_by_status.values()] == [1, 1]
    basic = auth_node.client.get("/kv?key=a/1", headers={"Authorization": "Basic a2V5OnZhbHVl"})
    assert parse_problem(basic) == (401, "unauthenticated")
    assert basic.headers.get_list("www-authenticate") == [BASIC, BEARER]
    assert "or as the password" in basic.json()["detail"]


@pytest.mark.slow
def test_readiness_hides_the_error_of_the_store_if_health_is_closed(auth_node: AuthNode, tmp_path: Path) -> None:
    """Anybody may ask whether a node is ready, but only a caller with a token may learn why it is not."""
    settings = {"store.sqlite.path": str(tmp_path / "kv.db"), "auth.file": str(auth_node.file)}
    headers = {"Authorization": f"Bearer {auth_node.tokens['both']}"}
    with running_node(settings | {"auth.open_health": "false"}) as node, make_client(node) as client:
        (tmp_path / "kv.db").unlink()
        assert client.put("/kv/a", json=1, headers=headers).status_code == 503
        wait_until(lambda: client.get("/health/ready").status_code == 503, timeout_s=30, what="the node is not ready")
        error = client.get("/health", headers=headers).json()["components"]["store"]["detail"]
        assert error not in client.get("/health/ready").json()["detail"]


def test_a_token_can_be_the_password(auth_node: AuthNode) -> None:
    """The user name does not matter, and the token keeps its limits."""
    token, client = auth_node.tokens["a-reader"], auth_node.client
    for user in ("", "maven", "é"):
        assert [client.get(f"/kv/{key}", auth=(user, token)).status_code for key in ("a/1", "b/1")] == [200, 403]
    assert client.get("/kv/a/1", auth=("me", token), headers={"User-Agent": POWERSHELL}).status_code == 200
    for wrong in ((token, ""), ("me", f"{token}:"), ("me", "é"), ("me", auth_node.tokens["expired"])):
        assert client.get("/kv/a/1", auth=wrong).status_code == 401
    for malformed in ("Basic", "Basic a", "Basic ====", "Basic /w==", f"Basic {b64encode(token.encode()).decode()}"):
        assert client.get("/kv/a/1", headers={"Authorization": malformed}).status_code == 401


@pytest.mark.parametrize(
    ("headers", "accepts_password"),
    [
        ({"Sec-Fetch-Site": "same-origin", "Origin": "https://kv.example.com", "User-Agent": FIREFOX}, True),
        ({"Sec-Fetch-Site": "none", "User-Agent": FIREFOX}, True),
        ({"Sec-Fetch-Site": "same-site"}, False),
        ({"Sec-Fetch-Site": "cross-site"}, False),
        ({"Origin": "http://127.0.0.1"}, False),
        ({"Origin": "null"}, False),
        ({"User-Agent": FIREFOX}, False),
    ],
)
def test_no_other_origin_can_use_the_password_of_a_browser(
    auth_node: AuthNode, headers: dict[str, str], accepts_password: bool
) -> None:
    """A browser is never asked for a password. Its bearer token works everywhere."""
    token, client = auth_node.tokens["a-both"], auth_node.client
    for method, target in (("GET", "/kv/a/1"), ("PUT", "/kv/a/7"), ("GET", "/changes?prefix=a/")):
        response = client.request(method, target, auth=("me", token), headers=headers)
        assert response.status_code == (200 if accepts_password else 401)
        assert BASIC not in response.headers.get_list("www-authenticate")
        assert client.request(method, target, headers=headers).headers.get_list("www-authenticate") == [BEARER]
        assert client.request(method, target, headers=headers | {"Authorization": f"Bearer {token}"}).is_success


def test_a_body_that_is_not_allowed_is_not_read(auth_node: AuthNode) -> None:
    """A write without the scope is refused before its body is looked at."""
    assert auth_node.request(auth_node.tokens["reader"], "PUT", "/kv/a/1", "x" * 2_000_000).status_code == 403


@pytest.mark.parametrize(("token", "is_saved"), [("a-reader", False), ("a-both", True)])
def test_only_a_token_that_can_write_saves_a_result(auth_node: AuthNode, token: str, is_saved: bool) -> None:
    """Otherwise a token that can only read could fill the store with copies of values."""
    key, writer = f"a/saved-{token}", auth_node.tokens["writer"]
    headers = {"Authorization": f"Bearer {auth_node.tokens[token]}", "Idempotency-Key": "x"}
    body = {"atomic": True, "operations": [{"op": "get", "key": key}]}
    statuses = []
    for method in ("PUT", "DELETE"):
        assert auth_node.request(writer, method, f"/kv/{key}", "1" if method == "PUT" else "").is_success
        statuses.append(auth_node.client.post("/batch", json=body, headers=headers).json()["data"][0]["status"])
    assert statuses == [200, 200 if is_saved else 404]


def test_tokens_change_without_a_restart(auth_node: AuthNode) -> None:
    """An added token is accepted and a removed one refused soon; a broken file changes nothing and is counted."""
    guest, before = new_token(), auth_node.file.read_text()

    def has_status(status: int) -> bool:
        return auth_node.request(guest, "GET", "/kv?key=a/1").status_code == status

    def count_errors() -> float:
        assert has_status(200)  # the file is read again when a token is checked
        return metric(auth_node.client, "kvcore_auth_file_errors_total")

    try:
        assert has_status(401)
        auth_node.file.write_text(before + format_token_entry("guest", guest, ["read"], ["a/"]))
        wait_until(lambda: has_status(200), timeout_s=60, what="the new token is known")
        errors_before = count_errors()
        auth_node.file.write_text("[[tokens]")
        wait_until(lambda: count_errors() > errors_before, timeout_s=60, what="the broken file is counted")
        auth_node.file.write_text(before)
        wait_until(lambda: has_status(401), timeout_s=60, what="the removed token is refused")
    finally:
        auth_node.file.write_text(before)


def test_no_token_is_shown(auth_node: AuthNode) -> None:
    """No response and no log line shows a token or its digest, whatever was wrong with the request or the file."""
    outputs = []
    for token in [auth_node.tokens["reader"], auth_node.tokens["expired"], new_token()]:
        misplaced = [{"Authorization": f"{scheme}{token}"} for scheme in ("Bearer ", "Basic ", "Bearer Bearer ", "")]
        for headers in [*misplaced, {"Cookie": f"token={token}"}]:
            for path in ("/kv?key=a/1", "/kv?nonsense=1", "/admin/config", "/nothing", "/health", "/metrics"):
                response = auth_node.client.get(path, headers=headers)
                outputs.append(f"{response.headers} {response.text}")
    outputs.append(auth_node.request(auth_node.tokens["admin"], "GET", "/admin/config").text)
    before, line_count = auth_node.file.read_text(), len(auth_node.node.lines)
    digest, token = hash_token(auth_node.tokens["reader"]).hex(), auth_node.tokens["reader"]
    try:
        auth_node.file.write_text(before.replace(digest, token))  # a likely mistake

        def has_logged_error() -> bool:
            outputs.append(auth_node.request(token, "GET", "/keys").text)
            return len(auth_node.node.lines) > line_count

        wait_until(has_logged_error, timeout_s=60, what="the node complains about the file")
    finally:
        auth_node.file.write_text(before)
    text = "\n".join([*outputs, *auth_node.node.lines])
    secrets = [*auth_node.tokens.values(), *(hash_token(token).hex() for token in auth_node.tokens.values())]
    assert not any(part in text for secret in secrets for part in (secret[:24], secret[-24:]))


@pytest.mark.parametrize(
    ("option", "allowed"),
    [("--prefix=", WRITE), ("--prefix=a/", WRITE_A), ("--prefix=kvcore/", set()), ("--keep-versions", {"admin"})],
)
def test_a_dry_run_of_an_import_ends_as_the_import_does(
    auth_node: AuthNode, tmp_path: Path, option: str, allowed: set[str]
) -> None:
    """This holds for each token, and for an unknown token."""
    entry = f'{{"key": "imported", "value": 1, "version": "{"0" * 23}1"}}'.encode()

    def find_exit_codes(*more_options: str) -> dict[str, int]:
        codes = {}
        for name, token in (auth_node.tokens | {"unknown": new_token()}).items():
            (tmp_path / "failed").unlink(missing_ok=True)
            arguments = ("import", "-", "--failed", tmp_path / "failed", option, *more_options)
            codes[name] = kvctl(*arguments, stdin=entry, KVCORE_URL=auth_node.node.url, KVCORE_TOKEN=token).exit_code
        return codes

    expected = {name: 0 if name in allowed else 1 for name in (*auth_node.tokens, "unknown")}
    assert find_exit_codes("--dry-run") == expected
    assert find_exit_codes() == expected


@pytest.mark.parametrize("name", ["reader", "a-reader", "admin", "a-both"])
def test_a_dry_run_copies_no_entries_if_the_token_may_not_write(auth_node: AuthNode, tmp_path: Path, name: str) -> None:
    """It blames the token instead. A token that may write other keys gets the list of its refused entries."""
    file = tmp_path / "backup.jsonl"
    file.write_text('{"key": "b/1", "value": 1}\n')

    result = kvctl("import", file, "--dry-run", KVCORE_URL=auth_node.node.url, KVCORE_TOKEN=auth_node.tokens[name])

    assert result.exit_code == 1
    assert result.stderr.startswith("kvctl: the token does not allow this") == (name not in WRITE_A)
    assert Path(f"{file}.dry-run.failed.jsonl").exists() == (name in WRITE_A)
