"""Settings for all tests."""

from __future__ import annotations

import signal

import hypothesis
import pytest

from kvcore import secret

pytest_plugins = ["tests.support.fixtures"]

# No test depends on the speed of the machine.
hypothesis.settings.register_profile("kvcore", deadline=None, suppress_health_check=[hypothesis.HealthCheck.too_slow])
hypothesis.settings.load_profile("kvcore")


def pytest_configure() -> None:
    """Restore SIGINT, which a shell ignores in background jobs. Tests stop processes with it."""
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.fixture(scope="session")
def anyio_backend() -> tuple[str, dict[str, object]]:
    """Run asynchronous tests on asyncio with uvloop, as a node does."""
    return "asyncio", {"use_uvloop": True}


@pytest.fixture(autouse=True)
def _forget_passwords() -> None:
    """Keep the passwords of one test from being hidden in the messages of the next."""
    secret._secret_patterns.clear()  # noqa: SLF001 - a process never forgets one
