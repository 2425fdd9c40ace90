"""Caddy and NGINX as a user may have set them up for other sites: they compress every response that they can."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from deploy.servers.nginx import NginxProxy
from deploy.servers.ports import HOST, free_port, is_listening
from deploy.servers.process import ServerProcess
from tests.support.fixtures import require_tool, required

PROXIES: Final = ("nginx", "caddy", "caddy-ignoring-no-transform")

_NGINX: Final = """
server {{
    listen {host}:{port};
    gzip_min_length 1;
    location / {{
        proxy_pass {node_url};
        proxy_http_version 1.1;
        proxy_set_header Host $http_host;
    }}
}}
"""
_CADDY: Final = """
{{
    admin off
}}
http://{host}:{port} {{
    bind {host}
    encode zstd gzip {{
        minimum_length 1
    }}
    reverse_proxy {node_url} {{
        {options}
    }}
}}
"""


@contextmanager
def compressing_proxy(name: str, node_url: str, folder: Path) -> Iterator[str]:
    """Run one of `PROXIES` in front of a node, and yield its URL."""
    port = free_port()
    if name == "nginx":
        configuration = _NGINX.format(host=HOST, port=port, node_url=node_url)
        process = required(lambda: NginxProxy(configuration, port=port, folder=folder)).process
    else:
        options = "" if name == "caddy" else "header_down -Cache-Control"
        (folder / "Caddyfile").write_text(_CADDY.format(host=HOST, port=port, node_url=node_url, options=options))
        command = [require_tool("caddy"), "run"]
        process = ServerProcess("caddy", command, folder=folder, port=port, is_ready=lambda: is_listening(port))

    try:
        process.start()
        yield f"http://{HOST}:{port}"
    finally:
        process.kill()  # a graceful stop would wait for the open change streams
