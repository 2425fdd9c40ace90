"""Loses whole machines while programs with the default settings run, and prints the longest call of each kind.

Three machines have an NGINX each, behind one name. A program in each client reads, writes, increments, lists, watches,
keeps a mirror and holds 50 locks. A client of the Redis port increments through a machine that stays. The lost machine
has the Redis master and a worker that holds writes. In rounds 1, 3 and 5, the programs are connected to it.

For a watch, the table has the longest time without a change, and for a mirror its highest age. Exits with 1 if a call
fails, a lock is lost, or an increment is lost or doubled. It needs network namespaces.
"""

import argparse
import itertools
import random
import secrets
import signal
import subprocess
import sys
import tempfile
import time
from collections import Counter, defaultdict
from contextlib import ExitStack
from pathlib import Path
from typing import Final, get_args

from deploy.servers import RabbitCluster, RedisServers, database_class
from deploy.servers.process import wait_until
from tests.consistency.machines.cluster import Machines
from tests.consistency.machines.network import become_hub
from tests.consistency.machines.programs.clients import find_python, install, running_programs
from tests.consistency.machines.programs.proxies import NAME, Loss, Site

_KINDS: Final = ("read", "write", "increment", "list", "watch", "mirror")
_ABSENCE_S: Final = 40
"""Longer than a lock lasts without a renewal, and than a watch waits on a dead connection."""
_LABEL_WIDTH: Final = 44


def _parse_arguments():
    parser = argparse.ArgumentParser(prog="python -m tests.consistency.machines.programs", description=__doc__)
    parser.add_argument(
        "--faults",
        nargs="+",
        choices=(*get_args(Loss), "upgrade"),
        default=("kill", "pause", "cut"),
        help="isolate: a cut that spares the clients; upgrade: the old machines get this release, one after the other",
    )
    parser.add_argument("--rounds", type=int, default=5, help="for each fault (default: 5)")
    parser.add_argument("--tls", action="store_true", help="between the programs and NGINX")
    parser.add_argument("--old-machines", type=int, default=0, metavar="COUNT", help="they run the previous release")
    parser.add_argument("--old-clients", action="store_true", help="the programs use the previous release")
    parser.add_argument("--default-timeouts", action="store_true", help="do not lower RabbitMQ's timeouts")
    parser.add_argument("--installed", type=Path, help=argparse.SUPPRESS)
    return parser.parse_args()


def main():
    """Install the clients, and then run the rounds in a network that reaches no package registry."""
    arguments = _parse_arguments()
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    if arguments.installed is None:
        with tempfile.TemporaryDirectory(prefix="kvcore-programs-") as folder:
            install(Path(folder), with_previous=arguments.old_clients or arguments.old_machines)
            with subprocess.Popen([sys.executable, *sys.orig_argv[1:], f"--installed={folder}"]) as drill:
                try:
                    return drill.wait()
                finally:
                    drill.terminate()

    become_hub()
    with ExitStack() as stack:
        database = stack.enter_context(database_class()())
        stack.callback((redis := RedisServers(protect_sentinels=True)).stop)
        stack.callback((rabbit := RabbitCluster(default_timeouts=arguments.default_timeouts)).stop)
        machines = Machines(
            redis, rabbit, database, name="machines", settings={"auth.mode": "none", "http.hosts": [NAME]}
        )
        for machine in machines.all[: arguments.old_machines]:
            _assign(machine, find_python(arguments.installed, "previous"))

        stack.enter_context(machines.running(has_networks=True))
        site = Site(machines, arguments.installed, has_tls=arguments.tls)
        stack.enter_context(site.running())
        print(f"{database.version}, {redis.version}, {rabbit.version}, {site.url}", flush=True)
        return 0 if _run_rounds(machines, site, arguments) else 1


def _assign(machine, python):
    """Let a machine run another release from its next start on."""
    for process in (machine.node, machine.worker):
        process._command[process._command.index("-P") - 1] = python


def _run_rounds(machines, site, arguments):
    longest_s = defaultdict(Counter)
    has_problems = False
    print(f"{'longest, in seconds':{_LABEL_WIDTH}}" + "".join(f"{kind:>10}" for kind in _KINDS))

    for fault, number in itertools.product(arguments.faults, range(1, arguments.rounds + 1)):
        for client, report in _run_round(machines, site, fault, number, arguments).items():
            _print_row(f"{fault}, round {number}, {client}", report["longest_s"])
            for problem, count in Counter(report["problems"]).items():
                print(f"  {count} x {problem}", flush=True)
            longest_s[fault] |= Counter(report["longest_s"])
            has_problems |= bool(report["problems"])

    for fault, longest in longest_s.items():
        _print_row(f"{fault}, all rounds", longest)
    return not has_problems


def _run_round(machines, site, fault, number, arguments):
    machines.wait_until_ready_for_failover()
    lost = machines.choose("master" if number % 3 == 2 else "both")
    staying = next(machine for machine in machines.all if machine is not lost)
    site.list_first(lost if number % 2 else staying)

    release = "previous" if arguments.old_clients else "current"
    resp_port = None if fault == "upgrade" else staying.resp_port  # no machine stays through an upgrade
    with running_programs(arguments.installed, release, site, secrets.token_hex(4), resp_port) as reports:
        time.sleep(random.uniform(1, 3))  # so that the fault meets the programs in different states
        if fault == "upgrade":
            for machine in machines.all[: arguments.old_machines]:
                _upgrade(machine)
        else:
            lost.worker.pause()
            time.sleep(0.5)  # the worker gets writes meanwhile
            site.fail(lost, fault)
            time.sleep(_ABSENCE_S)  # the duration of the fault
            site.bring_back(lost, fault)

        machines.restore()
        time.sleep(5)  # the return of a machine can pause the service too
    return reports


def _upgrade(machine):
    """Follow the guide for three machines."""
    processes = (machine.node, machine.worker)
    for process in processes:
        process.stop()
    _assign(machine, sys.executable)
    for process in processes:
        process.start()
    wait_until(lambda: all(each.get("/health/ready")[0] == 200 for each in processes), timeout_s=60, what="it is ready")


def _print_row(label, longest_s):
    cells = (f"{longest_s[kind]:10.1f}" if kind in longest_s else f"{'-':>10}" for kind in _KINDS)
    print(f"{label:{_LABEL_WIDTH}}" + "".join(cells), flush=True)


if __name__ == "__main__":
    sys.exit(main())
