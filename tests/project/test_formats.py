"""Samples of what releases exchange. Add samples, and do not change them: see docs/extend/releases.md."""

import pickle

import msgspec
import pytest

from kvcore import client
from kvcore.backends.changelog import HighWatermarks
from kvcore.backends.identity import StoreIdentity, derive_store_id
from kvcore.backends.operations import Check, Get, Patch, TransactionRequest, Write
from kvcore.client._memoize.keys import digest
from kvcore.model import JSON, Entry, Mutation, Version
from kvcore.node.auth.token_row import TokenRecord, decode_row
from kvcore.node.changes.log import Position, _checksum
from kvcore.node.cluster.report import Report
from kvcore.node.commits import history_rows
from kvcore.node.transactions.saved_results import decode_result, key_digest, request_fingerprint
from kvcore.wire.cursors import decode_cursor, encode_cursor
from kvcore.wire.decoding import msgpack_decoder
from kvcore_cache_redis.cache import _decode_entry, _encode
from kvcore_queue_rabbitmq.publisher import pack, unpack

ENTRY = Entry(Version("019b76daa80000011a2b3c4d"), b"1", JSON, 1_800_000_000_000)
ENTRY_FIELDS = b"\xb8019b76daa80000011a2b3c4d\xc4\x011\xb0application/json\xcf\x00\x00\x01\xa3\x18\\P\x00"
MUTATION = Mutation("key", ENTRY, "trace", restored=True, lease_id="lease")


@pytest.mark.parametrize(
    "message",
    [
        pytest.param(b"\x01\x91\x95\xa3key\x94%b\xa5trace\xc3\xa5lease" % ENTRY_FIELDS, id="0.1"),
        pytest.param(b"\x01\x91\x97\xa3key\x94%b\xa5trace\xc3\xa5lease\xc0\xc0" % ENTRY_FIELDS, id="with more fields"),
    ],
)
def test_reads_queue_messages(message: bytes) -> None:
    """Fields of a later release are ignored."""
    assert unpack(message) == [MUTATION]


def test_writes_queue_messages_that_begin_with_the_fields_of_0_1() -> None:
    """So that release can read them."""
    body = pack([MUTATION])
    ((key, entry, *rest),) = msgspec.msgpack.decode(body[1:])
    assert body[0] == 1
    assert key == "key"
    assert rest[:3] == ["trace", True, "lease"]
    assert entry[:4] == msgspec.msgpack.decode(b"\x94" + ENTRY_FIELDS)


def test_reads_and_writes_cache_entries() -> None:
    """The scripts expect the version right after the first byte."""
    assert _decode_entry(b"\x94" + ENTRY_FIELDS) == _decode_entry(b"\x95%b\xc0" % ENTRY_FIELDS) == ENTRY
    assert _encode(ENTRY)[1:].startswith(ENTRY_FIELDS)


def test_finds_and_reads_saved_results() -> None:
    """A retry may reach another release than the first request."""
    operations = Get("key"), Check("key", value=b"0"), Write("other", b"2"), Patch("key", increment=1)
    request = TransactionRequest(operations, b"retry", "shop")
    assert key_digest(request).hex() == "c3491316ccaff9a248eb3469ca9294c6"
    entry = "94c40c019b76daa80000011a2b3c4dc40131cf000001a3185c5000c0"
    saved = bytes.fromhex(f"a7ffd09ea3e6c0d9940094{entry * 4}00c400")
    fingerprint = request_fingerprint(request, is_batch=True)
    assert decode_result(saved, request, fingerprint, lambda _: ENTRY, is_batch=True) == [ENTRY] * 4


def test_finds_and_reads_rows_of_the_history() -> None:
    """They stay for a month, and a deletion can be undone on another release."""
    assert (
        history_rows.value_row_name(history_rows.list_name("key"), 7)
        == "\U0010ffff" * 4 + "kkey82af27c64245bfd15a520134b44e6bb1.07"
    )
    version = ENTRY.version
    samples: list[tuple[type[msgspec.Struct], list[object]]] = [
        (history_rows.VersionList, ["key", [[version, 1, "ada", 2, JSON, 3, 4, 5]]]),
        (history_rows.DeletionRecord, ["shop/", "ada", 1, True, 2, 3, 4, True, 5, True]),
        (history_rows.KeptKey, ["key", version, 1, JSON, 2, True, 3]),
    ]
    for type_, fields in samples:
        row = msgpack_decoder(type_).decode(msgspec.msgpack.encode([*fields, "a later field"]))
        assert msgspec.json.encode(row) == msgspec.json.encode(fields)

    of_0_5 = msgspec.msgpack.encode(["shop/", "ada", 1, True, 2, 3, 4, True, 5])
    assert not msgpack_decoder(history_rows.DeletionRecord).decode(of_0_5).is_undone


def test_cursors_stay_valid() -> None:
    """The next page may come from another release. The checkpoint of the cache is a position too."""
    assert encode_cursor("shop/", "shop/a") == "cjd2Ysu7YQ"
    assert decode_cursor("shop/", "cjd2Ysu7YQ") == "shop/a"
    position = Position((1, 0, 255), _checksum(HighWatermarks(epoch=7, numbers=(1,)), [5, 6]), (2, 3))
    assert str(position) == "e3765e6c.1.0.ff-2-3"
    assert Position.parse("e3765e6c.1.0.ff-2-3") == position


def test_the_classes_of_the_client_keep_their_stored_names():
    """These digests and this pickle are from 0.8.0. Add no class to the list, because that would change its digest."""
    names = "Check Delete EntryToRestore Expire Get Increment Merge NearCacheStats Put RestoreOutcome Retries Written"
    assert digest([getattr(client, name) for name in names.split()]) == "907701f1b1f26624fce49dfa4e946a25"
    arguments = [client.Put("a", 1), client.Retries(tries=2), {"a": [1, 2.5, None]}]
    assert digest(arguments) == "3fdbb1bce3ce8a96a70841d7ad966f6b"

    stored = (
        b"(lp0\nckvcore.client._batch_operations\nGet\np1\nackvcore.client._retry\nRetries\np2\n"
        b"ackvcore.client._admin\nRestoreOutcome\np3\nackvcore.client._near_cache\nNearCacheStats\np4\na."
    )
    classes = pickle.loads(stored)  # noqa: S301 - the test's own data
    assert classes == [client.Get, client.Retries, client.RestoreOutcome, client.NearCacheStats]
    assert pickle.dumps(classes, 0) == stored


def test_a_store_keeps_its_identity() -> None:
    """With another one, it would lose its cache and its queue."""
    identity = StoreIdentity(derive_store_id("token", 7, "kvcore", "public"), 255, 2)
    text = "fdc58d5c07150000000000ff00000002"
    assert str(identity) == text
    assert StoreIdentity.parse(text) == identity


def test_reads_reports() -> None:
    """They may lack fields, and have unknown ones."""
    sample = b"""{"id": "1a2b3c4d", "role": "node", "host": "a", "address": "a:8000", "version": "0.1.0",
        "status": "healthy", "uptime_s": 1.5, "metrics": {"duration_s": 2.0, "later": 1}, "later": 1}"""
    assert msgspec.json.decode(sample, type=Report).metrics.duration_s == 2.0


def test_reads_the_stored_tokens() -> None:
    """The row has a field that this release does not know."""
    row = b"\x91\x98\xa4shop\xc4\x20%b\x91\xa4read\x91\xa5shop/\x09\x07\xa3ada\xc0" % bytes(32)
    token = TokenRecord("shop", bytes(32), ("read",), ("shop/",), expires_at_ms=9, created_at_ms=7, created_by="ada")
    assert decode_row(Entry(ENTRY.version, row)).tokens == (token,)
