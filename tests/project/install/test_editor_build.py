"""The hook that builds the console's editor, with a fake npm. tests/browser/test_installed.py uses the real npm."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from scripts.codemirror import hatch_build
from tests.support.fixtures import require_tool
from tests.support.installation import EDITOR, require_editor
from tests.support.typescript import copy_sources


def run_hook(root: Path) -> str:
    """Run the hook with only the programs in `root`, and return its warnings."""
    app = Mock()
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PATH", str(root))
        hatch_build.EditorHook(str(root), {}, Mock(), Mock(), "dist", "wheel", app).initialize("standard", {})
    return "".join(call.args[0] for call in app.display_warning.call_args_list)


@pytest.fixture
def root(tmp_path: Path) -> Path:
    """Provide a clone that has only the sources of the editor."""
    copy_sources("scripts/codemirror", tmp_path / "scripts/codemirror")
    return tmp_path


def write_npm(root: Path, script: str) -> None:
    """Make a shell script stand in for npm."""
    (root / "npm").write_text(f"#!/bin/sh\n{script}\n")
    (root / "npm").chmod(0o755)


def test_a_missing_or_failing_npm_gives_only_a_warning(root: Path) -> None:
    """The warning has the reason."""
    assert "plain text area: npm is not installed" in run_hook(root)

    write_npm(root, "echo no network >&2; exit 1")
    assert "npm failed:\nno network" in run_hook(root)


def test_an_npm_that_hangs_is_stopped(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Behind a firewall that drops packets, npm would wait for minutes."""
    monkeypatch.setattr(hatch_build, "TIMEOUT_S", 0.05)
    write_npm(root, f"exec {require_tool('sleep')} 30")
    assert "timed out" in run_hook(root)


def test_a_bundle_lasts_until_its_sources_change(root: Path) -> None:
    """So a released source distribution needs no npm, and no package gets an outdated bundle."""
    require_editor()
    folder = copy_sources(EDITOR, root / EDITOR)
    assert run_hook(root) == ""
    assert folder.exists()

    (root / "scripts/codemirror/codemirror.js").write_text("export const added = 1;")
    assert "npm is not installed" in run_hook(root)
    assert not folder.exists()
