"""kvctl with traits of Windows, which each test imitates."""

import json
import ntpath
import os
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from kvcore.cli import main
from kvcore.cli.files import replace_file
from tests.support.fake_node import FakeNode, changes_response, connect_kvctl, problem
from tests.support.kvctl import kvctl

O_BINARY = 1 << 29


@pytest.fixture(autouse=True)
def _setup(monkeypatch: pytest.MonkeyPatch, node: FakeNode, tmp_path: Path) -> None:
    connect_kvctl(monkeypatch, node)
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("text", ["pa$$word", "100%% sure", "~/data", "%PATH%", "$PATH", "conf*"])
def test_arguments_stay_as_they_are(node: FakeNode, monkeypatch: pytest.MonkeyPatch, text: str) -> None:
    """On Windows, Typer would expand them like a shell, whatever quotes they had."""
    Path("config").touch()
    monkeypatch.setattr("typer.core.os", SimpleNamespace(**vars(os) | {"name": "nt"}))
    monkeypatch.setattr(os.path, "expandvars", ntpath.expandvars)
    monkeypatch.setattr(sys, "argv", ["kvctl", "put", text, text])
    monkeypatch.setattr(sys, "excepthook", sys.excepthook)  # Typer replaces it

    with pytest.raises(SystemExit, match="0"):
        main()

    assert node.last_request.url.params["key"] == text
    assert json.loads(node.last_request.content) == text


def test_a_file_keeps_a_final_ctrl_z(monkeypatch: pytest.MonkeyPatch) -> None:
    """Opening a file for reading and writing in text mode removes that byte, with which a page of zstd can end."""
    posix_open = os.open

    def windows_open(path: str, flags: int, mode: int = 0o777) -> int:
        descriptor = posix_open(path, flags & ~O_BINARY, mode)
        if flags & os.O_RDWR and not flags & O_BINARY and Path(path).read_bytes().endswith(b"\x1a"):
            os.ftruncate(descriptor, os.fstat(descriptor).st_size - 1)
        return descriptor

    monkeypatch.setattr("kvcore.cli.files.sys", SimpleNamespace(platform="win32"))
    monkeypatch.setattr(os, "O_BINARY", O_BINARY, raising=False)
    monkeypatch.setattr(os, "open", windows_open)

    replace_file(Path("page"), b"\r\n\n\x1a")

    assert Path("page").read_bytes() == b"\r\n\n\x1a"


@pytest.mark.parametrize(("platform", "wait_s"), [("win32", "2"), ("linux", "20")])
def test_a_watch_notices_ctrl_c_soon(
    node: FakeNode, monkeypatch: pytest.MonkeyPatch, platform: str, wait_s: str
) -> None:
    """Windows does not interrupt the wait for a response, so only a short long poll lets Ctrl-C end the command."""
    monkeypatch.setattr("kvcore.cli._watch.sys", SimpleNamespace(platform=platform, stdout=None))
    monkeypatch.setattr("kvcore.cli._watch._exit_when_stdout_closes", lambda: None)
    node.respond_with(changes_response("0"), changes_response("1"), problem(410, "cursor-expired"))

    kvctl("watch")

    assert node.last_request.url.params["wait"] == wait_s
