"""Measure kvcore and compare it with other systems. See docs/reference/benchmark.md."""

import argparse
import os
import platform
import resource
import shutil
import signal
import subprocess
import sys
import time
import traceback
from collections.abc import Iterable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from bench import guard, publish, report
from bench.context import BenchContext, progress
from bench.measure import Sample
from bench.parts import PARTS
from bench.results import FIGURES, Result, format_label, format_number
from bench.systems import ALL_SYSTEMS, ROOT
from kvcore import __version__

_COMMANDS: Final = {
    "publish": "Copy saved results to the documentation: those of the parts that follow, or else all.",
    "guard": "Fail if a request needs 10 percent more instructions than in bench/baseline.json.",
    "baseline": "Count the instructions and update bench/baseline.json.",
}


def main() -> bool:
    """Run the command line. Return True on success."""
    options = _parse_options()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    open_files = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(65536, open_files), open_files))
    if options.parts in (["guard"], ["baseline"]):
        return _guard(options)
    if options.parts[:1] == ["publish"]:
        _publish(options.output, options.parts[1:])
        return True
    if not shutil.which("wrk"):
        sys.exit("wrk is not installed (Debian: apt install wrk)")
    with ExitStack() as stack:
        context = BenchContext(stack, seconds=0, quick=options.quick, only=options.only)
        completed = [_run_part(part, context, options) for part in options.parts or PARTS]
    return all(completed)


def _parse_options() -> argparse.Namespace:
    descriptions = {name: part.measure.__doc__ for name, part in PARTS.items()} | _COMMANDS
    parser = argparse.ArgumentParser(
        prog="./bench.sh",
        description=__doc__,
        epilog="parts and commands:\n" + "\n".join(f"  {name:14}{text}" for name, text in descriptions.items()),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    systems = list(ALL_SYSTEMS)
    add = parser.add_argument
    add("parts", nargs="*", metavar="PART", help="parts to run (default: all), or one command")
    add("--runs", type=int, help="repetitions (default: 1 for queue, otherwise 3)")
    add("--seconds", type=int, help="length of each measurement (default: 30 for rates, 1 for clients, otherwise 2)")
    add("--only", nargs="+", choices=systems, default=systems, metavar="SYSTEM", help="any of: %(choices)s")
    add("--quick", action="store_true", help="try the benchmark with one short run on small data sets")
    add(
        "--output", type=Path, default=ROOT / ".bench", metavar="FOLDER", help="where to save results (default: .bench)"
    )
    add("--against", metavar="REVISION", help="make the guard compare with this Git revision, not with the baseline")
    options = parser.parse_args()
    has_command = options.parts in (["guard"], ["baseline"]) or options.parts[:1] == ["publish"]
    if not set(options.parts[1:] if has_command else options.parts) <= PARTS.keys():
        parser.error(f"choose any of {', '.join(PARTS)}, or one of {', '.join(_COMMANDS)}")
    return options


def _guard(options: argparse.Namespace) -> bool:
    with ExitStack() as stack:
        context = BenchContext(stack, seconds=0, quick=False, only=options.only)
        return guard.record(context) if options.parts == ["baseline"] else guard.run(context, options.against)


def _run_part(part: str, context: BenchContext, options: argparse.Namespace) -> bool:
    runs = options.runs or (1 if context.quick else PARTS[part].runs)
    context.seconds = options.seconds or (1 if context.quick else PARTS[part].seconds)
    started_at, completed = time.monotonic(), True
    samples: list[Sample] = []
    context.skipped.clear()
    context.versions.clear()
    try:
        with ExitStack() as stack:
            samples += _log_samples(part, PARTS[part].measure(context, stack, range(1, 1 + runs)))
    except Exception as error:  # noqa: BLE001 - keep the completed measurements and run the other parts
        traceback.print_exc()
        context.skipped.add(f"the rest of this part, which failed with {type(error).__name__}")
        completed = False
    if left_out := [name for name in ALL_SYSTEMS if name not in context.only]:
        context.skipped.add(f"by --only: {', '.join(left_out)}")
    extent = f"{runs} × {context.seconds} s" if PARTS[part].seconds else f"{runs} × each case"
    environment = _describe_environment(context, extent)
    result = Result(part, __version__, environment, context.quick, sorted(context.skipped), samples)
    report.save(result, options.output)
    progress(f"{part} took {time.monotonic() - started_at:.0f} s")
    print(f"\n{report.describe(result)}", flush=True)
    return completed


def _log_samples(part: str, samples: Iterable[Sample]) -> Iterator[Sample]:
    for sample in samples:
        sample.figures = {name: round(value, 4) for name, value in sample.figures.items()}
        figures = [f"{FIGURES[name]} {format_number(value)}" for name, value in sample.figures.items()]
        progress(f"{part}: {format_label(sample)}: {'; '.join([*figures, f'{sample.errors} errors', *sample.notes])}")
        yield sample


def _describe_environment(context: BenchContext, extent: str) -> str:
    git = ["git", "-C", str(ROOT), "describe", "--always", "--dirty"]
    commit = shutil.which("git") and subprocess.run(git, check=False, capture_output=True, text=True).stdout.strip()
    versions = [f"kvcore {commit or __version__}", f"Python {platform.python_version()}", *sorted(context.versions)]
    memory_gb = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 1e9
    machine = f"{len(os.sched_getaffinity(0))} {platform.machine()} cores and {memory_gb:.0f} GB"
    return f"Measured on {time.strftime('%Y-%m-%d')} with {machine}, {extent}: {', '.join(versions)}"


def _publish(folder: Path, parts: list[str]) -> None:
    saved = report.load(folder)
    if missing := [part for part in parts if part not in saved]:
        sys.exit(f"{folder} has no results of {', '.join(missing)}. Measure them first.")
    results = [saved[part] for part in parts or saved]
    if partial := [result.part for result in results if result.quick or result.skipped]:
        sys.exit(
            f"Nothing was published, because these parts ran with --quick or skipped something: {', '.join(partial)}. "
            "Run them again, or name the parts to publish."
        )
    publish.publish(results)
    progress(f"published {len(results)} parts, and updated the documentation")


if __name__ == "__main__":
    try:
        sys.exit(0 if main() else 1)
    except KeyboardInterrupt:
        progress("interrupted; the results of the completed parts are saved")
        sys.exit(130)
