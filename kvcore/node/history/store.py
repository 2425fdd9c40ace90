"""Lists, reads and writes the rows of the history. Rows never pass the cache, the queue or the checks of plugins."""

import asyncio
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Final

from kvcore.backends.capabilities import Capability
from kvcore.backends.store import Store
from kvcore.backends.transactions import Transaction
from kvcore.config.settings import Settings
from kvcore.node.commits.builder import CommitBuilder, SnapshotReader
from kvcore.node.commits.committer import Committer
from kvcore.node.commits.history_rows import MAX_NAME_BYTES
from kvcore.node.requester import check_requester, get_requester
from kvcore.node.scanner import Scanner
from kvcore.node.tiers.tier import Tier
from kvcore.node.tuning import HEAVY_TRANSACTION_DEADLINE_S
from kvcore.system.page_size import PageSize

_ANY_SIZE: Final = 1 << 40


class HistoryStore:
    """The store as versions, deletions and erasures use it."""

    def __init__(self, settings: Settings, store: Tier[Store], committer: Committer) -> None:
        self.settings = settings.history
        self.tier = store
        self.committer = committer
        self.scanner = Scanner(store)
        self._deadline_s = settings.store.deadline_s

    @property
    def is_supported(self) -> bool:
        """Whether the store can hold a history."""
        backend = self.tier.backend
        return Capability.LISTING in backend.capabilities and backend.limits.max_key_bytes >= MAX_NAME_BYTES

    def create_page_size(self, *, start: int, minimum: int, maximum: int) -> PageSize:
        """Return a `PageSize` for work that takes one `commit` for each page.

        The target follows `store.deadline_s`, although a page has a longer deadline, because a small write that meets
        the locks of the page has only that long.
        """
        return PageSize(
            start=start,
            minimum=minimum,
            maximum=maximum,
            target_s=self._deadline_s / 2,
            max_latency_s=max(self._deadline_s, HEAVY_TRANSACTION_DEADLINE_S),
            clock=asyncio.get_running_loop().time,
        )

    async def read(self, names: Collection[str], *, without_values: Iterable[str] = ()) -> SnapshotReader:
        """Return a snapshot of rows or keys. May raise `UnavailableError`."""
        # A dry run is a read-only transaction, so it locks and commits nothing.
        return await self.commit(lambda builder: builder, read_values=names, lock_rows=without_values, is_dry_run=True)

    async def commit[T](
        self,
        fill: Callable[[CommitBuilder], T],
        *,
        read_values: Collection[str] = (),
        lock_rows: Iterable[str] = (),
        client_keys: Collection[str] = (),
        author: str = "",
        max_bytes: int = _ANY_SIZE,
        digests: Sequence[bytes] = (),
        is_dry_run: bool = False,
        frees_space: bool = False,
        min_deadline_s: float = HEAVY_TRANSACTION_DEADLINE_S,
    ) -> T:
        """Describe a transaction to `Committer.commit`, which explains `fill`, the result and the errors.

        Args:
            fill: Fills a `CommitBuilder`.
            read_values: The rows and keys whose values `fill` reads.
            lock_rows: The other rows that `fill` looks at or writes.
            client_keys: The ordinary keys that `fill` may add to `CommitBuilder.writes`.
            author: The name of the token. The versions of those keys that have a history get it as their author.
            max_bytes: The maximum size of `read_values` together.
            digests: The digests of the saved results that `fill` reads or saves.
            is_dry_run: Lock and write nothing.
            frees_space: See `Transaction`.
            min_deadline_s: The lowest `Transaction.deadline_s`. Raise it if the transfer of the values can take long.
                If this node hangs, it then also keeps its locks longer.
        """
        transaction = Transaction(
            keys=sorted(dict.fromkeys([*read_values, *lock_rows, *client_keys])),  # a set would shuffle sorted keys
            value_keys=frozenset(read_values),
            max_bytes=max_bytes,
            digests=digests,
            read_only=is_dry_run,
            deadline_s=max(self._deadline_s, min_deadline_s),
            frees_space=frees_space,
        )
        history_keys = set(() if is_dry_run else self.committer.filter_history_keys(client_keys))
        requester = get_requester()

        def fill_with_versions(builder: CommitBuilder) -> T:
            if client_keys and not is_dry_run:
                check_requester(requester)  # an abandoned write must not replace the client's later writes

            result = fill(builder)
            builder.versions = [(write, author) for write in builder.writes if write.key in history_keys]
            return result

        return await self.committer.commit(transaction, fill_with_versions, history_keys=history_keys, is_heavy=True)
