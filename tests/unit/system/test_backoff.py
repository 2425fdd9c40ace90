"""The delays between attempts."""

from itertools import islice

from kvcore.system.backoff import exponential_delays


def test_delays_double_up_to_the_maximum() -> None:
    """They stay at the maximum afterwards."""
    assert list(islice(exponential_delays(1, 5), 5)) == [1, 2, 4, 5, 5]
