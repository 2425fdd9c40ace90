"""The findings of `kvctl doctor`, and TLS."""

import asyncio
import shlex
import socket
import ssl
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

from deploy.servers import RabbitCluster
from deploy.servers.ports import free_port
from kvcore.backends.factory import Finding
from kvcore.errors import SettingsError, UnavailableError
from kvcore.system.secret import Secret
from kvcore.testing.waiting import eventually
from kvcore_queue_rabbitmq import FACTORY, RabbitSettings
from kvcore_queue_rabbitmq.doctor import diagnose
from kvcore_queue_rabbitmq.queue import RabbitQueue, open_rabbitmq
from tests.plugins.queue_rabbitmq.queue_operations import REJECTED, accepts_write, connected_queue, next_delivery
from tests.plugins.rotation import copy_certificates, responds
from tests.support.fixtures import required

pytestmark = pytest.mark.slow


async def problems(settings: RabbitSettings, subject: str) -> list[Finding]:
    """Return the errors and warnings about hosts, queues or settings. Each must have evidence and a remedy."""
    findings = [finding for finding in (await diagnose(settings)).findings if finding.level != "ok"]
    assert all(finding.evidence and finding.remedy for finding in findings)
    return [finding for finding in findings if finding.subject.startswith(subject)]


async def run_remedy(cluster: RabbitCluster, finding: Finding) -> None:
    """Run the commands in a remedy."""
    for command in finding.remedy.split("`")[1::2]:
        await asyncio.to_thread(cluster.ctl, *shlex.split(command)[1:])


async def test_the_remedy_for_other_arguments_works(settings: RabbitSettings, rabbitmq_cluster: RabbitCluster) -> None:
    """RabbitMQ accepts the printed commands for a quorum queue."""
    async with connected_queue(msgspec.structs.replace(settings, max_length=7)):
        pass
    subject = f"queue {settings.queue('writes')}"
    await run_remedy(rabbitmq_cluster, (await problems(settings, subject))[0])
    assert await problems(settings, subject) == []


async def test_the_doctor_changes_nothing(settings: RabbitSettings) -> None:
    """Missing queues are fine, because the first node declares them. The doctor does not."""
    for _ in range(2):
        findings = (await diagnose(settings)).findings
        assert {finding.level for finding in findings} == {"ok"}
        assert len(findings) == len(settings.hosts) + len(settings.queues()) + 1


@pytest.mark.parametrize(
    ("changes", "subject", "remedy"),
    [
        ({"hosts": (f"127.0.0.1:{free_port()}",)}, "host", "queue.rabbitmq.hosts"),
        ({"password": Secret("wrong")}, "host", "queue.rabbitmq.password"),
        ({"virtual_host": "not-there"}, "host", "queue.rabbitmq.virtual_host"),
        ({"virtual_host": "refused-like-a-limit"}, "host", "list_vhost_limits"),
        ({"tls": True}, "host", "queue.rabbitmq.hosts"),
        ({"tls": True, "tls_ca_file": __file__}, "queue.rabbitmq.tls_ca_file", "PEM"),
        ({"max_length": 7}, "queue", "queue.rabbitmq"),
    ],
    ids=str,
)
async def test_finds_wrong_settings(
    queue: RabbitQueue, settings: RabbitSettings, changes: dict[str, Any], subject: str, remedy: str
) -> None:
    """The finding names the host or queue, and the setting to change."""
    findings = await problems(msgspec.structs.replace(settings, **changes), subject)
    assert [finding for finding in findings if remedy in finding.remedy and finding.level == "error"]


async def test_a_wrong_password_is_retried_slowly(settings: RabbitSettings) -> None:
    """The broker logs each refusal, so a tight loop would flood its log."""
    started_at = time.monotonic()
    async with open_rabbitmq(msgspec.structs.replace(settings, password=Secret("wrong"))) as queue:

        async def has_tried_a_host_twice() -> bool:
            return queue.pool().retries > len(settings.hosts)

        await eventually(has_tried_a_host_twice, what="a second round of attempts")
    assert time.monotonic() - started_at > 2


async def test_finds_missing_permissions(settings: RabbitSettings, cluster: RabbitCluster, queue: RabbitQueue) -> None:
    """If the user may connect but not use the queues, the remedy names the command."""
    user = settings.prefix
    await asyncio.to_thread(cluster.ctl, "add_user", user, "secret")
    try:
        await asyncio.to_thread(cluster.ctl, "set_permissions", user, "^$", "^$", "^$")
        limited = msgspec.structs.replace(settings, username=user, password=Secret("secret"))
        findings = await problems(limited, "")
        await run_remedy(cluster, findings[0])
        assert {finding.summary for finding in await problems(limited, "")} == {"it has no consumer"}
    finally:
        await asyncio.to_thread(cluster.ctl, "delete_user", user)
    assert {f"queue {settings.prefix}.writes", f"user {user}"} <= {finding.subject for finding in findings}
    assert all("set_permissions" in finding.remedy for finding in findings)


async def test_finds_queues_that_need_attention(settings: RabbitSettings) -> None:
    """Queues without consumers and dead letters are warnings; a full queue is an error."""
    settings = msgspec.structs.replace(settings, max_length=1)
    async with connected_queue(settings) as queue:
        await eventually(lambda: accepts_write(queue), what="the first message")
        async with queue.consume("writes", 1) as deliveries:
            await (await next_delivery(deliveries)).settle([REJECTED])
            levels = {finding.subject.rpartition(".")[2]: finding.level for finding in await problems(settings, "")}
            assert levels == {"letters": "warning", "refreshes": "warning"}
        while await accepts_write(queue):
            pass
        (full,) = await problems(settings, f"queue {settings.prefix}.writes")
        assert "queue.rabbitmq.max_length" in full.remedy


CONFIGURATION = """\
default_user = {username}
default_pass = {password}
auth_mechanisms.1 = PLAIN
auth_mechanisms.2 = EXTERNAL
ssl_cert_login_from = common_name
listeners.ssl.1 = {host}
ssl_options.cacertfile = {folder}/ca.crt
ssl_options.certfile = {folder}/server.crt
ssl_options.keyfile = {folder}/server.key
ssl_options.verify = verify_peer
ssl_options.fail_if_no_peer_cert = true
ssl_options.versions.1 = tlsv1.3
ssl_options.versions.2 = tlsv1.2
vm_memory_high_watermark.absolute = 1GB
disk_free_limit.absolute = 10MB
log.console = true
log.console.level = warning
log.file = false
"""


class TlsNode(RabbitCluster):
    """A node that requires a client certificate signed by `ca`. The certificate `client` can also log in."""

    username = "client"

    def __init__(self, certificates: Path) -> None:
        super().__init__()
        self.names, self.nodes = self.names[:1], self.nodes[:1]
        self.processes = (self._epmd, *self.nodes)
        self.host = f"127.0.0.1:{free_port()}"
        user = {"username": self.username, "password": self.password}
        self._config.write_text(CONFIGURATION.format(host=self.host, folder=certificates, **user))
        self._plugins.write_text("[rabbitmq_auth_mechanism_ssl].\n")


@pytest.fixture(scope="module")
def tls_settings(certificates: Path) -> Iterator[RabbitSettings]:
    """Yield valid settings for a node that only accepts TLS."""
    with required(lambda: TlsNode(certificates)) as node:
        yield RabbitSettings(
            hosts=(node.host,),
            username=node.username,
            password=Secret(node.password),
            replicas=1,
            tls=True,
            tls_ca_file=str(certificates / "ca.crt"),
            tls_cert_file=str(certificates / "client.crt"),
            tls_key_file=str(certificates / "client.key"),
        )


def with_files(settings: RabbitSettings, changes: dict[str, str]) -> RabbitSettings:
    """Return settings with other certificate files."""
    folder = Path(settings.tls_ca_file).parent
    return msgspec.structs.replace(settings, **{name: file and str(folder / file) for name, file in changes.items()})


@pytest.mark.servers
async def test_works_over_tls(tls_settings: RabbitSettings) -> None:
    """With the right certificates the queue works, and the doctor finds no problem."""
    url = Secret(f"amqps://{tls_settings.hosts[0]}/%2F")
    for settings in (tls_settings, msgspec.structs.replace(tls_settings, url=url, hosts=("unused:1",), tls=False)):
        async with connected_queue(settings) as queue:
            assert "RabbitMQ" in await queue.ping()
        assert await problems(settings, "host") == []


@pytest.mark.servers
async def test_logs_in_with_a_certificate(tls_settings: RabbitSettings, certificates: Path) -> None:
    """No password is needed. If the certificate names no user, the doctor says so."""
    files = f"cacertfile={certificates}/ca.crt&certfile={certificates}/client.crt&keyfile={certificates}/client.key"
    by_url = RabbitSettings(url=Secret(f"amqps://{tls_settings.hosts[0]}?auth_mechanism=EXTERNAL&{files}"), replicas=1)
    by_hosts = msgspec.structs.replace(tls_settings, auth_mechanism="external", password=None)
    for settings in (by_url, by_hosts):
        async with connected_queue(settings) as queue:
            assert await accepts_write(queue)

    unknown_user = with_files(by_hosts, {"tls_cert_file": "server.crt", "tls_key_file": "server.key"})
    (finding,) = await problems(unknown_user, "host")
    assert "ssl_cert_login_from" in finding.remedy


@pytest.mark.servers
async def test_replaced_certificates_are_used(tls_settings: RabbitSettings, certificates: Path, tmp_path: Path) -> None:
    """The queue starts with an authority and a certificate that do not work."""
    files = copy_certificates(certificates, tmp_path, "other", "stranger")
    async with FACTORY.open(msgspec.structs.replace(tls_settings, **files)) as queue:
        assert not await responds(queue)
        copy_certificates(certificates, tmp_path, "ca", "client")
        await eventually(lambda: responds(queue), timeout_s=60)


@pytest.mark.parametrize(
    "changes",
    [
        {"tls_ca_file": "other.crt"},
        {"tls_ca_file": ""},
        {"tls_cert_file": "", "tls_key_file": ""},
        {"tls_cert_file": "stranger.crt", "tls_key_file": "stranger.key"},
        {},
    ],
    ids=str,
)
@pytest.mark.servers
async def test_needs_trust_in_both_directions(tls_settings: RabbitSettings, changes: dict[str, str]) -> None:
    """The connection fails if a certificate is missing, not trusted, or for another host name."""
    bad_settings = with_files(tls_settings, changes)
    if not changes:
        bad_settings = msgspec.structs.replace(
            bad_settings, hosts=(bad_settings.hosts[0].replace("127.0.0.1", "localhost"),)
        )
    async with FACTORY.open(bad_settings) as queue:
        with pytest.raises(UnavailableError):
            await queue.ping()
    (finding,) = await problems(bad_settings, "host")
    assert "queue.rabbitmq.tls_c" in finding.remedy


@pytest.mark.parametrize(
    "changes", [{"tls_key_file": "stranger.key"}, {"tls_cert_file": ""}, {"tls_ca_file": "missing"}], ids=str
)
@pytest.mark.servers
async def test_refuses_files_that_do_not_fit(tls_settings: RabbitSettings, changes: dict[str, str]) -> None:
    """Opening fails if a key does not match, has no certificate, or if a file is missing."""
    bad_settings = with_files(tls_settings, changes)
    with pytest.raises(SettingsError, match=r"queue\.rabbitmq\.tls_c"):
        async with FACTORY.open(bad_settings):
            pass
    assert await problems(bad_settings, "queue.rabbitmq.tls_c")


async def test_a_host_that_hangs_after_the_tls_handshake_is_left_in_time(certificates: Path) -> None:
    """Closing the connection does not wait for the host either."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(certificates / "server.crt", certificates / "server.key")
    with context.wrap_socket(socket.create_server(("127.0.0.1", 0)), server_side=True) as server:
        accept_task = asyncio.create_task(asyncio.to_thread(server.accept))
        host = f"127.0.0.1:{server.getsockname()[1]}"
        settings = RabbitSettings(
            hosts=(host,), tls=True, tls_ca_file=str(certificates / "ca.crt"), connect_timeout_s=1.0
        )
        started_at = time.monotonic()
        (finding,) = await problems(settings, "host")
        elapsed_s = time.monotonic() - started_at
        (await accept_task)[0].close()
    assert "1 s" in finding.evidence
    assert elapsed_s < 20
