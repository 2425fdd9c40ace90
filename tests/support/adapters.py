"""What the tests of the adapters share."""

import re
from pathlib import Path
from secrets import token_hex

import django
import psutil
from django.conf import settings


def set_up_django() -> None:
    """Give Django the settings that a test can then override. A process can do that only once."""
    if not settings.configured:
        settings.configure(SECRET_KEY=token_hex(), ALLOWED_HOSTS=["testserver"], LOGGING_CONFIG=None)
        django.setup()


def read_configuration(framework: str, url: str) -> str:
    """Return the configuration of a framework from docs/use/adapters.md, with the URL of a node."""
    page = (Path(__file__).parents[2] / "docs/use/adapters.md").read_text(encoding="utf-8")
    program: str = re.findall(rf"\n## {framework}\n.*?```python\n(.*?)```", page, re.DOTALL | re.IGNORECASE)[0]
    return program.replace("http://127.0.0.1:8000", url)


def get_client_ports(node_port: int) -> set[int]:
    """Return the local ports of the connections that this process has to a node."""
    connections = psutil.Process().net_connections()
    return {connection.laddr[1] for connection in connections if connection.raddr[1:] == (node_port,)}
