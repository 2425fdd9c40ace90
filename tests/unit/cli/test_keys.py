"""The commands of kvctl for keys: what they send, print and return."""

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import httpx
import pytest

from kvcore.cli import _options
from kvcore.wire.history import DAMAGED_RECORD
from tests.support.fake_node import (
    VERSION,
    FakeNode,
    changes_response,
    data_response,
    describe_request,
    failed_result,
    problem,
    stored_result,
    value_response,
    write_response,
)
from tests.support.kvctl import kvctl

UNKNOWN = problem(503, "unavailable", outcome="unknown")
KEY_METADATA = {"version": VERSION, "size": 3, "media_type": "application/json", "expires_at": None}
TOKEN = "a-very-secret-token"  # noqa: S105 - made up


@pytest.fixture(autouse=True)
def _retry_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("kvcore.client._calls.retry.backoff_s", lambda *_: 0.0)


@pytest.mark.parametrize(
    ("response", "output"),
    [
        (value_response(b'"a \\u00e9"'), "a é\n".encode()),
        (value_response(b'{"n": 1.10}'), b'{"n": 1.10}\n'),
        (value_response(b"null"), b"null\n"),
        (value_response(b"\x00\xff\r\n", media_type="image/png"), b"\x00\xff\r\n"),
    ],
)
def test_get_prints_the_value(node: FakeNode, response: httpx.Response, output: bytes) -> None:
    """A JSON string is printed as text, other JSON and bytes unchanged."""
    node.respond_with(response)
    assert kvctl("get", "k").stdout_bytes == output


def test_control_characters_reach_a_pipe_but_not_a_terminal(node: FakeNode, monkeypatch: pytest.MonkeyPatch) -> None:
    """A value or key could otherwise rename the window, hide text or type for the user."""
    hostile = "a\x1b]0;t\x07\x9b2J\u202eb"
    as_json = value_response(json.dumps(hostile).encode())
    as_bytes = value_response(f"{hostile}\xff".encode("latin-1", "replace"), media_type="text/plain")
    line = {"key": "a\u202eb", "version": VERSION, "size": 1, "media_type": "x", "expires_at": None}
    entry = line | {"value": "\x9b", "size": 4, "media_type": "application/json"}
    node.respond_with(as_json)
    assert kvctl("get", "k").stdout == f"{hostile}\n"
    assert "\\u001b" in kvctl("get", "k", "--json").stdout
    monkeypatch.setattr("kvcore.cli._output._stdout_is_terminal", lambda: True)
    for response, command in (
        (as_json, "get"),
        (as_json, "get --json"),
        (as_bytes, "get"),
        (data_response([line], cursor=None), "list"),
        (data_response([entry], cursor=None), "get --prefix"),
        (data_response([entry], cursor=None), "export --prefix"),
    ):
        feed = changes_response("1")
        node.respond_with(*([response, feed, feed, response, feed] if command.startswith("export") else [response]))
        output = kvctl(*command.split(), "k").stdout
        assert output[-1] == "\n", command
        assert output[:-1].replace("\t", "").isprintable(), command
    assert "\x9b" not in kvctl("expire", "k", "5", hostile).stderr


def test_get_prints_json_with_the_metadata(node: FakeNode) -> None:
    """No number loses a digit, and the document is on one line."""
    node.respond_with(
        value_response(b'{"n":\n 123456789012345678901234567890.10}'), value_response(b"\xff", media_type="image/png")
    )
    output = kvctl("get", "a key/ü&", "--json", "--min-version", VERSION, "--no-cache").stdout
    assert '"value":{"n":123456789012345678901234567890.10}' in output
    assert output.count("\n") == 1
    assert node.last_request.url.raw_path == f"/raw?key=a%20key/%C3%BC%26&min_version={VERSION}&wait=10000".encode()
    assert node.last_request.headers["cache-control"] == "no-cache"
    assert json.loads(kvctl("get", "k", "--json").stdout) == {
        "key": "k",
        "value_base64": "/w==",
        "version": VERSION,
        "media_type": "image/png",
        "expires_at": None,
    }


@pytest.mark.parametrize(
    ("response", "exit_code", "hint"),
    [
        (problem(404, "key-not-found"), 3, "'k'"),
        (problem(404, "no-such-resource"), 1, ""),
        (httpx.Response(404, text="not found"), 1, ""),
        (httpx.Response(204), 1, ""),
        (httpx.ConnectError("refused"), 1, "kvctl serve"),
        (problem(401, "unauthenticated"), 1, "--token-file"),
        (problem(403, "forbidden"), 1, "--token-file"),
        (problem(429, "rate-limited"), 1, "kvctl batch"),
        (problem(501, "unsupported"), 1, "kvctl plugins"),
    ],
    ids=str,
)
def test_an_error_is_one_line_that_says_what_to_do(node: FakeNode, response: Any, exit_code: int, hint: str) -> None:
    """Only a key that does not exist has exit code 3, so that a script can tell it from a failure."""
    node.respond_with(response)
    result = kvctl("get", "k")
    assert result.exit_code == exit_code, result.output
    assert result.stdout == ""
    assert result.stderr.count("\n") == 1
    assert hint in result.stderr


@pytest.mark.parametrize(
    ("arguments", "stdin", "body"),
    [
        (["42"], None, b'"42"'),
        (['{"a": 1}'], None, b'"{\\"a\\": 1}"'),
        (['{"a": [1.10, null]}', "--json-value"], None, b'{"a": [1.10, null]}'),
        (["false", "--json-value"], None, b"false"),
        (["false", "--text-value"], None, b'"false"'),
        (["--", "-5"], None, b'"-5"'),
        (["-5", "--ack", "stored"], None, b'"-5"'),
        (["--", "-hello"], None, b'"-hello"'),
        (["--", "-----BEGIN KEY-----"], None, b'"-----BEGIN KEY-----"'),
        (["--", "--all"], None, b'"--all"'),
        (["-"], "zwölf\n".encode(), '"zwölf\\n"'.encode()),
        (["--file", "-", "--media-type", "image/png"], b"\x00\xff\n", b"\x00\xff\n"),
    ],
)
def test_put_stores_text_json_or_bytes(node: FakeNode, arguments: list[str], stdin: bytes | None, body: bytes) -> None:
    """Text is never taken for JSON unless the user says so, and stdin is read to the last byte."""
    assert kvctl("put", "k", *arguments, stdin=stdin).stdout == f"stored {VERSION}\n"
    assert node.last_request.method == "PUT"
    assert node.last_request.url.path == "/raw"
    assert node.last_request.content == body
    assert node.last_request.headers["content-type"] == ("image/png" if "--file" in arguments else "application/json")


@pytest.mark.parametrize(
    ("arguments", "stdin"),
    [
        (["nonsense"], None),
        (["config", "show", "--set", "no-equals-sign"], None),
        (["export", "--json"], None),
        (["import", "-", "--resume"], None),
        (["get", "k", "--min-version", f'"{VERSION}"'], None),
        (["get", "\udcff"], None),
        (["put", "k"], None),
        (["put", "k", "{", "--json-value"], None),
        (["put", "k", "-"], b"\xff"),
        (["put", "k", "v", "--ttl", "0"], None),
        (["put", "k", "--tll"], None),
        (["put", "k", "v", "--media-type"], None),
        (["dead-letters", "show", "\udcff"], None),
        (["put", "k", "v", "--file", "f"], None),
        (["put", "k", "v", "--media-type", "text/html"], None),
        (["put", "k", "--file", "/no/such/file"], None),
        (["put", "k", "v", "--if-match", "abc"], None),
        (["put", "k", "v", "--if-match", VERSION, "--if-none-match"], None),
        (["delete"], None),
        (["delete", "k", "--prefix", "k"], None),
        (["delete", "--prefix", "k"], None),
        (["delete", "k", "--no-undo"], None),
        (["delete", "--prefix", "k", "--yes", "--if-match", "*"], None),
        (["list", "--values"], None),
        (["merge", "k", '"text"'], None),
        (["merge", "k", "null"], None),
        (["merge", "k", "{}", "--if-match", "*", "--if-none-match"], None),
        (["increment", "k", "--if-match", "*", "--if-none-match"], None),
    ],
    ids=str,
)
def test_wrong_usage_is_refused_before_anything_is_sent(
    node: FakeNode, arguments: list[str], stdin: bytes | None
) -> None:
    """The exit code is 2, also if a prefix would be deleted and nobody can confirm it."""
    result = kvctl(*arguments, stdin=stdin)
    assert result.exit_code == 2, result.output
    assert result.stdout == ""
    assert node.requests == []


def test_write_options_are_sent(node: FakeNode) -> None:
    """A condition has a random idempotency key, unless another one or '' is given."""
    kvctl("put", "k", "v", "--ttl", "1m", "--ack", "stored", "--if-match", VERSION)
    assert dict(node.last_request.url.params) == {"key": "k", "ttl": "60", "ack": "stored"}
    assert node.last_request.headers["if-match"] == f'"{VERSION}"'
    assert len(node.last_request.headers["idempotency-key"]) >= 32
    kvctl("put", "k", "v", "--if-none-match", "--idempotency-key", "")
    assert node.last_request.headers["if-none-match"] == "*"
    assert "idempotency-key" not in node.last_request.headers
    kvctl("delete", "k", "--if-match", "*", "--idempotency-key", "mine")
    assert node.last_request.method == "DELETE"
    assert node.last_request.headers["if-match"] == "*"
    assert node.last_request.headers["idempotency-key"] == "mine"


def test_writes_print_their_result(node: FakeNode) -> None:
    """Only a conditional write can tell that it created the key."""
    result = {"key": "k", "version": VERSION, "detail": "stored"}
    assert json.loads(kvctl("delete", "k", "--json").stdout) == result
    node.respond_with(write_response(status=201))
    assert json.loads(kvctl("put", "k", "v", "--if-none-match", "--json").stdout) == result | {"created": True}
    node.respond_with(problem(412, "condition-failed"))
    for command in (["put", "k", "v", "--if-none-match"], ["delete", "k", "--if-match", VERSION]):
        failure = kvctl(*command)
        assert failure.exit_code == 4, failure.output
        assert failure.stdout == ""


def test_a_generated_idempotency_key_works_for_five_minutes(node: FakeNode) -> None:
    """Later, the store may have forgotten it, so kvctl sends nothing."""
    node.respond_with(UNKNOWN)
    assert "within 5 minutes" in kvctl("put", "k", "v", "--if-none-match").stderr
    start, _, created_s = node.last_request.headers["idempotency-key"].partition("@")
    assert start.startswith("kvcore-10m:")
    node.respond_with(write_response())
    for age_s, exit_code in ((0, 0), (300, 2)):
        node.requests.clear()
        result = kvctl("put", "k", "v", "--if-none-match", "--idempotency-key", f"{start}@{int(created_s) - age_s}")
        assert result.exit_code == exit_code, result.output
        assert bool(node.requests) == (not exit_code)


def test_a_retry_whose_value_is_gone_succeeds(node: FakeNode) -> None:
    """After a failure, a script might apply the request again."""
    gone = {"key": "k", "version": VERSION, "value_gone": True}
    node.respond_with(value_response(b"{}"), data_response(gone, detail="stored"))
    for command in (("merge", "k", "{}"), ("expire", "k", "60"), ("increment", "k")):
        result = kvctl(*command, "--json")
        assert result.exit_code == 0, result.output
        assert json.loads(result.stdout) == gone
    node.respond_with(data_response([{"status": 200, **gone}]))
    for options in ((), ("--atomic",)):
        result = kvctl("batch", "-", *options, stdin=b'{"op": "patch", "key": "k", "ttl": 60}')
        assert result.exit_code == 0, result.output
        assert json.loads(result.stdout) == {"op": "patch", **gone}


def test_an_unknown_outcome_says_how_to_repeat_the_write(node: FakeNode) -> None:
    """The message has the idempotency key that was sent, quoted for the shell."""
    node.respond_with(UNKNOWN)
    message = kvctl("put", "k", "v", "--if-match", VERSION).stderr
    assert f"--idempotency-key {node.last_request.headers['idempotency-key']}" in message
    assert "--idempotency-key 'a;b'" in kvctl("delete", "k", "--if-match", "*", "--idempotency-key", "a;b").stderr
    without_key = kvctl("delete", "k", "--if-match", "*", "--idempotency-key", "")
    assert without_key.exit_code == 1, without_key.output
    assert "read the key" in without_key.stderr
    assert "safe" not in without_key.stderr
    assert "safe" in kvctl("put", "k", "v").stderr


def test_a_merge_is_one_request_that_can_be_repeated(node: FakeNode) -> None:
    node.respond_with(UNKNOWN)
    message = kvctl("merge", "k", "{}").stderr
    assert {request.method for request in node.requests} == {"PATCH"}
    assert node.last_request.headers["idempotency-key"] in message


def test_a_prefix_is_deleted_after_confirmation(node: FakeNode, monkeypatch: pytest.MonkeyPatch) -> None:
    """A person can say no; a script gives --yes."""
    node.respond_with(data_response({"deleted": 2}, cursor="c"), data_response({"deleted": 1}, cursor=None))
    result = kvctl("delete", "--prefix", "a/", "--yes")
    warning = "warning: the node keeps no deletions (history.undo_s), so you cannot undo this\n"
    assert result.stdout == "deleted 3\n"
    assert result.stderr == f"kvctl: {warning}"  # the responses have no id
    monkeypatch.setattr(_options, "has_terminal", lambda: True)
    node.respond_with(page("a/1"), data_response([], cursor=None, enabled=False))
    refused = kvctl("delete", "--prefix", "a/", stdin=b"n\n")
    assert refused.exit_code == 1, refused.output
    assert [request.method for request in node.requests[2:]] == ["GET", "GET"]
    assert f"{warning}Delete all keys that begin with 'a/'" in refused.stderr
    forbidden = problem(403, "forbidden")  # it may only write
    node.respond_with(forbidden, forbidden, data_response({"deleted": 1}, cursor=None))
    result = kvctl("delete", "--prefix", "", "--json", stdin=b"y\n")
    assert result.stdout.endswith('{"deleted":1,"deletion_id":null}\n')


def deletion(**members: object) -> dict[str, object]:
    """Return a deletion by prefix."""
    time = "2025-11-24T03:40:23Z"
    names = {"id": VERSION, "prefix": "a/", "author": "ada", "own": True, "time": time, "expires_at": time}
    return names | {"keys": 1, "restored": 0, "size": 1, "complete": True} | members


def undo_page(*, refused: int = 0, cursor: str | None = None) -> httpx.Response:
    """Return a page of an undo for a token that may only write."""
    counts = {"restored": 1, "already_restored": 0, "skipped": 2, "refused": refused, "skipped_keys": []}
    return data_response(counts, cursor=cursor)


@pytest.mark.parametrize("refused", [0, 1])
def test_undo_fails_if_a_key_is_refused(node: FakeNode, refused: int) -> None:
    """The token need not be allowed to see which key it is."""
    node.respond_with(data_response(deletion()), undo_page(refused=refused, cursor="c"), undo_page())
    assert kvctl("undo", VERSION, "--yes").exit_code == refused


def test_undo_last_leaves_the_deletions_of_others_alone(node: FakeNode) -> None:
    """If the token has none of its own, the exit code is 3."""
    other = deletion(id="f" * 24, author="bob", own=False)
    node.respond_with(data_response([other], cursor="c"), data_response([deletion()], cursor=None), undo_page())
    assert kvctl("undo", "--last", "--yes").exit_code == 0
    assert json.loads(node.last_request.content)["id"] == VERSION
    node.respond_with(data_response([other], cursor=None))
    assert kvctl("undo", "--last", "--yes").exit_code == 3
    assert node.last_request.method == "GET"


def test_undo_lists_all_deletions(node: FakeNode) -> None:
    """They can fill several pages. An author or a prefix cannot control the terminal, or add a line."""
    text = "a\x1b[2J\n"
    full_page = [deletion(prefix=text, author=text)] * 100
    node.respond_with(data_response(full_page, cursor="c"), data_response(full_page[:1], cursor=None))
    output = kvctl("undo").stdout
    assert output.count("\n") == 102
    assert "\x1b" not in output
    assert "2025-11-24T03:40:23Z" in output


def test_undo_does_not_show_a_damaged_record_as_a_deletion_of_all_keys(node: FakeNode) -> None:
    """Its empty prefix only stands in for one that is unknown."""
    node.respond_with(data_response([deletion(prefix="", author=DAMAGED_RECORD)], cursor=None))
    assert kvctl("undo").stdout.split()[7:] == ["?", "?", "?", "its", "record", "is", "damaged", "or", "lost"]


def test_a_refusal_that_names_its_remedy_gets_no_other(node: FakeNode) -> None:
    """The list of plugins would not help."""
    node.respond_with(problem(501, "unsupported", detail="run `kvctl sqlite backup`"))
    assert kvctl("erase-history", "k", "--yes").stderr.endswith("run `kvctl sqlite backup`\n")


def page(*keys: str, cursor: str | None = None) -> httpx.Response:
    """Return a page of a listing."""
    return data_response([KEY_METADATA | {"key": key} for key in keys], cursor=cursor)


def test_list_prints_one_key_on_each_line(node: FakeNode) -> None:
    """A key that would break a line, or that xargs would change, is printed as a JSON string."""
    node.respond_with(page("a", "b c", "é", cursor="x"), page(cursor="y"), page("d\ne", '"f"', "g\x1b[2J"))
    assert kvctl("list", "p/").stdout == 'a\n"b c"\né\n"d\\u000ae"\n"\\u0022f\\u0022"\n"g\\u001b[2J"\n'
    assert dict(node.last_request.url.params) == {"prefix": "p/", "limit": "1000", "cursor": "y"}
    node.respond_with(write_response())
    kvctl("put", "--", '"d\\u000ae"', '"b c"')  # commands take a key in this form, but not a value
    assert node.last_request.url.params["key"] == "d\ne"
    assert json.loads(node.last_request.content) == '"b c"'


@pytest.mark.parametrize("separator", [(), ("--",)], ids=["plain", "after --"])
@pytest.mark.parametrize(
    "splitter",
    [
        "xargs printf '%s\\0'",
        pytest.param("set -f; printf '%s\\0' $(cat)", marks=pytest.mark.slow),
        pytest.param("tr '\\n' '\\0'", marks=pytest.mark.slow),
    ],
)
@pytest.mark.linux  # the rules of GNU xargs
def test_a_listed_key_arrives_unchanged_or_is_refused(
    node: FakeNode, splitter: str, separator: tuple[str, ...]
) -> None:
    """Xargs and shells split at spaces, and xargs removes quotes and backslashes. No key becomes an option."""
    harmless = ["a b", "x --url evil:1 y", "it's", " a ", "é ü"]
    hostile = [
        "--url=evil:1",
        "--",
        "-h",
        'x" other "',
        "x' other '\\",
        "a\\b",
        "a\nb",
        "a\tb",
        "a\rb",
        '"a"',
        r"\u0061",
    ]
    node.respond_with(page(*harmless, *hostile))
    for key, line in zip(harmless + hostile, kvctl("list").stdout_bytes.splitlines(keepends=True), strict=True):
        assert json.loads(line) == key
        words = subprocess.run(["sh", "-c", splitter], input=line, capture_output=True, check=True).stdout
        node.respond_with(write_response())
        node.requests.clear()
        result = kvctl("delete", *separator, *words.decode().split("\0")[:-1])
        if splitter.startswith("tr") or (key in harmless and splitter.startswith("xargs")):
            assert node.last_request.url.host == "127.0.0.1"
            assert node.last_request.url.params["key"] == key
        elif splitter.startswith("set") and " " not in key:  # the shell leaves the line whole
            assert node.last_request.url.params["key"] == key
        else:
            assert result.exit_code == 2, key
            assert node.requests == [], key


@pytest.mark.parametrize("refusal", [problem(403, "forbidden"), UNKNOWN], ids=str)
def test_a_delete_works_if_the_key_cannot_be_read(node: FakeNode, refusal: httpx.Response) -> None:
    """The token may only write, or the store may be down while the queue works."""
    node.respond_with(refusal, write_response())
    result = kvctl("delete", "k")
    assert result.exit_code == 0, result.output
    assert result.stdout == f"deleted {VERSION}\n"
    assert result.stderr == ""


def test_a_token_can_come_from_a_pipe(node: FakeNode) -> None:
    """`delete` opens two clients, and the second would find the pipe empty."""
    reader, writer = os.pipe()
    with open(reader, "rb"):  # noqa: PTH123 - a descriptor
        os.write(writer, TOKEN.encode())
        os.close(writer)
        assert kvctl("delete", "k", "--token-file", f"/dev/fd/{reader}").exit_code == 0
    assert node.last_request.headers["authorization"] == f"Bearer {TOKEN}"


def test_a_listing_can_be_limited(node: FakeNode) -> None:
    """It ends after so many keys; with --json it has all that is known of them."""
    node.respond_with(page("a", "b", cursor="x"), page("c", "d", cursor="y"))
    assert kvctl("list", "--limit", "3").stdout == "a\nb\nc\n"
    assert len(node.requests) == 2
    assert node.last_request.url.params["cursor"] == "x"
    node.respond_with(page("a"))
    assert json.loads(kvctl("list", "--json", "--values").stdout) == KEY_METADATA | {"key": "a"}
    assert node.last_request.url.params["values"] == "true"


def test_batch_prints_a_result_for_each_line(node: FakeNode) -> None:
    """The operations have the form of the API; if one fails, the exit code is 1."""
    operations = [
        '{"op": "put", "key": "a", "value": 1.10, "ttl": 5, "if_none_match": "*"}',
        '{"op": "get", "key": "b"}',
        '{"op": "get", "key": "c"}',
        '{"op": "put", "key": "d", "value_base64": "AA==", "media_type": "image/png", "if_match": "*"}',
        '{"op": "delete", "key": "e", "if_match": "*", "idempotency_key": "n"}',
    ]
    value_members = {"value": [1], "version": VERSION, "media_type": "application/json", "expires_at": None}
    results = [
        stored_result("a") | {"status": 201},
        {"status": 200, "key": "b", **value_members},
        failed_result("c", 404, "key-not-found"),
        failed_result("d", 412, "condition-failed", version=VERSION),
        stored_result("e") | {"detail": "queued"},
    ]
    node.respond_with(data_response(results))
    result = kvctl("batch", "-", "--ack", "stored", stdin="\n\n".join(operations).encode())
    assert result.exit_code == 1, result.output
    assert dict(node.last_request.url.params) == {"ack": "stored"}
    assert json.loads(node.last_request.content)["operations"] == list(map(json.loads, operations))
    assert b"1.10" in node.last_request.content
    output = [json.loads(line) for line in result.stdout.splitlines()]
    assert [(line["op"], line["key"]) for line in output] == list(
        zip(["put", "get", "get", "put", "delete"], "abcde", strict=True)
    )
    assert output[0]["created"] is True
    assert output[1]["value"] == [1]
    assert output[4]["detail"] == "queued"
    assert "error" not in output[2]
    assert output[3]["error"] == "condition-failed! (key 'd')"
    assert output[3]["version"] == VERSION


@pytest.mark.parametrize("options", [(), ("--atomic",)], ids=["plain", "atomic"])
@pytest.mark.parametrize(
    "members",
    [
        {"op": "put", "value": None, "ttl": 5, "if_match": VERSION},
        {"op": "put", "value_base64": "", "media_type": "a/b", "if_none_match": "*"},
        {"op": "delete", "if_match": VERSION},
        {"op": "patch", "increment": 0, "ttl": 5, "if_match": VERSION},
        {"op": "patch", "increment": -1, "if_none_match": "*"},
        {"op": "patch", "merge": {"a": None}, "ttl": 5, "if_match": VERSION},
        {"op": "patch", "merge": {}, "if_none_match": "*"},
        {"op": "patch", "ttl": 5, "if_match": VERSION},
        {"op": "patch", "ttl": None},
    ],
    ids="-".join,
)
def test_batch_sends_every_member(node: FakeNode, members: dict[str, object], options: tuple[str, ...]) -> None:
    """A line arrives as it was written. Only outside a transaction can it have its own idempotency key."""
    operation = members | {"key": "k"} | ({} if options else {"idempotency_key": "i"})
    kvctl("batch", "-", *options, stdin=json.dumps(operation).encode())
    assert json.loads(node.last_request.content)["operations"] == [operation]


@pytest.mark.parametrize(
    ("options", "members", "words"),
    [
        ("--no-cache", {"op": "get"}, "op=get cache-control=no-cache"),
        ("--atomic", {"op": "delete"}, "op=delete atomic=true idempotency-key=random"),
        ("--atomic --idempotency-key i", {"op": "delete"}, "op=delete atomic=true idempotency-key=i"),
        ("--atomic", {"op": "check", "if_match": VERSION}, "op=check atomic=true if_match=V"),
        ("--atomic", {"op": "check", "if_none_match": "*"}, "op=check atomic=true if_none_match=*"),
        ("--atomic", {"op": "check", "value": None}, "op=check atomic=true value=null"),
        ("--atomic", {"op": "check", "value_base64": "AA=="}, "op=check atomic=true value_base64=AA=="),
    ],
)
def test_batch_sends_its_options_and_checks(
    node: FakeNode, options: str, members: dict[str, object], words: str
) -> None:
    """A transaction that only reads needs no idempotency key."""
    kvctl("batch", "-", *options.split(), stdin=json.dumps(members | {"key": "k"}).encode())
    assert describe_request(node.last_request) == {"POST", "/batch", "key=k", *words.split()}


def test_batch_says_whether_a_failed_operation_can_be_retried(node: FakeNode) -> None:
    """A condition without an idempotency key could fail because of the first attempt."""
    node.respond_with(data_response([failed_result("a", 503, "unavailable", outcome="unknown")]))
    for members, is_safe in (('"if_match":"*"', False), ('"if_match":"*","idempotency_key":"n"', True)):
        line = json.loads(kvctl("batch", "-", stdin=f'{{"op":"delete","key":"a",{members}}}'.encode()).stdout)
        assert line["outcome"] == "unknown"
        assert ("is safe" in line["error"]) == is_safe


@pytest.mark.parametrize(
    "line",
    [
        b"nonsense",
        b'{"op": "burn", "key": "a"}',
        b'{"op": "put", "key": "a"}',
        b'{"op": "put", "key": "a", "value": 1, "value_base64": ""}',
        b'{"op": "get", "key": "a", "ttl": 1}',
        b'{"op": "patch", "key": "a"}',
        b'{"op": "patch", "key": "a", "increment": 1, "merge": {}}',
        b'{"op": "patch", "key": "a", "ttl": 1, "if_none_match": "*"}',
        b'{"op": "check", "key": "a", "value": 1, "value_base64": ""}',
        b'{"op": "put", "key": "a", "value": 1, "ttl": 0}',
        b'{"op": "get", "key": "\xff"}',
    ],
)
def test_batch_names_an_invalid_line(node: FakeNode, line: bytes) -> None:
    """Nothing of the same request is sent."""
    result = kvctl("batch", "-", stdin=b'{"op":"delete","key":"a"}\n' + line)
    assert result.exit_code == 1, result.output
    assert node.requests == []
    assert "line 2" in result.stderr


def test_batch_reads_what_notepad_writes(node: FakeNode) -> None:
    """Its files begin with a byte order mark."""
    node.respond_with(data_response([stored_result("é")]))
    result = kvctl("batch", "-", stdin='{"op":"delete","key":"é"}\r\n'.encode("utf-8-sig"))
    assert result.exit_code == 0, result.output
    assert json.loads(node.last_request.content)["operations"][0]["key"] == "é"


def test_batch_says_where_it_stopped_when_nobody_reads_its_output(
    node: FakeNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`kvctl batch … | head` closes the pipe after some lines, and the shell shows no error."""

    def raise_broken_pipe(*_: object, **__: object) -> None:
        raise BrokenPipeError

    keys = [f"{number}" for number in range(1500)]
    node.respond_with(data_response([stored_result(key) for key in keys[:1000]]))
    monkeypatch.setattr("kvcore.cli._batch.show", raise_broken_pipe)
    result = kvctl("batch", "-", stdin="".join(f'{{"op":"delete","key":"{key}"}}\n\n' for key in keys).encode())
    assert result.exit_code == 1, result.output
    assert len(node.requests) == 1
    assert "line 2000" in result.stderr  # blank lines count


@pytest.mark.parametrize("command", ["get k", "status", "doctor --url http://node"])
def test_a_401_has_the_hint_of_kvctl(node: FakeNode, command: str) -> None:
    """The hint of the Python client does not appear."""
    node.respond_with(problem(401, "unauthenticated"))
    output = kvctl(*command.split()).output
    assert "--token-file" in output
    assert "`token`" not in output


def test_the_token_comes_from_a_file_or_the_environment(
    node: FakeNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It is never an argument, which all users of the machine could read; if it is refused, its source is named."""
    node.respond_with(problem(401, "unauthenticated"))
    kvctl("get", "k")
    assert "authorization" not in node.last_request.headers
    monkeypatch.setenv("KVCORE_TOKEN", TOKEN)
    message = kvctl("get", "k").stderr
    assert "KVCORE_TOKEN" in message
    assert TOKEN not in message
    assert node.last_request.headers["authorization"] == f"Bearer {TOKEN}"
    (tmp_path / "token").write_text("another\n")
    assert str(tmp_path / "token") in kvctl("get", "k", "--token-file", tmp_path / "token").stderr
    assert node.last_request.headers["authorization"] == "Bearer another"


def test_the_url_variable_is_normalized(node: FakeNode, monkeypatch: pytest.MonkeyPatch) -> None:
    """It may be in a variable in lower case, and in quotation marks."""
    monkeypatch.setenv("KVCORE_URL", "")
    monkeypatch.setenv("kvcore_url", '"http://elsewhere:1"\r')
    kvctl("get", "k")
    assert node.last_request.url.host == "elsewhere"


def test_a_closed_stdout_is_an_error() -> None:
    """The result would otherwise be lost silently."""
    command = ["sh", "-c", '"$0" -m kvcore.cli --version >&-', sys.executable]
    process = subprocess.run(command, capture_output=True, text=True, check=False, timeout=200)
    assert process.returncode == 1, process.stderr
    assert process.stderr.count("\n") == 1


@pytest.mark.parametrize("content", [None, b"", f"{TOKEN} {TOKEN}".encode(), b"\xff"])
def test_a_file_without_a_token_is_refused(node: FakeNode, tmp_path: Path, content: bytes | None) -> None:
    """The message does not show what is in the file."""
    if content is not None:
        (tmp_path / "token").write_bytes(content)
    result = kvctl("get", "k", "--token-file", tmp_path / "token")
    assert result.exit_code == 1, result.output
    assert result.stderr.count("\n") == 1
    assert node.requests == []
    assert TOKEN not in result.stderr


def test_get_saves_the_exact_bytes(node: FakeNode, tmp_path: Path) -> None:
    """A JSON string keeps its quotes, and the file is private."""
    file = tmp_path / "value"
    node.respond_with(value_response(b'"v"'))
    assert kvctl("get", "k", "-o", str(file)).stdout == ""
    assert file.read_bytes() == b'"v"'
    assert file.stat().st_mode & 0o077 == 0


def test_get_can_leave_out_the_value(node: FakeNode) -> None:
    """--head prints the metadata, and --if-none-match prints nothing for an unchanged key."""
    node.respond_with(value_response())
    result = kvctl("get", "k", "--head", "--json", "--min-version", VERSION, "--wait", "2")
    assert json.loads(result.stdout) == KEY_METADATA | {"key": "k"}
    assert node.last_request.method == "HEAD"
    assert node.last_request.url.params["wait"] == "2000"
    node.respond_with(httpx.Response(304))
    result = kvctl("get", "k", "--if-none-match", VERSION)
    assert result.exit_code == 4, result.output
    assert result.stdout == ""


def test_a_limited_listing_can_be_continued(node: FakeNode) -> None:
    """Only the remaining keys are requested, so the cursor skips none."""
    node.respond_with(page("a", cursor="x"), page("b", cursor="y"))
    lines = kvctl("list", "--limit", "2", "--json").stdout.splitlines()
    assert list(map(json.loads, lines)) == [KEY_METADATA | {"key": "a"}, KEY_METADATA | {"key": "b", "cursor": "y"}]
    assert node.last_request.url.params["limit"] == "1"
    node.respond_with(page("c", cursor="z"))
    assert "--cursor=z" in kvctl("list", "--limit", "1", "--cursor", "y").stderr
    assert node.last_request.url.params["cursor"] == "y"


def test_import_keeps_failed_entries_in_the_chosen_file(node: FakeNode, tmp_path: Path) -> None:
    """The file that is imported cannot be chosen."""
    source, failed_path = tmp_path / "keys.jsonl", tmp_path / "kept.jsonl"
    source.write_text('{"key": "no value"}\n{"key": "old", "value": 1, "expires_at": "2001-01-01T00:00:00Z"}\n')
    health = {"status": "healthy", "components": {}, "version": "1.0", "node": "a1", "profile": "memory"}
    ready = httpx.Response(200, json={"status": "ready"})
    node.respond_with(
        ready, httpx.Response(200, json=health | {"limits": {"max_key_bytes": 99, "max_value_bytes": 99}})
    )
    assert kvctl("import", str(source), "--failed", str(source)).exit_code == 2
    result = kvctl("import", str(source), "--failed", str(failed_path))
    assert result.exit_code == 1
    assert str(failed_path) in result.stderr
    assert "no value" in failed_path.read_text()


@pytest.mark.parametrize("options", [[], ["--json"]])
@pytest.mark.parametrize(
    ("text", "is_warned"), [("0", True), ("[1]", True), ("None", True), ("{a: 1}", True), ("tea", False)]
)
def test_put_warns_of_json_in_every_format(node: FakeNode, options: list[str], text: str, is_warned: bool) -> None:
    """People take --json for --json-value, so --json must not hide the warning."""
    node.respond_with(write_response())
    result = kvctl("put", "k", text, *options)
    assert result.exit_code == 0
    assert ("--json-value" in result.stderr) == is_warned


@pytest.mark.parametrize("line", ["put k true", "put k false --json", "set k null", "put k False", "put k -"])
def test_put_refuses_a_bare_boolean_or_null(node: FakeNode, line: str) -> None:
    """Programs take the string "false" for true, so the user must say whether it is JSON or text."""
    result = kvctl(*line.split(), stdin=b"false\n")
    assert result.exit_code == 2
    assert "--json-value" in result.stderr
    assert "--text-value" in result.stderr
    assert not node.requests
