"""The part of the benchmark that compares the Redis protocol of a node with a Redis that is as durable."""

import csv
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Final

import redis

from bench.clients import run_sync
from bench.context import BenchContext
from bench.data import make_value
from bench.load import CONNECTIONS, LoadStats
from bench.measure import HOT_KEYS, KEYS, Sample, Turn, compare, full_load, measure
from bench.systems import Embedded, System, start_available
from deploy.servers import ServerError, ServerProcess
from deploy.servers.group import find_executable
from deploy.servers.ports import HOST, free_port
from deploy.servers.redis import redis_command

_RANDOM_KEY: Final = "user__rand_int__"
"""redis-benchmark replaces the placeholder with a number of 12 digits."""
_RANDOM_KEYS: Final = [f"user{number:012}" for number in range(HOT_KEYS)]
_SET: Final = ("SET", _RANDOM_KEY, make_value())
_INCR: Final = ("INCR", "counter")
_SCRIPT: Final = "return redis.call('INCR', KEYS[1])"
_LOADS: Final = {
    f"GET on {CONNECTIONS} connections": ("GET", _RANDOM_KEY),
    f"GET on {CONNECTIONS} connections, pipelines of 16": ("-P", "16", "GET", _RANDOM_KEY),
    f"SET on {CONNECTIONS} connections": _SET,
    f"INCR of one key on {CONNECTIONS} connections": _INCR,
}
"""The last arguments of redis-benchmark for each case."""
_WARM_UP_COMMANDS: Final = 10_240
_TIMEOUT_S: Final = 120


class DurableRedis(System):
    """One Redis that syncs each write to the disk before it replies."""

    name = "Redis with fsync"

    def start(self) -> None:
        command = [find_executable("redis-server", package="redis-server"), "--bind", HOST, "--port", str(self.port)]
        command += ["--appendonly", "yes", "--appendfsync", "always", "--save", ""]
        self.server = ServerProcess("redis", command, folder=self.folder, port=self.port, is_ready=self._is_ready)
        self._stack.callback(self.server.kill)
        self.server.start()

    def _is_ready(self) -> bool:
        return redis_command(self.port, "PING") == "PONG"


def resp(context: BenchContext, stack: ExitStack, runs: range) -> Iterator[Sample]:
    """The Redis protocol, compared with Redis with `appendfsync always`, and with HTTP."""
    port = free_port()
    node = Embedded(context, stack, settings={"plugins.resp.port": port})
    if not start_available([node]):
        return

    rival = DurableRedis(context, stack)
    rival.start()

    ours = stack.enter_context(redis.Redis(HOST, port))
    theirs = stack.enter_context(redis.Redis(HOST, rival.port))
    context.versions |= {f"Redis {theirs.info()['redis_version']}", f"redis-py {redis.__version__}"}
    node.load(HOT_KEYS)
    for client in (ours, theirs):
        client.mset(dict.fromkeys([*KEYS, *_RANDOM_KEYS], make_value()))
        client.mget(KEYS)  # fills the cache

    for case, calls in {
        "redis-py's get": [client.get for client in (ours, theirs)],
        "redis-py's set": [partial(client.set, value=make_value()) for client in (ours, theirs)],
    }.items():
        turns = [partial(run_sync, call, context.seconds) for call in calls]
        yield from compare(node, f"RESP, {case} in one thread ÷ {rival.name}", runs, *turns)

    for case, arguments in _LOADS.items():
        turn = _prepare_turn(node, port, arguments)
        reference = _prepare_turn(rival, rival.port, arguments)
        yield from compare(node, f"RESP, {case} ÷ {rival.name}", runs, turn, reference)

    turn = _prepare_turn(node, port, _SET)
    reference = partial(full_load, node, node.put_stored)
    yield from compare(node, f"RESP, SET on {CONNECTIONS} connections ÷ its own stored PUT", runs, turn, reference)

    turn = _prepare_turn(node, port, ("EVALSHA", str(ours.script_load(_SCRIPT)), "1", "counter"))
    reference = _prepare_turn(node, port, _INCR)
    yield from compare(node, f"RESP, a script on {CONNECTIONS} connections ÷ its own INCR", runs, turn, reference)


def _prepare_turn(system: System, port: int, arguments: Sequence[str]) -> Turn:
    """Warm up a system, and return a turn of about the usual length. redis-benchmark takes a count, not a time."""
    trial = _run_redis_benchmark(port, arguments, _WARM_UP_COMMANDS)
    count = round(trial.succeeded / trial.seconds * system.context.seconds)
    return partial(measure, system, partial(_run_redis_benchmark, port, arguments, count))


def _run_redis_benchmark(port: int, arguments: Sequence[str], count: int) -> LoadStats:
    """Send `count` commands. redis-benchmark fails at the first error reply, so a result has no errors."""
    command = [find_executable("redis-benchmark", package="redis-tools"), "--csv", "-h", HOST, "-p", str(port)]
    command += ["-c", str(CONNECTIONS), "-n", str(count), "-r", str(HOT_KEYS), *arguments]
    result = subprocess.run(command, check=False, capture_output=True, text=True, timeout=_TIMEOUT_S)
    if result.returncode:
        raise ServerError(f"redis-benchmark failed: {result.stderr.strip()}")

    (row,) = csv.DictReader(result.stdout.splitlines())
    return LoadStats(succeeded=count, seconds=count / float(row["rps"]))
