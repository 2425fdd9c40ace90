"""Exports: the file has every key once, and appears under its name only when it is complete."""

from __future__ import annotations

import errno
import fcntl
import os
import subprocess
import sys
from pathlib import Path

import httpx
import pytest

from kvcore.cli.transfer.entries import parse_item
from kvcore.cli.transfer.exporter import export, export_file
from kvcore.cli.transfer.reader import Source
from kvcore.cli.transfer.store_address import StoreAddress
from kvcore.errors import SettingsError
from kvcore.system.environment import LOCAL_URL
from tests.support.fake_node import VERSION, FakeNode, connect_kvctl, data_response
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
@pytest.mark.parametrize("can_replace", [True, False], ids=["renamed", "written in place"])
def test_an_export_of_no_keys_leaves_the_old_file(
    node: MemoryNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, can_replace: bool
) -> None:
    """A mistyped prefix does not cost the backup. An export with keys replaces the file."""
    monkeypatch.setattr("kvcore.cli.transfer.exporter.can_replace", lambda path: can_replace)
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
    path.write_bytes(b"old")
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
    with node.expect_failure(httpx.ConnectError("gone"), after=2):
        export_to(path, node)
    assert path.read_bytes() == b"old"
    assert (tmp_path / "out.jsonl.part").read_bytes().startswith(b'{"key":"k/00000"')
    with pytest.raises(SettingsError, match="none"):
        export_to(tmp_path / "none" / "out.jsonl", node)


@pytest.mark.parametrize("name", ["out.jsonl", "out.gz", "out.zst"])
def test_an_interrupted_export_continues(node: MemoryNode, tmp_path: Path, name: str) -> None:
    """It keeps the complete pages, drops half a page, and refuses another prefix."""
    path, expected = tmp_path / name, export_bytes(node, "k/")
    with node.expect_failure(httpx.ConnectError("gone"), after=2):
        export_to(path, node)
    with (tmp_path / f"{name}.part").open("ab") as part:
        part.write(b"half a page")
    node.put(KEYS[0], b'"not read again"')
    with pytest.raises(SettingsError, match="another prefix"):
        export_to(path, node, "other", resume=True)
    export_to(path, node, resume=True)
    with Source(str(path)) as source:
        assert source.text.read().encode() == expected
    assert list(tmp_path.iterdir()) == [path]


@pytest.mark.parametrize("options", [(), ("--resume",)], ids=["again", "resume"])
def test_kvctl_continues_an_export_only_on_request(
    node: MemoryNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, options: tuple[str, ...]
) -> None:
    """A new export must not have the old values of an interrupted one."""
    path = tmp_path / "out.jsonl"
    with node.expect_failure(httpx.ConnectError("gone"), after=1):
        export_to(path, node)
    node.put(KEYS[0], b'"changed"')

    connect_kvctl(monkeypatch, node)
    kvctl("export", "--prefix", "k/", "--output", path, *options)
    lines = path.read_text().splitlines()
    assert len(lines) == len(KEYS)
    assert ("changed" in lines[0]) == (not options)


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
    monkeypatch.setattr("kvcore.client._pages._restore_value", lambda item, *_: item)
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
    node.respond_with(data_response([], cursor="c"), data_response([line], cursor=None))
    assert export_bytes(node).count(b"\n") == 1
