"""All settings of the core, with types, descriptions and defaults. `kvcore.config` reads their values.

To add a setting, give its struct a field with a default and a `Meta(description=...)`. The field then works in the
file, as a variable and with `--set`. If all nodes need the same value, mark it with `MUST_AGREE` or `SHOULD_AGREE`. A
default that follows other settings belongs in `_derived`, and a check of several settings in `_validation`.
"""

import re
from datetime import datetime
from typing import Annotated, ClassVar, Final, Literal

import msgspec
from msgspec import Meta

from kvcore.backends.agreement import MUST_AGREE, SHOULD_AGREE
from kvcore.backends.authenticator import SYSTEM_PREFIX, Scope
from kvcore.backends.store import MAX_KEY_BYTES
from kvcore.model import Ack
from kvcore.system.secret import Secret
from kvcore.wire.tokens import check_token_name

PROFILES: Final = ("memory", "embedded", "production")
DEFAULT_PROFILE: Final = "embedded"
NO_CACHE: Final = "none"
"""`cache.backend` of a node without a cache."""
NO_QUEUE: Final = "none"
"""`queue.backend` of a node without a queue."""
AUTH_NONE: Final = "none"
"""`auth.mode` of a node that asks for no tokens."""
AUTH_TOKENS: Final = "tokens"
"""`auth.mode` of a node that asks for the tokens of `kvctl token`."""
MAX_VERSIONS: Final = 100
"""The highest `history.versions`. A write locks one row for each version."""

MAX_DURATION_S: Final = 100 * 366 * 86_400.0
"""A hundred years. Longer times would overflow in milliseconds."""
Seconds = Annotated[float, Meta(gt=0, le=MAX_DURATION_S)]
Count = Annotated[int, Meta(ge=1)]
ClientTimeout = Annotated[float, Meta(ge=1, le=MAX_DURATION_S)]
"""Timeouts of clients, which are checked once a second."""
Rate = Annotated[float, Meta(gt=0, le=1e6)]
_FOLLOWS_TIERS: Final = (
    "Without a queue, the default is 7.5, because it is at least 2.5 times the longest `deadline_s` of the cache, the"
    " queue and the store."
)

# Annotations are evaluated on first use, when freezegun may have replaced the name `datetime`.
# An assignment, unlike a `type` statement, is evaluated at once.
_Timestamp = Annotated[datetime, Meta(tz=True)]


class ClockSettings(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The clock that stamps versions."""

    max_ahead_s: Annotated[
        Seconds,
        SHOULD_AGREE,
        Meta(description="How far a version may be ahead of this node's clock. Beyond it, the node refuses writes."),
    ] = 60.0


class LimitSettings(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The limits of requests."""

    max_key_bytes: Annotated[
        int,
        SHOULD_AGREE,
        Meta(
            ge=1,
            le=MAX_KEY_BYTES,
            description="Maximum length of a key, in bytes of UTF-8. The store may have a lower limit.",
        ),
    ] = MAX_KEY_BYTES
    max_value_bytes: Annotated[
        int,
        SHOULD_AGREE,
        Meta(
            ge=65_536,
            le=1 << 30,
            description="Maximum size of a value, in bytes. The store may have a lower limit. Above 4 MiB, the defaults of"
            " `limits.batch_bytes`, `limits.buffered_bytes` and the deadlines grow with it.",
        ),
    ] = 1 << 20
    batch_operations: Annotated[Count, SHOULD_AGREE, Meta(description="Maximum number of operations in a batch.")] = (
        1000
    )
    batch_bytes: Annotated[Count, SHOULD_AGREE, Meta(description="Maximum size of a batch, in bytes.")] = 8 << 20
    page_bytes: Annotated[
        Count,
        Meta(
            description="Maximum number of bytes in a page of a listing, or of the values that a batch reads. A single value may be larger."
        ),
    ] = 8 << 20
    write_deadline_s: Annotated[
        Seconds, Meta(description=f"Deadline of a write. After it, the client gets 503. {_FOLLOWS_TIERS}")
    ] = 2.0
    read_deadline_s: Annotated[
        Seconds,
        Meta(
            description="Deadline of a read that does not wait for a version. After it, the client gets 503."
            f" {_FOLLOWS_TIERS}"
        ),
    ] = 2.0
    token_rate_per_s: Annotated[
        Rate | None,
        Meta(description="Requests per second of each token. Further ones get 429. Not set: no limit."),
    ] = None
    token_burst: Annotated[
        Count | None,
        Meta(description="Requests that may come at once after a pause. Not set: those of one second."),
    ] = None
    address_rate_per_s: Annotated[
        Rate | None,
        Meta(
            description="Requests per second of each address. Further ones get 429. An IPv6 network of 64 bits is one address. Not"
            " set: no limit."
        ),
    ] = None
    address_burst: Annotated[
        Count | None,
        Meta(description="Requests that may come at once after a pause. Not set: those of one second."),
    ] = None
    concurrent_requests: Annotated[
        Count, Meta(description="Maximum number of requests in progress. Further ones get 503.")
    ] = 1000
    watchers: Annotated[
        Count, Meta(description="Maximum number of open requests for `/changes`. Further ones get 503.")
    ] = 2000
    token_watchers: Annotated[
        Count, Meta(description="Maximum number of open requests for `/changes` with one token. Further ones get 429.")
    ] = 1000
    connections: Annotated[
        Count,
        Meta(
            description="Maximum number of open connections. For a new one, the node closes an idle or slow one. The system's limit"
            " of open files may be lower."
        ),
    ] = 4096
    buffered_bytes: Annotated[
        Count,
        Meta(
            description="The memory for all requests, the values that they read, and their responses,"
            " in bytes. When it is short, large requests wait or get 503."
        ),
    ] = 192 << 20


_ORIGIN: Final = re.compile(
    r"(?!http://.*:80$|https://.*:443$)[a-z][a-z0-9+.-]*://(?:[a-z0-9_.-]+|\[[0-9a-f:]+\])(?::[1-9][0-9]{0,4})?"
)
ORIGIN_RULE: Final = (
    "must be an origin as browsers send it, such as https://app.example.com or http://localhost:5173:"
    " in lower case, without a wildcard, a default port or a final slash"
)


def is_origin(text: str) -> bool:
    """Return True if a browser can send this text as `Origin`.

    The origin `null` does not count, because any page can make a browser send it.
    """
    return _ORIGIN.fullmatch(text) is not None


class HttpSettings(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The HTTP server of a node."""

    min_bytes_per_s: ClassVar[int] = 1024
    """The lowest speed of a request or a response. This constant is here because the ports of plugins read it too."""

    host: Annotated[str, Meta(min_length=1, description="Address to listen on.")] = "127.0.0.1"
    port: Annotated[int, Meta(ge=0, le=65_535, description="Port to listen on. 0: any free port.")] = 8000
    tls_cert_file: Annotated[
        str | None,
        Meta(
            description="PEM file with the certificate and its intermediate certificates. With it, the port of a node or"
            " worker takes only TLS. Not set: plain HTTP."
        ),
    ] = None
    tls_key_file: Annotated[
        str | None,
        Meta(description="PEM file with the private key, without a password. Not set: it is in `http.tls_cert_file`."),
    ] = None
    tls_client_ca_file: Annotated[
        str | None,
        Meta(
            description="PEM file with authorities. Each client needs a certificate from one of them. Not set: clients"
            " need no certificate."
        ),
    ] = None
    hosts: Annotated[
        tuple[str, ...],
        Meta(
            description="Host names of a node without tokens, besides `localhost`. It refuses requests for other names,"
            " which protects it from web pages. If this is empty, a node on a public address refuses only browsers."
        ),
    ] = ()
    cors_origins: Annotated[
        tuple[str, ...],
        Meta(description="Origins whose web pages may use the API (CORS), such as `https://app.example.com`."),
    ] = ()
    trusted_proxies: Annotated[
        tuple[str, ...],
        Meta(
            description="Addresses and networks of your proxies, such as `10.0.0.0/8`. The node takes the client's address from their"
            " `X-Forwarded-For`."
        ),
    ] = ()
    head_timeout_s: Annotated[
        ClientTimeout, Meta(description="Maximum time for the headers of a request. After it, the client gets 408.")
    ] = 10.0
    body_timeout_s: Annotated[
        ClientTimeout,
        Meta(
            description="Maximum time that a body may be slower than 1 KiB per second. After it, the client gets 408."
        ),
    ] = 10.0
    send_timeout_s: Annotated[
        ClientTimeout,
        Meta(
            description="Maximum time that a client may read a response more slowly than 1 KiB per second. After it, the"
            " connection is closed."
        ),
    ] = 30.0
    keep_alive_s: Annotated[
        ClientTimeout,
        Meta(
            description="How long an idle connection stays open. Set it higher than in your load balancer, which often has 60 s."
        ),
    ] = 75.0
    drain_s: Annotated[
        float,
        Meta(
            ge=0,
            le=MAX_DURATION_S,
            description="How long the node still serves requests after SIGTERM, while `/health/ready` returns 503.",
        ),
    ] = 0.0
    shutdown_s: Annotated[Seconds, Meta(description="How long requests in progress may take after that.")] = 10.0


_DIGEST: Final = re.compile("[0-9a-fA-F]{64}")


class Token(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """A token in the configuration. It has the digest of the token, not the token."""

    name: Annotated[str, Meta(description="Name for logs: up to 100 of A-Z a-z 0-9 . _ @ -.")]
    sha256: Annotated[Secret, Meta(description="SHA-256 of the token, as 64 hex digits.")]
    scopes: Annotated[tuple[Scope, ...], Meta(min_length=1, description="Allowed scopes: read, write, admin.")]
    prefixes: Annotated[
        tuple[str, ...], Meta(min_length=1, description='Prefixes of allowed keys. "" allows all keys.')
    ] = ("",)
    expires: Annotated[_Timestamp | None, Meta(description="Expiry time with a time zone. Default: never.")] = None

    def __post_init__(self) -> None:
        """Check the name and the digest. The message does not repeat the digest, since it could be the token itself."""
        check_token_name(self.name)
        if not _DIGEST.fullmatch(self.sha256.reveal()):
            raise ValueError(
                f"the token {self.name!r}: sha256 must be 64 hex digits; make tokens with kvctl token create"
            )

    @property
    def digest(self) -> bytes:
        """The digest as bytes."""
        return bytes.fromhex(self.sha256.reveal())


class AuthSettings(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """Access to the node. The settings of a plugin that authenticates are in `[auth.<name>]`."""

    mode: Annotated[
        str | None,
        SHOULD_AGREE,
        Meta(
            description="`tokens`: ask for tokens. `none`: ask for no tokens, on any address. Or the name of a plugin,"
            " such as `jwt`. Not set: ask for tokens if there are any; otherwise let everybody in, and listen on this"
            " machine only."
        ),
    ] = None
    tokens: Annotated[
        tuple[Token, ...],
        Meta(description="Tokens, as `kvctl token create` prints them."),
    ] = ()
    file: Annotated[
        str | None,
        Meta(description="File with more tokens, which `kvctl token` writes. Changes take effect within a second."),
    ] = None
    open_health: Annotated[
        bool,
        Meta(description="Serve /health without a token."),
    ] = True
    open_metrics: Annotated[bool, Meta(description="Serve /metrics without a token.")] = True
    open_docs: Annotated[bool, Meta(description="Show /docs without a token.")] = True
    open_console: Annotated[bool, Meta(description="Show the web console without a token. Its data needs one.")] = True

    @property
    def asks_for_tokens(self) -> bool:
        """Whether requests need a token."""
        return bool(self.tokens or self.file) if self.mode is None else self.mode != AUTH_NONE


class TierSettings(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """Settings that the cache, the queue and the store have in common."""

    backend: Annotated[
        str, MUST_AGREE, Meta(min_length=1, description="Name of the backend. `kvctl plugins` lists them.")
    ]
    deadline_s: Annotated[Seconds, Meta(description="Deadline of a call to the backend.")] = 0.8


class CacheSettings(TierSettings, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The cache. With the backend "none", every read goes to the store."""

    deadline_s: Annotated[
        Seconds,
        Meta(description="Deadline of a call to the backend. When the cache stalls, requests wait longer."),
    ] = 0.1
    ttl_s: Annotated[Seconds, SHOULD_AGREE, Meta(description="TTL of an entry in the cache.")] = 3600.0
    max_staleness_s: Annotated[
        Seconds,
        SHOULD_AGREE,
        Meta(
            description="Maximum time that a node serves a cached value after a newer one was stored. If it cannot confirm the cache"
            " within this time, it checks each read with the store."
        ),
    ] = 5.0
    missing_ttl_s: Annotated[
        Seconds, SHOULD_AGREE, Meta(description="How long the cache remembers that a key does not exist.")
    ] = 30.0


class QueueSettings(TierSettings, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The queue. With the backend "none", the node writes to the store itself."""

    default_ack: Annotated[
        Ack,
        SHOULD_AGREE,
        Meta(
            description="When to respond to a write without `ack`. `accepted`: with 202, as soon as the queue has it. `stored`:"
            " with 200, when the store has it. Without a durable queue, the default is always `stored`."
        ),
    ] = "accepted"


class StoreSettings(TierSettings, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The store."""

    deadline_s: Annotated[
        Seconds,
        Meta(
            description="Deadline of a call to the backend. Without a queue, the default is 3. Raise it for a slow or"
            " distant store: the deadlines of requests follow."
        ),
    ] = 0.8
    auto_migrate: Annotated[
        bool,
        Meta(
            description="Update the schema at the start, as `kvctl store migrate` does. Off in the profile production."
        ),
    ] = True
    retention_s: Annotated[
        Seconds,
        SHOULD_AGREE,
        Meta(
            description="How long the store keeps tombstones, fences and the change log. A watcher that is further behind"
            " gets 410."
        ),
    ] = 86_400.0
    retention_changes: Annotated[
        Count,
        SHOULD_AGREE,
        Meta(
            description="The store keeps these for at most so many changes of keys. It keeps at least 10 minutes, unless"
            " `store.retention_s` is less."
        ),
    ] = 1_000_000


class HistorySettings(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The [versions of keys, and undo](../use/history.md). Give all nodes the same settings."""

    prefixes: Annotated[
        tuple[str, ...],
        SHOULD_AGREE,
        Meta(description='Prefixes of the keys that keep their versions. "" is all keys. Their writes are not queued.'),
    ] = ()
    versions: Annotated[
        int,
        SHOULD_AGREE,
        Meta(ge=1, le=MAX_VERSIONS, description="How many versions such a key keeps, with the current one."),
    ] = 10
    retention_s: Annotated[
        Seconds, SHOULD_AGREE, Meta(description="How long a value is kept after it was replaced.")
    ] = 30 * 86_400.0
    undo_s: Annotated[
        float,
        SHOULD_AGREE,
        Meta(ge=0, le=MAX_DURATION_S, description="How long a deletion by prefix can be undone. 0: it keeps nothing."),
    ] = 86_400.0
    max_bytes: Annotated[
        int,
        SHOULD_AGREE,
        Meta(
            ge=65_536,
            description="Maximum size of all versions and deletions together, in bytes. Above 90 % of it,"
            " deletions that can be undone are refused. At the limit, new versions are not recorded.",
        ),
    ] = 256 << 20

    def covers(self, key: str) -> bool:
        """Return True if a key keeps its versions. kvcore's own keys never do, because they would fill the history."""
        return key.startswith(self.prefixes) and not key.startswith(SYSTEM_PREFIX)


class WorkerSettings(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The worker, which brings writes from the queue to the store."""

    host: Annotated[
        str,
        Meta(min_length=1, description="Address for `/health` and `/metrics` of a worker."),
    ] = "127.0.0.1"
    port: Annotated[int, Meta(ge=0, le=65_535, description="Port for these. 0: any free port.")] = 8001

    in_node: Annotated[bool, Meta(description="Run a worker in the node (`kvctl serve --with-worker`).")] = False
    deadline_s: Annotated[Seconds, Meta(description="Deadline of a worker's call to a backend.")] = 30.0
    shutdown_s: Annotated[Seconds, Meta(description="How long a worker may finish its work after SIGTERM.")] = 10.0


class LogSettings(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The log on standard error."""

    format: Annotated[
        Literal["auto", "json", "text"],
        Meta(
            description="`json`: one JSON object per line. `text`: for people. `auto`: text on a terminal, otherwise JSON."
        ),
    ] = "text"
    level: Annotated[Literal["debug", "info", "warning", "error"], Meta(description="Lowest level to log.")] = "info"
    requests: Annotated[
        bool,
        Meta(description="Log a line for each request and each write. This takes more CPU time than serving them."),
    ] = False
    keys: Annotated[
        Literal["hashed", "plain"],
        Meta(description="Log keys as the first 16 hex digits of their SHA-256 (`hashed`), or as they are (`plain`)."),
    ] = "hashed"


class TracingSettings(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """Export of spans. The settings of the exporter are in `[tracing.<name>]`."""

    exporter: Annotated[
        str | None,
        Meta(description="Name of a plugin that exports spans, such as `otel`. Not set: no spans."),
    ] = None


class Settings(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """All settings of the core. Those of a backend are in `[<kind>.<name>]`."""

    profile: Annotated[str, Meta(description=f"Set of defaults: {', '.join(PROFILES)}.")] = DEFAULT_PROFILE
    clock: ClockSettings = ClockSettings()
    limits: LimitSettings = LimitSettings()
    http: HttpSettings = HttpSettings()
    auth: AuthSettings = AuthSettings()
    log: LogSettings = LogSettings()
    tracing: TracingSettings = TracingSettings()
    cache: CacheSettings
    queue: QueueSettings
    store: StoreSettings
    history: HistorySettings = HistorySettings()
    worker: WorkerSettings = WorkerSettings()
