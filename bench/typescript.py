"""Runs the TypeScript client and its peers in Node.js."""

import json
import shutil
import subprocess
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from bench.context import temporary_folder
from bench.data import make_value
from bench.load import CONNECTIONS
from bench.measure import KEYS, Sample
from bench.systems import ROOT
from deploy.servers import ServerError
from deploy.servers.group import find_executable

PEERS: Final = {"etcd3": "1.1.2", "redis": "6.4.0"}


def pack_client(stack: ExitStack) -> Path:
    """Compile and pack a copy of the client, and return its folder."""
    folder = temporary_folder(stack) / "client"
    shutil.copytree(ROOT / "clients/typescript", folder, ignore=shutil.ignore_patterns("node_modules", "dist"))
    _run_npm(folder, "pack")
    return folder


class NodeApplication:
    """An application that has installed the client and the `PEERS`."""

    def __init__(self, stack: ExitStack) -> None:
        self._node = find_executable("node", package="nodejs")
        self._folder = temporary_folder(stack)
        self._script = shutil.copy(Path(__file__).with_suffix(".mjs"), self._folder)
        (archive,) = pack_client(stack).glob("*.tgz")
        peers = (f"{name}@{version}" for name, version in PEERS.items())
        _run_npm(self._folder, "install", "--prefix=.", "--ignore-scripts", str(archive), *peers)
        self.version = f"Node.js {subprocess.check_output([self._node, '--version'], text=True).strip('v\n')}"

    def run(self, library: str, url: str, method: str, seconds: float) -> Sample:
        """Call `get` or `put` of "kvcore" or a peer with 64 callers. The CPU time is that of Node.js."""
        job = {"library": library, "url": url, "method": method, "keys": KEYS, "value": make_value()}
        argument = json.dumps(job | {"callers": CONNECTIONS, "seconds": seconds})
        totals = json.loads(subprocess.check_output([self._node, self._script, argument]))

        succeeded = totals["succeeded"]
        if not succeeded:
            raise ServerError(f"none of {totals['calls']:,} calls of {library} succeeded")
        figures = {"per_s": succeeded / totals["seconds"], "cpu_us": totals["cpu_s"] * 1e6 / succeeded}
        return Sample(figures, totals["calls"] - succeeded)


def _run_npm(folder: Path, *arguments: str) -> None:
    npm = find_executable("npm", package="npm")
    subprocess.run([npm, *arguments, "--silent", "--no-audit"], cwd=folder, check=True, stdout=subprocess.DEVNULL)
