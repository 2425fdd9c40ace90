"""The TypeScript client and its Keyv store, installed as an application would.

The tests are in the folder `typescript`.
"""

import json
import os
import re
import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Final

import pytest

from deploy.servers.nodes import NodeProcess, running_node
from kvcore.client import Client
from kvcore.errors import LockTimeoutError
from tests.api.calls import Endpoint
from tests.support.certificates import Authority, node_settings
from tests.support.tokens import hash_token, new_token
from tests.support.typescript import ENVIRONMENT, copy_sources, install_client, run

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

PAGE: Final = Path(__file__).parents[2] / "docs/use/typescript.md"
TOKEN: Final = new_token()
WATCH: Final = """
import { Client } from "kvcore";
const client = new Client(process.argv[1], { retries: { maxDelayMs: 200 } });
const { cursor } = await client.changes();
console.log("started");
for await (const { key, value } of client.watch("", { after: cursor, values: true })) console.log(key, value?.json());
"""
LOCK: Final = """
import { once } from "node:events";
import { Client } from "kvcore";
const client = new Client(process.argv[1]);
await client.lock("shared", () => {}, { timeoutMs: 0 }).catch((error) => console.log(error.name));
await client.lock("shared", (lock) => (console.log(lock.fencingToken), once(process.stdin.resume(), "end")));
"""
MODULES: Final = """
import { Client, KvcoreError, type Lock } from "kvcore";
import { KeyvStore } from "kvcore/keyv";
// @ts-expect-error: without the types, anything would compile
const wrong = (lock: Lock): number => lock.fencingToken;
console.log(typeof Client, typeof KvcoreError, typeof KeyvStore);
"""
AS_IN_JSDOM: Final = """
for (const name of ["TextEncoder", "TextDecoder", "fetch", "Request", "Response", "ReadableStream", "structuredClone"]) {
  delete globalThis[name];
}
const { Client } = require("kvcore");
const { KeyvStore } = require("kvcore/keyv");
console.log(typeof new Client("http://127.0.0.1:1"), typeof KeyvStore);
"""
REFUSED: Final = """
import { Client } from "kvcore";
const client = new Client(process.argv[2], { retries: { tries: 1 } });
await client.put("a", 1).catch((error) => console.log(error.outcome, error.message));
"""


@pytest.fixture(scope="module")
def application(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Provide a copy of the folder `typescript`, with its packages and the client."""
    folder = copy_sources("tests/api/typescript", tmp_path_factory.mktemp("typescript") / "application")
    run("npm ci", folder)
    install_client(folder)
    return folder


@pytest.fixture(scope="module")
def limited_node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[NodeProcess]:
    """Provide a node that needs a token, takes only small batches, and keeps the history of config/."""
    file = tmp_path_factory.mktemp("tokens") / "tokens.toml"
    scopes = ["read", "write", "admin"]
    file.write_text(f'[[tokens]]\nname = "app"\nsha256 = "{hash_token(TOKEN).hex()}"\nscopes = {scopes}\n')
    settings = {"limits.batch_operations": "7", "limits.page_bytes": str(2 << 20), "history.prefixes": '["config/"]'}
    with running_node({"profile": "memory", "auth.file": str(file), **settings}) as node:
        yield node


@pytest.mark.parametrize(
    "node",
    [pytest.param("embedded", marks=pytest.mark.nightly), pytest.param("production", marks=pytest.mark.servers)],
    indirect=True,
)
@pytest.mark.parametrize("name", ["client", "faults", "keyv", "keyv-suite", "lock", "mirror"])
def test_a_file_of_tests_passes(application: Path, node: Endpoint, limited_node: NodeProcess, name: str) -> None:
    run_tests(application, name, KVCORE_URL=node.url, KVCORE_LIMITED_URL=limited_node.url)


def test_joined_calls_behave_as_single_ones(application: Path) -> None:
    """The token does not cover all keys, so that some operations of a batch are refused."""
    token = {"name": "app", "sha256": hash_token(TOKEN).hex(), "scopes": ["read", "write"], "prefixes": ["typescript/"]}
    with running_node({"profile": "memory", "auth.tokens": json.dumps([token])}) as node:
        run_tests(application, "join", KVCORE_URL=node.url)


def run_tests(application: Path, name: str, **variables: str) -> None:
    """All tests of a file must pass, and none may be skipped."""
    options = "--testTimeout=100000 --hookTimeout=100000 --reporter=default --reporter=json --outputFile=report.json"
    print(run(f"npx vitest run {options} {name}.test.ts", application, KVCORE_TOKEN=TOKEN, **variables))
    report = json.loads((application / "report.json").read_text())
    assert report["numPassedTests"] == report["numTotalTests"] > 0


def test_the_package_is_complete(application: Path) -> None:
    """It has a README and the project's licence, and no script that npm runs when it installs a package."""
    package = application / "node_modules" / "kvcore"
    assert sorted(path.name for path in package.iterdir()) == ["LICENSE", "README.md", "dist", "package.json"]
    assert (package / "LICENSE").read_text() == (PAGE.parents[2] / "LICENSE").read_text()
    assert list(json.loads((package / "package.json").read_text())["scripts"]) == ["prepack"]


def test_the_types_are_right(application: Path) -> None:
    """The tests compile with `strict`, and without the types of a browser."""
    run("npx tsc", application)


@pytest.mark.parametrize(
    ("extension", "options"),
    [
        ("ts", "--module commonjs"),
        ("cts", "--module node16"),
        ("mts", "--module nodenext"),
        ("mts", "--module esnext --moduleResolution bundler"),
    ],
)
def test_each_kind_of_project_can_import_it(application: Path, tmp_path: Path, extension: str, options: str) -> None:
    """The program compiles with the client's types, which are checked too, and runs."""
    (tmp_path / "node_modules").symlink_to(application / "node_modules")
    (tmp_path / f"main.{extension}").write_text(MODULES)
    (tmp_path / "tsconfig.json").write_text('{"compilerOptions": {"types": [], "skipDefaultLibCheck": true}}')
    script = f"npx tsc --strict --target es2022 {options}; node main.{extension.replace('ts', 'js')}"
    assert run(script, tmp_path) == "function function function\n"


def test_require_and_import_give_the_same_classes(application: Path) -> None:
    """With two copies, `instanceof` would miss the errors of a library that loads the other one."""
    program = 'import("kvcore").then(({ KvcoreError }) => console.log(KvcoreError === require("kvcore").KvcoreError))'
    assert run(f"node --input-type=commonjs --eval '{program}'", application) == "true\n"


def test_it_can_be_imported_without_the_globals_that_jsdom_lacks(application: Path) -> None:
    """Under Jest with jsdom, the test of a component may import and create a client that it never calls."""
    assert run(f"node --input-type=commonjs --eval '{AS_IN_JSDOM}'", application) == "object function\n"


def test_its_locks_and_those_of_python_exclude_each_other(application: Path, embedded: NodeProcess) -> None:
    """The fencing tokens rise from each holder to the next."""
    command = ["node", "--input-type=module", "--eval", LOCK, embedded.url]
    with ExitStack() as stack, Client(embedded.url) as client:
        with client.lock("shared") as first:
            other = stack.enter_context(
                subprocess.Popen(
                    command,
                    cwd=application,
                    env=os.environ | ENVIRONMENT,
                    stdin=subprocess.PIPE,
                    stdout=subprocess.PIPE,
                    text=True,
                )
            )
            stack.callback(other.kill)
            assert other.stdin is not None
            assert other.stdout is not None
            assert other.stdout.readline() == "LockTimeoutError\n"
        fencing_token = other.stdout.readline().strip()
        with pytest.raises(LockTimeoutError), client.lock("shared", timeout_s=0):
            pass
        other.stdin.close()
        with client.lock("shared", timeout_s=10) as last:
            assert first.fencing_token < fencing_token < last.fencing_token
        assert other.wait(30) == 0


def test_the_documented_commands_and_programs_work(embedded: NodeProcess, tmp_path: Path) -> None:
    """The client installs from a new clone. Each program compiles, and prints what its comments say."""
    copy_sources("clients/typescript", tmp_path / "clone" / "clients" / "typescript")
    folder = tmp_path / "application"
    folder.mkdir()
    page = PAGE.read_text("utf-8").replace("http://127.0.0.1:8000", embedded.url)
    run("npm init --yes; npm install typescript@7.1.2", folder)
    for block in re.findall(r"```console\n(.*?)```", page, re.DOTALL):
        run(block.replace("/path/to/kvcore", str(tmp_path / "clone")), folder)
    programs = re.findall(r"```typescript\n(.*?)```", page, re.DOTALL)
    for number, program in enumerate(programs):
        (folder / f"{number}.mts").write_text(program)
    run("npx tsc --strict --skipLibCheck --target es2022 --module nodenext *.mts", folder)
    for number, program in enumerate(programs):
        assert run(f"node {number}.mjs", folder).splitlines() == re.findall(r"console\.log.*; // (.*)", program)


def test_the_documented_certificates_work(tmp_path: Path) -> None:
    """The program reaches a node that requires a client certificate. Without certificates, errors say what to do."""
    folder = tmp_path / "application"
    folder.mkdir()
    run("npm init --yes; npm install undici@8.14.1", folder)
    install_client(folder)
    authority = Authority(folder / "ca.crt")
    authority.issue(folder / "client")
    (program,) = re.findall(r"## Certificates\n.*?```js\n(.*?)```", PAGE.read_text("utf-8"), re.DOTALL)
    with running_node(node_settings(folder, authority, clients=authority)) as node:
        url = f"https://{node.address}"
        (folder / "documented.mjs").write_text(program.replace("https://kv-1:8000", url))
        assert run("node documented.mjs", folder) == "undefined\n"
        (folder / "refused.mjs").write_text(REFUSED)
        assert re.match(r"not-applied .*NODE_EXTRA_CA_CERTS", run(f"node refused.mjs {url}", folder))
        output = run(f"node refused.mjs {url}", folder, NODE_EXTRA_CA_CERTS="ca.crt")
        assert re.match(r"not-applied .*client certificate that the node accepts", output)


@pytest.mark.parametrize("end", [NodeProcess.stop, NodeProcess.kill])
def test_a_watch_resumes_after_a_restart(
    application: Path, tmp_path: Path, end: Callable[[NodeProcess], object]
) -> None:
    """It gets the changes from before, during and after the time without its node."""
    settings = {"store.sqlite.path": str(tmp_path / "kvcore.db")}
    with ExitStack() as stack:
        with running_node(settings) as first, Client(first.url) as client:
            command = ["node", "--input-type=module", "--eval", WATCH, first.url]
            watcher = stack.enter_context(
                subprocess.Popen(
                    command, cwd=application, env=os.environ | ENVIRONMENT, stdout=subprocess.PIPE, text=True
                )
            )
            stack.callback(watcher.kill)
            assert watcher.stdout is not None
            lines = (line.strip() for line in watcher.stdout)
            assert next(lines) == "started"
            client.put("a", 1)
            assert next(lines) == "a 1"
            end(first)
        with running_node(settings) as other, Client(other.url) as client:
            client.put("b", 2)
            client.delete("a")
        with running_node(settings | {"http.port": str(first.port)}), Client(first.url) as client:
            client.put("c", 3)
            assert [next(lines) for _ in range(3)] == ["b 2", "a undefined", "c 3"]
