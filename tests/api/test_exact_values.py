"""The Python client gets the same bytes of a value from a listing, the feed and a transaction as from `get`."""

from kvcore.client import Client, Get
from tests.api.calls import Endpoint

DOCUMENTS = [b'{"a": 1}\n', b"1", b' \r\n"}" \t', b"[\n1\n]\r\n", b"null\n"]


def test_listings_and_changes_keep_the_white_space_around_json(node: Endpoint, key: str) -> None:
    """A JSON file usually ends with a newline."""
    with Client(node.url) as client:
        for number, data in enumerate(DOCUMENTS):
            client.put(f"{key}/{number}", data, media_type="application/json", ttl_s=600, ack="stored")
        listed = [item.value for item in client.keys(f"{key}/", values=True)]
        changed = [change.value for change in client.changes(f"{key}/", after="beginning", values=True).changes]
        read = client.transaction(Get(f"{key}/{number}") for number in range(len(DOCUMENTS)))

    assert [value and value.data for value in listed] == DOCUMENTS
    assert changed == listed
    assert read == listed
