"""The workflows, the release script and the linters."""

from __future__ import annotations

import configparser
import json
import os
import shutil
import subprocess
import tarfile
from pathlib import Path
from typing import Any

import pytest
import yaml

from deploy.servers.group import find_executable
from kvcore import __version__
from scripts.lint_javascript import lint
from tests.support.fixtures import required, skip_or_fail
from tests.support.typescript import copy_sources, run

ROOT = Path(__file__).parents[3]
WORKFLOWS: dict[str, Any] = {
    path.name: yaml.safe_load(path.read_text()) for path in sorted(ROOT.glob(".github/workflows/*.yml"))
}
JOBS = {f"{file}:{name}": job for file, workflow in WORKFLOWS.items() for name, job in workflow["jobs"].items()}
FAKE_DOCKER = f"""#!/bin/sh
case $1 in
run) echo kvcore {__version__} ;;
save) echo image >"$3" ;;
esac
"""


@pytest.fixture
def actionlint(tmp_path: Path) -> str:
    """Provide actionlint, from PATH or from conda-forge. Its package on PyPI contains no program, but downloads one."""
    if executable := shutil.which("actionlint"):
        return executable
    if not shutil.which("micromamba"):
        skip_or_fail("install actionlint or micromamba")
    prefix = tmp_path / "actionlint"
    command = f"micromamba create --yes --quiet --channel conda-forge actionlint --prefix {prefix}"
    subprocess.run(command.split(), check=True, timeout=200)
    return str(prefix / "bin/actionlint")


@pytest.mark.slow
def test_actionlint_accepts_the_workflows(actionlint: str) -> None:
    """The syntax, the expressions, the inputs of actions and the shell commands are valid."""
    required(lambda: find_executable("shellcheck", package="shellcheck"))  # without it, commands are not checked
    subprocess.run([actionlint, *ROOT.glob(".github/workflows/*.yml")], cwd=ROOT, check=True, timeout=60)


def test_each_job_ends_and_only_the_release_can_write() -> None:
    """A job that calls another workflow cannot have a timeout of its own."""
    assert [name for name, job in JOBS.items() if not job.keys() & {"timeout-minutes", "uses"}] == []
    assert all(workflow["permissions"] == {"contents": "read"} for workflow in WORKFLOWS.values())
    assert [name for name, job in JOBS.items() if "permissions" in job] == ["release.yml:publish"]


def test_the_workflows_run_the_whole_matrix() -> None:
    """A new environment in the matrix of tox.ini needs a job."""
    tox = configparser.ConfigParser()
    tox.read(ROOT / "tox.ini")
    matrix = set(tox["tox"]["labels"].partition("matrix = ")[2].splitlines()[0].split(", "))
    on_push = {entry["environment"] for entry in JOBS["tests.yml:matrix"]["strategy"]["matrix"]["include"]}
    assert matrix <= on_push | set(JOBS["nightly.yml:checks"]["strategy"]["matrix"]["environment"])


def test_the_npm_package_has_the_version_of_kvcore() -> None:
    """One tag releases both."""
    assert json.loads((ROOT / "clients/typescript/package.json").read_text())["version"] == __version__


def test_a_tag_of_another_version_is_refused() -> None:
    """The message names the right tag."""
    result = subprocess.run([ROOT / "scripts/release.sh", "v0.0.0"], capture_output=True, text=True, check=False)
    assert (result.returncode, f"v{__version__}" in result.stderr) == (1, True)


@pytest.mark.slow
def test_a_release_has_all_files(tmp_path: Path) -> None:
    """The packages are real. Docker is a fake, because tests/deploy/containers builds the image."""
    for folder in ("clients", "kvcore", "plugins", "scripts"):
        copy_sources(folder, tmp_path / folder)
    for file in (".gitignore", "CHANGELOG.md", "LICENSE", "pyproject.toml", "README.md"):
        shutil.copy(ROOT / file, tmp_path)
    for name, script in (("docker", FAKE_DOCKER), ("git", "#!/bin/sh\n")):
        (tmp_path / name).write_text(script)
        (tmp_path / name).chmod(0o755)
    run(f"scripts/release.sh v{__version__}", tmp_path, PATH=f"{tmp_path}:{os.environ['PATH']}")
    checked = run("shasum --check SHA256SUMS", tmp_path / "dist")
    suffixes = ("-image.tar.gz", "-py3-none-any.whl", ".tar.gz", ".tgz")
    assert set(checked.splitlines()) == {f"kvcore-{__version__}{suffix}: OK" for suffix in suffixes}
    with tarfile.open(tmp_path / f"dist/kvcore-{__version__}.tgz") as package:
        assert "package/dist/index.js" in package.getnames()


@pytest.mark.parametrize(
    ("source", "findings"),
    [("document.title = 'a';", 0), ("documnet.title = 'a';", 1), ("const unused = 1;", 1), ("if (", 1)],
)
def test_the_javascript_linter_finds_mistakes(tmp_path: Path, source: str, findings: int) -> None:
    """It reports unknown names, unused names and syntax errors, but knows the globals of a browser."""
    (tmp_path / "page.js").write_text(source)
    assert len(lint([str(tmp_path)])) == findings


@pytest.mark.slow
def test_shellcheck_accepts_the_scripts() -> None:
    """This also holds for commits that were made without the hooks."""
    shellcheck = required(lambda: find_executable("shellcheck", package="shellcheck"))
    patterns = ("*.sh", ".ci/run", "deploy/**/*.sh", "scripts/*.sh", "tests/deploy/containers/**/*.sh")
    scripts = [path for pattern in patterns for path in ROOT.glob(pattern)]
    subprocess.run([shellcheck, "--external-sources", *scripts], cwd=ROOT, check=True, timeout=60)
