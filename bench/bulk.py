"""The part of the benchmark that compares work on many keys with etcd, over etcd's native gRPC interface."""

import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Final

from bench.context import BenchContext
from bench.data import BATCH, make_value
from bench.load import request
from bench.measure import HOT_KEYS, Sample, compare_cpu, precise_cpu_s, wait_until_idle
from bench.systems import Embedded, Etcd, System, start_available
from bench.watchers import END_OF_DELIVERY, Watchers, build_etcd_watch
from deploy.servers import ServerError
from deploy.servers.group import find_executable
from kvcore.client import Client
from kvcore.model import JSON

_KEYS: Final = 100_000
_WATCHERS: Final = 1000
_PREFIX: Final = "bulk/"
_WATCHED_PREFIX: Final = "watched/"
_DEFERRED_WORK_S: Final = 0.2
"""etcd writes changes to its database up to 100 ms after it has acknowledged them: see `--backend-batch-interval`."""


class _BulkNode(Embedded):
    """An embedded node, through the Python client."""

    def start(self) -> None:
        super().start()
        self._client = self._stack.enter_context(Client(self.url))

    def put_page(self, keys: list[str]) -> int:
        return len(self._client.put_many(dict.fromkeys(keys, make_value().encode()), media_type=JSON))

    def list_page(self, keys: list[str]) -> int:
        return len(self._client.page(start=keys[0], end=f"{keys[-1]}~", values=True).items)

    def delete_prefix(self, prefix: str) -> int:
        return self._client.delete_prefix(prefix).deleted

    def build_watch(self, prefix: str) -> bytes:
        return request("GET", f"/changes?prefix={prefix}&values=true").with_header("Accept", "text/event-stream").wire


class _BulkEtcd(Etcd):
    """One etcd member, through etcdctl."""

    def start(self) -> None:
        self._etcdctl = find_executable("etcdctl", package="etcd-client")
        super().start()

    def put_page(self, keys: list[str]) -> int:
        # A transaction has three paragraphs: conditions, operations, and the operations for a failed condition.
        escaped_value = make_value().replace('"', r"\"")
        puts = "".join(f'put -- {key} "{escaped_value}"\n' for key in keys)
        return self._call("txn", stdin=f"\n{puts}\n\n").count("OK")

    def list_page(self, keys: list[str]) -> int:
        # With `--limit` instead of an end, etcd would visit all the remaining keys for each page, to count them.
        return self._call("get", keys[0], f"{keys[-1]}~").count(make_value())

    def delete_prefix(self, prefix: str) -> int:
        return int(self._call("del", "--prefix", prefix))

    def build_watch(self, prefix: str) -> bytes:
        return build_etcd_watch(prefix)

    def _call(self, *arguments: str, stdin: str = "") -> str:
        command = [self._etcdctl, f"--endpoints={self.url}", "--command-timeout=60s", *arguments]
        return subprocess.check_output(command, input=stdin, text=True, env={})  # without the user's ETCDCTL_ variables


_BulkSystem = _BulkNode | _BulkEtcd


def bulk(context: BenchContext, stack: ExitStack, runs: range) -> Iterator[Sample]:
    """Batches, listings, deletions by prefix and 1,000 watchers, compared with etcd over gRPC."""
    for run in runs:
        # Each run has new servers, because both systems keep deleted values, and their stores would grow.
        with stack.enter_context(ExitStack()) as servers:
            node, etcd = _BulkNode(context, servers), _BulkEtcd(context, servers)
            if len(start_available([etcd, node])) < 2:
                return

            # `zip` lets the two systems take turns, case by case.
            for (case, ours), (_, theirs) in zip(_run_cases(node), _run_cases(etcd), strict=True):
                figures = compare_cpu(ours["cpu_us"], theirs["cpu_us"])
                if "delivery_s" in ours:
                    figures["delivery_s"] = ours["delivery_s"]
                    figures["reference_delivery_s"] = theirs["delivery_s"]
                    figures["ratio"] = theirs["delivery_s"] / ours["delivery_s"]
                yield Sample(figures).with_labels(node, f"{case} ÷ {etcd.name}", run)


def _run_cases(system: _BulkSystem) -> Iterator[tuple[str, dict[str, float]]]:
    """Yield the name and the figures of each case."""
    key_count, watcher_count = (5 * BATCH, 50) if system.context.quick else (_KEYS, _WATCHERS)
    pages = [_make_page(_PREFIX, first) for first in range(0, key_count, BATCH)]
    system.load(HOT_KEYS)  # warm-up

    # These cases report no time, because most of etcd's time would be the starts of etcdctl.
    for case, work in (
        ("batch put", lambda: sum(map(system.put_page, pages))),
        ("listing with values", lambda: sum(map(system.list_page, pages))),
        ("deletion by prefix", lambda: system.delete_prefix(_PREFIX)),
    ):
        cpu_us, _ = _measure(system, work, key_count)
        yield case, {"cpu_us": cpu_us}

    yield f"{BATCH:,} keys to {watcher_count:,} watchers", _measure_delivery(system, watcher_count)


def _measure_delivery(system: _BulkSystem, watcher_count: int) -> dict[str, float]:
    def deliver(keys: list[str]) -> int:
        written = system.put_page([*keys[:-1], keys[-1] + END_OF_DELIVERY])
        watchers.receive(min_bytes=written * system.size)
        return written * watcher_count

    with ExitStack() as stack:
        watchers = Watchers(stack, system.port, system.build_watch(_WATCHED_PREFIX), watcher_count)
        deliver([f"{_WATCHED_PREFIX}ready"])  # afterwards, every watcher has caught up

        page = _make_page(_WATCHED_PREFIX, 0)
        cpu_us, seconds = _measure(system, lambda: deliver(page), BATCH * watcher_count)
        if _WATCHED_PREFIX.encode() in watchers.read_rest():
            raise ServerError(f"{system.name} sent further keys after the last key of the batch")

    wait_until_idle(system)
    return {"cpu_us": cpu_us, "delivery_s": seconds}


def _measure(system: System, work: Callable[[], int], key_count: int) -> tuple[float, float]:
    """Return the server's CPU time per key in µs, and the duration in seconds. `work` returns its number of keys."""
    _settle(system)
    cpu_before_s, started_at = precise_cpu_s(system.server), time.perf_counter()
    handled = work()
    seconds = time.perf_counter() - started_at
    if handled != key_count:
        raise ServerError(f"{system.name} handled {handled:,} of {key_count:,} keys")

    _settle(system)
    return (precise_cpu_s(system.server) - cpu_before_s) * 1e6 / key_count, seconds


def _settle(system: System) -> None:
    time.sleep(_DEFERRED_WORK_S)  # no request shows when that work has begun
    wait_until_idle(system)


def _make_page(prefix: str, first: int) -> list[str]:
    return [f"{prefix}{number:08}" for number in range(first, first + BATCH)]
