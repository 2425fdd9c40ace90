"""A server process that can be stopped, killed, paused and restarted."""

import http.client
import os
import pwd
import signal
import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing, suppress
from pathlib import Path

import psutil

from deploy.servers.ports import HOST
from deploy.servers.process_tree import freeze, is_alive, kill_frozen, list_process_tree, thaw
from deploy.servers.watchdog import kill_at_exit
from kvcore.system.backoff import exponential_delays

_LOG_TAIL_LINES = 30
_MAX_POLL_DELAY_S = 0.3
_TOOL_TIMEOUT_S = 60.0
_ORPHAN_TIMEOUT_S = 1.0


class ServerError(Exception):
    """A server operation failed. The message includes the end of the server's log."""


def wait_until(
    condition: Callable[[], bool], *, timeout_s: float, what: str, max_delay_s: float = _MAX_POLL_DELAY_S
) -> None:
    """Poll until a condition is true. OSError and ServerError count as false.

    Raises:
        ServerError: `timeout_s` seconds have passed. The message includes `what` and the last error.
    """
    deadline_at = time.monotonic() + timeout_s
    delays = exponential_delays(0.01, max_delay_s)
    while True:
        reason: Exception | None = None
        try:
            if condition():
                return
        except (OSError, ServerError) as error:
            reason = error
        if time.monotonic() > deadline_at:
            raise ServerError(f"{what}: not within {timeout_s:g} s" + (f" ({reason})" if reason else ""))
        time.sleep(next(delays))  # the delay grows, because some conditions start a program


def clean_environment(folder: Path) -> dict[str, str]:
    """Return a minimal environment, without the user's own server settings."""
    return {"PATH": os.environ.get("PATH", os.defpath), "LANG": "C.UTF-8", "HOME": str(folder), "TMPDIR": str(folder)}


def run_tool(command: Sequence[str], *, environment: Mapping[str, str], folder: Path, user: str | None = None) -> str:
    """Run a server's command-line tool and return its output.

    Raises:
        ServerError: the tool failed or took more than a minute. The message includes its output.
    """
    name = Path(command[0]).name
    try:
        result = subprocess.run(
            command,
            check=False,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=_TOOL_TIMEOUT_S,
            cwd=folder,
            env=environment,
            user=user,
            group=get_group_id(user),
            extra_groups=None if user is None else (),
            start_new_session=True,
        )
    except subprocess.TimeoutExpired as error:
        raise ServerError(f"{name} did not finish within {error.timeout:g} s") from error
    if result.returncode != 0:
        raise ServerError(f"{name}: {result.stderr.strip() or result.stdout.strip()}")
    return result.stdout.strip()


def http_get(port: int, path: str) -> tuple[int, str]:
    """Send a GET request to a port of 127.0.0.1, and return the status and body of the response.

    Raises:
        OSError: the server does not respond within two seconds.
        ServerError: the response is not valid HTTP.
    """
    with closing(http.client.HTTPConnection(HOST, port, timeout=2)) as connection:
        try:
            connection.request("GET", path)
            response = connection.getresponse()
            return response.status, response.read().decode()
        except http.client.HTTPException as error:
            raise ServerError(f"{path}: {error!r}") from error


def get_group_id(user: str | None) -> int | None:
    """Return the user's primary group id, or None if no user is given."""
    return None if user is None else pwd.getpwnam(user).pw_gid


class ServerProcess:
    """One server process. It keeps its folder and its port on 127.0.0.1 across restarts.

    The server runs in a session of its own, so Ctrl-C reaches only the parent, which then stops the servers in order.
    `log` is the file that receives the server's output.

    Args:
        name: The name used in messages and for the log file.
        command: The executable and its arguments. The server must not detach itself as a daemon.
        folder: The folder of the server's files. Created if missing.
        port: The port that the server listens on.
        is_ready: The readiness check for `wait_until`. Must return within a second or two.
        environment: Variables to add to `clean_environment`.
        working_folder: The folder at which relative paths begin. Default: `folder`.
        user: The name of the user to run as, instead of the current user. Needs root.
        stop_signal: The signal for a graceful shutdown.
        start_timeout_s: The startup timeout.
        stop_timeout_s: The shutdown timeout, after which the server is killed.
    """

    host = HOST
    _max_poll_delay_s = _MAX_POLL_DELAY_S

    def __init__(
        self,
        name: str,
        command: Sequence[str],
        *,
        folder: Path,
        port: int,
        is_ready: Callable[[], bool],
        environment: Mapping[str, str] | None = None,
        working_folder: Path | None = None,
        user: str | None = None,
        stop_signal: signal.Signals = signal.SIGTERM,
        start_timeout_s: float = 60.0,
        stop_timeout_s: float = 20.0,
    ) -> None:
        self.name = name
        self.folder = folder
        self.port = port
        self.log = folder / f"{name}.log"
        self._command = list(command)
        self._is_ready = is_ready
        self._environment = clean_environment(folder) | dict(environment or {})
        self._working_folder = working_folder or folder
        self._user = user
        self._stop_signal = stop_signal
        self._start_timeout_s = start_timeout_s
        self._stop_timeout_s = stop_timeout_s
        self._process: subprocess.Popen[bytes] | None = None
        self._frozen: list[psutil.Process] = []

    def __repr__(self) -> str:
        return f"<{self.name} on {self.address}>"

    @property
    def address(self) -> str:
        """Host and port, such as 127.0.0.1:6379."""
        return f"{self.host}:{self.port}"

    @property
    def pid(self) -> int:
        """The id of the process that was started last, even if it has ended.

        Raises:
            ServerError: the server was never started.
        """
        if self._process is None:
            raise ServerError(f"{self.name} was never started")
        return self._process.pid

    @property
    def is_running(self) -> bool:
        """Whether the process is alive, even if it is paused or not ready."""
        return self._process is not None and self._process.poll() is None

    @property
    def is_paused(self) -> bool:
        """Whether the server was paused and not resumed."""
        return bool(self._frozen)

    @property
    def exit_code(self) -> int | None:
        """The last process's exit code (negative for a signal), or None if it is running or was never started."""
        return None if self._process is None else self._process.poll()

    def is_ready(self) -> bool:
        """Return True if the server is ready. Can be passed to `wait_until`.

        Raises:
            OSError: the server does not respond.
            ServerError: the server responds with an error.
        """
        return self._is_ready()

    def start(self, *, wait: bool = True) -> None:
        """Start the server unless it is running. With `wait`, block until it is ready.

        Raises:
            ServerError: the server exited, or timed out and was killed.
        """
        if self.is_running:
            return
        self.folder.mkdir(parents=True, exist_ok=True)
        self.log.touch(mode=0o600)  # a database logs the statements that fail
        with self.log.open("ab") as log:
            self._process = subprocess.Popen(
                self._command,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                cwd=self._working_folder,
                env=self._environment,
                user=self._user,
                group=get_group_id(self._user),
                extra_groups=None if self._user is None else (),
                start_new_session=True,
            )
        kill_at_exit(self._process.pid)
        if wait:
            self.wait_until_ready()

    def wait_until_ready(self) -> None:
        """Wait until the server is ready.

        Raises:
            ServerError: the server exited, or timed out and was killed.
        """
        try:
            wait_until(
                self._is_ready_or_exited,
                timeout_s=self._start_timeout_s,
                what=f"{self.name} is ready",
                max_delay_s=self._max_poll_delay_s,
            )
            if not self.is_running:
                raise ServerError(f"{self.name} exited during startup")
        except ServerError as error:
            self.kill()
            raise ServerError(f"{error}\n{self.log_tail()}") from None
        except BaseException:  # such as Ctrl-C
            self.kill()
            raise

    def stop(self) -> int | None:
        """Stop the server gracefully, even if it is paused, and return `exit_code`. Kill it after a timeout."""
        if self._process is None or not self.is_running:
            self.resume()  # it may have been killed while paused
            return self.exit_code
        tree = list_process_tree(self._process.pid)
        self._process.send_signal(self._stop_signal)
        self.resume()
        try:
            self._process.wait(self._stop_timeout_s)
        except subprocess.TimeoutExpired:
            self.kill()
        self._reap_descendants(tree)
        return self.exit_code

    def kill(self) -> None:
        """Kill the server and its descendants. Safe to call twice."""
        if self._process is None or self._process.returncode is not None:
            return
        tree = freeze(self._process.pid)
        kill_frozen(tree)
        # If the server has crashed, its children have another parent, but are still in its process group. The id of
        # the group is still ours, because the kernel does not reuse it before `wait` has collected the server.
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(self._process.pid, signal.SIGKILL)
        self._process.wait()
        self._frozen = []
        self._reap_descendants(tree)

    def pause(self) -> None:
        """Suspend the server and its descendants. Connections stay open, but get no response."""
        if self._process is not None and self.is_running:
            self._frozen = freeze(self._process.pid)

    def resume(self) -> None:
        """Resume the server if it is paused."""
        thaw(self._frozen)
        self._frozen = []

    def restart(self) -> None:
        """Restart the server with the same folder and port.

        Raises:
            ServerError: the server did not become ready.
        """
        self.stop()
        self.start()

    def log_tail(self) -> str:
        """Return the last lines of the log."""
        if not self.log.exists():
            return ""
        return "\n".join(self.log.read_text(errors="replace").splitlines()[-_LOG_TAIL_LINES:])

    def _is_ready_or_exited(self) -> bool:
        return not self.is_running or self._is_ready()

    def _reap_descendants(self, tree: Sequence[psutil.Process]) -> None:
        """Wait for the server's descendants to exit. Kill them after a timeout."""
        deadline_at = time.monotonic() + _ORPHAN_TIMEOUT_S
        while alive := [member for member in tree if is_alive(member)]:
            if time.monotonic() > deadline_at:
                kill_frozen(alive)
            time.sleep(0.005)  # poll, because wait() works only for direct children
