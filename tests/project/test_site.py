"""The documentation site. The part `lint` builds it too, which checks its links."""

from __future__ import annotations

import html
import inspect
import re
import subprocess
import sys
from pathlib import Path

import pytest

from kvcore import client

ROOT = Path(__file__).parents[2]

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Provide the folder of the built site."""
    folder = tmp_path_factory.mktemp("site")
    subprocess.run([sys.executable, "-m", "mkdocs", "build", "--site-dir", str(folder)], cwd=ROOT, check=True)
    return folder


@pytest.mark.parametrize("name", ["Client", "AsyncClient", "Admin", "AsyncAdmin"])
def test_the_reference_has_each_method_with_its_parameters(site: Path, name: str) -> None:
    """This includes the methods that `sync_method` and `async_method` make."""
    page = (site / "docs/python/client.html").read_text(encoding="utf-8")
    for method, function in inspect.getmembers(getattr(client, name), inspect.isfunction):
        if not method.startswith("_"):
            section = page.partition(f'id="kvcore.client.{name}.{method}"')[2].partition("</pre>")[0]
            text = html.unescape(re.sub(r"<[^>]*>", "", section))
            _, *parameters = inspect.signature(function).parameters
            assert f"{method}(" in text
            assert [parameter for parameter in parameters if f"{parameter}:" not in text] == []
            assert "Steps" not in text


def test_pages_load_nothing_from_other_servers(site: Path) -> None:
    """No script, style, font or image has an absolute URL. The theme would fetch Mermaid for a diagram that is not drawn."""
    pattern = r'<(?:script|link|img)\b[^>]*(?:src|href)="(?:https?:)?//[^"]*|class="mermaid"'
    pages = [page.read_text(encoding="utf-8") for page in site.rglob("*.html")]
    assert pages
    assert [match for page in pages for match in re.findall(pattern, page)] == []
