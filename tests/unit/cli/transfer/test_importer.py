"""Imports: each line is written, skipped or kept as failed, also when the import was interrupted."""

import gzip
import json
import os
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from threading import Barrier, Event

import httpx
import msgspec
import pytest

from kvcore.backends.authenticator import UNRESTRICTED, Grant, Scope
from kvcore.cli._transfer import _format_import_summary
from kvcore.cli.transfer import request_size, writer
from kvcore.cli.transfer.dry_run import DryRunWriter
from kvcore.cli.transfer.entries import ImportItem
from kvcore.cli.transfer.importer import Importer, ImportOptions, ImportSummary
from kvcore.cli.transfer.reader import Source
from kvcore.cli.transfer.store_address import StoreAddress
from kvcore.cli.transfer.writer import ItemWriter
from kvcore.client import Limits
from kvcore.errors import ConditionFailedError, ForbiddenError, RequestError, SettingsError, UnavailableError
from kvcore.model import JSON
from kvcore.system.page_size import PageSize
from tests.support.fake_node import problem
from tests.unit.cli.transfer.memory_node import MemoryNode, make_client

NOW = datetime(2030, 1, 1, tzinfo=UTC)
OLD, NEW = "0198f3a7c2d10000a1b2c3d4", "0298f3a7c2d10000a1b2c3d4"


@pytest.fixture
def node() -> MemoryNode:
    """Return a node without keys."""
    return MemoryNode()


class ImportRunner:
    """Imports a file into a node, as the command does."""

    def __init__(self, node: MemoryNode, folder: Path) -> None:
        self.path = folder / "input.jsonl"
        self.failed = folder / "failed.jsonl"
        self.progress = folder / "progress"
        self.first_reason = ""
        self._node = node

    def __call__(
        self,
        data: bytes | None = None,
        *,
        resume: bool = False,
        on_progress: Callable[[ImportSummary], object] = lambda summary: None,
        **options: object,
    ) -> ImportSummary:
        """Import the file; `data`: its new contents."""
        if data is not None:
            self.path.write_bytes(data)
        import_options = ImportOptions(**options)  # type: ignore[arg-type]  # as the test gives them
        with Source(str(self.path)) as source, make_client(self._node) as client:
            job = Importer(
                source,
                import_options,
                self.failed,
                self.progress,
                store=StoreAddress(),
                resume=resume,
                now_s=NOW.timestamp,
            )
            summary = job.run(
                ItemWriter(client, keep_versions=import_options.keep_versions, overwrite=import_options.overwrite),
                on_progress,
            )
        self.first_reason = job.first_reason
        return summary

    def failures(self) -> list[int]:
        """Return the numbers of the failed lines."""
        lines = self.failed.read_bytes().splitlines() if self.failed.exists() else []
        return [json.loads(line)["failed_line"] for line in lines]


@pytest.fixture
def run(node: MemoryNode, tmp_path: Path) -> ImportRunner:
    """Return a function that imports a file."""
    return ImportRunner(node, tmp_path)


def line(key: str, **members: object) -> bytes:
    """Return a line for a key."""
    return json.dumps({"key": key, "value": 1, **members}).encode() + b"\n"


def lines(count: int) -> bytes:
    """Return lines for keys that begin with k."""
    return b"".join(line(f"k{number}") for number in range(count))


def test_values_are_written_unchanged(node: MemoryNode, run: ImportRunner) -> None:
    """JSON keeps its digits and white space, bytes their media type; nothing else is left in the folder."""
    acks: list[str | None] = []
    node.on_request = lambda request: acks.append(request.url.params.get("ack"))
    summary = run(
        b'{"key":"a","value":{"n":1.0}}\n'
        b'{"key":"b","value_base64":"IDEg","media_type":"application/json"}\n'
        b'{"key":"c","value_base64":"AP8=","media_type":"image/png"}\n',
        overwrite=True,
    )
    assert {key: (value.data, value.media_type) for key, value in node.entries.items()} == {
        "a": (b'{"n":1.0}', JSON),
        "b": (b" 1 ", JSON),
        "c": (b"\x00\xff", "image/png"),
    }
    assert summary.read == 3
    assert summary.written == 3
    assert summary.failed == 0
    assert summary.bytes == 3 + 9 + 3 + 2
    assert list(run.path.parent.iterdir()) == [run.path]
    assert acks == ["stored"]  # what is only queued could still fail, and nobody would know


def test_a_failed_line_is_kept_and_affects_no_other(node: MemoryNode, run: ImportRunner) -> None:
    """A line fails if it cannot be read, or is refused, alone or with its whole batch."""
    node.invalid_keys, node.forbidden_keys = {"invalid"}, {"secret/1"}
    data = [line("a"), b"{nonsense\n", b"\n", line("invalid"), line("secret/1"), b'{"key":"\xff"}\n', line("c")]
    summary = run(b"".join(data) + b'{"key":"d"')
    assert sorted(node.entries) == ["a", "c"]
    assert summary.read == 7
    assert summary.written == 2
    assert summary.failed == 5
    assert run.failures() == [2, 4, 5, 6, 8]
    with pytest.raises(SettingsError, match=str(run.failed)):
        run(line("a"))  # it would replace the failed lines


@pytest.mark.parametrize("layout", [b"%s%s\n%s", b"[%s,%s,%s]"], ids=["lines", "array"])
@pytest.mark.parametrize(
    "entry",
    [
        line("bad", expires_at="9999-12-31T23:59:59-05:00").strip(),
        b'{"key":"bad","value":[False,"\\"}",{"key":"inner","value":1}],}',
        b'{"key":"bad","value":"a\tb"}',
        b'{"key":%s}' % (b"9" * 5000),
    ],
    ids=["end of the calendar", "syntax", "tab", "long number"],
)
def test_a_bad_entry_fails_alone(node: MemoryNode, run: ImportRunner, layout: bytes, entry: bytes) -> None:
    """The entries after it are imported, and nothing inside it is taken for an entry."""
    run(layout % (line("a"), entry, line("b")))
    assert sorted(node.entries) == ["a", "b"]
    assert run.failures() == [2]


@pytest.mark.parametrize("entry", [b"[1]", b"[INFO] exporting", b"x" * (3 << 20)], ids=["array", "log", "large"])
def test_a_bad_first_line_fails_alone(node: MemoryNode, run: ImportRunner, entry: bytes) -> None:
    """The file does not count as an array, or as a file of another format."""
    run(entry + b"\n" + line("a"))
    assert list(node.entries) == ["a"]
    assert run.failures() == [1]


def test_failed_lines_can_be_imported(node: MemoryNode, run: ImportRunner) -> None:
    """The file of failed lines can be imported like any other, whatever format the lines had."""
    node.invalid_keys = {"e"}
    etcd = '{"key":"ZQ==","value":"MQ==","create_revision":1,"mod_revision":1,"version":1}'
    run(f'{etcd}\n{{"key":"YQ==","value":"MQ=="}}\n'.encode() + b'"\xff"\n', format="etcd")
    failed = run.failed.read_bytes()
    run.failed.unlink()
    node.invalid_keys = set()
    summary = run(failed)
    assert summary.written == 1
    assert summary.failed == 1
    assert run.failures() == [3]
    assert {key: value.data for key, value in node.entries.items()} == {"a": b"1", "e": b"1"}
    assert failed.endswith(run.failed.read_bytes())


@pytest.mark.parametrize(
    ("prefixes", "key"),
    [
        (["old/", ""], "old/a"),
        (["old/", "old/"], "old/a"),
        (["old/", "", ""], "old/a"),
        (["old/", "new/", ""], "new/a"),
        (["", "old/"], "old/a"),
    ],
)
def test_a_failed_line_keeps_its_prefix(node: MemoryNode, run: ImportRunner, prefixes: list[str], key: str) -> None:
    """Each import reads the failed lines of the previous import, and the line fails in all imports but the last."""
    node.invalid_keys = {"a", "old/a", "new/a"}
    data = line("a")
    for prefix in prefixes[:-1]:
        run(data, prefix=prefix)
        data = run.failed.read_bytes()
        run.failed.unlink()
    assert ("prefix" in json.loads(data)) == bool(prefixes[0])  # without one, the line is as in earlier releases

    node.invalid_keys = set()
    run(data, prefix=prefixes[-1])

    assert list(node.entries) == [key]


def test_a_file_without_valid_entries_is_refused(node: MemoryNode, run: ImportRunner) -> None:
    """It has probably another format; nothing is sent, and no file is left."""
    for data in (b'{"a":"test","b":{"n": 1}}', b'[{"id":1,"name":"x"}]', b"[1,2]", b"SQLite format 3\0", b"a,b\n1,2\n"):
        with pytest.raises(SettingsError, match="the first one"):
            run(data)
    assert node.requests == []
    assert list(run.path.parent.iterdir()) == [run.path]


@pytest.mark.parametrize("between", [1, 1500])
def test_the_last_value_of_a_key_wins(node: MemoryNode, run: ImportRunner, between: int) -> None:
    """A key may be in a file twice, in the same batch or in another one that would be sent at the same time."""
    overtaken = Event()

    def delay_the_first(request: httpx.Request) -> None:
        if b'"value":"old"' in request.content:
            assert not overtaken.wait(0.5)  # time for a batch that must not come yet
        else:
            overtaken.set()

    node.on_request = delay_the_first
    assert run(line("a", value="old") + lines(between) + line("a", value=2)).written == between + 2
    assert node.entries["a"].data == b"2"


def test_a_key_expires_when_it_would_have(node: MemoryNode, run: ImportRunner) -> None:
    """The time is kept to the millisecond; keys that have expired are skipped."""
    times = {"later": 90.5, "soon": 0.2, "now": 0, "past": -5}
    summary = run(b"".join(line(key, expires_at=(NOW + timedelta(seconds=s)).isoformat()) for key, s in times.items()))
    expected = {key: NOW + timedelta(seconds=times[key]) for key in ("later", "soon")}
    assert {key: value.expires_at for key, value in node.entries.items()} == expected
    assert summary.written == 2
    assert summary.skipped.expired == 2
    assert summary.failed == 0


def test_other_members_are_dropped_and_counted(node: MemoryNode, run: ImportRunner) -> None:
    """This includes members whose names mean something in the exports of kvctl, etcd or Consul."""
    data = b'{"header":{},"key":"a","value":1.10}\n' + line("b", id=5, version=3) + line("c", id=5, flags=0)
    assert run(data).dropped == {
        "members 'header'": 1,
        "members 'id'": 2,
        "members 'version'": 1,
        "members 'flags'": 1,
    }
    assert {key: value.data for key, value in node.entries.items()} == {"a": b"1.10", "b": b"1", "c": b"1"}
    assert run(line("d", **dict.fromkeys("abcdefghijklm"))).dropped["other members"] == 3


def test_an_object_with_flags_is_not_always_from_consul(node: MemoryNode, run: ImportRunner) -> None:
    """In the format `plain`, its value stays text, even if it is valid base64."""
    run(b'{"key":"a","value":"abcd","flags":0,"id":1}', format="plain")
    assert node.entries["a"].data == b'"abcd"'


def test_versions_can_be_kept(node: MemoryNode, run: ImportRunner) -> None:
    """A newer version on the node stays, and a line without a version fails."""
    node.put("newer", b"0", version=NEW)
    expires_at = NOW + timedelta(days=1)
    data = line("a", version=OLD, expires_at=expires_at.isoformat()) + line("newer", version=OLD) + line("none")
    summary = run(data, keep_versions=True)
    assert node.entries["a"].version == OLD
    assert node.entries["a"].expires_at == expires_at
    assert node.entries["newer"].data == b"0"
    assert node.entries["newer"].version == NEW
    assert summary.written == 1
    assert summary.skipped.newer == 1
    assert run.failures() == [3]


def test_exports_of_etcd_and_consul_can_be_imported(node: MemoryNode, run: ImportRunner) -> None:
    """An element that cannot be read affects no other, and what kvcore does not have is counted."""
    bad = b'{"key":1,"value":""},{"key":"x","value":"?","flags":0},"text",7'
    data = b'[{\n\t\t"key": "a","flags":7,"value":"MQ=="},%s,{"key":"b","flags":0,"value":""}]' % bad
    summary = run(data, prefix="consul/", format="consul")
    assert summary.written == 2
    assert summary.dropped == {"flags": 1}
    assert run.failures() == [2, 3, 4, 5]
    assert {key: value.data for key, value in node.entries.items()} == {"consul/a": b"1", "consul/b": b""}
    run.failed.unlink()
    revisions = b'"create_revision":1,"mod_revision":1,"version":1'
    etcd = b'{"header":{},"kvs":[{"key":"/w==",%s},{"key":"ZQ==",%s,"lease":0,"value":"MQ=="}]}' % (
        revisions,
        revisions,
    )
    assert run(etcd, media_type=JSON).dropped == {}
    assert node.entries["e"].data == b"1"
    assert node.entries["e"].media_type == JSON
    assert run.failures() == [1]  # its key is not UTF-8


def test_a_dry_run_refuses_what_a_node_would() -> None:
    """Limits, keys, values, media types, expiry and versions are checked as a node does."""
    limits = Limits(max_key_bytes=10, max_value_bytes=100)
    good = ImportItem("k", b"1", JSON, version=OLD)
    replace = msgspec.structs.replace
    bad = [
        replace(good, key=""),
        replace(good, key="a\0"),
        replace(good, key="ключи!"),
        replace(good, value=b"1" * 101),
        replace(good, value=b'{"a":1,"a":2}'),
        replace(good, value=b"1e999"),
        replace(good, media_type="none"),
        replace(good, expires_at=datetime(2999, 1, 1, tzinfo=UTC)),
        replace(good, version="1"),
        replace(good, version="f" * 24),
        replace(good, version="f" * 24 + OLD),
        replace(good, version=OLD + "f" * 24),
    ]
    results = DryRunWriter(limits, UNRESTRICTED, keep_versions=True, now_s=NOW.timestamp)([good, *bad])
    assert results[0] == "written"
    assert all(isinstance(result, RequestError) for result in results[1:]), results


@pytest.mark.parametrize(
    ("scopes", "prefixes", "may_write"),
    [
        ((), ("",), False),
        (("read",), ("",), False),
        (("read",), ("a/",), False),
        (("admin",), ("",), False),
        (("write",), (), False),
        (("write",), ("kvcore/a/",), False),
        (("write",), ("a/",), True),
        (("write",), ("kvcore/a/", "shop/"), True),
        (("write", "admin"), ("kvcore/a/",), True),
    ],
)
def test_a_dry_run_blames_entries_only_if_the_token_may_write_some_key(
    scopes: tuple[Scope, ...], prefixes: tuple[str, ...], may_write: bool
) -> None:
    """Otherwise it stops. Like the import, it needs no permission while there is nothing to write."""
    limits = Limits(max_key_bytes=10, max_value_bytes=100)
    check = DryRunWriter(limits, Grant("job", frozenset(scopes), prefixes), keep_versions=False)
    items = [ImportItem("other", b"1", JSON)]

    assert check([]) == []
    if may_write:
        assert [type(result) for result in check(items)] == [ForbiddenError]
    else:
        with pytest.raises(ForbiddenError):
            check(items)


@pytest.fixture
def largest_requests(monkeypatch: pytest.MonkeyPatch) -> None:
    """Send each batch in one request, however slow this machine is."""
    size = PageSize(start=2 << 20, minimum=2 << 20, maximum=2 << 20)
    monkeypatch.setattr(writer, "create_request_size", lambda: size)


@pytest.mark.parametrize(("seconds_per_mib", "largest_kib"), [(0.01, 1024), (4.0, 256)])
def test_requests_start_small_and_follow_the_speed_of_the_node(
    node: MemoryNode, seconds_per_mib: float, largest_kib: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A request that is too large would time out, and so would each of its retries."""
    sizes: list[int] = []
    node.on_request = lambda request: sizes.append(len(request.content))
    timed = partial(PageSize, clock=lambda: seconds_per_mib * sum(sizes) / (1 << 20))
    monkeypatch.setattr(request_size, "PageSize", timed)
    items = [ImportItem(f"k{number}", b'"%b"' % (b"x" * 10_000), JSON) for number in range(200)]

    with make_client(node) as client:
        assert ItemWriter(client, keep_versions=False)(items) == ["written"] * len(items)

    assert max(sizes) == pytest.approx(largest_kib << 10, rel=0.05)


def test_a_failed_condition_without_its_key_ends_the_import() -> None:
    """A proxy may have shortened the response. Sending the transaction again would never end."""
    responses = [problem(412, "condition-failed")]

    with make_client(lambda request: responses.pop()) as client, pytest.raises(ConditionFailedError):
        ItemWriter(client)([ImportItem("k", b"1", JSON)])


def test_the_first_transaction_has_few_keys(node: MemoryNode) -> None:
    """A key with a history locks up to 102 rows, and a transaction that times out makes no progress."""
    counts: list[int] = []
    node.on_request = lambda request: counts.append(len(json.loads(request.content)["operations"]))

    with make_client(node) as client:
        ItemWriter(client)([ImportItem(f"k{number}", b"1", JSON) for number in range(1000)])

    assert counts[0] <= 128
    assert sum(counts) == 1000


@pytest.mark.usefixtures("largest_requests")
def test_batches_are_limited_and_sent_at_the_same_time(node: MemoryNode, run: ImportRunner) -> None:
    """A batch has up to 1,000 keys or 2 MiB, and several are under way at once."""
    run(lines(2001))
    assert node.requests.count("/batch") == 3
    barrier = Barrier(2, timeout=60)
    node.on_request = lambda request: barrier.wait()
    assert run(b"".join(line(f"large{number}", value="x" * 500_000) for number in range(8))).written == 8
    assert node.requests.count("/batch") == 5


@pytest.mark.usefixtures("largest_requests")
@pytest.mark.parametrize("error", [httpx.ConnectError("gone"), KeyboardInterrupt()])
def test_an_interrupted_import_can_be_resumed(node: MemoryNode, run: ImportRunner, error: BaseException) -> None:
    """What was written is not sent again, and counts and failed lines are those of both runs together."""
    data = lines(4500).splitlines(keepends=True)
    data[10] = data[4000] = b"no\n"
    first_batch_keys = {json.loads(data[number])["key"] for number in (0, 1000)}

    def fail_after_two_batches(request: httpx.Request) -> None:
        # Batches are sent at the same time, so a later one can arrive first.
        if json.loads(request.content)["operations"][0]["key"] not in first_batch_keys:
            raise error

    node.on_request = fail_after_two_batches
    with pytest.raises(UnavailableError if isinstance(error, httpx.HTTPError) else KeyboardInterrupt):
        run(b"".join(data))
    node.on_request = lambda request: None
    first = set(node.entries)
    assert 0 < len(first) < 2500
    with run.failed.open("ab") as file:
        file.write(b'{"failed_line":1500,"rea')  # a killed process has written more than the progress says
    node.entries.clear()
    summary = run(resume=True)
    assert len(first | set(node.entries)) == 4498
    assert first & set(node.entries) == set()
    assert summary.read == 4500
    assert summary.written == 4498
    assert summary.failed == 2
    assert run.failures() == [11, 4001]
    assert not run.progress.exists()


def test_a_failed_line_that_cannot_be_kept_ends_the_import(run: ImportRunner, tmp_path: Path) -> None:
    """On a full disk, for example; the line is kept and counted when the import is resumed."""
    run.failed = tmp_path / "none" / "failed.jsonl"
    with pytest.raises(SettingsError):
        run(line("a") + b"no\n" + line("b"))
    run.failed.parent.mkdir()
    summary = run(resume=True)
    assert summary.read == 3
    assert summary.written == 2
    assert summary.failed == 1
    assert run.failures() == [2]


def test_a_resumed_import_knows_the_first_reason(run: ImportRunner) -> None:
    """The entry has failed before the interruption, and a later entry fails for another reason."""

    def interrupt(_: ImportSummary) -> None:
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        run(b'{"value": 1}\n' + lines(1500) + b"no\n", on_progress=interrupt)
    run(resume=True)

    first, second = (json.loads(line)["reason"] for line in run.failed.read_bytes().splitlines())
    assert run.first_reason == first != second


def test_an_import_resumes_only_with_the_same_file_and_options(node: MemoryNode, run: ImportRunner) -> None:
    """Otherwise lines would be skipped without being imported."""
    data = lines(3000) + b"no\n"
    with node.expect_failure(httpx.ConnectError("gone"), after=1):
        run(data)
    with pytest.raises(SettingsError):
        run(resume=True, prefix="other/")
    for path, content in (
        (run.progress, b"{}"),
        (run.path, data + line("more")),
    ):
        before, mtime_ns = path.read_bytes(), path.stat().st_mtime_ns
        path.write_bytes(content)
        with pytest.raises(SettingsError):
            run(resume=True)
        path.write_bytes(before)
        os.utime(path, ns=(mtime_ns, mtime_ns))
    assert run(resume=True).failed == 1


def test_progress_is_saved_before_the_first_line(run: ImportRunner) -> None:
    """A process may be killed at any time; without progress, resuming begins at the first line."""
    progress_exists: list[bool] = []
    run(line("a"), resume=True, on_progress=lambda summary: progress_exists.append(run.progress.exists()))
    assert progress_exists == [True]


def test_a_file_that_cannot_be_read_is_named(tmp_path: Path) -> None:
    """This includes a folder, and compressed data that ends at once."""
    (tmp_path / "cut.gz").write_bytes(gzip.compress(b"{}")[:10])
    for path in (tmp_path / "none", tmp_path, tmp_path / "cut.gz"):
        with pytest.raises(SettingsError, match=str(path)), Source(str(path)):
            pass


@pytest.mark.parametrize("latency_s", [0.6, 3.0])
def test_latency_does_not_keep_requests_small(
    node: MemoryNode, latency_s: float, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each request takes the same time, whatever its size."""
    requests: list[object] = []
    node.on_request = requests.append
    monkeypatch.setattr(request_size, "PageSize", partial(PageSize, clock=lambda: latency_s * len(requests)))
    items = [ImportItem(f"k{number}", b'"%b"' % (b"x" * 5000), JSON) for number in range(1000)]

    with make_client(node) as client:
        assert ItemWriter(client, keep_versions=False)(items) == ["written"] * len(items)

    assert len(requests) <= 8


def test_a_repeated_import_says_that_it_has_written_nothing(run: ImportRunner) -> None:
    """The key had its value already."""
    run(b'{"key": "a", "value": 1}\n')
    assert " 0 written and 1 already there (" in _format_import_summary(run(), dry_run=False)
