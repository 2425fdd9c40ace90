"""The client's error of a failed condition names its key."""

import asyncio

import pytest

from kvcore.client import AsyncClient, Check, Client, Increment, Put
from kvcore.errors import ConditionFailedError

WRONG = "0" * 23 + "1"


@pytest.mark.parametrize(
    "write",
    [
        lambda client, key: client.put(key, 1, if_absent=True),
        lambda client, key: client.delete(key, if_match=WRONG),
        lambda client, key: client.increment(key, maximum=0),
        lambda client, key: client.expire(key, 5, if_match=WRONG),
        lambda client, key: client.revert(key, client.head(key).version, if_absent=True),
        lambda client, key: client.transaction([Put(f"{key}/other", 1), Check(key, value=2)]),
        lambda client, key: client.transaction([Increment(key, maximum=0)]),
    ],
)
def test_each_write_names_its_key_once(embedded, key, write):
    with Client(embedded.url) as client:
        client.put(key, 1)
        with pytest.raises(ConditionFailedError) as caught:
            write(client, key)
    assert str(caught.value).count(repr(key)) == 1


async def test_so_do_batches_and_calls_that_share_a_request(embedded, key):
    """A long key is cut."""
    keys = [f"{key}/a", f"{key}/b", "c" * 5000]
    async with AsyncClient(embedded.url) as client:
        joined = await asyncio.gather(*(client.delete(each, if_match="*") for each in keys), return_exceptions=True)
        batched = await client.batch(Put(each, 1, if_match="*") for each in keys)

    shown = [*keys[:2], "c" * 200 + "…"]
    expected = [f"the condition does not hold: Key not found (key {each!r})" for each in shown]
    assert list(map(str, joined)) == list(map(str, batched)) == expected
