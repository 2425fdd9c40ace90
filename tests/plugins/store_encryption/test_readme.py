"""The commands that create an encryption key in the plugin's README."""

import os
import re
import stat
import subprocess
from base64 import b64decode
from pathlib import Path

from tests.support.fixtures import require_tool

README = (Path(__file__).parents[3] / "plugins/store_encryption/README.md").read_text(encoding="utf-8")


def create_key(folder: Path, group: str = "no-such-group") -> int:
    """Run the commands with `folder` for /etc/kvcore and `group` for the node's group, and return the exit code."""
    require_tool("openssl")
    (script,) = re.findall(r"```console\n(.*?)```", README, re.DOTALL)
    script = script.replace("/etc/kvcore", ".").replace("kvcore", group)
    return subprocess.run(["sh", "-c", script], cwd=folder, check=False).returncode


def test_a_second_run_keeps_the_key(tmp_path: Path) -> None:
    """The values would be lost with the first key."""
    file = tmp_path / "encryption.keys"
    assert create_key(tmp_path) == 0
    key = file.read_text()
    assert len(b64decode(key)) == 32

    assert create_key(tmp_path) != 0
    assert file.read_text() == key


def test_the_group_of_the_node_can_read_the_key(tmp_path: Path) -> None:
    """Under systemd, root creates the file, and the node has its own user."""
    group = 4711 if os.geteuid() == 0 else os.getegid()  # only root can choose any group
    assert create_key(tmp_path, str(group)) == 0

    status = (tmp_path / "encryption.keys").stat()
    assert (status.st_gid, stat.S_IMODE(status.st_mode)) == (group, 0o640)


def test_the_key_is_private_without_that_group(tmp_path: Path) -> None:
    """The reader's own group may include other users."""
    assert create_key(tmp_path) == 0
    assert stat.S_IMODE((tmp_path / "encryption.keys").stat().st_mode) == 0o600
