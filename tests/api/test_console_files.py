"""The pages for people: the web console and the API documentation."""

import re
from pathlib import Path
from urllib.parse import urljoin

import httpx
import pytest

import kvcore.http
from kvcore.config import describe
from kvcore.registry import load_plugins
from tests.api.calls import send

STATIC = Path(kvcore.http.__file__).parent / "static"
CONSOLE = STATIC / "console"
ASSETS = {file.name: file for file in CONSOLE.iterdir() if file.name != "index.html"}
MEDIA_TYPES = {".css": "text/css", ".js": "text/javascript", ".svg": "image/svg+xml"}


def test_the_console_runs_only_its_own_files(client: httpx.Client) -> None:
    """Its policy allows only this node's scripts, styles and requests. No page can frame it or learn its address."""
    headers = client.get("/").headers
    policy = dict(directive.split(" ", 1) for directive in headers["content-security-policy"].split("; "))
    for directive in ("default-src", "base-uri", "form-action", "frame-ancestors"):
        assert policy[directive] == "'none'", directive
    assert re.fullmatch(r"'self' 'sha256-[\w+/]{43}='", policy["script-src"])
    for directive in ("style-src", "connect-src"):
        assert policy[directive] == "'self'", directive
    assert policy["require-trusted-types-for"] == "'script'"
    assert headers["x-content-type-options"] == "nosniff"
    assert headers["referrer-policy"] == "no-referrer"
    assert headers["cross-origin-opener-policy"] == headers["cross-origin-resource-policy"] == "same-origin"


def test_the_console_is_cached_until_it_changes(client: httpx.Client) -> None:
    """Browsers ask for the page each time. Its files have the version in their path, and are cached forever."""
    page = client.get("/")
    assert page.headers["cache-control"] == "no-cache"
    assert client.get("/", headers={"if-none-match": page.headers["etag"]}).status_code == 304
    assert client.get("/", headers={"if-none-match": '"another"'}).status_code == 200
    (folder,) = set(re.findall(r"/console/[0-9a-f]+/", page.text))
    for name, file in ASSETS.items():
        response = client.get(folder + name)
        assert response.status_code == 200, response.text
        assert response.content == file.read_bytes()
        assert response.headers["content-type"].partition(";")[0] == MEDIA_TYPES[Path(name).suffix]
        assert "immutable" in response.headers["cache-control"]
    for path in (f"{folder}nothing.js", f"{folder}index.html", f"{folder}..%2findex.html", f"{folder}{'a' * 5000}"):
        assert send(client, "GET", path).status_code == 404
    assert client.get("/console/0123456789abcdef/main.js").status_code == 404


def test_the_documentation_needs_no_other_host(client: httpx.Client) -> None:
    """The page of the API documentation loads only files of this node, and cannot be framed."""
    page = client.get("/docs")
    assert page.status_code == 200, page.text
    assert "https://" not in page.text
    assert "frame-ancestors 'none'" in page.headers["content-security-policy"]
    assets = re.findall(r'(?:href|src)="([^"]+)"', page.text)
    assert assets
    for asset in assets:
        assert client.get(asset).status_code == 200, asset
    assert client.get("/docs/assets/oauth2-redirect.html").status_code == 404  # swagger-ui-py has this page too


@pytest.mark.parametrize("path", ["/", "/docs", "/docs/"])
def test_a_page_finds_its_files_below_a_prefix(client: httpx.Client, path: str) -> None:
    """A proxy that removes a prefix does not tell the node about it, so every URL must be relative."""
    files = re.findall(r'<(?:script|link)\b[^>]*\b(?:src|href)="([^"]+)"', client.get(path).text)
    assert files
    for file in files:
        prefix, _, rest = urljoin(f"http://proxy/prefix{path}", file).partition("/prefix")
        assert prefix == "http://proxy", file
        assert client.get(rest).status_code == 200, file


@pytest.mark.parametrize("file", sorted(CONSOLE.iterdir()), ids=lambda file: file.name)
def test_the_console_never_makes_markup_from_values(file: Path) -> None:
    """No file writes HTML or names another host, and every import exists."""
    text = file.read_text().replace("http://www.w3.org/2000/svg", "")
    forbidden = (
        r"innerHTML|outerHTML|insertAdjacentHTML|document\.write|\beval\(|new Function|https?://|\sstyle=|\son\w+="
    )
    assert re.findall(forbidden, text) == []
    imports = {path.removeprefix("./") for path in re.findall(r'(?:from|import) "([^"]+)"', text)}
    assert imports <= {*ASSETS, "codemirror.js"}


def test_descriptions_of_settings_have_no_markup_but_code() -> None:
    """The console shows them, and so does `kvctl`. Neither can follow a link to a file of the repository."""
    descriptions = {setting.path: setting.description for setting in describe(load_plugins())}
    assert {path: text for path, text in descriptions.items() if re.search(r"\]\(|\*\*", text)} == {}
