"""The health of a tier."""

from __future__ import annotations

import asyncio
import logging
import time
from typing import Any

from kvcore.backends import Capability
from kvcore.errors import DiskFullError, UnavailableError
from kvcore.node.tier import Tier
from kvcore.wire.health import ComponentHealth

__all__ = ("ping",)

logger = logging.getLogger(__name__)


async def ping(tier: Tier[Any]) -> ComponentHealth:
    """Return the health of a tier."""
    started_at = time.perf_counter()
    server = detail = ""
    is_full = False
    try:
        async with asyncio.timeout(tier.settings.deadline_s):
            server = await tier.backend.ping()
        tier.breaker.record_ping()
    except TimeoutError:
        detail = f"no response within {tier.settings.deadline_s:g} s"
    except UnavailableError as error:
        detail = str(error)
        is_full = isinstance(error, DiskFullError)  # it still serves reads and deletes
    except Exception as error:  # a bug in the backend
        logger.exception("%s raised an unexpected error", tier.name)
        detail = type(error).__name__
    warnings = tier.backend.warnings() if Capability.WARNINGS in tier.backend.capabilities else ()
    return ComponentHealth(
        status="down" if detail and not is_full else "up",
        backend=tier.settings.backend,
        server=server,
        breaker=tier.breaker.state,
        ping_ms=round((time.perf_counter() - started_at) * 1000, 3),
        detail=detail,
        warnings=tuple(warnings),
    )
