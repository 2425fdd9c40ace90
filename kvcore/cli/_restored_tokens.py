"""Tells an operator which stored tokens a restored database accepts."""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

from kvcore.backends.store import PurgeResult, Store
from kvcore.backends.transactions import Commit, Snapshot, Transaction
from kvcore.cli._output import print_message
from kvcore.cli.settings import load_settings
from kvcore.errors import KvcoreError
from kvcore.model import TOKENS_ROW, Entry, Version
from kvcore.node.auth.token_row import TokenRow, decode_row
from kvcore.node.clock import now_ms


def print_restored_tokens(entry: Entry | None, config: Path | None) -> None:
    """Name the stored tokens of a restored database, so that the operator can revoke those that must not work.

    `entry` is the row `TOKENS_ROW` as the database has it. If it is encrypted, the keys are taken from the settings.
    """
    row = decode_row(entry)
    if row.damage:
        with suppress(KvcoreError):  # the command need not run with the settings of a node
            resolved, plugins = load_settings(None, config, None)
            row = asyncio.run(read_tokens(plugins.wrap_store(_OneEntry(entry), resolved)))
    print_tokens(row)


async def read_tokens(store: Store) -> TokenRow:
    """Return the stored tokens of a store that is inside its wrappers."""
    (entry,) = await store.get([TOKENS_ROW])
    return decode_row(entry)


def print_tokens(row: TokenRow) -> None:
    """Print the names of the tokens that have not expired, if there are any."""
    names = sorted(token.name for token in row.tokens if not token.has_expired(now_ms()))
    if row.damage:
        print_message(
            "the database has stored tokens, but these settings cannot read them. Before clients connect, check"
            " `kvctl token list` for tokens that you have revoked since the backup"
        )
    elif names:
        print_message(
            f"these stored tokens are now valid: {', '.join(map(repr, names))}. If you have revoked one of them since"
            " the backup, revoke it again before clients connect"
        )


class _OneEntry(Store):
    """Lets the wrappers of plugins decode an entry, without opening the database that it comes from."""

    def __init__(self, entry: Entry | None) -> None:
        self._entry = entry

    async def get(self, keys: Sequence[str]) -> Sequence[Entry | None]:
        return [self._entry for _ in keys]

    async def transact(self, transaction: Transaction, decide: Callable[[Snapshot], Commit]) -> None:
        raise NotImplementedError

    async def purge(self, before: Version, limit: int) -> PurgeResult:
        raise NotImplementedError

    async def ping(self) -> str:
        raise NotImplementedError
