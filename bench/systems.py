"""The systems under test: how to start each one, and how to read and write a key."""

import json
import secrets
import subprocess
import sys
from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping, Sequence
from contextlib import ExitStack
from importlib.metadata import version
from pathlib import Path
from typing import ClassVar, Final

import httpx
import psycopg
from redis import Redis

from bench.context import BenchContext, is_queue_empty, progress, temporary_folder
from bench.data import BATCH, VALUE_BYTES, fill_postgresql, fill_sqlite, make_key, make_value
from bench.grpc_wire import build_call, encode_message
from bench.load import Operation, Request, request, run_load, send
from deploy.local.topology import DEFAULT_CACHE_MAX_KEYS, Topology
from deploy.servers import MissingServerError, ServerError, ServerProcess, Service
from deploy.servers.group import find_executable
from deploy.servers.ports import HOST, free_port
from deploy.servers.production import connection_settings, migrate
from deploy.servers.service import SettingValue
from kvcore.node.auth.tokens import hash_token
from kvcore.wire.tokens import new_token

ROOT: Final = Path(__file__).parents[1]
_MAX_CONNECTIONS: Final = 8192


class System(ABC):
    """A server that runs until `stack` is closed.

    `get` and `put` use kvcore's API unless a subclass replaces them.

    Attributes:
        server: The process that handles HTTP.
        workers: The processes that consume its queue.
        backends: The other servers that work for it.
        queue: The name of its queue in RabbitMQ, if it has one.
        size: The size of the values that it currently reads and writes.
    """

    name: ClassVar[str]
    server: ServerProcess
    workers: Sequence[ServerProcess] = ()
    backends: Sequence[ServerProcess] = ()
    queue = ""
    token = ""
    size = VALUE_BYTES

    def __init__(self, context: BenchContext, stack: ExitStack) -> None:
        self.context = context
        self.folder = temporary_folder(stack)
        self.port = free_port()
        self._stack = stack

    @property
    def url(self) -> str:
        return f"http://{self.server.address}"

    @abstractmethod
    def start(self) -> None:
        """Start the system and wait until it is ready."""

    def recover(self) -> None:
        """Restart the server if the previous load broke it."""
        self.server.start()

    def is_drained(self) -> bool:
        """Return True if no queued write is waiting."""
        return not self.queue or self.context.backends.is_drained(self.queue)

    def get(self, key: str) -> Request:
        return request("GET", f"/kv?key={key}", token=self.token)

    def put(self, key: str) -> Request:
        return request("PUT", "/kv", self._document(key), status=202 if self.queue else 200, token=self.token)

    def load(self, keys: int, size: int = VALUE_BYTES) -> None:
        """Write keys and read them back, which also warms up the system."""
        self.size = size

        def write_and_read(key: str) -> Operation:
            yield self.put(key).wire
            status, body = yield self.get(key).wire
            return status == 200 and len(body) >= size

        operations = (write_and_read(make_key(number)) for number in range(keys))
        loaded = run_load(self.port, operations, connections=min(64, keys // 16)).succeeded
        if loaded != keys:
            raise ServerError(f"{self.name} returned only {loaded} of {keys} values")

    def _document(self, key: str) -> str:
        return f'{{"data":{{"key":"{key}","value":{make_value(self.size)}}}}}'

    def _run(self, command: list[str], environment: Mapping[str, str] | None = None) -> ServerProcess:
        process = ServerProcess(
            self.name,
            command,
            folder=self.folder,
            port=self.port,
            is_ready=lambda: run_load(self.port, [send(self.put(make_key(0)))], connections=1).succeeded == 1,
            environment={"PYTHONPATH": str(ROOT), **(environment or {})},
        )
        self._stack.callback(process.kill)
        process.start()
        return process

    def _uvicorn(self, module: str) -> list[str]:
        self.context.versions.add(f"uvicorn {version('uvicorn')}")
        command = [sys.executable, "-m", "uvicorn", f"{module}:app", f"--host={HOST}", f"--port={self.port}"]
        command += ["--loop=uvloop", "--http=httptools", "--ws=none", f"--backlog={_MAX_CONNECTIONS}"]
        return [*command, "--log-level=warning", "--no-access-log", "--no-proxy-headers", "--no-server-header"]

    def _write_config(self, config: Mapping[str, object]) -> str:
        path = self.folder / "config.json"
        path.write_text(json.dumps(config))
        return str(path)

    def _record_version(self, executable: str) -> None:
        number = subprocess.check_output([executable, "--version"], text=True).splitlines()[0].split()[-1]
        self.context.versions.add(f"{self.name.split()[0]} {number}")


class EmptyAsgi(System):
    """An application that does nothing. It shows what HTTP alone costs in Python."""

    name = "empty ASGI"

    def start(self) -> None:
        self.server = self._run([*self._uvicorn("bench.empty_asgi"), "--lifespan=off"])

    def get(self, key: str) -> Request:
        return request("GET", f"/{self.size}?key={key}")

    def put(self, key: str) -> Request:
        return request("PUT", "/2", self._document(key))


class Kvcore(System):
    """A kvcore node.

    Args:
        context: The options and backends of the benchmark.
        stack: Stops the node when it is closed.
        keys: The number of keys that the store has at the start.
        cold: Whether the cache forgets keys so fast that every read is a miss.
        settings: Settings that replace the defaults of this system, keyed by path.
    """

    def __init__(
        self,
        context: BenchContext,
        stack: ExitStack,
        keys: int = 0,
        *,
        cold: bool = False,
        settings: Mapping[str, SettingValue] | None = None,
    ) -> None:
        super().__init__(context, stack)
        self.keys = keys
        self._cold = cold
        self._settings = settings or {}
        self._http = stack.enter_context(httpx.Client(timeout=60, trust_env=False))

    def put_stored(self, key: str) -> Request:
        return request("PUT", "/kv?ack=stored", self._document(key), token=self.token)

    def clear_cache(self) -> None:
        url, headers = f"{self.url}/admin/cache/clear", {"Authorization": f"Bearer {self.token}"}
        self._http.post(url, json={}, headers=headers).raise_for_status()

    def metric(self, prefix: str) -> float:
        """Return the sum of the node's series that start with `prefix`."""
        lines = self._http.get(f"{self.url}/metrics").text.splitlines()
        return sum(float(line.split()[-1]) for line in lines if line.startswith(prefix))

    def _service(self, settings: Mapping[str, SettingValue], workers: int = 0) -> Service:
        limits = {"limits.connections": _MAX_CONNECTIONS, "limits.concurrent_requests": _MAX_CONNECTIONS}
        service = self._stack.push(Service({**limits, **settings, **self._settings}, workers=workers))
        self.server, self.port, self.workers = service.nodes[0], service.nodes[0].port, service.workers
        if self.keys:
            progress(f"filling {self.name} with {self.keys:,} keys")
        return service


class Embedded(Kvcore):
    """kvcore with a memory cache and SQLite."""

    name = "kvcore embedded"

    def start(self) -> None:
        path = self.folder / "kvcore.db"
        cache = {"cache.memory.max_keys": 200} if self._cold else {}
        service = self._service({"profile": "embedded", "store.sqlite.path": str(path), **cache})
        if self.keys:
            self.server.start()  # creates the schema
            self.server.stop()
            fill_sqlite(path, self.keys)
        service.start()


class PostgresBacked(Kvcore):
    """kvcore with a database of its own and a token."""

    def _create_database(self) -> str:
        backends = self.context.backends
        database = backends.postgres.create_database()
        self._stack.callback(backends.postgres.execute, f"DROP DATABASE {database} WITH (FORCE)")
        self.database_url = backends.database_url(database)
        return database

    def _start_with(self, settings: Mapping[str, SettingValue], workers: int = 0) -> None:
        self.token = new_token()
        tokens, digest = self.folder / "tokens.toml", hash_token(self.token).hex()
        tokens.write_text(f'[[tokens]]\nname = "bench"\nsha256 = "{digest}"\nscopes = ["read", "write", "admin"]\n')
        service = self._service({**settings, "auth.file": str(tokens)}, workers)
        migrate(service.config)
        if self.keys:
            fill_postgresql(self.database_url, self.keys)
        service.start()


class PostgresOnly(PostgresBacked):
    """kvcore without a cache and a queue."""

    name = "kvcore PostgreSQL"

    def start(self) -> None:
        self._create_database()
        self.backends = self.context.backends.postgres.processes
        self._start_with({"store": self.database_url})


class WithQueue(PostgresBacked):
    """One node with Redis, RabbitMQ and a worker."""

    name = "kvcore with queue"

    def start(self) -> None:
        backends, name = self.context.backends, f"bench{secrets.token_hex(2)}"
        self.backends, self.queue = backends.processes, f"{name}.writes"
        settings = connection_settings(*backends.groups, name=name, database_name=self._create_database())
        cache = {"cache.ttl_s": 0.001} if self._cold else {}
        self._start_with({**settings, **cache}, workers=1)


class LocalStack(System):
    """The stack of `./start.sh local` with its defaults. It has its own servers, and is used through NGINX."""

    name = "kvcore full stack"
    queue = "kvcore.writes"

    def start(self) -> None:
        topology = Topology(port=self.port, settings={"cache.redis.max_keys": DEFAULT_CACHE_MAX_KEYS})
        self._stack.enter_context(topology)
        self._rabbit = topology.rabbit

        self.server = topology.proxy.process
        self.workers = topology.service.workers
        self.backends = [process for process in topology.processes if process not in (self.server, *self.workers)]

        groups = (topology.proxy, topology.redis, topology.rabbit, topology.database)
        self.context.versions.update(group.version for group in groups)

    def is_drained(self) -> bool:
        return is_queue_empty(self._rabbit, self.queue)

    def clear_cache(self) -> None:
        httpx.post(f"{self.url}/admin/cache/clear", json={}, timeout=60, trust_env=False).raise_for_status()


class FastApiService(System):
    """The FastAPI service and its worker."""

    name = "FastAPI"

    def start(self) -> None:
        backends = self.context.backends
        self.backends, self.queue, self.token = backends.processes, f"rival{secrets.token_hex(2)}", new_token()
        url = backends.database_url(backends.postgres.create_database())
        with psycopg.connect(url) as connection:
            connection.execute('CREATE TABLE kv (key text COLLATE "C" PRIMARY KEY, version bigint, value text)')
        environment = {"DATABASE_URL": url, "AMQP_URL": backends.amqp_url, "QUEUE": self.queue, "TOKEN": self.token}
        self._cache_url = f"redis://:{backends.redis.password}@{backends.redis.master.address}/1"
        environment["REDIS_URL"] = self._cache_url
        self.server = self._run(self._uvicorn("bench.fastapi_service"), environment)
        self.workers = [self._run([sys.executable, "-m", "bench.fastapi_service"], environment)]
        self.context.versions.add(f"FastAPI {version('fastapi')}")

    def clear_cache(self) -> None:
        with Redis.from_url(self._cache_url) as cache:
            cache.flushdb()  # the other systems use other databases of this Redis


class Etcd(System):
    """One etcd member, over gRPC."""

    name = "etcd (gRPC)"

    def start(self) -> None:
        etcd = find_executable("etcd", package="etcd-server")
        self._record_version(etcd)
        clients, peers = f"http://{HOST}:{self.port}", f"http://{HOST}:{free_port()}"
        command = [etcd, f"--listen-client-urls={clients}", f"--advertise-client-urls={clients}"]
        command += [f"--listen-peer-urls={peers}", f"--initial-advertise-peer-urls={peers}"]
        limits = [f"--quota-backend-bytes={8 << 30}", f"--max-txn-ops={BATCH}"]
        self.server = self._run([*command, f"--initial-cluster=default={peers}", *limits])

    def get(self, key: str) -> Request:
        return Request(build_call("etcdserverpb.KV/Range", encode_message(key.encode())), 200)

    def put(self, key: str) -> Request:
        message = encode_message(key.encode(), make_value(self.size).encode())
        return Request(build_call("etcdserverpb.KV/Put", message), 200)


class Consul(System):
    """One Consul server that stores its data on disk."""

    name = "Consul"

    def start(self) -> None:
        try:
            self._record_version("consul")
        except FileNotFoundError:
            raise MissingServerError("consul is not on PATH (conda-forge and HashiCorp provide it)") from None
        ports = {"http": self.port, "server": free_port(), "serf_lan": free_port(), "serf_wan": -1, "dns": -1}
        limits = {"http_max_conns_per_client": _MAX_CONNECTIONS, "kv_max_value_size": 2 << 20}
        config = {"ports": ports, "limits": limits, "disable_update_check": True, "performance": {"raft_multiplier": 1}}
        command = ["consul", "agent", "-server", "-bootstrap", f"-bind={HOST}", f"-client={HOST}", "-data-dir=data"]
        self.server = self._run([*command, f"-config-file={self._write_config(config)}"])

    def get(self, key: str) -> Request:
        return request("GET", f"/v1/kv/{key}?raw")

    def put(self, key: str) -> Request:
        return request("PUT", f"/v1/kv/{key}", make_value(self.size))


class Webdis(System):
    """An HTTP interface to the Redis master."""

    name = "webdis"

    def start(self) -> None:
        webdis, redis = find_executable("webdis", package="webdis"), self.context.backends.redis
        config = {"redis_host": HOST, "redis_port": redis.master.port, "redis_auth": redis.password, "database": 2}
        config |= {"http_host": HOST, "http_port": self.port, "threads": 2, "daemonize": False, "verbosity": 0}
        self.server, self.backends = self._run([webdis, self._write_config(config)]), redis.processes

    def recover(self) -> None:
        # After clients disconnect during a request, as wrk does, webdis 0.1.9 sends stray responses to new connections.
        self.server.kill()
        self.server.start()

    def get(self, key: str) -> Request:
        return request("GET", f"/GET/{key}.txt")

    def put(self, key: str) -> Request:
        return request("PUT", f"/SET/{key}", make_value(self.size))


SYSTEMS: Final[dict[str, type[System]]] = {
    "asgi": EmptyAsgi,
    "embedded": Embedded,
    "postgres": PostgresOnly,
    "production": WithQueue,  # the name of its profile, which `guard --against` also passes to older revisions
    "fastapi": FastApiService,
    "etcd": Etcd,
    "consul": Consul,
    "webdis": Webdis,
}
"""The systems that the part `systems` runs side by side."""

ALL_SYSTEMS: Final[dict[str, type[System]]] = {**SYSTEMS, "local": LocalStack}
"""The choices of `--only`. Only the part `rates` measures the local stack."""


def start_available[S: System](systems: Iterable[S]) -> list[S]:
    """Start and return the systems that are selected and installed."""
    running = []
    for system in systems:
        if isinstance(system, tuple(ALL_SYSTEMS[name] for name in system.context.only)):
            progress(f"starting {system.name}")
            try:
                system.start()
                running.append(system)
            except MissingServerError as error:
                system.context.skip(system.name, error)
    return running
