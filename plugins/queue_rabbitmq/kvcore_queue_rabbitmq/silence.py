"""The last resort for a worker that does not reply: after a fixed time, assume that it holds no messages any more.

RabbitMQ counts a consumer on a lost broker until that broker returns (`query_stat` in its `rabbit_fifo.erl`), and AMQP
does not show when it takes that consumer's messages back. With its default settings, it drops a worker that hangs
within 15 s, and a broker that hangs within 75 s. From 4.3 on, the messages return another 60 s later.
"""

import math
from typing import Final

TIMEOUT_S: Final = 180.0
_BRIEF_S: Final = 5.0
"""A worker that restarts can miss the requests for this long. A longer doubt means that a machine may be lost."""


class SilentWorkers:
    """Remembers since when workers have not replied. RabbitMQ tells only their number, and no names.

    If a lost broker returns while another worker is silent, that worker must not inherit the time of the first.
    """

    def __init__(self) -> None:
        self._since: list[float] = []  # item n: since when more than n workers have been silent
        self._asked_at = -math.inf
        self._unanswered_since = math.inf

    def record_request(self, asked_at: float) -> None:
        """Note a request for the counts. If no `are_lost` follows, the queue may have lost its majority."""
        self._unanswered_since = min(self._unanswered_since, asked_at)

    def are_lost(self, silent: int, asked_at: float) -> bool:
        """Record how many workers have not replied to a request. Return True if each has been silent long enough."""
        if asked_at - self._asked_at > TIMEOUT_S or asked_at - self._unanswered_since > _BRIEF_S:
            self._since.clear()  # while nobody could tell, other workers may have taken the place of the lost ones
        self._asked_at = max(self._asked_at, asked_at)
        self._unanswered_since = math.inf

        # If fewer are silent than before, a brief silence was a restart. Otherwise assume that the oldest has ended.
        while len(self._since) > silent:
            self._since.pop(-1 if asked_at - self._since[-1] <= _BRIEF_S else 0)
        self._since += [asked_at] * (silent - len(self._since))
        return all(asked_at - since >= TIMEOUT_S for since in self._since)

    def correct(self, silent: int) -> None:
        """Record that fewer workers were silent, because one has replied late. So a slow worker is never given up."""
        del self._since[silent:]
