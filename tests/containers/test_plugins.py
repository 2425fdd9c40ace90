"""Plugins in the containers, with the steps of docs/extend/deploy-plugins.md."""

import secrets
from collections.abc import Iterator
from pathlib import Path

import pytest

from deploy.servers.process import wait_until
from tests.containers.stack import Stack

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1800)]

_PROJECT = """
[project]
name = "kvcore-orders"
version = "1"
dependencies = ["kvcore[server]"]
optional-dependencies = {sizes = ["humanize"]}
entry-points = {"kvcore.plugins" = {orders = "kvcore_orders"}}
"""
_MODULE = """
import humanize
import msgspec
from litestar import get
from kvcore.plugin import Secret, hookimpl

class Settings(msgspec.Struct):
    api_key: Secret

@hookimpl
def kvcore_settings():
    return Settings

@hookimpl
def kvcore_routes(plugin_settings):
    @get("/orders")
    async def orders() -> list[str]:
        return [humanize.naturalsize(1000), plugin_settings.api_key.reveal()]

    return [orders]
"""
_SETTINGS = """
[plugins.audit]
prefix = "config/"

[plugins.orders]
api_key_file = "/run/secrets/orders_api_key"
"""
_COMMIT = "git -c user.name=test -c user.email=test@example.com commit --quiet --message=change"


@pytest.fixture
def clone(tmp_path: Path) -> Iterator[Stack]:
    """Provide a clone that has not been started, with the plugin `orders` in extra-packages."""
    stack = Stack(tmp_path, project="kvcore-plugins", network="172.30.81")
    stack.check(f"echo KVCORE_DATABASE={stack.database} >>.env; git init --quiet; git add .; {_COMMIT}")

    plugin = stack.folder / "extra-packages/orders"
    plugin.mkdir(mode=0o700)
    (plugin / "pyproject.toml").write_text(_PROJECT)
    (plugin / "kvcore_orders.py").write_text(_MODULE)

    yield stack
    stack.run("./start.sh production down --volumes")


def _check_plugins(stack: Stack, api_key: str) -> None:
    """Check that `audit` records a change, and that `orders` has its library and its secret."""
    key = f"config/{secrets.token_hex()}"
    with stack.client() as client:
        assert client.get("/orders").json() == ["1.0 kB", api_key]

        client.put(f"/kv/{key}", content="1").raise_for_status()
        wait_until(lambda: key in client.get("/audit").text, timeout_s=60, what="the change is recorded")


def test_plugins_survive_an_update_and_a_restore(clone: Stack) -> None:
    """Compose alone installs them too. Their secret is in neither Git nor the image, and comes back with a backup."""
    api_key = secrets.token_hex()
    packages = "examples/audit extra-packages/orders[sizes] humanize>=4,<99"
    (clone.folder.parent / "api-key").write_text(api_key)
    clone.check(f"""
        echo 'EXTRA_PACKAGES="{packages}"' >>.env
        echo '{_SETTINGS}' >>deploy/compose/kvcore.toml
        docker compose build migrate
        docker compose run --rm -T setup sh -c 'cat > /secrets/kvcore/orders_api_key' <../api-key
        docker compose up -d
    """)
    assert "kvcore-orders" in clone.run_in("api-1", "kvctl plugins --json")
    assert clone.check("git status --short") == "M deploy/compose/kvcore.toml"
    search = f"grep -rls {api_key} /etc /opt /run /var"
    assert clone.run(f"docker run --rm --user 0 --entrypoint env kvcore-stack:kvcore-plugins {search}").stdout == ""

    clone.check(f"""
        git clone --quiet . ../upstream
        (cd ../upstream; echo 'PULLED = True' >>kvcore/__init__.py; git add .; {_COMMIT})
        git pull --quiet --autostash ../upstream
    """)
    # The script saves a variable from the environment, and the restore below reads it from .env.
    result = clone.run("./start.sh production", EXTRA_PACKAGES=packages, KVCORE_CACHE__TTL_S="60")
    assert result.returncode == 0, result.stderr[-4000:]
    assert result.stderr.splitlines()[-2].strip() == "KVCORE_CACHE__TTL_S"
    assert clone.run_in("api-3", "python -c 'import kvcore; print(kvcore.PULLED)'") == "True"
    clone.output = result.stdout
    _check_plugins(clone, api_key)

    clone.check("./start.sh production backup ../backup; ./start.sh production down --volumes")
    clone.start("restore", "../backup")
    _check_plugins(clone, api_key)


@pytest.mark.parametrize(
    "requirements",
    [
        '[project]\nname = "kvcore-orders"\nversion = "1"\ndependencies = ["kvcore>=99"]\n',
        '[build-system]\nrequires = ["setuptools", "kvcore>=99"]\n',
    ],
    ids=["to run", "to build"],
)
def test_a_plugin_gets_no_other_kvcore(clone: Stack, requirements: str) -> None:
    """If a plugin requires another version, pip reports a conflict with this one, and does not ask a registry."""
    (clone.folder / "extra-packages/orders/pyproject.toml").write_text(requirements)

    result = clone.run("docker compose --progress plain build migrate 2>&1", EXTRA_PACKAGES="extra-packages/orders")

    assert result.returncode != 0
    assert "ResolutionImpossible" in result.stdout, result.stdout[-4000:]
