"""The job `smoke-test`: run `kvctl doctor --exercise`, and check that NGINX serves the nodes."""

import os
import ssl
import subprocess
import sys
import time
import warnings
from collections.abc import Callable
from pathlib import Path
from typing import Final

import redis
from cryptography import x509
from redis.backoff import NoBackoff
from redis.retry import Retry
from urllib3.exceptions import InsecureRequestWarning

from kvcore.client import Client
from kvcore.errors import KvcoreError, UnauthenticatedError, UnavailableError

_CERTIFICATE: Final = Path("/nginx/tls.pem")
_TOKEN_FILE: Final = Path("/secrets/admin/api_token")
_NODE_URL: Final = "http://api-1:8000"
"""The self-test needs /admin, which NGINX refuses to other containers."""
_PREFIX: Final = "smoke-test/"
_NO_RETRY: Final = Retry(NoBackoff(), 0)
_TIMEOUT_S: Final = 120.0
_SELF_TEST_TIMEOUT_S: Final = 180.0
"""A run takes seconds, unless its requests fail and are retried."""


def main() -> None:
    """Run the job. Exit with the reason if a step fails."""
    token = _TOKEN_FILE.read_text(encoding="utf-8").strip()
    with Client(_NODE_URL, token=token) as node:
        _wait_until(lambda: _is_healthy(node), "the first node is healthy")
        _wait_until(lambda: node.admin.lag() is not None, "a worker reads the queue")
    _run_self_test()

    url, context = "http://nginx:8080", None
    if os.environ["TRANSPORT"] == "tls":
        # This container does not know who has signed the user's certificate, so it cannot verify the certificate in the
        # usual way. It checks instead that NGINX serves exactly that certificate.
        _wait_until(_serves_certificate, "NGINX serves the certificate")
        url, context = "https://nginx:8443", ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        warnings.simplefilter("ignore", InsecureRequestWarning)

    key = f"{_PREFIX}{time.time_ns()}"
    with Client(url, token=token, ssl_context=context) as client:
        _wait_until(lambda: _is_healthy(client), "/health says that the cluster is healthy")
        _wait_until(lambda: _serves_key(client, key), "NGINX passes on a write, a read and a delete")

    if os.environ["TRANSPORT"] != "open":
        with Client(url, ssl_context=context) as stranger:
            _wait_until(lambda: _is_refused(stranger, key), "a request without a token is refused")

    if os.environ.get("RESP_PORT"):
        _check_resp(token)


def _check_resp(token: str) -> None:
    """Check the port for Redis clients. The check writes no key, because every database may belong to a user."""
    needs_token = os.environ["TRANSPORT"] != "open"
    _wait_until(lambda: _can_read_by_resp(token if needs_token else None), "NGINX passes on a Redis command")
    if needs_token:
        _wait_until(lambda: not _can_read_by_resp(None), "a Redis command without a token is refused")


def _can_read_by_resp(token: str | None) -> bool:
    port = int(os.environ["RESP_PORT"])
    has_tls = os.environ["TRANSPORT"] == "tls"  # with the certificate that `main` has checked
    with redis.Redis("nginx", port, password=token, ssl=has_tls, ssl_cert_reqs="none", retry=_NO_RETRY) as client:
        try:
            client.exists(_PREFIX)
        except redis.AuthenticationError:
            return False
    return True


def _run_self_test() -> None:
    """Allow one failure, because the servers have just started. More attempts would hide an intermittent fault."""
    failure = _try_self_test()
    if failure:
        sys.stderr.write(f"{failure}\nThe self-test has failed. Trying once more.\n")
        failure = _try_self_test()

    if failure:
        sys.exit(f"{failure}\n`kvctl doctor --exercise` has failed twice.")


def _try_self_test() -> str | None:
    """Return the report of the self-test if it fails."""
    options = [f"--url={_NODE_URL}", f"--token-file={_TOKEN_FILE}", f"--prefix={_PREFIX}"]
    command = ["kvctl", "doctor", "--exercise", *options]
    try:
        subprocess.check_output(command, stderr=subprocess.STDOUT, timeout=_SELF_TEST_TIMEOUT_S)  # noqa: S603 - our own
    except (subprocess.CalledProcessError, subprocess.TimeoutExpired) as error:
        report = (error.output or b"").decode(errors="replace")
        return f"{report}{error}"
    return None


def _is_healthy(client: Client) -> bool:
    """Return True, or raise `UnavailableError` with the response, which has the reason."""
    health = client.health()
    if health.status != "healthy":
        raise UnavailableError(f"it is {health.status}: {health.detail or health.components}")
    return True


def _serves_key(client: Client, key: str) -> bool:
    client.put(key, "hello", ttl_s=600, ack="stored")
    value = client.get(key, from_store=True)

    client.delete(key, ack="stored")
    is_deleted = client.get(key, from_store=True) is None
    return value is not None and value.json() == "hello" and is_deleted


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
        except (KvcoreError, OSError, redis.RedisError) as error:
            reason = f": {error}"
        time.sleep(1)  # between two attempts
    sys.exit(f"this did not happen within {_TIMEOUT_S:.0f} s: {what}{reason}")


if __name__ == "__main__":
    main()
