# ruff: noqa: INP001 - a script, which is copied into the image
"""Health check of the image: exits with 0 if the node or worker in this container is ready.

A process is ready once it has reached its store, and stays ready if a server goes down later. Otherwise this script
prints the reason, which `docker inspect` shows.
"""

import http.client
import sys
from http import HTTPStatus

PORTS = (8000, 8001)
"""The port of a node, and the port of a worker."""

for port in PORTS:
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=8)
    try:
        connection.request("GET", "/health/ready")
        response = connection.getresponse()
        sys.exit(0 if response.status == HTTPStatus.OK else response.read().decode())
    except ConnectionRefusedError:
        continue
sys.exit("nothing listens")
