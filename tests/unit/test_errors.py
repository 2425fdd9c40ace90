"""Errors are copied, and never changed."""

import pytest

from kvcore.errors import UnavailableError, outcome_not_applied


class ShardError(UnavailableError):
    """An error of a plugin, with its own constructor."""

    def __init__(self, *, shard: int) -> None:
        super().__init__(f"shard {shard} is down", retry_after_s=3)


def test_the_outcome_is_read_only() -> None:
    """An assignment fails."""
    with pytest.raises(AttributeError):
        UnavailableError("down").outcome = "not-applied"  # type: ignore[misc]  # the mistake under test


def test_a_copy_keeps_the_class_and_the_other_attributes() -> None:
    """The original does not change, whatever its constructor is."""
    error = ShardError(shard=1)
    copy = error.with_outcome("not-applied").with_message("later")
    assert type(copy) is ShardError
    assert str(copy) == "later"
    assert copy.outcome == "not-applied"
    assert copy.retry_after_s == 3
    assert str(error) == "shard 1 is down"
    assert error.outcome == "unknown"


def test_a_read_does_not_change_an_error_that_a_write_shares() -> None:
    """The reader gets "not-applied" with the same cause, and the writer still sees "unknown"."""
    error, cause = ShardError(shard=1), OSError()
    with pytest.raises(ShardError, match="shard 1") as caught, outcome_not_applied():
        raise error from cause
    assert caught.value.outcome == "not-applied"
    assert caught.value.__cause__ == cause
    assert error.outcome == "unknown"
