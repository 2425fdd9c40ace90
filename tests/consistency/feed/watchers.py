"""Watchers that keep a copy of the store.

They use HTTP directly, so `kvcore.client` cannot hide a mistake of a node.
"""

import asyncio
import itertools
import json
import sys
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import httpx

from kvcore.model import ZERO


class State(NamedTuple):
    """The state of a key. `value` is None after a deletion, and for a watcher without values."""

    version: str = ZERO
    deleted: bool = True
    value: str | None = None


@dataclass
class Totals:
    """The statistics and violations of a run. `wrong`: a watcher has something that the store does not have."""

    counts: Counter[str] = field(default_factory=Counter)
    faults: Counter[str] = field(default_factory=Counter)
    missed: set[str] = field(default_factory=set)
    regressions: set[str] = field(default_factory=set)
    wrong: set[str] = field(default_factory=set)
    split: set[str] = field(default_factory=set)
    early: set[str] = field(default_factory=set)

    @property
    def violations(self) -> list[str]:
        """Every broken guarantee."""
        return sorted(self.missed | self.regressions | self.wrong | self.split | self.early)

    def __str__(self) -> str:
        rows = [*sorted(self.counts.items()), ("faults", self.faults.total())]
        rows += [(f"  {name}", count) for name, count in sorted(self.faults.items())]
        rows += [("missed", len(self.missed)), ("gone back", len(self.regressions)), ("wrong", len(self.wrong))]
        rows += [("split transactions", len(self.split)), ("out of order", len(self.early))]
        return "\n".join([*self.violations[:20], *(f"{name:36}{count:12,}" for name, count in rows)])


@dataclass
class Watcher:
    """Follows the feed, and goes to the next node after a failure.

    Attributes:
        stream: Whether it uses Server-Sent Events instead of long polling.
        delay_s: How long it waits between two requests.
        switch_node_after: After this many changes it drops the rest of a response. Each request goes to another node.
        cursor: Where it continues.
        caught_up_at: When it was last told that there are no more changes.
    """

    name: str
    totals: Totals
    prefix: str = ""
    stream: bool = False
    values: bool = False
    limit: int = 1000
    delay_s: float = 0.05
    switch_node_after: int | None = None
    cursor: str = "now"
    caught_up_at: float = 0.0

    def __post_init__(self) -> None:
        self._copy: dict[str, State] = {}
        self._balances: dict[str, int] = {}
        self._start = self.cursor

    async def follow(self, urls: Sequence[str]) -> None:
        """Read changes until cancelled.

        Raises:
            AssertionError: a node reported a problem other than 503, such as an expired cursor.
        """
        nodes = itertools.cycle(urls)
        url = next(nodes)
        read = self._stream if self.stream else self._poll
        query = {"prefix": self.prefix, "values": json.dumps(self.values)}
        async with httpx.AsyncClient(params=query, timeout=15, trust_env=False) as http:
            while True:
                try:
                    keep_node = await read(http, f"{url}/changes")
                except httpx.TransportError:
                    keep_node = False
                if not keep_node or self.switch_node_after:
                    url = next(nodes)
                    self.totals.counts["moves to another node"] += 1
                await asyncio.sleep(self.delay_s)  # sets the pace of this watcher

    def compare(self, stored: Mapping[str, State], prefixes: tuple[str, ...], totals: Totals) -> None:
        """Add to `totals` how the copy differs from `stored`, which has all keys with these prefixes."""
        keys = {key for key in stored if key.startswith(self.prefix)}
        keys |= {key for key in self._copy if key.startswith(prefixes)}
        totals.counts["comparisons"] += len(keys)
        for key in keys:
            actual, expected = self._copy.get(key, State()), stored.get(key, State())
            if self._start == "beginning" and expected.deleted and key not in self._copy:
                continue  # a listing leaves out deleted keys
            if actual.version < expected.version:
                totals.missed.add(f"{self.name} missed {key}: has {actual.version}, not {expected.version}")
            elif actual != (expected if self.values else expected._replace(value=None)):
                totals.wrong.add(f"{self.name} is wrong about {key}: has {actual}, not {expected}")

    async def _poll(self, http: httpx.AsyncClient, url: str) -> bool:
        response = await http.get(url, params={"after": self.cursor, "limit": self.limit, "wait": 2})
        page = response.json()
        if response.status_code != 200:
            self._on_problem(page)
            return False
        for count, change in enumerate(page["data"], 1):
            self._on_change(change, change["cursor"])
            if count == self.switch_node_after:
                return False
        self._on_heartbeat(page["cursor"], more=page["more"])
        return True

    async def _stream(self, http: httpx.AsyncClient, url: str) -> bool:
        # Like EventSource, keep the first URL and resume with the header.
        headers = {"Accept": "text/event-stream"}
        if self.cursor != self._start:
            headers["Last-Event-ID"] = self.cursor
        async with http.stream("GET", url, params={"after": self._start}, headers=headers) as response:
            if response.status_code != 200:
                self._on_problem(json.loads(await response.aread()))
                return False
            event: dict[str, str] = {}
            count = 0
            async for line in response.aiter_lines():
                if line:
                    name, _, value = line.partition(":")
                    event[name] = value.removeprefix(" ")
                    continue
                match event:
                    case {"event": "problem", "data": data}:
                        self._on_problem(json.loads(data))
                    case {"event": "heartbeat", "data": data}:
                        self._on_heartbeat(event["id"], more=json.loads(data)["more"])
                    case {"data": data}:
                        self._on_change(json.loads(data), event["id"])
                        count += 1
                if count == self.switch_node_after:
                    break
                event = {}
        return False

    def _on_change(self, change: Mapping[str, Any], cursor: str) -> None:
        key, version = sys.intern(change["key"]), sys.intern(change["version"])  # the copies share their strings
        if version < (known_version := self._copy.get(key, State()).version):
            self.totals.regressions.add(f"{self.name} went back on {key}: got {version} after {known_version}")
        if not key.startswith(self.prefix):
            self.totals.wrong.add(f"{self.name} got {key}, which is outside its prefix")
        self._copy[key] = State(version, change["deleted"], change.get("value"))
        self.cursor = cursor
        self.totals.counts["events"] += 1

        # These are the keys of `write_related_keys`. A listing, whose cursors have `_`, is in the order of the keys.
        if self.values and "/account/" in key:
            self._balances[key] = change["value"]
        elif self.values and key.endswith("/head") and "_" not in cursor:
            self.totals.counts["checks of the order"] += 1
            if change["value"] not in self._copy:
                self.totals.early.add(f"{self.name} got {key} before {change['value']}")

    def _on_heartbeat(self, cursor: str, *, more: bool) -> None:
        self.cursor = cursor
        if not more:
            self.caught_up_at = time.monotonic()
            self.totals.counts["checks of a moment"] += bool(self._balances)
            if total := sum(self._balances.values()):
                self.totals.split.add(f"{self.name} has accounts that add up to {total} at {cursor}")

    def _on_problem(self, problem: Mapping[str, Any]) -> None:
        assert problem["status"] == 503, f"{self.name} got {problem} after {self.cursor}"
