"""A consumer that does not reply is given up only when RabbitMQ has certainly taken its messages back."""

import pytest

from kvcore_queue_rabbitmq.silence import SilentConsumers, read_requeue_timeout_s


def find_given_up(*requests):
    """Return the times of the requests that end the wait. Each is a time, the silent consumers and the repliers."""
    consumers = SilentConsumers()
    return [at for at, silent, repliers in requests if consumers.are_lost(silent, set(repliers), at, 20)]


@pytest.mark.parametrize(
    ("requests", "expected"),
    [
        pytest.param([(0, 0, "ab"), (1, 0, "a")], [0, 1], id="a worker that stops is not awaited"),
        pytest.param([(0, 0, "ab"), (5, 1, "a"), (24, 1, "a"), (25, 1, "a"), (40, 1, "a")], [0, 25, 40], id="one"),
        pytest.param([(0, 1, "a"), (20, 1, "a"), (30, 2, "a"), (49, 2, "a"), (50, 2, "a")], [20, 50], id="a second"),
        pytest.param([(0, 1, "a"), (5, 2, ""), (10, 1, "a"), (20, 1, "a")], [20], id="a survivor reconnects"),
        pytest.param([(0, 1, "ab"), (20, 1, "ab"), (21, 1, "ac"), (41, 1, "ac")], [20, 41], id="one replaces another"),
        pytest.param([(0, 1, "a"), (20, 1, "a"), (60, 1, "a"), (80, 1, "a")], [20, 80], id="nobody asked"),
    ],
)
def test_each_silent_consumer_gets_the_whole_time(requests, expected):
    """The number of silent consumers alone does not show that they are still the same."""
    assert find_given_up(*requests) == expected


def test_a_worker_that_always_replies_late_is_never_given_up():
    """It is alive, so RabbitMQ leaves it its messages."""
    consumers = SilentConsumers()
    for at in range(100):
        assert not consumers.are_lost(1, set(), at, 20)
        consumers.record_reply("slow")


@pytest.mark.parametrize(("announced", "timeout_s"), [(None, 150), ("30", 30), ("1", 20), ("20s", 150), ("", 150)])
def test_a_broker_can_announce_no_less_than_the_time_of_the_heartbeats(announced, timeout_s):
    """Without a valid figure, the time outlasts RabbitMQ's default timeouts."""
    assert read_requeue_timeout_s({} if announced is None else {"kvcore_requeue_timeout_s": announced}) == timeout_s
