"""`snapshot` and `kvctl export` show one moment of a store that changes."""

import gzip
import json
import random
import resource
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path

import httpx
import pytest

from deploy.servers.nodes import NodeProcess, running_node
from deploy.servers.process import wait_until
from kvcore.client import AsyncClient, Client, Delete, Increment, Put, Retries
from kvcore.errors import CursorExpiredError, RequestError, UnavailableError
from tests.api.calls import Endpoint
from tests.support.fake_node import problem
from tests.support.intercepting_proxy import Forward, intercepting_proxy
from tests.support.kvctl import kvctl
from tests.support.tokens import hash_token, new_token

Read = Callable[[str, str], list[tuple[str, object]]]
"""Returns the keys and JSON values under a prefix, from the node at a URL."""


def parse(lines: bytes) -> list[tuple[str, object]]:
    """Return the keys and values in an export."""
    return [(line["key"], line["value"]) for line in map(json.loads, lines.splitlines())]


@pytest.fixture(params=["snapshot", "stdout", "file"])
def read(request: pytest.FixtureRequest, tmp_path: Path) -> Read:
    """Provide each way to read a snapshot."""

    def read(url: str, prefix: str) -> list[tuple[str, object]]:
        if request.param == "snapshot":
            with Client(url) as client:
                return [(key, value.json()) for key, value in client.snapshot(prefix).items()]

        file = tmp_path / "export" / "keys.jsonl.gz"
        file.parent.mkdir(exist_ok=True)
        result = kvctl("export", prefix, "--url", url, *(["--output", file] if request.param == "file" else []))
        assert result.exit_code == 0, result.output
        assert list(file.parent.iterdir()) in ([], [file])
        items = parse(gzip.decompress(file.read_bytes()) if request.param == "file" else result.stdout_bytes)
        assert f"exported {len(items):,} keys" in result.output
        return items

    return read


@contextmanager
def after_listing(url: str, action: Callable[[], object]) -> Iterator[str]:
    """Yield the URL of a proxy that runs an action whenever the node has listed values."""

    def intercept(request: httpx.Request, forward: Forward) -> httpx.Response:
        response = forward()
        if request.url.path == "/keys" and "values" in request.url.params:
            action()
        return response

    with intercepting_proxy(url, intercept) as proxy_url:
        yield proxy_url


def test_the_changes_during_the_listing_are_applied(embedded: NodeProcess, key: str, read: Read) -> None:
    """Each key appears once, in the order of the bytes, and a deleted key does not appear."""
    with Client(embedded.url) as client:
        client.put_many({f"{key}/{name}": "old" for name in "bcd\ufffd"})
        writes = [Delete(f"{key}/c"), *(Put(f"{key}/{name}", "new") for name in "😀da"), Put(f"{key}x", "other")]
        with after_listing(embedded.url, partial(client.transaction, writes)) as url:
            items = read(url, f"{key}/")

    expected = {"a": "new", "b": "old", "d": "new", "\ufffd": "old", "😀": "new"}
    assert items == [(f"{key}/{name}", value) for name, value in expected.items()]


def test_a_key_that_expires_after_it_was_listed_is_left_out(embedded: NodeProcess, key: str, read: Read) -> None:
    """The feed has not reported the expiry yet."""

    def list_and_wait(request: httpx.Request, forward: Forward) -> httpx.Response:
        if request.url.path == "/changes":
            response = forward()
            return httpx.Response(200, headers=response.headers, json=response.json() | {"data": []})
        if "values" not in request.url.params:
            return forward()

        client.put(f"{key}/a", 1, expires_at=datetime.now(UTC) + timedelta(seconds=0.15))
        response = forward()
        wait_until(lambda: client.get(f"{key}/a") is None, timeout_s=10, what="the expiry")
        return response

    with Client(embedded.url) as client, intercepting_proxy(embedded.url, list_and_wait) as url:
        client.put(f"{key}/b", 2, ttl_s=3600)
        assert read(url, f"{key}/") == [(f"{key}/b", 2)]


def test_a_key_that_expires_while_the_last_page_is_on_its_way_stays(
    embedded: NodeProcess, key: str, read: Read
) -> None:
    """It existed at the moment of that page, and may have been renewed since."""

    def delay(request: httpx.Request, forward: Forward) -> httpx.Response:
        if request.url.params.get("after", "now") == "now":
            return forward()

        client.put(f"{key}/a", 1, ttl_s=1)
        response = forward()
        wait_until(lambda: client.get(f"{key}/a") is None, timeout_s=10, what="the expiry")
        return httpx.Response(200, content=response.content)

    with Client(embedded.url) as client, intercepting_proxy(embedded.url, delay) as url:
        assert read(url, f"{key}/") == [(f"{key}/a", 1)]


async def test_the_async_client_has_snapshots(embedded: NodeProcess, key: str) -> None:
    """The values are those of `get_many`, with their exact bytes."""
    async with AsyncClient(embedded.url) as client:
        await client.put(f"{key}/a", b" 1\n", media_type="application/json")
        await client.put(f"{key}/b", b"\xff")
        assert await client.snapshot(f"{key}/") == await client.get_many([f"{key}/a", f"{key}/b"])


@pytest.mark.slow
def test_transfers_keep_their_total(node: Endpoint, key: str, read: Read) -> None:
    """Money moves between 3,000 accounts all the time."""
    accounts = [f"{key}/{number:04}" for number in range(3000)]
    stop = threading.Event()

    def transfer(chance: random.Random) -> None:
        while not stop.is_set():
            source, target = chance.sample(accounts, 2)
            amount = chance.randint(1, 50)
            client.transaction([Increment(source, -amount), Increment(target, amount)])

    with Client(node.url) as client, ThreadPoolExecutor() as pool:
        client.put_many(dict.fromkeys(accounts, 100), ack="stored")
        writers = [pool.submit(transfer, random.Random(seed)) for seed in range(2)]
        try:
            totals = [sum(value for _, value in read(node.url, f"{key}/")) for _ in range(5)]
        finally:
            stop.set()

    assert [writer.exception() for writer in writers] == [None, None]
    assert totals == [300_000] * 5


@pytest.mark.parametrize("count", [1001, 20_000])
def test_a_transaction_that_is_too_long_is_told_what_a_split_costs(embedded: NodeProcess, key: str, count: int) -> None:
    """The node counts a very long list before it decodes the body."""
    with Client(embedded.url) as client, pytest.raises(RequestError, match="split is no longer atomic"):
        client.transaction([Delete(key)] * count)


def test_a_formatting_proxy_splits_no_transaction(embedded: NodeProcess, key: str) -> None:
    """The export must read such values again, and a transaction commits between two of these reads."""
    reads = []

    def intercept(request: httpx.Request, forward: Forward) -> httpx.Response:
        response = forward()
        if request.url.path in ("/keys", "/changes"):
            return httpx.Response(200, content=json.dumps(response.json()).encode())
        reads.append(request)
        if len(reads) in (1, 3):
            client.transaction(Put(f"{key}/{name}", [len(reads), 0]) for name in "ab")
        return response

    with Client(embedded.url) as client, intercepting_proxy(embedded.url, intercept) as url:
        client.put_many({f"{key}/{name}": [0, 0] for name in "ab"})
        assert [value for _, value in parse(kvctl("export", f"{key}/", "--url", url).stdout_bytes)] == [[3, 0]] * 2


def test_a_gap_in_the_log_fails_the_snapshot(embedded: NodeProcess, key: str, tmp_path: Path) -> None:
    """The message says why. The previous export stays, and no other file does."""

    def fail_over(request: httpx.Request, forward: Forward) -> httpx.Response:
        is_following = request.url.params.get("after", "now") != "now"
        return problem(410, "cursor-expired") if is_following else forward()

    file = tmp_path / "keys.jsonl"
    file.write_text("old")
    with intercepting_proxy(embedded.url, fail_over) as url, Client(url) as client:
        client.put(key, 1)
        with pytest.raises(CursorExpiredError, match="failed over"):
            client.snapshot(key)
        results = [kvctl("export", key, "--url", url, *options) for options in ([], ["--output", file])]

    for result in results:
        assert (result.exit_code, result.stdout) == (1, "")
        assert "failed over" in result.stderr
        assert "--no-snapshot" in result.stderr
    assert {path: path.read_text() for path in tmp_path.iterdir()} == {file: "old"}


def test_a_snapshot_that_cannot_catch_up_fails(embedded: NodeProcess, key: str) -> None:
    """Each page of changes takes 10 seconds by the client's clock, and says that there are more."""
    pages = []

    def lag(request: httpx.Request, forward: Forward) -> httpx.Response:
        if request.url.path != "/changes":
            return forward()
        pages.append(request)
        return httpx.Response(200, json=forward().json() | {"more": True})

    with (
        intercepting_proxy(embedded.url, lag) as url,
        Client(url, retries=Retries(deadline_s=25), clock=lambda: 10.0 * len(pages)) as client,
        pytest.raises(UnavailableError, match="faster than this client can follow"),
    ):
        client.snapshot(key)


def test_an_export_can_do_without_a_snapshot(embedded: NodeProcess, key: str, tmp_path: Path) -> None:
    """So no rate of writes can prevent a backup. Such an export never asks the feed."""
    paths = set()

    def record(request: httpx.Request, forward: Forward) -> httpx.Response:
        paths.add(request.url.path)
        return forward()

    file = tmp_path / "keys.jsonl"
    with intercepting_proxy(embedded.url, record) as url, Client(url) as client:
        client.put(key, 1)
        result = kvctl("export", key, "--url", url, "--no-snapshot", "--output", file, "--json")

    assert json.loads(result.stdout)["summary"]["snapshot"] is False
    assert parse(file.read_bytes()) == [(key, 1)]
    assert "/changes" not in paths


@pytest.mark.parametrize("command", ["export ~/a/", "cp --prefix ~/a/ ~/b/"])
@pytest.mark.parametrize(
    ("response", "reason"),
    [
        (problem(501, "unsupported"), "the store has no change log"),
        (problem(500, "unreadable-value"), "the change log cannot be read"),
        (httpx.Response(403), "a proxy"),
        pytest.param(httpx.Response(404), "a proxy", marks=pytest.mark.slow),
    ],
)
def test_a_transfer_without_a_feed_needs_permission(
    embedded: NodeProcess, key: str, command: str, response: httpx.Response, reason: str
) -> None:
    """Otherwise a backup could have a part of a transaction, and its job would not notice."""

    def hide_feed(request: httpx.Request, forward: Forward) -> httpx.Response:
        return response if request.url.path == "/changes" else forward()

    with intercepting_proxy(embedded.url, hide_feed) as url, Client(url) as client:
        client.put(f"{key}/a/1", 1)
        arguments = [*(word.replace("~", key) for word in command.split()), "--url", url]
        refused, allowed = kvctl(*arguments), kvctl(*arguments, "--no-snapshot")

    assert (refused.exit_code, refused.stdout) == (1, "")
    assert reason in refused.stderr
    assert "--no-snapshot" in refused.stderr
    assert allowed.exit_code == 0
    assert "copied 1" in allowed.output or "exported 1 keys" in allowed.output


@pytest.mark.slow
def test_a_token_that_reads_one_prefix_is_enough(tmp_path: Path) -> None:
    """It needs no other scope."""
    token, tokens = new_token(), tmp_path / "tokens.toml"
    tokens.write_text(
        f'[[tokens]]\nname = "audit"\nsha256 = "{hash_token(token).hex()}"\nscopes = ["read"]\nprefixes = ["a/"]\n'
    )
    (tmp_path / "token").write_text(token)
    options = ("--token-file", tmp_path / "token", "--output", tmp_path / "out", "--json")
    with running_node({"profile": "memory", "auth.file": str(tokens)}) as node, Client(node.url, token=token) as client:
        assert client.snapshot("a/") == {}
        assert json.loads(kvctl("export", "a/", "--url", node.url, *options).stdout)["summary"]["snapshot"]


@pytest.mark.slow
@pytest.mark.parametrize(("options", "remedy"), [([], "TMPDIR"), (["--output", "keys.jsonl"], "keys.jsonl.part")])
def test_a_full_disk_gets_a_clear_error(
    embedded: NodeProcess, key: str, tmp_path: Path, options: list[str], remedy: str
) -> None:
    """No file may grow beyond 1 MB, and the previous export stays."""
    (tmp_path / "keys.jsonl").write_text("old")
    with Client(embedded.url) as client:
        client.put_many({f"{key}/{number}": random.Random(number).randbytes(60_000) for number in range(100)})
        result = subprocess.run(
            [sys.executable, "-m", "kvcore.cli", "export", f"{key}/", "--url", embedded.url, *options],
            cwd=tmp_path,
            preexec_fn=partial(resource.setrlimit, resource.RLIMIT_FSIZE, (1_000_000, 1_000_000)),
            capture_output=True,
            text=True,
            check=False,
        )
        client.delete_prefix(f"{key}/", undo=False)

    assert (result.returncode, result.stdout) == (1, "")
    assert "cannot write" in result.stderr
    assert remedy in result.stderr
    assert (tmp_path / "keys.jsonl").read_text() == "old"
