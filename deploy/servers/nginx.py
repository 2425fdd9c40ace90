"""NGINX with a custom configuration."""

import os
import pwd
import re
import signal
import subprocess
from pathlib import Path
from typing import Final

import psutil

from deploy.servers.group import MissingServerError, ServerGroup, find_executable
from deploy.servers.ports import HOST
from deploy.servers.process import ServerProcess, clean_environment, run_tool, wait_until
from deploy.servers.process_tree import is_alive, list_process_tree

_WORKERS: Final = 2
# NGINX runs in the foreground, keeps all files in its folder, and has a shutdown timeout. Compression is on, as in
# Debian's nginx.conf, so that tests notice if kvcore's configuration fails to turn it off.
_CONF: Final = """\
{modules}daemon off;
{user}worker_processes {workers};
worker_shutdown_timeout 10s;
pid nginx.pid;
error_log error.log;
events {{
    worker_connections 4096;
}}
http {{
    client_body_temp_path body;
    proxy_temp_path proxy;
    fastcgi_temp_path fastcgi;
    uwsgi_temp_path uwsgi;
    scgi_temp_path scgi;
    access_log access.log;
    gzip on;
    gzip_proxied any;
    gzip_types *;
    include kvcore.conf;
}}
{stream}"""
_RELOAD_TIMEOUT_S: Final = 30.0


class NginxProxy(ServerGroup):
    """An NGINX master and two workers that write only to their own folder.

    Args:
        configuration: Directives for the http context. Must listen on `port` of 127.0.0.1. Paths are relative to the
            folder.
        port: The listening port.
        stream: A `stream` block, for other protocols than HTTP.
        folder: See `ServerGroup`.

    Attributes:
        url: The base URL.
        access_log: The path of the access log.
    """

    kind = "nginx"

    def __init__(self, configuration: str, *, port: int, stream: str = "", folder: Path | None = None) -> None:
        module = self.find_stream_module() if stream else None
        super().__init__(folder)
        self.port = port
        self.url = f"http://{HOST}:{port}"
        self.access_log = self.folder / "access.log"
        self._configuration = self.folder / "kvcore.conf"
        self._configuration.write_text(configuration, encoding="utf-8")

        modules = f'load_module "{module}";\n' if module else ""
        main = _CONF.format(modules=modules, user=_user_directive(), workers=_WORKERS, stream=stream)
        (self.folder / "nginx.conf").write_text(main, encoding="utf-8")

        self._command = [self._nginx, "-p", str(self.folder), "-e", "error.log", "-c", "nginx.conf"]
        self.process = ServerProcess(
            "nginx",
            self._command,
            folder=self.folder,
            port=port,
            is_ready=self._is_ready,
            stop_signal=signal.SIGQUIT,
        )
        self.processes = (self.process,)

    @staticmethod
    def read_build_options() -> dict[str, str]:
        """Return the options with which NGINX was built, such as {"with-stream": "dynamic", "with-threads": ""}."""
        output = subprocess.run([_find_nginx(), "-V"], capture_output=True, text=True, check=True).stderr
        return dict(re.findall(r" --([\w-]+)=?(\S*)", output))

    @classmethod
    def find_stream_module(cls) -> Path | None:
        """Return the file that NGINX must load for a `stream` block, or None if the module is built in.

        Raises:
            MissingServerError: NGINX or the module is not installed.
        """
        options = cls.read_build_options()
        if "with-stream" in options and options["with-stream"] != "dynamic":
            return None

        folder = Path(options.get("prefix", "/usr/local/nginx"), options.get("modules-path", "modules"))
        module = folder / "ngx_stream_module.so"
        if not module.exists():
            package = "libnginx-mod-stream"
            raise MissingServerError(f"NGINX lacks its stream module (Debian: sudo apt install {package})", package)
        return module

    @property
    def version(self) -> str:
        """`NGINX` and its version."""
        output = subprocess.run([self._nginx, "-v"], capture_output=True, text=True, check=True).stderr
        return f"NGINX {output.strip().rpartition('/')[2]}"

    def check(self) -> None:
        """Validate the configuration without starting NGINX.

        Raises:
            ServerError: the configuration is invalid.
        """
        run_tool([*self._command, "-t"], environment=clean_environment(self.folder), folder=self.folder)

    def reload(self) -> None:
        """Reload the configuration. Return once only the new workers accept connections.

        The old workers finish their current requests.

        Raises:
            ServerError: the reload timed out.
        """
        old = self._workers()
        os.kill(self.process.pid, signal.SIGHUP)
        wait_until(lambda: self._is_replaced(old), timeout_s=_RELOAD_TIMEOUT_S, what="NGINX has new workers")

    def _find_executables(self) -> None:
        self._nginx = _find_nginx()

    def wait_until_healthy(self) -> None:  # noqa: D102 - documented in the base class
        wait_until(self._is_ready, timeout_s=_RELOAD_TIMEOUT_S, what="NGINX has all of its workers")

    def _is_ready(self) -> bool:
        # Another program may accept connections on the port. Counting the children is not enough either, because
        # conda-forge starts NGINX through a shell script, which has children of its own.
        workers = self._workers()
        return len(workers) == _WORKERS and all(_listens_on(worker, self.port) for worker in workers)

    def _workers(self) -> list[psutil.Process]:
        return list_process_tree(self.process.pid)[1:]

    def _is_replaced(self, old: list[psutil.Process]) -> bool:
        is_old_serving = any(is_alive(worker) and _listens_on(worker, self.port) for worker in old)
        new = [worker for worker in self._workers() if worker not in old]
        return not is_old_serving and len(new) == _WORKERS


def _find_nginx() -> str:
    return find_executable("nginx", package="nginx-light", last="/usr/sbin")


def _user_directive() -> str:
    """Return the directive that runs workers as the current user. Only root needs it."""
    return f"user {pwd.getpwuid(0).pw_name};\n" if os.geteuid() == 0 else ""


def _listens_on(process: psutil.Process, port: int) -> bool:
    try:
        connections = process.net_connections("tcp4")
    except psutil.NoSuchProcess:
        return False
    except psutil.AccessDenied:  # the process is exiting: retry
        return is_alive(process)
    return any(connection.status == psutil.CONN_LISTEN and port in connection.laddr for connection in connections)
