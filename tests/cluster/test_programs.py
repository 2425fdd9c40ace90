"""The lines of docs/use/programs.md, with the real programs, a token, and the production topology behind NGINX."""

import json
import os
import re
import secrets
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import httpx
import pytest

from deploy.servers import Database, NginxProxy, RabbitCluster, RedisServers
from tests.api.calls import make_client
from tests.support.chromium import empty_site, running_chromium
from tests.support.fixtures import require_tool, required, skip_or_fail
from tests.support.tokens import hash_token, new_token
from tests.support.topology import Topology

pytestmark = pytest.mark.slow

PAGE: Final = (Path(__file__).parents[2] / "docs/use/programs.md").read_text(encoding="utf-8")
TOKEN: Final = new_token()
DEBIAN_MAVEN: Final = Path("/usr/share/maven-repo")
DEPLOY_PLUGIN: Final = DEBIAN_MAVEN / "org/apache/maven/plugins/maven-deploy-plugin"
POM: Final = """<project><modelVersion>4.0.0</modelVersion><groupId>a</groupId><artifactId>a</artifactId><version>1</version>
<packaging>pom</packaging><build><plugins><plugin><artifactId>maven-deploy-plugin</artifactId><version>%s</version></plugin>
</plugins></build></project>"""
MIRROR: Final = f"""<settings><mirrors><mirror><id>debian</id><mirrorOf>central</mirrorOf><url>file://{DEBIAN_MAVEN}</url>
</mirror></mirrors></settings>"""
WRITE_PARQUET: Final = """import random, pyarrow, pyarrow.parquet
columns = {name: [random.random() for _ in range(10_000)] for name in ("price", *"abcdefg")}
pyarrow.parquet.write_table(pyarrow.table(columns), "sales.parquet")"""
WATCH: Final = """async ([url, token]) => {
    const headers = {Authorization: `Bearer ${token}`, Accept: "text/event-stream"};
    const reader = (await fetch(url, {headers})).body.getReader();
    return new TextDecoder().decode((await reader.read()).value);
}"""
GET_PROBLEM: Final = """async ([url, token, size]) => {
    const options = {method: "PUT", headers: {Authorization: `Bearer ${token}`}, body: "x".repeat(size)};
    return fetch(url, options).then(async (response) => (await response.json()).type, (error) => error.name);
}"""


@pytest.fixture(scope="module")
def site() -> Iterator[NginxProxy]:
    """Provide the origin that the nodes allow."""
    with empty_site() as site:
        yield site


@pytest.fixture(scope="module")
def proxy(
    redis_servers: RedisServers,
    rabbitmq_cluster: RabbitCluster,
    database: Database,
    site: NginxProxy,
    tmp_path_factory: pytest.TempPathFactory,
) -> Iterator[NginxProxy]:
    """Provide NGINX in front of nodes that ask for the token."""
    file = tmp_path_factory.mktemp("auth") / "tokens.toml"
    file.write_text(f'[[tokens]]\nname = "all"\nsha256 = "{hash_token(TOKEN).hex()}"\nscopes = ["read", "write"]\n')
    servers, name = (redis_servers, rabbitmq_cluster, database), f"programs-{secrets.token_hex(4)}"
    with required(lambda: Topology(*servers, name=name, token_file=file, cors_origins=(site.url,))) as topology:
        yield topology.proxy


@pytest.fixture
def client(proxy: NginxProxy) -> Iterator[httpx.Client]:
    """Provide a client with the token."""
    with make_client(proxy) as client:
        client.auth = ("", TOKEN)
        yield client


def get_lines(heading: str, language: str, proxy: NginxProxy) -> str:
    """Return a code block of the page, with the address of NGINX."""
    section = PAGE.partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    (block,) = re.findall(rf"```{language}\n(.*?)```", section, re.DOTALL)
    return str(block).replace("https://", "http://").replace("kv.example.com", proxy.url.removeprefix("http://"))


def run(script: str, folder: Path, **variables: str) -> str:
    """Run a shell script with the token, and return its output."""
    environment = {"PATH": os.environ["PATH"], "HOME": str(folder), "KVCORE_TOKEN": TOKEN} | variables
    result = subprocess.run(
        ["sh", "-ec", script], cwd=folder, env=environment, capture_output=True, text=True, timeout=200, check=False
    )
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def test_ccache_shares_its_results(proxy: NginxProxy, tmp_path: Path) -> None:
    """A second machine, with an empty cache of its own, does not compile."""
    require_tool("ccache")
    require_tool("cc")
    (tmp_path / "hello.c").write_text("int main(void) { return 0; }\n")
    script = get_lines("ccache", "sh", proxy) + "ccache --print-stats"
    for machine, misses in (("first", "1"), ("second", "0")):
        lines = run(script, tmp_path, CCACHE_DIR=str(tmp_path / machine)).splitlines()
        counters = dict(line.split() for line in lines)
        assert counters["cache_miss"] == misses
        assert counters["remote_storage_error"] == "0"


def test_maven_deploys_with_a_password(proxy: NginxProxy, client: httpx.Client, tmp_path: Path) -> None:
    """Maven reads the last build number only after a challenge.

    The file is large enough for NGINX to check the token.
    """
    require_tool("mvn")
    if not DEPLOY_PLUGIN.exists():
        skip_or_fail("Maven's deploy plugin is not installed (Debian: apt install libmaven-deploy-plugin-java)")
    jar = secrets.token_bytes(300_000)
    (tmp_path / "shop.jar").write_bytes(jar)
    (tmp_path / "settings.xml").write_text(get_lines("Maven", "xml", proxy))
    (tmp_path / "pom.xml").write_text(POM % max(folder.name for folder in DEPLOY_PLUGIN.iterdir()))
    (tmp_path / "mirror.xml").write_text(MIRROR)
    (tmp_path / ".mvn").mkdir()
    for machine in ("first", "second"):
        (tmp_path / ".mvn/maven.config").write_text(f"-B\n-gs\nmirror.xml\n-Dmaven.repo.local={tmp_path / machine}\n")
        run(get_lines("Maven", "sh", proxy), tmp_path)
    folder = "/kv/maven/com/example/shop/1.0-SNAPSHOT"
    (version,) = set(re.findall("<value>(.*)</value>", client.get(f"{folder}/maven-metadata.xml").text))
    assert version.endswith("-2")
    assert client.get(f"{folder}/shop-{version}.jar").content == jar


def test_fsspec_reads_a_column_of_a_parquet_file(proxy: NginxProxy, client: httpx.Client, tmp_path: Path) -> None:
    """It downloads less than half of the file."""
    packages = str(tmp_path / "packages")
    subprocess.run(
        ["uv", "pip", "install", "--python", sys.executable, "--target", packages, "fsspec[http]", "pyarrow"],
        check=True,
        timeout=200,
    )
    variables = {"PYTHON": sys.executable, "PYTHONPATH": packages}
    run('"$PYTHON" -c "$CODE"', tmp_path, CODE=WRITE_PARQUET, **variables)
    file = (tmp_path / "sales.parquet").read_bytes()
    client.put("/kv/data/sales.parquet", content=file).raise_for_status()
    before = len(proxy.access_log.read_text().splitlines())
    code = get_lines("Parquet with fsspec", "python", proxy)
    assert run('"$PYTHON" -c "$CODE"', tmp_path, CODE=code, **variables) == "10000\n"
    lines = map(json.loads, proxy.access_log.read_text().splitlines()[before:])
    reads = [line for line in lines if line["method"] == "GET"]
    assert {line["status"] for line in reads} == {206}
    assert sum(line["bytes_sent"] for line in reads) < len(file) / 2


def test_curl_continues_a_download(proxy: NginxProxy, client: httpx.Client, tmp_path: Path) -> None:
    """It keeps the bytes that it has."""
    require_tool("curl")
    video, file = secrets.token_bytes(1 << 20), tmp_path / "video.bin"
    client.put("/kv/files/video.bin", content=video).raise_for_status()
    file.write_bytes(bytes(1000))
    run(get_lines("curl", "sh", proxy), tmp_path)
    assert file.read_bytes() == bytes(1000) + video[1000:]


def test_a_page_of_another_origin_uses_the_api(proxy: NginxProxy, site: NginxProxy, client: httpx.Client) -> None:
    """It writes, reads, watches, and gets the problems of nodes and of NGINX. A page of a third origin gets nothing."""
    url = f"{proxy.url}/raw?key=notes/other"
    with running_chromium() as browser, browser.new_page() as page:
        page.goto(site.url)
        with page.expect_console_message(lambda message: message.type == "log") as logged:
            page.evaluate(f"async (token) => {{ {get_lines('A web page', 'js', proxy)} }}", TOKEN)
        assert logged.value.text == f"Buy milk {client.get('/kv/notes/today').headers['etag']}"
        assert "retry: " in page.evaluate(WATCH, [f"{proxy.url}/changes", TOKEN])
        assert page.evaluate(GET_PROBLEM, [url, "wrong", 1]) == "/problems/unauthenticated"
        assert page.evaluate(GET_PROBLEM, [url, "wrong", 200_000]) == "/problems/unauthenticated"
        assert page.evaluate(GET_PROBLEM, [url, TOKEN, 2_000_000]) == "/problems/value-too-large"
        page.goto(f"http://other.test:{site.port}/")
        assert page.evaluate(GET_PROBLEM, [url, TOKEN, 1]) == "TypeError"
    assert client.get(url).status_code == 404
