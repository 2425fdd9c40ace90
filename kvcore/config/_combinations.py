"""Checks that need more than one setting, or more than a type."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from ipaddress import ip_network
from operator import attrgetter

from kvcore.backends import Ability
from kvcore.config._resolved import Resolved
from kvcore.config.plugins import Plugins
from kvcore.config.settings import NO_CACHE, NO_QUEUE, Settings
from kvcore.errors import SettingsError

__all__ = ("refuse_combinations", "refuse_wrong_networks")

Clash = tuple[str, tuple[str, ...]]
"""Why settings conflict, and their paths."""


def refuse_wrong_networks(resolved: Resolved) -> None:
    """Check the addresses of proxies.

    Raises:
        SettingsError: one is not an address or network.
    """
    for text in resolved.settings.http.trusted_proxies:
        try:
            ip_network(text)
        except ValueError as error:
            source = resolved.sources.get("http.trusted_proxies", "default")
            raise SettingsError(f"http.trusted_proxies: {error}; use addresses and networks (from {source})") from None


def refuse_combinations(plugins: Plugins, resolved: Resolved) -> None:
    """Check that the settings do not conflict.

    Raises:
        SettingsError: some do. The message has all of them, with their sources.
    """
    clashes = [*_clashes_of_backends(plugins, resolved.settings), *_clashes_of_values(resolved.settings)]
    if clashes:
        told = "; and ".join(f"{_named(resolved, paths)}: {why}" for why, paths in clashes)
        raise SettingsError(f"these settings conflict: {told}")


def _named(resolved: Resolved, paths: Iterable[str]) -> str:
    """Return settings with their values and where these come from."""
    return ", ".join(
        f"{path} = {attrgetter(path)(resolved.settings)!r} ({resolved.sources.get(path, 'default')})" for path in paths
    )


def _clashes_of_backends(plugins: Plugins, settings: Settings) -> Iterator[Clash]:
    has_cache = settings.cache.backend != NO_CACHE
    cache = plugins.choose("cache", settings.cache.backend).abilities if has_cache else frozenset({Ability.SHARED})
    store = plugins.choose("store", settings.store.backend).abilities
    if Ability.SHARED in store and Ability.SHARED not in cache:
        yield (
            "several nodes can use this store, so they need a cache that they share, or none",
            ("cache.backend", "store.backend"),
        )
    shared = cache & store
    if settings.queue.backend != NO_QUEUE:
        queue = plugins.choose("queue", settings.queue.backend).abilities
        shared &= queue
        if Ability.DURABLE in queue and Ability.DURABLE not in store:
            yield (
                "the queue is durable, but this store loses its data at a restart",
                ("queue.backend", "store.backend"),
            )
        if not settings.worker.in_node and Ability.SHARED not in shared:
            yield (
                "a worker in another process would not see the same data: set worker.in_node = true",
                ("queue.backend", "cache.backend", "store.backend", "worker.in_node"),
            )
    elif settings.worker.in_node:
        yield "a worker needs a queue", ("queue.backend", "worker.in_node")


def _clashes_of_values(settings: Settings) -> Iterator[Clash]:
    limits = settings.limits
    for caller in ("token", "address"):
        rate, burst = f"{caller}_rate_per_s", f"{caller}_burst"
        if getattr(limits, rate) is None and getattr(limits, burst) is not None:
            why = "a burst needs a rate"
            yield why, (f"limits.{burst}", f"limits.{rate}")
    if settings.store.tombstone_retention_s < settings.cache.pending_ttl_s:
        yield (
            "the store must remember deletes for longer than accepted entries stay in the cache",
            ("store.tombstone_retention_s", "cache.pending_ttl_s"),
        )
