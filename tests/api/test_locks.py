"""The locks of both clients and of kvctl, on a real node."""

import asyncio
import os
import select
import signal
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import httpx
import pytest
from anyio.from_thread import start_blocking_portal

from deploy.servers.nodes import NodeProcess, running_node
from deploy.servers.process import wait_until
from kvcore.client import AsyncClient, Client, Increment, Retries, Value
from kvcore.errors import ConditionFailedError, ForbiddenError, LockLostError, LockTimeoutError, UnavailableError
from kvcore.model import is_version
from tests.support.fake_node import AsyncFakeTransport, FakeTransport, Handler, problem
from tests.support.kvctl import KVCTL, kvctl
from tests.support.tokens import hash_token, new_token

OpenLock = Callable[..., Any]


class Link:
    """Passes the requests of a lock to `handler`, which forwards them by default."""

    def __init__(self, http: httpx.Client) -> None:
        self.forward: Handler = http.send
        self.handler: Handler = self.forward
        self.requests: list[httpx.Request] = []
        self.clock_offset_s = 0.0

    def __call__(self, request: httpx.Request) -> httpx.Response:
        self.requests.append(request)
        response = self.handler(request)
        return httpx.Response(response.status_code, headers=response.headers, content=response.content)

    def clock(self) -> float:
        return time.monotonic() + self.clock_offset_s


@pytest.fixture
def link() -> Iterator[Link]:
    """Provide a link without faults."""
    with httpx.Client(trust_env=False, verify=False) as http:  # noqa: S501 - no TLS
        yield Link(http)


@pytest.fixture
def other(embedded: NodeProcess) -> Iterator[Client]:
    """Provide a client that does not use the link."""
    with Client(embedded.url) as client:
        yield client


@pytest.fixture(params=["sync", "async"])
def open_lock(request: pytest.FixtureRequest, embedded: NodeProcess, link: Link, key: str) -> Iterator[OpenLock]:
    """Provide a function that returns a lock on the key, and check that no thread or task is left."""
    settings: dict[str, Any] = {"retries": Retries(tries=2, initial_delay_s=0.01), "clock": link.clock}
    if request.param == "sync":
        client = Client(embedded.url, transport=partial(FakeTransport, link), **settings)
        yield lambda **options: client.lock(key, **options)
        assert "kvcore-lock" not in [thread.name for thread in threading.enumerate()]
        return

    async def send(request: httpx.Request) -> httpx.Response:
        return await asyncio.to_thread(link, request)

    async_client = AsyncClient(embedded.url, transport=partial(AsyncFakeTransport, send), **settings)
    with start_blocking_portal() as portal:
        yield lambda **options: portal.wrap_async_context_manager(async_client.lock(key, **options))
        assert "kvcore-lock" not in [task.get_name() for task in portal.call(asyncio.all_tasks)]


def test_a_lock_has_one_holder(open_lock: OpenLock, other: Client) -> None:
    """The next holder has a higher token, and the previous one cannot commit."""
    with open_lock() as first, pytest.raises(LockTimeoutError), open_lock(timeout_s=0.1):
        pass
    with open_lock(timeout_s=0) as second, pytest.raises(ConditionFailedError):
        other.transaction([first.check()])
    assert second.fencing_token > first.fencing_token
    assert not first.lost.is_set()
    assert first.remaining_s() == 0


@pytest.mark.parametrize("owner", [None, "Zoë's job\n"])
@pytest.mark.parametrize("timeout_s", [0, 0.1])
def test_a_waiter_learns_who_holds_the_lock(open_lock, other, key, owner, timeout_s):
    """The name is the host and the process, unless the holder has chosen one."""
    with open_lock(owner=owner) as lock, pytest.raises(LockTimeoutError) as caught, open_lock(timeout_s=timeout_s):
        pass
    assert lock.holder.startswith(f"{owner or f'{socket.gethostname()}_{os.getpid()}'}_")
    assert (caught.value.holder, repr(lock.holder) in str(caught.value)) == (lock.holder, True)


@pytest.mark.parametrize(
    ("value", "ttl_s"), [("secret", None), ({"secret": 1}, 60), (b"\xffsecret", 60)], ids=["text", "object", "bytes"]
)
def test_other_data_is_not_named_as_a_holder(open_lock, other, key, value, ttl_s):
    other.put(key, value, ttl_s=ttl_s)
    with pytest.raises(LockTimeoutError) as caught, open_lock(timeout_s=0):
        pass
    assert (caught.value.holder, "secret" in str(caught.value)) == (None, False)


def test_threads_put_keys_while_the_lock_is_renewed(other, key):
    """All keys end up with the same expiry."""
    with pytest.MonkeyPatch.context() as patch, ThreadPoolExecutor(4) as pool:
        patch.setattr("kvcore.client._locks.state._RENEW_AFTER", 0.0002)
        with other.lock(key, keys={f"{key}/first": 0}) as lock:
            list(pool.map(lambda number: lock.put(f"{key}/{number % 10}", number), range(30)))
            values = other.snapshot(key)
    assert (len(values), len({value.expires_at for value in values.values()})) == (12, 1)
    assert other.snapshot(key) == {}


@pytest.mark.slow
def test_a_key_outside_the_prefixes_of_the_token_costs_no_lock(tmp_path):
    """The refusal comes at once, even while another holder has the lock."""
    token, file = new_token(), tmp_path / "tokens.toml"
    file.write_text(
        f'[[tokens]]\nname = "app"\nsha256 = "{hash_token(token).hex()}"\nscopes = ["read", "write"]\nprefixes = ["own/"]\n'
    )
    with running_node({"profile": "memory", "auth.file": str(file)}) as node, Client(node.url, token=token) as client:
        with client.lock("own/lock", keys={"own/a": 1}) as lock:
            with pytest.raises(ForbiddenError), client.lock("own/lock", keys={"own/b": 1, "foreign": 1}):
                pass
            with pytest.raises(ForbiddenError):
                lock.put("foreign", 1)
            client.expire("own/lock", 60)  # looks like a renewal whose response was lost
            lock.put("own/c", 1)
            assert list(client.snapshot("own/")) == ["own/a", "own/c", "own/lock"]
        assert client.snapshot("own/") == {}


@pytest.mark.parametrize("has_feed", [True, False])
@pytest.mark.parametrize("requests", [1, 2, 3])
def test_a_waiter_misses_no_release(
    open_lock: OpenLock, link: Link, other: Client, key: str, requests: int, has_feed: bool
) -> None:
    """The release can come after any of its requests."""

    def handle(request: httpx.Request) -> httpx.Response:
        response = link.forward(request) if has_feed or request.method == "POST" else problem(501, "unsupported")
        if len(link.requests) == requests:
            other.delete(key)
        return response

    other.put(key, "other")
    link.handler = handle
    with open_lock(timeout_s=10):
        assert len(link.requests) <= 6


@pytest.mark.parametrize(("ttl_s", "warnings"), [(None, 1), (600, 0)])
def test_a_waiter_warns_once_of_a_key_without_an_expiry(
    open_lock: OpenLock,
    link: Link,
    other: Client,
    key: str,
    caplog: pytest.LogCaptureFixture,
    ttl_s: int | None,
    warnings: int,
) -> None:
    """Such a key is usually data, which no holder will ever release."""

    def handle(request: httpx.Request) -> httpx.Response:
        if len(link.requests) == 6:  # the waiter has read the key three times
            other.delete(key)
        return link.forward(request) if request.method == "POST" else problem(501, "unsupported")

    other.put(key, {"count": 12}, ttl_s=ttl_s)
    link.handler = handle
    with open_lock():
        assert caplog.text.count(f"{key!r} may wait forever") == warnings


@pytest.mark.slow
def test_a_waiter_wakes_at_the_expiry(open_lock: OpenLock, link: Link, other: Client, key: str) -> None:
    """It does not poll, and needs no event from the feed."""

    def handle(request: httpx.Request) -> httpx.Response:
        if request.url.path == "/changes":
            request.url = request.url.copy_set_param("prefix", "silent/")
        return link.forward(request)

    other.put(key, "crashed", ttl_s=2)
    link.handler = handle
    with open_lock(timeout_s=10):
        assert len(link.requests) <= 10


@pytest.mark.slow
def test_a_lock_is_renewed_until_it_is_taken(open_lock: OpenLock, link: Link, other: Client, key: str) -> None:
    """Its check stays valid, and the key of the next holder is not renewed or deleted."""
    with ExitStack() as stack:
        lock = stack.enter_context(open_lock(ttl_s=3))
        wait_until(lambda: len(link.requests) > 4, timeout_s=20, what="four renewals")
        other.transaction([lock.check(), Increment(f"{key}/count")])
        version = other.put(key, "other").version
        wait_until(lock.lost.is_set, timeout_s=20, what="the loss")
        with pytest.raises(LockLostError, match="was changed"):
            stack.close()
    assert other.get(key, if_none_match=version) == version


def test_a_release_notices_a_loss(open_lock: OpenLock, other: Client, key: str) -> None:
    """It leaves the key of the next holder alone."""
    with pytest.raises(LockLostError), open_lock():
        other.put(key, "other")
    assert other.get(key)


@pytest.mark.slow
def test_a_hanging_renewal_is_a_loss_before_the_expiry(open_lock: OpenLock, link: Link, other: Client) -> None:
    """The holder learns of it while the node still has its key."""
    resume = threading.Event()

    def handle(request: httpx.Request) -> httpx.Response:
        if b'"patch"' in request.content:
            resume.wait(30)
        return link.forward(request)

    link.handler = handle
    with ExitStack() as stack:
        lock = stack.enter_context(open_lock(ttl_s=5))
        stack.callback(resume.set)
        wait_until(lock.lost.is_set, timeout_s=20, what="the loss")
        other.transaction([lock.check()])
        with pytest.raises(LockLostError, match="in time"):
            stack.close()


def test_the_ttl_counts_from_the_first_attempt(open_lock: OpenLock, link: Link) -> None:
    """A retry only gets the saved response, so it does not extend the lock."""

    def lose_response(request: httpx.Request) -> httpx.Response:
        link.forward(request)
        link.handler, link.clock_offset_s = link.forward, 10  # before a renewal is due
        raise httpx.ReadTimeout("")

    link.handler = lose_response
    with pytest.raises(LockLostError), open_lock(ttl_s=100):
        link.clock_offset_s = 80


def test_a_lock_that_took_long_to_acquire_is_renewed_before_its_block(open_lock: OpenLock, link: Link) -> None:
    """The request may have waited behind thousands of others. The block would lose the lock at once."""

    def delay(request: httpx.Request) -> httpx.Response:
        link.handler, link.clock_offset_s = link.forward, 70
        return link.forward(request)

    link.handler = delay
    with open_lock(ttl_s=100):
        assert len(link.requests) == 2
        link.clock_offset_s = 100


@pytest.mark.parametrize("is_delayed", [False, True])
def test_an_unknown_acquisition_leaves_no_lock(
    open_lock: OpenLock, link: Link, other: Client, key: str, is_delayed: bool
) -> None:
    """The request can arrive before or after the cleanup."""

    def handle(request: httpx.Request) -> httpx.Response:
        if len(link.requests) > 2:
            return link.forward(request)
        if not is_delayed:
            link.forward(request)
        raise httpx.ReadTimeout("")

    link.handler = handle
    with pytest.raises(UnavailableError), open_lock():
        pass
    link.forward(link.requests[0])
    assert other.get(key) is None


async def test_a_cancelled_acquisition_leaves_no_lock(
    embedded: NodeProcess, link: Link, other: Client, key: str
) -> None:
    """Further cancellations do not stop the cleanup."""

    async def send(request: httpx.Request) -> httpx.Response:
        response = link(request)
        task.cancel()
        await asyncio.sleep(0)
        return response

    client = AsyncClient(embedded.url, transport=partial(AsyncFakeTransport, send))
    task = asyncio.create_task(client.lock(key).__aenter__())
    with pytest.raises(asyncio.CancelledError):
        await task
    assert other.get(key) is None


# --- kvctl ------------------------------------------------------------------------------------------------------------


@contextmanager
def locked_shell(node: NodeProcess, key: str, script: str) -> Iterator[subprocess.Popen[bytes]]:
    """Run a script under `kvctl lock`, and yield after it has printed an empty line."""
    command = [*KVCTL, "lock", key, "--ttl=5", f"--url={node.url}", "--", "sh", "-c", script]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as process:
        try:
            assert process.stdout
            assert process.stdout.readline() == b"\n"
            yield process
        finally:
            process.kill()


def test_kvctl_reports_a_command_that_does_not_run(embedded: NodeProcess, other: Client, key: str) -> None:
    """The program is missing, or the lock is taken."""
    arguments = ("lock", key, "--url", embedded.url, "--timeout", 0, "--", "/no/such/program", "--help")
    assert kvctl(*arguments).exit_code == 127
    with other.lock(key, timeout_s=0):
        assert kvctl(*arguments).exit_code == 4


def test_kvctl_names_the_holder_for_which_it_waits(embedded, other, key):
    """Its own holder begins with `--owner`."""
    with other.lock(key, owner="backup") as lock:
        result = kvctl("lock", key, "--url", embedded.url, "--timeout", 0.1, "--", "true")
    waiting, timeout = result.stderr.splitlines()
    assert waiting == f"kvctl: waiting for the lock, because {lock.holder!r} holds it"
    assert "within 0.1 s" in timeout

    script = 'case "$KV_LOCK_HOLDER" in nightly_*) exit 7; esac'
    result = kvctl("lock", key, "--url", embedded.url, "--owner", "nightly", "--", "sh", "-c", script)
    assert (result.exit_code, result.stderr) == (7, "")


@pytest.mark.parametrize(
    ("command", "code"),
    [(["true"], 0), (["sh", "-c", "exit 7"], 7), (["sh", "-c", "kill -TERM $$"], 143), (["/dev/null"], 126)],
)
def test_kvctl_exits_with_the_code_of_the_command(
    embedded: NodeProcess, other: Client, key: str, command: list[str], code: int
) -> None:
    """It reports a signal or a file that cannot run as a shell does, and releases the lock."""
    assert kvctl("lock", key, "--url", embedded.url, "--", *command).exit_code == code
    assert other.get(key) is None


def test_kvctl_exits_with_5_after_a_loss(embedded: NodeProcess, other: Client, key: str, tmp_path: Path) -> None:
    """The command gets the lock's variables, then SIGTERM, and SIGKILL if it goes on."""
    log = tmp_path / "log"
    script = """trap 'echo term >>"$LOG"' TERM; echo $KV_LOCK_FENCING_TOKEN $KV_LOCK_HOLDER >"$LOG"
        sleep 10 & wait; sleep 10; echo survived >>"$LOG"
    """

    def take_lock() -> Value:
        wait_until(log.exists, timeout_s=20, what="the command runs")
        value = other.get_many([key])[key]
        other.delete(key)
        return value

    with pytest.MonkeyPatch.context() as patch, ThreadPoolExecutor(1) as pool:
        patch.setattr("kvcore.client._locks.state._RENEW_AFTER", 0.005)  # a short TTL would fail on a busy machine
        taken = pool.submit(take_lock)
        result = kvctl("lock", key, "--url", embedded.url, "--kill-after=0.5", "--", "sh", "-c", script, LOG=str(log))

    token, *words = log.read_text().split()
    assert result.exit_code == 5, result.output
    assert words == [taken.result().json(), "term"]
    assert is_version(token)
    assert token <= taken.result().version


@pytest.mark.linux
def test_the_command_inherits_only_the_descriptors_of_the_caller(embedded: NodeProcess, key: str) -> None:
    """It has the same descriptors as without kvctl, so neither a socket of kvctl nor the pipe to its guard."""

    def run(*wrapper: str) -> bytes:
        script = """"$@" sh -c 'ls /proc/$$/fd; cat "$0"' <(echo manifest) 7</dev/null"""
        return subprocess.run(["bash", "-c", script, "bash", *wrapper], capture_output=True, check=True).stdout

    assert run().endswith(b"7\nmanifest\n")
    assert run(*KVCTL, "lock", key, f"--url={embedded.url}", "--") == run()


@pytest.mark.slow
def test_kvctl_connects_the_command(embedded: NodeProcess, other: Client, key: str) -> None:
    """It passes stdin, the token, the holder and the exit code on."""
    with locked_shell(embedded, key, "echo; cat; echo $KV_LOCK_FENCING_TOKEN $KV_LOCK_HOLDER; exit 7") as process:
        value = other.get(key)
        assert value
        text, token, holder = process.communicate(b"input\n", 20)[0].decode().split()
    assert text == "input"
    assert holder == value.json()
    assert process.returncode == 7
    assert other.get(key) is None
    assert token <= value.version


@pytest.mark.slow
@pytest.mark.parametrize(("signum", "code"), [(signal.SIGTERM, 9), (signal.SIGKILL, -9)])
def test_a_signal_to_kvctl_reaches_the_command(
    embedded: NodeProcess, other: Client, key: str, signum: int, code: int
) -> None:
    """No child is left to keep stdout open."""
    with locked_shell(embedded, key, "trap 'exit 9' TERM; (echo; exec sleep 60) & wait") as process:
        value = other.get(key)
        wait_until(
            lambda: other.get(key) != value, timeout_s=20, what="a renewal"
        )  # kvctl has finished starting the command
        process.send_signal(signum)
        process.communicate(timeout=20)
    assert process.returncode == code


@pytest.mark.slow
def test_kvctl_stops_the_command_after_a_loss(embedded: NodeProcess, other: Client, key: str) -> None:
    """A child that ignores SIGTERM is killed, although its parent has exited."""
    with locked_shell(embedded, key, "trap 'echo term; exit' TERM; (trap '' TERM; echo; sleep 60) & wait") as process:
        other.delete(key)
        assert process.communicate(timeout=20)[0] == b"term\n"
        assert process.returncode == 5


@pytest.mark.slow
def test_the_command_of_a_paused_kvctl_is_killed(embedded: NodeProcess, other: Client, key: str) -> None:
    """It survives renewals, and ends before the next holder starts."""
    with locked_shell(embedded, key, "echo; exec cat") as process:
        assert process.stdin
        assert process.stdout
        versions: set[str | None] = set()

        def has_outlived_its_ttl() -> bool:
            value = other.get(key)
            versions.add(value.version if value else None)
            return len(versions) > 4

        wait_until(has_outlived_its_ttl, timeout_s=30, what="four renewals")
        process.stdin.write(b"alive\n")
        assert process.stdout.readline() == b"alive\n"
        process.send_signal(signal.SIGSTOP)
        with other.lock(key, timeout_s=20):
            process.stdin.write(b"still alive\n")
            assert select.select([process.stdout], [], [], 0.5)[0] == []
        process.send_signal(signal.SIGCONT)
        assert process.wait(20) == 5


@pytest.mark.slow
@pytest.mark.parametrize(("trap", "code"), [("", 143), ("trap 'exit 9' TERM;", 9)])
def test_no_child_outlives_an_interrupted_command(embedded: NodeProcess, key: str, trap: str, code: int) -> None:
    """A child that ignores SIGTERM is killed, so it does not keep stdout open."""
    with locked_shell(embedded, key, f"{trap} (trap '' TERM; echo; sleep 30) & wait") as process:
        process.terminate()
        process.communicate(timeout=15)
    assert process.returncode == code
