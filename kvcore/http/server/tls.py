"""TLS for the port of a node or worker.

The event loop's own TLS would break the limits of a node:

* Its buffers never shrink. An idle connection keeps as much memory as its largest response, which can be megabytes.
* Its transport does not report a response that waits in the socket's transport, so neither the memory budget nor the
  send timeout would see that response.
* It closes the connection without an alert when a handshake fails. A client whose certificate is refused could then not
  tell that from a crash, nor know that its write was not applied.
"""

import asyncio
import logging
import ssl
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from typing import Any, Final, cast

from kvcore.config.settings import HttpSettings
from kvcore.errors import SettingsError
from kvcore.http.problems import problem
from kvcore.http.responses import Response
from kvcore.http.server.connections import WaitState
from kvcore.http.server.protocol import SLICE_BYTES, HttpProtocol
from kvcore.node.memory import MemoryBudget
from kvcore.node.metrics.families import Limit
from kvcore.system.certificates import load_authorities, load_certificate
from kvcore.system.reloading import ReloadedFiles

logger = logging.getLogger(__name__)

_HANDSHAKE_RECORD: Final = b"\x16"
"""The first byte of a TLS connection (RFC 8446, section 5.1)."""
_HANDSHAKE_BYTES: Final = 256 << 10
"""The memory of a handshake, at most. OpenSSL allocates about 170 KiB once a client announces a long message."""
_PART_BYTES: Final = 8 << 10
"""Data passes through OpenSSL in parts of this size, because its buffers never shrink."""
_SAMPLE_BYTES: Final = 32 << 10
"""Twice the largest record, so this many bytes always complete at least one record."""
_PLAIN_HTTP: Final = problem("malformed-http", "this port takes TLS: begin the address with https://")


def load_tls(settings: HttpSettings) -> ReloadedFiles[ssl.SSLContext] | None:
    """Return the context for new connections, or None without TLS.

    Raises:
        SettingsError: a file cannot be used.
    """
    if settings.tls_cert_file is None:
        return None
    files = (settings.tls_cert_file, settings.tls_key_file, settings.tls_client_ca_file)
    return ReloadedFiles(filter(None, files), partial(_create_context, *files))


def _create_context(cert_file: str, key_file: str | None, client_ca_file: str | None) -> ssl.SSLContext:
    # A resumed session skips the check of the client's certificate. A new context cannot resume the sessions of an
    # earlier context, so a client whose CA was removed from the file cannot get in that way.
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.options |= ssl.OP_NO_RENEGOTIATION  # only the first handshake is counted in the memory budget
    context.set_alpn_protocols(["http/1.1"])

    settings_to_blame = "http.tls_cert_file, http.tls_key_file"
    try:
        load_certificate(context, cert_file, key_file)
        if client_ca_file is not None:
            settings_to_blame = "http.tls_client_ca_file"
            load_authorities(context, client_ca_file)
            context.verify_mode = ssl.CERT_REQUIRED
    except SettingsError as error:
        raise SettingsError(f"{settings_to_blame}: {error}") from None
    return context


class HttpsProtocol(HttpProtocol):
    """One connection with TLS. All limits apply from the start, and the handshake has the timeout of a head."""

    scheme = "https"

    def __init__(self, *args: Any, tls: ReloadedFiles[ssl.SSLContext], **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._contexts = tls
        self._tls: _TlsTransport | None = None  # until the client sends something

    @property
    def _is_established(self) -> bool:
        return self._tls is not None and self._tls.is_established

    def data_received(self, data: bytes, is_slice: bool = False) -> None:
        """Continue the handshake, or read the requests in what has arrived."""
        if self.reader.is_stopped or self._has_eof:
            return
        if len(data) > SLICE_BYTES and not is_slice:
            self._receive_in_slices(data)
            return

        # These are the first bytes. If they are not TLS, the base class refuses them in plain HTTP.
        if self._tls is None:
            if not data.startswith(_HANDSHAKE_RECORD):
                super().refuse(_PLAIN_HTTP)
                return
            self.transport = self._tls = _TlsTransport(self.transport, self._contexts.content())
            self._begin_handshake()

        try:
            plain = self._tls.decrypt(data)
        except ssl.SSLError as error:
            # Any client can cause this, and could fill the log if the level were higher.
            logger.debug("TLS with %s has failed: %s", self.client, error)
            self.close()
            return

        if not plain and self.reader.part == "body":
            self.record_progress(len(data))  # a slow client may need longer for one record than the body's timeout
        super().data_received(plain, is_slice=True)

        if self._tls.has_eof:
            stays_open = self.eof_received()
            if not stays_open:
                self.transport.close()

    def _next_slice_bytes(self) -> int:
        return SLICE_BYTES  # any body can arrive in records of one byte

    def _count_steps(self) -> int:
        return super()._count_steps() + (self._tls.record_count if self._tls else 0)

    def refuse(self, response: Response, limit: Limit | None = None) -> None:
        """Respond with a problem, and close. Before the handshake has ended, the client could not read a response."""
        if self._is_established:
            super().refuse(response, limit)
        elif not self.reader.is_stopped:
            if limit is not None:
                self.manager.metrics.count_limit_hit(limit)
            self.abort()

    def wait_state(self) -> WaitState | None:
        """Return "head" until the handshake has ended."""
        state = super().wait_state()
        return "head" if state == "request" and not self._is_established else state

    def may_keep_input(self, size_bytes: int) -> bool:
        """Never refuse a handshake, because even the smallest request needs one. See `_begin_handshake`."""
        return not self._is_established or super().may_keep_input(size_bytes)

    def _begin_handshake(self) -> None:
        """If handshakes hold a third of the memory budget, close the oldest one. An honest client is done quickly."""
        handshakes = self.manager.handshakes
        memory = self.manager.memory
        max_handshakes = max(1, memory.max_bytes // 3 // _HANDSHAKE_BYTES)
        if len(handshakes) >= max_handshakes:
            memory.count_limit_hit()
            oldest = next(iter(handshakes))
            oldest.abort()

        handshakes[self] = None

    def _count_input(self) -> None:
        """Count a fixed size while the handshake is in progress, and the memory of the requests otherwise."""
        if self._tls is None or self._tls.is_established or self.reader.is_stopped:
            self.manager.handshakes.pop(self, None)
            super()._count_input()
        else:
            self.manager.memory.add(_HANDSHAKE_BYTES - self.input_bytes)
            self.input_bytes = _HANDSHAKE_BYTES


class TlsLayer(asyncio.Protocol):
    """Adds TLS to the protocol of a plugin. `handshakes` has the connections that are in a handshake, oldest first."""

    _tls: _TlsTransport

    def __init__(
        self,
        build_protocol: Callable[[], asyncio.Protocol],
        contexts: ReloadedFiles[ssl.SSLContext],
        handshakes: dict[TlsLayer, None],
        memory: MemoryBudget,
    ) -> None:
        self._inner = build_protocol()
        self._contexts = contexts
        self._handshakes = handshakes
        self._memory = memory

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Give the plugin a transport that encrypts."""
        self._tls = _TlsTransport(cast("asyncio.Transport", transport), self._contexts.content())
        self._inner.connection_made(self._tls)

    def data_received(self, data: bytes) -> None:
        """Continue the handshake, or pass on the content of the records."""
        if not self._tls.is_established and self not in self._handshakes:
            self._begin_handshake()

        try:
            plain = self._decrypt(data)
        except ssl.SSLError as error:
            logger.debug("TLS with %s has failed: %s", self._tls.get_extra_info("peername"), error)
            self._tls.close()
            return

        if self._tls.is_established:
            self._end_handshake()
        if plain:
            self._inner.data_received(plain)
        if self._tls.has_eof and not self.eof_received():
            self._tls.close()

    def _decrypt(self, data: bytes) -> bytes:
        """Decrypt, but refuse a flood of records without content, which no limit of the plugin would notice."""
        parts = []
        for start in range(0, len(data), _SAMPLE_BYTES):
            sample = data[start : start + _SAMPLE_BYTES]
            parts.append(self._tls.decrypt(sample))
            if len(sample) == _SAMPLE_BYTES and len(parts[-1]) < _SAMPLE_BYTES // 8 and not self._tls.has_ended:
                raise ssl.SSLError("the client sends records that are almost empty")
        return b"".join(parts)

    def eof_received(self) -> bool | None:
        """Tell the plugin."""
        return self._inner.eof_received()

    def pause_writing(self) -> None:
        """Tell the plugin."""
        self._inner.pause_writing()

    def resume_writing(self) -> None:
        """Tell the plugin."""
        self._inner.resume_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        """Free the memory of OpenSSL, and tell the plugin."""
        self._abort()
        self._inner.connection_lost(exc)

    def _begin_handshake(self) -> None:
        """If handshakes hold a quarter of the memory budget, close the oldest one."""
        if len(self._handshakes) * _HANDSHAKE_BYTES > self._memory.max_bytes // 4:
            self._memory.count_limit_hit()
            next(iter(self._handshakes))._abort()  # noqa: SLF001 - it has the same class

        self._handshakes[self] = None
        self._memory.add(_HANDSHAKE_BYTES)

    def _end_handshake(self) -> None:
        if self in self._handshakes:
            del self._handshakes[self]
            self._memory.add(-_HANDSHAKE_BYTES)

    def _abort(self) -> None:
        self._end_handshake()
        self._tls.abort()


class _TlsTransport(asyncio.Transport):
    """Encrypts each write at once. So all unread bytes are in the socket's transport, where the limits see them."""

    def __init__(self, transport: asyncio.Transport, context: ssl.SSLContext) -> None:
        self._transport = transport
        self._incoming, self._outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        # This becomes None when the node ends its side of the connection.
        self._ssl: ssl.SSLObject | None = context.wrap_bio(self._incoming, self._outgoing, server_side=True)
        self.is_established = False
        self.record_count = 0  # how many records with data have arrived
        self.has_eof = False  # the client has ended its side

    @property
    def has_ended(self) -> bool:
        """Whether either side has ended TLS, so that further input is discarded."""
        return self._ssl is None or self.has_eof

    def decrypt(self, data: bytes) -> bytes:
        """Return the content of all records that are complete now.

        Raises:
            ssl.SSLError: the handshake has failed, a record is invalid, or the client has begun another handshake.
        """
        parts: list[bytes] = []
        view = memoryview(data)
        try:
            for start in range(0, len(view), _PART_BYTES):
                if self._ssl is None or self.has_eof:
                    break

                self._incoming.write(view[start : start + _PART_BYTES])
                try:
                    if not self.is_established:
                        self._ssl.do_handshake()
                        self.is_established = True
                        self._flush()
                    while part := self._ssl.read(2 * _PART_BYTES):
                        parts.append(part)
                    self.has_eof = True  # an empty read means that the client has sent `close_notify`
                except ssl.SSLWantReadError:
                    pass  # the next record is not complete yet
                except ssl.SSLZeroReturnError:
                    self.has_eof = True

                # OpenSSL answers each further handshake message. A client that sends millions of them, and reads
                # nothing, would fill the memory with these answers.
                if self.is_established and self._outgoing.pending:
                    raise ssl.SSLError("the client has sent a handshake message after the handshake")
        finally:
            self._flush()

        self.record_count += len(parts)
        return b"".join(parts)

    def write(self, data: bytes | bytearray | memoryview[Any]) -> None:
        self.writelines((data,))

    def writelines(self, list_of_data: Iterable[bytes | bytearray | memoryview[Any]]) -> None:
        """Encrypt the data, and pass all its records to the socket in one write."""
        if self._ssl is None or not self.is_established:
            return

        records = []
        for data in list_of_data:
            view = memoryview(data)
            start = 0
            while start < len(view):
                start += self._ssl.write(view[start : start + _PART_BYTES])  # a client can ask for shorter records
                records.append(self._outgoing.read())
        self._transport.writelines(records)

    def write_eof(self) -> None:
        self._end_tls()
        self._transport.write_eof()

    def close(self) -> None:
        self._end_tls()
        self._transport.close()

    def abort(self) -> None:
        self._ssl = None
        self._transport.abort()

    def _end_tls(self) -> None:
        """Send `close_notify`, which tells the client that no data was cut off. Do not wait for its reply."""
        if self._ssl is not None and self.is_established:
            with suppress(ssl.SSLError):
                self._ssl.unwrap()
            self._flush()
        self._ssl = None

    def _flush(self) -> None:
        if self._outgoing.pending and not self._transport.is_closing():
            self._transport.write(self._outgoing.read())

    def pause_reading(self) -> None:
        self._transport.pause_reading()

    def resume_reading(self) -> None:
        self._transport.resume_reading()

    def is_closing(self) -> bool:
        return self._transport.is_closing()

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return self._transport.get_extra_info(name, default)

    def get_write_buffer_size(self) -> int:
        return self._transport.get_write_buffer_size()

    def set_write_buffer_limits(self, high: int | None = None, low: int | None = None) -> None:
        self._transport.set_write_buffer_limits(high, low)
