"""Encrypts the values in the store. It is off until `[plugins.store_encryption]` has keys."""

from collections.abc import Callable, Iterable
from functools import partial

lazy import typer

from kvcore.plugin import Dependency, LazyImport, Store, StoreWrapper, hookimpl
from kvcore_store_encryption.dependency import build_dependency
from kvcore_store_encryption.settings import EncryptionSettings

__all__ = (
    "EncryptionSettings",
    "kvcore_commands",
    "kvcore_dependencies",
    "kvcore_routes",
    "kvcore_settings",
    "kvcore_wrap_store",
)


@hookimpl
def kvcore_settings() -> type[EncryptionSettings]:
    """Return the class of the settings."""
    return EncryptionSettings


# `trylast` puts this wrapper nearest to the store, so that other wrappers see plain values. For example, encrypted data
# could not be compressed.
@hookimpl(trylast=True)
def kvcore_wrap_store(plugin_settings: EncryptionSettings) -> Callable[[Store], StoreWrapper]:
    """Return the wrapper."""
    wrapper = LazyImport("kvcore_store_encryption.store:EncryptedStore", extra="encryption").load()
    return partial(wrapper, settings=plugin_settings)


@hookimpl
def kvcore_dependencies(plugin_settings: EncryptionSettings | None) -> Iterable[Dependency]:
    """Return the encryption keys as a dependency of the store."""
    return [build_dependency(plugin_settings)]


@hookimpl
def kvcore_routes() -> Iterable[object]:
    """Return the route behind `kvctl encryption rewrite`."""
    return [LazyImport("kvcore_store_encryption.routes:rewrite").load()]


@hookimpl
def kvcore_commands() -> Iterable[typer.Typer]:
    """Return the commands of `kvctl encryption`."""
    return [LazyImport("kvcore_store_encryption.commands:commands")()]
