"""`client.admin`: what it sends, how it reads the responses, and what is retried. Each test runs with both clients."""

import json
from datetime import UTC, datetime
from typing import Any

import httpx
import pytest

from kvcore.client import Channel, DeadLetter, EntryToRestore, QueueStats, ReplayResult, RestoreOutcome, Setting, Value
from kvcore.errors import RejectedByStoreError, RequestError, UnavailableError
from tests.support.fake_node import VERSION, FakeNode, data_response, failed_result, problem, stored_result

JSON = "application/json"
LETTER = {
    "id": "3f0c/0",
    "key": "k",
    "op": "put",
    "version": VERSION,
    "reason": "a rule",
    "size": 3,
    "media_type": JSON,
}
UNAVAILABLE = problem(503, "unavailable", {"retry-after": "1"}, outcome="unknown")
EXPIRES_AT = datetime(2030, 1, 1, tzinfo=UTC)
ENTRY = EntryToRestore("a", b"1", JSON, VERSION)


def test_settings_plugins_and_queue_are_read(node: FakeNode, client: Any) -> None:
    """A count that the queue does not know is None."""
    node.respond_with(data_response([{"setting": "cache.ttl_s", "value": 60.0, "source": "file kvcore.toml"}]))
    assert client.admin.config() == [Setting(setting="cache.ttl_s", value=60.0, source="file kvcore.toml")]
    backend = {"kind": "store", "name": "sqlite", "capabilities": ["durable"]}
    plugin = {"name": "store-sqlite", "distribution": "x 1", "backends": [backend], "hooks": ["kvcore_stores"]}
    node.respond_with(data_response([plugin]))
    plugins = client.admin.plugins()
    assert plugins.loaded[0].backends[0].capabilities == ["durable"]
    writes = {"waiting": 3, "unacked": None, "consumers": 1}
    node.respond_with(data_response({"channels": {"writes": writes}, "dead_letters": None}))
    assert client.admin.queue() == QueueStats(channels={"writes": Channel(waiting=3, consumers=1)})
    assert [request.url.path for request in node.requests] == ["/admin/config", "/admin/plugins", "/admin/queue"]


def test_the_lag_is_measured_only_once(node: FakeNode, client: Any) -> None:
    """The node has already waited for its probe, so repeating the request would not help."""
    node.respond_with(data_response({"lag_s": 0.25}), problem(503, "unavailable", outcome="not-applied"))
    assert client.admin.lag() == 0.25
    with pytest.raises(UnavailableError):
        client.admin.lag()
    assert len(node.requests) == 2


def test_dead_letters_are_read(node: FakeNode, client: Any) -> None:
    """A list has no values; a single letter has its value as JSON or bytes, and a delete has none."""
    image = LETTER | {"value_base64": "AP8=", "media_type": "image/png", "expires_at": EXPIRES_AT.isoformat()}
    delete = LETTER | {"op": "delete", "media_type": None}
    node.respond_with(
        data_response([LETTER]), data_response(LETTER | {"value": 1.10}), data_response(image), data_response(delete)
    )
    assert client.admin.dead_letters(limit=7) == [
        DeadLetter(id="3f0c/0", key="k", op="put", version=VERSION, reason="a rule", size_bytes=3, media_type=JSON)
    ]
    assert node.last_request.url.raw_path == b"/admin/dead-letters?limit=7"
    assert client.admin.dead_letter("3f0c/0").value == Value(data=b"1.1", media_type=JSON, version=VERSION)
    assert node.last_request.url.raw_path == b"/admin/dead-letters/3f0c%2F0"
    letter = client.admin.dead_letter("x")
    assert letter.value.data == b"\x00\xff"
    assert letter.expires_at == EXPIRES_AT
    assert client.admin.dead_letter("x").value is None


def test_a_missing_dead_letter_is_none(node: FakeNode, client: Any) -> None:
    """A missing path is an error, and an id that would name another path is not sent."""
    node.respond_with(problem(404, "no-such-dead-letter"), problem(404, "no-such-resource"))
    assert client.admin.dead_letter("x") is None
    for name in ("x", "", ".."):
        with pytest.raises(RequestError):
            client.admin.dead_letter(name)
    assert len(node.requests) == 2


@pytest.mark.parametrize(("method", "member"), [("replay", "replayed"), ("discard", "discarded")])
def test_dead_letters_are_settled_a_thousand_at_a_time(node: FakeNode, client: Any, method: str, member: str) -> None:
    """The counts are added up; without ids nothing is sent."""
    assert getattr(client.admin, method)([]) == 0
    assert node.requests == []
    node.respond_with(data_response({member: 1000}), data_response({member: 1}))
    assert getattr(client.admin, method)(str(number) for number in range(1500)) == 1001
    assert [request.url.path for request in node.requests] == [f"/admin/dead-letters/{method}"] * 2
    assert [len(json.loads(request.content)["ids"]) for request in node.requests] == [1000, 500]


def test_a_replay_reports_each_response_at_once(node: FakeNode, client: Any) -> None:
    """A later request may fail, and a second replay would not find the letters that are gone."""
    result = {"id": "0", "key": "k", "result": "superseded"}
    node.respond_with(data_response({"replayed": 1, "results": [result]}), problem(400, "invalid-request"))
    results: list[ReplayResult] = []
    with pytest.raises(RequestError):
        client.admin.replay(map(str, range(1001)), on_result=results.append)
    assert results == [ReplayResult("0", "k", "superseded")]


def test_a_replay_sends_the_ids_that_the_node_has_not_reached(node: FakeNode, client: Any) -> None:
    node.respond_with(data_response({"replayed": 1, "remaining": ["b", "c"]}), data_response({"replayed": 2}))
    assert client.admin.replay("abc", force=True) == 3
    assert json.loads(node.requests[1].content) == {"ids": ["b", "c"], "force": True}


def test_a_purge_continues_until_nothing_is_left(node: FakeNode, client: Any) -> None:
    """Each request removes a part, and the total is reported after it."""
    node.respond_with(
        data_response({"removed": 1000, "more": True}), UNAVAILABLE, data_response({"removed": 7, "more": False})
    )
    progress: list[int] = []
    assert client.admin.purge(progress.append) == 1007
    assert progress == [1000, 1007]


def test_administrative_requests_are_retried(node: FakeNode, client: Any) -> None:
    """Doing any of these twice has the same effect as doing it once."""
    admin = client.admin
    for call, response in (
        (admin.config, data_response([])),
        (admin.queue, data_response({"channels": {}})),
        (admin.clear_cache, httpx.Response(200, json={"detail": "cleared"})),
        (lambda: admin.replay(["x"]), data_response({"replayed": 1})),
        (lambda: admin.restore([ENTRY]), data_response([stored_result("a") | {"detail": "restored"}])),
    ):
        node.requests.clear()
        node.respond_with(UNAVAILABLE, httpx.ReadTimeout("slow"), response)
        call()
        assert len(node.requests) == 3


def test_restore_sends_versions_and_returns_a_result_for_each_key(node: FakeNode, client: Any) -> None:
    """JSON is sent unchanged, and everything that would not come back from JSON in base64."""
    node.respond_with(
        data_response(
            [
                stored_result("a") | {"detail": "restored"},
                stored_result("b") | {"detail": "newer"},
                failed_result("c", 400, "rejected-by-store"),
            ]
        )
    )
    result_a, result_b, result_c = client.admin.restore(
        [
            EntryToRestore("a", b'{"n":1.0}', JSON, VERSION, EXPIRES_AT),
            EntryToRestore("b", b"\xff", "image/png", VERSION),
            ENTRY,
        ]
    )
    assert result_a == RestoreOutcome("a", VERSION, "restored")
    assert result_b == RestoreOutcome("b", VERSION, "newer")
    assert isinstance(result_c, RejectedByStoreError)
    assert node.last_request.url.path == "/admin/restore"
    assert b'"value":{"n":1.0}' in node.last_request.content
    first, second, _ = json.loads(node.last_request.content)["entries"]
    assert first["version"] == VERSION
    assert first["expires_at"] == "2030-01-01T00:00:00Z"
    assert second["value_base64"] == "/w=="
    assert second["media_type"] == "image/png"
    assert second["expires_at"] is None


def test_restore_retries_all_entries_if_one_may_succeed_later(node: FakeNode, client: Any) -> None:
    """An entry must not be lost because a tier is down for a moment."""
    restored = stored_result("a") | {"detail": "restored"}
    node.respond_with(
        data_response([restored, failed_result("b", 503, "store-unavailable")]), data_response([restored, restored])
    )
    assert [result.detail for result in client.admin.restore([ENTRY, ENTRY])] == ["restored", "restored"]
    assert node.requests[0].content == node.requests[1].content


def test_restore_refuses_invalid_json_and_incomplete_responses(node: FakeNode, client: Any) -> None:
    """Invalid JSON could end the request that contains it."""
    with pytest.raises(RequestError):
        client.admin.restore([EntryToRestore("a", b'1},{"key":"b"', JSON, VERSION)])
    assert node.requests == []
    for response in ([], [{"status": 200, "key": "a", "version": VERSION}]):
        node.respond_with(data_response(response))
        with pytest.raises(UnavailableError, match="not as kvcore does"):
            client.admin.restore([ENTRY])
