"""The job `smoke-test`: run `kvctl doctor --exercise`, and check that NGINX serves the nodes."""

from __future__ import annotations

import os
import ssl
import subprocess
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
_TOKEN_FILE: Final = Path("/secrets/admin/api_token")
_NODE_URL: Final = "http://api-1:8000"
"""The self-test needs /admin, which NGINX refuses to other containers."""
_TIMEOUT_S: Final = 120.0


def main() -> None:
    """Run the job. Exit with the reason if a step still fails after two minutes."""
    _wait_until(_passes_self_test, "`kvctl doctor --exercise` passes")

    url, context = "http://nginx:8080", None
    if os.environ["TRANSPORT"] == "tls":
        # This container does not know who has signed the user's certificate, so it cannot verify the certificate in the
        # usual way. It checks instead that NGINX serves exactly that certificate.
        _wait_until(_serves_certificate, "NGINX serves the certificate")
        url, context = "https://nginx:8443", ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        warnings.simplefilter("ignore", InsecureRequestWarning)

    key = f"smoke-test/{time.time_ns()}"
    with Client(url, token=_TOKEN_FILE.read_text(encoding="utf-8").strip(), ssl_context=context) as client:
        _wait_until(lambda: client.health().status == "healthy", "/health says that the cluster is healthy")
        _wait_until(lambda: client.put(key, "hello", ttl_s=1), "NGINX passes a write on")

    if os.environ["TRANSPORT"] != "open":
        with Client(url, ssl_context=context) as stranger:
            _wait_until(lambda: _is_refused(stranger, key), "a request without a token is refused")


def _passes_self_test() -> bool:
    """Return True, or raise `ChildProcessError` with the report of the self-test."""
    command = ["kvctl", "doctor", "--exercise", f"--url={_NODE_URL}", f"--token-file={_TOKEN_FILE}"]
    result = subprocess.run(command, check=False, capture_output=True, text=True)  # noqa: S603 - our own command
    if result.returncode:
        raise ChildProcessError(f"\n{result.stdout or result.stderr}")
    return True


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
