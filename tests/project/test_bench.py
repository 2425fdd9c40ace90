"""The benchmark's accounting, guard and reports."""

from __future__ import annotations

import re
import shutil
import socket
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from random import Random

import msgspec
import pytest

from bench import guard, instructions, publish, report
from bench.context import BenchContext
from bench.load import LoadStats, percentile, request, run_load, send
from bench.measure import Sample
from bench.parts import PARTS
from bench.results import Goal, Result
from bench.systems import ROOT
from bench.ycsb import Zipfian

SUMMARY = Path("docs/understand/performance.md")


def open_loop(statuses: list[int], *, requests: int, stall_s: float = 0) -> LoadStats:
    """Send 100 requests a second to a server that stalls on the first, sends these statuses and disconnects."""

    def serve() -> None:
        with listener.accept()[0] as connection:
            connection.recv(4096)
            time.sleep(stall_s)  # the stall under test
            for status in statuses:
                connection.sendall(b"HTTP/1.1 %d X\r\nContent-Length: 0\r\n\r\n" % status)
                connection.recv(4096)

    with socket.create_server(("127.0.0.1", 0)) as listener, ThreadPoolExecutor() as pool:
        pool.submit(serve)
        return run_load(listener.getsockname()[1], map(send, [request("GET", "/")] * requests), connections=1, rate=100)


def test_latency_counts_from_the_scheduled_time() -> None:
    """A stall adds to the latency of every request that was due meanwhile, and is not blamed on the generator."""
    stats = open_loop([200] * 10, requests=10, stall_s=0.3)
    assert stats.succeeded == 10
    for number, (latency_s, delay_s) in enumerate(zip(stats.latencies_s, stats.delays_s, strict=True)):
        assert latency_s - delay_s >= 0.3 - number / 100


def test_requests_are_not_sent_early() -> None:
    """A fast server does not raise the rate."""
    assert open_loop([200] * 10, requests=10).seconds >= 0.09


def test_wrong_statuses_and_lost_responses_are_errors() -> None:
    """Only the expected status is a success."""
    stats = open_loop([200, 202, 503], requests=4)
    assert (stats.succeeded, stats.errors, len(stats.latencies_s)) == (1, 3, 4)


def test_percentiles_use_the_nearest_rank() -> None:
    """Rounding errors do not move a percentile to the next value."""
    assert [percentile(range(1000, 0, -1), percent) for percent in (50, 99, 99.9)] == [500, 990, 999]


def test_popularity_follows_zipfs_law() -> None:
    """The most popular key is drawn about ten times as often as the tenth."""
    ranks = Zipfian(100, Random(1))
    counts = Counter(ranks.draw() for _ in range(50_000))
    assert set(counts) == set(range(100))
    assert counts[0] / counts[9] == pytest.approx(10**0.99, rel=0.1)


@pytest.mark.parametrize(("count", "passes"), [(500, True), (1099, True), (1100, False)])
def test_the_guard_fails_at_ten_percent_more(count: int, passes: bool) -> None:
    """One slower case is enough. A case without a baseline does not fail."""
    assert guard.check({"GET": count, "PUT": 1, "new": 1}, {"GET": 1000, "PUT": 1000}) is passes


@pytest.mark.parametrize(("is_same_platform", "passes"), [(True, False), (False, True)])
def test_the_guard_compares_only_counts_of_one_platform(
    is_same_platform: bool, passes: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """On another platform, it measures the commit of the baseline."""
    baseline = guard.Counts(guard.describe_platform() if is_same_platform else "another", {"GET": 1000})
    monkeypatch.setattr(guard, "BASELINE", tmp_path / "baseline.json")
    guard.BASELINE.write_bytes(msgspec.json.encode(baseline))
    monkeypatch.setattr(guard, "_git", lambda *_: "commit")
    monkeypatch.setattr(guard, "_measure_revision", lambda *_: guard.Counts(guard.describe_platform(), {"GET": 2000}))
    monkeypatch.setattr(instructions, "measure", lambda _: {"GET": 2000})
    assert guard.run(BenchContext(ExitStack(), 0, quick=False, only=[]), None) is passes


@pytest.mark.parametrize(("ci", "passes"), [("", True), ("true", False)])
def test_the_guard_skips_cases_except_in_ci(ci: str, passes: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """A missing server cannot hide a regression in CI."""
    monkeypatch.setenv("CI", ci)
    assert guard.check({}, {"GET": 1000}) is passes


def test_only_a_measurement_without_errors_meets_a_goal() -> None:
    """Fast refusals and skipped cases are not successes."""
    goal = Goal("reads", "", "p99_ms", 5, is_maximum=True)
    runs = [[Sample({"p99_ms": 4})], [Sample({"p99_ms": 6})], [Sample({"p99_ms": 4}, errors=1)], []]
    statuses = [goal.evaluate(Result("rates", "here", False, [], samples)) for samples in runs]
    assert statuses == ["met", "not met", "not met (errors)", "not measured"]


def test_the_pages_show_the_published_results() -> None:
    """Each part has its tables on the reference page, each goal has a result, and no block was edited by hand."""
    outdated = [page for page, text in publish.render_pages().items() if page.read_text(encoding="utf-8") != text]
    assert outdated == [], "run ./bench.sh publish"
    reference = (ROOT / publish.FOLDER).with_suffix(".md").read_text(encoding="utf-8")
    assert {match[2] for match in publish.BLOCK.finditer(reference)} == set(PARTS)
    assert "not measured" not in reference


def test_the_summary_has_no_number_written_by_hand() -> None:
    """Such a number would be wrong after the next run."""
    assert re.findall(r".*\d.*", publish.BLOCK.sub("", (ROOT / SUMMARY).read_text(encoding="utf-8"))) == []


def test_a_new_result_changes_the_summary_and_keeps_the_rest(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A goal that is now missed appears. The text, and the results of other parts, stay."""
    monkeypatch.setattr(report, "draw", lambda *_: None)  # charts take seconds
    shutil.copytree(ROOT / publish.FOLDER, tmp_path / publish.FOLDER)
    before = (ROOT / SUMMARY).read_text(encoding="utf-8")
    (page := tmp_path / SUMMARY.name).write_text(before, encoding="utf-8")
    goal = PARTS["rates"].goals[0]
    publish.publish([Result("rates", "here", False, [], [Sample({goal.figure: 4321}, case=goal.case)])], tmp_path)
    after = page.read_text(encoding="utf-8")
    old, new = ({match[2]: match[0] for match in publish.BLOCK.finditer(text)} for text in (before, after))
    assert [name for name in old if old[name] != new[name]] == ["requirements", "missed-goals"]
    assert "4,321 ms" in new["missed-goals"]
    assert publish.BLOCK.sub("", after) == publish.BLOCK.sub("", before)


def test_the_report_has_the_table_and_the_chart_of_a_part(tmp_path: Path) -> None:
    """It is written from the saved results alone."""
    report.save(Result("ycsb", "here", False, [], [Sample({"per_s": 1234}, system="etcd", case="A")]), tmp_path)
    report.write(tmp_path)
    assert "1,234" in (tmp_path / "report.md").read_text(encoding="utf-8")
    assert (tmp_path / "ycsb.svg").exists()
