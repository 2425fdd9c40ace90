"""The pages of a kvcore that was installed as users install it. The browser can reach no other host."""

import os
import shutil
import sys
from contextlib import suppress
from pathlib import Path

import pytest
from playwright.sync_api import expect

from kvcore.client import Client
from tests.browser.console import ConsoleFactory, get_text
from tests.browser.test_swagger import execute
from tests.support.fixtures import require_tool
from tests.support.installation import EDITOR, PINNED, copy_repository, install, run, running_node

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


@pytest.fixture
def clone(tmp_path: Path) -> Path:
    """Provide a new clone, which has no bundle."""
    folder = copy_repository(tmp_path / "a clone")
    shutil.rmtree(folder / EDITOR, ignore_errors=True)
    return folder


@pytest.fixture
def path_without_npm(tmp_path: Path) -> str:
    """Provide a value for PATH with all programs but Node.js and npm."""
    links = tmp_path / "programs"
    links.mkdir()
    for folder in filter(os.path.isdir, os.get_exec_path()):
        for program in Path(folder).glob("*"):
            if program.name not in ("node", "npm"):
                with suppress(FileExistsError):  # the first folder wins, as on PATH
                    (links / program.name).symlink_to(program.absolute())
    return str(links)


def use_the_pages(open_console: ConsoleFactory, url: str, editor_selector: str) -> None:
    """Edit a key in the console, and write a key in Swagger UI."""
    with Client(url) as client:
        client.put("greeting", b"hello", media_type="text/plain")
        console = open_console(url)
        console.open_key("greeting")
        expect(console.media_type).to_have_value("text/plain")

        console.editor.locator(editor_selector).press("End")
        console.page.keyboard.type(", world")
        console.save()
        assert get_text(client, "greeting") == "hello, world"

        console.page.goto(f"{url}/docs")
        key = execute(console.page, "putValue").json()["data"]["key"]
        assert client.get(key) is not None


def test_a_wheel_has_the_editor(
    open_console: ConsoleFactory, clone: Path, path_without_npm: str, tmp_path: Path
) -> None:
    """Only the source distribution is built with npm. It passes the bundle and its licences on to the wheel."""
    require_tool("npm")
    build = ("uv", "build", "--no-build-isolation", f"--python={sys.executable}", f"--out-dir={tmp_path / 'dist'}")
    run(*build, "--sdist", cwd=clone, NODE_ENV="production")
    (sdist,) = tmp_path.glob("dist/*.tar.gz")
    run(*build, "--wheel", str(sdist), cwd=tmp_path, PATH=path_without_npm)
    (wheel,) = tmp_path.glob("dist/*.whl")

    programs = install(tmp_path, PINNED, f"{wheel}[server]")
    (licences,) = programs.parent.glob(f"lib/*/site-packages/{EDITOR}/LICENSE")
    assert "@codemirror/view" in licences.read_text()

    with running_node(str(programs / "kvctl"), "serve", "--profile=memory") as url:
        use_the_pages(open_console, url, ".cm-content")


def test_a_clone_without_npm_has_a_text_area(open_console: ConsoleFactory, clone: Path, path_without_npm: str) -> None:
    """`./start.sh` installs kvcore and serves both pages."""
    with running_node("env", f"PATH={path_without_npm}", str(clone / "start.sh")) as url:
        use_the_pages(open_console, url, "textarea")
