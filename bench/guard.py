"""Detects slowdowns by comparing the instructions per request with a baseline."""

import os
import platform
import subprocess
import sys
from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Final

import msgspec

from bench import instructions
from bench.context import BenchContext, progress, temporary_folder
from bench.systems import ROOT

BASELINE: Final = Path(__file__).with_name("baseline.json")
_MAX_PERCENT: Final = 110


class Counts(msgspec.Struct):
    """The instructions per request of each case. Only counts of the same platform can be compared."""

    platform: str
    instructions: dict[str, int]


def describe_platform() -> str:
    """Return the CPU architecture, the C library and the build of Python."""
    return f"{platform.machine()}, {' '.join(platform.libc_ver())}, Python {sys.version}"


def check(now: Mapping[str, int], before: Mapping[str, int]) -> bool:
    """Print the comparison. Return False if a case needs 10 % more, or was skipped while CI is set."""
    cases = list({**before, **now})
    width, passed = max(map(len, cases), default=0), True
    print(f"{'instructions per request':{width}} {'before':>10} {'now':>10}  ratio")
    for case in cases:
        if case in now and case in before:
            is_ok, ratio = 100 * now[case] < _MAX_PERCENT * before[case], f"{now[case] / before[case]:.3f}"
        else:
            is_ok, ratio = (True, "new") if case in now else (not os.environ.get("CI"), "skipped")
        figures = " ".join(f"{counts[case]:10,}" if case in counts else f"{'-':>10}" for counts in (before, now))
        print(f"{case:{width}} {figures}  {ratio}{'' if is_ok else ' FAILED'}")
        passed &= is_ok
    return passed


def run(context: BenchContext, revision: str | None) -> bool:
    """Compare with the baseline, or with a revision of the repository. Return True on success."""
    baseline = _read(BASELINE)
    if revision is None and baseline.platform != describe_platform():
        progress(f"the baseline is for {baseline.platform}, but this is {describe_platform()}")
        if _git("rev-parse", "--is-shallow-repository") == "true":
            sys.exit("The commit of the baseline must be measured here. Fetch it with `git fetch --unshallow`.")
        revision = _git("log", "-1", "--format=%H", "--", str(BASELINE))
    if revision is not None:
        baseline = _measure_revision(revision, context.only)
    return check(instructions.measure(context), baseline.instructions)


def record(context: BenchContext) -> bool:
    """Replace the baseline, unless a server is missing. Return True on success."""
    baseline, now = _read(BASELINE), Counts(describe_platform(), instructions.measure(context))
    if context.skipped or not now.instructions:
        print("The baseline is unchanged, because cases were skipped.")
        return False
    if baseline.platform == now.platform:
        check(now.instructions, baseline.instructions)
        if not set(instructions.SYSTEMS) <= set(context.only):
            now.instructions = baseline.instructions | now.instructions
    BASELINE.write_bytes(msgspec.json.format(msgspec.json.encode(now)) + b"\n")
    print(f"Updated {BASELINE}")
    return True


def _measure_revision(revision: str, only: list[str]) -> Counts:
    """Count the instructions of a revision in a temporary clone, with the libraries of that revision."""
    commit = _git("rev-parse", "--verify", f"{revision}^{{commit}}")
    progress(f"measuring commit {commit[:10]} first")
    with ExitStack() as stack:
        clone = temporary_folder(stack) / "kvcore"
        _git("clone", "--shared", "--no-checkout", ".", str(clone))
        _git("-C", str(clone), "checkout", commit)
        path = clone / BASELINE.relative_to(ROOT)
        path.write_bytes(msgspec.json.encode(Counts("", {})))
        systems = [name for name in only if name in instructions.SYSTEMS]  # an old revision may not know the others
        command = [str(clone / "bench.sh"), "baseline", "--only", *systems]
        environment = {**os.environ, "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}  # the same Python
        if subprocess.run(command, check=False, cwd=clone, env=environment).returncode:
            sys.exit(f"Commit {commit[:10]} could not be measured.")
        counts = _read(path)
    if counts.platform != describe_platform():
        sys.exit(f"Commit {commit[:10]} ran on another platform: {counts.platform}")
    return counts


def _read(path: Path) -> Counts:
    return msgspec.json.decode(path.read_bytes(), type=Counts)


def _git(*arguments: str) -> str:
    command = ["git", "-C", str(ROOT), *arguments]
    result = subprocess.run(command, check=False, capture_output=True, text=True)
    if result.returncode:
        sys.exit(f"The commit to compare with is not available: {result.stderr.strip()}")
    return result.stdout.strip()
