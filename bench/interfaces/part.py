"""Starts the servers, lets the interfaces take turns, and builds the table."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack
from statistics import median
from typing import Final

from bench.context import BenchContext
from bench.interfaces.jobs import Case, Store, list_cases, time_job
from bench.interfaces.libraries import AsyncPythonClient, PlainHttp, PythonClient, RedisPort, TypeScriptClient
from bench.interfaces.programs import Etcdctl, Kvctl, RedisCli
from bench.measure import Sample
from bench.resp import DurableRedis
from bench.results import Result, format_number, format_range
from bench.systems import Embedded, Etcd, start_available
from deploy.servers import MissingServerError
from deploy.servers.ports import free_port

_HTTP: Final = "HTTP"
_RATIOS: Final = (
    *((name, _HTTP) for name in ("Client", "AsyncClient", "TypeScript", "Redis port", "kvctl")),
    ("kvctl", "etcdctl"),
    ("kvctl", "redis-cli"),
    ("redis-cli on the port", "redis-cli"),
)
"""The columns of the table: an interface, and the interface by whose time its own is divided."""
_SMALL_CASE_KEYS: Final = 100
_SMALL_CASE_REPEATS: Final = 5
"""A small case is repeated, and its median counts. So a connection that must first be opened does not count."""

_Interfaces = dict[str, tuple[object, Store]]


def interfaces(context: BenchContext, stack: ExitStack, runs: range) -> Iterator[Sample]:
    """Every feature through every interface, compared with plain HTTP, etcdctl and redis-cli."""
    redis_port = free_port()
    node = Embedded(context, stack, settings={"plugins.resp.port": redis_port})
    if not start_available([node]):
        return

    http, client = PlainHttp(stack, node.port), PythonClient(stack, node.url)
    opened: _Interfaces = {_HTTP: (http, client), "Client": (client, client)}
    others: dict[str, Callable[[], object]] = {
        "AsyncClient": lambda: AsyncPythonClient(stack, node.url),
        "TypeScript": lambda: TypeScriptClient(stack, node.url),
        "Redis port": lambda: RedisPort(stack, redis_port),
        "kvctl": lambda: Kvctl(node.url),
        "redis-cli on the port": lambda: RedisCli(redis_port),
    }
    for name, open_interface in others.items():
        try:
            opened[name] = open_interface(), client
        except MissingServerError as error:
            context.skip(name, error)
    opened |= _start_rivals(context, stack)

    for run in runs:
        for case in list_cases(many_keys=1300 if context.quick else 17_000):
            http.connect()
            yield from _take_turns(opened, case, run, repeats=3 if context.quick else _SMALL_CASE_REPEATS)


def _start_rivals(context: BenchContext, stack: ExitStack) -> _Interfaces:
    redis = DurableRedis(context, stack)
    redis.start()
    redis_cli = RedisCli(redis.port)
    rivals: _Interfaces = {"redis-cli": (redis_cli, redis_cli)}

    for etcd in start_available([Etcd(context, stack)]):
        etcdctl = Etcdctl(etcd.url)
        rivals["etcdctl"] = etcdctl, etcdctl
    return rivals


def _take_turns(opened: _Interfaces, case: Case, run: int, repeats: int) -> Iterator[Sample]:
    for name, (interface, store) in opened.items():
        method = getattr(interface, case.method, None)
        if method is not None:
            times_s = [time_job(method, store, case) for _ in range(repeats if case.keys < _SMALL_CASE_KEYS else 1)]
            yield Sample({"time_ms": 1000 * median(times_s)}, system=name, case=case.name, run=run)


def build_rows(result: Result) -> list[list[str]]:
    """Return a row for each case: the time of plain HTTP, and the ratios of times. Above 1 means slower."""
    rows = [["case", f"{_HTTP}, ms", *(f"{name} ÷ {reference}" for name, reference in _RATIOS)]]
    for case in dict.fromkeys(sample.case for sample in result.samples):
        cells = [case, format_number(median(result.series(_HTTP, case, "time_ms")))]
        for pair in _RATIOS:
            times, reference_times = (result.series(name, case, "time_ms") for name in pair)
            cells.append(format_range([ours / theirs for ours, theirs in zip(times, reference_times, strict=False)]))
        rows.append(cells)
    return rows
