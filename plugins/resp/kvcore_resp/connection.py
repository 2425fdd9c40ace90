"""One client's connection: its input, its replies, its memory and its timeouts.

A connection is *busy* from when it joins a round until that round calls `proceed`. It is in one round at a time, so its
commands take effect in their order. It joins no round while its client has not read the earlier replies.
"""

import asyncio
import logging
import socket
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from itertools import repeat
from typing import Final, Protocol, cast

from kvcore.plugin import Grant, KvcoreError, OverloadedError, RequestError, UnauthenticatedError
from kvcore_resp.commands import COMMANDS, Command
from kvcore_resp.memory import CALL_BYTES, SMALL_BYTES, UNCOUNTED_BYTES, ConnectionMemory, PausedInput
from kvcore_resp.metrics import RespMetrics
from kvcore_resp.parser import Parser
from kvcore_resp.replies import Reply, encode
from kvcore_resp.session import NO_TOKEN, CommandCall, Session
from kvcore_resp.state import Multi
from kvcore_resp.storage import RespRequester, Storage
lazy from kvcore.plugin import Settings

logger = logging.getLogger(__name__)

_MAX_BYTES_BEFORE_AUTH: Final = 10 << 10
_MAX_AUTH_FAILURES: Final = 64
"""Wrong tokens, and other errors before `AUTH`. A valid token does not reset the count, or it would allow guessing."""
_USUAL_CALL_BYTES: Final = 1024
"""If calls are larger on average, a round parses fewer of them."""
_UNCOUNTED_GETS: Final = UNCOUNTED_BYTES // (CALL_BYTES + _USUAL_CALL_BYTES)
"""A run of so many `GET`s fits into `UNCOUNTED_BYTES`, even with the longest keys that a run can have."""
_LINGER_S: Final = 1.0


class _Server(Protocol):
    settings: Settings
    storage: Storage
    paused_input: PausedInput
    commands: Mapping[bytes, Command]
    metrics: RespMetrics
    schedule: Callable[[Connection], None]

    def open_session(self, address: str) -> Session: ...
    def add(self, connection: Connection) -> None: ...
    def remove(self, connection: Connection) -> None: ...


class Connection(asyncio.Protocol):
    """The connection of one client.

    Attributes:
        calls: The commands that are parsed and have no reply yet.
        is_busy: See the docstring of the module.
        is_closing: The connection takes no more commands.
        task: The last task that has served only this connection.
        waiting_since: When the node began to wait for the client to send, read or close, by `time.monotonic`. The
            timeouts count from this time, and progress of the client moves it forward.
    """

    session: Session
    requester: RespRequester
    _transport: asyncio.Transport

    def __init__(self, server: _Server) -> None:
        self.calls: list[CommandCall] = []
        self.is_busy = False
        self.is_closing = False
        self.task: asyncio.Task[None] | None = None
        self.waiting_since = time.monotonic()

        self._server = server
        self._gateway = server.storage.gateway
        self._parser = Parser()
        self._needs_input = True  # the parser has no complete command
        self._is_last_input = False
        self._is_reading = True
        self._is_blocked = False  # the client has not read its replies
        self._is_too_long_to_wait = False  # see `_read_on`
        self._auth_failures = 0
        self._opened_at = self.waiting_since

        self._memory = ConnectionMemory(self._gateway, server.paused_input)
        self._call_bytes = 0
        self._received_bytes = 0  # since the last check of the timeouts
        self._unread_bytes = 0

    # --- events of the transport --------------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Begin a session."""
        self._transport = cast("asyncio.Transport", transport)
        self._transport.set_write_buffer_limits(0)
        address, *_ = transport.get_extra_info("peername") or ("",)
        self.session = self._server.open_session(address)
        self.requester = self.session.state.requester
        self.requester.read_on = self._read_on

        client_socket = transport.get_extra_info("socket")
        self.requester.fileno = client_socket.fileno()
        with suppress(OSError):  # the client may have gone already
            client_socket.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        self._server.add(self)

    def data_received(self, data: bytes) -> None:
        """Keep the data for the next round."""
        if self._is_last_input:  # the node stops, and must not reset a client that may not have read all replies
            self.waiting_since = time.monotonic()
            return
        if self.is_closing:
            return

        buffer = self._parser.buffer
        if not (buffer or self._parser.partial_bytes or self.is_busy or self._is_blocked):
            self.waiting_since = time.monotonic()  # a command begins
        buffer += data
        self._received_bytes += len(data)
        self._needs_input = len(buffer) < self._parser.awaited_bytes

        if not self.is_busy:
            self.proceed()
        elif len(buffer) > UNCOUNTED_BYTES:
            self._limit_input()

    def eof_received(self) -> bool:
        """Reply to the remaining commands. The node drops their writes, because the client may have given up."""
        self.requester.is_gone = True
        if self.is_closing:
            return False
        self.stop()
        return True

    def pause_writing(self) -> None:
        """Run no more commands until the client has read its replies."""
        self._is_blocked = True

    def resume_writing(self) -> None:
        """Go on, because the client has read everything."""
        self._is_blocked = False
        self._unread_bytes = 0
        self._memory.output.release()
        self.waiting_since = time.monotonic()
        if not self.is_busy:
            self.proceed()

    def connection_lost(self, exc: Exception | None) -> None:
        """Free all that the connection holds. Commands in a shared task keep their memory until it ends."""
        self.is_closing = self.requester.is_gone = True
        self.requester.read_on = None  # the garbage collector would not find this reference cycle
        self._memory.output.release()
        self._server.remove(self)
        if not self.is_busy:
            self._drop_input()
        elif self.task is not None:
            self.task.cancel()

    # --- what a round calls -------------------------------------------------------------------------------------------

    def read_calls(self, grant: Grant, max_calls: int) -> None:
        """Parse further commands into `calls`. If the next command is malformed, close the connection."""
        max_bytes = self._server.storage.max_command_bytes
        if grant is NO_TOKEN:
            max_bytes = _MAX_BYTES_BEFORE_AUTH
            max_calls = 1  # if this is `AUTH`, the next command has other limits

        parser = self._parser
        calls = self.calls
        try:
            while not self._needs_input and len(calls) < max_calls and self._call_bytes < _USUAL_CALL_BYTES * max_calls:
                command = parser.read(max_bytes)
                self._needs_input = command is None or not parser.buffer
                if command is not None:
                    words, size_bytes = command
                    name = words[0].lower()
                    calls.append(CommandCall(name, self._server.commands.get(name), words, size_bytes))
                    self._call_bytes += CALL_BYTES + size_bytes
        except RequestError as error:
            if not calls:  # otherwise the error comes again after their replies
                hint = "; before AUTH, only short commands are allowed" if grant is NO_TOKEN else ""
                self.close("protocol", error.with_message(f"{error}{hint}"))

        if self._call_bytes > UNCOUNTED_BYTES:
            self._limit_input()

    @property
    def has_backlog(self) -> bool:
        """Whether more than a few short commands wait to be parsed."""
        return len(self._parser.buffer) > _USUAL_CALL_BYTES

    @property
    def needs_memory(self) -> bool:
        """Whether a large value begins to arrive, so that `wait_for_memory` should be called."""
        return self._parser.awaited_bytes > SMALL_BYTES and not self._memory.upload.size_bytes

    async def wait_for_memory(self) -> None:
        """Wait until the value fits into the budget. Otherwise a burst of large values would all fail halfway."""
        self._set_reading(False)
        try:
            await self._memory.reserve_upload(self._parser.awaited_bytes)
        except OverloadedError as error:
            self.close("memory", error)

    def reply(self, replies: Sequence[Reply], grant: Grant, started_at: float) -> int:
        """Send the replies to the first calls, and count these calls. Return the size of the replies in bytes."""
        protocol = self.session.state.protocol
        data = b"" if self.is_closing else b"".join([encode(reply, protocol) for reply in replies])
        self._write(data)
        self.requester.first_failed_at = None

        self.waiting_since = now = time.monotonic()
        counts = self._server.metrics.commands
        other_count = 0  # of the commands that are no requests, such as `PING`
        for call, reply in zip(self.calls, replies):  # noqa: B905 - a keyword makes this hot call slower
            self._call_bytes -= CALL_BYTES + call.size_bytes
            if call.command is not None:
                counts[call.name] += 1

            error = reply if isinstance(reply, KvcoreError) else None
            if call.is_admitted or error is not None:
                kind = None if call.command is None else call.command.kind
                self._gateway.count_request(kind or "other", grant, self.session.address, now - started_at, error)
            else:
                other_count += 1
            if error is not None or call.name == b"exec":
                self._count_errors(reply, grant)

        if other_count:
            self._gateway.count_traffic(grant, other_count)
        del self.calls[: len(replies)]
        if self._auth_failures >= _MAX_AUTH_FAILURES:
            self.close("no-token")
        if self._memory.upload.size_bytes:
            self._memory.upload.release()
        return len(data)

    def _count_errors(self, reply: Reply, grant: Grant) -> None:
        for error in reply if isinstance(reply, list) else [reply]:
            if not isinstance(error, KvcoreError):
                continue
            if grant is NO_TOKEN or isinstance(error, UnauthenticatedError):
                self._auth_failures += 1
            if not self.requester.is_gone:  # otherwise no program can have hidden the error
                self._server.metrics.count_error(error)

    def take_gets(self, max_count: int) -> list[bytes]:
        """Return the keys of a run of `GET`s: see `rounds`. If there are any, call `reply_to_gets` or `keep_gets`."""
        multi = self.session.state.multi
        if self.calls or multi.is_open or multi.watched:
            return []

        names = self._parser.take_gets(max_count)
        if names:
            self._needs_input = not self._parser.buffer
            if len(names) > _UNCOUNTED_GETS:
                self._count_gets(names)
        return names

    def reply_to_gets(self, values: Sequence[bytes | None], now: float) -> None:
        """Do what `reply` does, for a run of `GET`s. The round counts them as requests."""
        protocol = self.session.state.protocol
        count = len(values)
        self._write(encode(values[0], protocol) if count == 1 else b"".join(map(encode, values, repeat(protocol))))
        self._call_bytes = 0
        self.waiting_since = now
        self._server.metrics.commands[b"get"] += count

    def keep_gets(self, names: Sequence[bytes], admitted_count: int) -> None:
        """Turn a run of `GET`s into ordinary calls. The first `admitted_count` have counted for the rate limits."""
        get = COMMANDS[b"get"]
        self.calls += [
            CommandCall(b"get", get, [b"get", name], len(name), is_admitted=index < admitted_count)
            for index, name in enumerate(names)
        ]
        self._count_gets(names)

    def _count_gets(self, names: Sequence[bytes]) -> None:
        self._call_bytes = CALL_BYTES * len(names) + sum(map(len, names))
        if self._call_bytes > UNCOUNTED_BYTES:
            self._limit_input()

    def proceed(self) -> None:
        """Leave the current round. Then join the next round, wait for the client, or close."""
        self.is_busy = False
        state = self.session.state
        has_commands = bool(self.calls) or not self._needs_input
        if self.is_closing or state.has_quit or (self._is_last_input and not has_commands):
            self.close()
            return

        if (has_commands or (self._parser.awaited_bytes and self.needs_memory)) and not self._is_blocked:
            self.is_busy = True
            self._server.schedule(self)

        held_bytes = len(self._parser.buffer) + self._parser.partial_bytes + state.multi.size_bytes
        if held_bytes > UNCOUNTED_BYTES or self._memory.input.size_bytes or not self._is_reading:
            self._limit_input()

    # --- memory -------------------------------------------------------------------------------------------------------

    def _limit_input(self) -> None:
        """Count the input in the memory budget, and read more only if that is needed."""
        if self.is_closing:
            return

        buffered_bytes = len(self._parser.buffer)
        word_bytes = self._parser.partial_bytes + self._call_bytes + self.session.state.multi.size_bytes
        is_paused = self.requester.first_failed_at is not None and self._has_token
        is_left_from_pause = self._memory.paused_bytes > 0 and not self._is_reading
        try:
            self._memory.count_input(buffered_bytes, word_bytes, is_for_pause=is_paused or is_left_from_pause)
        except OverloadedError as error:
            # While a command is in progress, the client would take the error for the reply to that command.
            self.close("memory", None if self.is_busy and self.calls else error)
            return

        if buffered_bytes <= UNCOUNTED_BYTES:
            self._is_too_long_to_wait = False
        elif is_paused and self.is_busy:
            # A pipeline that was too long stays so until it is used up. Otherwise each of its batches would wait again.
            self._is_too_long_to_wait |= not self._memory.may_read_on
            self._set_reading(not self._is_too_long_to_wait)
            return

        # Many clients send a whole pipeline before they read any reply. If the node stopped reading from such a client
        # because of the unread replies, both would wait for each other.
        max_bytes = self._server.settings.limits.buffered_bytes // 8 if self._is_blocked else UNCOUNTED_BYTES
        is_starved = self._needs_input and not self.is_busy
        self._set_reading(is_starved or buffered_bytes <= max_bytes)

    def _read_on(self) -> bool:
        """Keep reading while a command waits for the store. Return False if the node has had to stop reading.

        The race: a client gives up on a pipeline of 3 MB, connects again, and writes a newer value. Its close travels
        behind the rest of the pipeline. If the node did not read that far, it would take the client for connected, and
        the old pipeline would replace the newer value when the store is back.
        """
        if not self._is_reading:
            self._limit_input()
        return self._is_reading

    @property
    def _has_token(self) -> bool:
        return bool(self.session.state.token) or not self._gateway.needs_token

    def _set_reading(self, is_reading: bool) -> None:
        if is_reading != self._is_reading and not self._transport.is_closing():
            self._is_reading = is_reading
            if is_reading:
                self._transport.resume_reading()
            else:
                self._transport.pause_reading()

    def _write(self, data: bytes) -> None:
        """Send data. If the kernel does not take it at once, all of it counts until the last byte is sent."""
        if self.is_closing or self._transport.is_closing():
            return

        if len(data) > UNCOUNTED_BYTES and self._gateway.is_memory_exhausted:
            self._write_or_abort(data)
            return

        self._transport.write(data)
        if len(data) > UNCOUNTED_BYTES and self._transport.get_write_buffer_size():
            self._is_blocked = True
            self._unread_bytes = self._transport.get_write_buffer_size()
            self._memory.output.add(len(data))

    def _write_or_abort(self, data: bytes) -> None:
        """Send data in small parts, and abort as soon as the kernel does not take a part.

        An aborted transport keeps its data until the next iteration of the event loop. If each transport got its whole
        reply, a round of 4,000 connections could hold 250 MiB until then.
        """
        for start in range(0, len(data), UNCOUNTED_BYTES):
            self._transport.write(data[start : start + UNCOUNTED_BYTES])
            if self._transport.get_write_buffer_size():
                self.abort("memory")
            if self._transport.is_closing():
                return

    def _drop_input(self) -> None:
        self._parser = Parser()
        self.calls = []
        self.session.state.multi = Multi()
        self._memory.release_input()

    # --- closing ------------------------------------------------------------------------------------------------------

    def stop(self) -> None:
        """Close the connection after the replies to the commands that have arrived."""
        self._is_last_input = True
        if not self.is_busy:
            self.proceed()

    def close(self, reason: str = "", error: KvcoreError | None = None) -> None:
        """Send an error, and close. `reason` is for the metrics."""
        if not self.is_closing:
            if reason:
                self._server.metrics.closed[reason] += 1
            if error is not None:
                self._server.metrics.count_error(error)
                self._write(encode(error, self.session.state.protocol))
            self.is_closing = True
            self.waiting_since = time.monotonic()

            if self.requester.is_gone or self._transport.is_closing():
                self._transport.close()
            else:
                # Closing a socket with unread input resets the connection, and the client may lose the last replies.
                # So discard the input until the client closes its side too.
                with suppress(OSError):
                    self._transport.write_eof()
                self._set_reading(True)
            self.requester.is_gone = True

        self._parser = Parser()
        if not self.is_busy:
            self._drop_input()

    def abort(self, reason: str = "") -> None:
        """Close at once, and drop the replies that the client has not read."""
        if reason and not self.is_closing:
            self._server.metrics.closed[reason] += 1
        self.is_closing = self.requester.is_gone = True
        self._transport.abort()

    def revoke(self, *, may_reply: bool) -> None:
        """Close at once, because the token is no longer valid. `may_reply` is False while a command may take effect."""
        error = UnauthenticatedError("the token has expired or was revoked")
        self.close("revoked", error if may_reply else None)
        self.abort()

    def check_timeouts(self, now: float) -> None:
        """Close the connection if the client has kept the node waiting for too long. The timeouts are those of HTTP."""
        http = self._server.settings.http
        unread_bytes = self._transport.get_write_buffer_size()

        # A client gains time for the bytes that it has sent or read, but never more than a full timeout.
        progress_bytes = self._received_bytes + max(0, self._unread_bytes - unread_bytes)
        self.waiting_since = min(now, self.waiting_since + progress_bytes / http.min_bytes_per_s)
        self._received_bytes = 0
        self._unread_bytes = unread_bytes
        waited_s = now - self.waiting_since
        has_large_multi = self.session.state.multi.size_bytes > SMALL_BYTES
        is_incomplete = bool(self._parser.buffer or self._parser.partial_bytes) or has_large_multi

        if self.is_busy:
            self.waiting_since = now
        elif unread_bytes:
            if waited_s >= http.send_timeout_s:
                self._abort_slow_reader()
        elif self.is_closing:
            if waited_s >= _LINGER_S:
                self.abort()
        elif not self._has_token and now - self._opened_at >= http.head_timeout_s:
            self.close("no-token")
        elif is_incomplete and waited_s >= http.body_timeout_s:
            self.close("timeout", RequestError("the rest of the command or transaction takes too long"))

    def _abort_slow_reader(self) -> None:
        if not self._is_reading:
            logger.warning("closed %s, which sends a long pipeline without reading its replies", self.session.address)
        self.abort("timeout")
