"""The checker of the fault tests finds each kind of broken guarantee."""

import msgspec
import pytest

from kvcore.model import ZERO
from tests.cluster.availability import Service, availability
from tests.cluster.history import History, KeyState, Read, Rule, Write, WriteStatus, check

OK, CONFLICT, REFUSED, UNKNOWN = (
    WriteStatus.ACKNOWLEDGED,
    WriteStatus.CONFLICT,
    WriteStatus.REFUSED,
    WriteStatus.UNKNOWN,
)
NONE = KeyState()


def put(value: str | None, status: WriteStatus = OK, version: str = ZERO, if_match: str | None = None) -> Write:
    """Return a write by the client a; `if_match`: the version that it expects."""
    return Write(
        client="a", key="k", value=value, started_at=0, ended_at=0, status=status, version=version, expected=if_match
    )


def get(value: str | None, version: str = ZERO) -> Read:
    """Return a read in the session of the client a."""
    return Read(client="a", key="k", started_at=0, ended_at=0, state=KeyState(value, version), in_session=True)


def make_history(*operations: Write | Read, stored: KeyState | None, cached: KeyState | None = None) -> History:
    """Return a history in which the operations follow each other."""
    result = History(stored={"k": stored} if stored else {}, cached={"k": cached} if cached else {})
    for second, operation in enumerate(operations):
        times = {"started_at": second, "ended_at": second + 0.5}
        if isinstance(operation, Write):
            result.writes.append(msgspec.structs.replace(operation, **times))
        else:
            result.reads.append(msgspec.structs.replace(operation, **times))
    return result


X1, Y2 = put("x", OK, "1"), put("y", OK, "2")
X, Y = KeyState("x", "1"), KeyState("y", "2")
CREATED = put("x", OK, "1", if_match=ZERO)

CASES = [
    (None, make_history(X1, Y2, get("y", "2"), stored=Y, cached=Y)),
    (None, make_history(X1, put("y", UNKNOWN), stored=X)),
    (None, make_history(X1, put("y", UNKNOWN), get("y", "2"), stored=Y)),
    (None, make_history(X1, put("y", UNKNOWN), put("z", UNKNOWN), stored=X)),
    (None, make_history(X1, put(None, OK, "2"), get(None), stored=NONE, cached=NONE)),
    (None, make_history(X1, put(None, UNKNOWN), stored=NONE)),
    (
        None,
        make_history(
            CREATED, put("z", OK, "2", if_match="1"), put("y", CONFLICT, if_match="1"), stored=KeyState("z", "2")
        ),
    ),
    (Rule.LOST, make_history(X1, stored=None)),
    (Rule.INCONSISTENT, make_history(X1, stored=NONE)),
    (Rule.INCONSISTENT, make_history(X1, Y2, stored=X)),
    (Rule.INCONSISTENT, make_history(X1, put(None, OK, "2"), stored=X)),
    (
        Rule.INCONSISTENT,
        make_history(
            CREATED, put("y", OK, "2", if_match="1"), put("z", OK, "4", if_match="3"), stored=KeyState("z", "4")
        ),
    ),
    (Rule.INCONSISTENT, make_history(X1, stored=Y)),
    (Rule.INCONSISTENT, make_history(get("x", "1"), X1, stored=X)),
    (Rule.INCONSISTENT, make_history(X1, put("y", REFUSED), get("y", "2"), stored=X)),
    (Rule.INCONSISTENT, make_history(X1, put("y", CONFLICT, if_match="1"), stored=Y)),
    (Rule.MISMATCH, make_history(X1, stored=KeyState("x", "2"))),
    (Rule.MISMATCH, make_history(X1, put("y", UNKNOWN), get("y", "1"), stored=X)),
    (Rule.MISMATCH, make_history(X1, put("y", OK, "1"), stored=X)),
    (Rule.STALE_CACHE, make_history(X1, Y2, stored=Y, cached=X)),
    (Rule.STALE_CACHE, make_history(X1, put(None, OK, "2"), stored=NONE, cached=X)),
    (Rule.NON_MONOTONIC_READ, make_history(X1, Y2, get("x", "1"), stored=Y)),
    (Rule.NON_MONOTONIC_READ, make_history(X1, get(None), stored=X)),
    (
        Rule.INCONSISTENT,
        make_history(
            CREATED, put("y", OK, "2", if_match="1"), put("z", OK, "3", if_match="1"), stored=KeyState("z", "3")
        ),
    ),
    (Rule.INCONSISTENT, make_history(X1, put("y", CONFLICT, if_match="1"), stored=X)),
    (Rule.OUT_OF_ORDER, make_history(put("y", OK, "2"), X1, stored=Y)),
]


@pytest.mark.parametrize(("rule", "history"), CASES)
def test_a_broken_guarantee_is_found(rule: Rule | None, history: History) -> None:
    """A history that keeps all guarantees has no violation."""
    broken_rules = {violation.rule for violation in check(history)}
    assert rule in broken_rules if rule else not broken_rules


def test_the_longest_time_without_service_is_measured() -> None:
    """It counts from the fault on, and writes that failed do not end it."""
    history = make_history(X1, X1, put("y", UNKNOWN), put("y", REFUSED), X1, get("x", "1"), stored=X)
    writes = next(stats for stats in availability(history, since_s=1) if stats.service is Service.WRITES)
    assert writes.served == 2
    assert writes.failed == 2
    assert writes.gap_s == 3.0
