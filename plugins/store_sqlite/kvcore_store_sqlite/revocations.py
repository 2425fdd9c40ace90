"""Keeps a restore from bringing back revoked tokens.

One row has all stored tokens, so a restore copies that row from the database that it replaces. `can_keep_tokens`
decides whether the restored database can use the row.
"""

from contextlib import closing, suppress
from functools import partial
from pathlib import Path

import apsw

from kvcore.plugin import TOKENS_ROW, Entry, Mutation, SettingsError, UnreadableEntry, can_keep_tokens
from kvcore_store_sqlite import rows
from kvcore_store_sqlite.copies import read_database


class CurrentTokens:
    """The stored tokens of the database at `path`, which may be missing or damaged. `config` has its settings.

    Create this before you lock the database, because closing a connection releases the lock: see `locking`.

    Attributes:
        are_kept: `copy_to` has given these tokens to the new database.
        restored: The row of the new database, if `copy_to` has left it as it was.
    """

    def __init__(self, path: Path, config: Path | None) -> None:
        self._config = config
        self.are_kept = False
        self.restored: Entry | None = None
        self._seed: int | None = None
        self._entry: Entry | None = None
        with suppress(SettingsError), read_database(path) as connection:
            self._seed, self._entry = _read(connection)

    def copy_to(self, new_path: Path) -> None:
        """Put the tokens into a restored database, unless that is another service's or cannot use them."""
        with closing(apsw.Connection(str(new_path))) as connection, connection:
            seed, restored = _read(connection)
            current = self._entry if seed == self._seed else None
            if current is not None and can_keep_tokens(current, partial(rows.read, connection), self._config):
                rows.write(connection, [Mutation(TOKENS_ROW, current)])
                self.are_kept = True
            else:
                self.restored = restored


def _read(connection: apsw.Connection) -> tuple[int, Entry | None]:
    """Return the number that a database shares with its backups, and the row of its tokens if that is intact."""
    (entry,) = rows.read(connection, [TOKENS_ROW])
    seed: int = connection.execute("SELECT seed FROM kvcore_store").get
    return seed, None if isinstance(entry, UnreadableEntry) else entry
