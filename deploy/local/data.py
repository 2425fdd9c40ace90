"""The folder in which `./start.sh local --data` keeps the database and the queues."""

from __future__ import annotations

import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from deploy.downloads import is_reachable_by_all
from deploy.servers import ServerError, database_class

__all__ = ("claim_data_folder",)


@contextmanager
def claim_data_folder(folder: Path) -> Iterator[None]:
    """Create the folder if it is missing, and keep other stacks from using it. `folder` is an absolute path.

    Raises:
        ServerError: the folder is in use, has other files, or does not suit the database.
        OSError: the folder cannot be written.
    """
    folder.parent.mkdir(parents=True, exist_ok=True)
    is_root = os.geteuid() == 0
    if is_root and not is_reachable_by_all(folder):
        raise ServerError(
            f"PostgreSQL does not run as root, and other users cannot reach {folder}."
            " Choose another folder, such as --data /var/lib/kvcore-local"
        )

    folder.mkdir(mode=0o700, exist_ok=True)
    marker = folder / "kvcore-local"
    database = database_class().kind
    if not marker.exists():
        if any(path.name != "lost+found" for path in folder.iterdir()):
            raise ServerError(f"{folder} has other files. Give --data a new or an empty folder")
        marker.write_text(database)
    if is_root:
        folder.chmod(0o711)

    with marker.open() as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise ServerError(f"another stack is using {folder}. Stop that stack, or choose another folder") from None

        stored_database = file.read()
        if stored_database != database:
            raise ServerError(
                f"{folder} has data of {stored_database}, but this start would use {database}."
                " The stack uses CockroachDB if `cockroach` is on PATH"
            )
        yield
