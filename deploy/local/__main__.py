"""Run NGINX, API nodes, workers, Redis with Sentinel, RabbitMQ and a database on this machine, until Ctrl-C.

All servers listen on 127.0.0.1, and by default no token is needed. The data stays for the next start.
The variables CACHE_MAX_MEMORY (100mb) and CACHE_MAX_KEYS (10000) limit the cache. KVCORE_ variables and kvcore.toml are
ignored, so give settings with --set.
"""

import argparse
import os
import re
import signal
import sys
import time
from contextlib import nullcontext
from pathlib import Path
from typing import Final, NoReturn

import psutil

from deploy.local.data import choose_default_folder, claim_data_folder
from deploy.local.topology import DEFAULT_CACHE_MAX_KEYS, Topology
from deploy.servers import MissingServerError, ServerError
from deploy.servers.process_tree import is_alive
from kvcore.client import Client
from kvcore.errors import KvcoreError, UnauthenticatedError
from kvcore.system.environment import CONFIG_VARIABLE, NOT_SETTINGS, get_kvcore_variables
from kvcore.system.secret import redact

_STOP_SIGNALS: Final = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
_READY: Final = """
console    {url}/
API docs   {url}/docs
health     {url}/health
metrics    {url}/metrics
{resp}settings   {config}
logs       {logs}

Write, read and delete a key through NGINX{token_hint}:
    {curl} -X PUT {url}/kv -d '{{"data": {{"key": "greeting", "value": "hello"}}}}'
    {curl} '{url}/kv?key=greeting'
    {curl} -X DELETE '{url}/kv?key=greeting'

The service goes on if you kill the Redis master and a node:
    kill -9 {master} {node}

Ready. Ctrl-C stops all processes and {fate}."""
_IGNORED: Final = """

This stack ignores these sources of settings, because they may name a real database: {sources}
To change a setting, start again with --set SETTING=VALUE, such as --set cache.ttl_s=60"""


def main() -> None:
    """Run the topology until a signal arrives."""
    options = _parse_options()
    max_memory, max_keys = _read_cache_limits()

    for number in _STOP_SIGNALS:
        if number != signal.SIGHUP or signal.getsignal(number) is not signal.SIG_IGN:  # nohup ignores SIGHUP
            signal.signal(number, _interrupt)
    try:
        with (
            claim_data_folder(options.data) if options.data else nullcontext(),
            Topology(
                nodes=options.nodes,
                workers=options.workers,
                port=options.port,
                resp_port=options.resp_port,
                data=options.data,
                cache_max_memory=max_memory,
                settings={"cache.redis.max_keys": max_keys},
                overrides=dict(options.set),
                on_progress=_say,
            ) as topology,
        ):
            _describe(topology, options.data, has_overrides=bool(options.set))
            _report_exits(topology)
    except KeyboardInterrupt:
        _say(
            f"Stopped. The data is in {options.data}"
            if options.data
            else "\nStopped all processes and deleted all data."
        )
    except (MissingServerError, ServerError, KvcoreError, OSError) as error:
        sys.exit(redact(f"start.sh: {error}"))


def _parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="./start.sh local", description=__doc__)
    add = parser.add_argument
    data = parser.add_mutually_exclusive_group()
    data.add_argument(
        "--data",
        type=_absolute_path,
        default=choose_default_folder(),
        metavar="FOLDER",
        help="the folder for the database and the queues (default: %(default)s)",
    )
    data.add_argument("--temporary", action="store_true", help="start empty, and delete all data at the end")
    add("--port", type=int, default=8080, help="the port of NGINX, or 0 for any free port (default: %(default)s)")
    add("--resp-port", type=int, metavar="PORT", help="also serve Redis clients on this port of NGINX, such as 6380")
    add("--nodes", type=int, default=3, help="the number of API nodes (default: %(default)s)")
    add("--workers", type=int, default=2, help="the number of workers (default: %(default)s)")
    add("--set", type=_setting, action="append", default=[], metavar="SETTING=VALUE", help="can be repeated")
    options = parser.parse_args()
    if options.temporary:
        options.data = None
    if min(options.nodes, options.workers) < 1 or not 0 <= options.port < 2**16:
        parser.error("--nodes and --workers must be at least 1, and --port must be a TCP port")
    if options.resp_port is not None and not 0 < options.resp_port < 2**16:
        parser.error("--resp-port must be a TCP port, such as 6380")
    return options


def _read_cache_limits() -> tuple[str, int]:
    """Read the same variables as the Compose stack."""
    max_memory = os.environ.get("CACHE_MAX_MEMORY") or "100mb"
    if not re.fullmatch(r"[1-9][0-9]*[kmg]b?|[1-9][0-9]{6,}", max_memory, re.IGNORECASE):
        sys.exit(f"start.sh: CACHE_MAX_MEMORY is {max_memory!r}, but must be a whole number with a unit, such as 100mb")

    max_keys = os.environ.get("CACHE_MAX_KEYS") or str(DEFAULT_CACHE_MAX_KEYS)
    if not re.fullmatch(r"[1-9][0-9]*", max_keys):
        sys.exit(f"start.sh: CACHE_MAX_KEYS is {max_keys!r}, but must be a positive whole number, such as 10000")

    return max_memory, int(max_keys)


def _absolute_path(text: str) -> Path:
    return Path(text).expanduser().resolve()


def _setting(assignment: str) -> tuple[str, str]:
    path, separator, text = assignment.partition("=")
    if not separator or not re.fullmatch(r"[\w.-]+", path):
        raise argparse.ArgumentTypeError("write SETTING=VALUE, such as log.level=debug")
    return path, text


def _interrupt(*_: object) -> NoReturn:
    for number in _STOP_SIGNALS:
        signal.signal(number, signal.SIG_IGN)  # a second Ctrl-C must not interrupt the cleanup
    raise KeyboardInterrupt


def _describe(topology: Topology, data: Path | None, *, has_overrides: bool) -> None:
    master, service = topology.redis.current_master(), topology.service
    _say(f"\n{topology.version}\n\n{'process':14}{'address':18}pid")
    for process in topology.processes:
        _say(f"{process.name:14}{process.address:18}{process.pid}{'  (master)' if process is master else ''}")

    logs = " and ".join(f"{folder}/*/*/*.log" for folder in (topology.folder, data) if folder)
    fate = f"keeps the data in {data}" if data else "deletes all data, because of --temporary"
    pids = {"master": master.pid, "node": service.nodes[0].pid}
    config = f"{service.config}\n           and your --set options" if has_overrides else service.config
    resp = f"Redis URL  {topology.resp_url}\n" if topology.resp_url else ""

    example = {"curl": "curl", "token_hint": ""}
    if _asks_for_tokens(topology.proxy.url):
        # Every user of the machine can see the arguments of a program, but `echo` is a part of the shell.
        curl = 'echo "Authorization: Bearer $KVCORE_TOKEN" | curl -H @-'
        example = {"curl": curl, "token_hint": ", with your token in KVCORE_TOKEN"}

    url = topology.proxy.url
    ready = _READY.format(url=url, resp=resp, config=config, logs=logs, fate=fate, **pids, **example)
    ignored = ", ".join(_find_ignored_sources())
    _say(ready + (_IGNORED.format(sources=ignored) if ignored else ""))


def _find_ignored_sources() -> list[str]:
    """Return the names of the variables and of the file from which a single node would take settings."""
    other_variables = {*NOT_SETTINGS, "KVCORE_PORT"} - {CONFIG_VARIABLE}  # those of kvctl and of Compose
    sources = [name for name in get_kvcore_variables(os.environ) if name not in other_variables]

    if Path("kvcore.toml").exists():
        sources.append("kvcore.toml")
    return sources


def _asks_for_tokens(url: str) -> bool:
    with Client(url) as client:
        try:
            client.whoami()
        except KvcoreError as error:  # no other error may stop the stack, only for its banner
            return isinstance(error, UnauthenticatedError)
    return False


def _report_exits(topology: Topology) -> NoReturn:
    running = {process: psutil.Process(process.pid) for process in topology.processes}
    while True:
        time.sleep(0.2)
        for process in [process for process, handle in running.items() if not is_alive(handle)]:
            del running[process]
            process.kill()  # ends children that have outlived it, such as the workers of NGINX
            _say(f"{process.name} has ended, and stays down. Its log is {process.log}")


def _say(text: str) -> None:
    print(text, flush=True)  # noqa: T201 - the output of this command


if __name__ == "__main__":
    main()
