"""Exports: the file has every key once, and appears under its name only when it is complete."""

import errno
import fcntl
import json
import os
import subprocess
import sys
from pathlib import Path

import httpx
import pytest

from kvcore.cli.transfer.entries import parse_item
from kvcore.cli.transfer.export_reader import ExportSummary
from kvcore.cli.transfer.exporter import export, export_file
from kvcore.cli.transfer.reader import Source
from kvcore.cli.transfer.store_address import StoreAddress
from kvcore.errors import SettingsError
from kvcore.system.environment import LOCAL_URL
from tests.support.fake_node import (
    PAGE_TIME,
    VERSION,
    FakeNode,
    changes_response,
    connect_kvctl,
    data_response,
    problem,
)
from tests.support.fixtures import require_tool
from tests.support.kvctl import kvctl
from tests.unit.cli.transfer.memory_node import MemoryNode, make_client

KEYS = [f"k/{number:05}" for number in range(2200)]


@pytest.fixture
def node() -> MemoryNode:
    """Return a node with keys for several pages."""
    node = MemoryNode()
    for key in [*KEYS, "other"]:
        node.put(key, b'{"of":"%s"}' % key.encode())
    return node


def export_to(path: Path, node: MemoryNode, prefix: str = "k/", *, resume: bool = False) -> None:
    """Export into a file."""
    with make_client(node) as client:
        export_file(client, prefix, path, lambda summary: None, resume=resume, store=StoreAddress(LOCAL_URL))


def export_bytes(node: MemoryNode | FakeNode, prefix: str = "") -> bytes:
    """Return an export."""
    chunks: list[bytes] = []
    with make_client(node) as client:
        export(client, prefix, chunks.append, lambda summary: None)
    return b"".join(chunks)


def test_every_key_with_the_prefix_is_exported_once(node: MemoryNode) -> None:
    """They are in order, over all pages."""
    assert [item.key for line in export_bytes(node, "k/").splitlines() if (item := parse_item(line.decode()))] == KEYS


@pytest.mark.parametrize(("name", "command"), [("out.jsonl", "cat"), ("out.gz", "gzip -dc"), ("out.zst", "zstd -dc")])
def test_other_programs_can_read_the_file(node: MemoryNode, tmp_path: Path, name: str, command: str) -> None:
    """This includes an export without keys. Nothing else is left in the folder."""
    program, *options = command.split()
    for _ in range(2):
        export_to(tmp_path / name, node)
        process = subprocess.run([require_tool(program), *options, tmp_path / name], capture_output=True, check=True)
        assert process.stdout == export_bytes(node, "k/")
        assert [path.name for path in tmp_path.iterdir()] == [name]
        node.entries.clear()
        (tmp_path / name).unlink()


@pytest.mark.parametrize("name", ["out.jsonl", "out.gz"])
def test_an_export_of_no_keys_leaves_the_old_file(node: MemoryNode, tmp_path: Path, name: str) -> None:
    """A mistyped prefix does not cost the backup. An export with keys replaces the file."""
    path = tmp_path / name
    path.write_bytes(b"old")
    with pytest.raises(SettingsError, match="has no keys"):
        export_to(path, node, "mistyped/")
    assert path.read_bytes() == b"old"
    assert list(tmp_path.iterdir()) == [path]

    export_to(path, node, "other")
    assert path.read_bytes() != b"old"


@pytest.mark.parametrize(
    ("can_replace", "resume"), [(True, False), (True, True), (False, False)], ids=["new", "resumed", "written in place"]
)
def test_a_second_export_to_a_file_is_refused(
    node: MemoryNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, can_replace: bool, resume: bool
) -> None:
    """It is tried after each page of the first export, and under another name of the file."""
    monkeypatch.setattr("kvcore.cli.transfer.exporter.can_replace", lambda path: can_replace)
    path, link = tmp_path / "out.jsonl", tmp_path / "link.jsonl"
    path.write_bytes(b"old" if can_replace else b"")
    link.symlink_to(path)

    def try_second(summary: object) -> None:
        with pytest.raises(SettingsError, match="another export is writing"):
            export_to(link, node, resume=resume)

    with make_client(node) as client:
        export_file(client, "k/", path, try_second, store=StoreAddress())

    assert path.read_bytes() == export_bytes(node, "k/")
    assert set(tmp_path.iterdir()) == {path, link}


def test_only_the_lock_file_is_readable_for_other_users(node: MemoryNode, tmp_path: Path) -> None:
    """They must be able to take over the lock of a killed export, whatever its umask was."""
    modes = {}

    def record_modes(summary: object) -> None:
        modes.update({path.name: path.stat().st_mode & 0o777 for path in tmp_path.iterdir()})

    umask = os.umask(0o077)
    try:
        with make_client(node) as client:
            export_file(client, "k/", tmp_path / "out", record_modes, store=StoreAddress())
    finally:
        assert os.umask(umask) == 0o077

    assert modes == {"out.part": 0o600, "out.part.progress": 0o600, "out.part.lock": 0o644}


def test_a_lock_on_a_removed_file_does_not_count(
    node: MemoryNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Between the open and the lock, one export ends and another begins."""
    lock_path = tmp_path / "out.jsonl.part.lock"

    def replace_lock_file(*_: object) -> None:
        lock_path.unlink()
        lock_path.touch()

    monkeypatch.setattr(fcntl, "flock", replace_lock_file)
    with pytest.raises(SettingsError, match="another export is writing"):
        export_to(tmp_path / "out.jsonl", node)
    assert list(tmp_path.iterdir()) == [lock_path]


@pytest.mark.parametrize("situation", ["a killed export", "no locks", "no fcntl"])
def test_an_export_needs_no_help_with_its_lock(
    node: MemoryNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, situation: str
) -> None:
    """A leftover lock file blocks nothing, and neither does a system without locks."""

    def refuse(*_: object) -> None:
        raise OSError(errno.ENOLCK, "No locks available")

    if situation == "a killed export":
        (tmp_path / "out.jsonl.part.lock").touch()
    elif situation == "no locks":
        monkeypatch.setattr(fcntl, "flock", refuse)
    else:
        monkeypatch.setitem(sys.modules, "fcntl", None)

    export_to(tmp_path / "out.jsonl", node)

    assert [path.name for path in tmp_path.iterdir()] == ["out.jsonl"]


def test_the_lock_file_of_another_user_blocks_nothing_and_stays(
    node: MemoryNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In a folder such as /tmp, an attempt to remove it would fail the finished export."""
    lock_path = tmp_path / "out.jsonl.part.lock"
    lock_path.touch(0o444)
    monkeypatch.setattr(os, "access", lambda path, mode: path != lock_path)

    export_to(tmp_path / "out.jsonl", node)

    assert set(tmp_path.iterdir()) == {tmp_path / "out.jsonl", lock_path}


def test_a_failed_export_leaves_the_old_file(node: MemoryNode, tmp_path: Path) -> None:
    """A backup is replaced only by a complete one, and the keys that were exported are kept beside it."""
    path = tmp_path / "out.jsonl"
    path.write_bytes(b"old")
    with node.expect_failure(httpx.ConnectError("gone"), after=3):
        export_to(path, node)
    assert path.read_bytes() == b"old"
    assert (tmp_path / "out.jsonl.part").read_bytes().startswith(b'{"key":"k/00000"')
    with pytest.raises(SettingsError, match="none"):
        export_to(tmp_path / "none" / "out.jsonl", node)


@pytest.mark.parametrize("name", ["out.jsonl", "out.gz", "out.zst"])
def test_an_interrupted_export_continues(node: MemoryNode, tmp_path: Path, name: str) -> None:
    """It drops half a page, refuses another prefix, and has the changes since the interruption."""
    path = tmp_path / name
    with node.expect_failure(httpx.ConnectError("gone"), after=2):
        export_to(path, node)
    with (tmp_path / f"{name}.part").open("ab") as part:
        part.write(b"half a page")
    node.put(KEYS[0], b'"changed"')
    del node.entries[KEYS[1]]
    with pytest.raises(SettingsError, match="another prefix"):
        export_to(path, node, "other", resume=True)
    export_to(path, node, resume=True)
    with Source(str(path)) as source:
        assert source.text.read().encode() == export_bytes(node, "k/")
    assert list(tmp_path.iterdir()) == [path]


@pytest.mark.parametrize("options", [(), ("--resume",)], ids=["again", "resume"])
def test_kvctl_continues_an_export_only_on_request(
    node: MemoryNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, options: tuple[str, ...]
) -> None:
    """A resume does not list the first page again."""
    path = tmp_path / "out.jsonl"
    with node.expect_failure(httpx.ConnectError("gone"), after=2):
        export_to(path, node)
    node.requests.clear()

    connect_kvctl(monkeypatch, node)
    kvctl("export", "--prefix", "k/", "--output", path, *options)
    assert len(path.read_text().splitlines()) == len(KEYS)
    assert node.requests.count("/keys") == (3 if options else 4)  # one request checks the URL


@pytest.fixture
def interrupted(node: MemoryNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Provide the path of an export that has saved two pages, and a change of its first key."""
    monkeypatch.setattr("kvcore.cli.transfer.export_reader._FOLLOW_INTERVAL_S", 0)

    def change_and_stop(summary: ExportSummary) -> None:
        if summary.keys > 1000:
            raise KeyboardInterrupt
        node.put(KEYS[0], b'"changed"')

    path = tmp_path / "out #1?.jsonl"
    with make_client(node) as client, pytest.raises(KeyboardInterrupt):
        export_file(client, "k/", path, change_and_stop, store=StoreAddress(LOCAL_URL))
    return path


def test_a_resume_keeps_the_changes_before_the_interruption(node: MemoryNode, interrupted: Path) -> None:
    """The export has followed the feed while it listed. Its files are private, and are removed at the end."""
    modes = {path.suffix: path.stat().st_mode & 0o777 for path in interrupted.parent.iterdir()}
    assert modes == {".part": 0o600, ".progress": 0o600, ".changes": 0o600}

    export_to(interrupted, node, resume=True)

    assert interrupted.read_bytes() == export_bytes(node, "k/")
    assert {path: path.stat().st_mode & 0o777 for path in interrupted.parent.iterdir()} == {interrupted: 0o600}


def test_a_resume_without_its_changes_is_refused(node: MemoryNode, interrupted: Path) -> None:
    """The result would not be a snapshot."""
    Path(f"{interrupted}.part.changes").unlink()
    with pytest.raises(SettingsError, match="changes is missing"):
        export_to(interrupted, node, resume=True)


@pytest.mark.parametrize("feed_cursor", [None, "expired"], ids=["progress of 0.6", "expired cursor"])
def test_a_resume_that_cannot_be_a_snapshot_starts_again(
    node: MemoryNode, interrupted: Path, capsys: pytest.CaptureFixture[str], feed_cursor: str | None
) -> None:
    """A job that always passes --resume does not fail for good."""
    progress = Path(f"{interrupted}.part.progress")
    progress.write_text(json.dumps(json.loads(progress.read_text()) | {"feed_cursor": feed_cursor}))
    node.put(KEYS[0], b'"changed again"')

    def expire(request: httpx.Request) -> httpx.Response:
        return problem(410, "cursor-expired") if request.url.params.get("after") == "expired" else node(request)

    export_to(interrupted, expire, resume=True)

    assert "starting again" in capsys.readouterr().err
    assert interrupted.read_bytes() == export_bytes(node, "k/")


def test_a_resume_starts_again_if_the_feed_has_gone(
    node: MemoryNode, interrupted: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The export can still save the keys of a store whose change log was damaged meanwhile."""
    node.put(KEYS[0], b'"changed again"')
    expected = export_bytes(node, "k/")
    monkeypatch.setattr(node, "_changes", lambda prefix, after: problem(500, "unreadable-value"))
    connect_kvctl(monkeypatch, node)

    result = kvctl("export", "k/", "--output", interrupted, "--resume", "--no-snapshot")

    assert result.exit_code == 0, result.output
    assert "starting again" in result.stderr
    assert interrupted.read_bytes() == expected


def test_a_file_in_a_read_only_folder_is_written_only_if_it_is_empty(
    node: MemoryNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Overwriting it could fail halfway, or replace it with an export that lacks unreadable values."""
    monkeypatch.setattr("kvcore.cli.transfer.exporter.can_replace", lambda path: False)
    path = tmp_path / "out.jsonl"
    path.touch()
    export_to(path, node, "other")

    with pytest.raises(SettingsError, match="both the file and its folder"):
        export_to(path, node)
    assert path.read_bytes() == export_bytes(node, "other")


def test_the_last_state_of_a_key_decides_whether_it_is_unreadable() -> None:
    """`a` is unreadable in the listing and then deleted. `b` is listed, and then gets a value that is unreadable."""
    listed = {"key": "a", "version": VERSION, "size": 1, "media_type": "application/json", "expires_at": None}
    change = listed | {"cursor": "2", "deleted": False}
    node = FakeNode()
    node.respond_with(
        changes_response("1"),
        data_response([listed, listed | {"key": "b", "value": 1}], cursor=None),
        problem(500, "unreadable-value"),
        data_response(
            [change | {"deleted": True}, change | {"key": "b", "unreadable": "?"}],
            cursor="2",
            more=False,
            time=PAGE_TIME,
        ),
    )
    with make_client(node) as client:
        summary = export(client, "", lambda data: None, lambda summary: None)
    assert (summary.keys, summary.unreadable) == (0, 1)


def test_only_the_owner_can_read_an_export(node: MemoryNode, tmp_path: Path) -> None:
    """Exports hold all data, also on machines where new files are readable for everybody."""
    umask = os.umask(0)
    try:
        export_to(tmp_path / "all.jsonl", node)
    finally:
        os.umask(umask)
    assert [file.stat().st_mode & 0o077 for file in tmp_path.iterdir()] == [0]


def test_white_space_around_json_is_kept(node: MemoryNode, monkeypatch: pytest.MonkeyPatch) -> None:
    """If a listing has lost it, the value is read again; a key that is deleted meanwhile is left out."""
    monkeypatch.setattr("kvcore.client._calls.pages._restore_value", lambda item, *_: item)
    node.put("k/00001", b" 1\n")
    node.put("k/00002", b"\t2")
    node.on_request = lambda request: (
        node.entries.pop("k/00002") if request.url.params.get("key") == "k/00002" else None
    )
    items = [item for line in export_bytes(node, "k/0000").splitlines() if (item := parse_item(line.decode()))]
    assert [item.key for item in items] == [key for key in KEYS[:10] if key != "k/00002"]
    assert items[1].value == b" 1\n"


def test_an_empty_page_does_not_end_an_export() -> None:
    """A node may send one if many keys were deleted."""
    node = FakeNode()
    line = {"key": "a", "version": VERSION, "size": 1, "media_type": "application/json", "value": 1}
    no_changes = changes_response("1")
    node.respond_with(no_changes, data_response([], cursor="c"), data_response([line], cursor=None), no_changes)
    assert export_bytes(node).count(b"\n") == 1


def test_an_export_leaves_the_other_names_of_the_old_file(node: MemoryNode, tmp_path: Path) -> None:
    """Hard links keep older backups, as after `cp -al`. Writing through them could also fail halfway."""
    path, yesterday = tmp_path / "out.jsonl", tmp_path / "yesterday.jsonl"
    path.write_bytes(b"old")
    yesterday.hardlink_to(path)

    export_to(path, node)

    assert yesterday.read_bytes() == b"old"
    assert path.read_bytes() == export_bytes(node, "k/")


@pytest.mark.parametrize("code", [errno.EPERM, errno.EBUSY], ids=["another owner", "mounted"])
def test_a_file_that_no_rename_can_replace_stays(
    node: MemoryNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, code: int
) -> None:
    """The finished export is kept beside it."""
    path = tmp_path / "out.jsonl"
    path.write_bytes(b"old")

    def refuse(*_: object) -> None:
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(os, "chown", refuse)
    with pytest.raises(SettingsError, match=r"The export is in .*out\.jsonl\.new"):
        export_to(path, node, "other")

    assert path.read_bytes() == b"old"
    assert (tmp_path / "out.jsonl.new").read_bytes() == export_bytes(node, "other")
