"""What each option sends, aliases, negative numbers, URLs, and command lines that must send nothing."""

import shlex

import pytest

from kvcore.cli._options import parse_duration
from kvcore.system.environment import complete_url
from tests.support.fake_node import (
    VERSION,
    FakeNode,
    changes_response,
    data_response,
    describe_request,
    problem,
)
from tests.support.kvctl import kvctl


def record(node: FakeNode, line: str) -> list[tuple[object, ...]]:
    """Return the requests of a command line."""
    node.requests.clear()
    node.respond_with(problem(403, "forbidden"))
    kvctl(*shlex.split(line))
    conditions = ("if-match", "if-none-match")
    return [(sent.method, sent.url, sent.content, *map(sent.headers.get, conditions)) for sent in node.requests]


REQUESTS = {
    "get k --no-cache --if-none-match V": "GET /raw key=k cache-control=no-cache if-none-match=V",
    "get k --min-version V --wait 1.5": "GET /raw key=k min_version=V wait=1500",
    "get k --head --no-cache": "GET /raw key=k cache-control=no-cache",  # after the HEAD was refused
    "get k --version V": "GET /history/value key=k version=V",
    "get a b --no-cache": "POST /batch op=get key=a key=b cache-control=no-cache",
    "get --prefix p/": "GET /keys prefix=p/ values=true limit=1000",
    "put k v --ack accepted": "PUT /raw key=k body=v ack=accepted",
    "put k v --if-none-match": "PUT /raw key=k body=v if-none-match=* idempotency-key=random",
    "put k v --if-match * --idempotency-key i": "PUT /raw key=k body=v if-match=* idempotency-key=i",
    "delete k --ack stored": "DELETE /kv key=k ack=stored",
    "delete k --if-match V": "DELETE /kv key=k if-match=V idempotency-key=random",
    "delete a b --ack stored": "POST /batch op=delete key=a key=b ack=stored",
    "delete --prefix p/ -y": "DELETE /keys prefix=p/ limit=1000 idempotency-key=random",
    "delete --prefix p/ -y --no-undo --ack stored": "DELETE /keys prefix=p/ limit=1000 undo=false ack=stored",
    "increment k --if-match V": "PATCH /kv key=k increment=1 if-match=V idempotency-key=random",
    "increment k 0 --if-none-match": "PATCH /kv key=k increment=0 if-none-match=* idempotency-key=random",
    "increment k -2 --ttl 1m --idempotency-key i": "PATCH /kv key=k increment=-2 ttl=60 idempotency-key=i",
    "expire k 1m --if-match V": "PATCH /kv key=k ttl=60 if-match=V idempotency-key=random",
    "expire k never --idempotency-key i": "PATCH /kv key=k ttl=null idempotency-key=i",
    "list p --start a --end z --reverse": "GET /keys prefix=p start=a end=z reverse=true limit=1000",
    "list p --delimiter : --cursor c --limit 1001": "GET /keys prefix=p delimiter=: cursor=c limit=1000",
    "list --match p/*x --limit 1": "GET /keys prefix=p/ limit=1000",
    "list --match p/*x --delimiter /": "GET /keys prefix= delimiter=/ limit=1000",
    "history k": "GET /history key=k",
    "revert k V --if-none-match": "POST /history/revert key=k version=V if-none-match=* idempotency-key=random",
    "revert k V --if-match * --idempotency-key i": "POST /history/revert key=k version=V if-match=* idempotency-key=i",
    "erase-history k -y": "DELETE /admin/history key=k",
    "erase-history --prefix p/ -y": "DELETE /admin/history prefix=p/",
    "erase-history --prefix= -y": "DELETE /admin/history prefix=",
    "dead-letters list --limit 7": "GET /admin/dead-letters limit=7",
    "dead-letters replay 1 2": "POST /admin/dead-letters/replay ids=1 ids=2",
    "dead-letters discard 1 -y": "POST /admin/dead-letters/discard ids=1",
}


@pytest.mark.parametrize("line", REQUESTS)
def test_each_option_reaches_the_request(node: FakeNode, line: str) -> None:
    """The last request has the options and nothing else. If the node refuses it, the exit code is 1."""
    node.respond_with(problem(403, "forbidden"))
    assert kvctl(*line.replace("V", VERSION).split()).exit_code == 1
    assert describe_request(node.last_request) == set(REQUESTS[line].split())


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ("--ttl 1m", "ttl=60 idempotency-key=random"),
        ("--if-match *", "if-match=* idempotency-key=random"),
        (f"--if-match {'1' * 24}", f"if-match={'1' * 24} idempotency-key=random"),
        ("--if-none-match", "if-none-match=* idempotency-key=random"),
        ("--if-match * --idempotency-key i", "if-match=* idempotency-key=i"),
    ],
)
def test_the_options_of_merge_reach_the_request(node: FakeNode, options: str, words: str) -> None:
    node.respond_with(problem(403, "forbidden"))
    kvctl("merge", "k", "-", *options.split(), stdin=b'{"a": 1}')
    assert describe_request(node.last_request) == {"PATCH", "/kv", "key=k", "a=1", *words.split()}


@pytest.mark.parametrize(
    ("text", "seconds"),
    [
        *[("7", 7), ("45s", 45), ("30m", 1800), ("1h", 3600), ("90d", 7_776_000), ("1h30m", 5400), ("1d0h2s", 86_402)],
        *[("1H", 3600), ("1w", 604_800), ("2W1D", 1_296_000), ("1H30M", 5400)],
    ],
)
@pytest.mark.parametrize("line", ["put k v --ttl {}", "expire k {}", "lock k --ttl {} -- true"])
def test_a_duration_is_sent_in_seconds(node: FakeNode, line: str, text: str, seconds: int) -> None:
    """Each unit has its usual length."""
    record(node, line.format(text))
    assert f"ttl={seconds}" in describe_request(node.last_request)


@pytest.mark.parametrize(
    ("line", "meaning"),
    [
        ("set k v", "put k v"),
        ("del a b", "delete a b"),
        ("rm a b", "delete a b"),
        ("incr k -5", "increment k -5"),
        ("ls a/", "list a/"),
        ("list --prefix a/", "list a/"),
        ("export --prefix a/", "export a/"),
        ("du --prefix a/", "du a/"),
        ("watch --prefix a/", "watch a/"),
        ("set k -1.5e3 --ttl 5", "put --ttl 5 -- k -1.5e3"),
        ("increment k -5", "increment -- k -5"),
        ("increment --minimum -9 -- -5", "increment -5 1 --minimum -9"),
        ("get k --url node:1", "get k --url http://node:1"),
    ],
)
def test_two_forms_send_the_same_requests(node: FakeNode, line: str, meaning: str) -> None:
    """An alias is the command, and a negative number is not an option."""
    assert record(node, line) == record(node, meaning) != []


@pytest.mark.parametrize(
    "line",
    [
        "set k v EX 60",
        "set k --jsn",
        "list a/ --prefix b/",
        "set k -5 --jsn",
        "set k -h",
        "increment -1 --minimum 0",
        "increment -1 --",
        "del k -p 6379",
        "del k -ahunter2",
        "del --prefix --yes",
        "del a/ --prefix -y",
        "del a b --if-match *",
        "get a b --head",
        "get --prefix a --output file",
        "list --count --limit 1",
        *(f"get a b {option} {VERSION}" for option in ("--version", "--min-version", "--if-none-match")),
        *(f"get k --version {VERSION} {option} {VERSION}" for option in ("--min-version", "--if-none-match")),
        "get k --head --output file",
        "get k --wait 11",
        "put k --file - --json-value",
        "put k --file - --text-value",
        "put k 1 --json-value --text-value",
        "del a b --idempotency-key i",
        *(f"expire k {duration}" for duration in ("0", "1.5h", "5ms", "6M", "1y", "1h30", "30m1h", "1h1h", "0h0m")),
        f"revert k {VERSION} --if-match * --if-none-match",
        "undo --dry-run",
        "erase-history -y",
        "erase-history k",
        "erase-history k --prefix p -y",
        "batch - --atomic --ack accepted",
        "batch - --idempotency-key i",
        "dead-letters replay",
        "dead-letters discard -y",
        "dead-letters discard --all",
        "dead-letters discard 1 --all -y",
        "export --resume",
        "export a/ --prefix b/",
        "import 127.0.0.1:6379",
        "import :hunter2@redis:6379/0 --match a*",
        "watch --exec=",
    ],
)
def test_wrong_usage_sends_nothing(node: FakeNode, line: str) -> None:
    """The exit code is 2, and no password is repeated."""
    result = kvctl(*line.split())
    assert result.exit_code == 2, result.output
    assert result.stdout == ""
    assert node.requests == []
    assert "hunter2" not in result.stderr


@pytest.mark.parametrize("command", ["list", "list --count", "get --prefix"])
def test_a_pattern_without_keys_gets_a_hint(node: FakeNode, command: str) -> None:
    """It is sent as it is, because a key can contain a star."""
    node.respond_with(data_response([], cursor=None))
    result = kvctl(*command.split(), "a*")
    assert result.exit_code == 0, result.output
    assert node.last_request.url.params["prefix"] == "a*"
    assert "prefix 'a'" in result.stderr
    assert kvctl(*command.split(), "a").stderr == ""


@pytest.mark.parametrize(
    ("text", "url"),
    [
        ("node:9000/below", "http://node:9000/below"),
        ("localhost", "http://localhost:8000"),
        ("[::1]", "http://[::1]:8000"),
        (":9000", "http://127.0.0.1:9000"),
        ("9000", "http://127.0.0.1:9000"),
        ("node:443", "https://node:443"),
        *((text, text) for text in ("https://node", "redis://node", "", "/path", "a:1,b:2", "me:secret@node")),
    ],
)
def test_a_url_needs_no_scheme(text: str, url: str) -> None:
    """An empty variable in a script does not choose the local node."""
    assert complete_url(text) == url


def test_a_ca_file_needs_tls(node: FakeNode) -> None:
    """The user expects TLS, but the token would go out in clear text."""
    result = kvctl("get", "k", "--url", "node:1", "--ca-file", "ca.crt")
    assert result.exit_code == 1, result.output
    assert "https://" in result.stderr
    assert node.requests == []


@pytest.mark.parametrize(("prefix", "exit_code"), [("confg/", 0), ("backup.jsonl", 2)])
def test_an_export_of_no_keys_says_so(node: FakeNode, prefix: str, exit_code: int) -> None:
    """`kvctl export backup.jsonl` writes no file, so it must not look like a backup."""
    node.respond_with(
        lambda request: changes_response("1") if request.url.path == "/changes" else data_response([], cursor=None)
    )
    result = kvctl("export", prefix)
    assert result.exit_code == exit_code
    assert "no key begins with" in result.stderr


def test_a_duration_may_have_spaces() -> None:
    """The console takes the same texts."""
    assert parse_duration("1 h 30 m") == 5400


def test_a_mistyped_option_after_a_negative_number_gets_a_suggestion(node: FakeNode) -> None:
    """It gets the same as after a positive number."""
    assert "--minimum" in kvctl("increment", "s", "-1", "--min", "0").stderr
