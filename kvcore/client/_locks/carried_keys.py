"""The transactions that write the key of a lock together with the keys that the lock *carries*, without I/O.

Each transaction gives all these keys the same expiry, so after a crash they go at the same moment. It also expects the
version that each key got from the last one, which has two effects:

* A request that arrives late changes nothing, because the lock's key has a newer version by then. Otherwise an old
  renewal could extend the lock without a key that was added since.
* A key that somebody else has written has another version, while the lock's key has the expected one. That key is then
  no longer carried, so the holder never undoes or deletes the other's write.

If a response was lost, the lock's key has another version too, but still the holder's id. The holder then reads the
keys, and recognises its own by the expiry that they share with the lock's key. An increment or a merge of another
client keeps that expiry, so in this one case its key stays with the lock.
"""

import logging
import re
from collections.abc import Callable, Sequence
from threading import RLock
from typing import Any, Final

from kvcore.client._calls.batch_operations import Check, Delete, Expire, Get, Operation, Put
from kvcore.client._calls.retry import Steps
from kvcore.client._values.arguments import encode_body, to_key
from kvcore.errors import ConditionFailedError, RequestError, ResponseTooLargeError, ValueGoneError

_MAX_KEYS: Final = 499
"""A transaction has at most 1,000 operations, and the one that acquires a lock needs two for each key."""
_UNKNOWN: Final = ""
"""In place of a version: the key is carried only if a request writes it before the next transaction succeeds."""

_logger: Final = logging.getLogger("kvcore.client")

Transact = Callable[[Sequence[Operation]], Steps[list[Any]]]
_Versions = frozendict[str, str]


def build_put(lock_name: str, key: str, value: Any, ttl_s: int, *, key_count: int) -> Put:
    """Return the write of a carried key. `key_count` is how many keys the lock will have with it.

    The value is encoded now, because the caller may change its object before the request is repeated.
    """
    key = to_key(key)
    if key == lock_name:
        raise RequestError(f"the lock {lock_name!r} cannot carry its own key, whose value names the holder")
    if key_count > _MAX_KEYS:
        raise RequestError(f"a lock can carry at most {_MAX_KEYS} keys: put several values into one key")
    try:
        return Put(key, *encode_body(value, None), ttl_s=ttl_s)
    except RequestError as error:
        raise error.with_message(f"the key {key!r}: {error}") from None


class LockKeys:
    """The keys of one holder, beginning with the lock's own. A `put`, a renewal and the release may run at once.

    The methods raise ConditionFailedError if the lock is not this holder's.
    """

    def __init__(self, name: str, holder: str, ttl_s: int, puts: Sequence[Put]) -> None:
        self.check = Check(name, value=holder)
        self._name = name
        self._ttl_s = ttl_s
        self._first_puts = [Put(name, holder, ttl_s=ttl_s, if_absent=True), *puts]
        self._versions: _Versions = frozendict({put.key: _UNKNOWN for put in self._first_puts})
        self._mutex = RLock()

    def list_carried(self) -> frozenset[str]:
        """Return the keys besides the lock's own."""
        return frozenset(key for key, version in self._versions.items() if version and key != self._name)

    def create(self, transact: Transact) -> Steps[str]:
        """Write the keys if the lock is free, and return the fencing token."""
        # A renewal reads the values. With these reads, a token or a size that does not allow that fails now.
        puts = self._first_puts
        self._versions = yield from _write(transact, [*puts, *(Get(put.key) for put in puts)])
        return self._versions[self._name]

    def renew(self, transact: Transact) -> Steps[None]:
        """Give all keys their TTL again."""
        return self._commit(transact, self._build_renewal)

    def put(self, transact: Transact, key: str, value: Any) -> Steps[None]:
        """Write a key, and renew the others. Only one call may run at a time."""
        key_count = len(self._versions.keys() | {to_key(key)}) - 1
        put = build_put(self._name, key, value, self._ttl_s, key_count=key_count)
        is_new = put.key not in self._versions
        if is_new:  # a key that the holder cannot read must never be a part of a renewal
            yield from transact([Get(put.key)])

        try:
            yield from self._commit(transact, self._build_renewal, put)
        except RequestError:
            if is_new:
                with self._mutex:
                    self._versions = frozendict(item for item in self._versions.items() if item[0] != put.key)
            raise

    def delete(self, transact: Transact) -> Steps[None]:
        """Delete all keys."""
        return self._commit(transact, lambda key, version: Delete(key, if_match=version))

    def _build_renewal(self, key: str, version: str) -> Operation:
        return Expire(key, self._ttl_s, if_match=version)

    def _commit(
        self, transact: Transact, build: Callable[[str, str], Operation], put: Put | None = None
    ) -> Steps[None]:
        """Run an operation on each key. Repeat that until the versions are those of the store."""
        while True:
            with self._mutex:
                if put and put.key not in self._versions:
                    self._versions |= {put.key: _UNKNOWN}
                known = self._versions

            if known[self._name] == _UNKNOWN:
                self._learn(known, (yield from self._read(transact, known)))
                continue

            operations = [build(key, known[key]) for key in known if known[key] and not (put and key == put.key)]
            try:
                try:
                    written = yield from _write(
                        transact, [self.check, *operations, *((put, Get(put.key)) if put else ())]
                    )
                except ResponseTooLargeError:  # a store can refuse the values of others before it tests their versions
                    yield from transact([self.check, *(Check(key, if_match=known[key]) for key in known if known[key])])
                    raise
            except ConditionFailedError as error:
                self._learn(known, (yield from self._find_versions(transact, known, error)))
            else:
                self._learn(known, written)
                return

    def _find_versions(self, transact: Transact, known: _Versions, error: ConditionFailedError) -> Steps[_Versions]:
        """Return the versions of the holder's keys after a failed transaction."""
        if not error.operations or error.operations[0].index == 0:
            raise error

        changed = frozendict({failure.key: failure.version or _UNKNOWN for failure in error.operations})
        if self._name not in changed:  # a `put` that is on its way may still take one of these keys back
            return known | dict.fromkeys(changed, _UNKNOWN)
        return changed if len(known) == 1 else (yield from self._read(transact, known))

    def _read(self, transact: Transact, known: _Versions) -> Steps[_Versions]:
        """Return the versions of the holder's keys, after a request whose result is not known."""
        try:
            _, *values = yield from transact([self.check, *map(Get, known)])
        except ResponseTooLargeError:  # others have written large values, so read two halves, each with the lock's key
            own, *others = known.items()
            if len(others) < 2:
                raise
            first = yield from self._read(transact, frozendict([own, *others[::2]]))
            second = yield from self._read(transact, frozendict([own, *others[1::2]]))
            return first | second | {self._name: first[self._name]}  # if the lock has moved on meanwhile, read again

        return frozendict(
            (key, value.version)
            for key, value in zip(known, values, strict=True)
            if value and (value.expires_at == values[0].expires_at or value.version == known[key])
        )

    def _learn(self, known: _Versions, versions: _Versions) -> None:
        """Replace the versions, unless another request has done so. The next request notices outdated ones."""
        with self._mutex:
            if self._versions is not known:
                return
            self._versions = versions

        if keys := [key for key in known if known[key] and not versions.get(key)]:
            _logger.warning("The lock %r no longer carries %r, because of a write outside of it", self._name, keys)


def _write(transact: Transact, operations: Sequence[Operation]) -> Steps[_Versions]:
    """Run a transaction, and return the new version of each key that it writes."""
    try:
        results: Sequence[Any] = yield from transact(operations)
    except ValueGoneError as error:  # an earlier attempt has succeeded, and its results still have their versions
        results = error.results
    except RequestError as error:  # the caller knows the keys, but not the numbers of these operations
        message = re.sub(
            r"^operation (\d+)", lambda match: f"the key {operations[int(match[1])].key[:200]!r}", str(error)
        )
        raise error.with_message(message) from error.__cause__

    pairs = zip(operations, results, strict=True)
    return frozendict((each.key, result.version) for each, result in pairs if not isinstance(each, Check | Get))
