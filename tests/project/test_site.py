"""The documentation site. The environment `lint` builds it too, which checks its links."""

from __future__ import annotations

import re
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Provide the folder of the built site."""
    folder = tmp_path_factory.mktemp("site")
    subprocess.run([sys.executable, "-m", "mkdocs", "build", "--site-dir", str(folder)], cwd=ROOT, check=True)
    return folder


def test_pages_load_nothing_from_other_servers(site: Path) -> None:
    """No script, style, font or image has an absolute URL.

    The theme would fetch Mermaid for a diagram that is not drawn.
    """
    pattern = r'<(?:script|link|img)\b[^>]*(?:src|href)="(?:https?:)?//[^"]*|class="mermaid"'
    pages = [page.read_text(encoding="utf-8") for page in site.rglob("*.html")]
    assert pages
    assert [match for page in pages for match in re.findall(pattern, page)] == []
