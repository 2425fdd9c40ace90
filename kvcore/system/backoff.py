"""The delays between attempts."""

from collections.abc import Iterator


def exponential_delays(initial_s: float, max_s: float) -> Iterator[float]:
    """Yield delays in seconds without end. Each is twice the one before, up to `max_s`."""
    delay_s = initial_s
    while True:
        yield delay_s
        delay_s = min(2 * delay_s, max_s)
