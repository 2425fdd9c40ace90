"""Selects the short suite, unless pytest runs with `--slow`."""

from __future__ import annotations

from collections import defaultdict
from typing import Final

import pytest

_MAX_UNSAMPLED_CASES: Final = 10
_SAMPLE_STEP: Final = 7  # a prime, so that a sample varies all parameters of a product

_SLOW_CONFORMANCE_TESTS: Final = {"test_lists_as_a_dictionary_would_after_any_history"}
"""Left out of a sampled suite. They are in kvcore.testing, which cannot use this repository's markers."""


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add `--slow`."""
    parser.addoption("--slow", action="store_true", help="also run the slow tests, and all cases of sampled tests")


@pytest.hookimpl(tryfirst=True)  # before -k and -m, so that they do not change the samples
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Deselect the slow tests."""
    _mark_unsampled_cases(items)
    if not config.getoption("--slow"):
        config.hook.pytest_deselected(items=[item for item in items if item.get_closest_marker("slow")])
        items[:] = [item for item in items if not item.get_closest_marker("slow")]


def _mark_unsampled_cases(items: list[pytest.Item]) -> None:
    cases_by_test: defaultdict[str, list[pytest.Item]] = defaultdict(list)
    for item in items:
        if item.get_closest_marker("sampled"):
            cases_by_test[item.nodeid.partition("[")[0]].append(item)
    for cases in cases_by_test.values():
        for index, case in enumerate(cases):
            if case.name in _SLOW_CONFORMANCE_TESTS or (len(cases) > _MAX_UNSAMPLED_CASES and index % _SAMPLE_STEP):
                case.add_marker(pytest.mark.slow)
