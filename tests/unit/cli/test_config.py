"""`kvctl config` and `kvctl token`: settings with their sources, and tokens that are shown only once."""

import json
import os
import stat
import threading
import tomllib
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from kvcore.cli._config import format_toml
from kvcore.cli._connection import Connection
from kvcore.cli._token import create
from kvcore.config import describe
from kvcore.config.settings import Token
from kvcore.node.auth.tokens import hash_token, parse_tokens
from kvcore.registry import load_plugins
from tests.support.kvctl import kvctl
from tests.support.tokens import new_token, write_token_file


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Run each test in an empty folder."""
    monkeypatch.chdir(tmp_path)
    return tmp_path


def show_config(*arguments: str) -> dict[str, Any]:
    """Return what `kvctl config show` prints as JSON."""
    settings: dict[str, Any] = json.loads(kvctl("config", "show", "--json", *arguments).stdout)
    return settings


def test_each_setting_is_shown_with_its_source(monkeypatch: pytest.MonkeyPatch) -> None:
    """Options have precedence over --set, --set over the environment, and that over file, profile and default."""
    Path("kvcore.toml").write_text("[cache]\nttl_s = 60\n[http]\nport = 1\n", encoding="utf-8")
    monkeypatch.setenv("KVCORE_HTTP__PORT", "9001")
    settings = show_config("--profile", "memory", "--set", "profile=embedded", "--set", "http.host=::1")
    assert settings["clock.max_ahead_s"] == {"value": 60.0, "source": "default"}
    assert settings["worker.in_node"] == {"value": True, "source": "profile memory"}
    assert settings["cache.ttl_s"] == {"value": 60, "source": "kvcore.toml"}
    assert settings["http.port"]["value"] == 9001
    assert "KVCORE_HTTP__PORT" in settings["http.port"]["source"]
    assert settings["http.host"]["value"] == "::1"
    assert tomllib.loads(kvctl("config", "show").stdout)["cache"]["ttl_s"] == 60
    Path("other.toml").write_text("[cache]\nttl_s = 61\n", encoding="utf-8")
    monkeypatch.setenv("KVCORE_CONFIG", "other.toml")
    assert show_config()["cache.ttl_s"] == {"value": 61, "source": "other.toml"}


def test_check_says_which_file_it_has_read(folder: Path) -> None:
    """Otherwise "valid" could mean the defaults instead of the node's settings."""
    assert "configuration file: none" in kvctl("config", "check").stdout
    assert json.loads(kvctl("config", "check", "--json").stdout)["file"] is None

    for name in ("kvcore.toml", "variable.toml", "option.toml"):
        Path(name).touch()
    assert str(folder / "kvcore.toml") in kvctl("config", "check").stdout
    assert str(folder / "variable.toml") in kvctl("config", "check", KVCORE_CONFIG="variable.toml").stdout
    result = kvctl("config", "check", "--config", "option.toml", "--json", KVCORE_CONFIG="variable.toml")
    assert json.loads(result.stdout)["file"] == str(folder / "option.toml")


def test_check_names_what_cannot_work(folder: Path) -> None:
    """It finds a wrong setting, and files of tokens or keys that are missing."""
    assert json.loads(kvctl("config", "check", "--profile", "memory", "--json").stdout)["store"] == "memory"
    (folder / "bad.toml").write_text("[http]\nprot = 1\n", encoding="utf-8")
    jwt = "--set auth.mode=jwt --set auth.jwt.keys=missing --set auth.jwt.issuer=i --set auth.jwt.audience=a"
    for options, names in (
        ("--config bad.toml", ["http.prot", "bad.toml"]),
        (jwt, ["auth.jwt.keys", "missing"]),
        ("--set auth.file=missing", ["auth.file", "missing"]),
    ):
        result = kvctl("config", "check", *options.split())
        assert result.exit_code == 1, result.output
        assert result.stdout == ""
        assert result.stderr.count("\n") == 1
        assert all(name in result.stderr for name in names)


@pytest.mark.parametrize("profile", ["memory", "embedded"])
def test_init_writes_every_setting_at_its_default(profile: str) -> None:
    """Removing the comment signs from the file changes no setting."""
    before = show_config("--profile", profile)
    assert kvctl("config", "init", "--profile", profile).exit_code == 0
    file = Path("kvcore.toml")
    names = {setting.path.rpartition(".")[2] for setting in describe(load_plugins())}
    # The table of a plugin that is off is commented out as a whole, because its heading would turn the plugin on.
    tables = file.read_text(encoding="utf-8").split("\n\n")
    lines = [line for table in tables if not table.startswith("# [plugins.") for line in table.splitlines()]
    file.write_text("\n".join(line[2:] if line[2:].partition(" = ")[0] in names else line for line in lines))
    after = show_config()
    assert {path: entry["value"] for path, entry in after.items()} == {
        path: entry["value"] for path, entry in before.items()
    }
    assert {entry["source"] for entry in after.values() if entry["value"] is not None} == {"kvcore.toml"}


def test_init_does_not_replace_a_file() -> None:
    """Only --force does; an unknown profile or folder is named."""
    file = Path("kvcore.toml")
    file.write_text("# mine\n", encoding="utf-8")
    for arguments, name in (([], "--force"), (["--profile", "fancy"], "fancy"), (["none/a.toml"], "none/a.toml")):
        result = kvctl("config", "init", *arguments)
        assert result.exit_code == 1, result.output
        assert result.stderr.count("\n") == 1
        assert name in result.stderr
    assert file.read_text(encoding="utf-8") == "# mine\n"
    assert kvctl("config", "init", "--force").exit_code == 0
    assert "[http]" in file.read_text(encoding="utf-8")


@pytest.mark.parametrize("value", ["", 'a "b" \\ \x7f\n é', True, -1, 0.5, 1e300, [], ["a", 1], {"a b": [True]}])
def test_a_value_round_trips_through_toml(value: object) -> None:
    """Settings have values of all these types."""
    assert tomllib.loads(f"value = {format_toml(value)}") == {"value": value}


FILE = Path("tokens.toml")


def tokens() -> list[Token]:
    """Return the tokens in the file."""
    return list(parse_tokens(FILE.read_bytes(), "file"))


def names() -> list[str]:
    """Return whose tokens are in the file."""
    return [token.name for token in tokens()]


def test_a_token_is_printed_once_and_only_its_digest_kept() -> None:
    """Only the owner can read the file, and stdout has nothing but the token."""
    options = ["--scope", "read", "--scope", "write", "--prefix", "a/", "--expires", "90d", "--file", FILE]
    result = kvctl("token", "create", "one", *options)
    token = result.stdout.removesuffix("\n")
    assert token.startswith("kvc_")
    assert token not in FILE.read_text(encoding="utf-8") + result.stderr
    assert stat.S_IMODE(FILE.stat().st_mode) == 0o600
    (entry,) = tokens()
    assert entry.scopes == ("read", "write")
    assert entry.prefixes == ("a/",)
    assert entry.digest == hash_token(token)
    assert entry.expires is not None
    assert abs(entry.expires - datetime.now(UTC) - timedelta(days=90)) < timedelta(hours=1)


@pytest.mark.parametrize(
    ("text", "expires"),
    [("2999-01-01T02:00:00+02:00", datetime(2999, 1, 1, tzinfo=UTC)), ("29990131", datetime(2999, 1, 31).astimezone())],
)
def test_an_expiry_has_its_offset_or_is_in_local_time(text: str, expires: datetime) -> None:
    """Digits alone are a date, not a number of seconds."""
    result = kvctl("token", "create", "one", "--scope", "read", "--expires", text, "--file", FILE, "--json")
    assert tomllib.loads(json.loads(result.stdout)["entry"])["tokens"][0]["expires"] == expires


def test_an_empty_prefix_is_refused() -> None:
    """A shell variable that is not set does not make a token for all keys."""
    result = kvctl("token", "create", "one", "--scope", "read", "--prefix", "a/", "--prefix", "", "--file", FILE)
    assert result.exit_code == 2, result.output
    assert "--prefix" in result.stderr
    assert not FILE.exists()


def test_without_a_file_the_entry_for_the_configuration_is_printed() -> None:
    """The configuration accepts it, and its name is then taken, also in a file of tokens."""
    result = kvctl("token", "create", "own", "--scope", "read", "--prefix", 'quo"te\\')
    toml = result.stderr.partition("\n\n")[2]
    (entry,) = tomllib.loads(toml)["auth"]["tokens"]
    assert entry["sha256"] == hash_token(result.stdout.strip()).hex()
    assert entry["prefixes"] == ['quo"te\\']
    Path("kvcore.toml").write_text(f'auth.file = "{FILE}"\n{toml}', encoding="utf-8")
    assert kvctl("token", "create", "one", "--scope", "read").exit_code == 0
    assert kvctl("config", "check").exit_code == 0
    for command in (["create", "own", "--scope", "read"], ["revoke", "own"]):
        result = kvctl("token", *command)
        assert result.exit_code == 1, result.output
        assert "own" in result.stderr
        assert names() == ["one"]
    assert "auth.mode" in kvctl("token", "list", "--set", "auth.mode=none").stderr


def test_changing_the_file_keeps_everything_else() -> None:
    """The other tokens stay, and so do owner, mode and a link, so that nodes can still read the file."""
    link = Path("link.toml")
    link.symlink_to(FILE)
    options = ["--scope", "admin", "--prefix", "é\n", "--expires", "2999-01-01T00:00:00+02:00"]
    kvctl("token", "create", "one", *options, "--file", link)
    (first,) = tokens()
    FILE.chmod(0o640)
    if os.geteuid() == 0:
        os.chown(FILE, 12_345, 12_346)
    before = FILE.stat()
    kvctl("token", "create", "two", "--scope", "read", "--file", link)
    after = FILE.stat()
    assert after.st_mode == before.st_mode
    assert after.st_uid == before.st_uid
    assert after.st_gid == before.st_gid
    assert after.st_ino != before.st_ino  # it was replaced, so that no node reads half of it
    assert tokens()[0] == first
    assert names() == ["one", "two"]
    revoked = kvctl("token", "revoke", "two", "--file", link)
    assert revoked.exit_code == 0
    assert revoked.stdout == "revoked two\n"
    assert "from link.toml only" in revoked.stderr
    assert kvctl("token", "revoke", "two", "--file", link).exit_code == 1
    assert tokens() == [first]
    assert link.is_symlink()


def test_comments_in_the_file_are_kept() -> None:
    """A comment stays where it is, above its token, when tokens before and after it come and go."""
    for name in ("one", "two", "three"):
        kvctl("token", "create", name, "--scope", "read", "--file", FILE)
        with FILE.open("a", encoding="utf-8") as file:
            file.write(f"\n# after {name}\n")
    before = FILE.read_text(encoding="utf-8").splitlines()
    assert before[before.index("# after one") + 1 :][:3] == ["", "[[tokens]]", 'name = "two"']
    for name, remaining in (("one", ["two", "three"]), ("three", ["two"]), ("two", [])):
        assert kvctl("token", "revoke", name, "--file", FILE).exit_code == 0
        assert names() == remaining
        lines = FILE.read_text(encoding="utf-8").splitlines()
        assert [line for line in lines if line.startswith("#")] == ["# after one", "# after two", "# after three"]


def format_entry(name: str, separator: str) -> str:
    """Return the members of a token, as an operator might write them."""
    return separator.join([f'name = "{name}"', f'sha256 = "{hash_token(name).hex()}"', "scopes = ['read']"])


TABLE_A, TABLE_B = (f"[[tokens]]\n{format_entry(name, chr(10))}" for name in "ab")
INLINE_A, INLINE_B = (f"{{ {format_entry(name, ', ')} }}" for name in "ab")
FORMS = [
    "",
    "# no line end",
    "tokens = []",
    "# before\n'tokens' = [ # inside\n] # behind\n# after\n",
    TABLE_A,
    f"# first\n{TABLE_A} # behind\n\n# second\n{TABLE_B}\n# last",
    f'  [[ "tokens" ]]\n{format_entry("a", chr(10))}\n',
    f"tokens = [{INLINE_A}]",
    f"tokens = [{INLINE_A}, {INLINE_B},] # behind",
    f"tokens = [\n  # first\n  {INLINE_A}, # behind\n  # second\n  {INLINE_B} # no comma\n]\n",
]


@settings(suppress_health_check=[HealthCheck.function_scoped_fixture], max_examples=40)
@given(
    form=st.sampled_from(FORMS),
    line_end=st.sampled_from(["\n", "\r\n"]),
    encoding=st.sampled_from(["utf-8", "utf-8-sig"]),
    steps=st.text("abc", max_size=6),
)
@example(form="tokens = []", line_end="\n", encoding="utf-8", steps="aa")
@example(form=f"tokens = [{INLINE_A}]", line_end="\n", encoding="utf-8", steps="b")
def test_a_node_accepts_the_file_after_any_commands(form: str, line_end: str, encoding: str, steps: str) -> None:
    """Each step revokes or creates a token. Then all tokens are revoked, and one is created."""
    FILE.write_bytes(form.replace("\n", line_end).encode(encoding))
    digests = {token.name: token.digest for token in tokens()}

    def toggle(name: str) -> None:
        if name in digests:
            result = kvctl("token", "revoke", name, "--file", FILE)
            del digests[name]
        else:
            result = kvctl("token", "create", name, "--scope=read", "--prefix=é\n", "--expires=1d", "--file", FILE)
            digests[name] = hash_token(result.stdout.strip())

        assert result.exit_code == 0, result.output
        assert [(token.name, token.digest) for token in tokens()] == list(digests.items())
        assert ("no tokens now" in result.stderr) == (not digests)

    for name in steps:
        toggle(name)
    for name in [*digests, "a"]:
        toggle(name)


def test_content_that_a_node_would_refuse_is_not_saved(monkeypatch: pytest.MonkeyPatch) -> None:
    """Neither is a token printed. The revocation of a name that appears twice repairs the file."""
    FILE.write_text(f"{TABLE_A}\n{TABLE_A}\n{TABLE_B}\n", encoding="utf-8")
    assert kvctl("token", "revoke", "b", "--file", FILE).exit_code == 1
    assert kvctl("token", "revoke", "a", "--file", FILE).exit_code == 0
    assert names() == ["b"]

    monkeypatch.setattr("tomlkit.dumps", lambda document: "tokens = [name]")
    result = kvctl("token", "create", "c", "--scope", "read", "--file", FILE)

    assert (result.exit_code, result.stdout) == (1, "")
    assert "was not changed" in result.stderr
    assert names() == ["b"]


def test_tokens_that_are_created_at_once_are_all_kept() -> None:
    """Each process waits until the file is free."""
    expected = [f"t{number}" for number in range(16)]
    options = {"scopes": ["read"], "file": FILE, **vars(Connection()), "url": None}
    threads = [threading.Thread(target=create, kwargs={"name": name, **options}) for name in expected]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert sorted(names()) == sorted(expected)


@pytest.mark.parametrize(
    ("options", "exit_code", "name"),
    [
        ("--scope all", 2, "all"),
        ("", 2, "--scope"),
        ("--scope read --expires soon", 2, "soon"),
        ("--scope read --expires 2020-01-01T00:00:00Z", 2, "2020"),
        ("--scope read --expires 999999999d", 2, "999999999d"),
        ("--scope read --file /nowhere/tokens.toml", 1, "/nowhere/tokens.toml"),
        ("--scope read --file broken.toml", 1, "broken.toml"),
    ],
)
def test_an_invalid_token_is_not_created(folder: Path, options: str, exit_code: int, name: str) -> None:
    """A file that cannot be read is not replaced."""
    (folder / "broken.toml").write_text('[[tokens]]\nname = "one"\n', encoding="utf-8")
    result = kvctl("token", "create", "one", *options.split())
    assert result.exit_code == exit_code, result.output
    assert result.stdout == ""
    assert name in result.stderr
    assert [path.read_text(encoding="utf-8") for path in folder.iterdir()] == ['[[tokens]]\nname = "one"\n']


def test_the_list_shows_what_tokens_allow_but_not_the_tokens() -> None:
    """It says which have expired."""
    kvctl("token", "create", "one", "--scope", "read", "--prefix", "a/", "--file", FILE)
    digest = tokens()[0].digest.hex()
    with FILE.open("a", encoding="utf-8") as file:
        file.write(
            f'[[tokens]]\nname = "two"\nsha256 = "{"0" * 64}"\nscopes = ["read"]\nexpires = 2020-01-01T00:00:00Z\n'
        )
    text, document = (kvctl("token", "list", "--file", FILE, *options).stdout for options in ([], ["--json"]))
    assert digest[:12] not in text + document
    assert all(name in text for name in ("one", "read", "a/", "two", "2020"))
    first, second = json.loads(document)
    assert first["prefixes"] == ["a/"]
    assert first["expired"] is False
    assert second["expired"] is True


@pytest.mark.parametrize(
    ("command", "exit_code", "advice"),
    [
        ("revoke {token}", 2, "whoami"),
        ("create {token} --scope read", 2, "whoami"),
        ("create shop --scope read --prefix shop/*", 0, "not a pattern"),
        ("list", 0, "--url"),
        ("list --token-file {file}", 2, "use --file"),
        ("list --token-file {file} --url 127.0.0.1:1", 1, "with --file"),
        ("create shop --scope read", 0, 'add --url "$KVCORE_URL"'),
    ],
)
def test_a_likely_mistake_with_tokens_gets_advice(tmp_path: Path, command: str, exit_code: int, advice: str) -> None:
    """The advice never repeats a token."""
    token = new_token()
    file = write_token_file(tmp_path, operator=token)
    arguments = [word.format(token=token, file=file) for word in command.split()]

    result = kvctl("token", *arguments, KVCORE_AUTH__FILE=str(file), KVCORE_URL="127.0.0.1:1")

    assert result.exit_code == exit_code
    assert advice in result.stderr
    assert token not in result.output
