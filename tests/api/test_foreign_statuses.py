"""The outcome of a write after each status that comes from a proxy, in the Python and the TypeScript client."""

import json
from functools import partial
from pathlib import Path
from typing import Final

import httpx
import pytest

from kvcore.client import Client, Retries
from kvcore.errors import KvcoreError
from tests.support.fake_node import FakeNode, FakeTransport
from tests.support.typescript import copy_sources, run

MAY_HAVE_APPLIED: Final = ["UnavailableError", "unknown", 1]
NOT_PASSED_ON: Final = ["UnavailableError", "not-applied", 2]
REFUSED: Final = ["RequestError", "not-applied", 1]
EXPECTED: Final = {
    **dict.fromkeys(range(200, 300), MAY_HAVE_APPLIED),
    **dict.fromkeys(range(400, 500), REFUSED),
    **dict.fromkeys(range(500, 600), MAY_HAVE_APPLIED),
    404: NOT_PASSED_ON,
    408: MAY_HAVE_APPLIED,
    429: NOT_PASSED_ON,
}
"""For each status: the error, its outcome, and how many of two tries a write without an idempotency key gets."""

PROGRAM: Final = """
import { Client } from "./dist/index.js";
for (const status of JSON.parse(process.env.STATUSES)) {
  let requests = 0;
  const fetch = async () => (requests++, new Response(null, { status }));
  const client = new Client("http://node", { fetch, retries: { tries: 2, initialDelayMs: 1 } });
  const error = await client.increment("k", 1, { idempotencyKey: false }).catch((error) => error);
  console.log(JSON.stringify([error.name, error.outcome, requests]));
}
"""


def test_the_python_client_repeats_only_a_write_that_was_not_applied() -> None:
    """A proxy's 503, for example, does not show whether a node has received the write."""
    node = FakeNode()
    retries = Retries(tries=2, initial_delay_s=0.001)

    results = {}
    with Client("http://node", transport=partial(FakeTransport, node), retries=retries) as client:
        for status in EXPECTED:
            node.requests.clear()
            node.respond_with(httpx.Response(status))
            with pytest.raises(KvcoreError) as raised:
                client.increment("k", idempotency_key=False)
            outcome = raised.value.outcome or "not-applied"  # a refusal has no outcome in Python
            results[status] = [type(raised.value).__name__, outcome, len(node.requests)]

    assert results == EXPECTED


def test_the_typescript_client_repeats_only_a_write_that_was_not_applied(tmp_path: Path) -> None:
    """The client is compiled without checking its types, so that this test is fast enough for the short run."""
    folder = copy_sources("clients/typescript", tmp_path / "client")
    run("npm exec --yes --package=typescript@7.1.2 -- tsc --noCheck --declaration false", folder)
    (folder / "main.js").write_text(PROGRAM)

    lines = run("node main.js", folder, STATUSES=json.dumps(list(EXPECTED))).splitlines()

    assert dict(zip(EXPECTED, map(json.loads, lines), strict=True)) == EXPECTED
