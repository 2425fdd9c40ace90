"""Warns of certificates and tokens that expire soon. A warning changes neither the health nor the start."""

import asyncio
import logging
import os
import warnings
from collections.abc import Iterator
from datetime import datetime, timedelta
from functools import lru_cache
from pathlib import Path
from typing import Final

from kvcore.config import ResolvedSettings
from kvcore.model import to_datetime
from kvcore.node.auth.rate_limit import RateLimit
from kvcore.node.auth.tokens import TokenAuthenticator
from kvcore.node.clock import now_ms
from kvcore.node.metrics.families import Metrics

logger = logging.getLogger(__name__)

_INTERVAL_S: Final = 10.0
_TOKEN_NOTICE: Final = timedelta(days=7)
_SHORT_TOKEN_LIFETIME: Final = timedelta(days=8)
_MAX_CERTIFICATE_NOTICE: Final = timedelta(days=30)


async def watch_expiry(resolved: ResolvedSettings, metrics: Metrics, authenticator: object = None) -> None:
    """Count what expires soon, until cancelled. Only the log names it, once a day, because metrics can be public."""
    daily_lines = RateLimit(1 / 86_400)
    unreadable_files: set[str] = set()
    while True:
        certificates = set(check_certificates(resolved, unreadable_files))
        tokens = set(_check_tokens(authenticator)) if isinstance(authenticator, TokenAuthenticator) else set()
        metrics.expiring.labels("certificate").set(len(certificates))
        metrics.expiring.labels("token").set(len(tokens))

        for warning in sorted(certificates | tokens):
            if daily_lines.take(warning) == 0:
                logger.warning("%s", warning)
        await asyncio.sleep(_INTERVAL_S)


def check_certificates(resolved: ResolvedSettings, unreadable_files: set[str]) -> Iterator[str]:
    """Yield a warning for each file with an expiring certificate. `unreadable_files` are those already logged."""
    now = to_datetime(now_ms())
    tables = [resolved.settings.http, resolved.authentication, resolved.tracing]
    for table in (*tables, *resolved.backends.values(), *resolved.plugins.values()):
        for setting in ("tls_cert_file", "tls_ca_file", "tls_client_ca_file"):
            file = str(getattr(table, setting, None) or "")
            if not os.path.exists(file):  # noqa: PTH110 - unlike `Path`, this is False for ""
                continue

            try:
                if not Path(file).is_file():  # a pipe can be read only once, and another read would wait forever
                    raise OSError("it is not a regular file")
                dates = sorted(_parse_dates(Path(file).read_bytes()))
            except Exception as error:  # noqa: BLE001 - the errors of the parser vary, and can quote a key
                reason = error if isinstance(error, OSError | ImportError) else "`cryptography` cannot parse the file"
                if file not in unreadable_files:
                    unreadable_files.add(file)
                    logger.warning("cannot read the dates in %s, so watch them yourself: %s", file, reason)
                continue

            # A chain fails when any certificate expires. Among authorities, a successor can outlast the old authority.
            for end, begin in dates if setting == "tls_cert_file" else dates[-1:]:
                # Tools renew late: CloudNativePG renews a certificate of 90 days only when 7 days are left.
                if end - now < min((end - begin) / 15, _MAX_CERTIFICATE_NOTICE):
                    yield f"the certificate in {file} {'expires' if now < end else 'expired'} at {end.isoformat()}"
                    break


@lru_cache(maxsize=16)
def _parse_dates(content: bytes) -> list[tuple[datetime, datetime]]:
    """Return the end and the beginning of each certificate in a PEM file."""
    from cryptography import x509  # noqa: PLC0415 - a process without certificates saves its memory

    with warnings.catch_warnings(action="ignore"):  # some public authorities have the deprecated serial number 0
        certificates = x509.load_pem_x509_certificates(content)
    return [(each.not_valid_after_utc, each.not_valid_before_utc) for each in certificates]


def _check_tokens(authenticator: TokenAuthenticator) -> Iterator[str]:
    now = to_datetime(now_ms())
    # A local token replaces a stored token with the same name, as it does for requests.
    tokens = {token.name: token for token in (*authenticator.stored, *authenticator.local_tokens())}

    for token in tokens.values():
        end = to_datetime(token.expires_at_ms)
        begin = to_datetime(token.created_at_ms)  # only a stored token has this time
        is_short_lived = end and begin and end - begin <= _SHORT_TOKEN_LIFETIME
        if end and not is_short_lived and now < end <= now + _TOKEN_NOTICE:
            yield f"the token {token.name!r} expires at {end.isoformat(timespec='seconds')}"
