"""Makes a site from pages that are written to be read in the repository.

The site has the same paths as the repository, so a relative link works in both. A source file or a folder that a page
links to gets a page of its own. Diagrams are drawn during the build, so the site loads nothing from other servers.
"""

from __future__ import annotations

import posixpath
import re
import shutil
import subprocess
from base64 import b64encode
from pathlib import Path
from typing import Final

import mmdr
from mkdocs.config.defaults import MkDocsConfig
from mkdocs.exceptions import PluginError
from mkdocs.structure.files import File, Files, InclusionLevel
from mkdocs.structure.pages import Page

ROOT: Final = Path(__file__).parents[2]
PAGES: Final = (
    "CHANGELOG.md",
    "CONTRIBUTING.md",
    "README.md",
    "SECURITY.md",
    "docs/**/*.md",
    "deploy/*/README.md",
    "plugins/*/README.md",
)
ASSETS: Final = (".css", ".png", ".svg")

_LINK: Final = re.compile(r"(?<=\]\()[^)\s#:]+(?=[)#])")
_DIAGRAM: Final = re.compile(r"^```mermaid\n(.*?)^```$", re.DOTALL | re.MULTILINE)


def on_config(config: MkDocsConfig) -> None:
    """Give headings the anchors that GitHub gives them."""
    config.mdx_configs["toc"]["slugify"] = lambda text, _: re.sub(r"[^\w\- ]", "", text.lower()).replace(" ", "-")


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Return the files of the theme, the pages, and all that they link to."""
    site = Files(file for file in files if file.src_dir != config.docs_dir)
    pages = {path.relative_to(ROOT).as_posix() for pattern in PAGES for path in ROOT.glob(pattern)}
    pending, seen = [*pages, *map(str, config.extra_css), config.theme["favicon"]], set()
    while pending:
        path = pending.pop()
        if path in seen or path.startswith("..") or not (ROOT / path).exists():  # MkDocs reports broken links
            continue
        seen.add(path)
        if path.endswith((".md", *ASSETS)):
            file = File(path, str(ROOT), config.site_dir, config.use_directory_urls)
        else:
            file = File.generated(config, f"{path}.md", content=_build_source_page(path))
        file.inclusion = InclusionLevel.INCLUDED if path in pages else InclusionLevel.NOT_IN_NAV
        site.append(file)
        if path.endswith(".md") or (ROOT / path).is_dir():
            pending += [_resolve(link, file) for link in _LINK.findall(file.content_string)]
    return site


def on_page_markdown(markdown: str, page: Page, files: Files, **_: object) -> str:
    """Link to the pages of source files, draw the diagrams, and let `<details>` contain Markdown."""

    def link_to_page(match: re.Match[str]) -> str:
        has_page = files.get_file_from_path(f"{_resolve(match[0], page.file)}.md") is not None
        return f"{match[0].rstrip('/')}.md" if has_page else match[0]

    markdown = _DIAGRAM.sub(lambda match: _draw(match[1]), _LINK.sub(link_to_page, markdown))
    return markdown.replace("<details>", '<details markdown="1">')


def _resolve(link: str, file: File) -> str:
    return posixpath.normpath(posixpath.join(posixpath.dirname(file.src_uri), link))


def _build_source_page(path: str) -> str:
    """Return a page that shows a file, or lists a folder."""
    source = ROOT / path
    if source.is_dir() and not shutil.which("git"):
        body = "See this folder in the repository."
    elif source.is_dir():
        # Only files that Git tracks: the guides put passwords and Terraform's state into these folders.
        result = subprocess.run(["git", "ls-files"], cwd=source, capture_output=True, text=True, check=False)
        body = "\n".join(f"* [`{name}`]({source.name}/{name})" for name in result.stdout.splitlines())
    else:
        body = f"````{source.suffix[1:]}\n{source.read_text(encoding='utf-8')}\n````"
    return f"---\ntitle: {path}\nsearch: {{exclude: true}}\n---\n# `{path}`\n\n{body}\n"


def _draw(diagram: str) -> str:
    """Return a Mermaid diagram as an image."""
    title = re.search(r"accTitle: (.+)", diagram)
    if title is None:
        raise PluginError(f"add a line `accTitle: …` for screen readers to this diagram:\n{diagram}")
    svg = mmdr.render(diagram).svg()
    # Mermaid asks for the full width, which would enlarge a small diagram.
    svg = re.sub(r'width="100%"(.*?max-width: ?([\d.]+)px)', r'width="\2"\1', svg, count=1)
    return f'<p><img alt="{title[1]}" src="data:image/svg+xml;base64,{b64encode(svg.encode()).decode()}"></p>'
