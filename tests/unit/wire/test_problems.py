"""Errors on the wire: a client raises the error that the node raised."""

from collections.abc import Iterator
from typing import get_args

import msgspec
import pytest

from kvcore.errors import (
    AccessError,
    ConditionFailedError,
    DamagedStoreError,
    FailedCondition,
    KeyTooLongError,
    KvcoreError,
    LockLostError,
    LockTimeoutError,
    PluginError,
    SettingsError,
    UnavailableError,
    UnreadableValueError,
    ValueGoneError,
    ValueTooLargeError,
)
from kvcore.http.problems import problem_response
from kvcore.wire.problems import PROBLEMS, Problem, ProblemName, build_error

ERRORS = {type_.error for type_ in PROBLEMS.values()}
NEVER_SENT = {SettingsError, PluginError, LockLostError, LockTimeoutError, ValueGoneError, AccessError}
"""The first two only occur while a node starts, the next three only in a client. The last is never raised itself."""


def iter_subclasses(error_class: type[KvcoreError]) -> Iterator[type[KvcoreError]]:
    """Yield every error of the core below another one."""
    for child in error_class.__subclasses__():
        if child.__module__ == "kvcore.errors":
            yield child
            yield from iter_subclasses(child)


def round_trip(error: KvcoreError) -> KvcoreError:
    """Return what a client raises when a node reports this error."""
    return build_error(msgspec.json.decode(problem_response(error).body, type=Problem))


@pytest.mark.parametrize("error_class", sorted(set(iter_subclasses(KvcoreError)) - NEVER_SENT, key=str))
def test_a_client_raises_the_error_of_the_node(error_class: type[KvcoreError]) -> None:
    """An error without a problem of its own becomes the nearest error above it that has one. Damage is not retried."""
    client_error = round_trip(error_class("why"))
    nearest_class = next(base for base in error_class.__mro__ if base in ERRORS)
    assert type(client_error) is (UnreadableValueError if error_class is DamagedStoreError else nearest_class)
    assert str(client_error) == "why"


@pytest.mark.parametrize(
    "error",
    [
        ConditionFailedError("why", version="0198f3a7c2d10000a1b2c3d4"),
        ConditionFailedError("why", operations=(FailedCondition(1, "a", None),)),
        UnavailableError("why", outcome="not-applied"),
        KeyTooLongError("why", limit_bytes=5),
        ValueTooLargeError("why", limit_bytes=5),
    ],
    ids=str,
)
def test_an_error_keeps_its_attributes(error: KvcoreError) -> None:
    """A client needs the version that a condition met, the outcome of a write, and limits."""
    assert vars(round_trip(error)) == vars(error)


def test_every_name_in_the_code_is_a_problem() -> None:
    """A handler responds with a problem by its name."""
    assert set(get_args(ProblemName)) <= set(PROBLEMS)
