"""The workflows, the release script and the shell scripts."""

import json
import os
import re
import shutil
import subprocess
import sys
import tarfile
import zipfile
from pathlib import Path
from typing import Any

import pytest
import yaml

from kvcore import __version__
from tests.support.fixtures import require_tool
from tests.support.installation import EDITOR, TESTED_PYTHON
from tests.support.typescript import copy_sources, run

ROOT = Path(__file__).parents[3]
WORKFLOWS: dict[str, Any] = {
    path.name: yaml.safe_load(path.read_text()) for path in sorted(ROOT.glob(".github/workflows/*.yml"))
}
JOBS = {f"{file}:{name}": job for file, workflow in WORKFLOWS.items() for name, job in workflow["jobs"].items()}
REGISTRY_JOBS = ("release.yml:pypi", "release.yml:npm", "release.yml:image")
FAKE_DOCKER = f"""#!/bin/sh
case $1 in
run) echo kvcore {__version__} ;;
save) echo image >"$3" ;;
esac
"""


@pytest.mark.slow
def test_actionlint_accepts_the_workflows() -> None:
    """The syntax, the expressions, the inputs of actions and the shell commands are valid."""
    require_tool("shellcheck")  # without it, commands are not checked
    subprocess.run(
        [require_tool("actionlint"), *ROOT.glob(".github/workflows/*.yml")], cwd=ROOT, check=True, timeout=60
    )


def test_each_job_ends_and_only_the_release_can_write() -> None:
    """A job that calls another workflow cannot have a timeout of its own."""
    assert [name for name, job in JOBS.items() if not job.keys() & {"timeout-minutes", "uses"}] == []
    assert all(workflow["permissions"] == {"contents": "read"} for workflow in WORKFLOWS.values())
    assert [name for name, job in JOBS.items() if "permissions" in job] == ["release.yml:publish", *REGISTRY_JOBS]


def test_each_job_that_runs_tests_installs_the_tested_python() -> None:
    """The runner's own Python is too old."""
    for name, job in JOBS.items():
        if re.search(r"\./test\.sh|\.ci/run", str(job)):
            assert re.findall(r"(?:python:|'python-version': ')(3\.\d+)", str(job)) == [TESTED_PYTHON], name


def test_each_job_that_runs_tests_or_npm_installs_the_declared_node() -> None:
    """The Node.js of the runners and of Debian is too old, and where CI is set, a test that needs a newer one fails."""
    package = json.loads((ROOT / "clients/typescript/package.json").read_text())
    for name, job in JOBS.items():
        if re.search(r"\./test\.sh|\.ci/run|\bnpm\b", str(job.get("steps"))):
            assert re.findall(r"'node-version': '(\d+)'", str(job)) == [package["engines"]["node"].lstrip(">=")], name


def test_the_long_run_has_twice_its_time() -> None:
    """CONTRIBUTING.md gives `./test.sh all` up to three hours."""
    assert JOBS["nightly.yml:long"]["timeout-minutes"] >= 2 * 180


@pytest.mark.parametrize("name", REGISTRY_JOBS)
def test_a_registry_is_off_until_the_owner_turns_it_on(name: str) -> None:
    """The guide names the switch. The job waits for the tested release, and gets no stored password and no sources."""
    job = JOBS[name]
    switch = re.fullmatch(r"vars\.(\w+) (== 'true'|!= '')", job["if"])
    assert switch
    assert f"`{switch[1]}`" in (ROOT / "docs/extend/releases.md").read_text()

    assert job["needs"] == "publish"
    assert "secrets." not in str(job)
    assert "actions/checkout" not in str(job)


def read_pages() -> dict[str, str]:
    """Return the texts that tell a user what to install, by their paths."""
    patterns = ("*.md", "docs/**/*.md", "*/README.md", "*/*/README.md")
    files = [file for pattern in patterns for file in ROOT.glob(pattern) if not file.parent.name.startswith(".")]
    return {str(file.relative_to(ROOT)): file.read_text(encoding="utf-8") for file in files}


def test_no_page_installs_kvcore_by_name() -> None:
    """Until kvcore is published, its name in a registry may belong to anybody."""
    command = re.compile(r"\b(?:pipx?|npm|uv|uv tool|docker) (?:install|add|pull) (?:-\S+ )*['\"]?kvcore\b")
    assert [name for name, text in read_pages().items() if command.search(text)] == []


def test_the_steps_for_pipx_keep_the_extra() -> None:
    """`pipx reinstall` uses the extras of the last command, even if that was `pipx runpip`."""
    first, second = re.findall(r"(?m)^pipx .*?(\[.*\]|$)", read_pages()["docs/start/install.md"])
    assert first == second == "[embedded]"


def test_a_command_that_installs_a_plugin_names_the_clone() -> None:
    """A plugin requires kvcore, so without the clone in the same command, pip and uv may ask a registry for kvcore."""
    command = re.compile(r"\b(?:pipx? install|pipx runpip \S+ install|uv tool install|uv add) ([^`#\n]+)")
    unsafe = []
    for name, text in read_pages().items():
        # `pipx inject` installs each of its arguments separately, so it does not help to name the clone.
        unsafe += re.findall(r"pipx inject \w.*", text)

        for match in command.finditer(text):
            words = [word.strip("'").partition("[")[0] for word in match[1].split()]
            paths = {word for word in words if re.match(r"[.~/]|examples/|extra-packages/", word)}

            # The guide for plugins begins in the folder of a new plugin, and `runpip` does not work in the clone.
            is_in_plugin = "runpip" in match[0] or (name == "docs/extend/plugins.md" and paths == {"."})
            clones = {"/path/to/kvcore"} if is_in_plugin else {"/path/to/kvcore", "."}
            if paths and paths.isdisjoint(clones):
                unsafe.append(f"{name}: {match[0]}")

    assert unsafe == []


def test_the_npm_package_has_the_version_of_kvcore() -> None:
    """One tag releases both."""
    assert json.loads((ROOT / "clients/typescript/package.json").read_text())["version"] == __version__


def test_a_tag_of_another_version_is_refused() -> None:
    """The message names the right tag."""
    result = subprocess.run([ROOT / "scripts/release.sh", "v0.0.0"], capture_output=True, text=True, check=False)
    assert result.returncode == 1, result.stderr
    assert f"v{__version__}" in result.stderr


@pytest.mark.slow
def test_a_release_has_all_files(tmp_path: Path) -> None:
    """The packages are real. Docker is a fake, because tests/containers builds the image."""
    require_tool("shasum")
    for folder in ("clients", "kvcore", "plugins", "scripts"):
        copy_sources(folder, tmp_path / folder)
    for file in (".gitignore", "LICENSE", "pyproject.toml", "README.md"):
        shutil.copy(ROOT / file, tmp_path)
    for name, script in (("docker", FAKE_DOCKER), ("git", "#!/bin/sh\n")):
        (tmp_path / name).write_text(script)
        (tmp_path / name).chmod(0o755)
    shutil.rmtree(tmp_path / EDITOR, ignore_errors=True)
    earlier_release = tmp_path / "dist/kvcore-0.0.1.tar.gz"
    earlier_release.parent.mkdir()
    earlier_release.touch()

    # Between two releases, the changelog's only entry has the heading "Unreleased".
    (tmp_path / "CHANGELOG.md").write_text("# Changelog\n\n## Unreleased\n")
    command = [tmp_path / "scripts/release.sh", f"v{__version__}"]
    refusal = subprocess.run(command, capture_output=True, text=True, check=False)
    assert f'CHANGELOG.md needs the heading "## {__version__}"' in refusal.stderr

    (tmp_path / "CHANGELOG.md").write_text(f"# Changelog\n\n## {__version__} - 2030-01-31\n")
    run(f"scripts/release.sh v{__version__}", tmp_path, PATH=f"{tmp_path}:{os.environ['PATH']}")
    assert earlier_release.exists()

    checked = run("shasum --check SHA256SUMS", tmp_path / "dist")
    suffixes = ("-image.tar.gz", "-py3-none-any.whl", ".tar.gz", ".tgz")
    assert set(checked.splitlines()) == {f"kvcore-{__version__}{suffix}: OK" for suffix in suffixes}
    with tarfile.open(tmp_path / f"dist/kvcore-{__version__}.tgz") as package:
        assert "package/dist/index.js" in package.getnames()

    with tarfile.open(tmp_path / f"dist/kvcore-{__version__}.tar.gz") as sdist:
        assert f"kvcore-{__version__}/{EDITOR}/codemirror.js" in sdist.getnames()
        assert not any("node_modules" in name for name in sdist.getnames())
    with zipfile.ZipFile(tmp_path / f"dist/kvcore-{__version__}-py3-none-any.whl") as wheel:
        assert f"{EDITOR}/codemirror.js" in wheel.namelist()


@pytest.mark.slow
def test_shellcheck_accepts_the_scripts() -> None:
    """This also holds for commits that were made without the hooks."""
    shellcheck = require_tool("shellcheck")
    patterns = ("*.sh", ".ci/run", "deploy/**/*.sh", "scripts/*.sh")
    scripts = [path for pattern in patterns for path in ROOT.glob(pattern)]
    subprocess.run([shellcheck, "--external-sources", *scripts], cwd=ROOT, check=True, timeout=60)


@pytest.mark.slow
def test_deno_accepts_the_javascript() -> None:
    """The console and the TypeScript client have no findings."""
    require_tool("deno")
    subprocess.run([sys.executable, ROOT / "scripts/lint_javascript.py"], check=True, timeout=60)
