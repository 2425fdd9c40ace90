"""The long run, which `./test.sh all` starts. Arguments name the environments of tox.ini to run; the default is all.

It prints each failure when it happens, and keeps the log and the duration of each environment in .test/logs.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
import threading
import time
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from typing import Final

LOGS: Final = Path(".test/logs")
PARTS: Final = ("servers", "lint", "types", "api", "unit", "browser", "deployment")
"""These have tests that need a quiet machine, so they never share a core. `servers` takes as long as the others."""
WAITING: Final = "newest-servers"
"""It mostly waits for servers, so it runs beside the next ones."""
LATER: Final = ("lowest", "newest", "py311", "py312", "py313", "py314", "install", "speed", "encrypted")
WITH_SLOW_TESTS: Final = {*PARTS, "install"}

_PROGRESS_INTERVAL_S: Final = 300
_FAILURE: Final = re.compile(r"^\S+::.* (FAILED|ERROR) +\[ *\d+%\]$")
_PROGRESS: Final = re.compile(r"\[ *(\d+%)\]$")
_STARTED_AT: Final = time.monotonic()


def main(names: list[str]) -> int:
    """Run the environments, one on each core. Return 1 if one has failed."""
    # `unit` and `api` already run the tests of the matrix on this Python, with the same libraries.
    this_python = f"py{sys.version_info.major}{sys.version_info.minor}"
    names = names or [name for name in (*PARTS, WAITING, *LATER) if name != this_python]
    LOGS.mkdir(parents=True, exist_ok=True)
    cores = threading.Semaphore(max(2, os.cpu_count() or 2))
    runs: dict[str, Future[tuple[str, float]]] = {}
    with ThreadPoolExecutor(len(names)) as threads:
        for name in names:
            cores.acquire()
            runs[name] = threads.submit(run, name)
            if name == WAITING:
                cores.release()
            else:
                runs[name].add_done_callback(lambda _: cores.release())
    results = {name: future.result() for name, future in runs.items()}
    table = "".join(f"{name:16}{result:8}{minutes:6.1f} min\n" for name, (result, minutes) in results.items())
    (LOGS / "summary.txt").write_text(table)
    _report(f"finished; the logs are in {LOGS}\n{table}")
    return int(any(result == "FAILED" for result, _ in results.values()))


def run(name: str) -> tuple[str, float]:
    """Run an environment. Return "passed", "skipped" or "FAILED", and its duration in minutes."""
    _report(f"{name}: started")
    started_at = reported_at = time.monotonic()
    options = "--verbosity=1 --durations=30" + (" --slow" if name in WITH_SLOW_TESTS else "")
    path, is_skipped = LOGS / f"{name}.log", False
    with (
        path.open("w", buffering=1) as log,
        subprocess.Popen(
            ["tox", "run", "--colored=no", "-e", name],
            env=os.environ | {"TEST_OPTIONS": options, "PYTHONUNBUFFERED": "1"},
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            errors="replace",
        ) as tox,
    ):
        assert tox.stdout is not None
        for line in tox.stdout:
            log.write(line)
            is_skipped |= line.startswith((f"  {name}: SKIP", "skipped: "))  # a missing Python, or no micromamba
            if _FAILURE.match(line):
                _report(f"{name}: {line.strip()}")
            elif (progress := _PROGRESS.search(line)) and time.monotonic() > reported_at + _PROGRESS_INTERVAL_S:
                reported_at = time.monotonic()
                _report(f"{name}: {progress[1]} of the tests")
    result = "skipped" if is_skipped else "FAILED" if tox.returncode else "passed"
    minutes = (time.monotonic() - started_at) / 60
    _report(f"{name}: {result} in {minutes:.1f} min, see {path}")
    return result, minutes


def _report(message: str) -> None:
    print(f"[{(time.monotonic() - _STARTED_AT) / 60:3.0f} min] {message}\n", end="", flush=True)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
