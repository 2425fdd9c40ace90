"""`kvctl doctor`: what is wrong with the servers of each tier, and what to do.

A backend examines its own servers (`BackendFactory.diagnose`). This module makes the checks that all backends share:
whether the backend works, whether the clocks agree, whether a plugin is broken, and whether a certificate ends soon.
"""

import asyncio
from collections.abc import Mapping, Sequence
from typing import Final

import msgspec

from kvcore.backends.capabilities import Capability
from kvcore.backends.factory import Diagnosis, Finding, Kind
from kvcore.config import ResolvedSettings
from kvcore.errors import KvcoreError
from kvcore.registry import PluginRegistry
from kvcore.wire.health import QUEUE_NEEDS_PINS
lazy from kvcore.node.expiry import check_certificates

_TIMEOUT_S: Final = 20.0
_SKEW_WARNING_MS: Final = 1000


class TierFindings(msgspec.Struct, frozen=True, kw_only=True):
    """The findings about one tier. If `tier` is None, they are about this machine and its plugins."""

    tier: Kind | None
    backend: str
    findings: Sequence[Finding]


async def examine(resolved: ResolvedSettings, plugins: PluginRegistry) -> list[TierFindings]:
    """Examine all tiers at the same time."""
    settings = resolved.settings
    kinds = list(resolved.backends)
    backend_names = [str(getattr(settings, kind).backend) for kind in kinds]
    diagnoses = await asyncio.gather(*(_examine_tier(resolved, plugins, kind) for kind in kinds))
    sections = [
        TierFindings(tier=kind, backend=name, findings=diagnosis.findings)
        for kind, name, diagnosis in zip(kinds, backend_names, diagnoses, strict=True)
    ]

    ahead_ms = {name: ms for diagnosis in diagnoses for name, ms in diagnosis.ahead_ms.items()}
    local_findings = [*clock_findings(ahead_ms, int(settings.clock.max_ahead_s * 1000)), *_plugin_findings(plugins)]
    local_findings += _queue_findings(resolved, plugins)
    expiring = sorted(set(check_certificates(resolved, unreadable_files=set())))
    local_findings += [Finding(level="warning", subject="TLS", summary=each, remedy="renew it") for each in expiring]
    return [*sections, TierFindings(tier=None, backend="", findings=local_findings)] if local_findings else sections


async def _examine_tier(resolved: ResolvedSettings, plugins: PluginRegistry, kind: Kind) -> Diagnosis:
    """Return the backend's own diagnosis or, if it offers none, the result of a ping. A failure becomes a finding."""
    name = getattr(resolved.settings, kind).backend
    factory = plugins.choose(kind, name)
    backend_settings = resolved.backends[kind]

    try:
        async with asyncio.timeout(_TIMEOUT_S):
            if factory.diagnose is not None:
                return await factory.diagnose(backend_settings)
            async with factory.open(backend_settings) as opened:
                backend = plugins.wrap_store(opened, resolved) if kind == "store" else opened
                return Diagnosis(findings=[Finding(level="ok", subject=f"{kind} {name}", summary=await backend.ping())])
    except TimeoutError:
        summary, evidence = "does not respond", f"no response within {_TIMEOUT_S:g} s"
    except KvcoreError as error:
        summary, evidence = "cannot serve", str(error)
    except Exception as error:  # noqa: BLE001 - a bug in the backend is a finding too
        summary, evidence = "failed because of a bug in the backend", f"{type(error).__name__}: {error}"

    remedy = f"check the settings in {kind}.{name} (kvctl config show), and that its servers run"
    return Diagnosis(
        findings=[Finding(level="error", subject=f"{kind} {name}", summary=summary, evidence=evidence, remedy=remedy)]
    )


def clock_findings(ahead_ms: Mapping[str, int], max_ahead_ms: int) -> list[Finding]:
    """Return a finding about the clocks, given how far each named server's clock is ahead of this machine's.

    A difference of `_SKEW_WARNING_MS` is a warning. A difference of `max_ahead_ms` (`clock.max_ahead_s`) is an error.
    """
    skewed = {name: ms for name, ms in ahead_ms.items() if abs(ms) >= _SKEW_WARNING_MS}
    if not ahead_ms:
        return []

    if not skewed:
        servers = ", ".join(sorted(ahead_ms))
        summary = f"this machine's clock is within {_SKEW_WARNING_MS} ms of those of {servers}"
        return [Finding(level="ok", subject="clock", summary=summary)]

    # If several servers all differ in the same direction, the clock of this machine is the likely cause.
    is_local_skew = len(ahead_ms) > 1 and len(skewed) == len(ahead_ms) and len({ms > 0 for ms in skewed.values()}) == 1
    summary = "clock skew: this machine's clock is wrong" if is_local_skew else "clock skew: the clocks do not agree"
    return [
        Finding(
            level="error" if max(map(abs, skewed.values())) >= max_ahead_ms else "warning",
            subject="clock",
            summary=summary,
            evidence="; ".join(
                f"{name} is {abs(ms) / 1000:.1f} s {'ahead' if ms > 0 else 'behind'}"
                for name, ms in sorted(skewed.items())
            ),
            remedy="synchronize the clocks of all machines with NTP; a node refuses versions that are more than"
            f" clock.max_ahead_s ({max_ahead_ms / 1000:g} s) ahead",
        )
    ]


def _queue_findings(resolved: ResolvedSettings, plugins: PluginRegistry) -> list[Finding]:
    cache = plugins.choose("cache", resolved.settings.cache.backend) if "cache" in resolved.backends else None
    if "queue" not in resolved.backends or (cache is not None and Capability.PINNING in cache.capabilities):
        return []
    summary, _, remedy = QUEUE_NEEDS_PINS.partition(": ")
    return [Finding(level="warning", subject="queue", summary=summary, remedy=remedy)]


def _plugin_findings(plugins: PluginRegistry) -> list[Finding]:
    return [
        Finding(
            level="error",
            subject=f"plugin {broken.name}",
            summary="is broken, so no node or worker starts",
            evidence=broken.reason,
            remedy=f"repair or remove {broken.distribution}",
        )
        for broken in plugins.broken
    ]
