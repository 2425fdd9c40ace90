"""Checks of the servers for `kvctl doctor`. They change nothing."""

import asyncio
import re
import shlex
import ssl
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, suppress
from typing import Final

from aio_pika.abc import AbstractQueue
from aio_pika.exceptions import AuthenticationError, ChannelNotFoundEntity, DeliveryError, ProbableAuthenticationError
from aiormq.exceptions import ChannelAccessRefused

from kvcore.plugin import Diagnosis, Finding, OverloadedError, SettingsError, UnavailableError
from kvcore_queue_rabbitmq.connection import RabbitConnection, connect, in_background, tls_context
from kvcore_queue_rabbitmq.errors import NO_ACCESS, translate_errors
from kvcore_queue_rabbitmq.policies import format_policy_commands, format_policy_remedy
from kvcore_queue_rabbitmq.publisher import Publisher
from kvcore_queue_rabbitmq.settings import Arguments, RabbitSettings
from kvcore_queue_rabbitmq.unacked import UnackedCounter

_CONFIRM_TIMEOUT_S: Final = 3.0
_ARGUMENT_MISMATCH: Final = re.compile(r"inequivalent arg '([^']+)'")


async def diagnose(settings: RabbitSettings) -> Diagnosis:
    """Check every host, then the queues on the first host that accepts a connection."""
    settings = settings.expanded()
    try:
        tls = tls_context(settings)
    except SettingsError as error:
        setting = str(error).partition(":")[0]
        remedy = "use readable PEM files, and for tls_cert_file also the matching key"
        return Diagnosis(findings=[_error(setting, "the file cannot be used", error, remedy)])

    async with AsyncExitStack() as stack:
        checks = await asyncio.gather(*(_check_host(settings, host, tls, stack) for host in settings.hosts))
        findings = [finding for finding, _ in checks]

        connection = next((connection for _, connection in checks if connection is not None), None)
        if connection is not None:
            try:
                async for finding in _check_queues(connection, settings):
                    findings.append(finding)  # noqa: PERF401 - the first findings still count after an error
            except UnavailableError as error:
                subject = connection.server
                remedy = "see the server's log, then check again"
                if isinstance(error.__cause__, ChannelAccessRefused):
                    subject = f"user {_username(settings)}"
                    remedy = _permissions_remedy(settings)
                findings.append(_error(subject, "the check failed", error, remedy))

    return Diagnosis(findings=findings)


async def _check_host(
    settings: RabbitSettings, host: str, tls: ssl.SSLContext | None, stack: AsyncExitStack
) -> tuple[Finding, RabbitConnection | None]:
    """Return the finding for a host, and a connection to it, if any. The connection stays open until `stack` closes."""
    subject = f"host {host}"
    try:
        async with asyncio.timeout(settings.connect_timeout_s):
            connection = await stack.enter_async_context(connect(settings, host, tls))
    except (TimeoutError, UnavailableError) as error:
        evidence = str(error) or f"no reply within {settings.connect_timeout_s:g} s (queue.rabbitmq.connect_timeout_s)"
        return _error(subject, "cannot connect", evidence, _remedy(error, settings)), None

    major_and_minor = tuple(int(number) for number in re.findall(r"\d+", connection.server)[:2])
    if major_and_minor < (3, 10):
        return _error(subject, "it is too old", connection.server, "upgrade to RabbitMQ 3.10 or later"), connection

    return Finding(level="ok", subject=subject, summary=f"connected to {connection.server}"), connection


def _remedy(error: Exception, settings: RabbitSettings) -> str:
    """Return what to do if a host does not accept a connection."""
    cause = error.__cause__
    if isinstance(cause, AuthenticationError):
        return (
            "change queue.rabbitmq.auth_mechanism, or add it to `auth_mechanisms` in rabbitmq.conf. "
            "EXTERNAL also needs `rabbitmq-plugins enable rabbitmq_auth_mechanism_ssl`"
        )
    if isinstance(cause, ProbableAuthenticationError) and settings.auth_mechanism == "external":
        return "add a user with the name in the client certificate, and check `ssl_cert_login_from` in rabbitmq.conf"
    if isinstance(cause, ProbableAuthenticationError):
        return "correct the URL or queue.rabbitmq.username and queue.rabbitmq.password. `guest` can only connect from the same machine"
    if NO_ACCESS in str(cause):
        return (
            "correct the URL or queue.rabbitmq.virtual_host, or use `rabbitmqctl add_vhost` and `rabbitmqctl set_permissions`. "
            "For a limit, see `rabbitmqctl list_vhost_limits --global` and `rabbitmqctl list_user_limits --global`: "
            "each node and worker needs two connections"
        )

    # In TLS 1.3 the server checks the client certificate after the handshake, and may only close the connection.
    tls_errors = (ssl.SSLError, ConnectionResetError, BrokenPipeError, EOFError)
    root_cause = cause.__cause__ if cause else None
    if settings.tls and (isinstance(cause, tls_errors) or isinstance(root_cause, tls_errors)):
        return (
            "queue.rabbitmq.tls_ca_file must contain the authority of the server's certificate, and queue.rabbitmq.hosts a name from "
            "its subjectAltName and the TLS port. A certificate may have expired, or the server may require "
            "queue.rabbitmq.tls_cert_file: see its log"
        )

    return "start it, check the firewall, or correct the URL or queue.rabbitmq.hosts. A cluster needs a majority of its nodes"


async def _check_queues(connection: RabbitConnection, settings: RabbitSettings) -> AsyncIterator[Finding]:
    """Yield findings. Raises `UnavailableError` if the connection is lost."""
    queues: dict[str, AbstractQueue] = {}
    for name, arguments in settings.queues().items():
        try:
            # First check that the queue exists, so that none is created. Declaring it then compares its arguments.
            queues[name] = await _declare(connection, name, {}, passive=True)
            await _declare(connection, name, arguments)
        except UnavailableError as error:
            yield _unusable_queue_finding(settings, name, error)

    publisher = await Publisher(connection, settings).open()
    try:
        async with asyncio.timeout(_CONFIRM_TIMEOUT_S):
            # RabbitMQ reveals an alarm only to a connection that publishes, so publish to a queue that does not exist.
            await publisher.ping("kvcore.nowhere", mandatory=False)
    except (TimeoutError, UnavailableError) as error:
        if not await connection.is_blocked():
            raise
        remedy = "see `rabbitmq-diagnostics alarms`, then add memory or disk space. Workers still drain the queues"
        yield _error(connection.server, "publishing is blocked", error, remedy)
        return

    # Join the exchange of the running processes only to ask for their warnings.
    unacked_counter = UnackedCounter(connection, f"{settings.prefix}.workers", consumers=(), warnings=lambda: ())
    in_background(unacked_counter.run())
    with suppress(TimeoutError):
        async with asyncio.timeout(_CONFIRM_TIMEOUT_S):
            await unacked_counter.subscribed.wait()
    for warning in await unacked_counter.warnings():
        yield _error(
            "policies", warning, "a node or worker saw this in the last 10 minutes", format_policy_remedy(settings)
        )

    members = f"`rabbitmqctl list_queues -p {shlex.quote(settings.virtual_host)} name members`"
    summary = f"not checked, because AMQP hides them: see {members}, {format_policy_commands(settings)}"
    yield Finding(level="ok", subject="replicas and policies", summary=summary)

    writes = settings.queue("writes")
    if writes in queues:
        finding = await _check_confirms(settings, publisher, writes)
        yield finding
        if finding.level == "ok":  # a queue that confirms nothing reports wrong statistics
            for finding in _check_statistics(settings, queues):
                yield finding


async def _declare(
    connection: RabbitConnection, name: str, arguments: Arguments, *, passive: bool = False
) -> AbstractQueue:
    """Redeclare an existing queue, which changes nothing. If `passive`, only check that it exists."""
    with translate_errors("not-applied"):
        async with connection.channel() as channel:
            return await channel.declare_queue(name, durable=True, passive=passive, arguments=dict(arguments))


def _username(settings: RabbitSettings) -> str:
    """Return the name of the user, or a placeholder if the server derives the name from the client certificate."""
    return "USER_OF_THE_CERTIFICATE" if settings.auth_mechanism == "external" else settings.username


def _permissions_remedy(settings: RabbitSettings) -> str:
    pattern = f"^{re.escape(settings.prefix)}[.]"
    arguments = [settings.virtual_host, _username(settings), pattern, f"{pattern}|^amq[.]default$", pattern]
    return f"run `rabbitmqctl set_permissions -p {shlex.join(arguments)}`, which replaces the user's permissions"


def _unusable_queue_finding(settings: RabbitSettings, name: str, error: UnavailableError) -> Finding:
    subject = f"queue {name}"
    virtual_host = shlex.quote(settings.virtual_host)
    if isinstance(error.__cause__, ChannelNotFoundEntity):
        return Finding(
            level="ok", subject=subject, summary="it does not exist yet; the next node that starts declares it"
        )

    mismatch = _ARGUMENT_MISMATCH.search(str(error))
    if mismatch:
        remedy = (
            "set queue.rabbitmq.* to the value that the queue has, or choose another queue.rabbitmq.prefix. Or stop the nodes,"
            f" wait until `rabbitmqctl list_queues -p {virtual_host} name messages` shows 0, stop the workers, and run"
            f" `rabbitmqctl delete_queue -p {virtual_host} {shlex.quote(name)}`; the next node that starts declares it again"
        )
        return _error(subject, f"it was declared with a different {mismatch[1]}", error, remedy)

    return _error(subject, "it cannot be used", error, _permissions_remedy(settings))


async def _check_confirms(settings: RabbitSettings, publisher: Publisher, writes: str) -> Finding:
    subject = f"queue {writes}"
    try:
        async with asyncio.timeout(_CONFIRM_TIMEOUT_S):
            await publisher.ping(writes)
    except OverloadedError as error:
        return _error(
            subject, "it is full", error, "start more workers; a higher queue.rabbitmq.max_length needs new queues"
        )
    except (TimeoutError, UnavailableError) as error:
        evidence = str(error) or f"a message was not confirmed within {_CONFIRM_TIMEOUT_S:g} s"
        status = f"rabbitmq-queues quorum_status -p {shlex.join([settings.virtual_host, writes])}"
        remedy = f"start the nodes that `{status}` shows as missing"
        if isinstance(error.__cause__, DeliveryError):
            remedy += f". If all run, start more workers, or {format_policy_remedy(settings)}"
            return _error(subject, "it refuses messages", evidence, remedy)
        return _error(subject, "a majority of its replicas is not available", evidence, remedy)

    return Finding(level="ok", subject=subject, summary="it confirms messages")


def _check_statistics(settings: RabbitSettings, queues: dict[str, AbstractQueue]) -> Iterator[Finding]:
    for name, queue in queues.items():
        messages = queue.declaration_result.message_count
        consumers = queue.declaration_result.consumer_count
        is_for_dead_letters = name in (settings.removed_queue, settings.dead_letter_queue)

        summary = remedy = ""
        if not is_for_dead_letters and not consumers:
            summary = "it has no consumer"
            remedy = "start a worker: `kvctl worker`"
        if is_for_dead_letters and messages:
            summary = "there are dead letters"
            remedy = "see `kvctl dead-letters list`, then replay or discard them"

        if summary:
            evidence = f"{messages} messages, {consumers} consumers"
            yield Finding(level="warning", subject=f"queue {name}", summary=summary, evidence=evidence, remedy=remedy)


def _error(subject: str, summary: str, evidence: object, remedy: str) -> Finding:
    return Finding(level="error", subject=subject, summary=summary, evidence=str(evidence), remedy=remedy)
