"""Certificates for the tests of TLS."""

from __future__ import annotations

import subprocess
from pathlib import Path

__all__ = ("make_certificates",)

_NEW_KEY_ARGS = ("req", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:prime256v1", "-noenc")


def make_certificates(folder: Path) -> Path:
    """Make two authorities, `ca` and `other`, and certificates for 127.0.0.1; return the folder.

    `ca` signs `server` and `client`; `other` signs `stranger`. Each has a `.crt` and a `.key` file.
    """
    usage = ("-addext", "keyUsage=critical,keyCertSign,cRLSign")  # Python 3.13 trusts no authority without it
    for name in ("ca", "other"):
        files = ("-keyout", f"{name}.key", "-out", f"{name}.crt")
        _openssl(folder, *_NEW_KEY_ARGS, "-x509", "-days", "2", *usage, "-subj", f"/CN=kvcore test {name}", *files)
    for name, authority in (("server", "ca"), ("client", "ca"), ("stranger", "other")):
        files = ("-keyout", f"{name}.key", "-out", f"{name}.csr")
        _openssl(folder, *_NEW_KEY_ARGS, "-subj", f"/CN={name}", "-addext", "subjectAltName=IP:127.0.0.1", *files)
        request = ("x509", "-req", "-in", f"{name}.csr", "-copy_extensions", "copyall", "-days", "2")
        signer = ("-CA", f"{authority}.crt", "-CAkey", f"{authority}.key", "-CAcreateserial")
        _openssl(folder, *request, *signer, "-out", f"{name}.crt")
    return folder


def _openssl(folder: Path, *arguments: str) -> None:
    subprocess.run(["openssl", *arguments], cwd=folder, check=True, capture_output=True)
