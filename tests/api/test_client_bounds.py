"""Increments with a minimum or a maximum, through the Python clients and kvctl."""

import asyncio
import json

import pytest

from deploy.servers.nodes import NodeProcess
from kvcore.client import AsyncClient, Client, Increment, Value
from kvcore.errors import ConditionFailedError, RequestError
from tests.support.kvctl import kvctl


def test_the_client_sends_bounds(embedded: NodeProcess, key: str) -> None:
    """A bound of 0 is sent too, alone and in a transaction."""
    with Client(embedded.url) as client:
        with pytest.raises(ConditionFailedError, match="above the maximum 0"):
            client.increment(key, maximum=0)
        with pytest.raises(RequestError, match="minimum must be a whole number"):
            client.increment(key, minimum=0.5)  # type: ignore[arg-type]  # the mistake under test
        with pytest.raises(ConditionFailedError) as refusal:
            client.transaction([Increment(key, 5), Increment(f"{key}/other", -1, minimum=0)])

        assert [failure.index for failure in refusal.value.operations] == [1]
        assert client.increment(key, 2, minimum=2, maximum=2).json() == 2


async def test_joined_increments_keep_their_own_bounds(embedded: NodeProcess, key: str) -> None:
    """The client sends concurrent calls as batches."""
    async with AsyncClient(embedded.url) as client:
        await client.put(key, 50)
        sales = (client.increment(key, -1, minimum=minimum) for minimum in [0, 50] * 100)
        results = await asyncio.gather(*sales, return_exceptions=True)

    assert sorted(result.json() for result in results if isinstance(result, Value)) == list(range(50))
    assert all(isinstance(result, ConditionFailedError) for result in results[1::2])


def test_kvctl_increment_has_bounds(embedded: NodeProcess, key: str) -> None:
    """A refusal has the exit code 4, and names the count."""
    sale = ("increment", key, "-2", "--minimum", "-2", "--url", embedded.url)
    assert kvctl(*sale).stdout == "-2\n"

    refused = kvctl(*sale)
    assert refused.exit_code == 4, refused.output
    assert "the count is -2" in refused.stderr
    assert kvctl("increment", key, "3", "--maximum", "0", "--url", embedded.url).exit_code == 4


def test_kvctl_batch_has_bounds(embedded: NodeProcess, key: str) -> None:
    """A transaction names the line that has failed, and a bound is never dropped in silence."""
    command = ("batch", "-", "--url", embedded.url)
    members = ({"increment": 1, "maximum": 1}, {"increment": -2, "minimum": 0}, {"merge": {}, "minimum": 0})
    lines = [json.dumps({"op": "patch", "key": key, **patch}).encode() for patch in members]

    order = kvctl(*command, "--atomic", stdin=b"\n".join(lines[:2]))
    assert order.exit_code == 4, order.output
    assert f"line 2: the key {key!r} would be outside its bounds" in order.stderr
    assert "operation 1" not in order.stderr
    assert json.loads(kvctl(*command, stdin=lines[0]).stdout)["value"] == 1
    assert "above the maximum 1" in json.loads(kvctl(*command, stdin=lines[0]).stdout)["error"]
    assert "minimum needs increment" in kvctl(*command, stdin=lines[2]).stderr
