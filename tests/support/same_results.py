"""Random sequences of public operations, which must give the same results with and without a queue.

An operation returns what a program could depend on. It leaves out versions, times, and whether a write got 202.
"""

from contextlib import ExitStack
from random import Random

import httpx

from kvcore.client import Check, Client, Delete, Get, Increment, Put, Value
from kvcore.errors import KvcoreError, UnavailableError
from tests.plugins.resp.wire import Wire

ROOT = "redis/0/"
HISTORY_PREFIX = f"{ROOT}kept/"
NAMES = ("a", "a/1", "a/2", "a/b/1", "b/1", "b/2", "c", "kept/1")
PREFIXES = ("", "a", "a/", "b/", "kept/")


def _content(result):
    """Return the value of a result, or whether it is an error."""
    if isinstance(result, Value):
        return result.data, result.expires_at is not None
    return type(result).__name__


class Application:
    """A program that uses one service, over HTTP and the Redis port. Each public method is an operation."""

    def __init__(self, url, resp_port, stack, seed):
        self._url = url
        self._client = stack.enter_context(Client(url))
        self._redis = stack.enter_context(Wire(resp_port))
        self._random = Random(seed)
        self._deletions = []
        self._copy = {}
        self._cursor = "beginning"

    def _name(self):
        return self._random.choice(NAMES)

    def _key(self):
        return ROOT + self._name()

    def _keys(self):
        return [ROOT + name for name in self._random.sample(NAMES, 3)]

    def _prefix(self):
        return ROOT + self._random.choice(PREFIXES)

    def _value(self):
        number = self._random.randrange(100)
        return self._random.choice((number, number, number, {"n": number}, f"{number}" * 15_000))

    def put(self):
        self._client.put(self._key(), self._value(), ttl_s=self._random.choice((None, None, 3600)))

    def put_many(self):
        self._client.put_many({key: self._value() for key in self._keys()})

    def put_stored(self):
        self._client.put(self._key(), self._value(), ack="stored")

    def delete(self):
        self._client.delete(self._key())

    def delete_many(self):
        self._client.delete_many(self._keys())

    def get(self):
        return _content(self._client.get(self._key(), from_store=self._random.random() < 0.5))

    def get_many(self):
        values = self._client.get_many(self._keys(), from_store=self._random.random() < 0.5)
        return {key: _content(value) for key, value in values.items()}

    def put_if_absent(self):
        self._client.put(self._key(), self._value(), if_absent=True)

    def put_if_match(self):
        key = self._key()
        value = self._client.get(key)
        if value is not None:
            self._client.put(key, self._value(), if_match=value.version)

    def increment(self):
        return _content(self._client.increment(self._key(), -1))

    def merge(self):
        return _content(self._client.merge(self._key(), {"m": self._random.randrange(100)}))

    def expire(self):
        return _content(self._client.expire(self._key(), self._random.choice((None, 3600))))

    def transaction(self):
        first, second, third = self._keys()
        writes = (Increment(second), Put(second, self._value()), Delete(second))
        operations = [Get(first), self._random.choice(writes), Check(third, if_absent=True)]
        return list(map(_content, self._client.transaction(operations[: self._random.choice((2, 3))])))

    def list_keys(self):
        reverse, values = (self._random.random() < 0.5 for _ in range(2))
        keys = self._client.keys(self._prefix(), reverse=reverse, values=values, page_size=self._random.choice((2, 9)))
        return [(listed.key, listed.size_bytes) for listed in keys]

    def list_folder(self):
        page = self._client.page(self._prefix(), delimiter="/", reverse=self._random.random() < 0.5)
        return [listed.key for listed in page.items], list(page.prefixes)

    def history(self):
        key = self._key()
        return [_content(self._client.get_version(key, kept.version)) for kept in self._client.history(key).versions]

    def revert(self):
        key = self._key()
        for kept in self._client.history(key).versions[-1:]:
            self._client.revert(key, kept.version)

    def delete_prefix(self):
        deletion = self._client.delete_prefix(self._prefix(), undo=self._random.random() < 0.7)
        self._deletions += filter(None, [deletion.deletion_id])
        return deletion.deleted

    def undo(self):
        return self._client.undo(self._deletions.pop()).restored if self._deletions else None

    def watch(self):
        """Keep a copy of all keys, as a watcher does."""
        if self._random.random() < 0.2:
            self._copy, self._cursor = {}, "beginning"

        has_more = True
        while has_more:
            page = self._client.changes(ROOT, after=self._cursor)
            self._copy |= {change.key: None if change.deleted else change.size_bytes for change in page.changes}
            self._cursor, has_more = page.cursor, page.more
        return {key: size for key, size in self._copy.items() if size is not None}

    def redis_command(self):
        name, other = self._name(), self._name()
        reads = [("GET", name), ("MGET", name, other), ("EXISTS", name), ("KEYS", "*"), ("DBSIZE",), ("SCAN", 0)]
        writes = [("SET", name, 7, "NX"), ("DECR", name), ("DEL", name, other), ("GETDEL", name)]
        return self._redis(*self._random.choice(reads + writes))


OPERATIONS = [name for name in vars(Application) if not name.startswith("_")]
_WEIGHTS = {"put": 6, "put_many": 2, "delete": 2, "get": 2, "redis_command": 3}


def _run(application, operation):
    try:
        return getattr(application, operation)()
    except UnavailableError:
        raise
    except KvcoreError as error:
        return type(error).__name__


def compare(plain, queued, worker, *, seed, steps):
    """Run the same operations on two services, each given as its URL and its Redis port.

    The `worker` of the second service pauses and resumes at random, and its cache gets cleared.
    """
    random, done = Random(seed), []
    with ExitStack() as stack:
        expected, actual = (Application(url, port, stack, seed) for url, port in (plain, queued))
        stack.callback(worker.resume)

        for operation in random.choices(OPERATIONS, [_WEIGHTS.get(name, 1) for name in OPERATIONS], k=steps):
            roll = random.random()
            if roll < 0.2:
                worker.pause()
            elif roll < 0.25:
                worker.resume()
            elif roll < 0.3:
                httpx.post(f"{queued[0]}/admin/cache/clear", json={}, trust_env=False).raise_for_status()

            done.append(operation)
            assert _run(actual, operation) == _run(expected, operation), f"seed {seed}, after {done[-20:]}"
