"""The settings in `[queue.rabbitmq]`, and the queues that they describe."""

import re
from typing import Annotated, Final, Literal
from urllib.parse import unquote

import msgspec
from msgspec import Meta
lazy from yarl import URL

from kvcore.plugin import MUST_AGREE, SHOULD_AGREE, Channel, Secret, SettingsError, parse_url_query

Arguments = dict[str, str | int]
Seconds = Annotated[float, Meta(ge=0.05, le=600)]

_HOST: Final = re.compile(r"([^:/@\s]+|\[?[0-9A-Fa-f:.]+\]?):[0-9]{1,5}")
_PORTS: Final = {"amqp": 5672, "amqps": 5671}
_MECHANISMS: Final = ("plain", "external")
_URL_PARAMETERS: Final = {
    # The names are those of https://www.rabbitmq.com/docs/uri-query-parameters, and `auth` and `cafile` of aio-pika.
    "auth_mechanism": _MECHANISMS,
    "auth": _MECHANISMS,
    "cacertfile": None,
    "cafile": None,
    "certfile": None,
    "keyfile": None,
    "verify": ("verify_peer",),
}
_URL_REMEDIES: Final = {
    "heartbeat": "remove it. kvcore checks its connections as often as queue.rabbitmq.heartbeat_s says",
    "connection_timeout": "set queue.rabbitmq.connect_timeout_s instead",
    "no_verify_ssl": "kvcore always verifies the server, so give the server's authority as cacertfile",
}
_DELIVERY_LIMIT: Final = 1000
"""How often a write is delivered before it becomes a dead letter.

Without a limit, a message that crashes every worker would stop all writes. RabbitMQ 4's default of 20 is too low,
because harmless messages are delivered again too: a worker returns all messages that it holds whenever it crashes, or
has waited for the store for 30 minutes.
"""
_NO_LIMIT: Final = 1_000_000_000


class RabbitSettings(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The settings of the queue "rabbitmq"."""

    url: Annotated[
        Secret | None,
        Meta(
            description="`amqp://user:password@host:5672/vhost`, or `amqps://...` for TLS on port 5671. It replaces `hosts`."
            " Other settings fill in what it lacks."
        ),
    ] = None
    hosts: Annotated[tuple[str, ...], Meta(min_length=1, description="Nodes of the cluster, as `host:port`.")] = (
        "127.0.0.1:5672",
    )
    virtual_host: Annotated[str, MUST_AGREE, Meta(description="Virtual host. It must exist.")] = "/"
    username: Annotated[str, Meta(min_length=1, description="User name.")] = "guest"
    password: Annotated[Secret | None, Meta(description="Password. Default: `guest`.")] = None
    auth_mechanism: Annotated[
        Literal["plain", "external"],
        Meta(description="How to log in: `plain` with the user name and password, `external` with `tls_cert_file`."),
    ] = "plain"
    tls: Annotated[
        bool | None,
        Meta(description="Connect with TLS and verify the server's certificate. Default: on if a file for TLS is set."),
    ] = None
    tls_ca_file: Annotated[str, Meta(description="PEM file with trusted authorities. Empty: those of the system.")] = ""
    tls_cert_file: Annotated[
        str, Meta(description="PEM file with a client certificate, if the servers require one.")
    ] = ""
    tls_key_file: Annotated[str, Meta(description="PEM file with its key. Empty: the key is in `tls_cert_file`.")] = ""
    prefix: Annotated[
        str,
        MUST_AGREE,
        Meta(min_length=1, max_length=200, description="Prefix of the queues, such as `<prefix>.writes`."),
    ] = "kvcore"
    replicas: Annotated[
        int, SHOULD_AGREE, Meta(ge=1, le=99, description="Copies of a new queue, each on another node. Odd.")
    ] = 3
    max_length: Annotated[
        int,
        SHOULD_AGREE,
        Meta(
            ge=1,
            description="Maximum number of messages in a queue, each with 1 to hundreds of writes. Further writes get 503.",
        ),
    ] = 1_000_000
    connect_timeout_s: Annotated[
        Seconds, Meta(description="Time for each step of connecting, before trying the next host, and for subscribing.")
    ] = 2.0
    heartbeat_s: Annotated[
        Seconds,
        Meta(
            description="Time between checks of a connection, and for a reply. The confirmation of a message may take"
            " twice as long, and at least 3 seconds."
        ),
    ] = 1.5

    def __post_init__(self) -> None:
        """Check the addresses. The `SettingsError` does not repeat them, since they may contain a password."""
        if not all(map(_HOST.fullmatch, self.hosts)):
            raise SettingsError(
                "every item of queue.rabbitmq.hosts must have the form host:port; a URL belongs in queue.rabbitmq.url"
            )

        settings = self.expanded()
        if settings.auth_mechanism == "external" and not (settings.tls and settings.tls_cert_file):
            raise SettingsError(
                "the auth_mechanism external needs TLS and a client certificate: set queue.rabbitmq.tls and"
                " queue.rabbitmq.tls_cert_file, or use amqps:// and certfile in queue.rabbitmq.url"
            )

    def expanded(self) -> RabbitSettings:
        """Return a copy of these settings in which `url` is split into `hosts`, `username` and so on.

        In the copy, `tls` is True if anything turns TLS on.
        """
        has_tls_files = bool(self.tls_ca_file or self.tls_cert_file or self.tls_key_file)
        if self.tls is None and has_tls_files:
            return msgspec.structs.replace(self, tls=True).expanded()
        if self.url is None:
            return self

        try:
            url = URL(self.url.reveal().strip(), encoded=True)
            # An "@" after the host means that the password has an unescaped character, so that a part of the password
            # was parsed as the host. Refuse that, because messages show the host.
            is_valid = url.scheme in _PORTS and url.host and url.port != 0 and "@" not in url.raw_path_qs
        except ValueError:
            url = URL()
            is_valid = False
        if not is_valid or url.raw_fragment:
            raise SettingsError(
                "queue.rabbitmq.url must have the form amqp://user:password@host:port/vhost, or amqps://... for TLS."
                " Percent-encode special characters"
            )

        uses_tls = bool(self.tls) or url.scheme == "amqps"
        options = _parse_query(url.raw_query_string, uses_tls=uses_tls)
        auth_mechanism = options.get("auth_mechanism", self.auth_mechanism)
        if auth_mechanism == "external" and (url.user or url.password):
            raise SettingsError(
                "queue.rabbitmq.url has a user or password, which the auth_mechanism external does not send: remove both"
            )

        return msgspec.structs.replace(
            self,
            url=None,
            hosts=(f"{url.host_subcomponent}:{url.port or _PORTS[url.scheme]}",),
            virtual_host=unquote(url.raw_path[1:]) or self.virtual_host,
            username=url.user or self.username,
            password=Secret(url.password) if url.password else self.password,
            auth_mechanism=auth_mechanism,
            tls=uses_tls,
            tls_ca_file=options.get("cacertfile", self.tls_ca_file),
            tls_cert_file=options.get("certfile", self.tls_cert_file),
            tls_key_file=options.get("keyfile", self.tls_key_file),
        )

    @property
    def removed_queue(self) -> str:
        """The name of the queue to which RabbitMQ moves the messages that it removes from other queues."""
        return f"{self.prefix}.dead"

    @property
    def dead_letter_queue(self) -> str:
        """The name of the queue that keeps the dead letters."""
        return f"{self.prefix}.letters"

    def queue(self, channel: Channel) -> str:
        """Return the name of a channel's queue."""
        return f"{self.prefix}.{channel}"

    def queues(self) -> dict[str, Arguments]:
        """Return the arguments of each queue by its name. RabbitMQ 3.10 to 4.x supports all of them.

        RabbitMQ moves removed messages "at-least-once" only if the queue also has the overflow "reject-publish":
        https://www.rabbitmq.com/docs/quorum-queues.
        """
        quorum: Arguments = {
            "x-queue-type": "quorum",
            "x-quorum-initial-group-size": self.replicas,
            "x-queue-leader-locator": "balanced",
        }
        bounded: Arguments = quorum | {"x-max-length": self.max_length, "x-overflow": "reject-publish"}
        guarded: Arguments = {
            "x-overflow": "reject-publish",
            "x-dead-letter-exchange": "",
            "x-dead-letter-routing-key": self.removed_queue,
            "x-dead-letter-strategy": "at-least-once",
        }

        return {
            self.removed_queue: quorum | {"x-delivery-limit": _NO_LIMIT},
            # Dead letters have no delivery limit, because each listing counts as a delivery.
            self.dead_letter_queue: quorum | guarded | {"x-delivery-limit": _NO_LIMIT},
            self.queue("refreshes"): bounded | {"x-delivery-limit": _NO_LIMIT},
            self.queue("writes"): bounded | guarded | {"x-delivery-limit": _DELIVERY_LIMIT},
        }


def _parse_query(query: str, *, uses_tls: bool) -> dict[str, str]:
    """Return the parameters of a URL by RabbitMQ's names. Raises `SettingsError` if any would have no effect."""
    options = parse_url_query("queue.rabbitmq.url", query, _URL_PARAMETERS, _URL_REMEDIES)
    tls_names = ", ".join(name for name in options if name not in ("auth", "auth_mechanism"))
    if tls_names and not uses_tls:
        raise SettingsError(f"queue.rabbitmq.url has {tls_names}, but does not use TLS: begin it with amqps://")

    for alias, name in (("auth", "auth_mechanism"), ("cafile", "cacertfile")):
        if alias in options and name in options:
            raise SettingsError(f"queue.rabbitmq.url has both {alias} and {name}: keep only one")
        if alias in options:
            options[name] = options.pop(alias)
    return options
