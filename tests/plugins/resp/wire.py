"""A Redis client that hides nothing: it keeps the types of RESP apart, and never retries."""

import socket
import ssl
from collections.abc import Callable
from pathlib import Path
from typing import Any, Self

import pytest

from deploy.servers.ports import HOST
from tests.support.tokens import hash_token

Words = tuple[bytes | str | int, ...]
Connect = Callable[..., "Wire"]
MEGABYTE = bytes(10**6)


def with_settings(**tables: Any) -> pytest.MarkDecorator:
    """Give the node of a test more settings: see `conftest.py`."""
    return pytest.mark.parametrize("tables", [tables], ids=[""])


on_fake_store = with_settings(store={"backend": "fake"})


def pack(*words: bytes | str | int) -> bytes:
    """Return a command as a client sends it."""
    encoded = [word if isinstance(word, bytes) else str(word).encode() for word in words]
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%b\r\n" % (len(word), word) for word in encoded)


def write_tokens(file: Path, **grants: tuple[list[str], str]) -> str:
    """Write a token file, and return its path. Each token is its own name, and has scopes and a prefix."""
    file.write_text(
        "".join(
            f'[[tokens]]\nname = "{name}"\nsha256 = "{hash_token(name).hex()}"\nscopes = {scopes}\nprefixes = ["{prefix}"]\n'
            for name, (scopes, prefix) in grants.items()
        )
    )
    return str(file)


class Wire:
    """One connection. A reply is bytes, an integer, a list, a dict, or else its line, such as "+OK" or "$-1"."""

    def __init__(self, to: int | socket.socket, tls: ssl.SSLContext | None = None) -> None:
        """Connect to a port, or use a socket that is connected already."""
        plain = socket.create_connection((HOST, to), timeout=20) if isinstance(to, int) else to
        self.socket = plain if tls is None else tls.wrap_socket(plain, server_hostname=HOST)
        self._file = self.socket.makefile("rb")

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the connection."""
        self._file.close()
        self.socket.close()

    def __call__(self, *words: bytes | str | int) -> Any:
        """Send a command, and return its reply."""
        return self.pipeline(words)[0]

    def pipeline(self, *commands: Words) -> list[Any]:
        """Send all commands, and only then read their replies."""
        self.socket.sendall(b"".join(pack(*words) for words in commands))
        return [self.read() for _ in commands]

    def read(self) -> Any:
        """Return the next reply, or "" if the server has closed the connection."""
        line = self._file.readline().decode(errors="replace").removesuffix("\r\n")
        kind, rest = line[:1], line[1:]
        if kind == ":":
            return int(rest)
        if kind == "$" and rest != "-1":
            return self._file.read(int(rest) + 2)[:-2]
        if kind == "*" and rest != "-1":
            return [self.read() for _ in range(int(rest))]
        if kind == "%":
            return {self.read(): self.read() for _ in range(int(rest))}
        return line
