"""Which requests need a token, depending on the settings."""

from collections.abc import AsyncIterator, Callable, Iterable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from kvcore.backends.authenticator import AuthenticatorFactory
from kvcore.config import ResolvedSettings, describe, resolve
from kvcore.errors import PluginError, SettingsError
from kvcore.hookspecs import hookimpl
from kvcore.node.auth.authentication import build_token_authenticator, check_exposure, explain_missing_tokens
from kvcore.node.auth.tokens import hash_token
from kvcore.node.runtime import open_node, open_worker
from kvcore.registry import PluginRegistry, load_plugins
from tests.support.fake_plugins import FakePlugin, FakeSettings

ENVIRONMENT = {
    "KVCORE_CACHE__BACKEND": "fake",
    "KVCORE_QUEUE__BACKEND": "fake",
    "KVCORE_STORE__BACKEND": "fake",
    "KVCORE_TOKEN": "kvc_secret",  # for clients: it is no setting
}


def token_toml(name: str, section: str = "auth.tokens") -> str:
    """Return a token as a file describes it; its text is kvc_<name>."""
    return f'[[{section}]]\nname = "{name}"\nsha256 = "{hash_token(f"kvc_{name}").hex()}"\nscopes = ["read"]\n'


class BadgePlugin(FakePlugin):
    """The fake backends, and a way to authenticate that notes its settings while it is open."""

    def __init__(self, name: str = "badge") -> None:
        super().__init__()
        self.name = name
        self.opened_with = ""

    @asynccontextmanager
    async def _open(self, settings: FakeSettings, on_error: Callable[[], None]) -> AsyncIterator[Any]:
        self.opened_with, self.on_error = settings.path, on_error
        yield self
        self.opened_with = ""

    async def authenticate(self, token: str) -> None:
        """Refuse every token."""

    @hookimpl
    def kvcore_authenticators(self) -> Iterable[AuthenticatorFactory]:
        return [AuthenticatorFactory(name=self.name, settings=FakeSettings, open=self._open)]


def plugins(plugin: BadgePlugin | None = None) -> PluginRegistry:
    """Load a plugin."""
    return load_plugins((), extra=[("plugin", plugin or BadgePlugin())])


@pytest.fixture(autouse=True)
def _working_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Run in a folder with a file of one token, and a file without any."""
    monkeypatch.chdir(tmp_path)
    Path("two.toml").write_text(token_toml("two", "tokens"), encoding="utf-8")
    Path("empty.toml").touch()


def resolve_settings(toml: str = "", **flags: str) -> ResolvedSettings:
    """Resolve settings; the flags are `host`, or settings below `auth`."""
    file = Path("given.toml")
    file.write_text(toml, encoding="utf-8")
    paths = {"http.host" if name == "host" else f"auth.{name}": text for name, text in flags.items()}
    return resolve(plugins(), file=file, environment=ENVIRONMENT, flags=paths)


@pytest.mark.parametrize(
    ("toml", "flags", "known"),
    [
        (token_toml("one"), {}, ["one"]),
        ("", {"file": "two.toml"}, ["two"]),
        (token_toml("one"), {"file": "two.toml", "mode": "tokens", "open_docs": "false"}, ["one", "two"]),
        ("", {}, None),
        ("", {"mode": "none", "open_docs": "false"}, None),
        (token_toml("one"), {"mode": "none"}, None),
    ],
)
async def test_tokens_are_required_if_any_are_configured(
    toml: str, flags: dict[str, str], known: list[str] | None
) -> None:
    """The mode `none` lets everybody in all the same."""
    tokens = build_token_authenticator(resolve_settings(toml, **flags))
    if tokens is None:
        assert known is None
        return
    grants = [await tokens.authenticate(text) for text in ("kvc_one", "kvc_two")]
    assert [grant.name for grant in grants if grant] == known


@pytest.mark.parametrize(
    "flags",
    [
        {"mode": "tokens"},
        {"file": "empty.toml"},
        {"file": "nowhere.toml"},
        *({name: "false"} for name in ("open_health", "open_metrics", "open_docs", "open_console")),
    ],
    ids=str,
)
async def test_a_node_that_would_need_tokens_does_not_open_without(flags: dict[str, str]) -> None:
    """A file whose last token was revoked never opens a node to everybody. The tiers are not opened before."""
    for open_instance in (open_node, open_worker):
        plugin = BadgePlugin()
        with pytest.raises(SettingsError, match="kvctl token create"):
            async with open_instance(resolve_settings(**flags), plugins(plugin)):
                pytest.fail("it must not open")
        assert plugin.log == []


async def test_a_plugin_can_authenticate() -> None:
    """It gets its settings, and is closed with the node or worker. The failures that it reports are counted."""
    settings = resolve_settings("[auth.badge]\npath = 'north'", mode="badge")
    for open_instance in (open_node, open_worker):
        plugin = BadgePlugin()
        async with open_instance(settings, plugins(plugin)) as instance:
            assert instance.authenticator is not None
            assert plugin.opened_with == "north"
            plugin.on_error()
            assert instance.metrics.registry.get_sample_value("kvcore_auth_file_errors_total") == 1
        assert plugin.opened_with == ""


def test_a_plugin_replaces_the_tokens_of_kvcore() -> None:
    """It would not look at them, so they must not be configured with it. An unknown mode is refused."""
    with pytest.raises(SettingsError, match=r"auth\.file"):
        resolve_settings(mode="badge", file="two.toml")
    with pytest.raises(SettingsError, match=r"auth\.tokens"):
        resolve_settings(token_toml("one"), mode="badge")
    with pytest.raises(PluginError, match=r"'bagde'.*badge"):
        resolve_settings(mode="bagde")


@pytest.mark.parametrize("name", ["none", "tokens", "mode", "file"])
def test_a_plugin_cannot_redefine_a_mode_or_setting(name: str) -> None:
    """`auth.mode = "none"` always means the same."""
    registry = plugins(BadgePlugin(name))
    describe(registry)
    with pytest.raises(PluginError, match=f"'{name}' is reserved"):
        registry.refuse_broken()


@pytest.mark.parametrize(
    "host",
    ["0.0.0.0", "::", "10.0.0.1", "example", "localhost.example", "::ffff:1.2.3.4"],  # noqa: S104 - it does not open
)
async def test_a_node_without_tokens_does_not_listen_to_other_machines(host: str) -> None:
    """Tokens, or an explicit mode `none`, allow it."""
    with pytest.raises(SettingsError, match=r"http\.host.*kvctl token create.*auth\.mode"):
        async with open_node(resolve_settings(host=host), plugins()):
            pytest.fail("it must not open")
    for settings in (
        resolve_settings(host=host, mode="none"),
        resolve_settings(host=host, file="two.toml"),
        resolve_settings(token_toml("one"), host=host),
    ):
        check_exposure(settings)


def test_a_node_without_tokens_listens_to_its_own_machine() -> None:
    """Every loopback address is accepted."""
    for host in ("127.0.0.1", "127.1.2.3", "::1", "localhost", "LOCALHOST"):
        check_exposure(resolve_settings(host=host))


def test_a_missing_token_file_is_named_with_its_setting() -> None:
    """The operator must know where the path comes from."""
    with pytest.raises(SettingsError, match=r"auth\.file = 'nowhere\.toml' \(.+\): the file does not exist"):
        build_token_authenticator(resolve_settings(file="nowhere.toml"))


@pytest.mark.parametrize("mode", [None, "none"])
def test_the_remedy_for_missing_tokens_removes_the_mode_none(mode: str | None) -> None:
    """With that mode, the node would ignore the new token file."""
    assert ("remove auth.mode" in explain_missing_tokens(mode)) == (mode == "none")
