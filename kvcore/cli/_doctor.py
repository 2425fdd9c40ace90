"""The `doctor` command."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING, Annotated

import typer

from kvcore.cli._connection import Connection, connected
from kvcore.cli._output import AsJson, ExitCode, escape_controls, print_message, show
from kvcore.cli.settings import CacheUrl, ConfigFile, Overrides, Profile, QueueUrl, StoreUrl, load_settings
from kvcore.system.environment import URL_VARIABLE, complete_url
from kvcore.system.secret import redact_all

if TYPE_CHECKING:
    from kvcore.cli._findings import NodeFindings
    from kvcore.node.admin.doctor import TierFindings

__all__ = ("doctor",)


@connected
def doctor(
    connection: Connection,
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
    store: StoreUrl = None,
    cache: CacheUrl = None,
    queue: QueueUrl = None,
    profile: Profile = None,
    config: ConfigFile = None,
    overrides: Overrides = None,
    as_json: AsJson = False,
) -> None:
    """Find problems, and say how to solve them. If there is an error, the exit code is 1.

    Without --url or KVCORE_URL it checks the servers of the cache, the queue and the store, with the same settings as
    `kvctl serve`. It does not change any data, and no node has to run.

    With a URL it checks running nodes and workers: their health, whether their settings and clocks agree, and whether
    writes reach the store. With a token of the scope admin, it checks every process that `kvctl status` shows.
    Add --store, --profile, --config or --set to check the servers too.

    \b
    kvctl doctor --profile production
    kvctl doctor --config /etc/kvcore.toml --json | jq '.[].findings[] | select(.level != "ok")'
    kvctl doctor --url http://10.0.0.1:8000 --url http://10.0.0.2:8000 --url http://10.0.0.3:8001
    """
    sections: list[TierFindings | NodeFindings] = []
    has_server_options = profile or config or overrides or store or cache or queue
    if not url or has_server_options:
        from kvcore.node.admin.doctor import examine

        resolved, plugins = load_settings(profile, config, overrides, {"store": store, "cache": cache, "queue": queue})
        print_message("checking the servers of cache, queue and store")
        sections += asyncio.run(examine(resolved, plugins))
    else:
        print_message("to check the servers of cache, queue and store too, add --config or --profile")

    if url:
        from kvcore.cli._findings import diagnose
        from kvcore.cli._snapshots import take_snapshots

        print_message("checking nodes and workers")
        sections += diagnose(asyncio.run(take_snapshots(url, connection)))

    sections = redact_all(sections)
    show(sections, escape_controls("\n".join(map(_format_section, sections))), as_json=as_json)

    errors = sum(finding.level == "error" for section in sections for finding in section.findings)
    if errors:
        print_message(f"{errors} {'error' if errors == 1 else 'errors'} found")
        raise typer.Exit(ExitCode.FAILED)


def _format_section(section: TierFindings | NodeFindings) -> str:
    from kvcore.node.admin.doctor import TierFindings

    if isinstance(section, TierFindings):
        lines = [f"{section.tier} ({section.backend})" if section.tier else "this machine"]
    else:
        lines = [section.url or "all nodes and workers"]

    for finding in section.findings:
        lines.append(f"  {finding.level:8} {finding.subject}: {finding.summary}")
        if finding.evidence:
            lines.append(f"           because: {finding.evidence}")
        if finding.remedy:
            lines.append(f"           to do:   {finding.remedy}")
    return "\n".join(lines)
