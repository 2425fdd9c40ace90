"""The `lock` command."""

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Annotated, Final

import typer

from kvcore.cli._connection import Connection, connected
from kvcore.cli._options import parse_ttl, read_key
from kvcore.cli._output import ExitCode, print_message
from kvcore.errors import LockLostError, LockTimeoutError
from kvcore.system.signals import signal_handler
lazy from kvcore.client import Lock

_POLL_S: Final = 0.02
_GUARD_SCRIPT: Final = Path(__file__).with_name("_lock_guard.py")
_FORWARDED_SIGNALS: Final = ("SIGINT", "SIGTERM", "SIGHUP", "SIGQUIT", "SIGUSR1", "SIGUSR2", "SIGWINCH")

# The exit codes of a shell. After a signal, the code is the base plus the number of the signal.
_EXIT_CANNOT_RUN: Final = 126
_EXIT_NOT_FOUND: Final = 127
_EXIT_SIGNAL_BASE: Final = 128


@connected
def lock(
    connection: Connection,
    name: Annotated[str, typer.Argument(metavar="NAME", show_default=False, parser=read_key, help="The lock's key.")],
    command: Annotated[
        list[str], typer.Argument(metavar="-- COMMAND...", show_default=False, help="A program and its arguments.")
    ],
    ttl: Annotated[
        int,
        typer.Option(
            metavar="TIME",
            parser=parse_ttl,
            help="How long the lock outlives a crash: 30, 45s or 5m. It outlasts an outage of half that time.",
        ),
    ] = 30,
    timeout: Annotated[
        float | None,
        typer.Option(metavar="SECONDS", min=0, help="How long to wait for the lock. 0 tries once. Default: no limit."),
    ] = None,
    owner: Annotated[
        str | None,
        typer.Option(metavar="NAME", help="Who waiters see as the holder. Default: the host and the process id."),
    ] = None,
    kill_after: Annotated[
        float | None,
        typer.Option(
            metavar="SECONDS",
            min=0,
            help="The time from SIGTERM to SIGKILL. Default: a tenth of --ttl, which ends before the lock expires.",
        ),
    ] = None,
) -> None:
    """Run a command while holding a lock.

    While another process holds the lock, kvctl names it on stderr, and waits.

    The command gets signals, the caller's file descriptors including stdin, the fencing token in KV_LOCK_FENCING_TOKEN,
    and the value of the lock's key in KV_LOCK_HOLDER. It cannot open /dev/tty, and Ctrl-Z does not suspend it. kvctl
    exits with the code of the command, or with 4 after --timeout.

    If the lock is lost, the command's process group gets SIGTERM, then SIGKILL, and the exit code is 5. On Windows, the
    command and its children are ended at once. If kvctl is killed, or paused until the lock is lost, the group gets
    SIGKILL (not on Windows).

    If the command ends by a signal, or after SIGINT or SIGTERM, kvctl stops the rest of its process group before it
    releases the lock. After a normal exit, background processes keep running without the lock.

    \b
    kvctl lock locks/backup -- echo 'one at a time'
    kvctl lock locks/backup --timeout 0 -- printenv KV_LOCK_FENCING_TOKEN
    """
    try:
        with (
            # Exiting with an exception lets the lock clean up.
            _handle_signals(("SIGTERM", "SIGHUP"), lambda signum: sys.exit(_EXIT_SIGNAL_BASE + signum)),
            connection.open() as client,
            _announce_wait(client.lock(name, ttl_s=ttl, timeout_s=timeout, owner=owner)) as acquired_lock,
        ):
            code = _run(command, acquired_lock, ttl / 10 if kill_after is None else kill_after)
    except (LockLostError, LockTimeoutError) as error:
        print_message(str(error))
        code = ExitCode.LOCK_LOST if isinstance(error, LockLostError) else ExitCode.CONDITION_FAILED

    raise typer.Exit(code)


def _announce_wait(lock: Lock) -> Lock:
    def announce(holder: str) -> None:
        print_message(f"waiting for the lock, because {holder!r} holds it")

    lock._state.on_wait = announce  # noqa: SLF001 - a program has `LockTimeoutError.holder` instead
    return lock


def _run(command: list[str], acquired_lock: Lock, kill_after_s: float) -> int:
    """Run a command until it ends or the lock is lost. Return its exit code as a shell does."""
    # Not KVCORE_…, because a kvctl in the command would read these as settings.
    variables = {"KV_LOCK_FENCING_TOKEN": acquired_lock.fencing_token, "KV_LOCK_HOLDER": acquired_lock.holder}
    pending_signals: list[int] = []

    # Ignore Ctrl-Z, because it would suspend the renewals of the lock while the command keeps running.
    with (
        _handle_signals(_FORWARDED_SIGNALS, pending_signals.append),
        _handle_signals(("SIGTSTP",), lambda _: None),
        _start_guard() as set_deadline,
    ):
        try:
            # Start a session, because a background process group in this session could not read from the terminal.
            # Keep the caller's descriptors open, as for `<(…)`. Python marks kvctl's descriptors close-on-exec.
            process = subprocess.Popen(command, env=os.environ | variables, start_new_session=True, close_fds=False)  # noqa: S603 - the user's own
        except OSError as error:
            print_message(f"cannot run {command[0]}: {error.strerror}")
            return _EXIT_NOT_FOUND if isinstance(error, FileNotFoundError) else _EXIT_CANNOT_RUN

        sent_kill_at = 0.0
        is_interrupted = False
        while process.poll() is None and not acquired_lock.lost.is_set():
            # A guard process kills the command at this time, even if kvctl itself is paused.
            kill_at = time.monotonic() + acquired_lock.remaining_s() + kill_after_s
            if kill_at > sent_kill_at + _POLL_S:  # the lock was renewed
                set_deadline(process.pid, kill_at)
                sent_kill_at = kill_at

            while pending_signals:
                signum = pending_signals.pop(0)
                is_interrupted |= signum in (signal.SIGINT, signal.SIGTERM)
                _signal_group(process, signum)
            acquired_lock.lost.wait(_POLL_S)

        # A signal can end a shell and leave its children running. They must stop before another process gets the lock.
        if acquired_lock.lost.is_set() or is_interrupted or process.returncode < 0:
            _stop(process, kill_after_s)
        code = process.wait()

    return _EXIT_SIGNAL_BASE - code if code < 0 else code  # `Popen` reports signal N as the code -N


@contextmanager
def _handle_signals(names: Sequence[str], handler: Callable[[int], None]) -> Iterator[None]:
    """Handle the signals that this system has. Ignored signals stay ignored, as `nohup` expects."""
    with ExitStack() as stack:
        for name in names:
            signum = getattr(signal, name, None)
            if signum and signal.getsignal(signum) != signal.SIG_IGN:
                stack.enter_context(signal_handler(name, handler))
        yield


@contextmanager
def _start_guard() -> Iterator[Callable[[int, float], object]]:
    """Yield a function that tells the guard process which process group to kill, and when (`time.monotonic`)."""
    if sys.platform == "win32":
        yield lambda *_: None
        return

    with subprocess.Popen(  # noqa: S603 - a fixed command
        [sys.executable, "-IS", _GUARD_SCRIPT], stdin=subprocess.PIPE, bufsize=0, start_new_session=True
    ) as guard:

        def set_deadline(group: int, kill_at: float) -> None:
            if guard.stdin:
                guard.stdin.write(b"%d %f\n" % (group, kill_at))

        yield set_deadline
        # The guard kills the process group when its stdin closes. After a normal end, that must not happen.
        guard.kill()


def _signal_group(process: subprocess.Popen[bytes], signum: int) -> bool:
    """Send a signal to a command and its children. Return False if none of them is left."""
    if sys.platform != "win32":  # there, the console sends Ctrl-C to the command itself
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(process.pid, signum)
            return True
    return False


def _stop(process: subprocess.Popen[bytes], kill_after_s: float) -> None:
    """End a command and its process group: with SIGTERM, and with SIGKILL after `kill_after_s`."""
    if sys.platform == "win32":
        subprocess.run(["taskkill", "/T", "/F", "/PID", str(process.pid)], capture_output=True, check=False)  # noqa: S603, S607 - part of Windows
        return

    _signal_group(process, signal.SIGTERM)
    kill_at = time.monotonic() + kill_after_s
    while process.poll() is None or _signal_group(process, 0):  # signal 0 only checks whether a process is left
        if time.monotonic() >= kill_at:
            _signal_group(process, signal.SIGKILL)
            return
        time.sleep(_POLL_S)  # there is no call that waits for a process group
