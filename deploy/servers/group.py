"""A group of servers that start, recover and stop together."""

import os
import secrets
import shutil
import tempfile
from abc import ABC, abstractmethod
from collections.abc import Iterable
from contextlib import ExitStack
from pathlib import Path
from types import TracebackType
from typing import ClassVar, Self

from deploy.downloads import find_downloaded
from deploy.servers.process import ServerProcess


class MissingServerError(Exception):
    """An executable is missing. The message says what to install, and `package` is the Debian package, if any."""

    def __init__(self, message: str, package: str = "") -> None:
        super().__init__(message)
        self.package = package


def find_executable(name: str, *, package: str, first: str = "", last: str = "") -> str:
    """Return the path of an executable. `first` and `last` are colon-separated lists of folders.

    The search begins in SERVERS_PATH, or in the downloaded servers if that variable is not set. It goes on with the
    installed servers in `first`, PATH and `last`.

    Raises:
        MissingServerError: the executable was not found.
    """
    preferred = os.environ.get("SERVERS_PATH") or find_downloaded("servers")
    folders = (preferred, first, os.environ.get("PATH", os.defpath), last)
    search_path = os.pathsep.join(str(folder) for folder in folders if folder)

    executable = shutil.which(name, path=search_path)
    if executable is None:
        raise MissingServerError(f"{name} is not installed (Debian: sudo apt install {package})", package)
    return str(Path(executable).absolute())


def read_or_create_secret(file: Path) -> str:
    """Return the random secret in a private file. Servers that keep their folder need the same secret at each start."""
    file.touch(mode=0o600)
    if not file.read_text():
        file.write_text(secrets.token_hex(16))
    return file.read_text()


def start_together(processes: Iterable[ServerProcess]) -> None:
    """Start the stopped processes in parallel and wait until each is ready.

    Raises:
        ServerError: a server did not become ready in time.
    """
    processes = tuple(processes)
    for process in processes:
        process.start(wait=False)
    for process in processes:
        process.wait_until_ready()


class ServerGroup(ABC):
    """Private servers of one kind. Entering the context starts them, and leaving it stops them.

    Args:
        folder: The working folder, which is made private and is kept. Default: a temporary folder, which is removed
            when the servers stop.

    Attributes:
        kind: The server type, such as "redis".
        folder: The working folder.
        processes: All processes, in startup order.

    Raises:
        MissingServerError: an executable is not installed.
    """

    kind: ClassVar[str]
    folder: Path
    processes: tuple[ServerProcess, ...]
    _root_switches_user: ClassVar[bool] = False
    """True if root may run a server as another user, who must pass through `folder`. Its files must be private."""

    def __init__(self, folder: Path | None = None) -> None:
        self._find_executables()
        self._is_temporary = folder is None
        if folder is None:
            folder = Path(tempfile.mkdtemp(prefix=f"kvcore-{self.kind}-")).resolve()

        # The folder must protect passwords and values, because servers create files that every user can read.
        folder.mkdir(parents=True, exist_ok=True)
        folder.chmod(0o711 if self._root_switches_user and os.geteuid() == 0 else 0o700)
        self.folder = folder
        self.processes = ()

    def __enter__(self) -> Self:
        try:
            self.start()
        except BaseException:  # clean up after Ctrl-C too
            self.stop()
            raise
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.stop()

    @classmethod
    def check_installed(cls) -> None:
        """Check that all executables are installed, without creating anything.

        Raises:
            MissingServerError: an executable is not installed.
        """
        cls._find_executables(cls.__new__(cls))  # skip __init__: the lookup only records paths

    @property
    @abstractmethod
    def version(self) -> str:
        """Name and version of a running server, such as `Redis 7.0.15`."""

    def launch(self) -> None:
        """Launch processes that have no dependencies, without waiting.

        To start groups in parallel, call this before `start`.

        Raises:
            ServerError: a server could not be prepared.
        """
        for process in self.processes:
            process.start(wait=False)

    def start(self) -> None:
        """Start any stopped servers and wait until the group is healthy.

        Raises:
            ServerError: a server did not become ready in time.
        """
        self._start_processes()
        self.wait_until_healthy()

    @abstractmethod
    def wait_until_healthy(self) -> None:
        """Wait until the running servers form a healthy group. Starts no processes.

        Raises:
            ServerError: the wait timed out.
        """

    def restore(self) -> None:
        """Resume paused servers, start dead ones, and wait until the group is healthy.

        Raises:
            ServerError: a server did not become ready in time.
        """
        for process in self.processes:
            process.resume()
        self.start()

    def stop(self) -> None:
        """Stop all servers in reverse startup order. Safe to call twice.

        Servers shut down gracefully if the caller supplied the folder. Servers in a temporary folder are killed.
        """
        with ExitStack() as cleanup:  # runs every callback in reverse order, even after an error
            if self._is_temporary:
                cleanup.callback(shutil.rmtree, self.folder, ignore_errors=True)
            for process in self.processes:
                cleanup.callback(process.kill if self._is_temporary else process.stop)

    def _start_processes(self) -> None:
        self.launch()
        start_together(self.processes)

    @abstractmethod
    def _find_executables(self) -> None:
        """Locate the executables before anything is created, or raise MissingServerError."""
