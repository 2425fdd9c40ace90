"""Decides which stored tokens a restored database gets, and tells the operator.

One row has all stored tokens, and each change gives it a higher version. A restore copies that row from the database
that it replaces, so that revoked tokens stay revoked. But the row may need an encryption key that is lost, and then no
stored token would work. In that case the restored database keeps the row of the backup.
"""

import asyncio
import os
import re
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from typing import Final

from kvcore.backends.store import PurgeResult, Store
from kvcore.backends.transactions import Commit, Snapshot, Transaction
from kvcore.backends.wrapper import StoreWrapper, find_unreadable, is_damaged
from kvcore.cli._output import print_message
from kvcore.cli.settings import load_settings
from kvcore.config import ResolvedSettings, resolve
from kvcore.errors import KvcoreError
from kvcore.model import DEPENDENCY_ROWS, TOKENS_ROW, ApplyStatus, Entry, Mutation, Version
from kvcore.node.auth.token_row import TokenRow, decode_row
from kvcore.node.clock import now_ms
from kvcore.registry import PluginRegistry, load_plugins

_SAMPLE_ROWS: Final = (TOKENS_ROW, DEPENDENCY_ROWS + "tokens")
"""These rows of a backup show how it is encoded. The second exists even if the backup has no stored tokens."""


def can_keep_tokens(
    entry: Entry, read_backup: Callable[[Sequence[str]], Sequence[Entry | None]], config: Path | None
) -> bool:
    """Return True if a restored database should get the stored tokens of the database that it replaces.

    It should if those are not older than its own, and it can read them. `entry` is the row `TOKENS_ROW` of the replaced
    database, and `read_backup` returns entries of the restored one, both without the wrappers of plugins.
    """
    return asyncio.run(_can_keep(entry, read_backup(_SAMPLE_ROWS), _Decoder.load(config)))


def print_restored_tokens(entry: Entry | None, config: Path | None) -> None:
    """Name the stored tokens of a restored database, so that the operator can revoke those that must not work.

    `entry` is the row `TOKENS_ROW` as the database has it. If it is encrypted, the keys are taken from the settings.
    """
    row = decode_row(entry)
    if entry is not None and row.damage:
        row = decode_row(asyncio.run(_Decoder.load(config).decode(TOKENS_ROW, entry)))
    _print_tokens(row)


async def restore_tokens(resolved: ResolvedSettings, plugins: PluginRegistry) -> None:
    """Give an accepted store the tokens of the database that it replaces, if it can read them, and list them."""
    factory = plugins.choose("store", resolved.settings.store.backend)
    settings = resolved.backends["store"]
    entry = await factory.read_replaced(settings, TOKENS_ROW) if factory.read_replaced else None

    async with AsyncExitStack() as stack:
        store = await plugins.open_component(stack, "store", factory.name, settings)
        if entry is not None and await _can_keep(entry, await store.get(_SAMPLE_ROWS), _Decoder(resolved, plugins)):
            (result,) = await store.apply([Mutation(TOKENS_ROW, entry, restored=True)])
            if result.status is ApplyStatus.APPLIED:
                print_message("kept the stored tokens of the replaced database, so revoked tokens stay revoked")

        (entry,) = await plugins.wrap_store(store, resolved).get([TOKENS_ROW])
    _print_tokens(decode_row(entry))


async def _can_keep(entry: Entry, backup_rows: Sequence[Entry | None], decoder: _Decoder) -> bool:
    """Implement `can_keep_tokens`. `backup_rows` has the entries of `_SAMPLE_ROWS`."""
    samples = {
        key: row
        for key, row in zip(_SAMPLE_ROWS, backup_rows, strict=False)
        if row is not None and row.value is not None and not is_damaged(row)
    }
    if TOKENS_ROW in samples and samples[TOKENS_ROW].version > entry.version:
        return False

    is_readable_now = not decode_row(await decoder.decode(TOKENS_ROW, entry)).damage
    is_readable = is_readable_now
    key, sample = next(iter(samples.items()), ("", None))
    if sample is not None and find_unreadable(key, await decoder.decode(key, sample)):
        # These settings cannot read the backup, so the node will have others. Those can read the row if it is encoded
        # like the backup. Otherwise the node needs the present encryption keys too, so there must be some.
        is_encoded_alike = decoder.describe_needs(entry) == decoder.describe_needs(sample)
        is_readable = is_encoded_alike or (is_readable_now and decoder.has_wrappers())

    if not is_readable:
        print_message(
            "these settings cannot read the stored tokens of the replaced database, so those of the backup apply."
            " Create newer tokens again"
        )
    elif not is_readable_now:
        print_message(
            "these settings can read neither the backup nor the stored tokens. Start the node with the encryption keys"
            " of the backup. If those are lost, so are its values and the tokens"
        )
    return is_readable


def _print_tokens(row: TokenRow) -> None:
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


class _Decoder:
    """Lets plugins decode an entry without opening its database. A broken plugin decodes nothing."""

    def __init__(self, resolved: ResolvedSettings | None, plugins: PluginRegistry) -> None:
        self._resolved = resolved
        self._plugins = plugins

    @classmethod
    def load(cls, config: Path | None) -> _Decoder:
        """Use the settings of the command, or the defaults if those are not valid, as after the loss of a key file."""
        with suppress(KvcoreError):
            return cls(*load_settings(None, config, None))

        plugins = load_plugins()
        with suppress(KvcoreError):
            return cls(resolve(plugins, file=Path(os.devnull), environment={}), plugins)
        return cls(None, plugins)

    async def decode(self, key: str, entry: Entry) -> Entry:
        """Return an entry as a node would see it."""
        (decoded,) = await self._wrap(_OneEntry(entry)).get([key])
        return decoded or entry

    def has_wrappers(self) -> bool:
        """Return True if the settings turn on a wrapper of the store."""
        return isinstance(self._wrap(_OneEntry(None)), StoreWrapper)

    def describe_needs(self, entry: Entry) -> list[str]:
        """Return the wrappers that have encoded an entry, and what plugins need to read it, such as the id of a key."""
        needs = re.findall(r"@(\w+):\d+ ", entry.media_type)
        if self._resolved is not None:
            with suppress(KvcoreError):
                dependencies = self._plugins.collect("kvcore_dependencies", self._resolved)
                needs += [each.describe_need(entry) for _, each in dependencies if each.describe_need]
        return needs

    def _wrap(self, store: Store) -> Store:
        if self._resolved is not None:
            with suppress(KvcoreError):
                return self._plugins.wrap_store(store, self._resolved)
        return store


class _OneEntry(Store):
    """A store that has the same entry for every key."""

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
