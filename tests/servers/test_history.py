"""The checker of the fault tests finds each kind of broken promise."""

from __future__ import annotations

import msgspec
import pytest

from kvcore.model import ZERO
from tests.servers.availability import Service, availability
from tests.servers.history import Fate, Found, History, Read, Rule, Write, check

OK, CONFLICT, REFUSED, UNKNOWN = Fate.ACKNOWLEDGED, Fate.CONFLICT, Fate.REFUSED, Fate.UNKNOWN
NONE = Found()


def put(value: str | None, fate: Fate = OK, version: str = ZERO, on: str | None = None) -> Write:
    """Return a write by the client a; `on`: the version that it expects."""
    return Write(client="a", key="k", value=value, began_s=0, ended_s=0, fate=fate, version=version, expected=on)


def get(value: str | None, version: str = ZERO) -> Read:
    """Return a read in the session of the client a."""
    return Read(client="a", key="k", began_s=0, ended_s=0, found=Found(value, version), in_session=True)


def history(*operations: Write | Read, stored: Found | None, cached: Found | None = None) -> History:
    """Return a history in which the operations follow each other."""
    whole = History(stored={"k": stored} if stored else {}, cached={"k": cached} if cached else {})
    for second, operation in enumerate(operations):
        times = {"began_s": second, "ended_s": second + 0.5}
        if isinstance(operation, Write):
            whole.writes.append(msgspec.structs.replace(operation, **times))
        else:
            whole.reads.append(msgspec.structs.replace(operation, **times))
    return whole


X1, Y2 = put("x", OK, "1"), put("y", OK, "2")
X, Y = Found("x", "1"), Found("y", "2")
CREATED = put("x", OK, "1", on=ZERO)

STORIES = [
    (None, history(X1, Y2, get("y", "2"), stored=Y, cached=Y)),
    (None, history(X1, put("y", UNKNOWN), stored=X)),
    (None, history(X1, put("y", UNKNOWN), get("y", "2"), stored=Y)),
    (None, history(X1, put(None, OK, "2"), get(None), stored=NONE, cached=NONE)),
    (None, history(X1, put(None, UNKNOWN), stored=NONE)),
    (None, history(CREATED, put("z", OK, "2", on="1"), put("y", CONFLICT, on="1"), stored=Found("z", "2"))),
    (Rule.LOST, history(X1, stored=None)),
    (Rule.INCONSISTENT, history(X1, stored=NONE)),
    (Rule.INCONSISTENT, history(X1, Y2, stored=X)),
    (Rule.INCONSISTENT, history(X1, put(None, OK, "2"), stored=X)),
    (Rule.INCONSISTENT, history(CREATED, put("y", OK, "2", on="1"), put("z", OK, "4", on="3"), stored=Found("z", "4"))),
    (Rule.INCONSISTENT, history(X1, stored=Y)),
    (Rule.INCONSISTENT, history(get("x", "1"), X1, stored=X)),
    (Rule.INCONSISTENT, history(X1, put("y", REFUSED), get("y", "2"), stored=X)),
    (Rule.INCONSISTENT, history(X1, put("y", CONFLICT, on="1"), stored=Y)),
    (Rule.MISMATCH, history(X1, stored=Found("x", "2"))),
    (Rule.MISMATCH, history(X1, put("y", UNKNOWN), get("y", "1"), stored=X)),
    (Rule.MISMATCH, history(X1, put("y", OK, "1"), stored=X)),
    (Rule.STALE_CACHE, history(X1, Y2, stored=Y, cached=X)),
    (Rule.STALE_CACHE, history(X1, put(None, OK, "2"), stored=NONE, cached=X)),
    (Rule.WENT_BACK, history(X1, Y2, get("x", "1"), stored=Y)),
    (Rule.WENT_BACK, history(X1, get(None), stored=X)),
    (Rule.INCONSISTENT, history(CREATED, put("y", OK, "2", on="1"), put("z", OK, "3", on="1"), stored=Found("z", "3"))),
    (Rule.INCONSISTENT, history(X1, put("y", CONFLICT, on="1"), stored=X)),
    (Rule.OUT_OF_ORDER, history(put("y", OK, "2"), X1, stored=Y)),
]


@pytest.mark.parametrize(("rule", "story"), STORIES)
def test_a_broken_promise_is_found(rule: Rule | None, story: History) -> None:
    """A history that keeps all promises has no violation."""
    found = {violation.rule for violation in check(story)}
    assert rule in found if rule else not found


def test_the_longest_time_without_service_is_measured() -> None:
    """It counts from the fault on, and writes that failed do not end it."""
    story = history(X1, X1, put("y", UNKNOWN), put("y", REFUSED), X1, get("x", "1"), stored=X)
    writes = next(one for one in availability(story, since_s=1) if one.service is Service.WRITES)
    assert (writes.served, writes.failed, writes.gap_s) == (2, 2, 3.0)
