"""The TLS context of a backend."""

import ssl
from pathlib import Path

import pytest

from kvcore.plugin import SettingsError, load_tls_context


@pytest.mark.parametrize("names", [("ca.crt", "client.crt", "client.key"), (None, None, None)], ids=str)
def test_it_verifies_the_server(certificates: Path, names: tuple[str | None, ...]) -> None:
    """This holds with the authorities of the system too."""
    context = load_tls_context("cache.example", *(name and str(certificates / name) for name in names))
    assert context.verify_mode == ssl.CERT_REQUIRED
    assert context.check_hostname


@pytest.mark.parametrize(
    ("names", "setting"),
    [
        (("missing", "", ""), "tls_ca_file"),
        (("client.key", "", ""), "tls_ca_file"),
        (("ca.crt", "client.crt", "stranger.key"), "tls_cert_file"),
        (("ca.crt", "", "client.key"), "tls_cert_file"),
    ],
    ids=str,
)
def test_an_error_names_the_setting(certificates: Path, names: tuple[str, ...], setting: str) -> None:
    """A file is missing, has something else, or does not fit the other one."""
    with pytest.raises(SettingsError, match=rf"^cache\.example\.{setting}: "):
        load_tls_context("cache.example", *(name and str(certificates / name) for name in names))
