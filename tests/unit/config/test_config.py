"""Settings: which layer wins, what is refused, and that no secret is shown."""

import copy
import os
import pickle
import tomllib
from collections.abc import Mapping
from contextlib import nullcontext
from pathlib import Path
from types import MappingProxyType, SimpleNamespace
from typing import Annotated, Any

import pytest
from msgspec import Meta
from msgspec.structs import replace

from kvcore.config import ResolvedSettings, build_limits, describe, resolve, resolve_mapping
from kvcore.errors import SettingsError
from kvcore.hookspecs import hookimpl
from kvcore.registry import load_plugins
from kvcore.system.environment import LOCAL_URL
from kvcore.system.secret import Secret
from tests.support.fake_plugins import FakePlugin, FakeSettings
from tests.support.fakes import ChangeLogStore

EMPTY: Mapping[str, str] = MappingProxyType({})
PLAINTEXT = "swordfish"


class LockedSettings(FakeSettings, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """Settings with a secret."""

    password: Annotated[Secret | None, Meta(description="Password.")] = None
    name_file: str = "an ordinary setting, since there is no secret `name`"


LOCKED = SimpleNamespace(
    kvcore_stores=hookimpl(lambda: [FakePlugin().factory("locked", ChangeLogStore, LockedSettings)])
)
PLUGINS = load_plugins((), extra=[("fake", FakePlugin()), ("locked", LOCKED)])
BACKENDS = {"KVCORE_CACHE__BACKEND": "fake", "KVCORE_QUEUE__BACKEND": "none", "KVCORE_STORE__BACKEND": "locked"}


@pytest.fixture(autouse=True)
def _in_an_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Run where there is no configuration file."""
    monkeypatch.chdir(tmp_path)


def resolve_settings(
    toml: str = "", environment: Mapping[str, str] = EMPTY, flags: Mapping[str, str] = EMPTY
) -> ResolvedSettings:
    """Resolve settings over the fake backends."""
    file = Path("given.toml")
    file.write_text(toml)
    return resolve(PLUGINS, file=file, environment={**BACKENDS, **environment}, flags=flags)


def get_store_setting(resolved: ResolvedSettings, name: str) -> Any:
    """Return a setting as the store gets it."""
    return getattr(resolved.backends["store"], name)


def test_each_layer_overrides_the_one_before() -> None:
    """The order is defaults, profile, file, environment, flags; the source of each value is known."""
    toml = "profile = 'memory'\n[http]\nport = 2\ndrain_s = 3\nshutdown_s = 4\n[store.remote]\nurl = 'not chosen'"
    environment = {"KVCORE_PROFILE": "production", "KVCORE_HTTP__PORT": "5", "KVCORE_HTTP__DRAIN_S": "6"}
    resolved = resolve_settings(toml, environment, {"http.port": "7"})
    values = resolved.flatten()
    for path, value, source in (
        ("http.port", 7, "flag for http.port"),
        ("http.drain_s", 6, "environment variable KVCORE_HTTP__DRAIN_S"),
        ("http.shutdown_s", 4, "given.toml"),
        ("log.format", "auto", "profile production"),
        ("http.keep_alive_s", 75, None),
    ):
        assert values[path] == value
        assert resolved.sources.get(path) == source
    assert "store.remote.url" not in values


@pytest.mark.parametrize(
    ("mode", "owns_folder", "is_refused"),
    [(0o1777, False, True), (0o777, True, True), (0o775, False, True), (0o775, True, False), (0o755, False, False)],
)
def test_another_users_file_in_a_shared_folder_must_be_named(mode: int, owns_folder: bool, is_refused: bool) -> None:
    """The file could send the password in the environment to that user's server."""
    file = Path("kvcore.toml")
    file.write_text("[http]\nport = 2")
    if os.name != "posix" or os.geteuid() != 0:
        pytest.skip("only root can give a file to another user")

    os.chown(file, 54321, -1)
    os.chown(file.parent, 54321 if owns_folder else 0, -1)
    file.parent.chmod(mode)

    assert resolve(PLUGINS, environment=BACKENDS | {"KVCORE_CONFIG": file.name}).settings.http.port == 2
    with pytest.raises(SettingsError, match="--config") if is_refused else nullcontext():
        assert resolve(PLUGINS, environment=BACKENDS).settings.http.port == 2


def test_the_file_is_the_named_one_or_kvcore_toml() -> None:
    """A named file must exist; without any file a node listens where clients look for it by default."""
    Path("named.toml").write_text("[http]\nport = 1")
    Path("kvcore.toml").write_text("[http]\nport = 2")
    assert resolve(PLUGINS, environment=BACKENDS | {"KVCORE_CONFIG": "named.toml"}).settings.http.port == 1
    assert resolve(PLUGINS, environment=BACKENDS).settings.http.port == 2
    Path("kvcore.toml").unlink()
    http = resolve(PLUGINS, environment=BACKENDS).settings.http
    assert f"http://{http.host}:{http.port}" == LOCAL_URL
    with pytest.raises(SettingsError, match=r"missing\.toml"):
        resolve(PLUGINS, environment=BACKENDS | {"KVCORE_CONFIG": "missing.toml"})


@pytest.mark.parametrize(
    ("name", "text", "expected"),
    [
        ("path", "[::1]", "[::1]"),
        ("path", "{x}", "{x}"),
        ("size", "12", 12),
        ("ratio", "2", 2.0),
        ("on", "true", True),
        ("on", "0", False),
        ("hosts", '["a", "b"]', ("a", "b")),
        ("hosts", "[]", ()),
        ("name_file", "x", "x"),
        *(("password", text, Secret(text)) for text in ("5", "true", "[a", '{"a": 1}', " a ", "é")),
    ],
)
def test_text_is_converted_to_the_type_of_the_setting(name: str, text: str, expected: object) -> None:
    """The environment has only text; a setting that is text, or a secret, takes it as it is."""
    assert (
        get_store_setting(resolve_settings(environment={f"KVCORE_STORE__LOCKED__{name.upper()}": text}), name)
        == expected
    )


@pytest.mark.parametrize(
    ("name", "text", "port"),
    [
        ("kvcore_http__port", "1", 1),
        ("KVCORE_HTTP__PORT", "", 8000),
        ("KVCORE_HTTP__PORT", '"1" ', 1),
        ("KVCORE_HTTP__PORT", " 1\r\n", 1),
        ("KVCORE_SERVICE_HOST", "10.0.0.1", 8000),
        ("KVCORE_SERVICE_PORT_HTTP_API", "80", 8000),
        ("KVCORE_PORT", "tcp://10.0.0.1:80", 8000),
        ("KVCORE_HTTP_PORT", "udp://10.0.0.1:80", 8000),
        ("KVCORE_STORE_PORT_8000_TCP_ADDR", "10.0.0.1", 8000),
        ("KVCORE_NAME", "/web/kvcore", 8000),
        ("KVCORE_ENV_KVCORE_HTTP__PORT", "1", 8000),
    ],
)
def test_variables_are_taken_as_platforms_make_them(name: str, text: str, port: int) -> None:
    """Docker keeps quotation marks and empty variables. Kubernetes adds some for each Service, of any name."""
    assert resolve_settings(environment={name: text}).settings.http.port == port


@pytest.mark.parametrize(
    ("name", "suggestion"),
    [
        ("KVCORE_PORT", "KVCORE_HTTP__PORT"),
        ("KVCORE_HTTP_PORT", "KVCORE_HTTP__PORT"),
        ("kvcore_store__fake_path", "KVCORE_STORE__FAKE__PATH"),
        ("KVCORE_SERVICE", "choose one of"),
        ("KVCORE_NAME", "choose one of"),
    ],
)
def test_a_variable_with_an_unknown_name_gets_a_suggestion(name: str, suggestion: str) -> None:
    """A name with too few underscores is the usual mistake."""
    with pytest.raises(SettingsError, match=rf"{suggestion}.*{name.upper()}"):
        resolve_settings(environment={name: "8000"})


def test_a_file_may_come_from_windows() -> None:
    """It begins with a byte order mark, and its lines end with CR LF."""
    Path("kvcore.toml").write_bytes("[http]\r\nport = 1\r\n".encode("utf-8-sig"))
    assert resolve(PLUGINS, environment=BACKENDS).settings.http.port == 1


@pytest.mark.parametrize(
    ("toml", "expected"),
    [
        ("[http]\nprot = 1", ["http.prot", "'port'"]),
        ("[htp]\nport = 1", ["htp", "'http'"]),
        ("[htp]", ["htp", "'http'"]),
        ("[store.fake]\npaht = 'x'", ["store.fake.paht", "'path'"]),
        ("[http]\nport = '80'", ["http.port", "'80'"]),
        ("profile = 'x'", ["profile", "'x'", "embedded"]),
        ("[http", []),
    ],
)
def test_a_mistake_in_the_file_is_refused(toml: str, expected: list[str]) -> None:
    """The message names the setting and the file, and what may have been meant."""
    with pytest.raises(SettingsError) as caught:
        resolve_settings(toml)
    for part in [*expected, "given.toml"]:
        assert part in str(caught.value)


@pytest.mark.parametrize(
    ("path", "text"),
    [
        ("http.prot", "1"),
        ("http.port.x", "1"),
        ("http.port", "x"),
        ("http.port", "65536"),
        ("http", "x"),
        ("http.trusted_proxies", '["10.0.0.1/8"]'),
        ("limits.max_key_bytes", "0"),
        ("store.fake.hosts", "[1"),
        ("store.fake.hosts", "a:1"),
        ("clock.max_ahead_s", "inf"),
        ("clock.max_ahead_s", "nan"),
        ("cache.ttl_s", "1e300"),
        ("cache.ttl_s", "-1"),
        ("http.drain_s", "inf"),
        ("http.drain_s", "-1"),
    ],
)
def test_a_mistake_in_a_variable_or_flag_is_refused(path: str, text: str) -> None:
    """The message names the setting and where the value comes from."""
    variable = f"KVCORE_{path.upper().replace('.', '__')}"
    with pytest.raises(SettingsError, match=rf"^{path}: .*{variable}"):
        resolve_settings(environment={variable: text})
    with pytest.raises(SettingsError, match=rf"^{path}: .*flag for {path}"):
        resolve_settings(flags={path: text})


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ({"store.backend": "remote"}, r"store\.remote.*url"),
        ({"cache.backend": "private"}, r"cache\.backend.*store\.backend"),
        ({"queue.backend": "fake", "worker.in_node": "true", "store.backend": "volatile"}, r"queue\.backend"),
        ({"queue.backend": "volatile"}, r"queue\.backend.*worker\.in_node"),
        ({"worker.in_node": "true"}, r"queue\.backend.*worker\.in_node"),
        ({"limits.address_burst": "9", "limits.token_burst": "9"}, r"token_rate_per_s.*address_rate_per_s"),
    ],
    ids=str,
)
def test_settings_that_conflict_are_refused(flags: dict[str, str], expected: str) -> None:
    """The message names all of them, so that nobody has to start again for each."""
    with pytest.raises(SettingsError, match=expected):
        resolve_settings(flags=flags)


@pytest.mark.parametrize("content", [PLAINTEXT, f"{PLAINTEXT}\n", f"{PLAINTEXT}\r\n"])
def test_a_secret_can_be_read_from_a_file(content: str) -> None:
    """`password_file` names the file. The end of its last line is no part of the secret."""
    Path("secret").write_bytes(content.encode())
    resolved = resolve_settings(environment={"KVCORE_STORE__LOCKED__PASSWORD_FILE": "secret"})
    assert get_store_setting(resolved, "password") == Secret(PLAINTEXT)
    source = resolved.sources["store.locked.password"]
    assert source.startswith("secret, ")
    assert "KVCORE_STORE__LOCKED__PASSWORD_FILE" in source
    assert {"store.locked.password", "store.locked.password_file"} <= {setting.path for setting in describe(PLUGINS)}


@pytest.mark.parametrize(
    ("path", "toml", "environment"),
    [
        ("store.locked.password_file", "store.locked.password_file = 'nowhere'", {}),
        ("store.locked.password", f"store.locked = {{ password = '{PLAINTEXT}', password_file = 'given.toml' }}", {}),
        ("store.locked.password", f"store.locked.password = ['{PLAINTEXT}']", {}),
        ("store.locked.password.a", f"store.locked.password = {{ a = '{PLAINTEXT}' }}", {}),
        ("store.locked", "", {"KVCORE_STORE__LOCKED": f'{{"password": "{PLAINTEXT}"}}'}),
        ("auth.tokens", f"auth.tokens = [{{ name = 'one', sha256 = '{PLAINTEXT}', scopes = ['read'] }}]", {}),
        ("auth.tokens", f"auth.tokens = [{{ token = '{PLAINTEXT}' }}]", {}),
        (
            "auth.tokens",
            "",
            {"KVCORE_AUTH__TOKENS": f'[{{"name": "one", "sha256": "{PLAINTEXT}", "scopes": ["read"]}}]'},
        ),
        ("auth.tokens", "", {"KVCORE_AUTH__TOKENS": f'[{{"sha256": ["{PLAINTEXT}"]}}]'}),
        ("auth.tokens", "", {"KVCORE_AUTH__TOKENS": f'{{"{PLAINTEXT}": 1}}'}),
        ("auth.tokens", "", {"KVCORE_AUTH__TOKENS": f'["{PLAINTEXT}"]'}),
        ("auth.tokens", "", {"KVCORE_AUTH__TOKENS": PLAINTEXT}),
    ],
)
def test_a_refusal_does_not_repeat_a_secret(path: str, toml: str, environment: dict[str, str]) -> None:
    """The message names the setting, but not the value, which may be a secret in the wrong place."""
    with pytest.raises(SettingsError, match=f"^{path}: ") as caught:
        resolve_settings(toml, environment)
    assert PLAINTEXT not in str(caught.value)


def test_a_secret_is_never_shown() -> None:
    """Neither a representation nor a listing contains it, and it cannot be pickled or copied."""
    resolved = resolve_settings(f"[store.locked]\npassword = '{PLAINTEXT}'")
    secret = get_store_setting(resolved, "password")
    assert secret.reveal() == PLAINTEXT
    outputs = [
        repr(secret),
        str(secret),
        f"{secret}",
        repr(resolved),
        repr(resolved.backends),
        repr(resolved.flatten()),
    ]
    assert not [text for text in outputs if PLAINTEXT in text]
    assert resolved.flatten()["store.locked.password"] == "******"
    with pytest.raises(TypeError):
        pickle.dumps(secret)
    with pytest.raises(TypeError):
        copy.copy(secret)


def test_other_defaults_follow_the_size_of_values() -> None:
    """A batch can hold the largest value in base64, and calls have time for it. What is set stays."""
    resolved = resolve_settings(f"[limits]\nmax_value_bytes = {32 << 20}\nread_deadline_s = 3")
    settings = resolved.settings
    assert settings.limits.batch_bytes > (32 << 20) * 4 / 3 + 6 * settings.limits.max_key_bytes
    assert settings.limits.read_deadline_s == 3
    assert settings.limits.write_deadline_s == 16
    assert settings.store.deadline_s == 6.4
    assert settings.cache.deadline_s == 0.8
    assert "limits.max_value_bytes" in resolved.sources["store.deadline_s"]
    assert resolve_settings(f"[limits]\nmax_value_bytes = {4 << 20}").settings.limits == replace(
        resolve_settings().settings.limits, max_value_bytes=4 << 20
    )


@pytest.mark.parametrize(
    ("toml", "store_s", "read_s", "write_s"),
    [
        ("", 3, 7.5, 7.5),
        ('profile = "memory"', 0.8, 2, 2),
        ('queue = "memory"', 0.8, 2, 2),
        ('profile = "memory"\nqueue = "none"\nworker.in_node = false', 3, 7.5, 7.5),
        ("store.deadline_s = 0.8", 0.8, 2, 2),
        ("store.deadline_s = 0.1", 0.1, 2, 2),
        ("store.deadline_s = 10", 10, 25, 25),
        ("store.deadline_s = 10\nlimits.read_deadline_s = 1", 10, 1, 25),
        ('profile = "memory"\nqueue.deadline_s = 2', 0.8, 5, 5),
        (f"limits.max_value_bytes = {8 << 20}", 3, 7.5, 7.5),
        (f"limits.max_value_bytes = {64 << 20}", 12.8, 32, 32),
        (f"limits.max_value_bytes = {64 << 20}\nstore.deadline_s = 20", 20, 50, 50),
    ],
)
def test_deadlines_follow_the_queue_and_the_tiers(toml: str, store_s: float, read_s: float, write_s: float) -> None:
    """A node without a queue is patient, and one setting is enough. The generator for NGINX finds the same limits."""
    settings = resolve_mapping(load_plugins(), tomllib.loads(toml)).settings

    assert settings.store.deadline_s == store_s
    assert settings.limits.read_deadline_s == read_s
    assert settings.limits.write_deadline_s == write_s
    assert build_limits(tomllib.loads(toml)) == settings.limits
