"""The change feed: what it costs writers, how late its events are, and what watchers cost."""

from __future__ import annotations

import os
import random
import select
import signal
import socket
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, nullcontext
from functools import partial
from itertools import islice, permutations, takewhile
from statistics import median, quantiles
from threading import Condition, Event, Thread
from typing import Final

import psycopg

from bench.bulk import batches
from bench.context import BenchContext
from bench.data import BATCH, make_key
from bench.load import CONNECTIONS, percentile, request, run_load, send
from bench.measure import Method, Sample, cpu_s, memory_mb, repeat, wait_until_idle
from bench.systems import Embedded, Kvcore, Production, start_available
from deploy.servers import ServerError, ServerProcess
from deploy.servers.ports import HOST
from deploy.servers.process import wait_until

_WATCHERS: Final = 1000
_CHANGES_PER_S: Final = 10
_SAMPLE_DURATION_S: Final = 0.25
_TIMEOUT_S: Final = 30


class _Embedded(Embedded):
    def start(self) -> None:
        command = [sys.executable, "-m", "bench.changelog_toggle", "serve", f"--port={self.port}"]
        self.server = self._run([*command, "--set=profile=embedded", f"--set=http.host={HOST}"])
        self.nodes = [self.server]

    def set_log(self, *, on: bool) -> None:
        os.kill(self.server.pid, signal.SIGUSR2 if on else signal.SIGUSR1)


class _Production(Production):
    node_count = 2

    def set_log(self, *, on: bool) -> None:
        with psycopg.connect(self.database_url) as connection:
            # Always switch, so that every turn starts without cached plans.
            for action in ("DISABLE", "ENABLE") if on else ("ENABLE", "DISABLE"):
                connection.execute(f"ALTER TABLE kvcore_entries {action} TRIGGER USER")


def changes(context: BenchContext, stack: ExitStack, runs: range) -> Iterator[Sample]:
    """The change feed: cost for writes, delay, and 1,000 watchers."""
    for run in runs:
        for kind in (_Embedded, _Production):
            # Each run has new nodes, and measures memory first, because a node keeps what it has allocated.
            with stack.enter_context(ExitStack()) as run_stack:
                node = kind(context, run_stack)
                if start_available([node]):
                    for step in (_watcher_samples, _delay_samples, _cost_samples):
                        yield from (sample.with_labels(node, case, run) for case, sample in step(node))


class _EventCounter:
    """Counts the changes on event streams. It does not decode them, to leave the cores to the servers."""

    def __init__(self) -> None:
        self.count = 0
        self.problems = 0
        self.last_event_at = 0.0
        self._arrived = Condition()

    def read(self, streams: dict[int, socket.socket], stop: Event) -> None:
        partial_lines = dict.fromkeys(streams, b"")
        with select.epoll() as poller:
            for descriptor in streams:
                poller.register(descriptor, select.EPOLLIN)
            while not stop.is_set():
                for descriptor, _ in poller.poll(0.05):
                    if not (data := streams[descriptor].recv(65536)):
                        poller.unregister(descriptor)
                    lines, _, partial_lines[descriptor] = (partial_lines[descriptor] + data).rpartition(b"\n")
                    self.problems += not data or b"/problems/" in lines
                    if count := lines.count(b'"key":'):
                        with self._arrived:
                            self.count, self.last_event_at = self.count + count, time.perf_counter()
                            self._arrived.notify()

    def wait_for(self, count: int) -> None:
        with self._arrived:
            if not self._arrived.wait_for(lambda: self.count >= count, _TIMEOUT_S):
                raise ServerError(f"only {self.count:,} of {count:,} events arrived")


@contextmanager
def _open_watchers(
    node: Kvcore, prefixes: Sequence[str], server: ServerProcess | None = None
) -> Iterator[_EventCounter]:
    events, stop, streams = _EventCounter(), Event(), {}
    with ExitStack() as stack:
        for prefix in prefixes:
            stream = stack.enter_context(socket.create_connection((HOST, (server or node).port), _TIMEOUT_S))
            watch = request("GET", f"/changes?prefix={prefix}", token=node.token)
            stream.sendall(watch.with_header("Accept", "text/event-stream").wire)
            streams[stream.fileno()] = stream
        for stream in streams.values():
            with stream.makefile("rb") as lines:
                if b" 200 " not in (status := lines.readline()) or not any(b"heartbeat" in line for line in lines):
                    raise ServerError(f"{node.name} refused a watcher: {status!r}")
        reader = Thread(target=events.read, args=(streams, stop))
        reader.start()
        stack.callback(reader.join)
        stack.callback(stop.set)
        yield events
    if events.problems:
        raise ServerError(f"{node.name} ended a stream")
    wait_until(lambda: not node.metric("kvcore_watchers", server), timeout_s=_TIMEOUT_S, what="all watchers have left")


def _watcher_samples(node: Kvcore) -> Iterator[tuple[str, Sample]]:
    seconds = 1 if node.context.quick else 5 * node.context.seconds  # by default, several intervals of heartbeats
    name, rate = f"{_WATCHERS:,} watchers", f"{_CHANGES_PER_S} changes/s"
    yield "0 watchers, idle", _measure_watchers(node, [], 0, node.context.seconds)
    yield f"{name}, idle", _measure_watchers(node, [""] * _WATCHERS, 0, seconds)
    yield (
        f"{name}, {rate}, a prefix each",
        _measure_watchers(node, list(map(make_key, range(_WATCHERS))), _CHANGES_PER_S, seconds),
    )
    yield f"{name}, {rate} for all", _measure_watchers(node, [""] * _WATCHERS, _CHANGES_PER_S, seconds)


def _measure_watchers(node: Kvcore, prefixes: Sequence[str], rate: int, seconds: int) -> Sample:
    keys = list(map(make_key, range(rate * seconds)))
    expected = sum(key.startswith(prefix) for key in keys for prefix in prefixes)
    with _open_watchers(node, prefixes) as events:
        started_at, before_s = time.perf_counter(), cpu_s([node.server])
        errors = run_load(node.port, (send(node.put(key)) for key in keys), connections=4, rate=rate).errors
        events.wait_for(expected)
        time.sleep(max(0, started_at + seconds - time.perf_counter()))  # measure for the whole period
        elapsed_s, used_s = time.perf_counter() - started_at, cpu_s([node.server]) - before_s
        figures = {"events_per_s": events.count / elapsed_s, "cpu_percent": 100 * used_s / elapsed_s}
        return Sample(figures | {"memory_mb": memory_mb(node)}, errors)


def _delay_samples(node: Kvcore) -> Iterator[tuple[str, Sample]]:
    yield "delay, stored", _measure_delay(node, node.put_stored)
    if isinstance(node, Production):
        yield "delay, accepted", _measure_delay(node, node.put)
        with psycopg.connect(node.database_url) as other_connection:
            other_connection.execute("CREATE TEMPORARY TABLE other AS SELECT 1")  # a write gives the transaction an id
            yield "delay, stored, long transaction", _measure_delay(node, node.put_stored)
            yield "delay, accepted, long transaction", _measure_delay(node, node.put)


def _measure_delay(node: Kvcore, method: Method) -> Sample:
    delays_s, errors = [], 0
    with _open_watchers(node, [""], node.nodes[-1]) as events:
        for number in range(20 if node.context.quick else 100 * node.context.seconds):
            time.sleep(random.uniform(0, 0.05))  # or the writes would fall in step with the node's polling
            expected = events.count + 1
            errors += run_load(node.port, [send(method(make_key(number)))], connections=1).errors
            acknowledged_at = time.perf_counter()
            events.wait_for(expected)
            delays_s.append(max(0, events.last_event_at - acknowledged_at))
    return Sample({f"p{percent}_ms": 1000 * percentile(delays_s, percent) for percent in (50, 99)}, errors)


def _cost_samples(node: _Embedded | _Production) -> Iterator[tuple[str, Sample]]:
    _check_switch(node)
    loads = {
        "PUT, 1 connection": partial(_puts, node, 1),
        f"PUT, {CONNECTIONS} connections": partial(_puts, node, CONNECTIONS),
        "/batch": partial(batches, node, 4 * BATCH, "stored"),
    }
    for case, load in loads.items():
        load()  # warms up
        samples_by_setup: dict[str, list[Sample]] = {"no log": [], "log": [], "log and watcher": []}
        orders = list(permutations(samples_by_setup))
        for order in orders[::5] if node.context.quick else orders * node.context.seconds:
            for setup in order:
                samples_by_setup[setup].append(_measure_setup(node, load, setup))
        rates = {
            setup: [sample.figures["keys_per_s"] for sample in samples] for setup, samples in samples_by_setup.items()
        }
        for setup, samples in samples_by_setup.items():
            figures = {"keys_per_s": median(rates[setup])}
            if setup != "no log":
                costs = [
                    100 * (1 - rate / baseline) for rate, baseline in zip(rates[setup], rates["no log"], strict=True)
                ]
                low, middle, high = quantiles(costs, method="inclusive")
                figures |= {"cost_percent": middle, "cost_p25_percent": low, "cost_p75_percent": high}
            yield f"{case}, {setup}", Sample(figures, sum(sample.errors for sample in samples))


def _check_switch(node: _Embedded | _Production) -> None:
    """Fail if the log cannot be turned off, because it would seem to cost nothing."""
    with _open_watchers(node, [""]) as events:
        for on in (False, True):
            node.set_log(on=on)
            wait_until_idle(node)
            run_load(node.port, [send(node.put_stored(f"log-{on}"))], connections=1)
        events.wait_for(1)
        time.sleep(0.5)  # time for the event that must not come
    if events.count != 1:
        raise ServerError(f"the change log of {node.name} was not turned off")


def _measure_setup(node: _Embedded | _Production, load: Callable[[], Sample], setup: str) -> Sample:
    node.set_log(on=setup != "no log")
    with _open_watchers(node, [""]) if "watcher" in setup else nullcontext():
        run_load(node.port, islice(repeat(node.put_stored), 8), connections=1)  # warms up after the switch
        wait_until_idle(node)
        return load()


def _puts(node: Kvcore, connections: int) -> Sample:
    puts, deadline_at = repeat(node.put_stored), time.perf_counter() + _SAMPLE_DURATION_S
    stats = run_load(node.port, takewhile(lambda _: time.perf_counter() < deadline_at, puts), connections=connections)
    return Sample({"keys_per_s": stats.succeeded / stats.seconds}, stats.errors)
