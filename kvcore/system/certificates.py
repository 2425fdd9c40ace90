"""Loads certificates and keys into a TLS context, with errors that say which file is wrong."""

import ssl
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import NoReturn

from kvcore.errors import SettingsError


def create_client_context(ca_file: str | None = None, ca_folder: str | None = None) -> ssl.SSLContext:
    """Return a context that verifies the chain and the name, but not the extensions that RFC 5280 demands.

    Python's default demands those too, such as the Authority Key Identifier, which the certificates of Memorystore and
    of many private authorities lack. An IP address must be in the subjectAltName. libpq and curl also accept it as the
    common name, but OpenSSL's check does not.
    """
    context = ssl.create_default_context(cafile=ca_file, capath=ca_folder)
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return context


def load_tls_context(table: str, ca_file: str | None, cert_file: str | None, key_file: str | None) -> ssl.SSLContext:
    """Return the context for a backend's connections. Without `ca_file`, it trusts the authorities of the system.

    The files are the settings `tls_ca_file`, `tls_cert_file` and `tls_key_file` in `table`, such as "cache.redis".

    Raises:
        SettingsError: a file cannot be used. The message begins with its setting and a colon.
    """
    setting = "tls_ca_file"  # the setting that an error will name
    try:
        with _explain_ca_errors(ca_file) if ca_file else nullcontext():
            context = create_client_context(ca_file or None)
        setting = "tls_cert_file"
        if cert_file:
            load_certificate(context, cert_file, key_file)
    except SettingsError as error:
        raise SettingsError(f"{table}.{setting}: {error}") from None

    if key_file and not cert_file:
        raise SettingsError(f"{table}.tls_cert_file: set it, because a key needs its certificate")
    return context


def load_authorities(context: ssl.SSLContext, ca_file: str) -> None:
    """Make a context trust the certificates in a file.

    Raises:
        SettingsError: the file cannot be read, or has no certificates.
    """
    with _explain_ca_errors(ca_file):
        context.load_verify_locations(ca_file)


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


@contextmanager
def _explain_ca_errors(ca_file: str) -> Iterator[None]:
    _check_readable("CA", ca_file)
    try:
        yield
    except OSError:
        raise SettingsError(f"the CA file {ca_file} must have one or more certificates in PEM format") from None


def _check_readable(kind: str, file: str) -> None:
    """Raise an error that names the file if it cannot be read, because the error of OpenSSL lacks the name."""
    if "-----BEGIN" in file:  # the message must not repeat a key
        raise SettingsError(f"give the path of the {kind} file, not its content")

    try:
        if not Path(file).is_fifo():  # a pipe can be opened only once
            Path(file).open("rb").close()
    except OSError as error:
        raise SettingsError(f"the {kind} file {file} cannot be read: {error.strerror}") from None
