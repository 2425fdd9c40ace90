"""What a test of a suite needs from the backend. Without that, the test is skipped, and the summary says so."""

from collections.abc import Callable
from typing import Any, Final, NoReturn

import pytest

from kvcore.backends.capabilities import Capability
from kvcore.testing.pytest_plugin import NOT_TESTED

_SUBJECTS: Final = {
    Capability.DURABLE: "data that survives a restart",
    Capability.SHARED: "use by several nodes",
    Capability.STATUS: "the state of connections and servers",
    Capability.REPORTS: "the reports of processes",
    Capability.PINNING: "pinned entries",
    Capability.INHERITANCE: "inherited pins",
    Capability.ADMINISTRATION: "probes and dead letters",
    Capability.LISTING: "listings of keys",
    Capability.FENCES: "prefix fences",
    Capability.CHANGES: "the change log",
}


def needs[T](*capabilities: Capability) -> Callable[[T], T]:
    """Declare the capabilities that a test needs, or that all tests of a class need."""

    def declare(target: Any) -> Any:
        # The suites inherit from several classes, so a class passes the requirement on to its own tests.
        tests = [test for name, test in vars(target).items() if name.startswith("test_")]
        for test in tests or [target]:
            test.needs = (*capabilities, *getattr(test, "needs", ()))
        return target

    return declare


def skip_without(missing: Capability | str, subject: str = "") -> NoReturn:
    """Skip the test for lack of a capability, or of something else that leaves `subject` untested."""
    if isinstance(missing, Capability):
        subject = _SUBJECTS[missing]
        missing = f"the capability '{missing}'"
    pytest.skip(f"{NOT_TESTED}{subject}, for lack of {missing}")
