"""`python -m deploy.local`: the whole production topology on this machine, for trying things out."""

from __future__ import annotations

import json
import sys
import time
from pathlib import Path
from typing import Annotated, Any, Final

import msgspec
import typer
from typer.core import TyperGroup

from deploy.local.control import Command, CommandError, NotRunningError, Request, send_command
from deploy.local.output import POLL_INTERVAL_S, LogFollower, Status, note, timed_step
from deploy.local.processes import UnknownNameError, resolve_names
from deploy.local.supervisor import DEFAULT_LOG_KINDS, daemonize, supervise, supports_colour
from deploy.local.workdir import WorkdirError, claim_workdir, default_folder, is_in_use
from deploy.servers import MissingServerError, ServerError
from deploy.servers.process import wait_until
from deploy.servers.process_tree import is_alive, list_process_tree
from deploy.servers.service import SettingValue
from kvcore.wire.decoding import convert

_STOP_TIMEOUT_S: Final = 30.0
_EXPECTED_ERRORS: Final = (
    MissingServerError,
    NotRunningError,
    WorkdirError,
    CommandError,
    ServerError,
    UnknownNameError,
)


class Root(TyperGroup):
    """The root command. Shows expected errors without a traceback."""

    def main(self, *args: Any, **kwargs: Any) -> Any:
        """Run a command."""
        try:
            return super().main(*args, **kwargs)
        except _EXPECTED_ERRORS as error:
            note(str(error))
            sys.exit(1)


app = typer.Typer(
    cls=Root,
    help="""Run NGINX, API nodes, workers, Redis with Sentinel, RabbitMQ and a database on this machine, to try things out.

    All processes listen on 127.0.0.1 and are open to all local users. Data is kept in one folder, which `down` deletes.

    \b
    python -m deploy.local up --detach           start in the background
    python -m deploy.local status                list the processes
    python -m deploy.local kill redis-1          simulate a crash
    python -m deploy.local restart nodes         a rolling restart
    python -m deploy.local down                  stop and delete all data
    """,
    no_args_is_help=True,
    pretty_exceptions_enable=False,
    rich_markup_mode=None,
    add_completion=False,
    context_settings={"help_option_names": ["--help", "-h"], "max_content_width": 100},
)

Folder = Annotated[
    Path | None,
    typer.Option(
        "--folder",
        metavar="FOLDER",
        help=f"Working folder. Each topology needs its own. Default: {default_folder()}",
        show_default=False,
    ),
]
Names = Annotated[
    list[str],
    typer.Argument(metavar="NAME...", help="Processes, such as node-1, and kinds, such as nodes; `status` lists both."),
]


@app.command()
def up(
    nodes: Annotated[int, typer.Option(min=1, help="API nodes.")] = 3,
    workers: Annotated[int, typer.Option(min=1, help="Workers.")] = 2,
    standby: Annotated[
        bool, typer.Option("--standby", help="Use PostgreSQL with a synchronous standby, for `promote`.")
    ] = False,
    port: Annotated[int | None, typer.Option(min=1, max=65535, help="Port of NGINX. Default: a free one.")] = None,
    assignments: Annotated[
        list[str] | None,
        typer.Option("--set", metavar="SETTING=VALUE", help="A setting of nodes and workers. Can be repeated."),
    ] = None,
    folder: Folder = None,
    detach: Annotated[
        bool, typer.Option("--detach", help="Return when everything is ready, and leave it running.")
    ] = False,
) -> None:
    """Start all processes and print their addresses.

    Then follows the logs of nodes, workers and NGINX. Ctrl-C stops all processes and deletes all data.

    \b
    python -m deploy.local up
    python -m deploy.local up --nodes 5 --port 8080 --detach
    python -m deploy.local up --set limits.max_value_bytes=33554432
    """  # noqa: D301 - \b tells Typer to keep the lines of an example
    settings = dict(map(_parse_assignment, assignments or ()))
    workdir = _resolve_workdir(folder)
    finish_detach = daemonize() if detach else None

    def on_ready(status: Status) -> bool:
        typer.echo(f"\n{status.table()}\n\n{status.usage_hints()}\n")
        if finish_detach is None:
            note("Ctrl-C stops all processes and deletes all data.\n")
            return True
        note(f"To stop all processes and delete all data: {_command('down', folder)}")
        finish_detach(workdir / "supervisor.log")
        return False

    raise typer.Exit(
        supervise(
            workdir, nodes=nodes, workers=workers, standby=standby, port=port, settings=settings, on_ready=on_ready
        )
    )


def _parse_assignment(assignment: str) -> tuple[str, SettingValue]:
    path, separator, text = assignment.partition("=")
    if not separator:
        raise typer.BadParameter("write SETTING=VALUE, such as log.level=debug", param_hint="--set")
    try:
        return path, json.loads(text)
    except ValueError:
        return path, text


@app.command()
def down(folder: Folder = None) -> None:
    """Stop all processes and delete all data, including leftovers from a crash."""
    workdir = _resolve_workdir(folder)
    try:
        supervisor = list_process_tree(send_command(workdir, Request("down")))[:1]
    except NotRunningError as error:
        note(str(error))
        if workdir.exists():
            with claim_workdir(workdir):
                note("removed the leftovers of a previous run")
        return
    with timed_step("stopping all processes and deleting their data"):
        wait_until(
            lambda: not is_in_use(workdir) and not any(map(is_alive, supervisor)),
            timeout_s=_STOP_TIMEOUT_S,
            what="all processes have stopped",
        )


@app.command()
def status(
    folder: Folder = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print one JSON document.")] = False,
) -> None:
    """Show each process's address and state: running, paused, dead (killed) or exited.

    Exits with 1 if nothing is running.
    """
    topology_status = _status(_resolve_workdir(folder))
    typer.echo(
        msgspec.json.encode(topology_status)
        if as_json
        else f"{topology_status.table()}\n\n{topology_status.usage_hints()}"
    )


@app.command()
def logs(
    names: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[NAME]...", help="Processes, and kinds. Default: nodes, workers, nginx.", show_default=False
        ),
    ] = None,
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Follow the logs until Ctrl-C or shutdown.")] = False,
    folder: Folder = None,
) -> None:
    """Show process logs."""
    workdir = _resolve_workdir(folder)
    entries = _status(workdir).processes
    kinds = {entry.kind: [process.name for process in entries if process.kind == entry.kind] for entry in entries}
    files = {entry.name: Path(entry.log) for entry in entries}
    follower = LogFollower(
        {name: files[name] for name in resolve_names(kinds, names or DEFAULT_LOG_KINDS)}, use_colour=supports_colour()
    )
    while True:
        for line in follower.lines():
            typer.echo(line)
        if not follow or not is_in_use(workdir):
            break
        time.sleep(POLL_INTERVAL_S)  # files do not announce new lines


@app.command()
def kill(names: Names, folder: Folder = None) -> None:
    """Kill processes to simulate a crash. They stay down until you restart them."""
    _run_command("kill", names, folder)


@app.command()
def pause(names: Names, folder: Folder = None) -> None:
    """Suspend processes. Their connections stay open, but they do not respond."""
    _run_command("pause", names, folder)


@app.command()
def resume(names: Names, folder: Folder = None) -> None:
    """Resume paused processes."""
    _run_command("resume", names, folder)


@app.command()
def restart(names: Names, folder: Folder = None) -> None:
    """Start dead processes. Restart running ones one at a time, waiting for each to be ready.

    \b
    python -m deploy.local restart node-1
    python -m deploy.local restart nodes workers
    """  # noqa: D301 - \b tells Typer to keep the lines of an example
    _run_command("restart", names, folder)


@app.command()
def promote(folder: Folder = None) -> None:
    """Kill the primary of the database, and promote its standby. Needs `up --standby`.

    The new primary has no standby until you run `rejoin`.

    \b
    python -m deploy.local promote
    python -m deploy.local restart postgresql-1    the former primary returns
    python -m deploy.local rejoin                  it becomes the standby
    """  # noqa: D301 - \b tells Typer to keep the lines of an example
    _run_command("promote", [], folder)


@app.command()
def rejoin(folder: Folder = None) -> None:
    """Make the former primary the synchronous standby. Replaces its data with a copy of the primary."""
    _run_command("rejoin", [], folder)


def _resolve_workdir(folder: Path | None) -> Path:
    return default_folder() if folder is None else folder.parent.resolve() / folder.name


def _command(command: str, folder: Path | None) -> str:
    return f"python -m deploy.local {command}" + ("" if folder is None else f" --folder {folder}")


def _status(workdir: Path) -> Status:
    return convert(send_command(workdir, Request("status")), Status)


def _run_command(command: Command, names: list[str], folder: Path | None) -> None:
    send_command(_resolve_workdir(folder), Request(command, tuple(names)), typer.echo)


if __name__ == "__main__":
    app(prog_name="python -m deploy.local")
