"""Reads and writes the row of the stored tokens, and keeps the authenticator of this process up to date.

Each process asks for the row's version once a second, and reads the row if the version has changed. Neither the cache
nor the queue is involved, and checking a token never waits for the store.
"""

import asyncio
import itertools
import logging
import sys
from collections.abc import Callable
from typing import Final

from kvcore.backends.store import Store
from kvcore.backends.transactions import Commit, Snapshot, Transaction
from kvcore.config.settings import Settings
from kvcore.errors import (
    DamagedStoreError,
    KvcoreError,
    RejectedByStoreError,
    ResponseTooLargeError,
    UnavailableError,
    unwrap,
)
from kvcore.model import TOKENS_ROW, ZERO, Version
from kvcore.node.auth.token_row import MAX_ROW_BYTES, TokenRecord, TokenRow, decode_row, encode_row
from kvcore.node.auth.tokens import TokenAuthenticator
from kvcore.node.clock import HybridClock
from kvcore.node.requester import check_requester, get_requester
from kvcore.node.tiers.shared_call import SharedCall
from kvcore.node.tiers.tier import Tier

logger = logging.getLogger(__name__)

_POLL_INTERVAL_S: Final = 1.0
_POLLS_PER_FULL_READ: Final = 60
"""Damage does not change the version. An operator should learn of damage before a restart makes the tokens fail."""
_READ_TIMEOUT_S: Final = 2.0
_ANY_SIZE: Final = 1 << 40


class TokenStore:
    """The stored tokens as one process sees them.

    Attributes:
        authenticator: Gets each new version of the tokens.
        row: The row as this process has last seen it, or None before the first read.
        read_error: Why the last read has failed, or None if it has succeeded.
        shared_refresh: Lets concurrent requests share one `refresh`, and so one copy of the row.
    """

    def __init__(self, settings: Settings, store: Tier[Store], authenticator: TokenAuthenticator) -> None:
        self.authenticator = authenticator
        self.row: TokenRow | None = None
        self.read_error: UnavailableError | None = None
        self._backend = store.backend
        authenticator.forget_stored()

        store = store.without_breaker()
        self._get = store.guarded("read_tokens", store.backend.get, deadline_s=_READ_TIMEOUT_S, results_for="all")
        self._versions = store.guarded(
            "poll_tokens", store.backend.versions, deadline_s=_READ_TIMEOUT_S, results_for="all"
        )
        self._transact = store.guarded(
            "write_tokens",
            self._transact_in_turn,
            deadline_s=settings.limits.write_deadline_s,
            refusals=(ResponseTooLargeError, RejectedByStoreError),
        )
        self._transaction = Transaction(
            keys=[TOKENS_ROW],
            value_keys=frozenset([TOKENS_ROW]),
            max_bytes=_ANY_SIZE,
            deadline_s=settings.store.deadline_s,
        )
        self.shared_refresh = SharedCall(self.refresh)
        self._turn = asyncio.Lock()

    @property
    def max_bytes(self) -> int:
        """The size limit of the row."""
        return min(MAX_ROW_BYTES, self._backend.limits.max_value_bytes)

    @property
    def awaits_first_read(self) -> bool:
        """Whether the process is not ready yet. Damage ends the wait, because the tokens of the file must work."""
        return self.row is None and not isinstance(self.read_error, DamagedStoreError)

    @property
    def problem(self) -> str:
        """Why the stored tokens are unknown or may be outdated, or an empty string. It names no token."""
        if self.read_error is not None:
            return f"cannot read the stored tokens: {self.read_error}"
        return describe_damage(self.row) if self.row and self.row.damage else ""

    async def run(self) -> None:
        """Follow the changes that other nodes make, until cancelled."""
        loop = asyncio.get_running_loop()
        for number in itertools.count():
            next_poll_at = loop.time() + _POLL_INTERVAL_S
            await self.refresh(only_if_changed=number % _POLLS_PER_FULL_READ > 0)
            self.authenticator.interrupt_invalid()  # tokens also expire, or leave the file
            await asyncio.sleep(max(0, next_poll_at - loop.time()))

    async def refresh(self, *, only_if_changed: bool = False) -> None:
        """Read the row. If that fails, keep the known tokens and set `read_error`."""
        known = self.row
        try:
            is_current = only_if_changed and await self._is_current(known)
            if not is_current:
                (entry,) = await self._get([TOKENS_ROW])
                self._adopt(decode_row(entry), known)
        except UnavailableError as error:
            if self.read_error is None:
                logger.warning("cannot read the stored tokens, so this process keeps those that it knows: %s", error)
            self.read_error = error
        else:
            self.read_error = None

    async def _is_current(self, known: TokenRow | None) -> bool:
        if self.read_error is not None:  # the version may be readable although the row is not
            return False

        # An unreadable row can become readable without a new version, when the node gets a missing encryption key.
        if known is None or known.version == ZERO or known.damage:
            return False

        (version,) = await self._versions([TOKENS_ROW])
        return version == known.version

    async def update(self, change: Callable[[TokenRow], tuple[TokenRecord, ...]]) -> tuple[TokenRow, TokenRow]:
        """Replace the tokens in a transaction, and use them at once. Return the row before and after the change.

        `change` returns the new tokens, or raises a `KvcoreError`. It may run in any thread, and more than once.

        Raises:
            UnavailableError: `outcome` says whether the change may have been committed.
        """
        known = self.row
        requester = get_requester()
        before = TokenRow()
        result: TokenRow | KvcoreError = before

        def decide(snapshot: Snapshot) -> Commit:
            nonlocal before, result
            before = decode_row(snapshot.entries.get(TOKENS_ROW))
            try:
                check_requester(requester)  # an abandoned creation must not bring back a token that was revoked since
                result = TokenRow(_next_version(before), change(before))
            except KvcoreError as error:  # passed through the store, it would count as a failure of the store
                result = error
                return Commit()

            return Commit([encode_row(result)])

        await self._transact(decide)

        self._adopt(before if isinstance(result, KvcoreError) else result, known)
        return before, unwrap(result)

    async def _transact_in_turn(self, decide: Callable[[Snapshot], Commit]) -> None:
        # All changes lock the same row. Waiting here keeps a burst of them from taking every connection to the store.
        async with self._turn:
            await self._backend.transact(self._transaction, decide)

    def _adopt(self, row: TokenRow, known_before_call: TokenRow | None) -> None:
        """Use the row that a call to the store has returned, unless another call has overtaken that call.

        The race: a slow poll reads version 4. This node then revokes a token with version 5. If the poll's result were
        used now, the token would work again. But a lower version cannot always be ignored, because the store may have
        been restored from a backup. So it is ignored only if this process has seen another row during the call.
        """
        current = self.row
        is_overtaken = current is not None and current is not known_before_call and row.version < current.version
        if is_overtaken or row == current:
            return

        self.row = row
        if not row.damage:
            self.authenticator.set_stored(row.tokens)
            return

        logger.error("%s", describe_damage(row))
        # The known tokens are still right if their own version has become unreadable. Another version may revoke some.
        if current is None or row.version != current.version:
            self.authenticator.forget_stored()


def describe_damage(row: TokenRow) -> str:
    """Return why a row cannot be read, and the remedy."""
    message = f"the stored tokens are damaged or unreadable ({row.damage}). The tokens of the file still work"
    if row.needs_setting:
        return message
    return f"{message}. If you cannot correct the cause, run `kvctl token reset` and create the stored tokens again"


def _next_version(row: TokenRow) -> Version:
    """Return a version above the row's. The node's own clock is not used, so that clock skew stops no revocation."""
    clock = HybridClock(max_ahead_ms=sys.maxsize)
    if not row.damage:  # the version may be damaged too
        clock.observe(row.version)
    return clock.stamp()
