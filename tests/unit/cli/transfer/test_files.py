"""Files of an export or import: a key comes back from its line unchanged, and no damage goes unnoticed."""

import codecs
import gzip
import io
import json
import re
import tracemalloc
from collections.abc import Callable
from compression import zstd
from datetime import UTC, datetime
from unittest import mock

import pytest

from kvcore.cli.transfer import reader
from kvcore.cli.transfer.entries import ImportItem, encode_line, parse_item
from kvcore.cli.transfer.formats import FormatChooser
from kvcore.cli.transfer.reader import Record, Source, read_records
from kvcore.client import Value
from kvcore.errors import RequestError
from kvcore.model import JSON
from tests.support.fake_node import VERSION

Compress = Callable[[bytes], bytes]


def records(data: bytes) -> list[Record]:
    """Return the records of a file."""
    with mock.patch("sys.stdin", io.TextIOWrapper(io.BytesIO(data))), Source("-") as source:
        return list(read_records(source))


def read_values(data: bytes) -> dict[str, bytes]:
    """Return the keys and values of a file."""
    with mock.patch("sys.stdin", io.TextIOWrapper(io.BytesIO(data))), Source("-") as source:
        chosen = list(FormatChooser(source, None, None, empty_values=False).choose(read_records(source)))
    items = [parse_item(record.text, format_=record.format or "plain") for record in chosen if not record.problem]
    return {item.key: item.value for item in items if item}


def compress_zstd(data: bytes) -> bytes:
    """Compress as the program zstd does."""
    return zstd.compress(data, options={zstd.CompressionParameter.checksum_flag: True})


@pytest.mark.parametrize("compress", [gzip.compress, compress_zstd])
def test_a_damaged_file_is_noticed(compress: Compress) -> None:
    """This includes a file that ends early, in any of its parts; the lines before the damage are read."""
    lines = [f'{{"key":"{number}"}}' for number in range(5000)]
    part = compress("".join(f"{line}\n" for line in lines).encode())
    intact = part + part
    assert [record.text for record in records(intact)] == lines * 2
    broken = [intact[:end] for end in (len(part) - 1, len(part) + 1, len(part) + 9, len(intact) - 1)]
    broken.append(intact[:-1] + bytes([intact[-1] ^ 0xFF]))
    for data in broken:
        actual = records(data)
        assert actual[-1].problem
        assert [record.text for record in actual[:-1]] == (lines * 2)[: len(actual) - 1]


@pytest.mark.parametrize("compress", [gzip.compress, compress_zstd])
@pytest.mark.slow
def test_a_small_file_cannot_fill_the_memory(compress: Compress, monkeypatch: pytest.MonkeyPatch) -> None:
    """A hostile file of some kilobytes may decompress to gigabytes, so a line is never read as a whole."""
    monkeypatch.setattr(reader, "MIN_RECORD_CHARS", 1 << 20)
    data = compress(b"x" * (64 << 20) + b"\n{}")
    tracemalloc.start()
    actual = records(data)
    peak_bytes = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert [bool(record.problem) for record in actual] == [True, False]
    assert peak_bytes < 16 << 20


LINES = b'{"key":"a","value":1}\n\n {"key":"b","value":"[\\"{"}\r\n{"key":"c","value":3}'
ETCD = (  # of etcdctl 3.5
    b'{"header":{"cluster_id":15118495548433857066,"member_id":13668033151171901709,"revision":6,"raft_term":2},"kvs":['
    b'{"key":"YQ==","create_revision":4,"mod_revision":4,"version":1},'
    b'{"key":"Yg==","create_revision":2,"mod_revision":2,"version":1,"value":"dGV4dA=="}],'
    b'"count":2}\n'
)
GATEWAY = re.sub(rb":([0-9]+)", rb':"\1"', ETCD)
CONSUL = b'[\n\t{\n\t\t"key": "a",\n\t\t"flags": 0,\n\t\t"value": ""\n\t},\n\t{"key": "b", "flags": 7, "value": "dGV4dA=="}\n]\n'
CONSUL_API = (
    b'[{"LockIndex":0,"Key":"a","Flags":0,"Value":null,"CreateIndex":5,"ModifyIndex":5},'
    b'{"LockIndex":0,"Key":"b","Flags":7,"Value":"dGV4dA==","CreateIndex":6,"ModifyIndex":6}]'
)
ENTRIES = [
    {"key": "a", "value": "text", "version": VERSION, "expires_at": None},
    {"key": "\u00e9 ]}", "value": {"n": [1, {"{": "]"}]}},
    {"key": "bytes", "value_base64": "AP8="},
]
KVCORE_EXPORT = "".join(json.dumps(entry, ensure_ascii=False, separators=(",", ":")) + "\n" for entry in ENTRIES)
INDENTED = b'{\n  "key": "a",\n  "value": 1\n}\n{\n  "key": "b", "value": [2]}'
LONG = b'{"key":"a","value":"' + b"x" * 900 + b'"}'


@pytest.mark.parametrize(
    "data",
    [
        KVCORE_EXPORT.encode(),
        json.dumps(ENTRIES, separators=(",", ":")).encode(),
        json.dumps(ENTRIES, indent=2).encode(),
        "\n".join(json.dumps(entry, indent=2) for entry in ENTRIES).encode(),
        codecs.BOM_UTF8 + KVCORE_EXPORT.encode(),
        KVCORE_EXPORT.replace("\n", "\r").encode(),
        KVCORE_EXPORT.rstrip().encode(),
        KVCORE_EXPORT.replace("\n", "\r\n").encode() + b"\r\n \r\n",
    ],
    ids=["lines", "jq -s", "jq -s, indented", "jq", "mark", "CR", "no last line end", "blank lines"],
)
def test_an_edited_export_has_the_same_values(data: bytes) -> None:
    """Editors and programs change the layout of an export, which is no part of a value."""
    assert read_values(data) == {"a": b'"text"', "\u00e9 ]}": b'{"n":[1,{"{":"]"}]}', "bytes": b"\x00\xff"}


@pytest.mark.parametrize(
    "data", [ETCD, GATEWAY, CONSUL, CONSUL_API], ids=["etcdctl", "gateway", "consul", "consul API"]
)
def test_exports_of_other_stores_are_recognized(data: bytes) -> None:
    """This includes numbers written as text, and empty values, which are left out or null."""
    assert read_values(data) == {"a": b"", "b": b"text"}


def test_only_entries_of_etcd_and_consul_are_decoded() -> None:
    """Plain text may be valid base64, so all members that these programs write must be there."""
    assert read_values(b'[{"key":"a","value":"test"},{"key":"b","value":"text"}]') == {"a": b'"test"', "b": b'"text"'}


@pytest.mark.parametrize(
    ("data", "numbers"), [(LINES, [1, 3, 4]), (ETCD, [1, 2]), (CONSUL, [1, 2]), (INDENTED, [1, 2])]
)
def test_the_result_does_not_depend_on_the_buffer(
    monkeypatch: pytest.MonkeyPatch, data: bytes, numbers: list[int]
) -> None:
    """A buffer may end within an entry; lines have the numbers that an editor shows."""
    intact = records(data)
    assert [record.number for record in intact] == numbers
    assert not any(record.problem for record in intact)
    for size in range(data.index(intact[0].text.encode()) + 1, len(data)):
        monkeypatch.setattr(reader, "_CHUNK_CHARS", size)
        assert records(data) == intact


@pytest.mark.parametrize("data", [ETCD, CONSUL], ids=["etcd", "consul"])
def test_an_array_that_ends_early_has_a_problem(data: bytes) -> None:
    """Wherever it ends, the complete entries are read."""
    intact = records(data)
    for end in range(data.index(b"[") + 1, data.rindex(b"]")):
        actual = records(data[:end])
        assert actual[-1].problem, data[:end]
        assert actual[:-1] == intact[: len(actual) - 1]


@pytest.mark.parametrize(
    ("data", "problems"),
    [
        (b"", []),
        (b'{"header":{"revision":1}}\n', []),
        (b"[]\n", []),
        (CONSUL + CONSUL, [False, False, True]),
        (LINES.decode().encode("utf-16"), [True]),
        (LINES[:22] + LONG + b"\n" + LINES[:22] + LONG, [False, True, False, True]),
        (b"[" + LINES[:21] + b"," + LONG, [False, True, True]),
        (b"[" + LONG + b"," + LINES[:21] + b"]", [True, False]),
        (b"[" + LINES[:21] + b",nonsense]", [False, True]),
    ],
)
def test_everything_that_is_not_read_is_a_problem(
    monkeypatch: pytest.MonkeyPatch, data: bytes, problems: list[bool]
) -> None:
    """This includes data after an array, and records that are too long."""
    monkeypatch.setattr(reader, "MIN_RECORD_CHARS", 400)
    monkeypatch.setattr(reader, "_CHUNK_CHARS", 200)
    assert [bool(record.problem) for record in records(data)] == problems


@pytest.mark.parametrize("key", ["k", 'a "b"\\\n\x01', "é🗝️\u2028"], ids=ascii)
@pytest.mark.parametrize(
    ("data", "media_type"),
    [(text, JSON) for text in (b"1.0", b"1e999", b" 1", b"1\n", b'{"a":\n1}', b"[\r]", b'"\xe2\x80\xa8\\u00e9\\/"')]
    + [(b"", JSON), (b"", "text/plain"), (b"\x00\xff\n", "image/png"), (b"1", "text/plain; charset=latin-1")],
)
def test_a_key_round_trips_through_its_line(key: str, data: bytes, media_type: str) -> None:
    """Value, media type, version and expiry are unchanged, to the last byte."""
    for expires_at in (None, datetime(2030, 1, 2, 3, 4, 5, 678000, UTC)):
        line = encode_line(key, Value(data=data, media_type=media_type, version=VERSION, expires_at=expires_at))
        assert line.index(b"\n") == len(line) - 1
        assert parse_item(line[:-1].decode()) == ImportItem(key, data, media_type, VERSION, expires_at)


def test_a_line_has_the_documented_format() -> None:
    """JSON is included as it was written, so that people and other programs can read it."""
    value = Value(data=b'{ "b": 1.0e0 }', media_type=JSON, version=VERSION)
    line = f'{{"key":"k","value":{{ "b": 1.0e0 }},"media_type":"{JSON}","version":"{VERSION}","expires_at":null}}\n'
    assert encode_line("k", value).decode() == line
    assert parse_item(' { "value" : [1, 2] , "key" : "k" } ') == ImportItem("k", b"[1, 2]", JSON)
    assert parse_item('{"key":"k","value_base64":"AP8="}') == ImportItem("k", b"\x00\xff", "application/octet-stream")


@pytest.mark.parametrize(
    "line",
    [
        '{"key":"k","value":1',
        '{"key":"k"}',
        '{"key":"k","value":1,"value_base64":"AA=="}',
        '{"key":1,"value":1}',
        '{"key":"k","value_base64":"?"}',
        '{"key":"k","value":1,"media_type":"text/plain"}',
        '{"key":"k","value":1,"expires_at":"2030-01-01T00:00:00"}',
        '{"key":"k","value":1,"id":5,"expires_at":"soon"}',
        '{"key":"k","value":"\udcff"}',
        '{"key":"k","value":1}{"key":"l","value":1}',
        '{"key":"k","value":' + "[" * 1_000_000 + "]" * 1_000_000 + "}",  # Python recurses until its stack is full
        "[1]",
        "nonsense",
    ],
    ids=lambda line: ascii(line[:60]),
)
def test_an_invalid_entry_is_refused(line: str) -> None:
    """What is truncated, of a wrong type or not UTF-8 must not be imported."""
    with pytest.raises(RequestError):
        parse_item(line)


@pytest.mark.parametrize(
    ("format_", "line"),
    [("etcd", '{"key":"a","value":"dGV4dA=="}'), ("consul", '{"key":"a","value":"?"}'), ("consul", '{"key":"a"}')],
)
def test_an_entry_that_lacks_the_base64_of_its_format_is_refused(format_, line):
    with pytest.raises(RequestError, match=r"--format plain|is missing"):
        parse_item(line, format_=format_)
