"""The job `smoke-test`: write, read and delete a key through NGINX and all tiers."""

from __future__ import annotations

import os
import ssl
import sys
import time
import warnings
from collections.abc import Callable
from pathlib import Path
from typing import Final

from cryptography import x509
from urllib3.exceptions import InsecureRequestWarning

from kvcore.client import Client
from kvcore.errors import KvcoreError, UnauthenticatedError

_CERTIFICATE: Final = Path("/nginx/tls.pem")
_TIMEOUT_S: Final = 120.0


def main() -> None:
    """Run the job. Exit with the reason if a step still fails after two minutes."""
    url, context = "http://nginx:8080", None
    if os.environ["TRANSPORT"] == "tls":
        # This container does not know who has signed the user's certificate, so it cannot verify the certificate in the
        # usual way. It checks instead that NGINX serves exactly that certificate.
        _wait_until(_serves_certificate, "NGINX serves the certificate")
        url, context = "https://nginx:8443", ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        warnings.simplefilter("ignore", InsecureRequestWarning)
    token = Path("/secrets/admin/api_token").read_text(encoding="utf-8").strip()
    key = f"smoke-test/{time.time_ns()}"
    with Client(url, token=token, ssl_context=context) as client:

        def has_value(*, from_store: bool) -> bool:
            value = client.get(key, from_store=from_store)
            return value is not None and value.json() == "hello"

        _wait_until(lambda: client.health().status == "healthy", "/health says that the cluster is healthy")
        _wait_until(lambda: client.put(key, "hello", ack="accepted", ttl_s=3600), "a write is accepted")
        _wait_until(lambda: has_value(from_store=True), "a worker has stored the write")
        _wait_until(lambda: has_value(from_store=False), "a read returns the value")
        _wait_until(lambda: client.delete(key, ack="stored"), "the key is deleted")
    if os.environ["TRANSPORT"] != "open":
        with Client(url, ssl_context=context) as stranger:
            _wait_until(lambda: _is_refused(stranger, key), "a request without a token is refused")


def _is_refused(client: Client, key: str) -> bool:
    try:
        client.get(key)
    except UnauthenticatedError:
        return True
    return False


def _serves_certificate() -> bool:
    served = ssl.get_server_certificate(("nginx", 8443), timeout=10).encode()
    return x509.load_pem_x509_certificate(served) == x509.load_pem_x509_certificates(_CERTIFICATE.read_bytes())[0]


def _wait_until(condition: Callable[[], object], what: str) -> None:
    deadline, reason = time.monotonic() + _TIMEOUT_S, ""
    while time.monotonic() < deadline:
        try:
            if condition():
                return
        except (KvcoreError, OSError) as error:
            reason = f": {error}"
        time.sleep(1)  # between two attempts
    sys.exit(f"this did not happen within {_TIMEOUT_S:.0f} s: {what}{reason}")


if __name__ == "__main__":
    main()
