"""The plugin's own metrics, and the log of unknown commands."""

from __future__ import annotations

import logging
import re
from collections import Counter
from collections.abc import Iterator, Sized
from typing import Final

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from kvcore_resp.commands import COMMANDS

__all__ = ("Metrics",)

logger = logging.getLogger(__name__)

_MAX_UNKNOWN_NAMES: Final = 100
_is_plausible_name: Final = re.compile(rb"[a-z][a-z._]{1,23}").fullmatch
"""Anything else could be a token or a value that somebody has pasted into `redis-cli`."""


class Metrics(Collector):
    """Plain counters, because those of prometheus-client take a lock for each command.

    Attributes:
        commands: The number of commands, by name.
        closed: The number of connections that the node has closed, by reason.
    """

    def __init__(self, connections: Sized) -> None:
        self.commands = dict.fromkeys(COMMANDS, 0)
        self.closed: Counter[str] = Counter()
        self._unknown: Counter[str] = Counter()
        self._connections = connections

    def count_unknown(self, name: bytes) -> None:
        """Count an unknown command. Log its first use, because some clients hide the error."""
        label = name.decode() if _is_plausible_name(name) else "other"
        if label not in self._unknown and len(self._unknown) >= _MAX_UNKNOWN_NAMES:
            label = "other"

        if label not in self._unknown:
            logger.warning(
                "a Redis client has sent a command that kvcore does not have (%s): see docs/use/redis-clients.md",
                label.upper(),
            )
        self._unknown[label] += 1

    def collect(self) -> Iterator[Metric]:
        """Yield the metrics."""
        yield GaugeMetricFamily("kvcore_resp_connections", "Open connections of Redis clients.", len(self._connections))

        commands = {name.decode(): count for name, count in self.commands.items()}
        for name, description, label, counts in (
            ("commands", "Commands of Redis clients.", "command", commands),
            ("unknown_commands", "Commands that kvcore does not have.", "command", self._unknown),
            ("closed_connections", "Connections that the node has closed.", "reason", self.closed),
        ):
            family = CounterMetricFamily(f"kvcore_resp_{name}_total", description, labels=[label])
            for value, count in list(counts.items()):
                family.add_metric([value], count)
            yield family
