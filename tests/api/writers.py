"""Clients that send one write after the other, until a node stops."""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.client import HTTPConnection, HTTPException
from typing import Final

_RECONNECTING_WRITERS: Final = 24
_KEEP_ALIVE_WRITERS: Final = 8
_TIMEOUT_S: Final = 30.0


class Writers:
    """Threads that write as fast as they get responses, until no connection can be made any more.

    Most make a connection for each request; some keep theirs for as long as the node does not say `Connection: close`.
    `lost` has the errors of requests that were sent on an established connection and got no response.
    """

    def __init__(self, port: int) -> None:
        self.lost: list[str] = []
        self._port = port
        self._responses = threading.Semaphore(0)
        self._threads = [
            threading.Thread(target=self._write, args=(keep_alive,))
            for keep_alive in [False] * _RECONNECTING_WRITERS + [True] * _KEEP_ALIVE_WRITERS
        ]
        for thread in self._threads:
            thread.start()

    def wait_for(self, responses: int) -> None:
        """Wait for this number of responses."""
        for _ in range(responses):
            assert self._responses.acquire(timeout=_TIMEOUT_S), "the node stopped responding"

    def wait(self) -> None:
        """Return when none can reach the node any more."""
        for thread in self._threads:
            thread.join()

    def _write(self, keep_alive: bool) -> None:
        while True:
            connection = HTTPConnection("127.0.0.1", self._port, timeout=_TIMEOUT_S)
            try:
                connection.connect()
            except OSError:
                return  # nothing was sent
            try:
                while self._put_and_check_open(connection) and keep_alive:
                    pass
            except (OSError, HTTPException) as error:
                self.lost.append(repr(error))
            finally:
                connection.close()

    def _put_and_check_open(self, connection: HTTPConnection) -> bool:
        connection.request("PUT", "/kv/relentless", b"1")
        response = connection.getresponse()
        response.read()
        self._responses.release()
        return not response.will_close


@contextmanager
def run_writers(port: int) -> Iterator[Writers]:
    """Write to a node until it stops. The caller must stop it inside the block."""
    writers = Writers(port)
    try:
        yield writers
    finally:
        writers.wait()
