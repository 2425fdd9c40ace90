"""Plants a mistake in one of our backends, to see whether its conformance suite notices.

For example, in a new file of tests/plugins/cache_redis::

    from tests.plugins.cache_redis import test_conformance as ours


    class NeverClears(RedisCache):
        async def clear(self): ...


    class TestNeverClears(ours.TestOneServer):
        factory = plant(NeverClears, ours.TestOneServer.factory)
"""

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import wraps
from typing import Any

import pytest
from msgspec.structs import replace

from kvcore.backends.factory import BackendFactory


def plant(variant: type[Any], factory: BackendFactory[Any]) -> BackendFactory[Any]:
    """Return a factory whose backends turn into a subclass once they are open. Its `__init__` is not called."""

    @asynccontextmanager
    async def open_variant(settings: Any) -> AsyncIterator[Any]:
        async with factory.open(settings) as backend:
            backend.__class__ = variant
            yield backend

    return replace(factory, backend=variant, open=open_variant)


def must_fail[T: type[Any]](test_name: str, message: str) -> Callable[[T], T]:
    """Reduce a suite to one test, which passes only if each of its cases fails with this message."""

    def reduce(suite: T) -> T:
        test = getattr(suite, test_name)

        @wraps(test)
        async def expect_failure(self: object, **fixtures: object) -> None:
            with pytest.raises((AssertionError, ExceptionGroup, pytest.fail.Exception)) as caught:
                await test(self, **fixtures)
            assert message in repr(caught.value)

        for name in dir(suite):
            if name.startswith("test_"):
                setattr(suite, name, expect_failure if name == test_name else None)
        return suite

    return reduce
