"""No message shows a password, wherever it was put by mistake."""

import json
import logging
import time
from pathlib import Path

import pytest

from kvcore import cli
from kvcore.node.logs import LineHandler
from kvcore.system.secret import Secret, has_password, redact, register_secrets
from tests.support.kvctl import kvctl

TEXTS = (
    "postgres://shop:sword-fish@127.0.0.1:1/shop?sslmode=require",
    "rediss://:sword@fish@127.0.0.1:1",
    "amqps://shop:sword/'\\ é#?\"fish@127.0.0.1:1/shop",
    "shop:swordfish@127.0.0.1:1",
    "postgres://127.0.0.1:1/shop?password=sword&fish&sslmode=require",
    "host=127.0.0.1 password = 'sword fish'",
)


def leaks(text: str) -> bool:
    """Return True if a string has a part of the password."""
    return "sword" in text.lower().replace("password", "") or "fish" in text


@pytest.mark.parametrize("text", TEXTS)
@pytest.mark.parametrize(
    "line", ["{}", "serve {}", "serve --port {}", "serve --set {}", "serve --config {}", "get k --url {}"]
)
@pytest.mark.sampled
def test_an_argument_is_not_repeated(line: str, text: str) -> None:
    """The command fails without showing the password."""
    result = kvctl(*(word.format(text) for word in line.split()))
    assert isinstance(result.exception, SystemExit)
    assert not leaks(result.output), result.output


@pytest.mark.parametrize("text", TEXTS)
@pytest.mark.parametrize(
    "line",
    [
        "profile = {}",
        "store = {}",
        "auth.file = {}",
        "store.cockroach.hosts = [{}]",
        "cache.redis.password_file = {}",
        "{} = 1",
        "[{0}]\n[{0}]",
    ],
)
@pytest.mark.sampled
def test_a_setting_is_not_repeated(tmp_path: Path, line: str, text: str) -> None:
    """The setting is refused, or shown without the password."""
    file = tmp_path / "kvcore.toml"
    file.write_text(line.format(json.dumps(text)))
    result = kvctl("config", "show", "--config", file)
    assert result.output
    assert not leaks(result.output), result.output


def test_a_password_in_place_of_its_file_is_not_repeated(monkeypatch: pytest.MonkeyPatch) -> None:
    """The message names only the variable."""
    monkeypatch.setenv("KVCORE_CACHE__REDIS__PASSWORD_FILE", "swordfish")
    output = kvctl("config", "check").output
    assert "cannot be read" in output
    assert not leaks(output)


def test_the_log_hides_what_a_driver_quotes() -> None:
    """A driver may take a part of a password for the host."""
    register_secrets(Secret("postgres://shop:sword@fish@db/shop"))
    error = OSError("cannot resolve 'fish@db'")
    record = logging.LogRecord("driver", logging.ERROR, "", 0, "%s", (error,), (OSError, error, None))
    assert LineHandler(2, is_json=True).format(record).count("cannot resolve '******@db'") == 2


def test_a_traceback_has_no_password(monkeypatch: pytest.MonkeyPatch) -> None:
    """A bug still ends kvctl with a traceback."""
    monkeypatch.setattr("kvcore.cli.app", lambda **_: int(TEXTS[0]))
    with pytest.raises(SystemExit, match=r"(?s)Traceback.*shop:\*+@"):
        cli.main()


@pytest.mark.parametrize(
    "text",
    [
        "the store (postgres)",
        "[::1]:5432",
        "postgres://me@db:5432/shop?application_name=a",
        "me@server",
        "password_file=/a",
    ],
)
def test_other_text_is_left_alone(text: str) -> None:
    """A password that is a common word is not hidden in sentences."""
    register_secrets(Secret("postgres://postgres:postgres@db"))
    assert redact(text) == text
    assert not has_password(text)


@pytest.mark.parametrize(
    "line",
    [
        "config show --set cache.redis.sentinel_password swordfish",
        "config show --cache redis://h --set cache.redis.username=default:swordfish",
        "serve --port rediss://swordfish@h",
        "serve --cache redis://:a swordfish@h",
    ],
)
def test_other_forms_of_a_password_are_not_repeated(line: str) -> None:
    """The password is not between a colon and an @."""
    output = kvctl(*line.split()).output
    assert output
    assert not leaks(output), output


@pytest.mark.parametrize(
    ("query", "secret"),
    [
        ("token=pike", "pike"),
        ("api-key=Perch%2F77", "Perch"),
        ("X-Amz-Signature=carp", "carp"),
        ("secret_key=bream", "bream"),
        ("k=5f3a9c1e77b04d2a", "5f3a9c1e"),
        ("0c6e1d52-8a41-4b7f-9e03-d1f2a3b4c5d6", "d1f2a3b4"),
    ],
)
def test_a_credential_in_the_query_of_a_setting_is_hidden(query: str, secret: str) -> None:
    """Its name or its look shows what it is. The other parameters stay readable."""
    url = f"https://collector.example.com/v1/traces?region=eu&{query}&v=2"
    output = kvctl("config", "show", "--set", "tracing.exporter=otel", "--set", f"tracing.otel.endpoint={url}").output

    assert "traces?region=eu&" in output
    assert "******&v=2" in output
    assert secret not in output
    assert secret not in redact(f"HTTP Request: POST {url}")


def test_a_query_without_a_credential_is_left_alone() -> None:
    """A file with a key is no secret, and neither is the key that a request names."""
    url = "postgres://db/shop?sslkey=/etc/a.key&require_auth=scram-sha-256&application_name=shopfrontendeurope1"
    register_secrets(url)
    assert redact(f"{url} GET /kv?key=tea") == f"{url} GET /kv?key=tea"


def test_redacting_is_cheap() -> None:
    """Clients can choose parts of a message."""
    start_s = time.process_time()
    redact("://a:" * 13000)
    assert time.process_time() - start_s < 0.3
