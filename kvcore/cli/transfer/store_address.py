"""Telling whether an export or import resumes with the store that it has begun with."""

from pathlib import Path

import msgspec

from kvcore.errors import SettingsError


class StoreAddress(msgspec.Struct, frozen=True):
    """The URL of a node, and the id of its store. The id is None if the store has none, or a proxy hides it."""

    url: str = ""
    store_id: str | None = None

    def check_same(self, saved: StoreAddress, progress_path: Path) -> None:
        """Raise SettingsError unless this is the store of the saved progress. Without both ids, the URLs decide."""
        has_ids = self.store_id and saved.store_id
        if has_ids and self.store_id != saved.store_id:
            problem = f"{self.url} has another store than {saved.url} had when it was saved"
        elif not has_ids and self.url != saved.url:
            problem = f"it was saved for {saved.url or 'an unknown node'}, and {self.url} may have another store"
        else:
            return
        raise SettingsError(
            f"cannot resume with {progress_path}: {problem}. Use a node of the same store, or start again without"
            " --resume"
        )
