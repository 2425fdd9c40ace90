"""Stored tokens through the clients and kvctl, and where their names appear."""

import asyncio
import json
from collections.abc import AsyncIterator, Iterator
from contextlib import closing
from pathlib import Path

import apsw
import httpx
import pytest

from deploy.servers.nodes import NodeProcess, running_node
from deploy.servers.process import wait_until
from kvcore.client import AsyncClient, Client
from kvcore.errors import RequestError
from kvcore.model import version_at
from kvcore.node.clock import now_ms
from tests.api.calls import make_client
from tests.support.encrypted_nodes import new_key
from tests.support.intercepting_proxy import Forward, intercepting_proxy
from tests.support.kvctl import kvctl
from tests.support.tokens import bearer, new_token, write_token_file

OPERATOR = new_token()


@pytest.fixture(scope="module")
def guarded(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeProcess]:
    """Provide a node that logs every request, and allows each token 50 requests."""
    file = write_token_file(tmp_path_factory.mktemp("tokens"), operator=OPERATOR)
    settings = {"profile": "memory", "auth.file": str(file), "log.requests": "true", "log.format": "json"}
    with running_node(settings | {"limits.token_rate_per_s": "0.01", "limits.token_burst": "50"}) as node:
        yield node


def run(node: NodeProcess, command: str, *, exit_code: int = 0, token: str = OPERATOR) -> str:
    """Run kvctl with the URL of a node, and return its output."""
    result = kvctl(*command.split(), "--url", node.url, KVCORE_TOKEN=token)
    assert result.exit_code == exit_code, result.stderr
    return (result.stderr if exit_code else result.stdout).strip()


def test_kvctl_creates_lists_and_revokes(guarded: NodeProcess) -> None:
    """The list has the tokens of the file too."""
    token = run(guarded, "token create shop --scope read --prefix shop/ --expires 1d")
    assert "shop/" in run(guarded, "whoami", token=token)
    assert "'shop/'" in run(guarded, "token list")

    listed = {item["name"]: item for item in json.loads(run(guarded, "token list --json"))}
    assert listed["operator"]["source"] == "file"
    assert listed["shop"]["expires"]
    assert "not damaged" in run(guarded, "token reset --yes", exit_code=1)

    run(guarded, "token revoke shop")
    assert "no token" in run(guarded, "token revoke shop", exit_code=1)


@pytest.mark.slow
def test_only_the_option_url_takes_precedence_over_a_token_file(guarded: NodeProcess, tmp_path: Path) -> None:
    """KVCORE_URL counts only without a token file, so scripts that manage a file keep working."""
    file = str(write_token_file(tmp_path, local=new_token()))

    def list_tokens(*options: str, **variables: str) -> str:
        variables |= {"KVCORE_URL": guarded.url, "KVCORE_TOKEN": OPERATOR}
        return kvctl("token", "list", *options, stdin=None, **variables).output

    assert "operator" in list_tokens()
    assert "local" in list_tokens("--file", file)
    assert "local" in list_tokens(KVCORE_AUTH__FILE=file)
    assert "operator" in list_tokens("--url", guarded.url, KVCORE_AUTH__FILE=file)
    assert "either" in list_tokens("--url", guarded.url, "--file", file)


@pytest.mark.slow
async def test_a_lost_response_loses_no_token(guarded: NodeProcess) -> None:
    """The retry of a creation gets a token that works, and the retry of a revocation succeeds."""
    to_lose = {"POST", "DELETE"}

    def lose_first(request: httpx.Request, forward: Forward) -> httpx.Response | None:
        response = forward()
        is_lost = request.method in to_lose
        to_lose.discard(request.method)
        return None if is_lost else response

    with intercepting_proxy(guarded.url, lose_first) as url:
        async with AsyncClient(url, token=OPERATOR) as client:
            created = await client.admin.create_token("retried", scopes=["read"])
            assert "retried" in run(guarded, "whoami", token=created.token)
            assert created.token not in repr(created)

            assert await client.admin.revoke_token("retried") is None
            with pytest.raises(RequestError, match="no token"):
                await client.admin.revoke_token("retried")
            with pytest.raises(TypeError, match="list of strings"):
                await client.admin.create_token("wide", scopes=["read"], prefixes="shop/")


@pytest.mark.slow
def test_the_log_and_the_status_name_a_busy_token(guarded: NodeProcess) -> None:
    """The fast path and the handlers count alike. Pages that need no token show no name."""
    token = run(guarded, "token create importer --scope read --prefix a/")
    with make_client(guarded) as http, Client(guarded.url, token=OPERATOR) as client:
        http.post("/batch", json={"operations": [{"op": "get", "key": "b"}]}, headers=bearer(token))
        for target in ["/kv/b", "/admin/tokens", *["/kv/a/1"] * 56, "/whoami"]:
            http.get(target, headers=bearer(token))

        busiest = client.admin.cluster().tokens[0]
        assert busiest.name == "importer"
        assert busiest.refusals_per_s / busiest.requests_per_s == pytest.approx(12 / 60, abs=0.002)
        assert "importer" in run(guarded, "status")
        for page in ("/metrics", "/metrics/cluster", "/health"):
            assert "importer" not in http.get(page).text

    lines = [json.loads(line) for line in guarded.lines if '"token": "importer"' in line]
    assert sum("status" in line for line in lines) == 60
    assert sum(line["level"] == "warning" for line in lines) == 2
    assert "'operator' has asked to create the token 'importer': done" in "".join(guarded.lines)
    assert token not in "".join(guarded.lines)


@pytest.mark.slow
def test_a_token_named_anybody_is_named_like_any_other(guarded: NodeProcess) -> None:
    """A node without tokens uses the same name for its callers, and names no author."""
    token = run(guarded, "token create anybody --scope read --scope write")
    with Client(guarded.url, token=token) as client:
        client.put("named/a", 1)
        client.delete_prefix("named/")
        assert next(iter(client.deletions())).author == "anybody"

    wait_until(
        lambda: "'anybody' has asked to delete the keys" in "".join(guarded.lines), timeout_s=5, what="a log line"
    )


@pytest.mark.slow
def test_tokens_survive_a_new_encryption_key_and_can_be_reset_after_damage(tmp_path: Path) -> None:
    """A rewrite includes their row, or removing the old key would lock every client out."""
    keys, database = tmp_path / "keys", tmp_path / "kv.db"
    old, new = new_key(), new_key()
    settings = {"auth.file": str(write_token_file(tmp_path, operator=OPERATOR)), "store.sqlite.path": str(database)}
    settings["plugins.store_encryption.keys_file"] = str(keys)

    keys.write_text(old)
    with running_node(settings) as node:
        token = run(node, "token create shop --scope read")
    keys.write_text(f"{new}\n{old}")
    with running_node(settings) as node:
        run(node, "encryption rewrite")
        node.stop()  # so that the log is complete
        assert any("asked to rewrite" in line and "token=" in line for line in node.lines)
    keys.write_text(new)
    with running_node(settings) as node:
        assert "shop" in run(node, "whoami", token=token)

    with closing(apsw.Connection(str(database))) as connection:
        connection.execute("UPDATE kvcore_entries SET value = zeroblob(length(value))")
    with running_node(settings) as node:
        assert "kvctl token reset" in run(node, "token list", exit_code=1)
        run(node, "token reset --yes")
        run(node, "token create shop --scope read")

        # The row in which the store remembers the old key is damaged too, and no request replaces it.
        assert json.loads(node.get("/health")[1])["status"] == "degraded"
        run(node, "encryption rewrite")
        wait_until(lambda: json.loads(node.get("/health")[1])["status"] == "healthy", timeout_s=30, what="health")


@pytest.mark.slow
async def test_requests_that_wait_do_not_outlast_a_revocation(tmp_path: Path) -> None:
    """That holds for the fast path, for handlers, and for the routes of plugins."""
    settings = {"profile": "memory", "auth.file": str(write_token_file(tmp_path, operator=OPERATOR))}
    revoked = asyncio.Event()

    async def send_body() -> AsyncIterator[bytes]:
        yield b"{"
        await revoked.wait()
        yield b"}"

    with running_node(settings | {"plugins.store_encryption.keys": new_key()}) as node:
        token = run(node, "token create shop --scope read --scope write --scope admin")
        headers = bearer(token) | {"Content-Type": "application/json"}
        read = f"/kv/a?min_version={version_at(now_ms())}&wait=10000"

        async with httpx.AsyncClient(base_url=node.url, headers=headers, trust_env=False, timeout=30) as http:
            responses = asyncio.gather(
                http.get(read),
                http.get(read, headers={"Range": "bytes=0-1"}),
                http.put("/kv/b", content=send_body(), headers={"Content-Length": "2"}),
                http.post("/admin/encryption/rewrite", content=send_body()),
            )
            await asyncio.wait([responses], timeout=0.5)
            assert not responses.done()

            run(node, "token revoke shop")
            run(node, "put a secret")
            revoked.set()
            assert [response.status_code for response in await responses] == [401] * 4
