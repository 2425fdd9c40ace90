"""Clients of the Redis port, whose replies become a history for the register checker.

A *signal* is a key that clients set and take. A *counter* is never deleted, because `INCR` would then start at 1 again,
and the checker needs each value to be put only once. A value is its own ETag.
"""

import itertools
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from random import Random
from typing import Any, Final

from tests.consistency.checker import Operation, Read, Result, Write
from tests.plugins.resp.wire import Wire

_CLIENTS: Final = 8
_OPERATIONS_PER_KEY: Final = 300
_STEP: Final = 10**6
"""`SET` writes multiples of this, so that no increment reaches the value of another `SET`."""


class RedisLoad:
    """Clients that compete for one signal and one counter at a time, on all ports.

    Attributes:
        results: The number of commands, by name and result.
    """

    def __init__(self, ports: Sequence[int], seed: int) -> None:
        self.results: Counter[tuple[str, Result]] = Counter()
        self._ports = ports
        self._seed = seed
        self._history: list[Operation] = []
        self._unknown_increments: list[Write] = []
        self._values = itertools.count(_STEP, _STEP)

    @property
    def count(self) -> int:
        """The number of operations so far."""
        return len(self._history)

    @contextmanager
    def running(self) -> Iterator[None]:
        """Send commands inside the context."""
        stopped = threading.Event()
        with ThreadPoolExecutor(_CLIENTS) as pool:
            clients = pool.map(partial(self._run_client, stopped), range(_CLIENTS))
            try:
                yield
            finally:
                stopped.set()
                list(clients)  # raises what a client has raised

    def history(self) -> list[Operation]:
        """Return the operations. An `INCR` without a reply explains one value that no other command has put."""
        history = list(self._history)
        for key in {write.key for write in self._unknown_increments}:
            starts = [write.start for write in self._unknown_increments if write.key == key]
            own = [item for item in history if item.key == key and isinstance(item.value, int)]
            seen = {item.value for item in own if isinstance(item.value, int)}
            reached = {earlier for value in seen for earlier in range(value - value % _STEP + 1, value + 1)}
            unexplained = reached - {item.value for item in own if isinstance(item, Write)}

            write = partial(Write, key=key, start=min(starts), end=min(starts), result="unknown")
            history += [_increment(write, value) for value in sorted(unexplained)[: len(starts)]]
        return history

    def _run_client(self, stopped: threading.Event, number: int) -> None:
        random = Random(f"{self._seed} {number}")
        with Wire(self._ports[number % len(self._ports)]) as wire:
            while not stopped.is_set():
                kind, names = random.choice(
                    [("signal", "SET NX DEL DEL GETDEL GET")] * 3 + [("counter", "SET INCR INCR GET")]
                )
                self._send(wire, random.choice(names.split()), f"{kind}-{self.count // _OPERATIONS_PER_KEY}")

    def _send(self, wire: Wire, name: str, key: str) -> None:
        value = next(self._values)
        start = time.monotonic()
        if name == "GET":
            reply = wire.pipeline(("MULTI",), ("GET", key), ("EXEC",))[-1]
        elif name in ("SET", "NX"):
            reply = wire("SET", key, value, *["NX"] * (name == "NX"))
        else:
            reply = wire(name, key)
        end = time.monotonic()

        prefix = reply.split()[0] if isinstance(reply, str) else ""
        assert not prefix.startswith("-") or prefix in ("-UNCERTAIN", "-TRYAGAIN"), reply
        result: Result = "unknown" if prefix == "-UNCERTAIN" else "not-applied" if prefix == "-TRYAGAIN" else "ok"
        self.results[name, result] += 1

        write = partial(Write, key=key, start=start, end=end, result=result, note=name)
        if name == "GET" and result == "ok":
            found = None if reply == ["$-1"] else int(reply[0])
            self._history.append(Read(key=key, start=start, end=end, value=found, mode="snapshot"))
        elif name == "INCR" and result == "unknown":
            self._unknown_increments.append(write(value=None))
        elif name != "GET" and result != "not-applied":
            self._history.append(_to_write(write, name, value, reply))


def _to_write(write: Callable[..., Write], name: str, value: int, reply: Any) -> Write:
    """Return the write that a reply reveals. For example, a `DEL` that replies 1 has found the key present."""
    match name, reply:
        case "SET", _:
            return write(value=value, etag=str(value))
        case "NX", "$-1":
            return write(value=value, condition="absent", result="condition-failed")
        case "NX", _:
            return write(value=value, etag=str(value), condition="absent")
        case "INCR", _:
            return _increment(write, reply)
        case ("DEL", 0) | ("GETDEL", "$-1"):
            return write(value=None, condition="present", result="condition-failed")
        case "DEL", 1:
            return write(value=None, condition="present")
        case "GETDEL", bytes():
            return write(value=None, condition="match", if_match=reply.decode())
    return write(value=None)


def _increment(write: Callable[..., Write], value: int) -> Write:
    if value == 1:
        return write(value=value, etag=str(value), condition="absent")
    return write(value=value, etag=str(value), condition="match", if_match=str(value - 1))
