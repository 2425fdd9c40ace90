"""Installs and runs the programs of the drill."""

import json
import os
import select
import shutil
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Final

import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from deploy.servers.ports import HOST
from tests.cluster.releases.release import install_previous
from tests.support.typescript import install_client, run

_HERE: Final = Path(__file__).parent
_TIMEOUT_S: Final = 120


def install(folder, *, with_previous):
    """Install the TypeScript client in `current`, and the previous release in `previous`."""
    sources = {"current": "clients/typescript"}
    if with_previous:
        (folder / "previous").mkdir()
        previous = install_previous(folder / "previous")
        (folder / "previous/python.txt").write_text(previous.python)
        sources["previous"] = previous.sources / "clients/typescript"

    for release, path in sources.items():
        (application := folder / release / "application").mkdir(parents=True)
        run("npm init --yes", application)
        install_client(application, path)
        shutil.copy(_HERE / "program.mjs", application)


def find_python(folder, release):
    return sys.executable if release == "current" else (folder / "previous/python.txt").read_text()


@contextmanager
def running_programs(folder, release, site, prefix, resp_port):
    """Run a program in each client while the block runs. Yield a dict, which then gets the report of each."""
    python = [find_python(folder, release), "-I", _HERE / "program.py"]
    commands = {
        "Client": [*python, "sync"],
        "AsyncClient": [*python, "async"],
        "TypeScript": ["node", folder / release / "application/program.mjs"],
    }
    reports, processes = {}, {}

    with ExitStack() as stack:
        for name, command in commands.items():
            processes[name] = process = subprocess.Popen(
                [*command, site.url, f"{prefix}/{name}/"],
                env=os.environ | site.variables,
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                text=True,
            )
            stack.enter_context(process)
            stack.callback(process.kill)
        for name, process in processes.items():
            assert select.select([process.stdout], [], [], _TIMEOUT_S)[0], f"{name} has not started"
            assert process.stdout.readline() == "running\n", f"{name} has failed"

        stopped = threading.Event()
        counting = stack.enter_context(ThreadPoolExecutor()).submit(_count, resp_port, prefix, stopped)
        stack.callback(stopped.set)
        yield reports

        for name, process in processes.items():
            output, _ = process.communicate(timeout=_TIMEOUT_S)
            assert process.returncode == 0, f"{name} has failed"
            reports[name] = json.loads(output)
        stopped.set()
        if resp_port:
            reports["Redis port"] = counting.result()


def _count(port, key, stopped):
    """Increment a counter through the Redis port, without repeating a command. Return the report."""
    longest_s, problems, counted = 0, [], 0
    with redis.Redis(HOST, port, socket_timeout=25, retry=Retry(NoBackoff(), 0)) as client:
        while port and not stopped.wait(0.1):
            started_at = time.monotonic()
            try:
                expected, counted = counted + 1, client.incr(key)
                if counted != expected:
                    problems.append(f"increment: {counted} instead of {expected}")
            except redis.RedisError as error:
                problems.append(f"increment failed: {error}")
            longest_s = max(longest_s, time.monotonic() - started_at)
    return {"longest_s": {"increment": longest_s}, "problems": problems}
