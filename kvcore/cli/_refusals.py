"""Finds what would stop a start, for `kvctl doctor`. It calls the code of the start, but changes nothing."""

import asyncio
from collections.abc import AsyncIterator, Collection, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from typing import Any, Final

from msgspec.structs import replace

from kvcore.backends.capabilities import Capability
from kvcore.backends.factory import Finding, Kind
from kvcore.backends.identity import IdentityTracker
from kvcore.backends.store import Store
from kvcore.cli._database_folder import check_folder
from kvcore.cli._start_checks import check_address, list_checks
from kvcore.config import ResolvedSettings
from kvcore.errors import DamagedStoreError, KvcoreError, PluginError, UnavailableError
from kvcore.model import TOKENS_ROW
from kvcore.node.admin.doctor import TierFindings
from kvcore.node.auth.token_row import decode_row
from kvcore.node.dependencies import DependencyGuard, collect_dependencies
from kvcore.node.tiers.tier import Tier
from kvcore.registry import PluginRegistry

_TIMEOUT_S: Final = 60.0


def check_machine(
    resolved: ResolvedSettings, plugins: PluginRegistry, *, is_worker: bool, has_config_option: bool
) -> list[Finding]:
    """Return what stops a start on this machine, before any backend is opened."""
    checks = list_checks(resolved, plugins, is_worker=is_worker)
    checks["address"] = partial(check_address, resolved, is_worker=is_worker)
    if not is_worker:
        checks["folder"] = partial(check_folder, resolved, plugins, has_config_option=has_config_option)

    findings = []
    for subject, run_check in checks.items():
        try:
            run_check()
        except KvcoreError as error:
            findings.append(_describe_refusal(subject, str(error)))
    return findings


async def add_refusals(
    sections: Sequence[TierFindings],
    local_findings: Sequence[Finding],
    resolved: ResolvedSettings,
    plugins: PluginRegistry,
    *,
    is_worker: bool,
) -> list[TierFindings]:
    """Return the doctor's sections with the refusals of the tiers, and with the findings of `check_machine`."""
    # Do not wait again for a tier of which nothing works.
    working = [
        each.tier for each in sections if each.tier and {finding.level for finding in each.findings} != {"error"}
    ]
    added = {None: local_findings, **await _find_refusals(resolved, plugins, working, is_worker=is_worker)}

    if local_findings and all(section.tier for section in sections):
        sections = [*sections, TierFindings(tier=None, backend="", findings=[])]
    return [replace(section, findings=[*section.findings, *added.get(section.tier, ())]) for section in sections]


@asynccontextmanager
async def inspect_backend(
    resolved: ResolvedSettings, plugins: PluginRegistry, kind: Kind, tracker: IdentityTracker
) -> AsyncIterator[Any]:
    """Yield what `BackendFactory.inspect` yields. Without that function, a store is opened as usual."""
    name = getattr(resolved.settings, kind).backend
    factory = plugins.choose(kind, name)

    async with AsyncExitStack() as stack:
        if factory.inspect is not None:
            yield await stack.enter_async_context(factory.inspect(resolved.backends[kind], tracker))
        elif kind == "store":
            arguments = [tracker] if Capability.IDENTITY in factory.capabilities else []
            yield await plugins.open_component(stack, kind, name, resolved.backends[kind], *arguments)
        else:
            yield None


def _describe_refusal(subject: str, message: str) -> Finding:
    """Return the finding for a message with which a start would fail. Such a message includes its remedy."""
    return Finding(level="error", subject=subject, summary="no process starts with these settings", evidence=message)


async def _find_refusals(
    resolved: ResolvedSettings, plugins: PluginRegistry, working: Collection[Kind], *, is_worker: bool
) -> dict[Kind | None, Sequence[Finding]]:
    """Return, by tier, why a process would not serve its store. Only the tiers in `working` are asked."""
    if "store" not in working:
        return {}

    tracker = IdentityTracker()
    warnings: list[Finding] = []
    try:
        async with asyncio.timeout(_TIMEOUT_S):
            refusals, warnings = await _ask_tiers(resolved, plugins, working, tracker, is_worker=is_worker)
    except PluginError:
        refusals = []  # the registry lists the plugin as broken, which is a finding of its own
    except (KvcoreError, TimeoutError) as error:
        refusals = [str(error) or f"the store has not replied within {_TIMEOUT_S:g} s"]
    except Exception as error:  # noqa: BLE001 - a bug in a plugin is a finding too
        refusals = [f"{type(error).__name__}: {error}"]

    return {
        "store": [_describe_refusal("start", refusal) for refusal in refusals] + warnings,
        "queue": [_describe_refusal("start", tracker.objection)] if tracker.objection else [],
    }


async def _ask_tiers(
    resolved: ResolvedSettings,
    plugins: PluginRegistry,
    working: Collection[Kind],
    tracker: IdentityTracker,
    *,
    is_worker: bool,
) -> tuple[list[str], list[Finding]]:
    """Return the refusals of the store, and its warnings. The refusals of the queue go to `tracker`."""
    async with inspect_backend(resolved, plugins, "store", tracker) as opened:
        if opened is None:
            return [], []

        await opened.now_ms()  # the store passes its identity to the tracker when it connects
        for kind in working if tracker.newest else ():
            if kind != "store":
                with suppress(UnavailableError):  # a process starts without these tiers
                    async with inspect_backend(resolved, plugins, kind, tracker):
                        pass

        # If the cache has recorded a newer identity, the store now refuses its server, so the guard's read fails.
        store = Tier("store", plugins.wrap_store(opened, resolved), resolved.settings.store)
        guard = DependencyGuard(store, collect_dependencies(resolved, plugins, store.backend), is_worker=is_worker)
        refusals = await guard.find_refusals()
        return refusals, [] if refusals or is_worker else await _check_stored_tokens(store.backend)


async def _check_stored_tokens(store: Store) -> list[Finding]:
    """Warn of tokens that cannot be read. A node starts all the same, but their clients get 503."""
    damage = ""
    with suppress(DamagedStoreError):  # damage stops no start
        (entry,) = await store.get([TOKENS_ROW])
        damage = decode_row(entry).damage
    if not damage:
        return []

    remedy = "if they are lost, start a node, run `kvctl token reset`, and create them again"
    return [Finding(level="warning", subject="stored tokens", summary="none works", evidence=damage, remedy=remedy)]
