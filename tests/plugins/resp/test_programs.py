"""Unchanged programs use a node as their Redis, with a token for one database, as the guide configures them."""

import json
import os
import subprocess
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any, Final
from urllib.parse import urlsplit

import flask
import pytest
import redis
from django.conf import UserSettingsHolder, global_settings, settings
from django.core.cache.backends.redis import RedisCache
from django_redis.cache import RedisCache as DjangoRedisCache  # type: ignore[import-untyped]  # it has no types
from flask_limiter import Limiter
from flask_session import Session  # type: ignore[import-untyped]  # it has no types

from deploy.servers.group import find_executable
from deploy.servers.nodes import running_node
from deploy.servers.ports import HOST, free_port
from tests.support import typescript
from tests.support.fixtures import require_tool, required, skip_or_fail
from tests.support.kvctl import kvctl

PROGRAMS: Final = Path(__file__).with_name("programs")


@pytest.fixture(scope="module")
def shared_url(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """Provide the Redis URL of a node on SQLite."""
    folder, port = tmp_path_factory.mktemp("node"), free_port()
    tokens = str(folder / "tokens.toml")
    created = kvctl("token", "create", "shop", "--scope=read", "--scope=write", "--prefix=redis/3/", "--file", tokens)

    files = {"store.sqlite.path": str(folder / "kvcore.db"), "auth.file": tokens}
    with running_node(files | {"plugins.resp.port": str(port)}):
        yield f"redis://:{created.stdout.strip()}@{HOST}:{port}/3"


@pytest.fixture
def url(shared_url: str) -> str:
    """Provide the URL of an empty database."""
    with redis.Redis.from_url(shared_url) as client:
        client.flushdb()
    return shared_url


def run(*command: str, stdin: str = "", **variables: str) -> str:
    """Run a program that must succeed, and return what it prints."""
    environment = os.environ | variables
    result = subprocess.run(command, input=stdin, env=environment, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def run_together(work: Callable[[], Any], count: int) -> list[Any]:
    """Call a function `count` times in four threads, and return the results."""
    with ThreadPoolExecutor(4) as pool:
        return list(pool.map(lambda _: work(), range(count)))


def require_library(package: str, program: str, *check: str) -> None:
    """Skip the test, or fail it if `CI` is set, unless a program succeeds with the arguments `check`."""
    if subprocess.run([require_tool(program), *check], capture_output=True, check=False).returncode:
        skip_or_fail(f"{package} is not installed (Debian: sudo apt install {package})")


@pytest.mark.parametrize("protocol", [2, 3])
def test_redis_py(url: str, protocol: int) -> None:
    """Its pipelines, transactions and iterators work."""

    def double(pipeline: Any) -> None:
        visits = int(pipeline.get("visits"))
        pipeline.multi()
        pipeline.set("visits", 2 * visits, keepttl=True)

    with redis.Redis.from_url(url, protocol=protocol) as client:
        client.set("bytes", b"\x00\xff\r\n")
        assert client.pipeline().incr("visits", 21).expire("visits", 600).execute() == [21, True]
        client.transaction(double, "visits")

        assert client.mget("bytes", "visits", "missing") == [b"\x00\xff\r\n", b"42", None]
        assert sorted(client.scan_iter(count=1)) == [b"bytes", b"visits"]


def test_the_redis_cache_of_django(url: str) -> None:
    """Each method of the backend works."""
    cache: Any = RedisCache(url, {})
    with cache._cache.get_client().connection_pool:  # Django never closes its connections
        assert cache.add("user", {"name": "Ada"})
        assert not cache.add("user", "other")
        assert cache.touch("user", None)
        assert cache.get("user") == {"name": "Ada"}

        cache.set_many({"a": 1, "b": None, "c": 3}, timeout=600)
        assert cache.incr("a", 41) == 42
        assert cache.delete("c")
        assert cache.get_many(["a", "b", "c"]) == {"a": 42, "b": None}

        cache.clear()
        assert not cache.has_key("user")


def test_flask_session(url: str) -> None:
    """A session lasts across requests, and has an expiry."""
    app = flask.Flask("shop")

    @app.get("/")
    def visit() -> str:
        flask.session["visits"] = flask.session.get("visits", 0) + 1
        return str(flask.session["visits"])

    with redis.Redis.from_url(url) as client:
        app.config.update(TESTING=True, SESSION_TYPE="redis", SESSION_REDIS=client)
        Session(app)
        browser = app.test_client()
        assert [browser.get("/").text for _ in range(3)] == ["1", "2", "3"]

        (key,) = client.scan_iter("session:*")
        assert client.ttl(key) > 0


def test_the_lock_of_redis_py(url: str) -> None:
    """It protects a counter, and only its holder can extend or release it."""

    def count() -> None:
        with client.lock("lock", timeout=60, sleep=0.001) as lock:
            assert lock.extend(60)
            assert lock.reacquire()
            client.set("count", int(client.get("count") or 0) + 1)

    with redis.Redis.from_url(url) as client:
        run_together(count, 20)
        assert client.get("count") == b"20"

        lost = client.lock("lock")
        assert lost.acquire()
        client.set("lock", "other")
        with pytest.raises(redis.exceptions.LockNotOwnedError):
            lost.release()


def test_django_redis(url: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """No increment is lost. Without scripts, the library would silently read and write in two steps."""
    monkeypatch.setitem(vars(settings), "_wrapped", UserSettingsHolder(global_settings))
    cache = DjangoRedisCache(url, {})

    def count() -> int:
        with cache.lock("lock", timeout=60, sleep=0.001):
            cache.set("locked", cache.get("locked", 0) + 1)
        return int(cache.incr("count"))

    with cache.client.get_client().connection_pool:
        cache.set("count", 0)
        assert sorted(run_together(lambda: cache.incr("count"), 100)) == list(range(1, 101))
        assert max(run_together(count, 12)) == 112
        assert cache.get("locked") == 12


@pytest.mark.parametrize("strategy", ["fixed-window", "sliding-window-counter"])
def test_flask_limiter(url: str, strategy: str) -> None:
    """Exactly as many requests pass as the limit allows."""
    app = flask.Flask("shop")
    app.add_url_rule("/", "index", lambda: "")
    with redis.ConnectionPool.from_url(url) as pool:
        options: dict[str, Any] = {"storage_uri": url, "storage_options": {"connection_pool": pool}}
        Limiter(lambda: "ada", app=app, default_limits=["15/day"], strategy=strategy, **options)
        statuses = run_together(lambda: app.test_client().get("/").status_code, 40)

    assert sorted(statuses) == [200] * 15 + [429] * 25


@pytest.mark.slow
@pytest.mark.servers
@pytest.mark.parametrize("protocol", ["-2", "-3"])
def test_redis_cli(url: str, protocol: str) -> None:
    """Commands, `--pipe` and `--scan` work."""
    program = required(lambda: find_executable("redis-cli", package="redis-tools"))
    parts = urlsplit(url)

    def cli(*arguments: str, stdin: str = "") -> str:
        options = [protocol, "-p", str(parts.port), "-n", "3"]
        return run(program, *options, *arguments, stdin=stdin, REDISCLI_AUTH=parts.password or "")

    assert cli(stdin="SET visits 40\nINCR visits\n") == "OK\n41\n"
    assert "errors: 0, replies: 1" in cli("--pipe", stdin="*2\r\n$4\r\nINCR\r\n$6\r\nvisits\r\n\n")
    assert cli("GET", "visits") == "42\n"
    assert cli("--scan") == "visits\n"


@pytest.fixture(scope="module")
def node_programs(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Provide a copy of the programs with their npm packages."""
    folder = typescript.copy_sources("tests/plugins/resp/programs", tmp_path_factory.mktemp("npm") / "programs")
    typescript.run("npm ci", folder)
    return folder


@pytest.mark.slow
@pytest.mark.parametrize("name", ["connect-redis", "ioredis", "rate-limit-redis", "redlock"])
def test_a_program_for_node_js(url: str, node_programs: Path, name: str) -> None:
    """Its assertions hold, and its client prints no warning."""
    assert typescript.run(f"node --no-deprecation {name}.js 2>&1", node_programs, REDIS_URL=url) == ""


@pytest.mark.slow
def test_the_cache_of_rails(url: str) -> None:
    """The checks of the program hold."""
    require_library("ruby-activesupport", "ruby", "-e", "gem 'activesupport'")
    require_library("ruby-redis", "ruby", "-e", "gem 'redis'")

    run("ruby", str(PROGRAMS / "rails_cache.rb"), REDIS_URL=url)


@pytest.mark.slow
@pytest.mark.parametrize("locks", [0, 1])
def test_the_sessions_of_php(url: str, locks: int) -> None:
    """A session lasts across processes, until the program destroys it."""
    require_library("php-redis", "php", "--ri", "redis")
    parts = urlsplit(url)
    path = f"tcp://{HOST}:{parts.port}?auth={parts.password}&database=3"
    options = ["-ddisplay_errors=1", "-dsession.save_handler=redis", "-dsession.save_path=${SAVE_PATH}"]
    options.append(f"-dredis.session.locking_enabled={locks}")

    visits = [run("php", *options, str(PROGRAMS / "session.php"), "ada", SAVE_PATH=path) for _ in range(4)]
    assert visits == ["1", "2", "3", "1"]


@pytest.mark.slow
def test_the_cache_of_laravel(url: str) -> None:
    """`add`, locks and the rate limiter hold across processes, and phpredis raises the refusal of a hash."""
    require_library("php-redis", "php", "--ri", "redis")
    for name in ("Cache", "Redis"):
        require_library(f"php-illuminate-{name.lower()}", "php", "-r", f"require 'Illuminate/{name}/autoload.php';")

    # Laravel's limiter can lose a hit at the start of a window, on Redis too. If process A creates the counter and
    # process B is the first to increment it, B then sets the counter to 1, and so overwrites the increment of A.
    with redis.Redis.from_url(url) as client:
        client.set("laravel:login", 1)

    outputs = run_together(lambda: json.loads(run("php", str(PROGRAMS / "laravel.php"), REDIS_URL=url)), 4)
    added, passed, are_limited, refusals = zip(*outputs, strict=True)
    assert sum(added) == 10
    assert sum(passed) == 15
    assert all(are_limited)
    assert set(refusals) == {"UNSUPPORTED"}
    with redis.Redis.from_url(url) as client:
        assert client.get("laravel:count") == b"40"
