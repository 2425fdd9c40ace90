"""The doctor: its findings about each tier, the clocks and the plugins."""

import asyncio
from collections.abc import Sequence
from importlib.metadata import EntryPoint
from types import SimpleNamespace

import msgspec
import pytest

from kvcore.backends.factory import Diagnosis, Finding
from kvcore.config import resolve
from kvcore.errors import SettingsError, UnavailableError
from kvcore.hookspecs import hookimpl
from kvcore.node.admin.doctor import clock_findings, examine
from kvcore.registry import GROUP, load_plugins
from tests.support.fake_plugins import FakePlugin, FakeSettings
from tests.support.fakes import FakeCache

ENVIRONMENT = {"KVCORE_CACHE__BACKEND": "diagnosable", "KVCORE_QUEUE__BACKEND": "fake", "KVCORE_STORE__BACKEND": "fake"}


async def run_doctor(diagnosis: Diagnosis | Exception | None) -> dict[str | None, Sequence[Finding]]:
    """Return the findings by tier, if the cache finds this on its servers; None: it never ends."""

    async def diagnose(settings: FakeSettings) -> Diagnosis:
        assert isinstance(settings, FakeSettings)
        if isinstance(diagnosis, Exception):
            raise diagnosis
        if diagnosis is None:
            await asyncio.Event().wait()
        assert isinstance(diagnosis, Diagnosis)
        return diagnosis

    factory = msgspec.structs.replace(FakePlugin().factory("diagnosable", FakeCache), diagnose=diagnose)
    plugin = SimpleNamespace(kvcore_caches=hookimpl(lambda: [factory]))
    broken = EntryPoint("bad", "kvcore_not_there", GROUP)
    plugins = load_plugins([broken], extra=[("fake", FakePlugin()), ("plugin", plugin)])
    return {
        report.tier: report.findings for report in await examine(resolve(plugins, environment=ENVIRONMENT), plugins)
    }


async def test_the_doctor_reports_tiers_clocks_and_plugins() -> None:
    """A backend that cannot look at its servers is opened and pinged."""
    ok_finding = Finding(level="ok", subject="server", summary="all is well")
    findings = await run_doctor(Diagnosis(findings=[ok_finding], ahead_ms={"a": 61_000, "b": 0}))
    assert findings["cache"] == [ok_finding]
    assert [(finding.level, finding.summary) for finding in findings["store"]] == [("ok", "a fake")]
    assert [(finding.level, finding.subject) for finding in findings[None]] == [
        ("error", "clock"),
        ("error", "plugin bad"),
    ]


@pytest.mark.parametrize(
    ("error", "evidence"),
    [
        (SettingsError("wrong url"), "wrong url"),
        (UnavailableError("away"), "away"),
        (ZeroDivisionError("a bug"), "ZeroDivisionError: a bug"),
        (None, "no response within 20 s"),
    ],
)
async def test_a_tier_that_cannot_be_examined_is_a_finding(error: Exception | None, evidence: str) -> None:
    """The finding says what to do about it. The other tiers are examined."""
    findings = await run_doctor(error)
    (finding,) = findings["cache"]
    assert (finding.level, finding.evidence) == ("error", evidence)
    assert finding.remedy
    assert [finding.level for finding in findings["store"]] == ["ok"]


@pytest.mark.parametrize(
    ("ahead_ms", "level", "expected_text"),
    [
        ({"a": 999, "b": -999}, "ok", "a, b"),
        ({"a": 1000, "b": 3}, "warning", "do not agree"),
        ({"a": -1500, "b": -1700}, "warning", "this machine"),
        ({"a": -60_000, "b": 0}, "error", "do not agree"),
    ],
)
def test_clocks_that_differ_are_a_finding(ahead_ms: dict[str, int], level: str, expected_text: str) -> None:
    """A second is a warning, the bound of versions an error. If all servers differ alike, this machine is wrong."""
    (clock,) = clock_findings(ahead_ms, 60_000)
    assert clock.level == level
    assert expected_text in clock.summary
