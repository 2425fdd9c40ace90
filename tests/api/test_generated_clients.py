"""The commands and programs of docs/use/generated-clients.md, which generate and use clients from OpenAPI."""

import os
import re
import subprocess
from pathlib import Path

import pytest

from deploy.servers.nodes import NodeProcess
from tests.support.fixtures import require_tool

PAGE = (Path(__file__).parents[2] / "docs/use/generated-clients.md").read_text(encoding="utf-8")
FILES = {"typescript": "example.mts", "java": "Example.java", "python": "example.py"}
ADDRESS = "http://127.0.0.1:8000"

# The page shows only the program in Java. These programs do the same.
TYPESCRIPT = """
import createClient from "openapi-fetch";
import type { paths } from "./kvcore.js";

const client = createClient<paths>({ baseUrl: "http://127.0.0.1:8000" });

await client.PUT("/kv", { body: { data: { key: "greeting", value: "hello" } } });
const { data, error, response } = await client.GET("/kv", { params: { query: { key: "greeting" } } });
if (error) throw new Error(error.detail);
console.log(data.data.value);

const changed = await client.PUT("/kv", {
  params: { header: { "If-Match": response.headers.get("ETag")! } },
  body: { data: { key: "greeting", value: "goodbye" } },
});
const batch = await client.POST("/batch", {
  params: { query: { ack: "stored" } },
  body: {
    operations: [
      { op: "put", key: "colour", value: "blue", ttl: 60 },
      { op: "get", key: "greeting" },
      { op: "delete", key: "old" },
      { op: "patch", key: "visits", increment: 1 },
    ],
  },
});
console.log(changed.data?.detail, batch.data?.data[1].value);

const page = await client.GET("/keys", { params: { query: { prefix: "colour" } } });
for (const line of page.data?.data ?? []) console.log(line.key);
await client.DELETE("/kv", { params: { query: { key: "colour" } } });
"""
PYTHON = """
from kvcore_api import Client
from kvcore_api.api.keys import delete_value, get_value, put_value
from kvcore_api.api.many_keys import list_keys, run_batch
from kvcore_api.models import (
    Batch,
    DeleteOperation,
    GetOperation,
    PatchOperation,
    PutBody,
    PutData,
    PutOperation,
    RunBatchAck,
)

client = Client(base_url="http://127.0.0.1:8000")
put_value.sync(client=client, body=PutBody(PutData(key="greeting", value="hello")))
response = get_value.sync_detailed(client=client, key="greeting")
print(response.parsed.data.value)

goodbye = PutBody(PutData(key="greeting", value="goodbye"))
changed = put_value.sync(client=client, body=goodbye, if_match=response.headers["ETag"])
operations = [
    PutOperation(key="colour", value="blue", ttl=60),
    GetOperation(key="greeting"),
    DeleteOperation(key="old"),
    PatchOperation(key="visits", increment=1),
]
results = run_batch.sync(client=client, body=Batch(operations, atomic=True), ack=RunBatchAck.STORED).data
print(changed.detail, results[1].value)

for line in list_keys.sync(client=client, prefix="colour").data:
    print(line.key)
delete_value.sync(client=client, key="colour")
"""
PROGRAMS = {"typescript": TYPESCRIPT, "python": PYTHON}

# The generator's jar has all libraries that its Java clients need, except this annotation.
GENERATED = (
    "package javax.annotation; public @interface Generated { String[] value(); String date(); String comments(); }"
)
RUN_JAVA = """
mkdir -p classes
javac -nowarn -cp "$(echo tools/lib/python*/site-packages/openapi_generator_cli/openapi-generator.jar)" \
    -d classes Generated.java Example.java $(find kvcore-java/src/main -name '*.java')
java -cp "classes:$(echo tools/lib/python*/site-packages/openapi_generator_cli/openapi-generator.jar)" Example
"""
RUN_TYPESCRIPT = "npx tsc --strict --target es2022 --module nodenext example.mts; node example.mjs"
RUN = {"typescript": RUN_TYPESCRIPT, "java": RUN_JAVA, "python": "tools/bin/python example.py"}

pytestmark = [pytest.mark.slow, pytest.mark.nightly, pytest.mark.timeout(900)]


def run(script: str, folder: Path) -> str:
    """Run commands that must succeed, and return what they print."""
    result = subprocess.run(
        ["sh", "-ec", script], cwd=folder, env=os.environ, capture_output=True, text=True, check=False, timeout=800
    )
    assert result.returncode == 0, f"{script}: {result.stdout[-5000:]}{result.stderr[-5000:]}"
    return result.stdout


@pytest.mark.parametrize(("language", "tool"), [("typescript", "npm"), ("java", "javac"), ("python", "python3")])
def test_a_generated_client_works(embedded: NodeProcess, tmp_path: Path, language: str, tool: str) -> None:
    """It puts, gets, lists and deletes, makes a conditional write, and runs a batch of mixed operations."""
    require_tool(tool)
    (section,) = re.findall(rf"^## {language}\n(.*?)(?=^## |\Z)", PAGE, re.DOTALL | re.MULTILINE | re.IGNORECASE)
    page = PAGE.partition("\n## ")[0] + section
    for kind, block in re.findall(r"```(\w+)\n(.*?)```", page.replace(ADDRESS, embedded.url), re.DOTALL):
        if kind == "console":
            run(block, tmp_path)
        else:
            (tmp_path / FILES[kind]).write_text(block)
    if language in PROGRAMS:
        (tmp_path / FILES[language]).write_text(PROGRAMS[language].replace(ADDRESS, embedded.url))
    (tmp_path / "Generated.java").write_text(GENERATED)
    assert run(RUN[language], tmp_path).splitlines() == ["hello", "stored goodbye", "colour"]
