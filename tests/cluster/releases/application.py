"""An application that runs with the client of either release, with default retries.

`application.py write PREFIX` prints a line for each order that it has placed, until its input ends.
`application.py check PREFIX ORDERS` fails unless the store and the cache have all that these orders wrote.

Both use KVCORE_URL and KVCORE_TOKEN. Any request that fails ends the program with a traceback.
"""

import select
import sys
from concurrent.futures import ThreadPoolExecutor

from kvcore.client import Client, Increment, Put

ITEMS = 8
"""The concurrent writes of each order. Each has a key of its own, so that no later write hides a loss."""
RECEIPT = bytes(range(256))


def write(client: Client, prefix: str) -> None:
    """Place at least one order, and follow the change feed from node to node."""
    cursor = client.changes(prefix).cursor
    order = 0

    while order == 0 or not has_input_ended():
        place_order(client, prefix, order)
        delete_and_undo(client, f"{prefix}receipts/{order}/")
        cursor = wait_for_changes(client, prefix, cursor, set(list_items(prefix, order)))
        print(order, flush=True)
        order += 1


def has_input_ended() -> bool:
    """Return True if the test has closed the standard input, to which it writes nothing."""
    readable, _, _ = select.select([sys.stdin], [], [], 0)
    return bool(readable)


def list_items(prefix: str, order: int) -> list[str]:
    """Return the keys that an order writes through the queue."""
    return [f"{prefix}items/{order}/{number}" for number in range(ITEMS)]


def place_order(client: Client, prefix: str, order: int) -> None:
    """Make each kind of write."""

    def put_and_get(key: str) -> None:
        written = client.put(key, order)
        value = client.get(key, min_version=written.version)
        assert value is not None, key
        assert value.json() == order, key

    with ThreadPoolExecutor(ITEMS) as pool:
        list(pool.map(put_and_get, list_items(prefix, order)))

    client.put_many({f"{prefix}receipts/{order}/scan": RECEIPT}, ttl_s=3600, ack="stored")
    client.transaction([Put(f"{prefix}baskets/{order}", "tea", if_absent=True), Increment(f"{prefix}sold")])
    client.delete(f"{prefix}baskets/{order}", ack="stored")

    # The topology keeps versions below history/. The other keys are elsewhere, because such keys are never queued.
    with client.lock(f"{prefix}lock"):
        client.update(f"history/{prefix}orders", lambda orders: [*orders, order], default=[])


def delete_and_undo(client: Client, prefix: str) -> None:
    """Let one node save a deletion, which another node may have to read."""
    deletion_id = client.delete_prefix(prefix).deletion_id
    assert deletion_id is not None
    client.undo(deletion_id)


def wait_for_changes(client: Client, prefix: str, cursor: str, keys: set[str]) -> str:
    """Read the feed until it has named these keys, and return the next cursor."""
    for _ in range(60):
        page = client.changes(prefix, after=cursor, wait_s=1)
        cursor = page.cursor
        keys -= {change.key for change in page.changes}
        if not keys:
            return cursor

    raise AssertionError(f"the feed has missed {keys}")


def check(client: Client, prefix: str, orders: int) -> None:
    """Check that each write counted exactly once."""
    expected: dict[str, object] = {f"{prefix}sold": orders, f"history/{prefix}orders": list(range(orders))}
    expected |= {key: order for order in range(orders) for key in list_items(prefix, order)}
    receipts = [f"{prefix}receipts/{order}/scan" for order in range(orders)]

    for from_store in (True, False):
        values = client.get_many([*expected, *receipts], from_store=from_store)
        for key, value in expected.items():
            assert values[key].json() == value, f"{key} is {values[key]}, with {from_store=}"
        for key in receipts:
            assert values[key].data == RECEIPT, key
            assert values[key].expires_at is not None, key

    assert list(client.keys(f"{prefix}baskets/")) == []


if __name__ == "__main__":
    with Client() as application_client:
        if sys.argv[1] == "write":
            write(application_client, sys.argv[2])
        else:
            check(application_client, sys.argv[2], int(sys.argv[3]))
