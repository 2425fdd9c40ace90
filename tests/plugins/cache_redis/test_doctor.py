"""What `kvctl doctor` finds, and that the cache refuses the same servers; TLS included."""

import re
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import pytest

from deploy.servers import RedisServers, ServerProcess
from deploy.servers.ports import free_port
from deploy.servers.redis import redis_command
from kvcore.backends.cache import InstallRequest, RefreshRequest, ReserveRequest
from kvcore.backends.factory import Finding
from kvcore.backends.key_range import KeyRange
from kvcore.errors import UnavailableError
from kvcore.model import Entry
from kvcore.system.secret import Secret
from kvcore.testing.samples import version
from kvcore.testing.waiting import eventually
from kvcore_cache_redis import RedisSettings
from kvcore_cache_redis.cache import open_redis
from kvcore_cache_redis.doctor import diagnose
from tests.plugins.rotation import copy_certificates, responds

MakeSettings = Callable[..., RedisSettings]
StartRedis = Callable[..., ServerProcess]


async def problems(settings: RedisSettings) -> Sequence[Finding]:
    """Return the findings that are not "ok"; each has a remedy."""
    findings = [finding for finding in (await diagnose(settings)).findings if finding.level != "ok"]
    assert all(finding.remedy for finding in findings)
    return findings


async def assert_refused(settings: RedisSettings) -> None:
    """Assert that the cache does not use this server."""
    async with open_redis(settings) as cache:
        with pytest.raises(UnavailableError) as caught:
            await cache.ping()
    assert caught.value.outcome == "not-applied"


README = (Path(__file__).parents[3] / "plugins/cache_redis/README.md").read_text(encoding="utf-8")
COMMANDS = re.findall(r"`([A-Z]+)`", README.partition("needs the commands")[2].partition(".")[0])
LIMITED_USER = ("--user", "limited", "on", ">sesame", "~*", "+hello", "+auth", "+client")


@pytest.mark.parametrize(
    ("arguments", "settings", "level", "remedy"),
    [
        ("--requirepass sesame", {}, "error", "cache.redis.password_file"),
        ("--requirepass sesame", {"password": Secret("guessed")}, "error", "cache.redis.username"),
        (" ".join(LIMITED_USER), {"username": "limited", "password": Secret("sesame")}, "error", "ACL"),
        ("--rename-command AUTH other", {"password": Secret("guessed")}, "error", "rename"),
        ("--databases 1", {"database": 1}, "error", "database 0"),
        ("--rename-command SELECT other", {"database": 1}, "error", "database 0"),
        ("--replicaof 127.0.0.1 1", {}, "error", "cache.redis.sentinels"),
        ("--min-replicas-to-write 1", {}, "error", "min-replicas-to-write"),
        ("--cluster-enabled yes --cluster-port {port}", {}, "error", "Sentinels"),  # the default port may be in use
        ("--maxmemory 0", {}, "warning", "set `maxmemory`"),
        ("--maxmemory-policy noeviction", {}, "warning", "volatile-ttl"),
        ("--maxmemory-policy allkeys-lru", {}, "warning", "volatile-ttl"),
    ],
)
async def test_finds_what_is_wrong_with_a_server(
    start_redis: StartRedis,
    make_settings: MakeSettings,
    arguments: str,
    settings: dict[str, Any],
    level: str,
    remedy: str,
) -> None:
    """The finding names the setting to change and shows no password; what is an error keeps the cache from working."""
    bad_settings = make_settings(start_redis(*arguments.format(port=free_port()).split()), **settings)
    finding = (await problems(bad_settings))[0]
    assert finding.level == level
    assert remedy in finding.remedy
    assert "guessed" not in repr(finding)
    if level == "error":
        await assert_refused(bad_settings)


@pytest.mark.parametrize("command", COMMANDS)
@pytest.mark.parametrize("how", ["acl", "rename"])
@pytest.mark.slow
async def test_finds_a_forbidden_command(
    start_redis: StartRedis, make_settings: MakeSettings, how: str, command: str
) -> None:
    """Each documented command is needed, deletions by prefix fail without it, and the printed ACL rules help."""
    rule = f"user default on nopass ~* +@all -{command}" if how == "acl" else f'rename-command {command} ""'
    server = start_redis(extra_config=rule)
    (finding,) = await problems(make_settings(server))
    assert finding.level == "error"
    assert "ACL" in finding.remedy
    async with open_redis(make_settings(server)) as cache:
        with pytest.raises(UnavailableError, match=f"(?i)forbids.*{command}"):
            await cache.ping()
        with pytest.raises(UnavailableError, match="forbids"):
            await cache.raise_cache_floor(version(1))
        with pytest.raises(UnavailableError, match="forbids"):
            await cache.pinned([KeyRange()])
    if how == "acl":
        redis_command(server.port, "ACL", "SETUSER", "default", *finding.remedy.split("`")[1].split()[1:])
        assert await problems(make_settings(server)) == []
    server.stop()


@pytest.mark.slow
async def test_the_documented_permissions_are_enough(start_redis: StartRedis, make_settings: MakeSettings) -> None:
    """A user with the commands and keys that the README lists can use and clear the cache, and examine the server."""
    server = start_redis("--user", "limited", "on", ">sesame", "~kvcore*", *[f"+{name}" for name in COMMANDS])
    settings = make_settings(server, username="limited", password=Secret("sesame"))
    async with open_redis(settings) as cache:
        await cache.reserve([ReserveRequest("key", "lease", False, 60_000)])
        await cache.install([InstallRequest("key", Entry(version(1), b"value"), "lease", 60_000)])
        async with open_redis(settings) as other:
            assert await other.refresh([RefreshRequest("key", version(2), None, 60_000)]) == [True]
        assert list(await cache.read(["key"])) == [None]
        await cache.reserve([ReserveRequest("key", "lease", False, 60_000)])
        await cache.clear()
        assert (await cache.stats()).keys_count == 0
        assert await cache.ping()
    assert await problems(settings) == []


@pytest.mark.slow
async def test_finds_servers_that_do_not_reply(private_server: ServerProcess, make_settings: MakeSettings) -> None:
    """A healthy server is "ok", and its clock is compared; a hanging and a stopped one are different errors."""
    diagnosis = await diagnose(make_settings(private_server))
    assert [finding.level for finding in diagnosis.findings] == ["ok"]
    assert abs(diagnosis.ahead_ms[f"Redis {private_server.address}"]) < 30_000
    private_server.pause()
    (hanging,) = await problems(make_settings(private_server, connect_timeout_s=0.5))
    private_server.kill()
    (stopped,) = await problems(make_settings(private_server))
    assert hanging.summary != stopped.summary
    assert {finding.subject for finding in await problems(RedisSettings())} == {"settings"}


@pytest.mark.slow
async def test_finds_wrong_settings_for_sentinels(
    redis_servers: RedisServers, server: ServerProcess, sentinel_settings: MakeSettings
) -> None:
    """A wrong master name, a missing Sentinel and a server in place of a Sentinel are found."""
    (warning,) = await problems(sentinel_settings())
    assert "min-replicas-to-write" in warning.remedy
    assert len((await diagnose(sentinel_settings())).ahead_ms) == 6
    unknown = await problems(sentinel_settings(master_name="mymaster"))
    assert ["cache.redis.master_name" in finding.remedy for finding in unknown] == [True] * 3 + [False]
    too_few_sentinels = await problems(sentinel_settings(sentinels=(redis_servers.sentinels[0].address,)))
    assert {"cache.redis.sentinels" in finding.remedy + finding.evidence for finding in too_few_sentinels} == {
        True,
        False,
    }
    (not_a_sentinel, *_) = await problems(sentinel_settings(sentinels=(server.address,)))
    assert "cache.redis.sentinels" in not_a_sentinel.remedy


@pytest.mark.slow
async def test_finds_dead_servers_and_a_missing_majority(
    faulty_servers: RedisServers, sentinel_settings: MakeSettings
) -> None:
    """Each dead server and Sentinel is named, and a Sentinel that is left reports that there is no majority."""
    dead = [faulty_servers.master, *faulty_servers.replicas, *faulty_servers.sentinels[1:]]
    for process in dead:
        process.kill()
    survivor = f"Sentinel {faulty_servers.sentinels[0].address}"

    async def reports_all_errors() -> bool:
        errors = [finding.subject for finding in await problems(sentinel_settings()) if finding.level == "error"]
        addresses = {subject.partition(" ")[2] for subject in errors}
        return {process.address for process in dead} <= addresses and errors.count(survivor) == 2

    await eventually(reports_all_errors, timeout_s=60, what="all errors")
    assert any(re.match(r"flags .*s_down", finding.evidence) for finding in await problems(sentinel_settings()))


@pytest.mark.slow
async def test_replaced_certificates_are_used(start_redis: StartRedis, certificates: Path, tmp_path: Path) -> None:
    """The cache starts with an authority and a certificate that do not work."""
    options = ("--tls-cert-file", "server.crt", "--tls-key-file", "server.key", "--tls-ca-cert-file", "ca.crt")
    secure = start_redis(*(word if word[0] == "-" else str(certificates / word) for word in options), tls=True)
    files = copy_certificates(certificates, tmp_path, "other", "stranger")
    async with open_redis(RedisSettings(url=Secret(f"rediss://{secure.address}"), **files)) as cache:
        assert not await responds(cache)
        copy_certificates(certificates, tmp_path, "ca", "client")
        await eventually(lambda: responds(cache), timeout_s=60)


@pytest.mark.slow
async def test_tls_needs_trust_in_both_directions(
    start_redis: StartRedis, server: ServerProcess, certificates: Path
) -> None:
    """The cache works with the right certificates only; the doctor names the setting to change."""
    files = {name: str(certificates / name) for name in ("ca.crt", "server.crt", "server.key")}
    cert_options = ("--tls-cert-file", files["server.crt"], "--tls-key-file", files["server.key"])
    secure = start_redis(*cert_options, "--tls-ca-cert-file", files["ca.crt"], tls=True)
    defaults: dict[str, Any] = {
        "url": Secret(f"rediss://{secure.address}"),
        "tls_ca_file": files["ca.crt"],
        "tls_cert_file": str(certificates / "client.crt"),
        "tls_key_file": str(certificates / "client.key"),
    }
    variants: list[dict[str, Any]] = [
        {"url": Secret(f"rediss://{secure.address}?{option}"), "tls_ca_file": None}
        for option in ("ssl_cert_reqs=none", f"ssl_ca_certs={files['ca.crt']}")
    ]
    variants += [{}, {"url": Secret(f"redis://{secure.address}"), "tls": True}]
    for url in variants:
        async with open_redis(RedisSettings(**(defaults | url))) as cache:
            assert await cache.ping()
    for changes, remedy in (
        ({"tls_ca_file": None}, "cache.redis.tls_ca_file"),
        ({"tls_cert_file": None, "tls_key_file": None}, "cache.redis.tls"),
        ({"url": Secret(f"rediss://{server.address}")}, "cache.redis.tls"),
    ):
        bad_settings = RedisSettings(**(defaults | changes))
        await assert_refused(bad_settings)
        (finding,) = await problems(bad_settings)
        assert remedy in finding.remedy
    (plain,) = await problems(RedisSettings(url=Secret(f"redis://{secure.address}")))
    assert "cache.redis.tls" in plain.remedy
