"""The certificates of a client."""

import os
import ssl
from functools import cache, partial
from typing import Any, Self

lazy import certifi

from kvcore.errors import SettingsError
from kvcore.system.certificates import create_client_context, load_authorities, load_certificate
from kvcore.system.reloading import ReloadedFiles


class TlsContext(ssl.SSLContext):
    """An `ssl_context` from PEM files. When you replace a file, new connections use it within a second.

    `ca_file`: the authorities to trust. By default, SSL_CERT_FILE, SSL_CERT_DIR or the list of certifi.
    `cert_file`: the client certificate, followed by its intermediate certificates.
    `key_file`: its private key, without a password. By default, the key is in `cert_file`.

    If a new file cannot be used, the old content stays valid, and the logger `kvcore.system.reloading` says why.
    Changes to this object have no effect. For other TLS settings, use a plain `ssl.SSLContext`.

    Raises:
        SettingsError: a file cannot be used, or there is a key without a certificate.
    """

    def __new__(cls, **_: object) -> Self:
        """Create the context. `ssl.SSLContext` takes its protocol here."""
        return super().__new__(cls, ssl.PROTOCOL_TLS_CLIENT)

    def __init__(
        self,
        *,
        ca_file: str | os.PathLike[str] | None = None,
        cert_file: str | os.PathLike[str] | None = None,
        key_file: str | os.PathLike[str] | None = None,
    ) -> None:
        if key_file and not cert_file:
            raise SettingsError("a client key needs its certificate: name that file too")

        files = [os.fspath(file) if file else None for file in (ca_file, cert_file, key_file)]
        # Each change creates a new context, because OpenSSL cannot remove a CA, and a failed load breaks a context.
        self._current = ReloadedFiles(filter(None, files), partial(_create_context, *files))

    def wrap_socket(self, *args: Any, **kwargs: Any) -> ssl.SSLSocket:
        """Begin a connection of `Client` with the current files."""
        return self._current.content().wrap_socket(*args, **kwargs)

    def wrap_bio(self, *args: Any, **kwargs: Any) -> ssl.SSLObject:
        """Begin a connection of `AsyncClient` with the current files."""
        return self._current.content().wrap_bio(*args, **kwargs)


def get_default_context() -> ssl.SSLContext:
    """Return a shared context that trusts SSL_CERT_FILE, or else SSL_CERT_DIR, or else certifi's list.

    Raises:
        SettingsError: the certificates cannot be read.
    """
    return _trust_shared(*_find_default_authorities())


def _create_context(ca_file: str | None, cert_file: str | None, key_file: str | None) -> ssl.SSLContext:
    if ca_file is None:
        context = _trust(*_find_default_authorities())
    else:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        load_authorities(context, ca_file)

    if cert_file is not None:
        load_certificate(context, cert_file, key_file)
    return context


def _find_default_authorities() -> tuple[str | None, str | None]:
    """Return the file and the folder of the authorities to trust. One of the two is None."""
    file = os.environ.get("SSL_CERT_FILE")
    folder = os.environ.get("SSL_CERT_DIR")
    if folder and not file:
        return None, folder
    return file or certifi.where(), None


def _trust(file: str | None, folder: str | None) -> ssl.SSLContext:
    try:
        return create_client_context(file, folder)
    except OSError as error:
        raise SettingsError(
            f"the certificates in SSL_CERT_FILE or SSL_CERT_DIR cannot be read: {error}; correct or unset it"
        ) from None


_trust_shared = cache(_trust)  # loading the certificates takes longer than many requests
