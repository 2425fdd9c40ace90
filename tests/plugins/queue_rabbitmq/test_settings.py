"""URLs as providers hand them out."""

import pytest

from kvcore.errors import SettingsError
from kvcore.system.secret import Secret
from kvcore_queue_rabbitmq import RabbitSettings


@pytest.mark.parametrize(
    ("url", "expected"),
    [
        ("amqps://shop:a%40%2F%25+b@host/shop", ("host:5671", True, "shop", "shop", Secret("a@/%+b"))),
        ("amqp://host/", ("host:5672", False, "other", "guest", Secret("separate"))),
        ("amqp://shop@[::1]:7/%2f?auth=PLAIN", ("[::1]:7", False, "/", "shop", Secret("separate"))),
    ],
)
def test_other_settings_fill_in_a_url(url: str, expected: tuple[object, ...]) -> None:
    """Each scheme has its usual port, and the parts are percent-decoded."""
    settings = RabbitSettings(url=Secret(url), virtual_host="other", password=Secret("separate")).expanded()
    assert (*settings.hosts, settings.tls, settings.virtual_host, settings.username, settings.password) == expected


@pytest.mark.parametrize(
    "text", ["http://a:sesame@b", "amqp://a:sesame", "amqp://a:1/sesame@b", "a:sesame@b:1", "a:sesame:1"]
)
def test_a_wrong_address_is_not_repeated(text: str) -> None:
    """The error names the setting only."""
    with pytest.raises(SettingsError, match=r"queue\.rabbitmq\.url") as url_error:
        RabbitSettings(url=Secret(text))
    with pytest.raises(SettingsError, match=r"queue\.rabbitmq\.hosts") as host_error:
        RabbitSettings(hosts=(text,))
    assert "sesame" not in f"{url_error.value} {host_error.value}"
