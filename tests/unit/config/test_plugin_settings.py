"""The tables in `[plugins]` work like all other settings."""

import os
from dataclasses import dataclass
from decimal import Decimal
from ipaddress import IPv4Address
from pathlib import Path
from types import SimpleNamespace
from typing import Any, ClassVar, Generic, NotRequired, TypedDict, TypeVar

import msgspec
import pytest

from kvcore.config import ResolvedSettings, describe, resolve, resolve_mapping
from kvcore.errors import PluginError
from kvcore.plugin import AuthenticatorFactory, Secret, SettingsError, hookimpl, load_plugin_settings
from kvcore.registry import PluginRegistry, load_plugins
from kvcore.system.secret import redact, redact_all
from tests.support.fake_plugins import FakePlugin
from tests.support.fakes import FakeCache
from tests.support.kvctl import kvctl


class HookSettings(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """Settings with one required field."""

    url: str
    retries: int = 3
    token: Secret | None = None
    headers: dict[str, Secret] = {}


class Defaults(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """Settings without a required field."""

    size: int = 1


def load(seen: dict[str, object]) -> PluginRegistry:
    """Load two plugins that record the settings that their hooks get."""

    def build(name: str, struct: type) -> tuple[str, object]:
        return name, SimpleNamespace(
            kvcore_settings=hookimpl(lambda: struct),
            kvcore_routes=hookimpl(lambda plugin_settings: seen.update({name: plugin_settings})),
        )

    return load_plugins(extra=[build("web-hook", HookSettings), build("other", Defaults)])


def test_each_plugin_gets_its_own_settings_from_all_sources(tmp_path: Path) -> None:
    """Secrets can come from files, also in a dict, and are hidden."""
    (secret := tmp_path / "secret").write_text("from-a-file\n")
    file = tmp_path / "kvcore.toml"
    file.write_text(
        f'[plugins.web_hook]\nurl = "u"\ntoken_file = "{secret}"\nheaders = {{A = "x-1", b_file = "{secret}"}}'
    )
    seen: dict[str, object] = {}
    plugins = load(seen)
    resolved = resolve(plugins, file=file, environment={"KVCORE_PLUGINS__WEB_HOOK__RETRIES": "5"})
    plugins.collect("kvcore_routes", resolved)
    token = Secret("from-a-file")
    expected = HookSettings(url="u", retries=5, token=token, headers={"A": Secret("x-1"), "b": token})
    assert seen == {"web-hook": expected, "other": Defaults()}
    shown = resolved.flatten()
    assert shown["plugins.web_hook.headers"] == {"A": "******", "b": "******"}
    assert shown["plugins.web_hook.token"] == "******"
    assert str(file) in resolved.sources["plugins.web_hook.headers"]
    assert "plugins.web_hook.token_file" in {setting.path for setting in describe(plugins)}


@pytest.mark.parametrize(
    ("name", "value", "token"),
    [
        ("headers", '{"A": "in-json-4711"}', "in-json-4711"),
        ("token", "https://hooks.example/T1/in-path-4711", "T1/in-path-4711"),
        ("token", "https://hooks.example?key=in-query-4711", "key=in-query-4711"),
    ],
)
def test_messages_do_not_show_a_secret_of_a_plugin(name: str, value: str, token: str) -> None:
    """The errors of HTTP clients quote URLs and headers, and kvcore logs the errors of a plugin."""
    resolve(
        load({}), environment={"KVCORE_PLUGINS__WEB_HOOK__URL": "u", f"KVCORE_PLUGINS__WEB_HOOK__{name.upper()}": value}
    )
    assert redact(f"404 for '{value}'") == f"404 for '{value.replace(token, '******')}'"


def test_a_plugin_with_a_required_setting_is_off_without_its_table() -> None:
    """Its hooks are not called."""
    seen: dict[str, object] = {}
    plugins = load(seen)
    plugins.collect("kvcore_routes", resolve_mapping(plugins, {}))
    assert list(seen) == ["other"]


@pytest.mark.parametrize(
    ("table", "message"),
    [
        ({}, "plugins.web_hook.*`url`"),
        ({"url": "u", "retry": 1}, "did you mean 'retries'"),
        ({"url": "u", "headers": {"a": 1}}, "plugins.web_hook.headers.a"),
    ],
)
def test_an_error_names_the_setting(table: dict[str, object], message: str) -> None:
    """An empty table lacks the required setting."""
    with pytest.raises(SettingsError, match=message):
        resolve_mapping(load({}), {"plugins": {"web_hook": table}})


@pytest.mark.parametrize(
    ("table", "message"),
    [
        ("acme", r"plugins.acme [^;]*is broken; [^;]*'acme'[^;]*is broken"),
        ("no_hooks", r"plugins.no_hooks .*'no-hooks' has no settings"),
        ("missing", r"plugins.missing: .*install its plugin"),
    ],
)
def test_the_table_of_a_missing_or_broken_plugin_is_an_error(table: str, message: str) -> None:
    """The node must not run without a plugin that the operator has configured."""
    broken = SimpleNamespace(kvcore_unknown=hookimpl(lambda: None))
    plugins = load_plugins(extra=[("acme", broken), ("no-hooks", SimpleNamespace())])
    with pytest.raises(PluginError, match=message):
        resolve_mapping(plugins, {"plugins": {table: {"size": 1}}})


def test_a_command_loads_the_settings_of_its_plugin(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """If the plugin is off, the error names its table."""
    monkeypatch.setattr("kvcore.cli.settings.load_plugins", lambda: load({}))
    (file := tmp_path / "kvcore.toml").touch()
    with pytest.raises(SettingsError, match=r"\[plugins.web_hook\]"):
        load_plugin_settings(HookSettings, file)
    file.write_text('plugins.web_hook.url = "u"')
    assert load_plugin_settings(HookSettings, file).url == "u"


T = TypeVar("T")


class Hook(msgspec.Struct, frozen=True, rename="camel"):
    """An item of a list, which does not forbid unknown fields."""

    api_token: Secret | None = None
    retries: int = 3

    def __post_init__(self) -> None:
        if self.retries > 9:
            raise ValueError("too many retries")
        _ = 1 / self.retries


class Pair(msgspec.Struct, Generic[T], frozen=True, array_like=True):  # noqa: UP046 - applications still write this
    """A generic Struct that can be given as a list."""

    first: T
    second: T


@dataclass(frozen=True)
class Range:
    """A record that is no Struct."""

    unit: ClassVar[str] = "m"
    low: int = 0
    high: int = 0


class Labels(TypedDict):
    """Another such record."""

    team: str
    zone: NotRequired[int]


class Server(msgspec.Struct):
    """A Struct that derives a member."""

    port: int = 25
    url: str = ""

    def __post_init__(self) -> None:
        self.url = self.url or f"mail:{self.port}"


class Mail(msgspec.Struct, tag=True):
    """A class of a union."""

    pair: Pair[int] = Pair(1, 1)


class Chat(msgspec.Struct, tag=True):
    """Another class of that union, whose field has the same name."""

    pair: Pair[int] = Pair(2, 2)


type Maybe[Value] = Value | None
type Table[Key, Value] = dict[Key, Value]


class Various(msgspec.Struct, frozen=True, kw_only=True):
    """The settings that the generated Structs lack."""

    hooks: list[Hook] = []
    hook: Hook = Hook(retries=5)
    pair: Pair[int] = Pair(1, 2)
    range: Range = Range(1, 2)
    labels: Labels | None = None
    names: dict[int, str] = {}
    address: IPv4Address | None = None
    server: Server = msgspec.field(default_factory=Server)
    sink: Mail | Chat = msgspec.field(default_factory=Mail)
    prices: dict[str, Decimal] = {}
    text: str = ""
    key: Secret | None = None
    key_file: Path | None = None
    password: Maybe[Secret] = None
    passwords: Table[int, Secret] = {}


@pytest.fixture
def resolve_various(tmp_path: Path) -> Any:
    """Provide a function that resolves the table of a plugin with `Various`, and variables and flags for it."""
    plugins = load_plugins(extra=[("various", SimpleNamespace(kvcore_settings=hookimpl(lambda: Various)))])
    (tmp_path / "token").write_text("from-a-file")

    def run(toml: str = "", variables: dict[str, str] | None = None, **flags: str) -> ResolvedSettings:
        file = tmp_path / "kvcore.toml"
        file.write_text("[plugins.various]\n" + toml.replace("FOLDER", str(tmp_path)))
        environment = {f"KVCORE_PLUGINS__VARIOUS__{name}": text for name, text in (variables or {}).items()}
        paths = {f"plugins.various.{name.replace('__', '.')}": text for name, text in flags.items()}
        return resolve(plugins, file=file, environment=environment, flags=paths)

    return run


@pytest.mark.parametrize(
    ("toml", "expected"),
    [
        ('hooks = [{api_token_file = "FOLDER/token"}]', Various(hooks=[Hook(Secret("from-a-file"))])),
        ('hooks = [{apiToken = "t"}]', Various(hooks=[Hook(Secret("t"))])),
        ("pair.second = 7", Various(pair=Pair(1, 7))),
        ("server.port = 9", Various(server=Server(9, "mail:9"))),
        ('sink = {type = "Chat", pair.second = 7}', Various(sink=Chat(Pair(2, 7)))),
        ("pair = [3, 4]", Various(pair=Pair(3, 4))),
        ("range.high = 7", Various(range=Range(1, 7))),
        ('labels = {team = "a", zone = 1}', Various(labels={"team": "a", "zone": 1})),
        ('names.404 = "gone"', Various(names={404: "gone"})),
        ('key_file = "/a"', Various(key_file=Path("/a"))),
        ('password_file = "FOLDER/token"', Various(password=Secret("from-a-file"))),
        ('passwords.1 = "p"', Various(passwords={1: Secret("p")})),
    ],
)
def test_an_unusual_setting_arrives(resolve_various: Any, toml: str, expected: Various) -> None:
    """A plugin's own `key_file` is not taken for the file of its secret `key`."""
    assert resolve_various(toml).plugins["various"] == expected


@pytest.mark.parametrize(
    ("toml", "message"),
    [
        ('address = "10.0.0.1"', "address: a setting cannot have the type IPv4Address"),
        ("pair = [3, 4, 5]", "pair.2: this setting does not exist"),
        ("hooks.0.retries = 1", "set plugins.various.hooks as a whole"),
        ("range.hihg = 7", "did you mean 'high'"),
        ("labels.zone = 1", "missing required field `team`"),
        ('hook = {api_token = "a", apiToken = "b"}', "api_token and apiToken are both set"),
        ("hook.retries = 10", "hook: too many retries$"),
        ("hook.retries = 0", r"ZeroDivisionError.*test_plugin_settings\.py:\d+"),
    ],
)
def test_a_refusal_names_its_cause(resolve_various: Any, toml: str, message: str) -> None:
    """No value is dropped."""
    with pytest.raises(SettingsError, match=message):
        resolve_various(toml)


def test_a_flag_wins_over_a_whole_table_in_a_variable(resolve_various: Any) -> None:
    """That also holds if the file has set the same member first."""
    resolved = resolve_various("pair.first = 3", {"PAIR": '{"first": 4, "second": 4}'}, pair__first="5")
    assert resolved.plugins["various"].pair == Pair(5, 4)


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        ("mailto:operations-team@example.com", "mailto:operations-team@example.com"),
        ("sip:alice:in-sip-4711@example.com", "sip:******@example.com"),
        ("postgres://shop:in-text-4711@db/shop", "postgres://shop:******@db/shop"),
    ],
)
def test_only_a_password_in_a_text_is_hidden(resolve_various: Any, text: str, shown: str) -> None:
    """The plugin gets the whole text."""
    resolved = resolve_various(text=text)
    assert resolved.plugins["various"].text == text
    assert resolved.flatten()["plugins.various.text"] == shown


def test_the_table_of_an_authenticator_that_is_not_chosen_is_reported(caplog: pytest.LogCaptureFixture) -> None:
    """Without `auth.mode`, the node does not ask for these tokens."""
    resolve_mapping(load_plugins(), {"auth": {"jwt": {"issuer": "https://id.example"}}})
    assert caplog.messages == ["ignoring the table [auth.jwt]: to use it, set auth.mode = 'jwt'"]


def test_a_number_in_json_keeps_its_digits(resolve_various: Any) -> None:
    """A password in the key of a dict is hidden too."""
    resolved = resolve_various(prices='{"https://shop:in-key-4711@a/": 0.12345678901234567890}')
    assert resolved.flatten()["plugins.various.prices"] == {"https://shop:******@a/": "0.12345678901234567890"}


class Nested(msgspec.Struct, kw_only=True):
    """The settings of an authenticator, with a nested table between two settings."""

    url: str = msgspec.field(default_factory=lambda: os.environ["NOT_SET"])
    pair: Pair[int]
    timeout_s: float = 1


class Limit(msgspec.Struct):
    """A table that may be empty."""

    keys: int = 1


class Group(msgspec.Struct):
    """An entry with such a table."""

    limit: Limit


class Mappings(msgspec.Struct):
    """The settings of a backend, with tables whose names the user chooses."""

    limits: dict[str, Limit] = {}
    groups: dict[str, Group] = {}
    listed: list[Group] = []
    options: dict[str, str] = {}


def test_the_mappings_of_a_backend_keep_what_they_are_given() -> None:
    """An empty table is an entry with the defaults, and a URL may have a password, which the output hides."""
    factory = msgspec.structs.replace(FakePlugin().factory("mapped", FakeCache), settings=Mappings)
    plugins = load_plugins(extra=[("mapped", SimpleNamespace(kvcore_caches=hookimpl(lambda: [factory])))])
    options = {"proxy_url": "http://shop:Px-40tbz@proxy:3128"}
    table = {"limits": {"a": {}}, "groups": {"a": {"limit": {}}}, "listed": [{"limit": {}}], "options": options}

    resolved = resolve_mapping(plugins, {"cache": {"backend": "mapped", "mapped": table}})

    assert resolved.backends["cache"] == Mappings({"a": Limit()}, {"a": Group(Limit())}, [Group(Limit())], options)
    assert "Px-40tbz" not in str(resolved.flatten())


def test_the_template_is_valid_with_a_nested_table(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """Its empty tables have no effect. A default is not needed if the user gives the value."""
    factory = AuthenticatorFactory(name="nested", settings=Nested, open=lambda *_: NotImplemented)
    plugins = load_plugins(extra=[("nested", SimpleNamespace(kvcore_authenticators=hookimpl(lambda: [factory])))])
    file = tmp_path / "kvcore.toml"
    with monkeypatch.context() as patch:
        patch.setattr("kvcore.cli.settings.load_plugins", lambda: plugins)
        patch.setenv("NOT_SET", "https://shop:in-default-4711@a/")
        assert kvctl("config", "init", file).exit_code == 0
    assert "in-default-4711" not in file.read_text()

    resolve(plugins, file=file, environment={})
    assert caplog.messages == []

    flags = {"auth.mode": "nested", "auth.nested.url": "u", "auth.nested.pair": "[1, 2]"}
    assert resolve(plugins, file=file, environment={}, flags=flags).authentication == Nested(url="u", pair=Pair(1, 2))


def test_a_frozendict_is_a_table_and_its_secrets_are_hidden() -> None:
    class Smtp(msgspec.Struct, frozen=True):
        password: Secret

    class Frozen(msgspec.Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
        headers: frozendict[str, Secret] = frozendict()
        servers: list[Smtp] = []
        urls: frozendict[str, str] = frozendict()

    plugins = load_plugins(extra=[("frozen", SimpleNamespace(kvcore_settings=hookimpl(lambda: Frozen)))])
    table = frozendict(
        headers=frozendict(A="frozen-header-4711"),
        servers=[frozendict({"password": "frozen-password-4711"})],
        urls=frozendict(a="https://example.com/?token=frozen-token-4711"),
    )
    resolved = resolve_mapping(plugins, frozendict(plugins=frozendict(frozen=table)))

    assert resolved.flatten()["plugins.frozen.headers"] == {"A": "******"}
    assert "4711" not in redact("frozen-header-4711 frozen-password-4711 frozen-token-4711")
    assert "4711" not in str(redact_all(table))
