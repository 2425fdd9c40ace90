"""The documentation site. The environment `lint` builds it too, which checks its links."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

ROOT = Path(__file__).parents[2]

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Provide the folder of the built site."""
    folder = tmp_path_factory.mktemp("site")
    subprocess.run([sys.executable, "scripts/docs/build_site.py", "--folder", str(folder)], cwd=ROOT, check=True)
    return folder / "site"


def test_pages_load_nothing_from_other_servers(site: Path) -> None:
    """No script, style, font or image has an absolute URL.

    The theme would fetch Mermaid for a diagram that is not drawn.
    """
    pattern = r'<(?:script|link|img)\b[^>]*(?:src|href)="(?:https?:)?//[^"]*|class="mermaid"'
    pages = [page.read_text(encoding="utf-8") for page in site.rglob("*.html")]
    assert pages
    assert [match for page in pages for match in re.findall(pattern, page)] == []


@pytest.mark.parametrize("path", ["mkdocs.yml", "pages/mine.md", "site/index.html"])
def test_the_build_replaces_no_other_site(tmp_path: Path, path: str) -> None:
    """`--folder` may name a folder that has the user's own pages."""
    file = tmp_path / path
    file.parent.mkdir(exist_ok=True)
    file.write_text("mine")

    command = [sys.executable, "scripts/docs/build_site.py", "--folder", str(tmp_path)]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)

    assert file.read_text() == "mine"
    assert "give --folder a new folder" in result.stderr


@pytest.mark.parametrize(
    ("path", "text", "problem"),
    [
        ("README.md", "[a](#no-such-heading)", "no-such-heading"),
        ("README.md", "![a](gone.png)", "gone.png is not in the repository"),
        ("SECURITY.md", "# Security", "add SECURITY.md to `nav`"),
    ],
)
def test_a_mistake_fails_the_build(tmp_path: Path, path: str, text: str, problem: str) -> None:
    """The repository of this test has one page, with the real script and settings."""
    settings = yaml.safe_load((ROOT / "mkdocs.yml").read_text()) | {"nav": ["README.md"]}
    (tmp_path / "mkdocs.yml").write_text(yaml.safe_dump(settings))
    for folder in ("scripts/docs", "kvcore/http/static/console"):
        shutil.copytree(ROOT / folder, tmp_path / folder)
    (tmp_path / "README.md").write_text("# Overview")
    (tmp_path / path).write_text(text)

    command = [sys.executable, "scripts/docs/build_site.py"]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)

    assert result.returncode != 0
    assert problem in re.sub(r"\x1b\[[\d;]*m", "", result.stdout + result.stderr)
