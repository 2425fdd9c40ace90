"""A node with the port and four tokens, and connections to it."""

from collections.abc import Iterator
from contextlib import ExitStack, nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import httpx
import pytest

from deploy.servers.ports import free_port
from kvcore.plugin import (
    BackendFactory,
    Capability,
    ProposedWrite,
    RefusedByPluginError,
    hookimpl,
)
from tests.plugins.resp.wire import Connect, Wire, write_tokens
from tests.support.fake_plugins import FakeSettings
from tests.support.fakes import FakeStore


class LocalStore(FakeStore):
    """No other node uses it, so the node has a cache in memory."""

    capabilities = FakeStore.capabilities - {Capability.SHARED}


@pytest.fixture
def tables() -> dict[str, Any]:
    """Provide the default for `with_settings`."""
    return {}


@pytest.fixture
def store() -> FakeStore:
    """Provide the store for `on_fake_store`."""
    return LocalStore()


@pytest.fixture
def kvcore_plugins(store: FakeStore, tables: dict[str, Any]) -> dict[str, object]:
    """Add the fake store, together with a check that refuses the value `bad` and keys outside of `redis/`."""

    def check(write: ProposedWrite) -> None:
        if write.value == b"bad" or not write.key.startswith("redis/"):
            raise RefusedByPluginError("bad\r\nvalue")

    factory = BackendFactory[Any](
        name="fake", backend=LocalStore, settings=FakeSettings, open=lambda _: nullcontext(store)
    )
    plugin = SimpleNamespace(kvcore_stores=hookimpl(lambda: [factory]), kvcore_check_write=hookimpl(lambda: check))
    return {"fake": plugin} if "store" in tables else {}


@pytest.fixture
def kvcore_config(tmp_path: Path, tables: dict[str, Any]) -> dict[str, Any]:
    """Configure a node with the port, and four tokens."""
    file = write_tokens(
        tmp_path / "tokens.toml",
        root=(["read", "write", "admin"], ""),
        shop=(["read", "write"], "redis/0/shop:"),
        reader=(["read"], "redis/"),
        writer=(["write"], "redis/"),
    )
    resp = {"port": free_port(), **tables.get("plugins", {}).get("resp", {})}
    return {"auth": {"file": file}, **tables, "plugins": {"resp": resp}}


@pytest.fixture
def connect(kvcore_url: str, kvcore_config: dict[str, Any]) -> Iterator[Connect]:
    """Provide a function that opens a connection, and sends a token if it gets one."""
    with ExitStack() as stack:

        def open_connection(token: str = "") -> Wire:
            wire = stack.enter_context(Wire(kvcore_config["plugins"]["resp"]["port"]))
            if token:
                assert wire("AUTH", token) == "+OK"
            return wire

        yield open_connection


@pytest.fixture
def redis(connect: Connect) -> Wire:
    """Provide a connection that may do everything."""
    return connect("root")


@pytest.fixture
def http(kvcore_url: str) -> Iterator[httpx.Client]:
    """Provide an HTTP client that may do everything."""
    with httpx.Client(base_url=kvcore_url, auth=("", "root"), trust_env=False, verify=False) as client:  # noqa: S501 - no TLS
        yield client
