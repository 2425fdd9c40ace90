"""Catches up with accepted writes that a transaction has found only while it ran.

`Backlog` stores the earlier accepted writes before a transaction begins, but only on a node with a queue. So the
reservation of a key can still show a newer version than the store has, and a condition can name such a version. The
transaction is then *deferred*: it runs again when the store has caught up.
"""

from collections.abc import Mapping, Sequence
from typing import Final

from kvcore.config.settings import Settings
from kvcore.errors import outcome_not_applied, unwrap
from kvcore.model import ZERO, Mutation, Version
from kvcore.node.cache.coordinator import CacheCoordinator
from kvcore.node.reads import ReadPath
from kvcore.node.writes.backlog import Backlog
from kvcore.node.writes.direct import DirectWriter

_BRIEF_WAIT_S: Final = 0.5
"""A node without a queue has a long deadline, but a worker can only bring it a write of another node."""


class CatchUp:
    """Brings the store up to date for deferred transactions.

    Attributes:
        may_be_cached: The cache can have accepted writes. Otherwise `peek` finds nothing.
    """

    def __init__(
        self,
        settings: Settings,
        *,
        backlog: Backlog,
        cache: CacheCoordinator,
        read_path: ReadPath,
        direct_writer: DirectWriter,
    ) -> None:
        self.may_be_cached = backlog.may_exist and cache.shows_accepted_writes

        # A client can name a version that never existed, so wait for only a part of the request's time.
        wait_s = settings.limits.write_deadline_s / 4
        self._worker_wait_s = wait_s if backlog.has_queue else min(wait_s, _BRIEF_WAIT_S)
        self._cache_reader = cache.reader
        self._read_path = read_path
        self._direct_writer = direct_writer

    async def peek(self, keys: Sequence[str]) -> dict[str, Version]:
        """Return the cached versions of keys, if they can be newer than the stored ones."""
        return await self._cache_reader.peek_versions(keys) if keys and self.may_be_cached else {}

    async def _store(self, cached: Mapping[str, Version], deadline_at: float) -> dict[str, Version]:
        """Store the cached entries that are newer than the stored ones. Return the versions that the store has then.

        `cached` has the version in the cache for each key. `deadline_at` is a time of the event loop.

        Raises:
            UnavailableError: the cache or the store does not respond.
        """
        # These writes belong to other requests. If they fail, the current request has still changed nothing.
        with outcome_not_applied():
            stored = await self._read_path.versions(list(cached), deadline_at)
            unstored_keys = [key for key, version in cached.items() if version > stored[key]]

            # Copy the entries in portions, because `peek_first` returns only the first entries if they are large.
            while unstored_keys:
                found = await self._cache_reader.peek_first(unstored_keys)
                entries = [
                    (key, unwrap(entry)) for key, entry in zip(unstored_keys, found, strict=False) if entry is not None
                ]
                unstored_keys = unstored_keys[len(found) :]

                # Compare again, because the cache may have changed since `cached` was read.
                writes = [Mutation(key, entry) for key, entry in entries if entry.version > stored[key]]
                results = await self._direct_writer.store_mutations(writes, deadline_at)
                for write, result in zip(writes, results, strict=True):
                    stored[write.key] = unwrap(result).version

        return stored

    async def catch_up(
        self, cached: Mapping[str, Version], expected: Mapping[str, Version], deadline_at: float
    ) -> None:
        """Store the cached entries, and wait a moment for the versions that conditions name.

        A client can name a version in `If-Match` that is still queued and that the cache has lost. Only a worker can
        store such a version. `expected` has these versions by key. If they do not arrive, the conditions fail.

        Raises:
            UnavailableError: the cache or the store does not respond, or too many requests wait for a version.
        """
        stored = await self._store(cached, deadline_at)
        lost = {key: version for key, version in expected.items() if version > stored.get(key, ZERO)}
        await self._read_path.wait_for_versions(lost, self._worker_wait_s)
