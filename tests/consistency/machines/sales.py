"""A load that shows lost updates: each new key gets an accepted put of 100, and a little later a decrement."""

import itertools
import secrets
import threading
from collections import deque
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

from deploy.servers.process import wait_until
from kvcore.client import Client, Retries
from kvcore.errors import UnavailableError

PATIENT = Retries(tries=1000, deadline_s=60, max_delay_s=0.5)
"""Outlasts a failover on a busy machine, but not the time after which a silent worker is given up."""
IMPATIENT = Retries(tries=1)
_UNSOLD = 20


class Sales:
    """Puts through one node, and decrements through another. A decrement that fails is repeated, so each key gets one.

    Attributes:
        stocked: The keys whose puts were acknowledged.
        sold: The result of each decrement.
    """

    def __init__(self, put_url, decrement_url, *, token=None):
        self._put_url, self._decrement_url, self._token = put_url, decrement_url, token
        self._prefix = f"stock/{secrets.token_hex(4)}/"
        self._unsold = deque()
        self._stop = threading.Event()
        self.stocked = []
        self.sold = {}

    @contextmanager
    def running(self, *, sells=True):
        """Run the load while the block runs."""
        self._stop.clear()
        with ThreadPoolExecutor(2) as threads:
            futures = [threads.submit(work) for work in (self._restock, self._sell)[: 1 + sells]]
            try:
                self.wait_for_puts(2 * _UNSOLD)
                yield self
            finally:
                self._stop.set()
            for future in futures:
                future.result()

    def wait_for_puts(self, count):
        """Return when this many more puts are acknowledged."""
        goal = len(self.stocked) + count
        wait_until(lambda: len(self.stocked) >= goal, timeout_s=60, what="further puts")

    def sell_rest(self):
        """Decrement the keys that are left when the load has ended."""
        with Client(self._decrement_url, token=self._token, retries=PATIENT) as client:
            while self._unsold:
                self._sell_first(client)

    def assert_nothing_is_lost(self):
        """All workers must run again, because they overwrite a decrement that has come too early."""
        self.sell_rest()
        assert {key: count for key, count in self.sold.items() if count != 99} == {}

        with Client(self._decrement_url, token=self._token, retries=PATIENT) as client:
            client.admin.lag()
            for keys in itertools.batched(self.stocked, 500, strict=False):
                counts = {key: value.json() for key, value in client.get_many(keys).items()}
                assert counts == dict.fromkeys(keys, 99)

    def _restock(self):
        with Client(self._put_url, token=self._token, retries=IMPATIENT) as client:
            while not self._stop.wait(0.005):
                key = f"{self._prefix}{secrets.token_hex(6)}"
                with suppress(UnavailableError):
                    client.put(key, 100)
                    self.stocked.append(key)
                    self._unsold.append(key)

    def _sell(self):
        with Client(self._decrement_url, token=self._token, retries=PATIENT) as client:
            while not self._stop.wait(0.001):
                if len(self._unsold) > _UNSOLD:
                    self._sell_first(client)

    def _sell_first(self, client):
        key = self._unsold.popleft()
        self.sold[key] = client.increment(key, -1).json()
