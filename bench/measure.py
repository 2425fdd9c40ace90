"""Single measurements: throughput, CPU time, memory and latency."""

import ctypes
import os
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from itertools import cycle, islice, takewhile
from pathlib import Path
from typing import Final

import msgspec

from bench.data import KEY_TEMPLATE, make_key
from bench.grpc_wire import is_call
from bench.load import CONNECTIONS, LoadStats, Operation, Request, connect, h2load, percentile, run_load, send, wrk
from bench.systems import System
from deploy.servers import ServerError, ServerProcess
from deploy.servers.process import wait_until
from deploy.servers.process_tree import list_process_tree

HOT_KEYS: Final = 1000
KEYS: Final = [make_key(number) for number in range(HOT_KEYS)]
_MAX_STOLEN_PERCENT: Final = 5
_MAX_SEND_DELAY_MS: Final = 2
_SATURATION_THRESHOLD: Final = 0.9

Method = Callable[[str], Request]


class Sample(msgspec.Struct):
    """The figures of one measurement. `x` is the quantity that a part varies, such as the number of keys."""

    figures: dict[str, float] = {}
    errors: int = 0
    notes: list[str] = []
    system: str = ""
    case: str = ""
    run: int = 0
    x: int = 0

    def with_labels(self, system: System, case: str, run: int, x: int = 0) -> Sample:
        """Return a copy that says what was measured."""
        return msgspec.structs.replace(self, system=system.name, case=case, run=run, x=x)


Turn = Callable[[], Sample]


def cpu_s(processes: Iterable[ServerProcess]) -> float:
    """Return the user and system time of processes and their descendants."""
    ticks = 0
    for process in processes:
        for member in list_process_tree(process.pid):
            with suppress(FileNotFoundError, ProcessLookupError):  # it has exited, so its parent's figures include it
                ticks += sum(map(int, Path(f"/proc/{member.pid}/stat").read_text().rpartition(")")[2].split()[11:15]))
    return ticks / os.sysconf("SC_CLK_TCK")


def precise_cpu_s(process: ServerProcess) -> float:
    """Return the CPU time of a process without its descendants. Unlike `cpu_s`, it has no steps of 10 ms."""
    clock = ctypes.c_int()
    if error := ctypes.CDLL(None).clock_getcpuclockid(process.pid, ctypes.byref(clock)):
        raise OSError(error, os.strerror(error))
    return time.clock_gettime(clock.value)


def memory_mb(system: System) -> float:
    """Return the resident memory of the HTTP server, in millions of bytes."""
    resident = int(Path(f"/proc/{system.server.pid}/statm").read_text().split()[1])
    return resident * os.sysconf("SC_PAGE_SIZE") / 1e6


def wait_until_idle(system: System) -> None:
    """Wait until a system has processed its backlog, which would slow down the next measurement."""

    def is_idle() -> bool:
        before_s = cpu_s([system.server, *system.workers])
        time.sleep(0.05)  # the interval over which CPU time is compared
        quiet = cpu_s([system.server, *system.workers]) == before_s
        return quiet and system.is_drained()

    wait_until(is_idle, timeout_s=120, what=f"{system.name} is idle")


def measure(system: System, load: Callable[[], LoadStats]) -> Sample:
    """Measure throughput and cost. Only successful requests count, and CPU time includes processing the backlog."""
    others = [*system.workers, *system.backends]
    others_s, server_s, generator_s = cpu_s(others), cpu_s([system.server]), sum(os.times()[:4])
    stats = load()
    generator_s, memory = sum(os.times()[:4]) - generator_s, memory_mb(system)
    wait_until_idle(system)
    server_s, others_s = cpu_s([system.server]) - server_s, cpu_s(others) - others_s
    if not stats.succeeded:
        raise ServerError(f"{system.name} completed no request ({stats.errors:,} errors)")
    figures = {
        "per_s": stats.succeeded / stats.seconds,
        "cpu_us": server_s * 1e6 / stats.succeeded,
        "total_cpu_us": (server_s + others_s) * 1e6 / stats.succeeded,
        "memory_mb": memory,
    }
    saturated = generator_s > _SATURATION_THRESHOLD * stats.seconds
    return Sample(figures, stats.errors, ["the load generator limited the throughput"] if saturated else [])


def full_load(system: System, method: Method, keys: int = HOT_KEYS, connections: int = CONNECTIONS) -> Sample:
    """Measure full load: each connection sends its next request as soon as it has a response."""
    template = method(KEY_TEMPLATE)
    if is_call(template.wire):
        return grpc_load(system, method, connections)
    return measure(system, lambda: wrk(system.port, template, keys, system.context.seconds, connections))


def grpc_load(system: System, method: Method, connections: int, streams: int = 1) -> Sample:
    """Measure full load over gRPC. All calls have the same key, because h2load can send only one body."""
    return measure(system, lambda: h2load(system.port, method(KEYS[0]), system.context.seconds, connections, streams))


def closed_loop_load(system: System, operations: Iterable[Operation], connections: int) -> Sample:
    """Measure full load with the Python load generator, which waits for the last responses.

    wrk abandons the requests in progress when its time is up, which distorts the figures if they are many or slow.
    """

    def load() -> LoadStats:
        deadline_at = time.perf_counter() + system.context.seconds
        return client.run(takewhile(lambda _: time.perf_counter() < deadline_at, operations))

    with connect(system.port, connections) as client:
        return measure(system, load)


def repeat(method: Method, keys: int = HOT_KEYS) -> Iterator[Operation]:
    """Return an endless series of requests for the first keys."""
    return map(send, cycle([method(make_key(number)) for number in range(keys)]))


def fixed_load(system: System, method: Method, rate: float, keys: int = HOT_KEYS) -> Sample:
    """Measure requests that are sent on a fixed schedule, at `rate` requests per second.

    The figures are the latency, the cores that the system used with its workers and backends, and the steal time.
    """
    count = max(1, round(rate * system.context.seconds))
    processes = [system.server, *system.workers, *system.backends]

    cpu_before_s, stolen_before_s = cpu_s(processes), _read_steal_time_s()
    stats = run_load(system.port, islice(repeat(method, keys), count), rate=rate)
    # If the system cannot keep up, the load lasts longer than planned.
    stolen_percent = 100 * (_read_steal_time_s() - stolen_before_s) / stats.seconds
    cores = (cpu_s(processes) - cpu_before_s) / stats.seconds
    wait_until_idle(system)

    figures = {f"p{percent}_ms": 1000 * percentile(stats.latencies_s, percent) for percent in (50, 99, 99.9)}
    figures |= {"cores": cores, "steal_percent": stolen_percent}

    is_late = 1000 * percentile(stats.delays_s, 99) > _MAX_SEND_DELAY_MS
    notes = (
        [f"the load generator sent over 1 % of the requests more than {_MAX_SEND_DELAY_MS} ms late"] if is_late else []
    )
    if stolen_percent > _MAX_STOLEN_PERCENT:
        notes.append(f"the host of this virtual machine withheld over {_MAX_STOLEN_PERCENT} % of a core (steal time)")
    return Sample(figures, count - stats.succeeded, notes)


def _read_steal_time_s() -> float:
    """Return how long the cores of a virtual machine have waited for their host in total: see proc_stat(5)."""
    return int(Path("/proc/stat").read_text("ascii").split()[8]) / os.sysconf("SC_CLK_TCK")


def compare_cpu(cpu_us: float, reference_cpu_us: float) -> dict[str, float]:
    """Return the figures for two CPU times of the same run."""
    return {"cpu_us": cpu_us, "reference_cpu_us": reference_cpu_us, "cpu_ratio": cpu_us / reference_cpu_us}


def compare(system: System, case: str, runs: range, turn: Turn, reference: Turn) -> Iterator[Sample]:
    """Run `turn` and `reference` alternately, and yield a sample for each run.

    A ratio is a figure of `turn`, divided by the mean of that figure for `reference` just before and just after it.
    """
    after = reference()
    for run in runs:
        before, sample, after = after, turn(), reference()
        ours = sample.figures
        theirs = {name: (before.figures[name] + after.figures[name]) / 2 for name in ("per_s", "cpu_us")}
        rates = {"per_s": ours["per_s"], "reference_per_s": theirs["per_s"], "ratio": ours["per_s"] / theirs["per_s"]}
        sample.figures = rates | compare_cpu(ours["cpu_us"], theirs["cpu_us"])
        sample.errors += before.errors + after.errors
        sample.notes += [f"{note} of the reference" for note in {*before.notes, *after.notes}]
        yield sample.with_labels(system, case, run)
