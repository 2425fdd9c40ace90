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

from bench.client import CONNECTIONS, drive, percentile, request, send
from bench.data import BATCH, key_of
from bench.goals import batches
from bench.lab import Lab
from bench.measure import Method, Sample, cpu_s, memory_mb, repeat, settle
from bench.systems import Embedded, Kvcore, Production, start_available
from deploy.servers import ServerError, ServerProcess
from deploy.servers.ports import HOST
from deploy.servers.process import wait_until

_WATCHERS: Final = 1000
_CHANGES_PER_S: Final = 10
_TURN_S: Final = 0.25
_TIMEOUT_S: Final = 30


class _Embedded(Embedded):
    def start(self) -> None:
        command = [sys.executable, "-m", "bench.switchable", "serve", f"--port={self.port}"]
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
                connection.execute(f"ALTER TABLE kv {action} TRIGGER USER")


def changes(lab: Lab, stack: ExitStack, runs: range) -> Iterator[Sample]:
    """The change feed: cost for writes, delay, and 1,000 watchers."""
    for run in runs:
        for kind in (_Embedded, _Production):
            # Each run has new nodes, and measures memory first, because a node keeps what it has allocated.
            with stack.enter_context(ExitStack()) as running:
                node = kind(lab, running)
                if start_available([node]):
                    for step in (_crowds, _delays, _costs):
                        yield from (sample.of(node, case, run) for case, sample in step(node))


class _Events:
    """Counts the changes on event streams. It does not decode them, to leave the cores to the servers."""

    def __init__(self) -> None:
        self.count = 0
        self.problems = 0
        self.latest_s = 0.0
        self._arrived = Condition()

    def read(self, streams: dict[int, socket.socket], stop: Event) -> None:
        rests = dict.fromkeys(streams, b"")
        with select.epoll() as poller:
            for descriptor in streams:
                poller.register(descriptor, select.EPOLLIN)
            while not stop.is_set():
                for descriptor, _ in poller.poll(0.05):
                    if not (data := streams[descriptor].recv(65536)):
                        poller.unregister(descriptor)
                    lines, _, rests[descriptor] = (rests[descriptor] + data).rpartition(b"\n")
                    self.problems += not data or b"/problems/" in lines
                    if count := lines.count(b'"key":'):
                        with self._arrived:
                            self.count, self.latest_s = self.count + count, time.perf_counter()
                            self._arrived.notify()

    def wait_for(self, count: int) -> None:
        with self._arrived:
            if not self._arrived.wait_for(lambda: self.count >= count, _TIMEOUT_S):
                raise ServerError(f"only {self.count:,} of {count:,} events arrived")


@contextmanager
def _watching(node: Kvcore, prefixes: Sequence[str], server: ServerProcess | None = None) -> Iterator[_Events]:
    events, stop, streams = _Events(), Event(), {}
    with ExitStack() as stack:
        for prefix in prefixes:
            stream = stack.enter_context(socket.create_connection((HOST, (server or node).port), _TIMEOUT_S))
            wire = request("GET", f"/changes?prefix={prefix}", token=node.token).wire
            stream.sendall(wire.replace(b"\r\n", b"\r\nAccept: text/event-stream\r\n", 1))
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
    wait_until(lambda: not node.metric("kvcore_watchers", server), within_s=_TIMEOUT_S, what="all watchers have left")


def _crowds(node: Kvcore) -> Iterator[tuple[str, Sample]]:
    seconds = 1 if node.lab.quick else 5 * node.lab.seconds  # by default, one interval of heartbeats
    name, rate = f"{_WATCHERS:,} watchers", f"{_CHANGES_PER_S} changes/s"
    yield "0 watchers, idle", _crowd(node, [], 0, node.lab.seconds)
    yield f"{name}, idle", _crowd(node, [""] * _WATCHERS, 0, seconds)
    yield f"{name}, {rate}, a prefix each", _crowd(node, list(map(key_of, range(_WATCHERS))), _CHANGES_PER_S, seconds)
    yield f"{name}, {rate} for all", _crowd(node, [""] * _WATCHERS, _CHANGES_PER_S, seconds)


def _crowd(node: Kvcore, prefixes: Sequence[str], rate: int, seconds: int) -> Sample:
    keys = list(map(key_of, range(rate * seconds)))
    expected = sum(key.startswith(prefix) for key in keys for prefix in prefixes)
    with _watching(node, prefixes) as events:
        began_s, before_s = time.perf_counter(), cpu_s([node.server])
        errors = drive(node.port, (send(node.put(key)) for key in keys), connections=4, rate=rate).errors
        events.wait_for(expected)
        time.sleep(max(0, began_s + seconds - time.perf_counter()))  # measure for the whole period
        elapsed_s, used_s = time.perf_counter() - began_s, cpu_s([node.server]) - before_s
        figures = {"events_per_s": events.count / elapsed_s, "cpu_percent": 100 * used_s / elapsed_s}
        return Sample(figures | {"memory_mb": memory_mb(node)}, errors)


def _delays(node: Kvcore) -> Iterator[tuple[str, Sample]]:
    yield "delay, stored", _delay(node, node.put_stored)
    if isinstance(node, Production):
        yield "delay, accepted", _delay(node, node.put)
        with psycopg.connect(node.database_url) as foreign:
            foreign.execute("CREATE TEMPORARY TABLE other AS SELECT 1")  # a write gives the transaction an id
            yield "delay, stored, long transaction", _delay(node, node.put_stored)
            yield "delay, accepted, long transaction", _delay(node, node.put)


def _delay(node: Kvcore, method: Method) -> Sample:
    delays_s, errors = [], 0
    with _watching(node, [""], node.nodes[-1]) as events:
        for number in range(20 if node.lab.quick else 100 * node.lab.seconds):
            time.sleep(random.uniform(0, 0.05))  # or the writes would fall in step with the node's polling
            expected = events.count + 1
            errors += drive(node.port, [send(method(key_of(number)))], connections=1).errors
            acknowledged_s = time.perf_counter()
            events.wait_for(expected)
            delays_s.append(max(0, events.latest_s - acknowledged_s))
    return Sample({f"p{percent}_ms": 1000 * percentile(delays_s, percent) for percent in (50, 99)}, errors)


def _costs(node: _Embedded | _Production) -> Iterator[tuple[str, Sample]]:
    _check_switch(node)
    loads = {
        "PUT, 1 connection": partial(_puts, node, 1),
        f"PUT, {CONNECTIONS} connections": partial(_puts, node, CONNECTIONS),
        "/batch": partial(batches, node, 4 * BATCH, "stored"),
    }
    for case, load in loads.items():
        load()  # warms up
        turns: dict[str, list[Sample]] = {"no log": [], "log": [], "log and watcher": []}
        orders = list(permutations(turns))
        for order in orders[::5] if node.lab.quick else orders * node.lab.seconds:
            for setup in order:
                turns[setup].append(_turn(node, load, setup))
        rates = {setup: [sample.figures["keys_per_s"] for sample in samples] for setup, samples in turns.items()}
        for setup, samples in turns.items():
            figures = {"keys_per_s": median(rates[setup])}
            if setup != "no log":
                costs = [100 * (1 - rate / plain) for rate, plain in zip(rates[setup], rates["no log"], strict=True)]
                low, middle, high = quantiles(costs, method="inclusive")
                figures |= {"cost_percent": middle, "cost_p25_percent": low, "cost_p75_percent": high}
            yield f"{case}, {setup}", Sample(figures, sum(sample.errors for sample in samples))


def _check_switch(node: _Embedded | _Production) -> None:
    """Fail if the log cannot be turned off, because it would seem to cost nothing."""
    with _watching(node, [""]) as events:
        for on in (False, True):
            node.set_log(on=on)
            settle(node)
            drive(node.port, [send(node.put_stored(f"log-{on}"))], connections=1)
        events.wait_for(1)
        time.sleep(0.5)  # time for the event that must not come
    if events.count != 1:
        raise ServerError(f"the change log of {node.name} was not turned off")


def _turn(node: _Embedded | _Production, load: Callable[[], Sample], setup: str) -> Sample:
    node.set_log(on=setup != "no log")
    with _watching(node, [""]) if "watcher" in setup else nullcontext():
        drive(node.port, islice(repeat(node.put_stored), 8), connections=1)  # warms up after the switch
        settle(node)
        return load()


def _puts(node: Kvcore, connections: int) -> Sample:
    puts, end_s = repeat(node.put_stored), time.perf_counter() + _TURN_S
    tally = drive(node.port, takewhile(lambda _: time.perf_counter() < end_s, puts), connections=connections)
    return Sample({"keys_per_s": tally.succeeded / tally.seconds}, tally.errors)
