"""The documentation site. The environment `lint` builds it too, which checks its links."""

from __future__ import annotations

import ast
import html
import inspect
import re
import subprocess
import sys
from pathlib import Path
from types import ModuleType
from typing import Protocol

import msgspec
import pytest

from kvcore import backends, model
from kvcore.backends import slots

ROOT = Path(__file__).parents[2]

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Provide the folder of the built site."""
    folder = tmp_path_factory.mktemp("site")
    subprocess.run([sys.executable, "-m", "mkdocs", "build", "--site-dir", str(folder)], cwd=ROOT, check=True)
    return folder


def read_signature(page: str, path: str) -> str:
    """Return the text of the signature below the heading of an object, or an empty string if it has none."""
    section = page.partition(f'id="{path}"')[2].partition('<div class="doc doc-contents')[0].partition("<pre")[2]
    return html.unescape(re.sub(r"<[^>]*>", "", "<pre" + section)) if section else ""


@pytest.mark.parametrize("module", [backends, slots, model], ids=lambda module: module.__name__)
def test_the_reference_has_the_fields_of_each_struct(site: Path, module: ModuleType) -> None:
    """Each field appears in its place, with its type and its default."""
    page = (site / "docs/reference/python/plugins.html").read_text(encoding="utf-8")
    structs = [name for name in module.__all__ if isinstance(getattr(module, name), msgspec.StructMeta)]
    assert structs
    for name in structs:
        text = read_signature(page, f"{module.__name__}.{name}")
        assert text, f"{name} has no signature"
        (shown,) = ast.parse(f"def {text.strip()}: ...").body
        assert isinstance(shown, ast.FunctionDef)
        fields = msgspec.structs.fields(getattr(module, name))
        parameters = [*shown.args.args, *shown.args.kwonlyargs]
        assert [parameter.arg for parameter in parameters if parameter.annotation] == [field.name for field in fields]
        defaults = list(filter(None, [*shown.args.defaults, *shown.args.kw_defaults]))
        assert len(defaults) == sum(not field.required for field in fields)
    signature = "".join(read_signature(page, "kvcore.backends.Transaction").split())
    assert signature.startswith("Transaction(*,keys:Sequence[str],")
    assert "read_only:bool=False" in signature


def test_the_reference_has_each_method_of_each_contract(site: Path) -> None:
    """This includes the protocols of the capabilities."""
    page = (site / "docs/reference/python/plugins.html").read_text(encoding="utf-8")
    paths = [
        f"kvcore.backends.{name}.{member}"
        for name, protocol in inspect.getmembers(backends, inspect.isclass)
        if Protocol in protocol.__bases__
        for member, _ in inspect.getmembers(protocol, inspect.isfunction)
        if not member.startswith("_")
    ]
    assert "kvcore.backends.QueueAdministration.probe" in paths
    assert [path for path in paths if not read_signature(page, path)] == []


def test_pages_load_nothing_from_other_servers(site: Path) -> None:
    """No script, style, font or image has an absolute URL.

    The theme would fetch Mermaid for a diagram that is not drawn.
    """
    pattern = r'<(?:script|link|img)\b[^>]*(?:src|href)="(?:https?:)?//[^"]*|class="mermaid"'
    pages = [page.read_text(encoding="utf-8") for page in site.rglob("*.html")]
    assert pages
    assert [match for page in pages for match in re.findall(pattern, page)] == []
