"""Puts a topology under load, and samples what it uses."""

import asyncio
import re
from collections.abc import Mapping
from random import Random
from typing import Final

from tests.cluster.soak.growth import PERIODS, Resource
from tests.cluster.soak.load import Load
from tests.cluster.soak.report import Report, measure_latency
from tests.cluster.soak.targets import Target

_SAMPLES_PER_LINE: Final = PERIODS
"""So the samples of any number of lines divide into periods."""
_MIN_LINES: Final = 3
_ERROR_LINE: Final = re.compile(r' ERROR |"level": ?"error"')


async def soak(target: Target, seconds: float, rate_per_s: float, random: Random, *, catch_up_s: float = 60) -> Report:
    """Run the load, and print a line each minute. Afterwards, the store and the watchers have `catch_up_s`."""
    load = Load(target.urls, seconds, rate_per_s, random)
    report = Report(target.name, seconds, rate_per_s, samples={resource: [] for resource in target.gauges})
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(load.run(catch_up_s))
        await load.started.wait()
        await _sample(target, load, report)
    report.counts, report.errors, report.faults = load.counts, load.errors, load.problems[:20]
    for process in target.processes:
        errors = [line.strip() for line in process.lines if _ERROR_LINE.search(line)]
        report.faults += [f"{process.name} logged: {line}" for line in errors[:3]]
    return report


async def _sample(target: Target, load: Load, report: Report) -> None:
    loop, lines = asyncio.get_running_loop(), max(_MIN_LINES, round(report.seconds / 60))
    started_at, line_s = loop.time(), report.seconds / lines
    cpu_s = await asyncio.to_thread(target.measure_cpu_s)
    for line in range(lines):
        for sample in range(1, _SAMPLES_PER_LINE + 1):
            await asyncio.sleep(started_at + (line + sample / _SAMPLES_PER_LINE) * line_s - loop.time())
            report.intervals.append(load.take_interval())
            for resource, value in (await asyncio.to_thread(_read_gauges, target)).items():
                report.samples[resource].append(value)
        previous_cpu_s, cpu_s = cpu_s, await asyncio.to_thread(target.measure_cpu_s)
        cores = {name: (used_s - previous_cpu_s[name]) / line_s for name, used_s in cpu_s.items()}
        print(f"{(line + 1) * line_s / 60:4.1f} min {target.name}: {_format_line(report, line_s, cores)}", flush=True)


def _read_gauges(target: Target) -> dict[Resource, float]:
    return {resource: gauge() for resource, gauge in target.gauges.items()}


def _format_line(report: Report, line_s: float, cores: Mapping[str, float]) -> str:
    intervals = report.intervals[-_SAMPLES_PER_LINE:]
    latency = measure_latency(intervals)
    sizes = (f"{name} {values[-1]:.0f}" for (name, unit, _), values in report.samples.items() if unit == "MB")
    return (
        f"{sum(i.succeeded for i in intervals) / line_s:.0f} operations/s, "
        f"{sum(i.changes for i in intervals) / line_s:.0f} changes/s, {sum(i.failed for i in intervals)} failed, "
        f"median {latency.median:.1f} ms, p99 {latency.p99:.1f} ms | MB: {', '.join(sizes)} | "
        f"cores: {', '.join(f'{name} {used:.2f}' for name, used in cores.items())}"
    )
