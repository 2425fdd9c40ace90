"""The conformance suite finds mistakes that show only on a real server."""

from collections.abc import Callable, Sequence
from contextlib import suppress

import pytest
from msgspec.structs import replace

from kvcore.backends.transactions import Commit, Snapshot, Transaction
from kvcore.errors import UnavailableError
from kvcore.model import Entry, Limits
from kvcore.testing.waiting import read_all
from kvcore_store_cockroach import CockroachSettings
from kvcore_store_cockroach.store import PgwireStore
from tests.plugins.store_cockroach import test_conformance as ours
from tests.plugins.store_cockroach.calls import postgresql_only, query
from tests.support.mistakes import must_fail, plant

pytestmark = [postgresql_only, pytest.mark.slow]

Decide = Callable[[Snapshot], Commit]
FACTORY = ours.TestPgwireStore.factory

# The number is taken in the last statement before the commit, so the gap is as short as it can be.
LOG_WITH_A_SEQUENCE = """
CREATE SEQUENCE numbers;
CREATE FUNCTION renumber() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN NEW.id := nextval('numbers'); RETURN NEW; END $$;
CREATE TRIGGER renumber BEFORE INSERT ON kvcore_changes FOR EACH ROW EXECUTE FUNCTION renumber();
SELECT 1
"""


@must_fail("test_the_log_has_no_gap_while_writes_race", "not with a sequence")
class TestSequence(ours.TestPgwireStore):
    """A sequence numbers the change log."""

    @pytest.fixture
    async def settings(self, test_db: CockroachSettings) -> CockroachSettings:
        """Return the settings of a database with this mistake."""
        await query(test_db, LOG_WITH_A_SEQUENCE)
        return test_db


class _TakesShortKeys(PgwireStore):
    limits = Limits(max_key_bytes=255, max_value_bytes=65_536)


class TestSequenceWithShortKeys(TestSequence):
    """Smaller records leave shorter gaps."""

    factory = plant(_TakesShortKeys, FACTORY)


@must_fail("test_a_snapshot_has_the_log_and_the_entries_of_one_moment", "different moments")
class TestReadCommitted(ours.TestPgwireStore):
    """Each statement of a snapshot sees the newest commits."""

    @pytest.fixture(autouse=True)
    def _read_committed(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr("kvcore_store_cockroach.reads._SNAPSHOT_MODE", b"READ ONLY")


class _ReadsEverything(PgwireStore):
    async def get(self, keys: Sequence[str]) -> Sequence[Entry | None]:
        return await read_all(super().get, keys)


@must_fail("test_a_get_of_large_values_keeps_max_read_bytes", "MAX_READ_BYTES")
class TestUnlimitedGet(ours.TestPgwireStore):
    """`get` returns all values, however large."""

    factory = plant(_ReadsEverything, FACTORY)


class _RepeatsACommit(PgwireStore):
    async def transact(self, transaction: Transaction, decide: Decide) -> None:
        with suppress(UnavailableError):
            return await super().transact(transaction, decide)
        return await super().transact(transaction, decide)


@must_fail("test_a_transaction_that_is_cut_off_is_applied_at_most_once", "the outcome was 'applied'")
class TestRepeatedCommit(ours.TestPgwireStore):
    """A transaction starts again after a commit without a reply, so an increment counts twice."""

    factory = plant(_RepeatsACommit, FACTORY)


class _DeniesACommit(PgwireStore):
    async def transact(self, transaction: Transaction, decide: Decide) -> None:
        try:
            await super().transact(transaction, decide)
        except UnavailableError as error:
            raise error.with_outcome("not-applied") from None


@must_fail("test_a_transaction_that_is_cut_off_is_applied_at_most_once", "the outcome was 'not-applied'")
class TestWrongOutcome(ours.TestPgwireStore):
    """Every lost connection counts as "not-applied"."""

    factory = plant(_DeniesACommit, FACTORY)


class _KeepsLocks(PgwireStore):
    async def transact(self, transaction: Transaction, decide: Decide) -> None:
        await super().transact(replace(transaction, deadline_s=60), decide)


@must_fail("test_a_frozen_transaction_does_not_block_other_nodes", "that is frozen at step")
class TestIgnoredDeadline(ours.TestPgwireStore):
    """A paused node keeps its locks."""

    factory = plant(_KeepsLocks, FACTORY)


class _NeverReconnects(PgwireStore):
    async def transact(self, transaction: Transaction, decide: Decide) -> None:
        if self.pool().retries:
            raise UnavailableError("the connection is closed")
        await super().transact(transaction, decide)


@must_fail("test_works_again_after_its_connections_were_cut", "after its connections were cut")
class TestNoRecovery(ours.TestPgwireStore):
    """A lost connection is never replaced."""

    factory = plant(_NeverReconnects, FACTORY)
