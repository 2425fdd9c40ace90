"""Decides when the consumers that do not reply can hold no messages any more.

RabbitMQ counts a consumer on a lost broker until that broker returns (`query_stat` in its `rabbit_fifo.erl`), and AMQP
does not show when it takes that consumer's messages back. But it does so within a known time:

* A broker that hangs is dropped within 1.25 times `net_ticktime`. From RabbitMQ 4.3 on, the messages return
  `consumer_disconnected_timeout` later. Both are 60 s by default.
* A worker that hangs on a healthy broker is dropped within three AMQP heartbeats, which take 15 s.

A client cannot read these settings, so the operator lets the broker announce the sum, as a server property.
"""

import math
from collections.abc import Collection, Mapping
from typing import Final

PROPERTY: Final = "kvcore_requeue_timeout_s"
DEFAULT_TIMEOUT_S: Final = 150.0
_MIN_TIMEOUT_S: Final = 20.0


def read_requeue_timeout_s(server_properties: Mapping[str, object]) -> float:
    """Return the time in which a broker takes back the messages of a lost consumer."""
    announced = str(server_properties.get(PROPERTY, ""))
    return max(_MIN_TIMEOUT_S, float(announced)) if announced.isdecimal() else DEFAULT_TIMEOUT_S


class SilentConsumers:
    """Remembers since when consumers have not replied.

    RabbitMQ only tells their number. So if one consumer has been lost for an hour, and a second one falls silent now,
    the time starts again. It also starts again if any process that has replied before falls silent, for two reasons.
    The number stays the same if a lost broker returns at that moment. And a worker may hang some seconds before the
    rest of its machine, whose broker then keeps the worker's messages for the whole time from that later moment.
    """

    def __init__(self) -> None:
        self._since: list[float] = []  # item n: since when more than n consumers have been silent
        self._missing_since: dict[str, float] = {}  # by name; infinite for a process that still replies
        self._recorded_at = -math.inf

    def record_reply(self, name: str) -> None:
        """Note that a process is alive. One that always replies too late is therefore never given up."""
        self._missing_since[name] = math.inf

    def are_lost(self, silent: int, repliers: Collection[str], asked_at: float, timeout_s: float) -> bool:
        """Record the result of a request. Return True if none of the `silent` consumers can hold a message."""
        if asked_at - self._recorded_at > timeout_s:
            self._since.clear()  # while nobody asked, other consumers may have taken the place of the lost ones
        self._recorded_at = max(self._recorded_at, asked_at)

        self._since = self._since[:silent] + [asked_at] * (silent - len(self._since))
        missing = {name: min(since, asked_at) for name, since in self._missing_since.items() if name not in repliers}
        awaited = {name: since for name, since in missing.items() if silent and asked_at - since < timeout_s}
        self._missing_since = awaited | dict.fromkeys(repliers, math.inf)

        return not awaited and all(asked_at - since >= timeout_s for since in self._since)
