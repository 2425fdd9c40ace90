"""Copying and moving keys within one service.

A move writes the copy and deletes the source in one transaction, which never uses the queue. So after any interruption,
the store has each value under exactly one of its two names, and the same move can continue with what is left.

The delete requires the version that was copied. Otherwise a write between the read and the transaction would be lost:
kvctl reads `a = 1`, a client writes `a = 2`, and kvctl stores `b = 1` and deletes `a`.

A copy of a prefix has no such condition, so it reads an export, which is a snapshot, and never the keys themselves.
"""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from typing import Final, Literal

from kvcore.cli.transfer.entries import decode_line
from kvcore.cli.transfer.request_size import count_bytes, create_request_size
from kvcore.client import Client, Delete, Get, Put, Value
from kvcore.errors import ConditionFailedError, KvcoreError, RequestError, UnavailableError, UnsupportedError
from kvcore.system.page_size import PageSize

_MAX_GROUP_KEYS: Final = 250
_MAX_READS: Final = 20
"""How often a move reads a source that keeps changing."""

Outcome = Literal["done", "missing"] | KvcoreError
"""What happened to a source key. After an error, neither the source nor its target has changed."""


@dataclass(frozen=True)
class Copier:
    """Copies or moves keys to names that begin with `target` instead of `source`.

    The methods raise KvcoreError if the node is unavailable, or if the token may not write the keys.
    """

    client: Client
    source: str
    target: str
    is_move: bool
    overwrite: bool
    _group_size: PageSize = field(default_factory=create_request_size, init=False)

    def copy_key(self) -> Outcome:
        """Copy or move the key `source`."""
        return dict(self._copy([self.source]))[self.source]

    def move_prefix(self) -> Iterator[tuple[str, Outcome]]:
        """Move all keys that begin with `source`, and yield each key with its outcome."""
        keys = ((item.key, count_bytes(item.key, item.size_bytes)) for item in self.client.keys(self.source))
        for group in self._group(keys):
            yield from self._copy(group)

    def copy_export(self, chunks: Iterable[bytes]) -> Iterator[tuple[str, Outcome]]:
        """Copy the keys in the chunks of an export of `source`, and yield each key with its outcome."""
        entries = (decode_line(line) for chunk in chunks for line in chunk.splitlines())
        for group in self._group(((key, value), count_bytes(key, len(value.data))) for key, value in entries):
            yield from self._commit(dict(group), reads=1)

    def _group[T](self, sized_items: Iterable[tuple[T, int]]) -> Iterator[list[T]]:
        """Divide items, each given with its bytes, into groups that fit into a transaction."""
        group: list[T] = []
        group_bytes = 0
        for item, item_bytes in sized_items:
            if len(group) == _MAX_GROUP_KEYS or group_bytes + item_bytes > self._group_size.limit:
                yield group
                group = []
                group_bytes = 0

            group.append(item)
            group_bytes += item_bytes

        yield group

    def _copy(self, keys: list[str], reads: int = 0) -> Iterator[tuple[str, Outcome]]:
        """Read and copy the keys, and yield each with its outcome. `reads` is how often they were read before."""
        # After a conflict, the cache may be stale.
        results = self.client.batch(map(Get, keys), from_store=reads > 0)

        values: dict[str, Value] = {}
        for key, result in zip(keys, results, strict=True):
            if isinstance(result, UnavailableError):
                raise result
            if isinstance(result, Value):
                values[key] = result
            else:
                yield key, result if isinstance(result, KvcoreError) else "missing"

        yield from self._commit(values, reads + 1)

    def _commit(self, values: dict[str, Value], reads: int) -> Iterator[tuple[str, Outcome]]:
        """Write the values in one transaction. If some keys fail it, write the other keys without them."""
        if not values:
            return

        try:
            conflict = self._send_transaction(values)
        except UnsupportedError:
            raise
        except RequestError as error:  # the node has lower limits, or refuses a key or a value
            keys = list(values)
            if len(keys) == 1:
                yield keys[0], error.with_message(str(error).removeprefix("operation 0: "))
                return

            # Halve the group until it fits the limits, or until the refused key is alone.
            middle = len(keys) // 2
            for half in (keys[:middle], keys[middle:]):
                yield from self._commit({key: values[key] for key in half}, reads)
        else:
            if conflict is None:
                yield from ((key, "done") for key in values)
            else:
                yield from self._resolve_conflicts(values, {failure.key for failure in conflict.operations}, reads)

    def _send_transaction(self, values: dict[str, Value]) -> ConditionFailedError | None:
        """Write the values. Return a conflict instead of raising it, because a conflict must not shrink the groups."""
        size_bytes = sum(count_bytes(key, len(value.data)) for key, value in values.items())
        with self._group_size.measure(size_bytes):
            try:
                self.client.transaction(self._build_operations(values))
            except ConditionFailedError as error:
                return error
        return None

    def _resolve_conflicts(
        self, values: dict[str, Value], conflicts: set[str], reads: int
    ) -> Iterator[tuple[str, Outcome]]:
        """Finish the keys of a transaction whose conditions have failed, and yield each key with its outcome.

        `conflicts` has the targets that exist already, and the sources that have changed since they were read. A
        changed source is read again, until it has been read `_MAX_READS` times.
        """
        unaffected: dict[str, Value] = {}
        changed: list[str] = []
        for key, value in values.items():
            target = self._rename(key)
            if target in conflicts:
                yield key, ConditionFailedError(f"the key {target!r} exists. To replace it, add --overwrite")
            elif key not in conflicts:
                unaffected[key] = value
            elif reads < _MAX_READS:
                changed.append(key)
            else:
                yield key, ConditionFailedError(f"the key {key!r} keeps changing. Stop its writers, and try again")

        yield from self._commit(unaffected, reads)
        for key in changed:  # one at a time, so that a busy key holds up no other
            yield from self._copy([key], reads)

    def _build_operations(self, values: dict[str, Value]) -> Iterator[Put | Delete]:
        for key, value in values.items():
            target = self._rename(key)
            yield Put(target, value.data, value.media_type, expires_at=value.expires_at, if_absent=not self.overwrite)
            if self.is_move:
                yield Delete(key, if_match=value.version)

    def _rename(self, key: str) -> str:
        return self.target + key.removeprefix(self.source)
