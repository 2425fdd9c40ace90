"""Checks that need more than one setting, or more than a type."""

import logging
import re
from collections.abc import Iterable, Iterator
from ipaddress import ip_network
from operator import attrgetter
from typing import Final

from kvcore.backends.capabilities import Capability
from kvcore.config._resolved import ResolvedSettings
from kvcore.config.settings import NO_CACHE, NO_QUEUE, ORIGIN_RULE, Settings, is_origin
from kvcore.errors import SettingsError
from kvcore.registry import PluginRegistry

logger = logging.getLogger(__name__)

_HOST: Final = re.compile(r"[^\s:/\[\],]+|([0-9a-f]*:){2,}[0-9a-f.]*(%\S+)?", re.IGNORECASE)
"""A name, or an address of IPv4 or IPv6."""

Conflict = tuple[str, tuple[str, ...]]
"""Why settings conflict, and their paths."""


def check_hosts(resolved: ResolvedSettings) -> None:
    """Check the addresses to listen on.

    Raises:
        SettingsError: a host has a port, a scheme, brackets or spaces.
    """
    for table in ("http", "worker"):
        host = getattr(resolved.settings, table).host
        if not _HOST.fullmatch(host):
            raise SettingsError(
                f"{table}.host: give only a name or an address, such as 127.0.0.1 or ::1, and put the port into"
                f" {table}.port; got {host!r} (from {resolved.sources.get(f'{table}.host', 'default')})"
            )


def check_trusted_proxies(resolved: ResolvedSettings) -> None:
    """Check the addresses of proxies.

    Raises:
        SettingsError: an entry is not an address or a network.
    """
    for text in resolved.settings.http.trusted_proxies:
        try:
            ip_network(text)
        except ValueError as error:
            source = resolved.sources.get("http.trusted_proxies", "default")
            raise SettingsError(f"http.trusted_proxies: {error}; use addresses and networks (from {source})") from None


def check_cors_origins(resolved: ResolvedSettings) -> None:
    """Check the origins of web pages.

    Raises:
        SettingsError: an entry is not an origin. The message does not repeat it, since a URL can have a password.
    """
    for number, text in enumerate(resolved.settings.http.cors_origins, 1):
        if not is_origin(text):
            source = resolved.sources.get("http.cors_origins", "default")
            raise SettingsError(f"http.cors_origins: entry {number} {ORIGIN_RULE} (from {source})")


def warn_of_patterns(resolved: ResolvedSettings) -> None:
    """Warn of a prefix that was probably meant as a pattern."""
    for prefix in resolved.settings.history.prefixes:
        if "*" in prefix:
            logger.warning(
                "history.prefixes: a prefix is not a pattern, so %r keeps versions only of keys with a literal *",
                prefix,
            )


def check_conflicts(plugins: PluginRegistry, resolved: ResolvedSettings) -> None:
    """Check that the settings do not conflict.

    Raises:
        SettingsError: some settings conflict. The message lists all conflicts, with the sources of the settings.
    """
    conflicts = [*_find_backend_conflicts(plugins, resolved.settings), *_find_value_conflicts(resolved.settings)]
    if conflicts:
        details = "; and ".join(f"{_format_settings(resolved, paths)}: {reason}" for reason, paths in conflicts)
        raise SettingsError(f"these settings conflict: {details}")


def _format_settings(resolved: ResolvedSettings, paths: Iterable[str]) -> str:
    """Return settings with their values and where these come from."""
    return ", ".join(
        f"{path} = {attrgetter(path)(resolved.settings)!r} ({resolved.sources.get(path, 'default')})" for path in paths
    )


def _find_backend_conflicts(plugins: PluginRegistry, settings: Settings) -> Iterator[Conflict]:
    """Yield a message, and the settings involved, for each way in which the chosen backends do not fit together."""
    has_cache = settings.cache.backend != NO_CACHE
    cache_capabilities = frozenset({Capability.SHARED})  # without a cache, all nodes see the same data too
    if has_cache:
        cache_capabilities = plugins.choose("cache", settings.cache.backend).capabilities
    store_capabilities = plugins.choose("store", settings.store.backend).capabilities

    if Capability.SHARED in store_capabilities and Capability.SHARED not in cache_capabilities:
        yield (
            "several nodes can use this store, so they need a cache that they share, or none",
            ("cache.backend", "store.backend"),
        )
    if has_cache and Capability.SHARED in cache_capabilities and Capability.CHANGES not in store_capabilities:
        yield (
            (
                f"a shared cache needs a store with a change log (the capability '{Capability.CHANGES}'), or stale "
                f"entries would stay in it: choose another store, or set cache.backend = '{NO_CACHE}'"
            ),
            ("cache.backend", "store.backend"),
        )
    if settings.history.prefixes and Capability.LISTING not in store_capabilities:
        yield (
            f"versions need a store with the capability '{Capability.LISTING}': choose another store, or keep none",
            ("history.prefixes", "store.backend"),
        )

    common_capabilities = cache_capabilities & store_capabilities
    if settings.queue.backend != NO_QUEUE:
        queue_capabilities = plugins.choose("queue", settings.queue.backend).capabilities
        common_capabilities &= queue_capabilities

        if Capability.DURABLE in queue_capabilities and Capability.DURABLE not in store_capabilities:
            yield (
                "the queue is durable, but this store loses its data at a restart",
                ("queue.backend", "store.backend"),
            )
        if Capability.FENCES not in store_capabilities:
            yield (
                (
                    f"a queue needs a store with the capability '{Capability.FENCES}', or queued writes would outlive "
                    f"a deletion by prefix: choose another store, or set queue.backend = '{NO_QUEUE}'"
                ),
                ("queue.backend", "store.backend"),
            )
        if not settings.worker.in_node and Capability.SHARED not in common_capabilities:
            yield (
                "a worker in another process would not see the same data: set worker.in_node = true",
                ("queue.backend", "cache.backend", "store.backend", "worker.in_node"),
            )
    elif settings.worker.in_node:
        yield "a worker needs a queue", ("queue.backend", "worker.in_node")


def _find_value_conflicts(settings: Settings) -> Iterator[Conflict]:
    limits = settings.limits
    for caller in ("token", "address"):
        rate, burst = f"{caller}_rate_per_s", f"{caller}_burst"
        if getattr(limits, rate) is None and getattr(limits, burst) is not None:
            reason = "a burst needs a rate"
            yield reason, (f"limits.{burst}", f"limits.{rate}")
    for name in ("tls_key_file", "tls_client_ca_file"):
        if settings.http.tls_cert_file is None and getattr(settings.http, name) is not None:
            yield f"http.{name} needs the certificate of the node", ("http.tls_cert_file",)
