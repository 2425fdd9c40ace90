"""Private authorities, and the files of their certificates."""

from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from pathlib import Path

import trustme
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from deploy.servers.ports import HOST


def replace_file(file: Path, content: bytes) -> None:
    """Write a file as the documentation says: by renaming a new one."""
    new = file.with_name(f"{file.name}.new")
    new.touch(mode=0o600)  # PostgreSQL refuses a key that others can read
    new.write_bytes(content)
    new.replace(file)


class Authority:
    """A CA whose own certificate is in `file`. It signs through an intermediate one."""

    def __init__(self, file: Path) -> None:
        root = trustme.CA()
        self._intermediate = root.create_child_ca()
        self.file, self.pem = file, root.cert_pem.bytes()
        file.write_bytes(self.pem)

    def issue(self, stem: Path) -> tuple[Path, Path]:
        """Write a certificate for this machine and for the name `kvcore`. Return its file and that of its key."""
        certificate = self._intermediate.issue_cert(HOST, "kvcore")
        cert_file, key_file = stem.with_suffix(".crt"), stem.with_suffix(".key")
        replace_file(cert_file, b"".join(pem.bytes() for pem in certificate.cert_chain_pems))
        replace_file(key_file, certificate.private_key_pem.bytes())
        return cert_file, key_file


def issue_dated(age_days: float, days_left: float, authority: trustme.CA | None = None) -> trustme.LeafCert:
    """Return a certificate for this machine that began `age_days` ago, and ends in `days_left`."""
    now = datetime.now(UTC)
    begin = now - timedelta(days=age_days)
    end = now + timedelta(days=days_left)
    return (authority or trustme.CA()).issue_cert(HOST, not_before=begin, not_after=end)


def issue_without_key_identifier(folder: Path) -> tuple[Path, Path]:
    """Return the file of a CA, and a file with a key and a certificate that Python's strict verification refuses."""
    authority, key, now = trustme.CA(), ec.generate_private_key(ec.SECP256R1()), datetime.now(UTC)
    issuer = x509.load_pem_x509_certificate(authority.cert_pem.bytes()).subject
    name, day = x509.Name.from_rfc4514_string("CN=server"), timedelta(days=1)
    builder = x509.CertificateBuilder(issuer, name, key.public_key(), 1, now - day, now + day)
    builder = builder.add_extension(x509.SubjectAlternativeName([x509.IPAddress(ip_address(HOST))]), critical=False)
    certificate = builder.sign(
        serialization.load_pem_private_key(authority.private_key_pem.bytes(), None), hashes.SHA256()
    )

    pem = serialization.Encoding.PEM
    key_text = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    replace_file(folder / "old-ca.crt", authority.cert_pem.bytes())
    replace_file(folder / "old.pem", key_text + certificate.public_bytes(pem))
    return folder / "old-ca.crt", folder / "old.pem"


def node_settings(folder: Path, authority: Authority, *, clients: Authority | None = None) -> dict[str, str]:
    """Write `node.crt`, `node.key` and `clients.crt`. Return the settings of a node in memory that uses them."""
    cert_file, key_file = authority.issue(folder / "node")
    settings = {"profile": "memory", "http.tls_cert_file": str(cert_file), "http.tls_key_file": str(key_file)}
    if clients is not None:
        replace_file(folder / "clients.crt", clients.pem)
        settings["http.tls_client_ca_file"] = str(folder / "clients.crt")
    return settings
