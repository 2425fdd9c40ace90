"""The plugin of the README."""

from kvcore.plugin import RefusedByPluginError, hookimpl


@hookimpl
def kvcore_check_write():
    def check(write):
        if write.value is None and write.key.startswith("config/"):
            raise RefusedByPluginError("keys under config/ cannot be deleted")

    return check
