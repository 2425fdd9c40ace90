"""A file of settings, tokens or secrets gives the result of a clean one, or a message with the cause and the line."""

from pathlib import Path

import pytest

from kvcore.config import ResolvedSettings, resolve
from kvcore.errors import SettingsError
from kvcore.node.auth.tokens import parse_tokens
from kvcore.registry import load_plugins
from kvcore.system.secret import Secret
from kvcore.wire.tokens import new_token
from tests.support.kvctl import kvctl

TOKEN = f'[[tokens]]\nname = "shop"\nsha256 = "{"ab" * 32}"\nscopes = ["read"]\n'


@pytest.fixture(autouse=True)
def _in_own_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def resolve_file(text: str, flags: dict[str, str] | None = None) -> ResolvedSettings:
    """Return the settings of a configuration file."""
    Path("kvcore.toml").write_text(text, "utf-8")
    return resolve(load_plugins(), environment={}, flags=flags)


def read_password(content: bytes) -> object:
    """Return the secret in a file with this content."""
    Path("password").write_bytes(content)
    settings = resolve_file('cache = "redis://127.0.0.1"', {"cache.redis.password_file": "password"})
    return settings.backends["cache"].password  # type: ignore[attr-defined]  # the settings of Redis


@pytest.mark.parametrize(
    ("table", "line", "cause"),
    [
        ("store.sqlite", 'path = "~/kv.db"', "expands ~"),
        ("store.sqlite", 'path = "~ada/kv.db"', "expands ~"),
        ("store.sqlite", 'path = "$HOME/kv.db"', "variables"),
        ("store.sqlite", 'path = "/home/$USER/kv.db"', "variables"),
        ("store.sqlite", "path = 'C:\\Users\\%USERNAME%\\kv.db'", "variables"),
        ("store.sqlite", "backup_folder = '%APPDATA%\\kvcore'", "variables"),
        ("store.sqlite", 'path = "C:\\temp\\new.db"', "single quotes"),
        ("store.sqlite", 'path = "C:\\data\\kv.db"', "single quotes"),
        ("auth", 'file = "${HOME}/tokens.toml"', "variables"),
        ("log", 'level = "verbose"', "debug, info, warning, error"),
        ("log", 'level =\xa0"info"', "no-break"),
        ("log", "requests = True", "lower case"),
        ("log", 'levle = "info"', "'level'"),
        ("http", 'host = "127.0.0.1:8123"', "http.port"),
        ("http", 'host = "http://localhost"', "http.port"),
        ("http", 'host = "[::1]"', "::1"),
        ("http", 'port = "80"', "Expected `int`"),
        ("http", 'trusted_proxies = [\n"10.0.0.1",\n"proxy",\n]', "addresses and networks"),
        ("worker", 'host = "localhost:8001"', "worker.port"),
    ],
)
def test_a_slip_is_refused_with_its_cause_and_line(table: str, line: str, cause: str) -> None:
    """Other lines come before and after it."""
    with pytest.raises(SettingsError, match=r"line 7\b") as raised:
        resolve_file(f'# settings\n[history]\nprefixes = [\n"a/",\n]\n[{table}]\n{line}\n[limits]\npage_bytes = 9999\n')
    assert cause in str(raised.value)


@pytest.mark.parametrize("line", ["port = 2", "host =", 'host = "localhost'])
def test_a_slip_in_an_unfinished_last_line_has_its_line(line: str) -> None:
    """Notepad adds no line end to a file."""
    with pytest.raises(SettingsError, match=r"line 3\b"):
        resolve_file(f"[http]\nport = 1\n{line}")


@pytest.mark.parametrize("path", ["./~/kv.db", "./$HOME/kv.db", "/data/./$USER/kv.db", "data/~/kv.db", "c$/kv.db"])
def test_a_path_can_have_any_name(path: str) -> None:
    """The refusal of a variable says how."""
    settings = resolve_file(f'store.sqlite.path = "{path}"')
    assert settings.backends["store"].path == path  # type: ignore[attr-defined]  # the settings of SQLite


@pytest.mark.parametrize("host", ["::", "::1", "fe80::1%eth0", "::ffff:127.0.0.1", "0.0.0.0", "node-1.example"])  # noqa: S104 - nothing listens
def test_names_and_addresses_are_hosts(host: str) -> None:
    """An address of IPv6 has colons, but no port."""
    assert resolve_file(f'http.host = "{host}"').settings.http.host == host


def test_a_choice_may_have_any_case() -> None:
    """That holds in a file and in a flag."""
    log = resolve_file('log.level = "INFO"', {"log.format": "Json"}).settings.log
    assert (log.level, log.format) == ("info", "json")


@pytest.mark.parametrize(
    ("text", "flags"),
    [
        ("limits.max_value_bytes = " + "9" * 5000, {}),
        ("limits.page_bytes = 0x" + "f" * 5000, {}),
        ("a." * 3000 + "a = 1", {}),
        ("history.prefixes = " + "[" * 400 + "]" * 400, {}),
        ("", {"history.prefixes": "[" * 5000 + "]" * 5000}),
        ("", {"a." * 3000 + "a": "1"}),
    ],
    ids=range(6),
)
def test_extreme_input_gets_a_message(text: str, flags: dict[str, str]) -> None:
    """It is no traceback."""
    with pytest.raises(SettingsError, match=r"too large|too deeply|more than 32 parts|Expected `str`"):
        resolve_file(text, flags)


@pytest.mark.parametrize("arguments", ["config check --config", "token list --file", "get a --token-file"])
@pytest.mark.parametrize(
    ("content", "cause"), [("#\n# é".encode("cp1252"), "line 2: this is not UTF-8"), (None, "16 MiB")]
)
def test_another_kind_of_file_is_refused(arguments: str, content: bytes | None, cause: str) -> None:
    """It has another encoding, or is as large as a database."""
    with Path("file").open("wb") as file:
        file.write(content) if content else file.truncate(1 << 30)
    assert cause in kvctl(*arguments.split(), "file").stderr


@pytest.mark.parametrize(
    ("content", "cause"),
    [
        ("\n", "is empty"),
        ("kv_secret kv_secret", "nothing else"),
        ("# shop\nkv_secret", "the comment"),
        ("Bearer kv_secret", "the word Bearer"),
        ('"kv_secret"', "the quotes"),
        ("KVCORE_TOKEN=kv_secret", "the name of the variable"),
        ("export KVCORE_TOKEN='kv_secret'", "the name of the variable"),
    ],
)
def test_a_file_without_just_a_token_is_named(content: str, cause: str) -> None:
    """A command that has failed leaves an empty file after `>`."""
    Path("shop.token").write_text(content)
    message = kvctl("get", "a", "--token-file", "shop.token").stderr

    assert "shop.token" in message
    assert cause in message
    assert "secret" not in message


@pytest.mark.parametrize("content", [b"green tea\n\n", b"\r\ngreen tea\r\n \r\n", b"\xef\xbb\xbfgreen tea\r"])
def test_blank_lines_are_no_part_of_a_secret(content: bytes, caplog: pytest.LogCaptureFixture) -> None:
    """Editors add them."""
    assert read_password(content) == Secret("green tea")
    assert not caplog.records


@pytest.mark.parametrize(("secret", "cause"), [("green tea ", "white space"), ("# Redis\ngreen tea", "one line")])
def test_a_doubtful_secret_is_kept_with_a_warning(secret: str, cause: str, caplog: pytest.LogCaptureFixture) -> None:
    """A password may have any character."""
    assert read_password(f"\n{secret}\n".encode()) == Secret(secret)
    assert cause in caplog.text
    assert "line 2" in caplog.text


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le"])
def test_a_secret_in_another_encoding_is_refused(encoding: str) -> None:
    """Without a byte order mark, its bytes are valid UTF-8."""
    with pytest.raises(SettingsError, match="save the file as UTF-8"):
        read_password("green tea".encode(encoding))


@pytest.mark.parametrize(
    ("slip", "cause"),
    [
        ("prefixes = [shop/]", "straight quotes"),
        ('prefix = "shop/"', "`prefix`"),
        ('prefixes = "shop/"', "Expected `array`"),
        ('[[tokens]]\nname = "b"', "missing"),
        ("[kv_the_secret_token]\n[kv_the_secret_token]", "twice"),
    ],
)
def test_a_slip_in_a_token_file_is_refused_with_its_line(slip: str, cause: str) -> None:
    """The message quotes nothing that may be a token."""
    line = 6 if cause == "twice" else 5
    with pytest.raises(SettingsError, match=rf"line {line}\b") as raised:
        parse_tokens(f"{TOKEN}{slip}\n".encode(), "tokens.toml")
    assert cause in str(raised.value)
    assert "secret" not in str(raised.value)


def test_an_unknown_scope_gets_the_choices() -> None:
    """The wrong value is not quoted."""
    with pytest.raises(SettingsError, match=r"line 4: .*read, write, admin"):
        parse_tokens(TOKEN.replace("read", "all").encode(), "tokens.toml")


@pytest.mark.parametrize("path", ["link/kv.db", "link/deeper/kv.db", "file/kv.db", "link"])
def test_the_doctor_notices_that_no_node_can_create_the_database(path: str) -> None:
    """A link leads to a disk that is not mounted, or a file is in the way."""
    Path("link").symlink_to("disk/kvcore")
    Path("file").touch()
    result = kvctl("doctor", "--set", f"store.sqlite.path={path}", "--set", "http.port=0")

    assert result.exit_code == 1
    assert "no node can use it" in result.stdout


@pytest.mark.parametrize("token", [new_token(), "eyJhbGciOiJub25lIn0.eyJzdWIiOiJhZGEifQ.c2ln"], ids=["own", "jwt"])
def test_a_token_in_place_of_its_file_is_not_repeated(token: str) -> None:
    """The message may end up in the log of a job."""
    message = kvctl("whoami", "--token-file", token).stderr

    assert "not the token itself" in message
    assert token[-20:] not in message


def test_a_pattern_in_the_prefixes_of_the_history_gets_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    """No version of config/a would be kept."""
    resolve_file('history.prefixes = ["config/*", "flags/"]')

    (message,) = caplog.messages
    assert "history.prefixes: a prefix is not a pattern, so 'config/*'" in message


@pytest.mark.parametrize("path", ["", "."])
def test_a_token_file_that_is_a_folder_names_its_setting(path: str) -> None:
    """An empty path is the current folder."""
    Path("kvcore.toml").write_text(f'auth.file = "{path}"')
    assert f"auth.file = '{path}'" in kvctl("config", "check").stderr
