"""Checks the certificate of NGINX before NGINX gets it."""

import ssl
from datetime import UTC, datetime
from pathlib import Path
from typing import Final

from cryptography import x509

from kvcore.errors import SettingsError
from kvcore.system.certificates import load_certificate

_FOLDER_IN_CLONE: Final = "deploy/compose/secrets"


def read_certificate(folder: Path, name: str) -> bytes:
    """Return the content of `tls_certificate` and `tls_key` in a folder, as one PEM file.

    Any authority may have signed the certificate: only clients know which ones they trust.

    Raises:
        SettingsError: a file is missing, the key does not fit, or the certificate has expired or is not for `name`.
    """
    files = (folder / "tls_certificate", folder / "tls_key")
    for file in files:
        if not file.is_file():
            hint = "Copy the file there: containers cannot follow a link" if file.is_symlink() else "TLS needs it"
            raise SettingsError(f"{_FOLDER_IN_CLONE}/{file.name} is missing. {hint}")
    try:
        load_certificate(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), *map(str, files))
    except SettingsError as error:
        raise SettingsError(str(error).replace(f"{folder}/", f"{_FOLDER_IN_CLONE}/")) from None
    chain, key = (file.read_bytes() for file in files)
    certificate = x509.load_pem_x509_certificates(chain)[0]
    if certificate.not_valid_after_utc < datetime.now(UTC):
        expiry = f"{certificate.not_valid_after_utc:%Y-%m-%d}"
        raise SettingsError(f"{_FOLDER_IN_CLONE}/tls_certificate expired on {expiry}. Replace it")
    names = _list_names(certificate)
    if not {name.lower(), f"*.{name.lower().partition('.')[2]}"} & set(names):
        raise SettingsError(
            f"KVCORE_TLS_NAME is {name}, but {_FOLDER_IN_CLONE}/tls_certificate is for"
            f" {', '.join(names) or 'no name'}. Change one of them"
        )
    return chain + b"\n" + key


def _list_names(certificate: x509.Certificate) -> list[str]:
    """Return the host names and addresses of a certificate. Like curl, use the common name if there are none."""
    try:
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return [str(name.value).lower() for name in certificate.subject.get_attributes_for_oid(x509.OID_COMMON_NAME)]
    return [str(name.value).lower() for name in names if isinstance(name, x509.DNSName | x509.IPAddress)]
