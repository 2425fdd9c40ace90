"""The settings in `[store.cockroach]` and `[store.postgres]`."""

from typing import Annotated, ClassVar, Final, Literal

import msgspec
from msgspec import Meta

from kvcore.plugin import MUST_AGREE, SHOULD_AGREE, Secret

Host = Annotated[str, Meta(pattern=r"^(/[^,@]*|(\[[0-9A-Fa-f:.]+\]|[^\s:,@\[\]]+)(:[0-9]{1,5})?)$")]
Hosts = Annotated[
    tuple[Host, ...],
    Meta(min_length=1, description="Servers, as `host` or `host:port`. A host may be the folder of a Unix socket."),
]
# Refuse a URL or password given as a name by mistake, because the server repeats names in its error messages.
Name = Annotated[str, Meta(pattern=r"^(?!.*(://|password=)).")]
SCHEMA_PATTERN: Final = r"^[A-Za-z0-9_-]{1,63}$"
Schema = Annotated[str, Meta(pattern=SCHEMA_PATTERN)]


class PgwireSettings(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The settings that both stores share. The subclasses differ only in their name, URL schemes and default port."""

    backend: ClassVar[str]
    schemes: ClassVar[tuple[str, ...]]
    port: ClassVar[int]

    url: Annotated[
        Secret | None, Meta(description="Connection URL in the format of libpq. Other settings fill in what it lacks.")
    ] = None
    hosts: Hosts = ("127.0.0.1",)
    database: Annotated[Name, MUST_AGREE, Meta(description="Name of the database. It must exist, in UTF-8.")] = "kvcore"
    schema: Annotated[
        Schema | None,
        MUST_AGREE,
        Meta(description="Schema for the tables, created if missing. Default: by the user's search path."),
    ] = None
    username: Annotated[Name, Meta(description="User to log in as.")] = "kvcore"
    password: Annotated[Secret | None, Meta(description="Password of the user, if the server asks for one.")] = None
    tls: Annotated[
        Literal["disable", "prefer", "require", "verify-ca", "verify-full"] | None,
        Meta(
            description="The `sslmode` of libpq. Only `verify-full` checks the host name. Default: `verify-full` with a CA"
            " file, `require` with only a client certificate, and otherwise `prefer`."
        ),
    ] = None
    tls_ca_file: Annotated[str | None, Meta(description="Trusted certificates. Default: those of the system.")] = None
    tls_cert_file: Annotated[str | None, Meta(description="Client certificate to log in with.")] = None
    tls_key_file: Annotated[str | None, Meta(description="Private key of the client certificate.")] = None
    max_connections: Annotated[
        int, Meta(ge=1, le=1000, description="Maximum number of connections at once, over all servers.")
    ] = 8
    connect_timeout_s: Annotated[
        float,
        Meta(
            gt=0,
            le=60,
            description="Maximum wait for each step of connecting to a server, which takes up to ten round trips.",
        ),
    ] = 2.0
    trust_storage: Annotated[
        bool,
        SHOULD_AGREE,
        Meta(description="Do not report that PostgreSQL runs without `fsync` or `full_page_writes`."),
    ] = False


class CockroachSettings(PgwireSettings, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The settings of the store "cockroach"."""

    backend: ClassVar[str] = "cockroach"
    schemes: ClassVar[tuple[str, ...]] = ("cockroachdb",)
    port: ClassVar[int] = 26257

    hosts: Hosts = ("127.0.0.1:26257",)


class PostgresSettings(PgwireSettings, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The settings of the store "postgres"."""

    backend: ClassVar[str] = "postgres"
    schemes: ClassVar[tuple[str, ...]] = ("postgres", "postgresql")
    port: ClassVar[int] = 5432

    hosts: Hosts = ("127.0.0.1:5432",)
