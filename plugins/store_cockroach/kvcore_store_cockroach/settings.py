"""The settings in `[store.cockroach]`."""

from __future__ import annotations

from typing import Annotated, Literal

import msgspec
from msgspec import Meta

from kvcore.secret import Secret

__all__ = ("CockroachSettings",)

Host = Annotated[str, Meta(pattern=r"^(\[[0-9A-Fa-f:.]+\]|[^\s:,\[\]]+)(:[0-9]{1,5})?$")]


class CockroachSettings(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The settings of the store "cockroach"."""

    hosts: Annotated[
        tuple[Host, ...],
        Meta(min_length=1, description="Servers, as `host` or `host:port`. Connections are spread over them."),
    ] = ("127.0.0.1:26257",)
    database: Annotated[str, Meta(min_length=1, description="Name of the database. It must exist, in UTF-8.")] = (
        "kvcore"
    )
    username: Annotated[str, Meta(min_length=1, description="User to log in as.")] = "kvcore"
    password: Annotated[Secret | None, Meta(description="Password of the user, if the server asks for one.")] = None
    tls: Annotated[
        Literal["disable", "require", "verify-full"],
        Meta(description="No TLS, TLS without checking the server, or TLS with a verified certificate and host name."),
    ] = "disable"
    ca_file: Annotated[str | None, Meta(description="Trusted certificates. Default: those of the system.")] = None
    cert_file: Annotated[str | None, Meta(description="Client certificate to log in with.")] = None
    key_file: Annotated[str | None, Meta(description="Private key of the client certificate.")] = None
    connections: Annotated[
        int, Meta(ge=1, le=1000, description="Maximum number of connections at once, over all servers.")
    ] = 8
    connect_timeout_s: Annotated[
        float, Meta(gt=0, le=60, description="Maximum wait for a connection to one server.")
    ] = 2.0
