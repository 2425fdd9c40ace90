"""A worker that does not reply is given up after three minutes, whatever the other workers do meanwhile."""

import pytest

from kvcore_queue_rabbitmq.silence import SilentWorkers


def find_given_up(*requests):
    """Return the times of the requests that end the wait. Each is a time and the number of silent workers."""
    workers = SilentWorkers()
    return [at for at, silent in requests if workers.are_lost(silent, at)]


@pytest.mark.parametrize(
    ("requests", "expected"),
    [
        pytest.param([(0, 0), (5, 1), (184, 1), (185, 1), (300, 1)], [0, 185, 300], id="one"),
        pytest.param([(0, 1), (180, 1), (200, 2), (379, 2), (380, 2)], [180, 380], id="a second"),
        pytest.param([(0, 1), (100, 2), (101, 1), (170, 2), (171, 1), (180, 1)], [180], id="another one restarts"),
        pytest.param([(0, 1), (100, 1), (200, 2), (220, 1), (379, 1), (380, 1)], [380], id="the first one returns"),
        pytest.param([(0, 1), (100, 0), (101, 1), (280, 1), (281, 1)], [100, 281], id="it returns for a moment"),
        pytest.param([(0, 1), (180, 1), (400, 1), (580, 1)], [180, 580], id="nobody asked"),
    ],
)
def test_each_silent_worker_gets_the_whole_time(requests, expected):
    """RabbitMQ needs up to 150 s to take its messages back."""
    assert find_given_up(*requests) == expected


def test_a_worker_that_always_replies_late_is_never_given_up():
    """It is alive, so RabbitMQ leaves it its messages. The time of a worker that is really lost goes on meanwhile."""
    workers = SilentWorkers()
    for at in range(500):
        assert not workers.are_lost(2, at)
        workers.correct(1)
    assert workers.are_lost(1, 500)


def test_a_worker_that_falls_silent_while_the_queue_has_no_majority_gets_the_whole_time():
    """The broker of the first worker returns meanwhile, so the number of silent workers never changes."""
    workers = SilentWorkers()
    assert [workers.are_lost(1, at) for at in (0, 180)] == [False, True]
    for at in range(181, 200):
        workers.record_request(at)

    assert [workers.are_lost(1, at) for at in (200, 379, 380)] == [False, False, True]


def test_a_request_that_fails_once_does_not_prolong_the_wait():
    workers = SilentWorkers()
    assert not workers.are_lost(1, 0)
    for at in (100, 101):
        workers.record_request(at)

    assert [workers.are_lost(1, at) for at in (101, 180)] == [False, True]
