"""Loads certificates and keys into a TLS context, with errors that say which file is wrong."""

from __future__ import annotations

import ssl
from pathlib import Path
from typing import NoReturn

from kvcore.errors import SettingsError

__all__ = ("load_authorities", "load_certificate")


def load_authorities(context: ssl.SSLContext, ca_file: str) -> None:
    """Make a context trust the certificates in a file.

    Raises:
        SettingsError: the file cannot be read, or has no certificates.
    """
    _check_readable("CA", ca_file)
    try:
        context.load_verify_locations(ca_file)
    except OSError:
        raise SettingsError(f"the CA file {ca_file} must have one or more certificates in PEM format") from None


def load_certificate(context: ssl.SSLContext, cert_file: str, key_file: str | None) -> None:
    """Give a context its own certificate. Without `key_file`, the key is in `cert_file`.

    Raises:
        SettingsError: a file cannot be read or parsed, or the key is encrypted or belongs to another certificate.
    """
    key_file = key_file or cert_file

    def refuse_password() -> NoReturn:  # OpenSSL would ask on the terminal
        raise SettingsError(f"the key in {key_file} is encrypted: remove its password with `openssl pkey`")

    _check_readable("certificate", cert_file)
    _check_readable("key", key_file)
    try:
        context.load_cert_chain(cert_file, key_file, refuse_password)
    except OSError as error:
        reason = getattr(error, "reason", None)
        if reason in ("KEY_VALUES_MISMATCH", "KEY_TYPE_MISMATCH", "NO_CERTIFICATE_ASSIGNED"):
            raise SettingsError(f"the key in {key_file} does not belong to the certificate in {cert_file}") from None
        raise SettingsError(
            f"{cert_file} must have a certificate, and {key_file} its private key, both in PEM format"
            + (f" ({reason})" if reason else "")
        ) from None


def _check_readable(kind: str, file: str) -> None:
    """Raise an error that names the file. That of OpenSSL does not."""
    if "-----BEGIN" in file:  # the message must not repeat a key
        raise SettingsError(f"give the path of the {kind} file, not its content")
    try:
        if not Path(file).is_fifo():  # a pipe can be opened only once
            Path(file).open("rb").close()
    except OSError as error:
        raise SettingsError(f"the {kind} file {file} cannot be read: {error.strerror}") from None
