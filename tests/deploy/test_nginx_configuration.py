"""The options of `python -m deploy.nginx`."""

import re
import shlex
import tomllib
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

from deploy.nginx.__main__ import app
from deploy.nginx.configuration import render
from deploy.nginx.proxy import Proxy
from kvcore.config.settings import LimitSettings
from kvcore.errors import SettingsError

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]


@pytest.mark.parametrize(
    ("settings", "expected_error"),
    [
        ({"nodes": ()}, "node"),
        ({"nodes": ("a:1", "a:1")}, "twice"),
        ({"nodes": ("a",)}, "HOST:PORT"),
        ({"nodes": ("a:0",)}, "HOST:PORT"),
        ({"nodes": ("a:65536",)}, "HOST:PORT"),
        ({"nodes": ("::1:80",)}, "HOST:PORT"),
        ({"nodes": ("a:80; }",)}, "HOST:PORT"),
        ({"nodes": ("a\n:80",)}, "HOST:PORT"),
        ({"listen": ("80 default_server",)}, "default_server"),
        ({"redirect_from": ("80",)}, "HTTPS"),
        ({"certificate": "a.pem"}, "key"),
        ({"key": "a.pem"}, "certificate"),
        ({"certificate": "a.pem; x", "key": "k"}, "a.pem; x"),
        ({"node_ca": "ca.crt"}, "name"),
        ({"node_name": "kvcore"}, "CA"),
        ({"node_ca": "ca.crt", "node_name": "10.0.0.1"}, "DNS name"),
        ({"node_ca": "ca.crt", "node_name": "a; x"}, "a; x"),
        ({"node_ca": "ca.crt; x", "node_name": "a"}, "ca.crt; x"),
        ({"node_ca": "ca.crt", "node_name": "a", "node_certificate": "a.crt"}, "key"),
        ({"node_certificate": "a.crt", "node_key": "a.key"}, "CA"),
        ({"server_names": ("a b",)}, "a b"),
        ({"internal": ("10.0.0.1/8",)}, "10.0.0.1/8"),
        ({"trusted_proxies": ("all",)}, "all"),
        ({"access_log": "a$b"}, r"a\$b"),
        ({"maintenance_file": "a) {"}, r"a\) {"),
        ({"rate_per_s": 0}, "0"),
        ({"connections": -1}, "-1"),
        ({"burst": 5}, "rate"),
    ],
)
def test_an_invalid_option_is_refused(settings: dict[str, Any], expected_error: str) -> None:
    """The error message names an option that is invalid or would add directives to the configuration."""
    defaults: dict[str, Any] = {"nodes": ("127.0.0.1:8000",)}
    with pytest.raises(SettingsError, match=expected_error):
        Proxy(**defaults | settings)


def test_nginx_leaves_a_node_before_it_stops() -> None:
    """NGINX closes idle connections, and tries a failed node again, in less time than a node drains."""
    profile = tomllib.loads((ROOT / "kvcore/config/profiles/production.toml").read_text(encoding="utf-8"))
    upstream = render(Proxy(nodes=("127.0.0.1:8000",))).partition("upstream kvcore")[2].partition("geo ")[0]
    times = [int(time) for time in re.findall(r"(?:keepalive_timeout +|fail_timeout=)(\d+)s", upstream)]
    assert len(times) == 7
    assert max(times) < profile["http"]["drain_s"]


def test_all_options_work(tmp_path: Path) -> None:
    """The command passes on each option, and reads the limits from the settings of the nodes."""
    limits, output = tmp_path / "kvcore.toml", tmp_path / "kvcore.conf"
    limits.write_text('profile = "production"\n[limits]\nmax_value_bytes = 4000000\n', encoding="utf-8")
    options = f"""
        --node 10.0.0.1:8000 --node [fd00::1]:8000 --listen 8443 --server-name kv.example.com --certificate /c.pem
        --key /k.pem --redirect-from 8080 --internal 10.0.0.0/8 --trusted-proxy 10.1.0.0/16 --rate 10 --burst 20
        --connections 5 --access-log /dev/stdout --maintenance-file /run/maintenance --limits {limits} --output {output}
    """
    result = CliRunner().invoke(app, shlex.split(options))
    assert (result.exit_code, result.output) == (0, "")
    assert output.read_text(encoding="utf-8") == render(
        Proxy(
            nodes=("10.0.0.1:8000", "[fd00::1]:8000"),
            listen=("8443",),
            server_names=("kv.example.com",),
            certificate="/c.pem",
            key="/k.pem",
            redirect_from=("8080",),
            internal=("10.0.0.0/8",),
            trusted_proxies=("10.1.0.0/16",),
            rate_per_s=10,
            burst=20,
            connections=5,
            access_log="/dev/stdout",
            maintenance_file="/run/maintenance",
            limits=LimitSettings(max_value_bytes=4_000_000),
        )
    )


@pytest.mark.parametrize(
    ("options", "expected_ports"), [("", ["80"]), ("--certificate /c.pem --key /k.pem", ["80", "443 ssl http2"])]
)
def test_the_default_ports_are_those_of_http(options: str, expected_ports: list[str]) -> None:
    """NGINX listens on 80, and with a certificate on 443 as well."""
    output = CliRunner().invoke(app, ["--node", "a:8000", *options.split()]).stdout
    assert re.findall(r"listen (.*);", output) == expected_ports


@pytest.mark.parametrize(
    ("options", "expected_error"),
    [
        ("--node a", "HOST:PORT"),
        ("--node a:8000 --limits /nowhere/kvcore.toml", "/nowhere/kvcore.toml"),
        ("--node a:8000 --output /nowhere/kvcore.conf", "/nowhere/kvcore.conf"),
    ],
)
def test_the_command_explains_an_error(options: str, expected_error: str) -> None:
    """After an error the exit code is 1, and standard output is empty."""
    result = CliRunner().invoke(app, options.split())
    assert result.exit_code == 1, result.output
    assert result.stdout == ""
    assert expected_error in result.stderr
