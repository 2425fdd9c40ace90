"""Passes changes to a plugin at least once, across restarts, and in one process at a time.

Every node and worker runs a follower for each prefix that a plugin follows. These followers share one key in the store,
the *cursor key*, which holds the position in the change feed and the id of the *owner*. Only the owner calls the
plugin's handler.

The owner writes the cursor key every `_RENEWAL_S`. If another follower sees the same version for `_TAKEOVER_S`, it
makes itself the owner. Each process measures that time itself, so no clocks are compared. All writes of the cursor key
are conditional, so only one follower can take over, and a former owner learns at its next write that it was replaced.
"""

import asyncio
import logging
import math
import secrets
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from itertools import batched
from typing import Final

import msgspec

from kvcore.backends.authenticator import SYSTEM_PREFIX
from kvcore.backends.operations import ABSENT, Condition, Get, Write
from kvcore.backends.service import Service
from kvcore.backends.wrapper import find_unreadable, is_damaged
from kvcore.errors import ConditionFailedError, CursorExpiredError, KvcoreError
from kvcore.model import Entry, Version
from kvcore.node.changes.feed import Feed
from kvcore.node.changes.log import Position
from kvcore.node.changes.starvation import STARVED, Miss, track_miss
from kvcore.node.logs import log_fields
from kvcore.wire.decoding import json_decoder

logger = logging.getLogger(__name__)

ChangeHandler = Callable[[Mapping[str, Entry]], Awaitable[None]]

_KEY_PREFIX: Final = f"{SYSTEM_PREFIX}cursors/"
_NO_OWNER: Final = ""
_RENEWAL_S: Final = 3.0
_TAKEOVER_S: Final = 10.0
_STANDBY_INTERVAL_S: Final = 1.0
_SLOW_HANDLER_S: Final = 60.0
_MAX_CHANGES_PER_CALL: Final = 1000
"""A handler can pass its changes on in one batch or transaction."""


class _State(msgspec.Struct, frozen=True):
    """The value of the cursor key. Without an `owner`, any process may take over at once."""

    cursor: str
    owner: str


class Follower:
    """Follows one prefix for one plugin. Call `prepare`, then `run`."""

    def __init__(
        self, service: Service, feed: Feed, handle: ChangeHandler, *, plugin: str, prefix: str, caller: str
    ) -> None:
        self._service = service
        self._feed = feed
        self._handle = handle
        self.prefix = prefix
        self._caller = caller

        self._key = f"{_KEY_PREFIX}{plugin}/{prefix}"
        self._id = secrets.token_hex(8)
        self._cursor = ""
        self._own_cursor = ""  # the first cursor that this process has found, or the last that the feed has given it
        self._lock = asyncio.Lock()
        self._handler_overdue_at = math.inf
        self._miss: Miss | None = None

    @property
    def problem(self) -> str:
        """A warning if the handler seems to hang or keeps missing keys, or an empty string."""
        if asyncio.get_running_loop().time() > self._handler_overdue_at:
            return f"its handler of changes has not returned for {_SLOW_HANDLER_S:g} s"
        # A watcher would start again with a listing. A handler cannot, because it would never get the deletions.
        if self._miss is not None and self._miss.is_starving:
            return f"{STARVED}. It gets them when the writes pause: make its handler of changes faster"
        return ""

    async def prepare(self) -> None:
        """Create the cursor key if it is missing, with the end of the log. May raise `UnavailableError`."""
        self._cursor = str((await self._feed.read(None, self.prefix)).position)
        with suppress(ConditionFailedError):
            await self._write(version=None, owner=_NO_OWNER)

    async def run(self) -> None:
        """Handle changes whenever this process is the owner, until cancelled or an error is raised."""
        while True:
            await self._become_owner()

            ownership = asyncio.timeout(None)  # `_renew` makes it expire, which cancels the handler
            try:
                async with ownership:
                    renewal = asyncio.create_task(self._renew(ownership))
                    try:
                        while await self._handle_page():
                            pass
                    finally:
                        renewal.cancel()
            except TimeoutError:
                if not ownership.expired():  # the handler has raised this error itself
                    raise
            finally:
                self._miss = None
                with suppress(KvcoreError):
                    await self._save(_NO_OWNER)  # lets another process take over at once

    async def _become_owner(self) -> None:
        """Wait until the cursor key has no owner or its owner has stopped writing it, and take over."""
        now = asyncio.get_running_loop().time
        seen_version = None
        seen_at = now()

        while True:
            version, state = await self._read()
            self._cursor = state.cursor
            self._own_cursor = self._own_cursor or state.cursor
            # A live owner keeps writing the cursor key, so each new version starts the wait again.
            if version != seen_version:
                seen_version = version
                seen_at = now()

            has_other_owner = state.owner not in (_NO_OWNER, self._id)
            if not has_other_owner or now() - seen_at >= _TAKEOVER_S:
                with suppress(ConditionFailedError):
                    await self._write(version, self._id)
                    return

            await asyncio.sleep(_STANDBY_INTERVAL_S)  # other processes send no signal

    async def _renew(self, ownership: asyncio.Timeout) -> None:
        """Save the cursor regularly. If another process may have taken over, make `ownership` expire."""
        with suppress(KvcoreError):  # if the error persists, `_become_owner` raises it
            while True:
                await asyncio.sleep(_RENEWAL_S)  # well within `_TAKEOVER_S`
                is_still_owner = await self._save(self._id)
                if not is_still_owner:
                    break
        ownership.reschedule(0)

    async def _handle_page(self) -> bool:
        """Wait for changes, and handle them. Return False if another process has taken over."""
        try:
            page = await self._feed.read(Position.parse(self._cursor), self.prefix, wait_s=_RENEWAL_S)
        except CursorExpiredError:
            await self._replace_expired_cursor()
            return True

        # Saving a cursor is a change too. If handlers got it, followers of all keys would wake each other without end.
        changes = {change.key: change.entry for change in page.changes if not change.key.startswith(_KEY_PREFIX)}
        for key, entry in list(changes.items()):
            if is_damaged(entry):  # waiting would not bring the value back, and would hold up all other keys
                logger.error(
                    "%s misses a change, because the value is damaged", self._caller, extra=log_fields(key=key)
                )
                del changes[key]
            elif error := find_unreadable(key, entry):  # the right settings make it readable, so do not skip it
                raise error

        for part in batched(changes.items(), _MAX_CHANGES_PER_CALL, strict=False):
            is_still_owner = await self._save(self._id)  # this also saves the cursor of the previous page
            if not is_still_owner:
                return False

            self._handler_overdue_at = asyncio.get_running_loop().time() + _SLOW_HANDLER_S
            try:
                await self._handle(dict(part))
            finally:
                self._handler_overdue_at = math.inf

        self._cursor = self._own_cursor = str(page.position)
        self._miss = track_miss(self._miss, page, self._feed.now_ms())
        return True

    async def _replace_expired_cursor(self) -> None:
        """Choose where to continue, so that the handler misses as few changes as possible.

        Raises:
            CursorExpiredError: the new cursor is at another place in the log, so changes may have been missed.
        """
        # An import can put the cursor of another store into the cursor key. Continuing at the end of the log would
        # skip the imported keys, so go back to this process's own cursor if that is valid.
        if not await self._is_valid(Position.parse(self._own_cursor)):
            # A new epoch expires all cursors, although the log usually keeps its records, as after a switchover of
            # PostgreSQL. A watcher then copies all keys again. A handler cannot do that, so it gets the unread records.
            same_place = await self._feed.move_to_present_epoch(Position.parse(self._cursor))
            if await self._is_valid(same_place):
                self._cursor = self._own_cursor = str(same_place)
                logger.warning(
                    "the cursor of %s has expired, so it continues at the same place in the change log. "
                    "It may miss changes if the store was restored or has lost writes",
                    self._caller,
                )
                return

            self._own_cursor = str((await self._feed.read(None, self.prefix)).position)

        self._cursor = self._own_cursor
        raise CursorExpiredError(
            "the cursor has expired or is that of another store, so changes were missed unless it was imported"
        )

    async def _is_valid(self, position: Position) -> bool:
        try:
            await self._feed.read(position, self.prefix, limit=0)
        except CursorExpiredError:
            return False
        return True

    async def _save(self, owner: str) -> bool:
        """Save the cursor. Return False if another process has taken over."""
        async with self._lock:
            version, state = await self._read()
            # Without a version, the cursor key was deleted. It has no owner then, and `_write` creates it again.
            if version is not None and state.owner != self._id:
                return False

            try:
                await self._write(version, owner)
            except ConditionFailedError:
                return False
            return True

    async def _read(self) -> tuple[Version | None, _State]:
        """Return the version and value of the cursor key. If the key was deleted, return the last known cursor."""
        (entry,) = await self._service.transact([Get(self._key)])
        if entry is None:
            return None, _State(self._cursor, _NO_OWNER)

        try:
            return entry.version, json_decoder(_State).decode(entry.value or b"")
        except msgspec.MsgspecError:
            raise KvcoreError(f"the key {self._key!r} does not have a cursor: delete it") from None

    async def _write(self, version: Version | None, owner: str) -> None:
        value = msgspec.json.encode(_State(self._cursor, owner))
        write = Write(self._key, value, condition=ABSENT if version is None else Condition(version))
        await self._service.transact([write], caller=self._caller)
