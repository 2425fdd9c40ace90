"""Makes a site from pages that are written to be read in the repository.

The site has the same paths as the repository, so a relative link works in both. A source file or a folder that a page
links to gets a page of its own. Diagrams are drawn during the build, so the site loads nothing from other servers.
Zensical has no hooks for these steps, so this script prepares copies of the pages, and runs Zensical on the copies.
"""

import argparse
import posixpath
import re
import shutil
import subprocess
import sys
import time
from base64 import b64encode
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import Final

import mmdr
import yaml

ROOT: Final = Path(__file__).parents[2]
PAGES: Final = (
    "CHANGELOG.md",
    "CONTRIBUTING.md",
    "README.md",
    "SECURITY.md",
    "docs/**/*.md",
    "deploy/*/README.md",
    "plugins/**/README.md",
)
ASSETS: Final = (".css", ".png", ".svg")

_ZENSICAL: Final = (sys.executable, "-m", "zensical")
_REPLACED_BY_BUILD: Final = ("mkdocs.yml", "pages", "site", ".cache")
_CODE_OR_LINK: Final = re.compile(
    r"(?P<code>`+).+?(?P=code)"  # code, in which nothing is a link
    r"|(?<=\]\()[^)\s#:]+(?=[)#])"  # the path in [text](path#anchor)
    r'|(?<=<img src=")[^":]+(?=")',
    re.DOTALL,
)
_DIAGRAM: Final = re.compile(r"^```mermaid\n(.*?)^```$", re.DOTALL | re.MULTILINE)


def main() -> None:
    """Build or serve the site."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--serve", action="store_true", help="show the site, and update it when a page changes")
    parser.add_argument("--folder", type=Path, default=ROOT / "build", help="write the site to FOLDER/site")
    arguments = parser.parse_args()

    _refuse_foreign_files(arguments.folder)
    shutil.rmtree(arguments.folder / "pages", ignore_errors=True)
    problems = _write_project(arguments.folder)

    if arguments.serve:
        _serve(arguments.folder)
    else:
        status = subprocess.call([*_ZENSICAL, "build", "--clean", "--strict"], cwd=arguments.folder)
        sys.exit("\n".join(problems) or status)


def _refuse_foreign_files(folder: Path) -> None:
    """Exit if the build would replace files that no earlier build has written."""
    configuration = folder / "mkdocs.yml"
    is_copy = configuration.is_file() and not configuration.samefile(ROOT / "mkdocs.yml")
    if is_copy and b"site_name: kvcore" in configuration.read_bytes().splitlines():
        return

    for name in _REPLACED_BY_BUILD:
        if (folder / name).exists():
            sys.exit(f"The build would replace {folder / name}. Move that away, or give --folder a new folder.")


def _serve(folder: Path) -> None:
    """Run Zensical's server until Ctrl-C. It watches only the copies, so copy the pages again every second."""
    with subprocess.Popen([*_ZENSICAL, "serve"], cwd=folder) as server, suppress(KeyboardInterrupt):
        try:
            while server.poll() is None:
                time.sleep(1)  # between two checks for changed pages
                _write_project(folder)
            sys.exit(server.returncode)
        finally:
            server.terminate()


def _write_project(folder: Path) -> list[str]:
    """Write the configuration, the pages and all that they link to. Return the problems that Zensical overlooks."""
    configuration = (ROOT / "mkdocs.yml").read_text(encoding="utf-8")
    _write(folder / "mkdocs.yml", configuration.encode())

    settings = yaml.safe_load(configuration)
    listed = set(re.findall(r"\S+\.md$", yaml.safe_dump(settings["nav"]), re.MULTILINE))
    pages = {path.relative_to(ROOT).as_posix() for pattern in PAGES for path in ROOT.glob(pattern)}
    problems = [f"mkdocs.yml: add {page} to `nav`" for page in sorted(pages - listed)]

    pending = [("mkdocs.yml", path) for path in (*listed, *settings["extra_css"], settings["theme"]["favicon"])]
    copied = set()
    while pending:
        referrer, path = pending.pop()
        if not _is_in_repository(path):
            problems.append(f"{referrer}: {path} is not in the repository")
        elif path not in copied:
            copied.add(path)
            pending += [(path, target) for target in _copy(path, folder / "pages")]
    return problems


def _copy(path: str, folder: Path) -> list[str]:
    """Copy an asset or a page, or write a page for any other path. Return the paths that the page links to."""
    source = ROOT / path
    target = folder / _to_site_path(path)
    if path.endswith(ASSETS):
        _write(target, source.read_bytes())
        return []

    is_page = path.endswith(".md")
    markdown = source.read_text(encoding="utf-8") if is_page else _build_source_page(path)
    links = []

    def convert_link(match: re.Match[str]) -> str:
        if match["code"]:
            return match[0]
        links.append(posixpath.normpath(posixpath.join(posixpath.dirname(path), match[0])))
        return _to_site_path(match[0])

    markdown = _CODE_OR_LINK.sub(convert_link, markdown)
    if is_page:
        markdown = _DIAGRAM.sub(lambda match: _draw(match[1]), markdown)
        markdown = markdown.replace("<details>", '<details markdown="1">')

    _write(target, markdown.encode())
    return links


def _to_site_path(path: str) -> str:
    """Return the path of the copy: `deploy/.env` becomes `deploy/dot-env.md`, because Zensical skips hidden files."""
    path = re.sub(r"(^|/)\.(?=\w)", r"\1dot-", path.rstrip("/"))
    return path if path.endswith((".md", *ASSETS)) else f"{path}.md"


def _is_in_repository(path: str) -> bool:
    return not path.startswith(("..", "/")) and (ROOT / path).exists()


def _write(file: Path, content: bytes) -> None:
    """Write a file only if it has changed, so that the server rebuilds no other page."""
    if not file.exists() or file.read_bytes() != content:
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_bytes(content)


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


@cache
def _draw(diagram: str) -> str:
    """Return a Mermaid diagram as an image."""
    title = re.search(r"accTitle: (.+)", diagram)
    if title is None:
        sys.exit(f"add a line `accTitle: …` for screen readers to this diagram:\n{diagram}")
    svg = mmdr.render(diagram).svg()
    # Mermaid asks for the full width, which would enlarge a small diagram.
    svg = re.sub(r'width="100%"(.*?max-width: ?([\d.]+)px)', r'width="\2"\1', svg, count=1)
    return f'<p><img alt="{title[1]}" src="data:image/svg+xml;base64,{b64encode(svg.encode()).decode()}"></p>'


if __name__ == "__main__":
    main()
