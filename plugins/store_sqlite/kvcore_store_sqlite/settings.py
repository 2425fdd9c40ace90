"""The settings in `[store.sqlite]`."""

from typing import Annotated

import msgspec
from msgspec import Meta


class SqliteSettings(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The settings of the store "sqlite"."""

    path: Annotated[
        str,
        Meta(
            min_length=1,
            description="The database file, on a local disk. It is created if it does not exist.",
        ),
    ] = "data/kvcore.db"
    backup_folder: Annotated[
        str,
        Meta(
            description="If set, the node writes checked backups into this folder. It must exist, preferably on another disk."
        ),
    ] = ""
    backup_interval_s: Annotated[float, Meta(ge=1, le=1e8, description="The time between two backups.")] = 21_600.0
    backups_kept: Annotated[int, Meta(ge=1, description="How many backups stay in the folder.")] = 8
