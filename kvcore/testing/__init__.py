"""Conformance suites: the tests that every backend and authenticator must pass.

Inherit a suite, set its `factory`, and override the fixture `settings`: see docs/extend/backends.md. The suites need
the extra `kvcore[testing]`.
"""

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from kvcore.testing.authenticator import AuthenticatorConformance
    from kvcore.testing.cache import CacheConformance
    from kvcore.testing.queue import QueueConformance
    from kvcore.testing.store.suite import StoreConformance
    from kvcore.testing.waiting import eventually

__all__ = ("AuthenticatorConformance", "CacheConformance", "QueueConformance", "StoreConformance", "eventually")

_MODULES = {
    "AuthenticatorConformance": "authenticator",
    "CacheConformance": "cache",
    "QueueConformance": "queue",
    "StoreConformance": "store.suite",
    "eventually": "waiting",
}


def __getattr__(name: str) -> object:
    """Import a suite at its first use, so that its assertions can be rewritten first."""
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    import pytest  # noqa: PLC0415 - only the suites need pytest

    # Else a failing assertion in an installed package would say nothing but "AssertionError".
    suites = ("authenticator", "backend", "cache", "cache_model", "queue", "store")
    pytest.register_assert_rewrite(*(f"{__name__}.{module}" for module in suites))
    return getattr(import_module(f"{__name__}.{_MODULES[name]}"), name)
