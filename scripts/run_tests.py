"""Runs tox for test.sh, shows the progress, and ends with a summary of all environments.

tox knows only exit codes, so it calls an environment "OK" even if every test was skipped. This script replaces those
verdicts with the results that tests/support/results.py records. All arguments go to tox.
"""

import json
import os
import re
import shlex
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

PROGRESS_INTERVAL_S: Final = 15
TOX_VERDICT: Final = re.compile(r" *(?P<name>[\w-]+): (?P<verdict>OK|FAIL|SKIP|NOT AVAILABLE)\b.*\b(second|minute)")
TOX_CONCLUSION: Final = ("  congratulations :)", "  evaluation failed :(")


@dataclass
class Results:
    """The tests of one environment so far. The dictionaries are keyed by the id of a test."""

    selected: int = 0
    has_deselected: bool = False
    last_started: str = ""
    outcomes: dict[str, str] = field(default_factory=dict)
    skip_reasons: dict[str, str] = field(default_factory=dict)
    tracebacks: dict[str, str] = field(default_factory=dict)

    def count(self) -> Counter[str]:
        """Return the number of tests for each outcome."""
        counts = Counter(self.outcomes.values())
        counts["not reached"] = max(0, self.selected - len(self.outcomes))
        return counts


def main() -> int:
    """Return the exit code of tox, or 1 if the arguments select no test."""
    started_at = time.monotonic()
    with tempfile.TemporaryDirectory(prefix="kvcore-results-") as folder:
        exit_code, verdicts = run_tox(Path(folder))
        environments = read_results(Path(folder))

    if not verdicts and not environments:  # tox has refused the arguments, and has said why
        return exit_code

    print_summary(verdicts, environments)
    total = count_all(environments)
    if environments and not total:
        print("\nNo test was selected. If you meant slow tests, add --slow after --.")
        exit_code = exit_code or 1

    conclusion = f"{'FAILED' if exit_code else 'Finished'} after {format_time_since(started_at)}"
    print(f"\n{conclusion}: {describe(total)}" if environments else f"\n{conclusion}")
    return exit_code


def run_tox(folder: Path) -> tuple[int, dict[str, str]]:
    """Return the exit code of tox, and its verdict for each environment. The tests write their results to `folder`."""
    variables = {"TEST_RESULTS": str(folder), "TOX_PARALLEL_NO_SPINNER": "1", "PYTHONUNBUFFERED": "1", "NO_COLOR": "1"}
    verdicts: dict[str, str] = {}
    has_ended = threading.Event()
    progress = threading.Thread(target=show_progress, args=(folder, verdicts, has_ended), daemon=True)

    # A shell ignores SIGINT in background jobs, and tox would inherit that.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    command = [sys.executable, "-m", "tox", *sys.argv[1:]]
    with subprocess.Popen(command, env=os.environ | variables, stdout=subprocess.PIPE, errors="replace") as tox:
        # After SIGINT, tox gives the tests time to stop their servers. It ignores a second SIGINT.
        for number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(number, lambda *_: tox.send_signal(signal.SIGINT))
        progress.start()

        assert tox.stdout is not None
        for line in tox.stdout:
            if match := TOX_VERDICT.match(line):
                verdicts[match["name"]] = match["verdict"]
            elif not line.startswith(TOX_CONCLUSION):
                print(line, end="", flush=True)

    has_ended.set()
    progress.join()
    return tox.returncode, verdicts


def show_progress(folder: Path, verdicts: dict[str, str], has_ended: threading.Event) -> None:
    """Print a line about the running environments at regular intervals, and each new failure."""
    started_at = time.monotonic()
    shown_failures: set[str] = set()
    while not has_ended.wait(PROGRESS_INTERVAL_S):
        environments = read_results(folder)

        # pytest shows failures only at its end, which can be an hour away, and never comes after a timeout.
        for results in environments.values():
            for test in results.tracebacks.keys() - shown_failures:
                print(f"\nFAILED {test}\n{results.tracebacks[test]}\n")
                shown_failures.add(test)

        total = count_all(environments)
        parts = [f"{total['passed']} passed, {total['failed']} failed" if total else "running"]
        for name, results in environments.items():
            if name not in verdicts:
                parts.append(f"{name} {len(results.outcomes)}/{results.selected}")
        print(f"[{format_time_since(started_at)}] {' | '.join(parts)}", flush=True)


def read_results(folder: Path) -> dict[str, Results]:
    """Return the results of each environment whose tests have started."""
    environments = {}
    for file in sorted(folder.iterdir()):
        results = environments[file.name] = Results()
        *complete_lines, _ = file.read_text().split("\n")
        for record in map(json.loads, complete_lines):
            results.selected += record.get("selected", 0)
            results.has_deselected |= bool(record.get("deselected"))
            results.last_started = record.get("started", results.last_started)
            if "outcome" in record:
                results.outcomes[record["test"]] = record["outcome"]
            if "reason" in record:
                results.skip_reasons[record["test"]] = record["reason"]
            if "traceback" in record:
                results.tracebacks[record["test"]] = record["traceback"]
    return environments


def print_summary(verdicts: dict[str, str], environments: dict[str, Results]) -> None:
    """Print a line for each environment, each reason to skip, and each failed test."""
    print("\nSummary")
    for name in sorted(verdicts | environments):
        print(f"  {name:17}{describe_environment(name, verdicts.get(name, 'FAIL'), environments.get(name))}")

    if any(results.has_deselected for results in environments.values()):
        print("  Other tests were not selected. `./test.sh all` includes the slow tests.")

    reasons = Counter(reason for results in environments.values() for reason in results.skip_reasons.values())
    if reasons:
        print("\nSkipped")
    for reason, count in reasons.most_common():
        print(f"  {count:4}  {reason}")

    if count_all(environments)["failed"]:
        print("\nFailed. The details are above. To repeat a test, run:")
    for name, results in environments.items():
        for test, outcome in results.outcomes.items():
            if outcome == "failed":
                print(f"  ./test.sh -e {name} -- {shlex.quote(test)}")


def describe_environment(name: str, verdict: str, results: Results | None) -> str:
    """Say what happened in an environment. Those without pytest, such as `lint`, have no results."""
    if results is None:
        return {"OK": "passed", "FAIL": f"FAILED, see above. To repeat: ./test.sh -e {name}"}.get(
            verdict, "did not run, see above"
        )

    text = describe(results.count())
    if results.last_started and results.last_started not in results.outcomes:
        text += f". It ended during {results.last_started}"
    return text if verdict == "OK" else f"FAILED: {text}"


def describe(counts: Counter[str]) -> str:
    """Return text such as "12 passed, 0 failed, 1 skipped"."""
    has_run = counts["passed"] or counts["failed"]
    text = f"{counts['passed']} passed, {counts['failed']} failed" if has_run else "no test ran"
    text += f", {counts['skipped']} skipped"
    if counts["not reached"]:
        text += f", {counts['not reached']} not reached"
    return text


def count_all(environments: dict[str, Results]) -> Counter[str]:
    """Return the number of tests for each outcome, over all environments."""
    return sum((results.count() for results in environments.values()), Counter())


def format_time_since(started_at: float) -> str:
    """Return text such as "4 min 05 s"."""
    minutes, seconds = divmod(int(time.monotonic() - started_at), 60)
    return f"{minutes} min {seconds:02} s"


if __name__ == "__main__":
    sys.exit(main())
