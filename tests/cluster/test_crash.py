"""Kill an embedded node under load. `python -m tests.consistency.crash` does more of it."""

import pytest

from tests.consistency.crash import crash

PUTS = 3000


@pytest.mark.slow
def test_a_killed_node_has_every_acknowledged_write_after_its_restart() -> None:
    """Each key has its acknowledged version or a newer one."""
    ledger = crash(1, PUTS)
    assert ledger.errors == {}
    assert 0 < ledger.acknowledged < PUTS, "the node was not killed in the middle"
