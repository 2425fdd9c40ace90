"""`kvctl edit` against a real node, with shell commands as editors."""

import shlex
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from typer.testing import Result

from deploy.servers.nodes import NodeProcess
from kvcore.client import Client
from kvcore.errors import UnavailableError
from kvcore.model import JSON
from tests.support.kvctl import kvctl


@pytest.fixture
def kv(embedded: NodeProcess, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Client]:
    """Provide a client of the node that kvctl uses. Drafts go to `tmp_path`."""
    monkeypatch.setenv("KVCORE_URL", embedded.url)
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    with Client(embedded.url) as client:
        yield client


@pytest.fixture
def key(tmp_path: Path) -> str:
    """Provide a key that no other test uses, and that would be a dangerous file name."""
    return f"test/../{tmp_path.name} $(false)'"


def edit(key: str, script: str, stdin: bytes | None = None) -> Result:
    """Edit a key with a script that gets the file as $0. VISUAL must win over EDITOR."""
    return kvctl("edit", key, stdin=stdin, VISUAL=f"sh -c {shlex.quote(script)}", EDITOR="false")


def read_draft(result: Result, folder: Path) -> str:
    """Return the text that a failed edit has kept, after checking that the file is named and private."""
    (path,) = folder.glob("*/*")
    assert str(path) in result.stderr
    assert (path.stat().st_mode | path.parent.stat().st_mode) & 0o077 == 0
    return path.read_text()


@pytest.mark.parametrize(
    ("data", "media_type"),
    [
        (b'"old\\n\\"text\\""', JSON),
        (b'{"old":[1.0,12345678901234567890123]}', JSON),
        (b'{\n\t"old": 1\n}\n', JSON),
        (b'{"old":1}\n', JSON),
        (b'{"old": [1, 2]}', JSON),
        (b'"old\\r"\n', JSON),
        (b'\xef\xbb\xbf{"old":1}', 'application/ld+json; charset="UTF-8"'),
        (b"old", "text/plain"),
        (b"a\r\nold\r\n", "text/csv"),
    ],
)
def test_only_the_edited_part_changes(kv: Client, key: str, tmp_path: Path, data: bytes, media_type: str) -> None:
    """Layout, media type and expiry stay, although the editor replaces the file and ends it with a newline."""
    script = """awk '{ sub("old", "new"); print }' "$0" > "$0~" && mv "$0~" "$0" """
    kv.put(key, data, media_type=media_type, ttl_s=3600)
    old = kv.get_many([key])[key]
    assert edit(key, script).stdout.startswith("stored")
    new = kv.get_many([key])[key]
    assert new.data == data.replace(b"old", b"new")
    assert new.media_type == media_type
    assert new.expires_at == old.expires_at

    assert edit(key, script).stdout == "unchanged\n"
    assert kv.get(key) == new
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(("text", "value"), [("[1]", [1]), ("word", "word"), ("[db]\nhost=x", "[db]\nhost=x")])
def test_a_missing_key_is_created(kv: Client, key: str, text: str, value: object) -> None:
    """JSON is stored as JSON, and anything else as text."""
    edit(key, f"echo '{text}' > \"$0\"")
    assert kv.get_many([key])[key].json() == value


@pytest.mark.parametrize("exists", [True, False])
def test_a_concurrent_write_stays(
    kv: Client, key: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, exists: bool
) -> None:
    """The user's text stays too, in a file."""

    def edit_slowly(editor: str, path: Path) -> None:
        kv.put(key, "theirs")
        path.write_text("mine")

    if exists:
        kv.put(key, "old")
    monkeypatch.setattr("kvcore.cli._edit._run_editor", edit_slowly)
    result = edit(key, "")
    assert result.exit_code == 4, result.output
    assert read_draft(result, tmp_path) == "mine"
    assert kv.get_many([key])[key].json() == "theirs"


@pytest.mark.parametrize(("text", "editor_exit_code"), [("{", 0), ("2", 1)])
def test_invalid_json_or_a_failed_editor_writes_nothing(
    kv: Client, key: str, tmp_path: Path, text: str, editor_exit_code: int
) -> None:
    """The text is kept."""
    kv.put(key, 1)
    result = edit(key, f"printf '{text}' > \"$0\"; exit {editor_exit_code}")
    assert result.exit_code == 1, result.output
    assert read_draft(result, tmp_path) == text
    assert kv.get_many([key])[key].json() == 1


@pytest.mark.usefixtures("kv")
@pytest.mark.parametrize("error", [UnavailableError("no node responds"), KeyboardInterrupt()])
def test_the_text_outlives_a_failed_save(
    key: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error: BaseException
) -> None:
    """The node is down, or the user stops waiting for it."""

    def fail(*args: Any, **kwargs: Any) -> None:
        raise error

    monkeypatch.setattr(Client, "put", fail)
    assert read_draft(edit(key, 'printf mine > "$0"'), tmp_path) == "mine"


def test_a_mistake_can_be_corrected_on_a_terminal(kv: Client, key: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The editor opens again with the user's text."""
    monkeypatch.setattr("kvcore.cli._edit.has_terminal", lambda: True)
    edit(key, 'if [ -s "$0" ]; then echo "]"; else echo "[1"; fi >> "$0"', stdin=b"y\n")
    assert kv.get_many([key])[key].json() == [1]


def test_a_binary_value_is_refused(kv: Client, key: str) -> None:
    """An editor could damage it."""
    for data in (b"\xff", b"a\0"):
        kv.put(key, data)
        assert "is binary" in edit(key, "true").stderr


@pytest.mark.parametrize("data", [b'{"a": 1}', b'{"a": 1}\n'])
def test_json_on_one_line_is_indented(kv: Client, key: str, tmp_path: Path, data: bytes) -> None:
    """A value from a file usually ends with a newline."""
    kv.put(key, data, media_type=JSON)
    edit(key, f'cp "$0" {shlex.quote(str(tmp_path))}/seen')
    assert (tmp_path / "seen").read_text() == '{\n  "a": 1\n}'


def test_new_text_that_looks_like_json_has_a_way_out(kv: Client, key: str) -> None:
    """The error names the command that stores it."""
    assert "kvctl put KEY -" in edit(key, 'echo "{{ name }}" > "$0"').stderr
    assert kv.get(key) is None


@pytest.mark.parametrize(
    ("media_type", "text", "remedy"),
    [
        ("text/plain", r"\351", "choose that encoding"),
        ("text/plain; charset=iso-8859-1", "é", "--media-type"),
        ("application/ld+json", "{oops", "--media-type"),
        (None, "False", "kvctl put KEY -"),
    ],
)
def test_text_that_readers_would_misread_is_refused(
    kv: Client, key: str, media_type: str | None, text: str, remedy: str
) -> None:
    """The node would accept each of these values."""
    if media_type:
        kv.put(key, b"1", media_type=media_type)
    old = kv.get(key)
    assert remedy in edit(key, f"printf '{text}' > \"$0\"").stderr
    assert kv.get(key) == old


def test_a_byte_order_mark_of_the_editor_is_not_stored(kv: Client, key: str) -> None:
    """The mark would become an invisible first character of the string."""
    kv.put(key, "old")
    edit(key, r"""printf '\357\273\277new' > "$0" """)
    assert kv.get_json(key) == "new"
