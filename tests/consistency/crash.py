"""Kill an embedded node under load, restart it, and check that it has every acknowledged write."""

import argparse
import json
import signal
import sys
import tempfile
from collections import defaultdict
from collections.abc import Iterator
from random import Random
from threading import Timer
from typing import Any, Final

from bench.load import Operation, request, run_load
from deploy.servers.nodes import running_node

_MAX_KILL_DELAY_S: Final = 0.005


class WriteHistory:
    """The newest acknowledged version and value of each key, and the values of writes with an unknown outcome."""

    def __init__(self) -> None:
        self.acknowledged = 0
        self.errors: dict[str, str] = {}
        self._newest: defaultdict[str, tuple[str, str]] = defaultdict(lambda: ("", ""))
        self._unknown: defaultdict[str, set[str]] = defaultdict(set)

    def write(self, key: str, value: str) -> Operation:
        self._unknown[key].add(value)
        status, body = yield request("PUT", "/kv?ack=stored", json.dumps({"data": {"key": key, "value": value}})).wire
        if status == 200:
            self.acknowledged += 1
            self._unknown[key].remove(value)
            self._newest[key] = max(self._newest[key], (json.loads(body)["data"]["version"], value))
        return status == 200

    def verify(self, port: int) -> None:
        """Read all keys back. A key remains in `errors` unless its response is correct."""
        self.errors = dict.fromkeys(self._unknown, "no response")
        run_load(port, map(self._read, sorted(self._unknown)))

    def _read(self, key: str) -> Operation:
        # Unlike GET, a batch returns the version in its body.
        status, body = yield request("POST", "/batch", json.dumps({"operations": [{"op": "get", "key": key}]})).wire
        result: dict[str, Any] = json.loads(body)["data"][0] if status == 200 else {"status": None}
        version, value = self._newest[key]
        correct = result["status"] == 404 and not version
        if result["status"] == 200:
            allowed = {value} if result["version"] == version else self._unknown[key]
            correct = result["version"] >= version and result["value"] in allowed
        if correct:
            del self.errors[key]
        else:
            self.errors[key] = f"version {version!r} was acknowledged, but the response is {status} {body!r}"
        return correct


def crash(seed: int, puts: int) -> WriteHistory:
    """Run one round. Half of the writes create keys, and half overwrite a few keys."""
    random, history = Random(seed), WriteHistory()
    kill_after = random.randrange(puts // 20, puts * 8 // 10)

    def writes() -> Iterator[Operation]:
        for number in range(puts):
            if number == kill_after:
                Timer(random.uniform(0, _MAX_KILL_DELAY_S), node.signal, [signal.SIGKILL]).start()
            key = f"again/{random.randrange(1 + puts // 1000)}" if random.random() < 0.5 else f"once/{number}"
            yield history.write(key, f"{number:0100}")

    with tempfile.TemporaryDirectory(prefix="kvcore-crash-") as folder:
        settings = {"profile": "embedded", "store.sqlite.path": f"{folder}/kvcore.db"}
        with running_node(settings) as node:
            run_load(node.port, writes())
        with running_node(settings) as restarted_node:
            history.verify(restarted_node.port)
    return history


def main() -> None:
    """Print a line for each round, and fail at the first round that loses a write."""
    parser = argparse.ArgumentParser(prog="python -m tests.consistency.crash", description=__doc__)
    parser.add_argument("--rounds", type=int, default=20, help="how often to kill the node (20)")
    parser.add_argument("--puts", type=int, default=100_000, help="maximum number of writes in a round (100000)")
    parser.add_argument("--seed", type=int, default=1, help="seed of the first round (1)")
    options = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    for seed in range(options.seed, options.seed + options.rounds):
        history = crash(seed, options.puts)
        print(
            f"seed {seed}: {history.acknowledged:,} writes acknowledged, {len(history.errors)} keys wrong", flush=True
        )
        if history.errors or not history.acknowledged:
            sys.exit("\n".join(f"{key}: {error}" for key, error in list(history.errors.items())[:5]))


if __name__ == "__main__":
    main()
