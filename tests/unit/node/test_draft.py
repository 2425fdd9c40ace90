"""A page in the making."""

import pytest

from kvcore.backends.changelog import HighWatermarks
from kvcore.model import Entry, Version
from kvcore.node.changes.draft import Draft, PageRequest
from kvcore.node.changes.log import LogRecord, Position

LOW, HIGH = Version(f"{5:024x}"), Version(f"{8:024x}")


@pytest.mark.parametrize("deletion", [None, Entry(HIGH)], ids=["purged", "purged after the read"])
def test_a_key_that_is_imported_after_the_purge_of_its_tombstone_is_not_reported_as_deleted(deletion):
    """The imported version is lower than that of the deletion, and the cursor passes both records."""
    draft = Draft(PageRequest(Position((), 0), 10, {""}, values=True), 1 << 20)
    for number, (version, entry) in enumerate([(HIGH, deletion), (LOW, Entry(LOW, b"back"))], 1):
        watermarks = HighWatermarks(epoch=0, numbers=(number,))
        draft.add_records([LogRecord({"k": version}, 0, number, Position((number,), 0), 0)])
        keys = draft.list_unread(10)
        draft.add_entries(keys, [entry] * len(keys), watermarks)

    assert [(change.key, change.entry.value) for change in draft.finish(watermarks, 0).changes] == [("k", b"back")]
