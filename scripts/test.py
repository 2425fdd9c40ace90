"""Runs the parts of the test suite side by side, and prints one line for each.

python scripts/test.py                     the short run
python scripts/test.py --slow              with the slow tests
python scripts/test.py unit -- -k version  one part, with arguments for pytest
"""

from __future__ import annotations

import argparse
import os
import re
import shlex
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Sequence
from concurrent.futures import FIRST_COMPLETED, Future, ThreadPoolExecutor, wait
from pathlib import Path
from typing import Final, NamedTuple
from xml.etree import ElementTree as ET

ROOT: Final = Path(__file__).parents[1]
LOGS: Final = ROOT / ".test"

PARTS: Final = {  # in the order of their start
    "servers": ["pytest tests/servers"],
    "types": ["mypy kvcore deploy tests bench examples docs scripts plugins"],
    "unit": ["pytest tests/unit tests/plugins tests/protocol tests/consistency tests/docs examples"],
    "api": ["pytest tests/api"],
    "browser": ["pytest tests/browser"],
    "deployment": ["pytest tests/deployment"],
    "install": ["pytest tests/install"],
    "lint": ["ruff check", "ruff format --check", "lint-imports --no-logo", "python scripts/wording.py"],
}

PROGRESS_EVERY_S: Final = 60.0
SLOWEST_TESTS: Final = 5
SHOWN_LINES: Final = 150

RUNNING: Final[set[subprocess.Popen[bytes]]] = set()


class Test(NamedTuple):
    """A test that has ended. `skipped` is the reason, or "" if it ran."""

    name: str
    seconds: float
    skipped: str


class Result(NamedTuple):
    """A part that has ended."""

    part: str
    passed: bool
    seconds: float
    tests: list[Test]


def main() -> int:
    """Run what the command line asks for, and return the exit code."""
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    words, extra = _split(sys.argv[1:])
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("parts", nargs="*", metavar="PART", help=", ".join(PARTS))
    parser.add_argument("--slow", action="store_true", help="run the slow tests as well")
    arguments = parser.parse_args(words)
    parts = arguments.parts or list(PARTS)
    if unknown := set(parts) - set(PARTS):
        parser.error(f"unknown part: {', '.join(sorted(unknown))}")
    LOGS.mkdir(exist_ok=True)
    commands = {part: _commands(part, slow=arguments.slow, extra=extra) for part in parts}
    if len(parts) == 1:
        return _run_one(commands[parts[0]])
    return _run_all(commands)


def _split(words: list[str]) -> tuple[list[str], list[str]]:
    """Return the words before and after "--"."""
    end = words.index("--") if "--" in words else len(words)
    return words[:end], words[end + 1 :]


def _commands(part: str, *, slow: bool, extra: Sequence[str]) -> list[list[str]]:
    commands = [shlex.split(command) for command in PARTS[part]]
    for command in commands:
        if command[0] == "pytest":
            command += [f"--junitxml={_report(part)}", *extra]
            if not slow:
                command += ["-m", "not slow"]
    return commands


def _report(part: str) -> Path:
    return LOGS / f"{part}.xml"


def _log(part: str) -> Path:
    return LOGS / f"{part}.log"


def _run_one(commands: list[list[str]]) -> int:
    """Run the commands of one part, with their output on the terminal."""
    os.chdir(ROOT)
    if len(commands) == 1:
        os.execvp(commands[0][0], commands[0])  # noqa: S606 - signals go to pytest, which stops its servers
    codes = [subprocess.run(command, check=False).returncode for command in commands]
    return int(any(codes))


def _run_all(commands: dict[str, list[list[str]]]) -> int:
    """Run all parts, as many at once as there are cores, and report."""
    began = time.monotonic()
    at_once = max(2, os.cpu_count() or 1)
    print(f"{len(commands)} parts, {at_once} at a time. Logs are in {LOGS.relative_to(ROOT)}/", flush=True)
    results: list[Result] = []
    waiting = list(commands)
    running: dict[Future[Result], str] = {}
    with ThreadPoolExecutor() as pool:
        try:
            while waiting or running:
                while waiting and len(running) < at_once:  # started here, so that Ctrl-C starts no further part
                    part = waiting.pop(0)
                    running[pool.submit(_run, part, commands[part])] = part
                done, _ = wait(running, PROGRESS_EVERY_S, FIRST_COMPLETED)
                for future in done:
                    del running[future]
                    results.append(future.result())
                    _print_result(results[-1])
                if not done:
                    _print_progress(time.monotonic() - began, list(running.values()), waiting)
        except KeyboardInterrupt:
            print("\nInterrupted. Waiting for the tests to stop their servers.", flush=True)
            for process in list(RUNNING):
                process.send_signal(signal.SIGINT)
            return 130
    return _summarise(results, time.monotonic() - began)


def _run(part: str, commands: list[list[str]]) -> Result:
    _report(part).unlink(missing_ok=True)
    began = time.monotonic()
    passed = True
    with _log(part).open("wb") as log:
        for command in commands:
            log.write(f"$ {shlex.join(command)}\n".encode())
            log.flush()
            # In a session of its own, Ctrl-C reaches it only once, from here.
            with subprocess.Popen(
                command,
                cwd=ROOT,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                start_new_session=True,
            ) as process:
                RUNNING.add(process)
                passed &= process.wait() == 0
                RUNNING.discard(process)
    return Result(part, passed, time.monotonic() - began, _read_tests(_report(part)))


def _read_tests(report: Path) -> list[Test]:
    if not report.exists():
        return []
    tests = []
    for case in ET.parse(report).getroot().iter("testcase"):  # noqa: S314 - written by pytest a moment ago
        skipped = case.find("skipped")
        reason = "" if skipped is None else skipped.get("message", "no reason given")
        name = f"{case.get('classname', '').replace('.', '/')}::{case.get('name')}"
        tests.append(Test(name, float(case.get("time", "0")), reason))
    return tests


def _print_result(result: Result) -> None:
    ran = sum(not test.skipped for test in result.tests)
    tests = f"{ran:5} tests" if result.tests else ""
    print(f"{result.part:11}{'ok' if result.passed else 'FAILED':7}{result.seconds:5.0f} s{tests}", flush=True)
    if not result.passed:
        lines = _log(result.part).read_text(errors="replace").splitlines()
        print(*lines[-SHOWN_LINES:], f"The whole log is in {_log(result.part)}", sep="\n", flush=True)


def _print_progress(seconds: float, running: list[str], waiting: list[str]) -> None:
    """Say how far the running parts are, as pytest writes it at the end of its lines."""
    states = []
    for part in running:
        percentages = re.findall(r"\[ *(\d+%)\]", _log(part).read_text(errors="replace"))
        states.append(f"{part} {percentages[-1]}" if percentages else part)
    print(
        f"{seconds / 60:.0f} min: {', '.join(states)}" + (f"; waiting: {', '.join(waiting)}" if waiting else ""),
        flush=True,
    )


def _summarise(results: list[Result], seconds: float) -> int:
    tests = [test for result in results for test in result.tests]
    print("\nslowest tests:")
    for test in sorted(tests, key=lambda test: test.seconds, reverse=True)[:SLOWEST_TESTS]:
        print(f"{test.seconds:8.1f} s  {test.name}")
    reasons = Counter((result.part, test.skipped) for result in results for test in result.tests if test.skipped)
    print("\nskipped:" if reasons else "\nskipped: none")
    for (part, reason), count in reasons.most_common():
        print(f"{count:6}  {part}: {reason}")
    failed = [result.part for result in results if not result.passed]
    took = f"in {seconds // 60:.0f} min {seconds % 60:.0f} s"
    print(f"\nFAILED: {', '.join(failed)}, {took}" if failed else f"\nAll {len(results)} parts passed {took}.")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
