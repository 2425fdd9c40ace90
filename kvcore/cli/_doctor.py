"""The `doctor` command."""

import asyncio
import sys
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from typing import Annotated, Final

import typer

from kvcore.cli._config import check_plugins
from kvcore.cli._connection import Connection, connected, format_error
from kvcore.cli._options import prefix_flag
from kvcore.cli._output import AsJson, ExitCode, escape_controls, print_message, show
from kvcore.cli._status import format_summary
from kvcore.cli.settings import (
    CacheUrl,
    ConfigFile,
    Overrides,
    Profile,
    QueueUrl,
    StoreUrl,
    hold_records,
    load_settings,
)
from kvcore.errors import KvcoreError, PluginError
from kvcore.system.environment import LOCAL_URL, URL_VARIABLE, complete_url
from kvcore.system.secret import redact, redact_all
from kvcore.system.signals import signal_handler
lazy from kvcore.backends.factory import Finding
lazy from kvcore.cli._findings import NodeFindings, diagnose
lazy from kvcore.cli._refusals import add_refusals, check_machine
lazy from kvcore.cli._snapshots import NodeSnapshot, take_snapshots
lazy from kvcore.cli.exercise.runner import ExerciseFindings, StepFinding, exercise
lazy from kvcore.client import Client, Cluster, Health
lazy from kvcore.node.admin.doctor import TierFindings, examine

_EXERCISE_PREFIX: Final = "kvctl-doctor/"
_RANKS: Final = {"error": 0, "warning": 1}
_LAST_RANK: Final = 2


@connected
def doctor(
    connection: Connection,
    ctx: typer.Context,
    url: Annotated[
        list[str] | None,
        typer.Option(
            "--url",
            metavar="URL",
            envvar=URL_VARIABLE,
            parser=complete_url,
            help="A running node or worker to check. Can be repeated. Settings are compared among those that you name.",
        ),
    ] = None,
    exercise: Annotated[
        bool, typer.Option("--exercise", help="Try every kind of request on a running node, with temporary keys.")
    ] = False,
    prefix: Annotated[
        str | None, prefix_flag(f"With --exercise: how the temporary keys begin. Default: {_EXERCISE_PREFIX}")
    ] = None,
    is_worker: Annotated[
        bool, typer.Option("--worker", help="Check whether `kvctl worker` would start, instead of `kvctl serve`.")
    ] = False,
    store: StoreUrl = None,
    cache: CacheUrl = None,
    queue: QueueUrl = None,
    profile: Profile = None,
    config: ConfigFile = None,
    overrides: Overrides = None,
    as_json: AsJson = False,
) -> None:
    """Find problems, and say how to solve them. If there is an error, the exit code is 1.

    Without --url or KVCORE_URL it checks the servers of the cache, the queue and the store, and whether `kvctl serve`
    would start with the same settings. It changes no data and starts no plugin, and a node may be running or not.

    With a URL it checks running nodes and workers: their health, whether their settings and clocks agree, and whether
    writes reach the store. With a token of the scope admin, it checks every process that `kvctl status` shows.
    Add --store, --profile, --config or --set to check the servers too.

    With --exercise it tests a running node instead, by default the one at 127.0.0.1:8000. It tries every kind of
    request below a fresh prefix, says which failed and why, and removes its keys. The token needs the scopes read,
    write and admin for all keys, even with --prefix. Steps that the node's settings rule out are skipped.

    \b
    kvctl doctor --profile production
    kvctl doctor --config /etc/kvcore.toml --json | jq '.[].findings[] | select(.level != "ok")'
    kvctl doctor --url http://10.0.0.1:8000 --url http://10.0.0.2:8000 --url http://10.0.0.3:8001
    kvctl doctor --exercise --url http://10.0.0.1:8000
    """
    if prefix is not None and not exercise:
        raise typer.BadParameter("--prefix needs --exercise")
    if exercise and not url:
        url = [LOCAL_URL]

    sections: list[TierFindings | NodeFindings | ExerciseFindings] = []
    summary = ""
    has_server_options = profile or config or overrides or store or cache or queue or is_worker
    if not url or has_server_options:
        with hold_records():
            tiers = {"store": store, "cache": cache, "queue": queue}
            resolved, plugins = load_settings(profile, config, overrides, tiers)

            with suppress(PluginError):  # `examine` reports the broken plugins
                check_plugins(ctx, resolved, plugins)
            local_findings = check_machine(resolved, plugins, is_worker=is_worker, has_config_option=config is not None)

        print_message("checking the servers of cache, queue and store")
        examined = asyncio.run(examine(resolved, plugins))
        sections += asyncio.run(add_refusals(examined, local_findings, resolved, plugins, is_worker=is_worker))
    elif not exercise:
        print_message("to check the servers of cache, queue and store too, add --config or --profile")

    if url and not exercise:
        print_message("checking nodes and workers")
        snapshots = asyncio.run(take_snapshots(url, connection))
        summary = _summarize(snapshots)
        sections += diagnose(snapshots)

    if sections and not as_json:
        worst_first = sorted(sections, key=lambda section: min(map(_rank, section.findings), default=_LAST_RANK))
        _print(summary + "\n".join(map(_format_section, redact_all(worst_first))))

    if url and exercise:
        parent = _EXERCISE_PREFIX if prefix is None else prefix
        sections += [_exercise_node(connection, node_url, parent, as_json=as_json) for node_url in dict.fromkeys(url)]

    if as_json:
        show(redact_all(sections), "", as_json=True)

    errors = sum(finding.level == "error" for section in sections for finding in section.findings)
    if errors:
        print_message(f"{errors} {'error' if errors == 1 else 'errors'} found")
        raise typer.Exit(ExitCode.FAILED)


def _summarize(snapshots: Sequence[NodeSnapshot]) -> str:
    """Return the summary of `kvctl status`, or of the first process that has problems, or "" if none has any."""
    states = [("the cluster", snapshot.cluster) for snapshot in snapshots]
    for name, state in [*states, *((snapshot.url, snapshot.health) for snapshot in snapshots)]:
        if isinstance(state, Cluster | Health) and state.problems:
            return redact(format_summary(f"{name} is {state.status}", state.problems, state.impact)) + "\n\n"
    return ""


def _rank(finding: Finding | StepFinding) -> int:
    return _RANKS.get(finding.level, _LAST_RANK)


def _exercise_node(connection: Connection, url: str, parent: str, *, as_json: bool) -> ExerciseFindings:
    """Run the self-test, and print its verdict. Without `as_json`, also print each step when it ends."""
    findings: list[StepFinding] = []

    def report(finding: StepFinding) -> None:
        findings.append(finding)
        if not as_json:
            _print(_format_finding(redact_all(finding)))

    if not as_json:
        _print(redact_all(url))

    with (
        signal_handler("SIGTERM", lambda number: sys.exit(128 + number)),  # unlike the default, this cleans up
        Client(url, token=connection.token, ssl_context=connection.load_tls(url)) as client,
    ):
        try:
            exercise(client, parent, report)
        except KvcoreError as error:
            report(StepFinding("error", "start", "nothing was tried", format_error(error)))

    counts = Counter(finding.level for finding in findings)
    verdict = "failed" if counts["error"] else "passed"
    print_message(
        f"the self-test has {verdict}: {counts['ok']} ok, {counts['skipped']} skipped, {counts['error']} failed"
    )
    return ExerciseFindings(url, findings)


def _print(text: str) -> None:
    show(None, escape_controls(text), as_json=False)


def _format_section(section: TierFindings | NodeFindings | ExerciseFindings) -> str:
    if isinstance(section, TierFindings):
        lines = [f"{section.tier} ({section.backend})" if section.tier else "this machine"]
    else:
        lines = [section.url or "all nodes and workers"]

    lines += [_format_finding(finding) for finding in sorted(section.findings, key=_rank)]
    return "\n".join(lines)


def _format_finding(finding: Finding | StepFinding) -> str:
    lines = [f"  {finding.level:8} {finding.subject}: {finding.summary}"]
    if finding.evidence:
        lines.append(f"           because: {finding.evidence}")
    if finding.remedy:
        lines.append(f"           to do:   {finding.remedy}")
    return "\n".join(lines)
