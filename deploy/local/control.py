"""The control protocol between commands and the supervisor: JSON lines over a Unix socket.

A command sends a `Request`. The supervisor replies with `ProgressMessage` lines, then a `Result` or a `Failure`. Only
the owner can access the socket.
"""

from __future__ import annotations

import os
import socket
import socketserver
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, Final, Literal

import msgspec

from deploy.local.processes import ProgressCallback
from deploy.local.workdir import PID_FILE, open_workdir
from kvcore.wire.decoding import json_decoder

__all__ = ("Command", "CommandError", "NotRunningError", "Request", "send_command", "serve_commands")

Command = Literal["status", "down", "kill", "pause", "resume", "restart", "promote", "rejoin"]

_SOCKET: Final = PID_FILE.with_name("socket")


class NotRunningError(Exception):
    """No supervisor is running in the folder."""


class CommandError(Exception):
    """The supervisor rejected or failed the request."""


class Request(msgspec.Struct, frozen=True):
    """A command and its target processes."""

    command: Command
    names: tuple[str, ...] = ()


class ProgressMessage(msgspec.Struct, frozen=True, tag=True):
    """A progress message."""

    text: str


class Result(msgspec.Struct, frozen=True, tag=True):
    """The result of a successful request."""

    value: Any


class Failure(msgspec.Struct, frozen=True, tag=True):
    """The reason that a request failed."""

    reason: str


Reply = ProgressMessage | Result | Failure


@contextmanager
def serve_commands(folder: Path, handle_command: Callable[[Request, ProgressCallback], Any]) -> Iterator[None]:
    """Serve each request in its own thread, and mark the folder as used by this process.

    `handle_command` must return a JSON-serializable value. An exception becomes a `Failure`.
    """
    (folder / PID_FILE).parent.mkdir(mode=0o700)
    (folder / PID_FILE).write_text(f"{os.getpid()}\n")
    with _address(folder) as address, _Server(address, handle_command) as server:
        thread = threading.Thread(target=server.serve_forever, kwargs={"poll_interval": 0.1}, name="control")
        thread.start()
        try:
            yield
        finally:
            server.shutdown()
            thread.join()


def send_command(folder: Path, request: Request, on_progress: ProgressCallback = lambda _: None) -> Any:
    """Send a request to the supervisor and return the result.

    Raises:
        NotRunningError: the supervisor is not running, or exited before it replied.
        CommandError: the request failed.
        WorkdirError: another user owns the folder.
    """
    try:
        with _address(folder) as address, socket.socket(socket.AF_UNIX) as connection:
            connection.connect(address)
            with connection.makefile("rwb") as stream:
                stream.write(msgspec.json.encode(request) + b"\n")
                stream.flush()
                for line in stream:
                    match json_decoder(Reply).decode(line):
                        case ProgressMessage(text):
                            on_progress(text)
                        case Result(value):
                            return value
                        case Failure(reason):
                            raise CommandError(reason)
    except (FileNotFoundError, ConnectionError):
        pass
    raise NotRunningError(f"nothing is running in {folder}")


@contextmanager
def _address(folder: Path) -> Iterator[str]:
    """Address the socket through the folder's descriptor, because socket paths are limited to 107 bytes."""
    with open_workdir(folder) as descriptor:
        yield f"/proc/self/fd/{descriptor}/{_SOCKET}"


class _Handler(socketserver.StreamRequestHandler):
    server: _Server

    def handle(self) -> None:
        try:
            request = json_decoder(Request).decode(self.rfile.readline())
            self._send(Result(self.server.handle_command(request, lambda text: self._send(ProgressMessage(text)))))
        except ConnectionError:
            pass  # the client disconnected
        except Exception as error:  # noqa: BLE001 - the client gets every error
            self._send(Failure(str(error) or repr(error)))

    def _send(self, reply: Reply) -> None:
        self.wfile.write(msgspec.json.encode(reply) + b"\n")


class _Server(socketserver.ThreadingMixIn, socketserver.UnixStreamServer):
    daemon_threads = True

    def __init__(self, address: str, handle_command: Callable[[Request, ProgressCallback], Any]) -> None:
        self.handle_command = handle_command
        super().__init__(address, _Handler)
