"""The tables in `[plugins]` work like all other settings."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest

from kvcore.config import describe, resolve, resolve_mapping
from kvcore.errors import PluginError
from kvcore.plugin import Secret, SettingsError, hookimpl, load_plugin_settings
from kvcore.registry import PluginRegistry, load_plugins
from kvcore.system.secret import redact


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
        ("acme", r"plugins.acme [^;]*'acme'[^;]*is broken"),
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
    monkeypatch.setattr("kvcore.registry.load_plugins", lambda: load({}))
    (file := tmp_path / "kvcore.toml").touch()
    with pytest.raises(SettingsError, match=r"\[plugins.web_hook\]"):
        load_plugin_settings(HookSettings, file)
    file.write_text('plugins.web_hook.url = "u"')
    assert load_plugin_settings(HookSettings, file).url == "u"
