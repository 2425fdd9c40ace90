"""Detects large regressions by comparing the ratios to the empty ASGI application with a baseline."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import median
from typing import Final

from bench.measure import Sample

BASELINE: Final = Path(__file__).with_name("baseline.json")


def medians(samples: Sequence[Sample]) -> dict[str, float]:
    """Return the median ratio of each case. A run with errors counts as 0, so only a minority of runs may be bad."""
    return {
        case: round(
            median(0 if sample.errors else sample.figures["ratio"] for sample in samples if sample.case == case), 3
        )
        for case in sorted({sample.case for sample in samples})
    }


def check(measured: Mapping[str, float], baseline: Mapping[str, float]) -> bool:
    """Print the comparison. Return False if a ratio fell by more than a third, or is missing while CI is set."""
    passed = True
    for case, expected in baseline.items():
        is_ok = 3 * measured[case] >= 2 * expected if case in measured else not os.environ.get("CI")
        print(f"{case}: {measured.get(case, 'skipped')} (baseline {expected}){'' if is_ok else ' FAILED'}")
        passed &= is_ok
    return passed


def run(samples: Sequence[Sample], *, refresh: bool) -> bool:
    """Check samples against the baseline, or replace the baseline. Return True on success."""
    measured, baseline = medians(samples), json.loads(BASELINE.read_text())
    if not refresh:
        return check(measured, baseline)
    if not all(measured.get(case) for case in baseline):
        print("The baseline is unchanged, because a case was skipped or had errors.")
        return False
    BASELINE.write_text(json.dumps(measured, indent=2) + "\n")
    print(f"Updated {BASELINE}")
    return True
