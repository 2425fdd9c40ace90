"""Warnings of certificates and tokens that expire soon."""

import asyncio
import os
import ssl
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any

import certifi
import msgspec
import pytest

from kvcore.config import ResolvedSettings, resolve_mapping
from kvcore.model import to_unix_ms
from kvcore.node import expiry
from kvcore.node.admin.doctor import examine
from kvcore.node.auth.rate_limit import RateLimit
from kvcore.node.auth.token_row import TokenRecord
from kvcore.node.auth.tokens import TokenAuthenticator
from kvcore.node.instance import Instance
from kvcore.node.metrics.families import Metrics
from kvcore.node.runtime import open_node, open_worker
from kvcore.registry import load_plugins
from tests.support.certificates import issue_dated, replace_file
from tests.support.tokens import hash_token

NEXT_CHECK_S = 11
DAY_S = 86_400
SERVERS = {"cache": {"backend": "redis"}, "queue": {"backend": "rabbitmq"}, "store": {"backend": "postgres"}}


def make_pem(*lifetimes: tuple[float, float]) -> bytes:
    """Return certificates, each given by its age and the time that it has left, in days."""
    return b"".join(issue_dated(*lifetime).cert_chain_pems[0].bytes() for lifetime in lifetimes)


def resolve_settings(**tables: Any) -> ResolvedSettings:
    """Return the settings of a node in memory, with these changes."""
    return resolve_mapping(load_plugins(), {"profile": "memory", **tables})


def get_count(metrics: Metrics, kind: str) -> float | None:
    """Return how many certificates or tokens the metrics count as expiring."""
    return metrics.registry.get_sample_value("kvcore_expiring", {"kind": kind})


def in_days(days: float) -> datetime:
    """Return the time that is this many days ahead."""
    return datetime.now(UTC) + timedelta(days=days)


def make_token(name: str, days_left: float) -> dict[str, Any]:
    """Return a token of the configuration. Its secret is its name."""
    return {"name": name, "sha256": hash_token(name).hex(), "scopes": ["read"], "expires": in_days(days_left)}


@asynccontextmanager
async def watching(resolved: ResolvedSettings, authenticator: object = None) -> AsyncIterator[Metrics]:
    """Run only the task for the warnings, and yield its metrics after the first check."""
    metrics = Metrics()
    async with asyncio.TaskGroup() as group:
        task = group.create_task(expiry.watch_expiry(resolved, metrics, authenticator))
        await asyncio.sleep(0)
        yield metrics
        task.cancel()


@pytest.mark.parametrize(
    ("setting", "lifetimes", "verb"),
    [
        ("tls_cert_file", [(3000, 31)], None),
        ("tls_cert_file", [(3000, 29)], "expires"),
        ("tls_cert_file", [(370, 27)], None),
        ("tls_cert_file", [(371, 26)], "expires"),
        ("tls_cert_file", [(83.9, 6.1)], None),
        ("tls_cert_file", [(84.1, 5.9)], "expires"),
        ("tls_cert_file", [(0.9, 0.1)], None),
        ("tls_cert_file", [(0.95, 0.05)], "expires"),
        ("tls_cert_file", [(900, -500)], "expired"),
        ("tls_cert_file", [(1, 396), (3000, 5)], "expires"),
        ("tls_cert_file", [(0.1, 0.9), (1820, 5)], "expires"),
        ("tls_cert_file", [(0.1, 0.9), (25, 5)], None),
        ("tls_cert_file", [(392, 5), (3000, -1)], "expired"),
        ("tls_ca_file", [(83, 7)], None),
        ("tls_ca_file", [(3000, 5)], "expires"),
        ("tls_ca_file", [(3000, -5), (1, 3000), (3000, 5)], None),
        ("tls_client_ca_file", [(3000, -5), (3000, 5)], "expires"),
        ("tls_client_ca_file", [(3000, 5), (1, 3000)], None),
    ],
)
def test_the_last_fifteenth_of_a_certificate_has_a_warning(
    tmp_path: Path, setting: str, lifetimes: list[tuple[float, float]], verb: str | None
) -> None:
    """The notice is at most 30 days. Each certificate of a chain counts, but only the latest of the authorities."""
    file = tmp_path / "file.crt"
    file.write_bytes(make_pem(*lifetimes))
    table = msgspec.defstruct("Table", [(setting, Path)])(file)
    resolved = msgspec.structs.replace(resolve_settings(), plugins={"any": table})

    warnings = [warning.partition(" at ")[0] for warning in expiry.check_certificates(resolved, set())]

    assert warnings == ([f"the certificate in {file} {verb}"] if verb else [])


def test_each_setting_of_the_bundled_plugins_is_watched(tmp_path: Path) -> None:
    """This includes the node's own certificate, and the authority of its clients."""

    def write_files(table: str, *names: str) -> dict[str, str]:
        files = {f"tls_{name}_file": tmp_path / f"{table}-{name}" for name in names}
        for file in files.values():
            file.write_bytes(make_pem((392, 5)))
        return {"tls_key_file": "key"} | {setting: str(file) for setting, file in files.items()}

    tiers = {kind: {**tier, tier["backend"]: write_files(kind, "cert", "ca")} for kind, tier in SERVERS.items()}
    resolved = resolve_settings(http=write_files("http", "cert", "client_ca"), **tiers)

    named_files = {Path(warning.split()[3]) for warning in expiry.check_certificates(resolved, set())}

    assert len(named_files) == 8
    assert named_files == set(tmp_path.iterdir())


@pytest.mark.parametrize("open_process", [open_node, open_worker])
async def test_a_renewal_ends_the_warning_of_a_healthy_process(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, open_process: Any
) -> None:
    """The file may also have the key. The log names the file and the date, and the health names nothing."""
    file = tmp_path / "own.pem"
    file.write_bytes(issue_dated(398, -1).private_key_and_cert_chain_pem.bytes())

    process: Instance
    async with open_process(resolve_settings(http={"tls_cert_file": str(file)}), load_plugins()) as process:
        await asyncio.sleep(NEXT_CHECK_S)
        health = await process.health()
        assert get_count(process.metrics, "certificate") == 1
        assert f"{file} expired at {in_days(-1).year}-" in caplog.text
        assert health.status == "healthy"
        assert "own.pem" not in repr(health)

        replace_file(file, make_pem((0, 397)))
        await asyncio.sleep(NEXT_CHECK_S)
        assert get_count(process.metrics, "certificate") == 0


async def test_the_log_has_one_line_each_day(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A file that two settings name counts once."""
    monkeypatch.setattr(expiry, "RateLimit", partial(RateLimit, clock=asyncio.get_running_loop().time))
    monkeypatch.setattr(expiry, "_INTERVAL_S", 600)
    file = tmp_path / "own.crt"
    file.write_bytes(make_pem((392, 5)))

    async with watching(resolve_settings(http={"tls_cert_file": str(file), "tls_client_ca_file": str(file)})):
        await asyncio.sleep(DAY_S - 60)
        assert len(caplog.messages) == 1
        await asyncio.sleep(DAY_S)
        assert len(caplog.messages) == 2


@pytest.mark.parametrize("cause", ["pipe", "unknown version", "damaged key", "no library"])
async def test_dates_that_cannot_be_read_are_logged_once(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch, cause: str
) -> None:
    """The line quotes nothing from the file."""
    file = tmp_path / "own.crt"
    pem = make_pem((392, 5))
    if cause == "pipe":
        os.mkfifo(file)
    elif cause == "unknown version":
        der = ssl.PEM_cert_to_DER_cert(pem.decode()).replace(b"\xa0\x03\x02\x01\x02", b"\xa0\x03\x02\x01\x03", 1)
        file.write_text(ssl.DER_cert_to_PEM_cert(der))
        ssl.create_default_context(cafile=file)  # OpenSSL accepts it
    elif cause == "damaged key":
        file.write_bytes(pem + b"-----BEGIN PRIVATE KEY-----\nZqSecret\n\nAAAA\n-----END PRIVATE KEY-----\n")
    else:
        file.write_bytes(pem)
        monkeypatch.setitem(sys.modules, "cryptography", None)

    async with watching(resolve_settings(http={"tls_cert_file": str(file)})) as metrics:
        await asyncio.sleep(3 * NEXT_CHECK_S)

    (line,) = caplog.messages
    assert line.startswith(f"cannot read the dates in {file}")
    assert "ZqSecret" not in line
    assert get_count(metrics, "certificate") == 0


@pytest.mark.parametrize("value", [certifi.where(), "system", "Zq" * 3000])
def test_public_authorities_and_values_that_are_no_files_cause_no_line(
    caplog: pytest.LogCaptureFixture, value: str
) -> None:
    """A value that is no file may be a key that was pasted into the setting."""
    resolved = resolve_settings(store={"backend": "postgres", "postgres": {"tls_ca_file": value}})

    assert list(expiry.check_certificates(resolved, set())) == []
    assert caplog.messages == []


async def test_the_doctor_names_the_file_in_a_warning(tmp_path: Path) -> None:
    """An error would change the exit code."""
    file = tmp_path / "own.crt"
    file.write_bytes(make_pem((398, -1)))

    *_, machine = await examine(resolve_settings(http={"tls_cert_file": str(file)}), load_plugins())

    (finding,) = machine.findings
    assert finding.level == "warning"
    assert f"{file} expired" in finding.summary


@pytest.mark.parametrize(
    ("name", "age_days", "days_left", "count"),
    [
        ("shop", 82.9, 7.1, 0),
        ("shop", 83.1, 6.9, 1),
        ("shop", 90, -0.1, 0),
        ("shop", 0, 0.1, 0),
        ("shop", 6, 1.9, 0),
        ("shop", 8, 2, 1),
        ("operator", 88, 2, 0),
    ],
)
async def test_the_last_week_of_a_stored_token_has_a_warning(
    name: str, age_days: float, days_left: float, count: int
) -> None:
    """A token has none if it has expired, is meant to be short, or is ignored because a local token has its name."""
    resolved = resolve_settings(auth={"tokens": [make_token("operator", 100)]})
    authenticator = TokenAuthenticator(resolved.settings.auth.tokens)
    times = to_unix_ms(in_days(days_left)), to_unix_ms(in_days(-age_days))
    authenticator.set_stored((TokenRecord(name, bytes(32), ("read",), ("",), *times),))

    async with watching(resolved, authenticator) as metrics:
        assert get_count(metrics, "token") == count


async def test_a_node_warns_of_local_tokens_until_they_are_revoked(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The tokens of the file and of the configuration count, although no request uses them."""
    monkeypatch.setattr("kvcore.system.reloading._INTERVAL_S", 0.0)
    file = tmp_path / "tokens.toml"
    file.write_text(
        f'[[tokens]]\nname = "shop"\nsha256 = "{"0" * 64}"\nscopes = ["read"]\nexpires = {in_days(2).isoformat()}\n'
    )
    resolved = resolve_settings(auth={"file": str(file), "tokens": [make_token("operator", 3)]})

    async with open_node(resolved, load_plugins()) as node:
        await asyncio.sleep(NEXT_CHECK_S)
        assert get_count(node.metrics, "token") == 2
        assert caplog.text.count("the token 'shop' expires at") == 1
        assert (await node.health()).status == "healthy"

        file.write_text("")
        await asyncio.sleep(NEXT_CHECK_S)
        assert get_count(node.metrics, "token") == 1


@pytest.mark.slow
def test_a_node_without_certificates_does_not_import_cryptography() -> None:
    """The library would cost each process its memory."""
    code = """if True:
        import asyncio, sys
        from kvcore.config import resolve_mapping
        from kvcore.node.expiry import check_certificates
        from kvcore.node.runtime import open_node
        from kvcore.registry import load_plugins

        async def main():
            resolved = resolve_mapping(plugins := load_plugins(), {"profile": "memory"})
            async with open_node(resolved, plugins):
                assert list(check_certificates(resolved, set())) == []
                assert "cryptography" not in sys.modules

        asyncio.run(main())
    """
    subprocess.run([sys.executable, "-c", code], check=True, timeout=60)
