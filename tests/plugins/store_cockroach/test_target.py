"""URLs, and how they combine with the other settings."""

import os
import pwd
import subprocess
import sys
import traceback
from pathlib import Path
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from kvcore.errors import SettingsError
from kvcore.system.secret import Secret
from kvcore_store_cockroach import CockroachSettings, PostgresSettings
from kvcore_store_cockroach.connection import connect
from kvcore_store_cockroach.doctor import diagnose
from kvcore_store_cockroach.target import Target
from tests.plugins.store_cockroach.calls import local_only, postgresql_only


@pytest.mark.parametrize(
    ("url", "servers"),
    [
        ("postgres://me@db/shop", ["db 5432"]),
        ("cockroachdb://me@db/shop\n", ["db 26257"]),
        ("postgresql://a:1,b,[::1]:3/shop", ["a 1", "b 5432", "::1 3"]),
        ("postgres:///shop?host=a,b&port=7&user=me@example", ["a 7", "b 7"]),
        ("postgres://%2Frun%2Fpostgresql/shop", ["/run/postgresql 5432"]),
        ("postgres://me@/shop?host=/cloudsql/project:region:name", ["/cloudsql/project:region:name 5432"]),
        ("postgres:///shop", ["other 5432"]),
    ],
)
def test_a_url_names_the_servers(url: str, servers: list[str]) -> None:
    """The default port is that of the scheme."""
    target = Target.from_settings(CockroachSettings(url=Secret(url), hosts=("other",)))
    assert ["{host} {port}".format_map(target.parameters_for(host)) for host in target.hosts] == servers


def test_other_settings_fill_in_what_the_url_lacks() -> None:
    """The parameters of the URL reach the driver."""
    url = Secret("postgres://m%40e@db/shop?sslmode=verify-ca&channel_binding=require&connect_timeout=9")
    target = Target.from_settings(
        PostgresSettings(url=url, username="other", password=Secret("word"), tls_ca_file="ca.crt")
    )
    names = ("user", "password", "dbname", "sslmode", "sslrootcert", "channel_binding")
    assert [target.parameters[name] for name in names] == ["m@e", "word", "shop", "verify-ca", "ca.crt", "require"]
    assert target.timeout_s == 9


@pytest.mark.parametrize(
    "url",
    [
        "hunter2",
        "mysql://me:hunter2@db",
        "postgres://me:a@hunter2@db",
        "postgres://me:a?@hunter2@db",
        "postgres://me:1/hunter2@db",
        "postgres://me:%hunter2@db",
        "postgres://me:hunter2/shop",
        "postgres://me:hunter2@[::1",
        "postgres://db?hunter2=1",
    ],
)
async def test_a_wrong_url_is_refused_without_its_password(url: str) -> None:
    """Neither the traceback nor the doctor shows it."""
    settings = PostgresSettings(url=Secret(url))
    with pytest.raises(SettingsError, match=r"store\.postgres\.url") as caught:
        Target.from_settings(settings)
    assert "hunter2" not in str([traceback.format_exception(caught.value), await diagnose(settings)])


@pytest.mark.parametrize("query", ["", "?pgbouncer=true", "?connect_timeout=3", "?schema=public&pgbouncer=true"])
def test_a_url_without_a_host_and_with_hints_for_other_clients(query: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """It means the local socket, and keeps the TLS settings of the environment."""
    monkeypatch.delenv("PGHOST", raising=False)
    monkeypatch.setenv("PGSSLMODE", "verify-full")
    monkeypatch.setenv("PGSSLROOTCERT", "ca.pem")
    target = Target.from_settings(PostgresSettings(url=Secret(f"postgres:///shop{query}")))
    assert target.hosts[0].startswith("/")
    assert [target.parameters[name] for name in ("dbname", "sslmode", "sslrootcert")] == [
        "shop",
        "verify-full",
        "ca.pem",
    ]


@pytest.mark.parametrize(
    ("variable", "account_home", "is_replaced"),
    [
        ("/locked", "/open", True),
        ("/open", "/locked", False),
        ("", "/locked", True),
        (None, "/locked", True),
        (None, None, False),
    ],
)
def test_the_home_folder_is_found_as_libpq_finds_it(
    monkeypatch: pytest.MonkeyPatch, variable: str | None, account_home: str | None, is_replaced: bool
) -> None:
    """HOME comes before the account, which may not exist. Only a locked folder replaces the default certificate."""

    def stat(path: Path, *, follow_symlinks: bool = True) -> os.stat_result:
        if path.is_relative_to("/locked"):  # no real folder is locked for root
            raise PermissionError
        return os.stat(path, follow_symlinks=follow_symlinks)  # noqa: PTH116 - `Path.stat` is this function

    accounts = {os.geteuid(): SimpleNamespace(pw_dir=account_home)} if account_home else {}
    with monkeypatch.context() as patch:
        patch.setattr(Path, "stat", stat)
        patch.setattr(pwd, "getpwuid", accounts.__getitem__)
        patch.setattr(os, "environ", {} if variable is None else {"HOME": variable})
        target = Target.from_settings(PostgresSettings())

    assert bool(target.parameters["sslcert"]) == is_replaced


def test_settings_are_checked_without_the_accounts_of_unix() -> None:
    """`kvctl config show` does that on Windows too."""
    program = """
import sys
sys.modules["pwd"] = None
from kvcore_store_cockroach import PostgresSettings, target
target.Target.from_settings(PostgresSettings())
"""
    subprocess.run([sys.executable, "-c", program], check=True)


@postgresql_only
@local_only
async def test_parameters_take_effect_on_the_server(shared_db: CockroachSettings) -> None:
    """This includes those that kvcore applies instead of libpq."""
    query = "schema=shop&pgbouncer=true&fallback_application_name=a+b&options=-c%20work_mem%3D7MB"
    settings = replace(shared_db, url=Secret(f"postgres:///?{query}&target_session_attrs=read-write"))
    async with await connect(settings, settings.hosts[0]) as connection:
        assert connection.schema == "shop"
        assert connection.is_behind_pooler is True
        assert await connection.run_script("SHOW application_name; SHOW work_mem") == [[("a+b",)], [("7MB",)]]
