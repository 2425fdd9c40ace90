"""Writes the pages that are made from the code: commands, settings, problems, metrics and the Python API.

python scripts/docs/generate.py            write them
python scripts/docs/generate.py --check    only compare; exit 1 and name the pages that differ
"""

import re
import sys
from collections.abc import Iterator, Mapping
from itertools import groupby
from pathlib import Path
from typing import Any, Final, get_args, get_origin

import msgspec
import typer
from typer.core import TyperGroup
from typer.main import get_command
from typer.testing import CliRunner

from kvcore.cli._app import app
from kvcore.cli._config import format_toml
from kvcore.config import SettingDescription, describe
from kvcore.node.metrics.families import Metrics
from kvcore.node.metrics.types import LabelValues
from kvcore.registry import load_plugins
from kvcore.system.secret import Secret
from kvcore.wire.problems import PROBLEMS
from scripts.docs.python_reference import client_page, errors_page, frameworks_page, plugins_page
from scripts.docs.unwrap import unwrap

FOLDER: Final = Path(__file__).parents[2] / "docs/reference"

# In the help of a command, these options come last before --help. `doctor` has a --url of its own.
_CONNECTION_OPTIONS: Final = re.compile(
    r"^(  --url .*\n(   .*\n)*)?  --token-file (.*\n)*?(?=  (-h, )?--help)", re.MULTILINE
)

CLI_INTRO: Final = """\
# The command line

<!-- Made by scripts/docs/generate.py from the commands themselves: change those. -->

`kvctl` runs nodes and workers, reads and writes keys, and helps to operate kvcore.

* Results go to stdout, all other messages to stderr.
* `--json` prints the result as JSON. `list` and `batch` print one JSON object per line.
* `set`, `del` and `ls` are other names for `put`, `delete` and `list`.
* Options come after the command. Put `--` before a key or a value that begins with a hyphen, unless the value is a number.
* A file can be a pipe, a device or a symbolic link. An existing file keeps its owner and permissions.
* Commands that delete more than the keys that you name ask for confirmation. Without a terminal, they need `--yes`.

| exit code | meaning |
| --- | --- |
| 0 | success |
| 1 | failure; the message on stderr says why |
| 2 | wrong usage, such as an unknown option |
| 3 | the key or dead letter does not exist, or the version or deletion is not kept |
| 4 | a condition is not met, and nothing was written; or `kvctl lock` did not get its lock in time |
| 5 | `kvctl lock` lost its lock |
| 126, 127 | `kvctl lock` cannot run, or cannot find, its command. Otherwise it exits with the code of that command |
| 128 + N | the signal N ended the command: 130 is Ctrl-C |

If the reader of a pipe leaves early, as in `kvctl list | head -1`, kvctl can exit with 1 and no message,
which fails a script with `set -o pipefail`.

## Connection options

The commands that show `[connection options]` talk to a node, and have these options:

```text
CONNECTION_OPTIONS
```

A URL needs no scheme. `db1:9000` is `http://db1:9000`, `db1` is `http://db1:8000`, and `:9000` is on this machine.
Only port 443 implies `https`. The last three options are for [TLS](../deploy/tls.md#tls-on-the-node).
The commands retry for some seconds if the node is busy. They use [proxy variables](../use/client.md#tokens-certificates-proxies),
except for a node on this machine.

## Several keys

`get` with several keys or `--prefix` prints one line per key: the key, a tab and the value. Text that has control
characters or begins with a quote is printed as a JSON string. A value that is not UTF-8 is shown as its size and media type.
`delete` with several keys prints the key, a tab and the result. A repeated key counts once.

With `--json`, both print one document. A single key has no such wrapper.

| member | content |
| --- | --- |
| `keys` | what the command prints for a single key, for each key that succeeded |
| `missing` | the keys that do not exist (only `get`) |
| `failed` | the `key` and the `error` of each key that failed |

The exit code is 1 if a key failed, and otherwise 3 if a key is missing. A prefix without keys is a success.
`get --prefix --json` holds all values in memory; `list --values --json` does not. `list --count` reads all keys of the prefix.

To pass keys to another command, use `kvctl list app/ | xargs -r -d '\\n' kvctl delete`.
This works with any key, and because of `-r`, also if there are no keys.
`list` prints an unusual key as a JSON string, and every argument or option that is a key or a prefix accepts that form, also after `--`.
Plain `xargs` removes the quotes. That is safe too, but kvctl then refuses a key with a leading hyphen, a double quote,
a backslash or a control character, and exits with 2.
Do not loop over `$(kvctl list)`: the shell splits keys at spaces.

"""

SETTINGS_INTRO: Final = """\
# Settings

<!-- Made by scripts/docs/generate.py from the settings themselves: change those. -->

Each setting has a path, such as `http.port`. Its value comes from these sources. Later ones override earlier ones:

1. the defaults below;
2. the profile: `memory`, `embedded` (the default) or `production`;
3. a TOML file: `--config FILE`, or the one that `KVCORE_CONFIG` names, or `kvcore.toml` in the current folder;
4. the environment: `KVCORE_HTTP__PORT` is `http.port`;
5. flags: `--set http.port=9000`, and those with names of their own, such as `--port`.

A list is written as JSON in the environment and in flags: `KVCORE_QUEUE__RABBITMQ__HOSTS='["a:5672", "b:5672"]'`.
kvcore never shows secrets. To read a secret from a file, add `_file` to the setting's name and give the path.
You can [replace that file](../operate/passwords.md) without a restart.

In the environment:

* Two underscores separate the parts of a path. Upper and lower case are the same; if both are set, upper case wins.
* An empty variable counts as not set.
* Quotation marks around a value are removed, because `docker run --env-file` keeps them. To set a secret that has them, use its file.
* The variables that Kubernetes makes for a Service called `kvcore` or `kvcore-…`, such as `KVCORE_PORT=tcp://10.0.0.1:8000`, are ignored.
  So are those of Docker's links.

Files must be UTF-8. Blank lines around a secret in a file are ignored.
A path that begins with `~` or a variable such as `$HOME` is refused, because only a shell expands those.

Unknown names, wrong types and combinations that cannot work are refused, with the path and where the value came from. `kvctl config show`
prints each value and its source, `kvctl config check` validates the settings, and `kvctl config init` writes a commented file.

"""


PROBLEMS_INTRO: Final = """\
# Problems

<!-- Made by scripts/docs/generate.py from the types themselves: change those. -->

Every error is a problem document (RFC 9457, `application/problem+json`):

```json
{"type": "/problems/key-too-long", "title": "Key too long", "status": 414,
 "detail": "the key has 70000 bytes, and at most 65536 are allowed", "limit_bytes": 65536}
```

Branch by `type`, which never changes. `detail` says what is wrong and what to do.

`type` is also the path of an explanation, which needs no token: `curl http://127.0.0.1:8000/problems/key-too-long`.
If a route of a plugin raises an HTTP error that has no type here, its `type` is `about:blank`.

Responses with the status 503 also have:

* `Retry-After`, the number of seconds to wait before you send the request again;
* `outcome`, which says whether a write happened: `not-applied` or `unknown`.

There is one exception: `GET /health` of an unhealthy node returns 503 with the health of the node, not with a problem.

"""

METRICS_INTRO: Final = """\
# Metrics

<!-- Made by scripts/docs/generate.py from the metrics themselves: change those. -->

Each node and worker serves these metrics at `GET /metrics`, in the Prometheus text format. It also serves the standard metrics of
prometheus-client (`process_*`, `python_*`), and those of plugins, such as `kvcore_sqlite_backup_age_seconds`.

Nodes and workers show the same names. Queue metrics change only where a worker runs, in `kvctl worker` or in a node with
`worker.in_node`. For the whole cluster, add up the values of all processes. Do not add up `kvcore_queue_*` or `kvcore_cluster_*`,
because each process already reports the total. Take their maximum instead. For `kvcore_cluster_tier_up`, take the minimum, because a
node whose link to a tier is cut reports 0 while the other nodes report 1.

Through a load balancer such as NGINX, `/metrics` comes from one of the nodes. It has that node's latency by endpoint, and
`kvcore_cluster_*` adds the hit rate, the workers' rate, the database operations and the health of the whole cluster. The rates are missing
while the node cannot read the reports of the other processes.

To check the servers for `/metrics`, a node connects to the brokers and databases, at most once in five seconds. A server that hangs can
delay the response by three seconds, so keep the scrape timeout at five seconds or more.

`GET /metrics/cluster` returns the traffic, latency and lag of the cluster as JSON.
[Point Prometheus at each process](../../deploy/monitoring/README.md) instead of the load balancer, or it would mix the
counters of different nodes.

A label takes only the values in the table, so the number of series does not grow with your keys, clients or tokens. If the table lists
all label values of a counter, the counter exists from the start with the value 0, so that `rate()` sees its first event.

"""


def cli_page() -> str:
    """Return the page about the commands: the help of each, as `kvctl` prints it."""

    def walk(path: tuple[str, ...], command: Any) -> Iterator[tuple[str, ...]]:
        yield path
        if isinstance(command, TyperGroup):
            context = typer.Context(command)
            for name in command.list_commands(context):  # those of plugins too
                yield from walk((*path, name), command.get_command(context, name))

    runner = CliRunner()
    sections, shared = [], ""
    for path in walk((), get_command(app)):
        result = runner.invoke(
            app,
            [*path, "--help"],
            prog_name="kvctl",
            terminal_width=100,
            env={"KVCORE_URL": None},
            catch_exceptions=False,
        )
        text = result.stdout.rstrip()
        if match := _CONNECTION_OPTIONS.search(text):
            shared = shared or match[0].rstrip()
            text = text.replace(match[0], "  [connection options]\n")
        title = " ".join(("kvctl", *path))
        sections.append(f"## {title}\n\n```text\n{text}\n```\n")
    return unwrap(CLI_INTRO).replace("CONNECTION_OPTIONS", shared) + "\n".join(sections)


def settings_page() -> str:
    """Return the page about the settings: a table for each group. Of a group like an earlier one, only what differs."""
    sections = []
    originals: dict[tuple[tuple[str, str], ...], tuple[str, list[SettingDescription]]] = {}
    for table, group in groupby(describe(load_plugins()), lambda setting: setting.path.rpartition(".")[0]):
        settings = list(group)
        title = f"## `[{table}]`" if table else "## At the top"
        meanings = tuple(
            (setting.path.rpartition(".")[2], setting.description.replace(table, "")) for setting in settings
        )
        original, twins = originals.setdefault(meanings, (table, settings))
        if original != table:
            title += f"\n\nIt has the settings of `[{original}]`, with these other defaults."
            settings = [
                setting for setting, twin in zip(settings, twins, strict=True) if setting.default != twin.default
            ]
        rows = "\n".join(_format_setting(setting) for setting in settings)
        sections.append(f"{title}\n\n| setting | type | default | meaning |\n| --- | --- | --- | --- |\n{rows}\n")
    return unwrap(SETTINGS_INTRO) + "\n".join(sections)


def problems_page() -> str:
    """Return the page about the problems: what each means, by status."""
    rows = "\n".join(f"| {type_.status} | `{type_.uri}` | {type_.meaning} |" for type_ in PROBLEMS.values())
    return f"{unwrap(PROBLEMS_INTRO)}| status | type | meaning |\n| --- | --- | --- |\n{rows}\n"


def metrics_page() -> str:
    """Return the page about the metrics: each that is kvcore's own, with its kind, unit and labels."""
    rows = "\n".join(
        _format_row(
            f"`{metric.name}`", metric.type, _get_unit(metric.name), _format_labels(metric.labels), metric.description
        )
        for metric in Metrics().list_metrics()
    )
    header = "| metric | kind | unit | labels | meaning |\n| --- | --- | --- | --- | --- |"
    return f"{unwrap(METRICS_INTRO)}{header}\n{rows}\n"


def _format_row(*cells: str) -> str:
    return "| " + " | ".join(cell.replace("|", r"\|").replace("\n", " ") for cell in cells) + " |"


def _get_unit(name: str) -> str:
    return next((unit for unit in ("seconds", "bytes") if name.removesuffix("_total").endswith(f"_{unit}")), "number")


def _format_labels(labels: Mapping[str, LabelValues]) -> str:
    """Return labels with the values that each can have."""
    return "; ".join(
        f"`{label}`: {values if isinstance(values, str) else ', '.join(f'`{value}`' for value in values)}"
        for label, values in labels.items()
    )


def _format_setting(setting: SettingDescription) -> str:
    default = (
        ""
        if setting.default in (msgspec.NODEFAULT, None)
        else f"`{format_toml(msgspec.to_builtins(setting.default, enc_hook=str))}`"
    )
    verb = {"required": "must", "recommended": "should"}.get(setting.agreement)
    agreement = f" All nodes {verb} have the same value." if verb else ""
    cells = (f"`{setting.path}`", format_type(setting.type), default or "no default", setting.description + agreement)
    return "| " + " | ".join(cell.replace("|", r"\|") for cell in cells) + " |"


def format_type(type_: Any) -> str:
    """Return what a setting takes, in words."""
    bounds = []
    while hasattr(type_, "__metadata__"):
        for meta in type_.__metadata__:
            if isinstance(meta, msgspec.Meta):
                bounds += [
                    f"{sign} {limit}"
                    for sign, limit in ((">", meta.gt), ("≥", meta.ge), ("<", meta.lt), ("≤", meta.le))
                    if limit is not None
                ]
        type_ = type_.__origin__
    if isinstance(type_, type) and issubclass(type_, msgspec.Struct):
        return "tables"
    type_names = {bool: "true or false", int: "integer", float: "number", str: "text", Secret: "secret text"}
    if type_ in type_names:
        name = type_names[type_]
    elif get_origin(type_) is dict:
        name = f"table of {format_type(get_args(type_)[1])}"
    elif get_origin(type_) in (list, tuple):
        name = f"list of {format_type(get_args(type_)[0])}"
    else:
        options = [format_type(member) for member in get_args(type_) if member is not type(None)]
        name = " or ".join(options) or getattr(type_, "__name__", str(type_))
    return ", ".join([name, *bounds])


PAGES: Final = {
    "cli.md": cli_page,
    "settings.md": settings_page,
    "problems.md": problems_page,
    "metrics.md": metrics_page,
    "python/client.md": client_page,
    "python/errors.md": errors_page,
    "python/frameworks.md": frameworks_page,
    "python/plugins.md": plugins_page,
}


def stale_pages(folder: Path = FOLDER) -> list[str]:
    """Return the names of the pages that are out of date."""
    return [
        name
        for name, render in PAGES.items()
        if not (folder / name).exists() or (folder / name).read_text(encoding="utf-8") != render()
    ]


def main(arguments: list[str]) -> int:
    """Write or compare the pages; return the exit code."""
    if arguments == ["--check"]:
        stale = stale_pages()
        for name in stale:
            print(f"docs/reference/{name} is out of date: run python scripts/docs/generate.py", file=sys.stderr)
        return 1 if stale else 0
    if arguments:
        print(__doc__, file=sys.stderr)
        return 2
    for name, render in PAGES.items():
        (FOLDER / name).write_text(render(), encoding="utf-8")
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
