"""Notices that a node is started in another folder than the one with its database."""

import os
from pathlib import Path

from kvcore.errors import SettingsError
lazy from kvcore.backends.capabilities import Capability
lazy from kvcore.config import ResolvedSettings
lazy from kvcore.registry import PluginRegistry


def check_folder(resolved: ResolvedSettings, plugins: PluginRegistry, *, has_config_option: bool) -> None:
    """Raise SettingsError if the store would create an empty database because the current folder is the wrong one.

    This concerns a store that only one node can use, and that has the setting `path`, such as SQLite.
    """
    name = resolved.settings.store.backend
    setting = getattr(resolved.backends["store"], "path", None)
    is_shared = Capability.SHARED in plugins.choose("store", name).capabilities
    if is_shared or not isinstance(setting, str) or resolved.file is None:
        return

    path = Path(setting)
    config_folder = resolved.file.parent.resolve()
    if path.is_absolute() or os.path.lexists(path) or config_folder == Path.cwd():
        return

    # The image and the units of systemd name a file in /etc with KVCORE_CONFIG, and choose the current folder for the
    # data. So with that variable, only a database beside the file shows that the folder is wrong.
    if has_config_option or os.path.lexists(config_folder / path):
        raise SettingsError(
            f"the database {path.absolute()} does not exist, and the configuration file is in another folder. A relative"
            f" path begins in the current folder, so start the node in its usual folder. For a new node, start it in"
            f" {config_folder}, or set store.{name}.path to an absolute path"
        )
