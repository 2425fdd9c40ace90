"""The test run itself: it leaves the user's things alone, runs what the user names, and says what happened."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PLUGINS = 'pytest_plugins = ["tests.support.isolation", "tests.support.results", "tests.support.short_suite"]'
UNIT_TESTS = """
import os, pathlib, socket, pytest

def test_isolated():
    assert not pathlib.Path("kvcore.toml").exists()
    assert not (pathlib.Path.home() / ".pgpass").exists()
    assert not os.environ.keys() & {"KVCORE_URL", "PGHOST", "http_proxy"}
    with socket.socket() as connection, pytest.raises(pytest.fail.Exception):
        connection.connect(("127.0.0.1", 8000))

@pytest.mark.slow
def test_long():
    assert False
"""
BROWSER_TESTS = """
import pytest

def test_page():
    pytest.skip("install a browser")
"""


@pytest.fixture
def project(tmp_path: Path) -> Path:
    """Return a folder with our tox.ini, three tests, and files of the user."""
    files = {
        "conftest.py": PLUGINS,
        "pytest.ini": "[pytest]\nmarkers = slow",
        "tests/unit/test_sample.py": UNIT_TESTS,
        "tests/browser/test_page.py": BROWSER_TESTS,
        "kvcore.toml": "",
        ".pgpass": "",
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    shutil.copy(ROOT / "tox.ini", tmp_path)
    return tmp_path


def run_tests(project: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Run the tests as test.sh does, for a user who has set some variables."""
    variables = dict.fromkeys(("KVCORE_URL", "PGHOST", "http_proxy"), "mine")
    variables |= {"PATH": os.environ["PATH"], "HOME": str(project)}
    variables |= {"TOX_OVERRIDE": "testenv.deps=", "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, str(ROOT / "scripts/run_tests.py"), *arguments]
    return subprocess.run(command, cwd=project, env=variables, capture_output=True, text=True, check=False)


def test_a_run_is_isolated_and_ends_with_a_summary(project: Path) -> None:
    """An environment in which every test was skipped is not called OK, and does not fail the run."""
    result = run_tests(project, "run-parallel", "-e", "unit,browser")

    assert result.returncode == 0, result.stdout
    assert "browser          no test ran, 1 skipped" in result.stdout
    assert "1  install a browser" in result.stdout
    assert "OK" not in result.stdout
    assert result.stdout.endswith("1 passed, 0 failed, 1 skipped\n")


@pytest.mark.parametrize(
    "selection",
    [
        "tests/unit/test_sample.py::test_long",
        pytest.param("tests/unit/test_sample.py", marks=pytest.mark.slow),
        pytest.param("-k long", marks=pytest.mark.slow),
    ],
)
def test_a_slow_test_runs_if_it_is_named(project: Path, selection: str) -> None:
    """The summary has the command that repeats the test."""
    result = run_tests(project, "run", "-e", "unit", "--", *selection.split())

    assert result.returncode == 1
    assert "./test.sh -e unit -- tests/unit/test_sample.py::test_long" in result.stdout


@pytest.mark.slow
def test_a_run_that_selects_nothing_fails(project: Path) -> None:
    """A mistyped name must not look like a success."""
    result = run_tests(project, "run", "-e", "unit", "--", "-k", "mistyped")

    assert result.returncode == 1
    assert "No test was selected" in result.stdout


def test_the_linter_ignores_downloads_without_git(tmp_path: Path) -> None:
    """A ZIP download has no .git, so Ruff does not read .gitignore there."""
    shutil.copy(ROOT / "pyproject.toml", tmp_path)
    for folder in (".test", ".venv-test"):
        (tmp_path / folder).mkdir()
        (tmp_path / folder / "untidy.py").write_text("import os,sys\n")

    subprocess.run(["ruff", "check"], cwd=tmp_path, check=True)


@pytest.mark.slow
def test_a_failure_is_shown_even_if_pytest_never_reports(project: Path) -> None:
    """A later test hangs for longer than the interval of the progress, and its timeout ends pytest."""
    tests = "import threading\ndef test_wrong(): raise ValueError(6 * 7)\ndef test_hangs(): threading.Event().wait()"
    (project / "tests/unit/test_sample.py").write_text(tests)

    result = run_tests(
        project, "run", "-e", "unit", "--", "-ppytest_timeout", "--timeout=20", "--timeout-method=thread"
    )

    assert result.stdout.count("ValueError: 42") == 1
