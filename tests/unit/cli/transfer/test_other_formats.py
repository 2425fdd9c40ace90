"""Files of other programs: an import stores what the source meant, or refuses."""

import json
import time
from pathlib import Path
from typing import Any

import pytest
from typer.testing import Result

from tests.support.fake_node import connect_kvctl
from tests.support.kvctl import kvctl
from tests.unit.cli.transfer.memory_node import MemoryNode

ETCD_KEY = {"key": "YQ==", "create_revision": 2, "mod_revision": 2, "version": 1}
ETCD = {"header": {"revision": 2}, "kvs": [ETCD_KEY | {"value": "dGVh"}], "count": 1}
CONSUL = [{"key": "a", "flags": 0, "value": "dGVh"}]


@pytest.fixture
def node(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> MemoryNode:
    """Return a node that serves kvctl."""
    node = MemoryNode()
    connect_kvctl(monkeypatch, node)
    monkeypatch.chdir(tmp_path)
    return node


def run(document: object, *options: str) -> Result:
    """Import a JSON document."""
    return kvctl("import", "-", *options, stdin=json.dumps(document).encode())


def get_values(node: MemoryNode) -> dict[str, bytes]:
    """Return what the node has."""
    return {key: value.data for key, value in node.entries.items()}


@pytest.mark.parametrize("name", ["ttl", "expiration_ttl", "expiration"])
@pytest.mark.parametrize("entry", [{"key": "a", "value": 1}, ETCD["kvs"][0]], ids=["plain", "etcd"])  # type: ignore[index]  # a list
def test_a_lifetime_is_applied(node: MemoryNode, entry: dict[str, Any], name: str) -> None:
    """Two names are durations, and one is a time."""
    started_at = int(time.time())
    options = ["--format", "etcd"] if "mod_revision" in entry else []
    assert run([entry | {name: started_at + 600 if name == "expiration" else 600}], *options).exit_code == 0

    expires_at = node.entries["a"].expires_at
    assert expires_at is not None
    assert started_at + 600 <= expires_at.timestamp() <= time.time() + 600


@pytest.mark.parametrize(
    "members",
    [
        {"ttl": 0},
        {"ttl": -2},
        {"ttl": "1h"},
        {"ttl": True},
        {"ttl": 1_900_000_000},
        {"ttl": 60, "expires_at": "2060-01-01T00:00:00Z"},
        {"expiration": 3600},
        {"expiration": 1_900_000_000_000},
        *({name: 60} for name in ("TTL", "ttlMs", "pttl", "ttl_seconds", "expiresAt", "expiry", "max-age", "exp")),
        {"base64": "yes"},
        {"encoding": "base64"},
        {"isBase64Encoded": True},
        {"compressed": True},
        {"contentType": "text/html"},
        {"deleted": True},
        {"deleted": 1},
        {"expires": 0},
        {"format": "base64"},
        {"valueType": "HEX"},
        {"action": "delete"},
        {"if_none_match": "*"},
    ],
    ids=str,
)
def test_a_member_that_matters_is_never_dropped(node: MemoryNode, members: dict[str, Any]) -> None:
    """The entry fails alone, and the reason names the member."""
    result = run([{"key": "a", "value": "dGVh"} | members, {"key": "b", "value": 1}])

    assert result.exit_code == 1
    assert repr(next(iter(members))) in result.stderr
    assert list(node.entries) == ["b"]


def test_members_without_an_effect_are_dropped(node: MemoryNode) -> None:
    """They are unset, or only resemble a name that matters."""
    unset = {"ttl": -1, "expiration": None, "base64": False, "deleted": False, "encoding": "UTF-8"}
    unset |= {"is_deleted": 0, "pttl": -1, "action": "set"}
    assert (
        run([{"key": "a", "value": "dGVh", "metadata": {"ttl": 1}, "settled": 1, "title": "x"} | unset]).exit_code == 0
    )
    assert get_values(node) == {"a": b'"dGVh"'}
    assert node.entries["a"].expires_at is None


def test_cloudflare_marks_its_binary_values(node: MemoryNode) -> None:
    """They get the media type of the option."""
    assert run([{"key": "a", "value": "dGVh", "base64": True}], "--media-type", "text/plain").exit_code == 0
    assert get_values(node) == {"a": b"tea"}
    assert node.entries["a"].media_type == "text/plain"


@pytest.mark.parametrize("position", [0, 1])
def test_a_named_format_needs_no_flags(node: MemoryNode, position: int) -> None:
    """That also holds if it fails, and is imported later from the file of failed entries."""
    entries = [*CONSUL]
    entries.insert(position, {"key": "port", "value": "ODA4MA=="})
    node.forbidden_keys = {"port"}
    assert run(entries, "--format", "consul").exit_code == 1

    node.forbidden_keys = set()
    assert kvctl("import", "stdin.failed.jsonl").exit_code == 0
    assert get_values(node) == {"a": b"tea", "port": b"8080"}


@pytest.mark.parametrize("others", [2, 1200])
def test_a_lone_entry_with_flags_is_not_guessed_at(node: MemoryNode, others: int) -> None:
    """Its value may be text that happens to be valid base64."""
    result = run([{"key": f"k{number}", "value": "text"} for number in range(others)] + CONSUL)

    assert result.exit_code == 1
    assert "'flags'" in result.stderr
    assert set(get_values(node).values()) <= {b'"text"'}


@pytest.mark.parametrize(
    ("text", "member"),
    [
        ('{"key": "a", "value": "test", "flags": 0}\n{"key": "b", "value": "blue", "flags": 2}', "flags"),
        ('{"key": "a", "flags": 0, "value": "dGVh"}', "flags"),
        ('{"LockIndex": 0, "key": "a", "flags": 0, "value": "test"}', "flags"),
        ('[{"key": "a", "value": "dGVh", "flags": 0}]', "flags"),
        ('[{"key": "a", "flags": 0, "value": "test"}]', "flags"),
        ('[{"key": "a", "flags": 0, "value": "city"}, {"key": "b", "flags": 0, "value": "a town"}]', "flags"),
        ('{"key": "city", "value": "test", "mod_revision": 3}', "mod_revision"),
        ('[{"key": "city", "value": "", "mod_revision": 3}, {"key": "a", "value": "", "mod_revision": 4}]', "revision"),
    ],
)
def test_a_file_that_only_resembles_an_export_is_not_decoded(node: MemoryNode, text: str, member: str) -> None:
    """Words such as "test" and "city" are valid base64."""
    result = kvctl("import", "-", stdin=text.encode())

    assert result.exit_code == 1
    assert member in result.stderr
    assert node.entries == {}

    assert "--format plain" in result.stderr
    assert kvctl("import", "-", "--format", "plain", stdin=text.encode()).exit_code == 0
    assert all(value.startswith(b'"') for value in get_values(node).values())


FILTERS = {
    "lines": lambda entries: "".join(f"{json.dumps(entry)}\n" for entry in entries),
    "array": json.dumps,
    "sorted": lambda entries: json.dumps(entries, indent=2, sort_keys=True),
    "indented objects": lambda entries: "\n".join(json.dumps(entry, indent=2) for entry in entries),
    "another member": lambda entries: json.dumps([entry | {"ttl": 600, "note": "x"} for entry in entries]),
    "a member less": lambda entries: json.dumps([{"key": entries[0]["key"], "value": "dGVh"}, entries[1]]),
}
DUMPS = {
    "consul": [*CONSUL, {"key": "b", "flags": 0, "value": "/wA="}],
    "etcd": [*ETCD["kvs"], ETCD_KEY | {"key": "Yg==", "value": "/wA="}],
}


@pytest.mark.parametrize("program", DUMPS)
@pytest.mark.parametrize("filter_", FILTERS)
def test_a_filtered_dump_is_refused_with_the_option_that_imports_it(node, program, filter_):
    data = FILTERS[filter_](DUMPS[program]).encode()
    refusal = kvctl("import", "-", stdin=data)
    assert refusal.exit_code == 1
    assert f"--format {program}" in refusal.stderr
    assert node.entries == {}

    assert kvctl("import", "-", "--format", program, stdin=data).exit_code == 0
    assert get_values(node) == {"a": b"tea", "b": b"\xff\x00"}


@pytest.mark.parametrize("entry", [ETCD_KEY, {"key": "YQ==", "value": None}])
def test_naming_the_format_does_not_turn_missing_values_into_empty_ones(node, entry):
    assert "--empty-values" in run([entry], "--format", "etcd").stderr
    assert node.entries == {}

    assert run([entry], "--format", "etcd", "--empty-values").exit_code == 0
    assert get_values(node) == {"a": b""}


@pytest.mark.parametrize("others", [0, 1200], ids=["at the start", "later"])
@pytest.mark.parametrize(
    ("member", "options"),
    [("db", []), ("Database", []), ("namespace", ["--format", "consul"]), ("partition", ["--format", "consul"])],
)
def test_entries_of_several_databases_do_not_replace_each_other(node, member, options, others):
    entries = [{member: 0, "key": key, "value": "MA=="} for key in ["a", *map(str, range(others))]]
    entries.append({member: "1", "key": "a", "value": "MQ=="})
    refusal = run(entries, "--overwrite", *options)
    assert refusal.exit_code == 1
    assert "--database" in refusal.stderr
    assert others or not node.entries

    for name in "01":
        assert run(entries, "--database", name, "--prefix", f"{name}/", *options).exit_code == 0
    values = get_values(node)
    assert values["0/a"] != values["1/a"]
    assert [key for key in values if key.startswith("1/")] == ["1/a"]

    unknown = run(entries, "--database", "db1", *options)
    assert unknown.exit_code == 1
    assert "The file has '0', '1'" in unknown.stderr


@pytest.mark.parametrize("order", [1, -1])
def test_entries_that_name_no_database_count_as_one_more(node, order):
    entries = [{"key": "b", "value": 0}, {"key": "a", "value": 0}, {"key": "a", "value": 1, "db": 1}][::order]
    assert "--database" in run(entries).stderr
    assert run(entries, "--database", "").exit_code == 0
    assert get_values(node) == {"a": b"0", "b": b"0"}


def test_a_null_names_no_database(node):
    assert run([{"key": "a", "value": 0, "db": None}, {"key": "b", "value": 0}]).exit_code == 0
    assert get_values(node) == {"a": b"0", "b": b"0"}


@pytest.mark.parametrize(("is_base64", "value"), [(True, b"tea"), (False, b'"dGVh"')])
def test_the_member_base64_settles_the_doubt(node: MemoryNode, is_base64: bool, value: bytes) -> None:
    """Cloudflare writes it."""
    assert run({"key": "a", "value": "dGVh", "flags": 0, "base64": is_base64}).exit_code == 0
    assert get_values(node) == {"a": value}


@pytest.mark.parametrize(
    ("document", "format_", "cause"),
    [
        ([CONSUL[0] | {"base64": False}], "consul", "'base64'"),
        (ETCD, "consul", "--format etcd"),
        (ETCD["kvs"], "consul", "--format etcd"),
        ([CONSUL[0] | {"key": "YQ=="}], "etcd", "--format consul"),
    ],
)
def test_a_named_format_that_contradicts_the_file_writes_nothing(node, document, format_, cause):
    result = run(document, "--format", format_)
    assert result.exit_code != 0
    assert cause in result.stderr
    assert get_values(node) == {}


@pytest.mark.parametrize(
    "text",
    [
        json.dumps([{"key": "a", "flags": 0, "value": "test"}], indent="\t"),
        json.dumps([{"key": "a", "flags": 0, "value": "test"}], indent="\t").replace("\n", "\r\n"),
        json.dumps([{"LockIndex": 0, "Key": "a", "Flags": 0, "Value": "test", "CreateIndex": 5, "ModifyIndex": 5}]),
        json.dumps(ETCD | {"kvs": [ETCD_KEY | {"value": "test"}]}),
    ],
    ids=["consul", "consul with CRLF", "consul API", "etcd"],
)
def test_a_real_export_may_have_any_bytes(node: MemoryNode, text: str) -> None:
    """Its form shows where it is from."""
    assert kvctl("import", "-", stdin=text.encode()).exit_code == 0
    assert get_values(node) == {"a": b"\xb5\xeb-"}


@pytest.mark.parametrize(
    "entries",
    [
        [{"key": "k", "value": "text"}] * 1000 + CONSUL,
        [CONSUL[0] | {"key": "k"}] * 1000 + [{"key": "a", "value": "dGVh"}],
    ],
    ids=["among plain entries", "among those of Consul"],
)
def test_a_doubtful_entry_fails_again_until_its_format_is_named(node: MemoryNode, entries: list[object]) -> None:
    """The file of failed entries lacks the neighbours that have raised the doubt."""
    assert kvctl("import", "-", stdin=json.dumps(entries, indent="\t").encode()).exit_code == 1
    assert kvctl("import", "stdin.failed.jsonl").exit_code == 1
    assert "a" not in node.entries

    assert kvctl("import", "stdin.failed.jsonl", "--format", "consul").exit_code == 0
    assert get_values(node)["a"] == b"tea"


@pytest.mark.usefixtures("node")
def test_the_export_of_no_keys_can_be_imported() -> None:
    assert kvctl("import", "-", stdin=b"").exit_code == 0


def test_an_export_that_lacks_values_is_not_imported_with_success(node: MemoryNode) -> None:
    """Its name says that it is incomplete. The keys that it has are written."""
    Path("keys.incomplete").write_text('{"key": "a", "value": 1}')
    assert kvctl("import", "keys.incomplete").exit_code == 1
    assert list(node.entries) == ["a"]


@pytest.mark.parametrize("members", [{"flags": "0"}, {"flags": 0.0}, {"flags": 0, "note": "x"}, {"note": "x"}], ids=str)
def test_an_edited_entry_of_consul_is_never_stored_as_base64(node: MemoryNode, members: dict[str, Any]) -> None:
    """It is decoded, or the import fails."""
    text = json.dumps([*CONSUL, {"key": "port", "value": "ODA4MA=="} | members], indent="\t")
    result = kvctl("import", "-", stdin=text.encode())
    assert get_values(node).get("port") == (None if result.exit_code else b"8080")


def test_flags_that_are_no_number_are_not_those_of_consul(node: MemoryNode) -> None:
    """The value stays text."""
    assert run([{"key": "a", "value": "dGVh", "flags": ["new"]}]).exit_code == 0
    assert get_values(node) == {"a": b'"dGVh"'}


def test_the_folders_of_consul_are_skipped_and_counted(node: MemoryNode) -> None:
    """A key that ends with a slash and has a value is no folder."""
    entries = [{"key": "a/", "flags": 0, "value": ""}, {"key": "b/", "flags": 0, "value": "MQ=="}]
    result = run(entries, "--format", "consul", "--media-type", "application/json")

    assert result.exit_code == 0
    assert "1 folders skipped" in result.stdout
    assert get_values(node) == {"b/": b"1"}


@pytest.mark.parametrize("order", ["count header kvs", "kvs header count", "header count kvs"])
@pytest.mark.parametrize("indent", [None, 2])
def test_the_members_of_etcd_may_have_any_order(node: MemoryNode, order: str, indent: int | None) -> None:
    """A formatter may have sorted them."""
    text = json.dumps({name: ETCD[name] for name in order.split()}, indent=indent)
    assert kvctl("import", "-", stdin=text.encode()).exit_code == 0
    assert get_values(node) == {"a": b"tea"}


@pytest.mark.parametrize(
    ("document", "cause"),
    [
        (ETCD | {"kvs": [ETCD_KEY]}, "--keys-only"),
        (ETCD | {"kvs": [ETCD_KEY | {"value": "dGVh", "lease": 7}]}, "'lease'"),
        (ETCD | {"kvs": [{"key": "YQ==", "value": "dGVh"}]}, "'mod_revision'"),
        ({"key": "a", "value": float("nan")}, "NaN and Infinity are not JSON"),
        ({"more": True, "kvs": [], "header": {}}, "--limit"),
        ([{"LockIndex": 1, "Key": "a", "Flags": 0, "Value": "dGVh", "Session": "adf4238a"}], "'Session'"),
        ({"op": "check", "key": "a", "value": 1}, "kvctl batch"),
        ({"op": "delete", "key": "a"}, "kvctl batch"),
        ({"name": "Tea Room"}, "JSON array of objects"),
        ({"count": 3}, "JSON array of objects"),
        (["a", "b"], "JSON array of objects"),
    ],
)
def test_a_refusal_names_its_cause(node: MemoryNode, document: object, cause: str) -> None:
    """Nothing is written."""
    result = run(document, "--overwrite")

    assert result.exit_code == 1
    assert cause in result.stderr
    assert node.entries == {}


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be", "utf-32", "cp1252"])
@pytest.mark.parametrize(
    ("command", "text"), [("import", '[{"key":"é","value":1}]'), ("batch", '{"op":"get","key":"é"}')]
)
def test_another_encoding_gets_one_message(node: MemoryNode, command: str, text: str, encoding: str) -> None:
    """It says what to do."""
    result = kvctl(command, "-", stdin=f"{text}\r\n".encode(encoding))

    assert result.exit_code == 1
    assert "save the file as UTF-8" in result.stderr
    assert "/batch" not in node.requests


def test_batch_takes_json_with_its_media_type(node: MemoryNode) -> None:
    """So does POST /batch. Another media type needs `value_base64`."""
    line = '{"op": "put", "key": "a", "value": 1, "media_type": "%s"}'
    assert "value_base64" in kvctl("batch", "-", stdin=(line % "text/plain").encode()).stderr
    assert kvctl("batch", "-", stdin=(line % "application/json").encode()).exit_code == 0
    assert get_values(node) == {"a": b"1"}


@pytest.mark.usefixtures("node")
@pytest.mark.parametrize(
    "text", ['{\n  "op": "get",\n  "key": "a"\n}', '[{"op": "get", "key": "a"}]', '{"operations": []}']
)
def test_batch_names_the_form_that_it_needs(text: str) -> None:
    """The file is indented, an array, or the body of POST /batch."""
    assert "one line of its own" in kvctl("batch", "-", stdin=text.encode()).stderr


@pytest.mark.linux
@pytest.mark.usefixtures("node")
def test_a_full_stream_of_failed_entries_gets_a_message() -> None:
    """Closing the stream fails a second time."""
    result = run([{"key": "a", "value": 1}, {"key": "b"}], "--failed", "/dev/full")
    assert "cannot write /dev/full" in result.stderr


@pytest.mark.parametrize(("document", "program"), [([CONSUL[0] | {"LockIndex": 0}], "Consul"), (ETCD, "etcd")])
def test_the_summary_names_the_format_that_was_decoded(node: MemoryNode, document: object, program: str) -> None:
    """A file of another origin can look the same, and a text such as "true" is valid base64."""
    assert f"decoded values of {program} from base64: 1" in run(document).stdout
    assert json.loads(run(document, "--json").stdout)["summary"]["decoded"] == {program: 1}
    assert "base64" not in run([{"key": "b", "value": "true"}]).stdout


@pytest.mark.parametrize(
    ("members", "advice"),
    [
        ({"ttl": "60"}, "'ttl' must be a number of seconds without quotes"),
        ({"ttl": "1h"}, "3600"),
        ({"expiration": "1999999999"}, "seconds since 1970"),
        ({"expires_at": 1_999_999_999}, "use 'expiration'"),
        ({"expires_at": "2033-01-01"}, '"2033-01-01T00:00:00Z"'),
        ({"expires_at": "2033-01-01T00:00:00"}, "time zone"),
    ],
    ids=str,
)
def test_a_slip_in_a_lifetime_gets_advice(node: MemoryNode, members: dict[str, Any], advice: str) -> None:
    """The reason shows the right form."""
    assert advice in run([{"key": "a", "value": 1} | members]).stderr


@pytest.mark.parametrize(
    "document",
    [
        [CONSUL[0] | {"value": "test"}, {"key": "b", "flags": 0, "value": "hot tea"}],
        ETCD | {"kvs": [ETCD_KEY | {"value": "test"}, ETCD_KEY | {"key": "Yg==", "value": "hot tea"}], "count": 2},
        ETCD | {"kvs": [ETCD_KEY | {"key": "teas", "value": "test"}, ETCD_KEY | {"key": "b", "value": ""}], "count": 2},
    ],
    ids=["consul", "etcd", "keys of etcd"],
)
def test_a_decoded_dump_in_the_layout_of_its_program_writes_nothing(node, document):
    refusal = kvctl("import", "-", stdin=json.dumps(document, indent="\t").encode())
    assert refusal.exit_code == 1
    assert "--format plain" in refusal.stderr
    assert node.entries == {}


def test_a_refusal_that_would_come_again_does_not_advise_to_resume(node, tmp_path):
    entries = [{"db": number // 3000, "key": str(number), "value": 1} for number in range(3001)]
    (tmp_path / "dump.json").write_text(json.dumps(entries))
    refusal = kvctl("import", "dump.json")
    assert "--database" in refusal.stderr
    assert "--resume" not in refusal.stderr
    assert "may have written the keys before this entry" in refusal.stderr
