"""The one quick test of the deployment: NGINX accepts its configuration."""

from pathlib import Path

from deploy.nginx.configuration import render
from deploy.nginx.proxy import Proxy
from deploy.servers import NginxProxy
from deploy.servers.ports import HOST, free_port
from tests.support.fixtures import required


def test_nginx_accepts_the_configuration(certificate: Path) -> None:
    """`nginx -t` accepts a configuration in which every option is used."""
    port = free_port()
    proxy = Proxy(
        nodes=("127.0.0.1:8000", "[fd00::2]:8000"),
        listen=(f"{HOST}:{port}",),
        server_names=("kv.example.com", "*.kv.example.com"),
        certificate=str(certificate),
        key=str(certificate.with_name("key.pem")),
        redirect_from=(f"{HOST}:{free_port()}",),
        internal=("10.0.0.0/8", "fd00::/8"),
        trusted_proxies=("10.0.0.0/8", "2001:db8::1"),
        rate_per_s=100,
        burst=1000,
        connections=20,
        access_log="access.log",
        maintenance_file="maintenance",
    )
    nginx = required(lambda: NginxProxy(render(proxy), port=port))
    try:
        nginx.check()
    finally:
        nginx.stop()
