"""The folder in which `./start.sh local` keeps the database and the queues."""

import fcntl
import os
import stat
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from deploy.downloads import is_reachable_by_all
from deploy.servers import ServerError, database_class

_IN_CLONE: Final = Path(__file__).resolve().parents[2] / "data-local"
_OUTSIDE_CLONE: Final = Path("/var/lib/kvcore-local")


def choose_default_folder() -> Path:
    """Return a folder in the clone, unless root would run PostgreSQL as a user who cannot reach that folder."""
    return _IN_CLONE if os.geteuid() != 0 or is_reachable_by_all(_IN_CLONE) else _OUTSIDE_CLONE


@contextmanager
def claim_data_folder(folder: Path) -> Iterator[None]:
    """Create the folder if it is missing, and keep other stacks from using it. `folder` is an absolute path.

    Raises:
        ServerError: the folder is in use, has other files, can be replaced by another user, or does not suit the
            database.
        OSError: the folder cannot be written.
    """
    folder.parent.mkdir(parents=True, exist_ok=True)
    is_root = os.geteuid() == 0
    if is_root and not is_reachable_by_all(folder):
        raise ServerError(
            f"PostgreSQL does not run as root, and other users cannot reach {folder}."
            f" Choose another folder, such as --data {_OUTSIDE_CLONE}"
        )

    _check_parents(folder)
    folder.mkdir(mode=0o700, exist_ok=True)
    _check_owners(folder)

    marker = folder / "kvcore-local"
    database = database_class().kind
    if not marker.exists():
        if any(path.name != "lost+found" for path in folder.iterdir()):
            raise ServerError(f"{folder} has other files. Give --data a new or an empty folder")
        marker.write_text(database)
    folder.chmod(0o711 if is_root else 0o700)

    with marker.open() as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise ServerError(
                f"another stack is using {folder}. Stop that stack, or start this one with another --port and with"
                " --data FOLDER or --temporary"
            ) from None

        stored_database = file.read()
        if stored_database != database:
            raise ServerError(
                f"{folder} has data of {stored_database}, but this start would use {database}."
                " The stack uses CockroachDB if `cockroach` is on PATH"
            )
        yield


def _check_parents(folder: Path) -> None:
    """Refuse a folder that any user can rename and replace. The sticky bit, which /tmp has, prevents that."""
    for parent in folder.parents:
        mode = parent.stat().st_mode
        if mode & stat.S_IWOTH and not mode & stat.S_ISVTX:
            raise ServerError(
                f"every user can replace the folders in {parent}, and so make the servers run any program."
                " Give --data a folder elsewhere"
            )


def _check_owners(folder: Path) -> None:
    """Refuse a folder that another user has prepared, for example in /tmp, because RabbitMQ runs a script from it."""
    trusted_users = {0, os.geteuid(), Path(__file__).stat().st_uid}  # the owner of this code can run anything anyway
    for path in (*folder.parents, folder, *folder.iterdir()):
        if path.lstat().st_uid not in trusted_users:
            raise ServerError(
                f"{path} belongs to another user, who could make the servers run any program."
                " Give --data a folder of your own"
            )
