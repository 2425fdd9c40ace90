"""What start.sh, test.sh and bench.sh do with the files that they find in the place of their environment."""

import os
import shutil
import subprocess
import sys
import venv
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.support.installation import ROOT, TESTED_PYTHON, run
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

    def run(self, **overrides: str) -> str:
        """Return the messages of the script."""
        variables = {"PATH": f"{sys.base_prefix}/bin:{os.defpath}", "PIP_NO_INDEX": "1"} | overrides
        clone = self.environment.parent
        result = subprocess.run(self.command, cwd=clone, env=variables, capture_output=True, text=True, check=False)
        assert result.returncode == 1
        return result.stderr

    def read_warnings(self) -> list[str]:
        """Return the lines that the script prints before it installs."""
        before, installing, _ = self.run().partition(f"{Path(self.command[0]).name}: installing ")
        assert installing, before
        return before.splitlines()

    def create_environment(self) -> None:
        """Create an environment as the scripts do, but with the fake pip."""
        venv.create(self.environment, symlinks=True)
        (self.environment / "created-by-kvcore").touch()
        self.add_pip()

    def move_clone(self, name: str) -> None:
        """Give the clone another name."""
        clone = self.environment.parent
        self.environment = clone.rename(clone.with_name(name)) / self.environment.name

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

    folder = ".venv" if request.param.startswith("./start.sh") else ".venv-test"
    return Script(request.param.split(), clone / folder)


def test_an_environment_of_conda_is_used(script: Script) -> None:
    """Such an environment is a whole Python, without pyvenv.cfg."""
    library = script.add_pip()
    (script.environment / "bin").mkdir()
    shutil.copy(sys.executable, script.environment / "bin/python")
    for path in (*STANDARD_LIBRARY.iterdir(), *STANDARD_LIBRARY.parent.glob("libpython*")):
        if path.name != "site-packages":
            (script.environment / "lib" / path.relative_to(STANDARD_LIBRARY.parent)).symlink_to(path)

    # Unlike conda's Python, a copy of Debian's Python looks for its libraries here.
    debian_libraries = script.environment / "local/lib" / STANDARD_LIBRARY.name / "dist-packages"
    debian_libraries.parent.mkdir(parents=True)
    debian_libraries.symlink_to(library.parent)

    assert script.read_warnings() == []
    assert f"pip installs into {script.environment}" in script.run()
    assert library.exists()


def test_a_link_to_an_environment_is_used(script: Script, tmp_path: Path) -> None:
    """The link stays."""
    venv.create(tmp_path / "elsewhere", symlinks=True)
    script.environment.symlink_to(tmp_path / "elsewhere")
    script.add_pip()

    assert script.read_warnings() == []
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


def test_our_environment_is_repaired_in_place(script: Script) -> None:
    """The user's additions stay."""
    venv.create(script.environment, symlinks=True)
    (script.environment / "created-by-kvcore").touch()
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


@pytest.mark.slow
@pytest.mark.parametrize("script", ["./start.sh"], indirect=True)
@pytest.mark.parametrize("kind", ["complete", "interrupted", "link at the old path", "uv", "uv --relocatable"])
def test_a_healthy_environment_gets_no_warning(script: Script, kind: str) -> None:
    """The path may have characters that the activate script must quote."""
    script.move_clone("Zoë's [clone]")
    clone = script.environment.parent
    if kind.startswith("uv"):
        run("uv", "venv", f"--python={sys.executable}", *kind.split()[1:], cwd=clone)
        script.add_pip()
    else:
        script.create_environment()

    if kind == "interrupted":
        (script.environment / "bin/activate").unlink()
    elif kind == "link at the old path":
        script.move_clone("elsewhere")
        clone.symlink_to("elsewhere")

    assert script.read_warnings() == []


@pytest.mark.slow
@pytest.mark.parametrize("script", ["./start.sh"], indirect=True)
@pytest.mark.parametrize("kind", ["moved", "copied", "moved and repaired"])
def test_a_moved_environment_is_reported(script: Script, kind: str) -> None:
    """The old folder may still exist, and a repair does not correct the activate script."""
    script.create_environment()
    original = script.environment
    script.move_clone("my")
    if kind == "copied":
        shutil.copytree(script.environment, original, symlinks=True)
    elif kind == "moved and repaired":
        script.break_python()

    assert "was moved or copied" in script.read_warnings()[-1]


@pytest.mark.parametrize("script", ["./start.sh local"], indirect=True)
def test_two_installations_give_one_warning(script: Script) -> None:
    """The script installs kvcore, and then the drivers."""
    script.create_environment()
    script.add_pip().write_text("import sys\nsys.exit('.[local]' in sys.argv)\n")
    script.move_clone("elsewhere")

    messages = script.run()

    assert "installing the drivers" in messages
    assert messages.count("was moved or copied") == 1


@pytest.mark.slow
@pytest.mark.parametrize("script", ["./start.sh"], indirect=True)
def test_another_version_of_python_is_reported(script: Script) -> None:
    """After an upgrade of the system, the environment's Python works, but does not see the user's plugins."""
    script.create_environment()
    libraries = script.environment / "lib" / STANDARD_LIBRARY.name
    libraries.rename(libraries.with_name("python3.10"))

    (warning,) = script.read_warnings()

    assert "plugins or libraries, install them again" in warning
    assert script.read_warnings() == []


def add_distribution(libraries: Path, name: str, group: str = "kvcore.plugins") -> None:
    """Add the metadata of a package with one entry point."""
    record = libraries / f"site-packages/{name}-1.dist-info"
    record.mkdir(parents=True)
    (record / "METADATA").write_text(f"Name: {name}\nVersion: 1\n")
    (record / "entry_points.txt").write_text(f"[{group}]\n{name} = {name}\n")


@pytest.mark.slow
@pytest.mark.parametrize("script", ["./start.sh", "./start.sh local"], indirect=True)
@pytest.mark.parametrize("old", [".venv/lib/python3.10", ".venv.old/lib/python3.15"])
def test_lost_plugins_stop_each_start(script: Script, old: str) -> None:
    """That ends when each plugin is installed again, or given up with the command in the message."""
    script.create_environment()
    script.break_python()
    libraries = script.environment.parent / old
    for name in ("kvcore", "audit", "guard"):
        add_distribution(libraries, name)
    add_distribution(libraries, "black", "console_scripts")

    for _ in range(2):
        messages = script.run()
        assert "lacks plugins that it had before: audit, guard." in messages
        assert "pip installs" not in messages

    add_distribution(script.environment / "lib" / STANDARD_LIBRARY.name, "audit")
    messages = script.run()
    assert "had before: guard." in messages

    subprocess.run(["sh", "-c", messages.partition("run: ")[2]], check=True)
    assert "pip installs into" in script.run()


@pytest.mark.slow
@pytest.mark.parametrize("script", ["./start.sh", "./test.sh -e lint"], indirect=True)
def test_the_user_setting_of_pip_is_overridden(script: Script, tmp_path: Path) -> None:
    """With the setting in a variable and in a file, pip still gets as far as looking for packages."""
    settings = tmp_path / "pip.conf"
    settings.write_text("[install]\nuser = true\n")
    script.environment.with_name("constraints.txt").write_text("")  # with a constraint, pip reports a conflict instead

    assert "No matching distribution" in script.run(PIP_USER="yes", PIP_CONFIG_FILE=str(settings))


@pytest.mark.parametrize("script", ["./start.sh"], indirect=True)
def test_an_untested_python_is_reported(script: Script) -> None:
    """The script goes on, and its remedy makes room for an environment with a tested Python."""
    script.create_environment()
    disguise = "import sys, sysconfig; sys.version_info = (3, 99, 0)"  # sysconfig keeps the real folder of libraries
    script.add_pip().with_name("version.pth").write_text(disguise)

    (warning,) = script.read_warnings()
    assert "kvcore is tested with" in warning

    subprocess.run(["sh", "-c", warning.partition("run: ")[2]], check=True)
    assert not script.environment.exists()


@pytest.mark.parametrize(
    ("minor_versions", "without_venv", "expected"),
    [
        ({"python3": 15, "python3.15": 15}, None, "python3"),
        ({"python3": 99, "python3.15": 15}, None, "python3.15"),
        ({"python3": 99, "python3.15": 15}, "python3.15", "python3"),
        ({"python3": 14, "python3.15": 15, "python3.19": 19}, None, "python3.15"),
        ({"python3": 14, "python3.19": 19}, None, "python3.19"),
    ],
)
def test_a_tested_python_is_preferred(
    tmp_path: Path, minor_versions: dict[str, int], without_venv: str | None, expected: str
) -> None:
    """A tested python3 comes first, and a newer Python comes last."""
    for name, minor in minor_versions.items():
        module = "None" if name == without_venv else "sys"  # None makes the import fail
        disguise = f"import sys; sys.version_info = (3, {minor}); sys.modules['ensurepip'] = {module}"
        (tmp_path / name).write_text(f'#!/bin/sh\nexec "{sys.executable}" -S -c "{disguise}; $3" "$4"\n')
        (tmp_path / name).chmod(0o755)

    found = run("/bin/sh", "-euc", ". scripts/venv.sh; find_python", cwd=ROOT, PATH=str(tmp_path))

    assert found.strip() == str(tmp_path / expected)


def test_the_advised_python_is_found_without_a_change_of_path(tmp_path: Path) -> None:
    """Without Python, the message has the guide's command, which installs into the user's home."""
    command = ["/bin/sh", "-euc", 'fail() { echo "$*"; exit 1; }; . scripts/venv.sh; find_python']
    variables = {"PATH": str(tmp_path), "HOME": str(tmp_path)}
    refusal = subprocess.run(command, cwd=ROOT, env=variables, capture_output=True, text=True, check=False)

    (advice,) = [line.strip() for line in refusal.stdout.splitlines() if line.startswith(" ")]
    assert f"\n{advice}\n" in (ROOT / "docs/start/install.md").read_text()

    python = tmp_path / advice.partition("--prefix ~/")[2].split()[0] / f"bin/python{TESTED_PYTHON}"
    python.parent.mkdir(parents=True)
    python.symlink_to(sys.executable)

    assert run(*command, cwd=ROOT, **variables).strip() == str(python)


def test_the_scripts_and_the_guides_name_the_python_of_the_classifiers() -> None:
    """A new version of Python is added everywhere at once."""
    assert f"tested_version={TESTED_PYTHON}\n" in (ROOT / "scripts/venv.sh").read_text()
    for file in ("scripts/venv.sh", "README.md", "CONTRIBUTING.md", "docs/start/tutorial.md", "docs/start/install.md"):
        assert f"Python {TESTED_PYTHON}" in (ROOT / file).read_text(), file
