"""Other HTTP clients as they are by default: what they send beside a request must not get it refused."""

import subprocess
from pathlib import Path

import pytest

from deploy.servers.nodes import NodeProcess
from tests.support.fixtures import require_tool, skip_or_fail

BODY = '{"data":{"key":"%s","value":"read by %s"}}'
JAVA = """
import java.net.URI; import java.net.http.*; import java.net.http.HttpRequest.*; import java.net.http.HttpResponse.*;
class Client { public static void main(String[] a) throws Exception {
    var client = HttpClient.newHttpClient();
    var put = HttpRequest.newBuilder(URI.create(a[0] + "/kv")).PUT(BodyPublishers.ofString(a[2])).build();
    client.send(put, BodyHandlers.ofString());
    var get = HttpRequest.newBuilder(URI.create(a[0] + "/kv?key=" + a[1])).build();
    System.out.print(client.send(get, BodyHandlers.ofString()).body()); } }
"""
NODE = """
const [url, key, body] = process.argv.slice(1);
fetch(url + "/kv", {method: "PUT", body}).then((response) => response.text())
  .then(() => fetch(url + "/kv?key=" + key)).then((response) => response.text()).then(console.log);
"""
PERL = """
my ($url, $key, $body) = @ARGV; my $client = HTTP::Tiny->new;
$client->put("$url/kv", {content => $body}); print $client->get("$url/kv?key=$key")->{content};
"""
SHELL = {
    "curl": 'curl -sS --http2 -X PUT -d "$3" "$1/kv" --next -sS --http2 "$1/kv?key=$2"',
    "wget": 'wget -qO- --method=PUT --body-data="$3" "$1/kv" && wget -qO- "$1/kv?key=$2"',
}


@pytest.mark.parametrize(
    "program", ["curl", "wget", "perl", *(pytest.param(name, marks=pytest.mark.slow) for name in ("node", "java"))]
)
def test_a_client_writes_and_reads_with_its_defaults(embedded: NodeProcess, program: str, tmp_path: Path) -> None:
    """Java's HttpClient and `curl --http2` offer HTTP/2 with each request."""
    require_tool(program)
    if program == "perl" and subprocess.run(["perl", "-MHTTP::Tiny", "-e1"], check=False).returncode:
        skip_or_fail("Perl's HTTP::Tiny is not installed (Debian: sudo apt install perl)")

    source = tmp_path / "Client.java"
    source.write_text(JAVA)
    command = {
        "java": ["java", str(source)],
        "node": ["node", "-e", NODE],
        "perl": ["perl", "-MHTTP::Tiny", "-e", PERL],
    }.get(program, ["sh", "-c", SHELL.get(program, ""), "sh"])
    body = BODY % (program, program)
    result = subprocess.run(
        [*command, embedded.url, program, body], capture_output=True, text=True, timeout=120, check=True
    )
    assert f'{{"data":{{"value":"read by {program}"}}}}' in result.stdout, result.stderr
