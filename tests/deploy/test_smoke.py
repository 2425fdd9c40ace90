"""The job `smoke-test` of the Compose stack, without containers."""

import os
from pathlib import Path

import pytest

from deploy.compose import smoke
from kvcore.client import Client


@pytest.mark.parametrize("ending", ["exit 1", pytest.param("exec sleep 60", marks=pytest.mark.slow)])
def test_a_failing_self_test_runs_twice(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, ending: str) -> None:
    """The job shows the report, even if kvctl hangs."""
    kvctl = tmp_path / "kvctl"
    kvctl.write_text(f'#!/bin/sh\necho "$*" >>"$0.log"\necho the report\n{ending}\n')
    kvctl.chmod(0o700)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.setattr(smoke, "_SELF_TEST_TIMEOUT_S", 3)

    with pytest.raises(SystemExit, match="the report"):
        smoke._run_self_test()

    assert (tmp_path / "kvctl.log").read_text().count("--prefix=smoke-test/") == 2


def test_it_deletes_its_key(kvcore_client: Client) -> None:
    """A new stack is empty."""
    assert smoke._serves_key(kvcore_client, "smoke-test/1")
    assert list(kvcore_client.keys()) == []
