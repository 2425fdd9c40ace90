"""`kvctl doctor`: what is wrong with the servers of each tier, and what to do.

A backend examines its own servers (`Factory.diagnose`). This module checks what all have in common: whether a backend
works, whether the clocks agree, and whether a plugin is broken.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from typing import Final

import msgspec

from kvcore.backends import Diagnosis, Finding, Kind
from kvcore.config import Resolved
from kvcore.config.plugins import Plugins
from kvcore.errors import KvcoreError

__all__ = ("Examined", "clock_findings", "examine")

_TIMEOUT_S: Final = 20.0
NOTABLE_SKEW_MS: Final = 1000


class Examined(msgspec.Struct, frozen=True, kw_only=True):
    """The findings about one tier. None: about this machine and its plugins."""

    tier: Kind | None
    backend: str
    findings: Sequence[Finding]


async def examine(resolved: Resolved, plugins: Plugins) -> list[Examined]:
    """Examine all tiers at the same time."""
    settings = resolved.settings
    kinds = list(resolved.backends)
    names = [str(getattr(settings, kind).backend) for kind in kinds]
    diagnoses = await asyncio.gather(*(_examine_tier(resolved, plugins, kind) for kind in kinds))
    examined = [
        Examined(tier=kind, backend=name, findings=diagnosis.findings)
        for kind, name, diagnosis in zip(kinds, names, diagnoses, strict=True)
    ]
    ahead_ms = {name: ms for diagnosis in diagnoses for name, ms in diagnosis.ahead_ms.items()}
    here = [*clock_findings(ahead_ms, int(settings.clock.max_ahead_s * 1000)), *_plugins(plugins)]
    return [*examined, Examined(tier=None, backend="", findings=here)] if here else examined


async def _examine_tier(resolved: Resolved, plugins: Plugins, kind: Kind) -> Diagnosis:
    name = getattr(resolved.settings, kind).backend
    factory = plugins.choose(kind, name)
    own = resolved.backends[kind]
    try:
        async with asyncio.timeout(_TIMEOUT_S):
            if factory.diagnose is not None:
                return await factory.diagnose(own)
            async with factory.open(own) as backend:
                return Diagnosis(findings=[Finding(level="ok", about=f"{kind} {name}", what=await backend.ping())])
    except TimeoutError:
        what, evidence = "does not answer", f"no answer within {_TIMEOUT_S:g} s"
    except KvcoreError as error:
        what, evidence = "cannot serve", str(error)
    except Exception as error:  # noqa: BLE001 - a bug in the backend is a finding too
        what, evidence = "failed because of a bug in the backend", f"{type(error).__name__}: {error}"
    remedy = f"check the settings in {kind}.{name} (kvctl config show), and that its servers run"
    return Diagnosis(
        findings=[Finding(level="error", about=f"{kind} {name}", what=what, evidence=evidence, remedy=remedy)]
    )


def clock_findings(ahead_ms: Mapping[str, int], bound_ms: int, *, notable_ms: int = NOTABLE_SKEW_MS) -> list[Finding]:
    """Compare the clocks of servers, by name, with the clock of this machine. `bound_ms` is `clock.max_ahead_s`."""
    off = {name: ms for name, ms in ahead_ms.items() if abs(ms) >= notable_ms}
    if not ahead_ms:
        return []
    if not off:
        servers = ", ".join(sorted(ahead_ms))
        agree = f"this machine's clock is within {notable_ms} ms of those of {servers}"
        return [Finding(level="ok", about="clock", what=agree)]
    all_alike = len(ahead_ms) > 1 and len(off) == len(ahead_ms) and len({ms > 0 for ms in off.values()}) == 1
    return [
        Finding(
            level="error" if max(map(abs, off.values())) >= bound_ms else "warning",
            about="clock",
            what="clock skew: this machine's clock is wrong" if all_alike else "clock skew: the clocks do not agree",
            evidence="; ".join(
                f"{name} is {abs(ms) / 1000:.1f} s {'ahead' if ms > 0 else 'behind'}"
                for name, ms in sorted(off.items())
            ),
            remedy="synchronize the clocks of all machines with NTP; a node refuses versions that are more than"
            f" clock.max_ahead_s ({bound_ms / 1000:g} s) ahead",
        )
    ]


def _plugins(plugins: Plugins) -> list[Finding]:
    return [
        Finding(
            level="warning",
            about=f"plugin {broken.name}",
            what="could not be loaded",
            evidence=broken.reason,
            remedy=f"repair or remove {broken.distribution}",
        )
        for broken in plugins.broken
    ]
