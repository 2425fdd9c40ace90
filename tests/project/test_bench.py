"""The benchmark's accounting, guard and reports."""

from __future__ import annotations

import re
import socket
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from random import Random

import msgspec
import pytest

from bench import guard, instructions, report
from bench.client import LoadStats, percentile, request, run_load, send
from bench.context import BenchContext
from bench.goals import Goal
from bench.measure import Sample
from bench.results import Result
from bench.ycsb import Zipfian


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
    goal = Goal("GET", "p99_ms", 5, is_maximum=True)
    runs = [[Sample({"p99_ms": 4})], [Sample({"p99_ms": 6})], [Sample({"p99_ms": 4}, errors=1)], []]
    assert list(map(goal.evaluate, runs)) == ["met", "not met", "not met (errors)", "not measured"]


def test_the_page_takes_every_part_and_sums_up_the_systems(tmp_path: Path) -> None:
    """docs/understand/performance.md has the markers of all parts. Only its summary is not folded."""
    page = tmp_path / "performance.md"
    page.write_bytes((Path(__file__).parents[2] / "docs/understand" / page.name).read_bytes())
    parts = ["goals", "ycsb", "values", "writes", "connections", "transactions", "clients", "stores", "changes"]
    parts += ["applications", "queue"]
    systems = Result("systems", "here", False, [], [Sample({"per_s": 4321}, system="etcd", case="PUT")])
    report.publish([systems, *(Result(part, "here", False, [], []) for part in parts)], page)
    unfolded = re.sub(r"<details>.*?</details>", "", page.read_text(encoding="utf-8"), flags=re.DOTALL)
    assert re.search(r"\| etcd +\| – +\| – +\| 4,321 ", unfolded)
    assert "| errors |" not in unfolded


def test_publishing_keeps_handwritten_text(tmp_path: Path) -> None:
    """Only the text between the markers of a saved part changes."""
    page = tmp_path / "performance.md"
    before, after = "before\n<!-- begin ycsb -->\n", "<!-- end ycsb -->\nafter\n"
    page.write_text(f"{before}outdated\n{after}")
    report.publish([Result("ycsb", "here", False, [], [Sample({"per_s": 1234}, system="etcd", case="A")])], page)
    text = page.read_text(encoding="utf-8")
    assert (text.startswith(before), text.endswith(after)) == (True, True)
    assert "1,234" in text
    assert "outdated" not in text
    assert (tmp_path / "performance" / "ycsb.svg").exists()
