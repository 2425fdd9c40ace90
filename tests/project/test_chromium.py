"""The browser tests on a machine whose Chromium cannot start."""

from pathlib import Path

import pytest

from tests.support.chromium import running_chromium


@pytest.mark.parametrize(("ci", "outcome"), [("", pytest.skip.Exception), ("true", pytest.fail.Exception)])
def test_a_chromium_that_cannot_start_counts_as_missing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, ci: str, outcome: type[BaseException]
) -> None:
    """Each browser is tried. Like Ubuntu's placeholder, these scripts only ask for a snap."""
    for name in ("chromium-browser", "google-chrome"):
        (tmp_path / name).write_text("#!/bin/sh\necho 'this needs a snap' >&2\nexit 1\n")
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("CI", ci)

    with pytest.raises((pytest.skip.Exception, pytest.fail.Exception)) as raised, running_chromium():
        pass

    assert raised.type is outcome
    assert raised.match(r"chromium-browser and .*google-chrome cannot start.*Ubuntu")
