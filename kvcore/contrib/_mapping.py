"""Maps the keys and timeouts of a framework to those that kvcore accepts."""

import math
from collections.abc import Callable, Collection, Iterable
from datetime import timedelta
from hashlib import sha256
from typing import Final
from urllib.parse import quote

from kvcore.client import Retries

DEFAULT_RETRIES: Final = Retries(deadline_s=5.0, try_timeout_s=3.0)
"""An adapter runs inside a web request, and a server such as gunicorn kills a worker that waits for 30 seconds.

If one node behind a load balancer hangs, there is time for a second attempt, which can reach another node.
"""
EXPIRES_AT_ONCE: Final = 0
DIGEST_MARK: Final = "#"
"""Begins a segment that is the digest of a long name. No quoted name has this character."""
_MAX_SEGMENT_BYTES: Final = 1024
"""Keeps keys short enough for the URL limits of proxies. Changing it hides existing keys."""
_MAX_TTL_S: Final = 100 * 365 * 86_400


def escape(name: str) -> str:
    """Return a key or a namespace as one segment of a kvcore key. Different names give different segments.

    Names come from URLs and cookies, so they can have any length and any character. A segment has no slash, so a key
    cannot reach into another namespace.
    """
    segment = quote(name, safe=":", errors="surrogatepass")
    if len(segment) > _MAX_SEGMENT_BYTES:
        return DIGEST_MARK + sha256(segment.encode()).hexdigest()
    return segment


def map_prefixes(prefixes: Collection[str], to_keys: Callable[[str], Iterable[str]]) -> tuple[str, ...]:
    """Return the prefixes of kvcore's keys for the `cache_prefixes` of an adapter.

    Raises:
        TypeError: they are not a list of strings.
    """
    if isinstance(prefixes, str) or not all(isinstance(prefix, str) for prefix in prefixes):
        raise TypeError("cache_prefixes must be a list of strings, such as [''] for all keys")
    return tuple(key for prefix in prefixes for key in to_keys(prefix))


def to_ttl_s(duration: float | timedelta) -> int:
    """Round a duration up to whole seconds, at most 100 years. Return `EXPIRES_AT_ONCE` if it is not positive."""
    seconds = duration.total_seconds() if isinstance(duration, timedelta) else duration
    return math.ceil(min(max(seconds, EXPIRES_AT_ONCE), _MAX_TTL_S))
