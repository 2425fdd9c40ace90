"""The load of the feed checker. Most keys are written only once, so no later write can hide a missed change."""

import asyncio
import json
from collections import Counter
from collections.abc import Sequence
from contextlib import closing, suppress
from random import Random

from kvcore.model import ZERO
from tests.cluster.history import History, WriteStatus
from tests.cluster.load import Client
from tests.support.connection import Connection, NoResponseError


async def write(
    urls: Sequence[str], prefixes: Sequence[str], random: Random, counts: Counter[str], stop: asyncio.Event
) -> None:
    """Send up to ten requests a second until `stop` is set."""
    history = History()
    client = Client(f"{random.getrandbits(32):x}", urls, history, random)
    with closing(client), closing(Connection(list(urls))) as connection:
        while not stop.is_set():
            prefix = random.choice(prefixes)
            # Random names land before and after the position of a listing.
            unique = f"{random.getrandbits(64):x}"
            hot_key, unique_key = f"{prefix}hot/{random.randrange(5)}", f"{prefix}once/{unique}"
            ack = random.choice(["accepted", "stored"])
            roll = random.random()
            if roll < 0.03:
                # With a condition, the node commits the write. Without one, a worker does.
                await client.put(f"{prefix}late/{unique}", expected=random.choice([ZERO, None]))
            elif roll < 0.35:
                await client.put(unique_key, ack=ack)
            elif roll < 0.65:
                await client.put(hot_key, ack=ack)
            elif roll < 0.75:
                await client.delete(random.choice(history.writes).key if history.writes else hot_key)
            elif roll < 0.85:
                keys = [hot_key, *(f"{unique_key}/{number}" for number in range(random.randrange(20)))]
                counts.update(writes=await _batch(connection, keys, ack, value=unique))
            elif (read := await client.get(random.choice([hot_key, unique_key]))).state is not None:
                await client.put(read.key, expected=read.state.version)
            await asyncio.sleep(random.uniform(0, 0.2))  # limits the load
    counts["writes"] += sum(operation.status is WriteStatus.ACKNOWLEDGED for operation in history.writes)


async def write_related_keys(urls: Sequence[str], prefix: str, random: Random, stop: asyncio.Event) -> None:
    """Write keys that must agree, until `stop` is set. The accounts add up to 0, and the head names a stored item."""
    with closing(Connection(list(urls))) as connection:
        while not stop.is_set():
            source, target = (f"{prefix}account/{number}" for number in random.sample(range(4), 2))
            amount = random.randint(1, 50)
            transfer = [
                {"op": "patch", "key": source, "increment": -amount},
                {"op": "patch", "key": target, "increment": amount},
            ]
            await _transact(connection, transfer)

            item = f"{prefix}item/{random.getrandbits(64):x}"
            if await _transact(connection, [{"op": "put", "key": item, "value": "item"}]):
                await _transact(connection, [{"op": "put", "key": f"{prefix}head", "value": item}])
            await asyncio.sleep(random.uniform(0, 0.1))  # limits the load


async def _transact(connection: Connection, operations: Sequence[object]) -> bool:
    """Return True if the transaction is known to have committed."""
    body = json.dumps({"atomic": True, "operations": operations}).encode()
    with suppress(NoResponseError):
        response = await connection.request("POST", "/batch", {"Content-Type": "application/json"}, body)
        assert response.status in (200, 503), response
        return response.status == 200
    return False


async def _batch(connection: Connection, keys: Sequence[str], ack: str, *, value: str) -> int:
    """Return how many writes were acknowledged."""
    body = json.dumps({"operations": [{"op": "put", "key": key, "value": value} for key in keys]}).encode()
    with suppress(NoResponseError):
        response = await connection.request("POST", f"/batch?ack={ack}", {"Content-Type": "application/json"}, body)
        assert response.status in (200, 503), response
        return sum("version" in result for result in response.document.get("data", []))
    return 0
