"""An application under gevent: `gevent_program.py URL CA_FILE ORDER`. ORDER says when it applies the patches."""

import os
import ssl
import sys
import time
import warnings
from contextlib import suppress
from typing import TYPE_CHECKING
from uuid import uuid4

import gevent  # type: ignore[import-untyped]  # it has no types
import gevent.queue
from gevent import monkey

if TYPE_CHECKING:
    from kvcore.client import Client


def patch_if(is_due: bool) -> None:
    """Apply the patches."""
    if is_due:
        with warnings.catch_warnings(action="ignore"):  # that ssl is already imported
            monkey.patch_all()


def check_greenlets(client: Client) -> None:
    """Check that a waiting call blocks no other greenlet, and that a timeout fails no other call."""
    key = uuid4().hex
    poll = gevent.spawn(client.changes, key, after=client.changes(key).cursor, wait_s=20)
    gevent.sleep(0)
    client.put(key, b"x" * 200_000)
    assert poll.get().changes

    def count_until(timeout_s: float) -> None:
        with suppress(gevent.Timeout), gevent.Timeout(timeout_s):
            client.increment(f"{key}/impatient")

    calls = []
    for number in range(20):
        calls.append(gevent.spawn(client.increment, f"{key}/count"))
        gevent.spawn(count_until, number / 1000)
    assert sorted(call.get().json() for call in calls) == list(range(1, 21))


def check_mirror(client: Client) -> None:
    """Check that a mirror follows in a greenlet, and that a child does not disturb the greenlet of its parent."""
    changes = gevent.queue.Queue()
    with client.mirror(key := uuid4().hex, type=int, on_change=lambda *change: changes.put(change)) as mirror:
        gevent.sleep(0.2)  # the follower now waits in a poll
        if not (pid := os.fork()):
            gevent.get_hub().exception_stream = None  # `threading` complains about each inherited thread that ends
            client.put(key, 1)
            with gevent.Timeout(10):
                while mirror.get(key) != 1:
                    gevent.sleep(0.01)
            os._exit(changes.get(timeout=10) != (key, None, 1))
        assert os.waitpid(pid, 0)[1] == 0
        assert changes.get(timeout=10) == (key, None, 1)


def check_lock(client: Client) -> None:
    """Check that a child does not renew the lock of its parent, although it inherits the greenlet that does."""
    with client.lock(name := uuid4().hex, ttl_s=1) as lock:
        if not (pid := os.fork()):
            gevent.get_hub().exception_stream = None  # `threading` complains about each inherited thread that ends
            time.sleep(0.5)  # longer than the time to a renewal
            value = client.get(name)
            os._exit(value is not None and value.version != lock.fencing_token)
        status = monkey.get_original("os", "waitpid")(pid, 0)[1]  # blocks the renewals of this process
        os._exit(status != 0)


def main(url: str, ca_file: str, order: str) -> None:
    """Create clients with each kind of SSL context, and use them in greenlets."""
    patch_if(order == "first")
    context = ssl.create_default_context(cafile=ca_file)
    patch_if(order == "before-import")
    from kvcore.client import Client, TlsContext  # noqa: PLC0415 - the order matters

    patch_if(order == "after-import")
    clients = [Client(url, ssl_context=each) for each in (None, context, TlsContext(ca_file=ca_file))]
    for client in clients:
        client.get("key")
    if order == "after-fork" and os.fork():
        sys.exit(os.waitstatus_to_exitcode(os.wait()[1]))
    patch_if(order in ("after-use", "after-fork"))
    for client in clients:
        check_greenlets(client)
    if order == "first":
        check_mirror(clients[0])
        check_lock(clients[0])


if __name__ == "__main__":
    main(*sys.argv[1:])
