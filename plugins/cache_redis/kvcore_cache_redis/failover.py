"""Finds the master, checks it, and replaces it after a failover.

One background task does this, and calls use the master that the task has found. With Sentinels, two rules make sure
that no two nodes use different masters at the same time:

* A node uses a master only for `CHECK_VALID_S` after a successful check: the server said that it is the master and
  accepts writes, and no Sentinel that replied knew of a newer failover. Checks run twice a second, and whenever a call
  fails. So a node soon leaves a former master that was paused or cut off, and still considers itself the master.
* A new generation (see `master`) is used only `CHECK_VALID_S` after a node has first seen it.

For example, node A finds a new master at second 10. Node B last checked the former master just before the failover, so
it may read from there until second 12. If A wrote to the new master at once, B would miss that write and serve an old
value. So A reads from the store until second 12, and only then uses the new master.

**A call fails only if Redis has failed.** After a failed call, a plain read goes to the store, which lacks the queued
writes. But a process that is paused for 3 s also finds its check too old, or sees that check time out, although Redis
is healthy. So calls fail at once only while two attempts in a row have just failed. Otherwise they wait for the next
attempt, at most until the deadline that the core gives each call.

Limitation: a network partition can separate a node and the former master from all Sentinels that know of the failover.
That node then uses the former master until it refuses writes. `min-replicas-to-write` limits that time.
"""

import asyncio
import logging
import math
from collections.abc import Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from redis.exceptions import AuthenticationError

from kvcore.plugin import STORE_UNKNOWN, IdentityTracker, UnavailableError
from kvcore_cache_redis.connection import Connector, close, ensure_connected
from kvcore_cache_redis.errors import is_cluster, is_forbidden, is_timeout, translate_errors
from kvcore_cache_redis.master import CHECK_VALID_S, Master
from kvcore_cache_redis.settings import Address, RedisSettings

logger = logging.getLogger(__name__)

_CHECK_INTERVAL_S: Final = 0.5
_RETRY_DELAY_S: Final = 0.2
_UNUSABLE_RETRY_DELAY_S: Final = 2.0
_CLOSED: Final = "the cache is closed"


class MasterMonitor:
    """Keeps track of the current master, as long as the task `run` is running.

    Attributes:
        initialized: Set when the first master may be used, or when the first search has failed.
        retries: How often the search for a master was repeated.
        is_cluster: The server runs in cluster mode, so no process can have cached anything.
        is_unusable: The server runs in cluster mode, refuses the login or forbids a command. An operator must act.
    """

    def __init__(self, settings: RedisSettings, tracker: IdentityTracker | None = None) -> None:
        self._settings = settings
        self._tracker = tracker or IdentityTracker()
        # The names of the slots depend on the store's identity, so `run` waits until that is known. The store in turn
        # waits for `compared`, because Redis may have recorded a newer identity.
        self._awaits_store = tracker is not None and tracker.newest is None
        if self._awaits_store:
            self._tracker.compared.clear()

        self._server_connector = Connector(settings)
        sentinel_connector = Connector(settings, to_sentinels=True)
        self._sentinels = {address: sentinel_connector.client(address) for address in settings.sentinel_addresses}

        self._master: Master | None = None
        self._latest_master: Master | None = None
        self._is_being_replaced = False  # a Sentinel has begun a failover, and still names the former master
        self._reason = _CLOSED
        self._failure_count = 0  # failed checks and searches in a row
        self._down_until = -math.inf  # until when calls fail at once if there is no master
        self._attempt_ended = asyncio.Event()
        self._now_s = asyncio.get_running_loop().time
        self.initialized = asyncio.Event()
        self.retries = 0
        self.is_cluster = self.is_unusable = False

    @property
    def connections(self) -> tuple[int, int]:
        """The number of connections for calls, and how many of them are in use."""
        return (0, 0) if self._master is None else self._master.pool.counts

    @property
    def has_lost_replicas(self) -> bool:
        """Whether writes wait for replicas, but none was in sync at the last check."""
        return self._master is not None and self._master.in_sync == 0

    async def master(self) -> Master:
        """Return the current master. If the last check or search is too old, wait for the next one.

        Raises:
            UnavailableError: No usable server is available now.
        """
        # A call that has to wait needs a check that begins after it. The running check may have asked the Sentinels
        # before a failover, and then get its reply from a former master that wakes up.
        waiting_since = -math.inf
        while True:
            master = self._master
            now_s = self._now_s()
            if master is not None and master.is_checked(now_s) and master.checked_at >= waiting_since:
                break

            if master is not None:
                master.check_requested.set()
            elif self.is_unusable or self._awaits_store:
                raise UnavailableError(self._reason, outcome="not-applied")
            elif now_s < self._down_until:
                raise UnavailableError(f"there is no Redis master: {self._reason}", outcome="not-applied")

            if waiting_since == -math.inf:
                waiting_since = now_s
            await self._attempt_ended.wait()

        if now_s < master.usable_at:
            reason = f"the cache in {master} has just started anew, and other nodes may still use its earlier entries"
            raise UnavailableError(reason, outcome="not-applied")
        master.check_store()
        return master

    async def run(self) -> None:
        """Find a master and use it until it is lost, again and again."""
        # The names of the slots depend on the store's identity. Wait for it, but let the cache finish opening.
        if self._awaits_store:
            self._reason = STORE_UNKNOWN
            self.initialized.set()
            await self._tracker.known.wait()
            self._awaits_store = False

        was_slow = False
        while True:
            requested_at = self._now_s()
            try:
                for address in await self._find_master_addresses():
                    await self._use_master(address, requested_at)
            except UnavailableError as error:
                self._set_unavailable_reason(str(error))
            except Exception as error:  # the task must go on, or nothing would look for the master any more
                logger.exception("unexpected error while watching the Redis master")
                self._reason = f"unexpected {type(error).__name__}"

            self.initialized.set()
            # The store waits for the first attempt to read its identity from Redis, even if that has failed.
            self._tracker.compared.set()

            # If only this attempt has taken long, the process may have been paused, and the outage may be over.
            is_slow = self._now_s() > requested_at + CHECK_VALID_S
            self._failure_count = 1 if is_slow and not was_slow else self._failure_count + 1
            was_slow = is_slow
            if self._failure_count > 1 or self.is_unusable:
                self._down_until = self._now_s() + CHECK_VALID_S
                self._wake_calls()
                await asyncio.sleep(_UNUSABLE_RETRY_DELAY_S if self.is_unusable else _RETRY_DELAY_S)
            self.retries += 1

    async def aclose(self) -> None:
        """Close all connections, after `run` was cancelled."""
        self._down_until = math.inf
        self._wake_calls()
        if self._latest_master is not None:
            await self._latest_master.aclose(_CLOSED)  # `run` may have been cancelled while closing it
        await asyncio.gather(*map(close, self._sentinels.values()))

    async def _use_master(self, address: Address, requested_at: float) -> None:
        """Use the server at this address for as long as it is the master.

        `requested_at` is when the Sentinels were asked for the address. The first check counts from that time, because
        a failover may have happened since.
        """
        master = Master(address, self._server_connector, self._settings, self._tracker)
        self._latest_master = master

        try:
            await master.check()
            # The check has compared the store's identity with the one in Redis, which the store was waiting for.
            self._tracker.compared.set()

            master.checked_at = requested_at
            self._update_quorum(master)
            self._master = master
            self._reason = _CLOSED
            self.is_cluster = self.is_unusable = False
            self._failure_count = 0
            self._down_until = -math.inf
            logger.info("the cache is %s", master)

            # Add 10 ms, because a timer may fire 1 ms early.
            asyncio.get_running_loop().call_at(master.usable_at + 0.01, self.initialized.set)

            # Check at each interval, or at once after a command has failed. A failed check ends the loop.
            while True:
                self._wake_calls()
                with suppress(TimeoutError):
                    async with asyncio.timeout(_CHECK_INTERVAL_S):
                        await master.check_requested.wait()
                await self._check(master)
        except UnavailableError as error:
            self._set_unavailable_reason(str(error))
            self.is_cluster = is_cluster(error.__cause__)
            is_bad_login = isinstance(error.__cause__, AuthenticationError)
            self.is_unusable = self.is_cluster or is_bad_login or is_forbidden(error.__cause__)
        finally:
            self._master = None
            await master.aclose(self._reason)

    async def _check(self, master: Master) -> None:
        """Check the master, and at the same time ask the Sentinels whether it still is the master.

        A timeout is not a failure if the previous check was still valid when this one began, because this process or
        the server may only have been busy or paused.

        Raises:
            UnavailableError: The server has failed, or is not the master any more.
        """
        was_checked = master.is_checked(self._now_s())
        check_error, addresses, _ = await asyncio.gather(
            master.check(), self._find_master_addresses(), master.look_for_followers(), return_exceptions=True
        )

        if check_error is not None:
            is_tolerated = is_timeout(check_error.__cause__) and was_checked
            if not is_tolerated:
                raise check_error

        self._update_quorum(master)
        if isinstance(addresses, UnavailableError):
            return  # if no Sentinel replies, keep using the master
        if isinstance(addresses, BaseException):
            raise addresses
        if master.address not in addresses:
            raise UnavailableError(f"the Sentinels have replaced {master}", outcome="not-applied")

    def _update_quorum(self, master: Master) -> None:
        """Call this when both the master and the Sentinels have replied, because a promoted replica looks lost."""
        master.quorum.record_check(
            master.in_sync, is_being_replaced=self._is_being_replaced, requested_at=master.checked_at
        )

    async def _find_master_addresses(self) -> Sequence[Address]:
        """Return the address of the master, or several addresses if the Sentinels disagree.

        Raises:
            UnavailableError: No Sentinel replies.
        """
        url = self._settings.parsed_url
        if url is not None:
            return [url.address]

        replies = await asyncio.gather(*(self._query_sentinel(sentinel) for sentinel in self._sentinels))
        valid_replies = [reply for reply in replies if isinstance(reply, _SentinelReply)]
        self._is_being_replaced = any(reply.is_being_replaced for reply in valid_replies)
        if not valid_replies:
            raise UnavailableError("; ".join(map(str, replies)), outcome="not-applied")

        # Each failover increases the epoch. Ignore Sentinels with an older epoch, which may name a former master.
        newest = max(reply.epoch for reply in valid_replies)
        return list(dict.fromkeys(reply.master for reply in valid_replies if reply.epoch == newest))

    async def _query_sentinel(self, sentinel: Address) -> _SentinelReply | UnavailableError:
        """Ask a Sentinel for the master, waiting up to `connect_timeout_s` for the connection and again for the reply.

        A failure is returned, not raised, because the other Sentinels may still reply.
        """
        name = self._settings.master_name
        try:
            with translate_errors(f"Sentinel {sentinel}", "not-applied"):
                async with asyncio.timeout(self._settings.connect_timeout_s):
                    await ensure_connected(self._sentinels[sentinel])

                async with (
                    asyncio.timeout(self._settings.connect_timeout_s),
                    self._sentinels[sentinel].pipeline(transaction=False) as pipeline,
                ):
                    # During a failover, only the first command returns the new address.
                    pipeline.sentinel_get_master_addr_by_name(name)
                    pipeline.sentinel_master(name)
                    (host, port), state = await pipeline.execute()
        except UnavailableError as error:
            return error

        is_being_replaced = "failover_in_progress" in state["flags"] and (host, port) == (state["ip"], state["port"])
        return _SentinelReply(state["config-epoch"], Address(host, port), is_being_replaced)

    def _wake_calls(self) -> None:
        """Let the calls that wait in `master` look at the result of a check or search."""
        self._attempt_ended.set()
        self._attempt_ended.clear()

    def _set_unavailable_reason(self, reason: str) -> None:
        """Record why there is no master, and log it if it is new."""
        if reason != self._reason:
            logger.warning("the cache is unavailable: %s", reason)
        self._reason = reason


class _SentinelReply(NamedTuple):
    """The reply of a Sentinel: its configuration epoch, the master, and whether it is about to replace that master."""

    epoch: int
    master: Address
    is_being_replaced: bool
