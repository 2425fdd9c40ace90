# ruff: noqa: INP001 - a script, which is copied into the image
"""Health check of the image: exits with 0 if the node or worker in this container is ready.

A process is ready once it has reached its store, and stays ready if a server goes down later. Otherwise this script
prints the reason, which `docker inspect` shows.
"""

import http.client
import os
import sys
from http import HTTPStatus


def read_port(variable: str, default: int) -> int:
    """Return the port in an environment variable. As in kvcore, its name may be in lower case, and its value quoted."""
    value = os.environ.get(variable) or os.environ.get(variable.lower(), "")
    digits = value.strip().strip("\"'")
    return int(digits) if digits.isdecimal() else default


for port in (read_port("KVCORE_HTTP__PORT", 8000), read_port("KVCORE_WORKER__PORT", 8001)):
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=8)
    try:
        connection.request("GET", "/health/ready")
        response = connection.getresponse()
        sys.exit(0 if response.status == HTTPStatus.OK else response.read().decode())
    except ConnectionRefusedError:
        continue
sys.exit("nothing listens")
