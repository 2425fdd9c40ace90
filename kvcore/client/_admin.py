"""The administration of a node: `client.admin`."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Sequence
from datetime import datetime
from itertools import islice
from typing import Any, Final, Literal, TypeVar

import httpx
import msgspec

from kvcore.client._answers import foreign, has_problem, parsed, reading, refuse
from kvcore.client._arguments import embedded_value, quoted
from kvcore.client._retrying import Call, Retrying, Steps, awaitable, blocking
from kvcore.errors import KvcoreError, RequestError, UnavailableError
from kvcore.model import JSON
from kvcore.wire import admin as wire
from kvcore.wire.admin import DeadLetter, Plugins, QueueStats, Setting
from kvcore.wire.kv import Data
from kvcore.wire.problems import Problem, error_of

__all__ = ("Admin", "AdminOperations", "AsyncAdmin", "Restore", "Restored")

T = TypeVar("T")

_PROBE_S: Final = 5.0
"""How long a node waits for its probe to return."""
_SLOW_OPERATION_S: Final = 30.0
"""How long a node may take when there is much to do."""


class Restore(msgspec.Struct, frozen=True):
    """A key to restore, with the version and expiry that it had."""

    key: str
    value: bytes
    media_type: str
    version: str
    expires_at: datetime | None = None


class Restored(msgspec.Struct, frozen=True):
    """The result for a key. "newer": the key has a newer version, which is in `version`. "expired": the key has expired."""

    key: str
    version: str
    detail: Literal["restored", "newer", "expired"]


class AdminOperations:
    """The operations of `Admin` and `AsyncAdmin`."""

    def __init__(self, retrying: Retrying) -> None:
        self._retrying = retrying

    def config(self) -> Steps[list[Setting]]:
        """Return all settings of the node. The values of secrets are hidden."""
        return self._get("/config", Data[list[Setting]])

    def plugins(self) -> Steps[Plugins]:
        """Return the plugins that are installed on the node."""
        return self._retrying.result(Call(method="GET", target="/admin/plugins", read=reading(Plugins)))

    def clear_cache(self) -> Steps[None]:
        """Clear the cache for all nodes that share it. Until it is full again, more reads go to the store."""
        return self._retrying.result(_post("/cache/clear", {}, refuse))

    def queue(self) -> Steps[QueueStats]:
        """Return the numbers of messages, workers and dead letters.

        Raises:
            UnsupportedError: the node has no queue.
        """
        return self._get("/queue", Data[QueueStats])

    def lag(self) -> Steps[float]:
        """Measure how many seconds a write takes through the queue to the store, with a probe that changes nothing.

        Raises:
            UnavailableError: the probe did not return within 5 seconds.
            UnsupportedError: the node has no queue.
        """
        call = Call(method="GET", target="/admin/queue/lag", read=reading(Data[wire.Lag]), wait_s=_PROBE_S, once=True)
        return (yield from self._retrying.result(call)).data.lag_s

    def dead_letters(self, limit: int = 100) -> Steps[list[DeadLetter]]:
        """Return up to `limit` (1 to 1000) dead letters without their values, oldest first.

        Raises:
            UnsupportedError: the queue does not keep dead letters.
        """
        return self._get(f"/dead-letters?limit={limit}", Data[list[DeadLetter]])

    def dead_letter(self, id: str) -> Steps[DeadLetter | None]:  # noqa: A002 - its name in the API
        """Return a dead letter with its value, or None if it does not exist."""
        if not id.strip("."):
            raise RequestError(f"{id!r} is not the id of a dead letter")  # and would be another path

        def read(answer: httpx.Response) -> DeadLetter | None:
            if has_problem(answer, "no-such-dead-letter"):
                return None
            return reading(Data[DeadLetter])(answer).data

        return self._retrying.result(Call(method="GET", target=f"/admin/dead-letters/{quoted('id', id)}", read=read))

    def replay(self, ids: Iterable[str]) -> Steps[int]:
        """Put dead letters back on the queue, and return how many existed.

        If the store rejects one again, it becomes a dead letter again. If an answer is lost, the client repeats the request,
        and the dead letters that were replayed the first time are not counted.
        """
        return self._settle("replay", ids)

    def discard(self, ids: Iterable[str]) -> Steps[int]:
        """Delete dead letters, and return how many existed. They are counted as in `replay`."""
        return self._settle("discard", ids)

    def purge(self, progress: Callable[[int], object] | None = None) -> Steps[int]:
        """Remove expired values and old tombstones from the store, and return their number.

        The client sends requests until nothing is left, and calls `progress` with the number so far after each.
        """
        removed = 0
        while True:
            call = _post("/purge", {}, reading(Data[wire.Purged]))
            purged = (yield from self._retrying.part(call, may_have_applied=removed > 0)).data
            removed += purged.removed
            if progress:
                progress(removed)
            if not purged.more:
                return removed

    def restore(self, entries: Iterable[Restore]) -> Steps[Sequence[Restored | KvcoreError]]:
        """Write keys with the versions and expiry that they had, in one request, and return the result for each, in order.

        Newer versions in the store are not replaced. An invalid entry has its error as its result. If an entry may succeed
        later, the client repeats the whole request. The limits are those of a batch.

        Raises:
            RequestError: an entry or the request is invalid. Nothing was restored.
        """
        sent = [
            wire.KeptEntry(
                key=entry.key,
                version=entry.version,
                media_type=entry.media_type,
                expires_at=entry.expires_at,
                **embedded_value(entry.key, entry.value, entry.media_type),
            )
            for entry in entries
        ]

        def read(answer: httpx.Response) -> Sequence[Restored | KvcoreError]:
            refuse(answer)
            lines = parsed(answer, wire.RestoreResults).data
            if len(lines) != len(sent):
                raise foreign(answer)
            results = [_restored(line, answer) for line in lines]
            for result in results:
                if isinstance(result, UnavailableError):
                    raise result.after(may_have_applied=any(map(_may_be_restored, results)))
            return results

        return self._retrying.result(_post("/restore", wire.KeptEntries(entries=sent), read))

    def _settle(self, action: str, ids: Iterable[str]) -> Steps[int]:
        count, has_sent, remaining = 0, False, iter(ids)
        while some := list(islice(remaining, wire.MAX_DEAD_LETTERS)):
            call = _post(f"/dead-letters/{action}", {"ids": some}, reading(Data[dict[str, int]]))
            count += sum((yield from self._retrying.part(call, may_have_applied=has_sent)).data.values())
            has_sent = True
        return count

    def _get(self, path: str, type_: type[Data[T]]) -> Steps[T]:
        call = Call(method="GET", target=f"/admin{path}", read=reading(type_), wait_s=_SLOW_OPERATION_S)
        return (yield from self._retrying.result(call)).data


class Admin:
    """The administration of a node: `Client.admin`. The token needs the scope `admin`.

    The methods repeat requests and raise errors as those of `Client` do. All of them are safe to repeat.
    """

    def __init__(self, operations: AdminOperations, drive: Callable[[Steps[Any]], Any]) -> None:
        self._operations = operations
        self._drive = drive

    config = blocking(AdminOperations.config)
    plugins = blocking(AdminOperations.plugins)
    clear_cache = blocking(AdminOperations.clear_cache)
    queue = blocking(AdminOperations.queue)
    lag = blocking(AdminOperations.lag)
    dead_letters = blocking(AdminOperations.dead_letters)
    dead_letter = blocking(AdminOperations.dead_letter)
    replay = blocking(AdminOperations.replay)
    discard = blocking(AdminOperations.discard)
    purge = blocking(AdminOperations.purge)
    restore = blocking(AdminOperations.restore)


class AsyncAdmin:
    """The same as `Admin`, for asyncio: `AsyncClient.admin`."""

    def __init__(self, operations: AdminOperations, drive: Callable[[Steps[Any]], Awaitable[Any]]) -> None:
        self._operations = operations
        self._drive = drive

    config = awaitable(AdminOperations.config)
    plugins = awaitable(AdminOperations.plugins)
    clear_cache = awaitable(AdminOperations.clear_cache)
    queue = awaitable(AdminOperations.queue)
    lag = awaitable(AdminOperations.lag)
    dead_letters = awaitable(AdminOperations.dead_letters)
    dead_letter = awaitable(AdminOperations.dead_letter)
    replay = awaitable(AdminOperations.replay)
    discard = awaitable(AdminOperations.discard)
    purge = awaitable(AdminOperations.purge)
    restore = awaitable(AdminOperations.restore)


def _post(path: str, body: Any, read: Callable[[httpx.Response], T]) -> Call[T]:
    """Return a request that changes something. All of them are safe to repeat."""
    return Call(
        method="POST",
        target=f"/admin{path}",
        headers={"Content-Type": JSON},
        body=msgspec.json.encode(body),
        writes=True,
        wait_s=_SLOW_OPERATION_S,
        read=read,
    )


def _restored(line: wire.RestoreResult, answer: httpx.Response) -> Restored | KvcoreError:
    if line.problem:
        return error_of(msgspec.json.decode(line.problem, type=Problem))
    if not line.detail or not line.version:
        raise foreign(answer)
    return Restored(line.key, line.version, line.detail)


def _may_be_restored(result: Restored | KvcoreError) -> bool:
    return result.outcome == "unknown" if isinstance(result, UnavailableError) else isinstance(result, Restored)
