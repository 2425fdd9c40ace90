"""What start.sh, test.sh and bench.sh do with the files that they find in the place of their environment."""

import os
import shutil
import subprocess
import sys
import venv
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.support.installation import ROOT
from tests.support.typescript import copy_sources

STANDARD_LIBRARY = Path(os.__file__).parent
STAMP = "/clone\n1 2 constraints.txt\n"
# This pip ends each script at its first installation, so that the tests download nothing.
PIP = "import sys\nif 'install' in sys.argv:\n    sys.exit(f'pip installs into {sys.prefix}')\n"


@dataclass
class Script:
    """A script in a small clone, and the place of its environment."""

    command: list[str]
    environment: Path

    def run(self) -> str:
        """Return the messages of the script."""
        variables = {"PATH": f"{sys.base_prefix}/bin:{os.defpath}", "PIP_NO_INDEX": "1"}
        clone = self.environment.parent
        result = subprocess.run(self.command, cwd=clone, env=variables, capture_output=True, text=True, check=False)
        assert result.returncode == 1
        return result.stderr

    def add_pip(self) -> Path:
        """Add the fake pip, which also stands for a library of the user. Return its file."""
        file = self.environment / "lib" / STANDARD_LIBRARY.name / "site-packages/pip.py"
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(PIP)
        return file

    def break_python(self) -> None:
        """Let the links to Python lead nowhere, as an upgrade of the system does."""
        for link in list(self.environment.glob("bin/python*")):
            link.unlink()
            link.symlink_to("/nonexistent/python")


@pytest.fixture(params=["./start.sh", "./test.sh -e lint", "./bench.sh publish"])
def script(request: pytest.FixtureRequest, tmp_path: Path) -> Script:
    """Return each script, with arguments for which it installs no Debian package."""
    clone = tmp_path.resolve() / "my clone"
    copy_sources("scripts", clone / "scripts")
    for name in ("start.sh", "test.sh", "bench.sh", "constraints.txt", "pyproject.toml"):
        shutil.copy(ROOT / name, clone)

    folder = ".venv" if request.param == "./start.sh" else ".venv-test"
    return Script(request.param.split(), clone / folder)


def test_an_environment_of_conda_is_used(script: Script) -> None:
    """Such an environment is a whole Python, without pyvenv.cfg."""
    library = script.add_pip()
    (script.environment / "bin").mkdir()
    shutil.copy(sys.executable, script.environment / "bin/python")
    for path in (*STANDARD_LIBRARY.iterdir(), *STANDARD_LIBRARY.parent.glob("libpython*")):
        if path.name != "site-packages":
            (script.environment / "lib" / path.relative_to(STANDARD_LIBRARY.parent)).symlink_to(path)

    assert f"pip installs into {script.environment}" in script.run()
    assert library.exists()


def test_a_link_to_an_environment_is_used(script: Script, tmp_path: Path) -> None:
    """The link stays."""
    venv.create(tmp_path / "elsewhere", symlinks=True)
    script.environment.symlink_to(tmp_path / "elsewhere")
    script.add_pip()

    assert "pip installs into" in script.run()
    assert script.environment.is_symlink()


@pytest.mark.parametrize("kind", ["file", "dangling link", "link to Python", "broken venv", "broken uv"])
def test_anything_else_is_refused(script: Script, kind: str) -> None:
    """Nothing changes, and the command in the message makes room. A stamp does not make uv's environment ours."""
    place = script.environment
    if kind == "file":
        place.touch()
    elif kind == "dangling link":
        place.symlink_to("/nonexistent/environment")
    elif kind == "link to Python":
        (place / "bin").mkdir(parents=True)
        (place / "bin/python").symlink_to(Path(sys.executable).resolve())
    else:
        venv.create(place, symlinks=True)
        script.break_python()

    if kind == "broken uv":
        (place / "pyvenv.cfg").write_text("uv = 0.9.0\n")
        (place / "installed-embedded,deploy").write_text(STAMP)

    files = set(place.parent.rglob("*"))
    (message,) = script.run().splitlines()
    assert set(place.parent.rglob("*")) == files

    subprocess.run(["sh", "-c", message.partition("run: ")[2]], check=True)
    assert not os.path.lexists(place)


@pytest.mark.parametrize("marker", ["created-by-kvcore", "installed", "installed-embedded,deploy"])
def test_our_environment_is_repaired_in_place(script: Script, marker: str) -> None:
    """The user's additions stay, also in an environment that an earlier release has created."""
    venv.create(script.environment, symlinks=True)
    (script.environment / marker).write_text(STAMP)
    (script.environment / "bin/activate").write_text("mine")
    library = script.add_pip()
    script.break_python()

    messages = script.run()

    assert "install them again" in messages
    assert f"pip installs into {script.environment}" in messages
    assert library.exists()
    assert (script.environment / "bin/activate").read_text() == "mine"


@pytest.mark.slow
@pytest.mark.parametrize("script", ["./test.sh -e lint"], indirect=True)
def test_an_interrupted_installation_of_pip_is_repeated(script: Script) -> None:
    """Debian's pip unpacks its metadata before its modules."""
    venv.create(script.environment, symlinks=True, with_pip=True)
    (script.environment / "created-by-kvcore").touch()
    (packages,) = script.environment.glob("lib/*/site-packages")
    next(packages.glob("pip-*/INSTALLER")).unlink()
    (packages / "pip/__main__.py").unlink()

    script.run()

    assert (packages / "pip/__main__.py").exists()


@pytest.mark.parametrize("script", ["./test.sh -e lint"], indirect=True)
def test_only_the_environments_of_tox_are_removed(script: Script) -> None:
    """Other files in .tox stay."""
    venv.create(script.environment, symlinks=True)
    script.add_pip()
    tox = script.environment.with_name(".tox")
    (tox / "mine").mkdir(parents=True)
    (tox / "unit").mkdir()
    (tox / "unit/.tox-info.json").touch()

    script.run()

    assert list(tox.iterdir()) == [tox / "mine"]
