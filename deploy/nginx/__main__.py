"""`python -m deploy.nginx`: write the configuration of NGINX for kvcore."""

import sys
import tomllib
from pathlib import Path
from typing import Annotated

import msgspec
import typer

from deploy.nginx.configuration import render
from deploy.nginx.proxy import Proxy
from kvcore.config import build_limits
from kvcore.config.settings import LimitSettings
from kvcore.errors import SettingsError
from kvcore.system.environment import decode_text

app = typer.Typer(rich_markup_mode=None, add_completion=False)


@app.command()
def main(
    nodes: Annotated[
        list[str], typer.Option("--node", metavar="HOST:PORT", help="Address of a node. Can be repeated.")
    ],
    listen: Annotated[
        list[str] | None,
        typer.Option(
            metavar="[ADDRESS:]PORT",
            help="Port to listen on. Can be repeated. Default: 443 with a certificate, otherwise 80.",
        ),
    ] = None,
    server_names: Annotated[
        list[str] | None,
        typer.Option(
            "--server-name",
            metavar="NAME",
            help="Host name to serve. Can be repeated. Default: any name that no other server matches.",
        ),
    ] = None,
    certificate: Annotated[
        str | None,
        typer.Option(
            metavar="FILE", help="PEM file with the certificate and its intermediate certificates. Default: plain HTTP."
        ),
    ] = None,
    key: Annotated[str | None, typer.Option(metavar="FILE", help="PEM file with the private key.")] = None,
    node_ca: Annotated[
        str | None,
        typer.Option(
            metavar="FILE", help="PEM file with the CA of the nodes, to reach them over TLS. Default: plain HTTP."
        ),
    ] = None,
    node_name: Annotated[
        str | None,
        typer.Option(metavar="NAME", help="DNS name that is in the certificate of every node. Needed with --node-ca."),
    ] = None,
    node_certificate: Annotated[
        str | None,
        typer.Option(metavar="FILE", help="PEM file with a client certificate, if the nodes require one."),
    ] = None,
    node_key: Annotated[str | None, typer.Option(metavar="FILE", help="PEM file with its private key.")] = None,
    redirect_from: Annotated[
        list[str] | None,
        typer.Option(
            metavar="[ADDRESS:]PORT",
            help="Port for plain HTTP, which is redirected to HTTPS on port 443. Can be repeated."
            " Default: 80 with a certificate and without --listen.",
        ),
    ] = None,
    internal: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NETWORK",
            help="Network that can reach /admin and /metrics. Can be repeated. Default: this machine.",
        ),
    ] = None,
    trusted_proxies: Annotated[
        list[str] | None,
        typer.Option(
            "--trusted-proxy",
            metavar="NETWORK",
            help="Load balancer in front of NGINX, whose X-Forwarded-For is trusted. Can be repeated.",
        ),
    ] = None,
    cors_origins: Annotated[
        list[str] | None,
        typer.Option(
            "--cors-origin",
            metavar="ORIGIN",
            help="Origin in http.cors_origins of the nodes, whose pages can then read the errors of NGINX. Can be repeated.",
        ),
    ] = None,
    rate: Annotated[
        int | None, typer.Option(min=1, help="Requests per second for each client address. Default: no limit.")
    ] = None,
    burst: Annotated[
        int | None,
        typer.Option(min=1, help="Requests that a client can send at once after a pause. Default: the rate."),
    ] = None,
    connections: Annotated[
        int | None, typer.Option(min=1, help="Concurrent requests per client address. Default: no limit.")
    ] = None,
    access_log: Annotated[str | None, typer.Option(metavar="FILE", help="Default: /var/log/nginx/kvcore.log.")] = None,
    maintenance_file: Annotated[
        str | None,
        typer.Option(
            metavar="FILE", help="While this file exists, all requests get 503. Default: /etc/nginx/kvcore.maintenance."
        ),
    ] = None,
    limits: Annotated[
        Path | None,
        typer.Option(metavar="FILE", help="kvcore.toml of the nodes, for their size limits and deadlines."),
    ] = None,
    output: Annotated[
        Path | None, typer.Option(metavar="FILE", help="File to write. Default: standard output.")
    ] = None,
) -> None:
    """Write the configuration of NGINX for kvcore, for /etc/nginx/conf.d/kvcore.conf.

    \b
    python -m deploy.nginx --node 10.0.0.1:8000 --node 10.0.0.2:8000 --server-name kv.example.com \\
        --certificate /etc/ssl/kv.pem --key /etc/ssl/private/kv.key --internal 10.0.0.0/16 > kvcore.conf
    """  # noqa: D301 - \b tells Typer to keep the lines of the example
    if certificate and not listen and not redirect_from:
        redirect_from = ["80"]
    options = {
        "nodes": nodes,
        "listen": listen,
        "server_names": server_names,
        "certificate": certificate,
        "key": key,
        "node_ca": node_ca,
        "node_name": node_name,
        "node_certificate": node_certificate,
        "node_key": node_key,
        "redirect_from": redirect_from,
        "internal": internal,
        "trusted_proxies": trusted_proxies,
        "cors_origins": cors_origins,
        "rate_per_s": rate,
        "burst": burst,
        "connections": connections,
        "access_log": access_log,
        "maintenance_file": maintenance_file,
    }
    try:
        proxy = msgspec.convert(
            {name: value for name, value in options.items() if value is not None} | {"limits": _load_limits(limits)},
            Proxy,
        )
        text = render(proxy)
        if output is None:
            sys.stdout.write(text)
        else:
            output.write_text(text, encoding="utf-8")
    except (SettingsError, OSError) as error:
        typer.echo(f"{error}", err=True)
        raise typer.Exit(1) from None


def _load_limits(file: Path | None) -> LimitSettings:
    """Return the limits of nodes with this kvcore.toml. Without a file, the nodes have the default settings.

    Raises:
        SettingsError: The file cannot be read, or its limits are invalid.
    """
    if file is None:
        return build_limits({})
    try:
        return build_limits(tomllib.loads(decode_text(file.read_bytes())))
    except (OSError, ValueError, SettingsError) as error:  # malformed TOML and wrong values are ValueErrors
        raise SettingsError(f"{file}: {error}") from None


if __name__ == "__main__":
    app(prog_name="python -m deploy.nginx")
