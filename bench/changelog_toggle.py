"""`kvctl` with a switch for the change log of SQLite: SIGUSR1 turns it off, and SIGUSR2 turns it on."""

import signal
from contextlib import ExitStack
from unittest.mock import patch

from kvcore.cli import main

if __name__ == "__main__":
    patches = ExitStack()

    def _turn_off(*_: object) -> None:
        for name in ("changelog.append", "store.build_change_record"):  # building a record is part of the cost
            patches.enter_context(patch(f"kvcore_store_sqlite.{name}", lambda *_: None))

    signal.signal(signal.SIGUSR1, _turn_off)
    signal.signal(signal.SIGUSR2, lambda *_: patches.close())
    main()
