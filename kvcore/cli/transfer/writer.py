"""Writing the items of an import to a node.

By default, an import only creates keys. The node decides that, with a condition on each put, so a key that a client
writes during the import is safe too. Only the keys that exist are then read and compared.
"""

import json
import time
from array import array
from collections import defaultdict
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final, Literal, cast

from msgspec.structs import replace

from kvcore.cli._output import print_message
from kvcore.cli.transfer.entries import ImportItem
from kvcore.cli.transfer.request_size import count_bytes, create_request_size
from kvcore.client import Client, EntryToRestore, Get, Put, Value, Written
from kvcore.errors import (
    ConditionFailedError,
    ForbiddenError,
    KvcoreError,
    RequestError,
    UnavailableError,
    UnreadableValueError,
    UnsupportedError,
    without_frames,
)
from kvcore.model import to_unix_ms
from kvcore.system.page_size import count_fitting
from kvcore.wire.idempotency import generate_idempotency_key
from kvcore.wire.validation.entries import parse_media_type

Result = Literal["written", "unchanged", "exists", "newer", "expired", "folder"] | KvcoreError
"""What happened to an entry.

"unchanged": the key has this value already. "exists": it has another value, which stays. "newer": the node has a newer
version. "folder": the entry is a folder of Consul. An error: the entry cannot be written as it is.
"""
BatchWriter = Callable[[Sequence[ImportItem]], list[Result]]
"""Writes items and returns their results. Raises KvcoreError if the node is unavailable or refuses everything."""

_BUCKETS: Final = 4096
_TTL_PRECISION_MS: Final = 1000


class ItemWriter:
    """Writes items to a node.

    With `keep_versions`, the keys get the versions in the file, and the newer version wins. Otherwise they get new
    versions, and another value is replaced only with `overwrite`, or if this writer has written that value itself.
    """

    def __init__(self, client: Client, *, keep_versions: bool = False, overwrite: bool = False) -> None:
        self._client = client
        self._keep_versions = keep_versions
        self._overwrite = overwrite
        self._request_size = create_request_size()
        self._comparison = Comparison(client)
        self._own_versions = _VersionSet()

    def __call__(self, items: Sequence[ImportItem]) -> list[Result]:
        """Write items and return the result of each. The slower the node is, the more requests this makes.

        Raises:
            KvcoreError: the node is unavailable, or refuses every request.
        """
        sizes = [count_bytes(item.key, len(item.value)) for item in items]

        results: list[Result] = []
        while len(results) < len(items):
            start = len(results)
            fitting = items[start : start + count_fitting(sizes[start:], self._request_size.limit)]
            part = fitting if self._keep_versions else _until_key_repeats(fitting)
            with self._request_size.measure(sum(sizes[start : start + len(part)])):
                results += self._write(part)
        return follow_last_entries(items, results)

    def _write(self, items: Sequence[ImportItem]) -> list[Result]:
        """Write items together. If the node rejects the request, bisect it to find the invalid items."""
        try:
            if self._keep_versions:
                return self._restore(items)
            return self._put(items) if self._overwrite else self._create(items)
        except UnsupportedError:
            raise
        except RequestError as error:
            if len(items) == 1:
                return [without_frames(error)]

        middle = len(items) // 2
        return self._write(items[:middle]) + self._write(items[middle:])

    def _put(self, items: Sequence[ImportItem]) -> list[Result]:
        outcomes = self._send_batch([_build_put(item) for item in items])
        return [outcome if isinstance(outcome, KvcoreError) else "written" for outcome in outcomes]

    def _create(self, items: Sequence[ImportItem]) -> list[Result]:
        """Write the items whose keys do not exist, and compare the other items with their keys."""
        outcomes = self._send_conditional([_build_put(item, if_absent=True) for item in items])

        # If a file has a key twice, its last value wins.
        outcomes |= self._send_conditional(
            [
                _build_put(item, if_match=outcome.version)
                for item in items
                if isinstance(outcome := outcomes[item.key], ConditionFailedError)
                and self._own_versions.has(item.key, outcome.version)
            ]
        )

        results: dict[str, Result] = {
            key: outcome if isinstance(outcome, KvcoreError) else "written" for key, outcome in outcomes.items()
        }
        existing = [item for item in items if isinstance(outcomes[item.key], ConditionFailedError)]
        for item, result in zip(existing, self._comparison.run(existing, if_hidden="exists"), strict=True):
            # None: the key has expired or was deleted since the put.
            results[item.key] = result or self._create([item])[0]
        return [results[item.key] for item in items]

    def _send_conditional(self, puts: list[Put]) -> dict[str, Written | KvcoreError]:
        """Send puts with conditions, and return the outcome for each key.

        One transaction costs the node about as much as plain puts, and far less than a batch of conditional puts. So
        the batch serves only to find out which puts the node refuses.
        """
        outcomes: dict[str, Written | KvcoreError] = {}
        while puts := [put for put in puts if put.key not in outcomes]:
            try:
                results: Sequence[object] = self._client.transaction(puts)
            except ConditionFailedError as error:
                if not error.operations:
                    raise
                for failure in error.operations:
                    outcomes[failure.key] = ConditionFailedError("the key exists", version=failure.version)
                continue
            except RequestError, ForbiddenError, UnreadableValueError:
                results = self._send_batch([replace(put, idempotency_key=generate_idempotency_key()) for put in puts])

            for put, result in zip(puts, results, strict=True):
                if isinstance(result, Written):
                    self._own_versions.add(put.key, result.version)
                outcomes[put.key] = cast("Written | KvcoreError", result)
        return outcomes

    def _send_batch(self, puts: list[Put]) -> Sequence[object]:
        # With ack="accepted" the store could still reject a write that was counted as written.
        results = self._client.batch(puts, ack="stored")
        for result in results:
            if isinstance(result, UnavailableError):
                raise result
        return results

    def _restore(self, items: Sequence[ImportItem]) -> list[Result]:
        entries = [
            EntryToRestore(item.key, item.value, item.media_type, item.version or "", item.expires_at) for item in items
        ]

        results: list[Result] = []
        for outcome in self._client.admin.restore(entries):
            if isinstance(outcome, KvcoreError):
                results.append(outcome)
            else:
                results.append("written" if outcome.detail == "restored" else outcome.detail)
        return results


class Comparison:
    """Compares items with the values that their keys have on a node."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self._may_read = True

    def run(self, items: Sequence[ImportItem], *, if_hidden: Result | None) -> list[Result | None]:
        """Return "unchanged" or "exists" for each item, or None if its key does not exist.

        If the token may not read, each result is `if_hidden`.
        """
        try:
            if self._may_read:
                return self._compare(items)
        except ForbiddenError:
            if self._may_read:  # another thread may have warned meanwhile
                self._may_read = False
                print_message("warning: the token lacks the scope read, so existing values cannot be compared")
        return [if_hidden] * len(items)

    def _compare(self, items: Sequence[ImportItem]) -> list[Result | None]:
        """Read the keys in a transaction, because it reads the store, and the node limits its size."""
        try:
            values = self._client.transaction(Get(item.key) for item in items)
        except RequestError, UnreadableValueError:  # the values are too large together, or one is damaged
            if len(items) == 1:
                return ["exists"]
            middle = len(items) // 2
            return self._compare(items[:middle]) + self._compare(items[middle:])

        return [
            ("unchanged" if _is_same(item, value) else "exists") if isinstance(value, Value) else None
            for item, value in zip(items, values, strict=True)
        ]


def follow_last_entries(items: Sequence[ImportItem], results: list[Result]) -> list[Result]:
    """Return the results without "exists" for an item that a later item with the key's present value supersedes."""
    last_results = {item.key: result for item, result in zip(items, results, strict=True)}
    return [
        "unchanged" if result == "exists" and last_results[item.key] == "unchanged" else result
        for item, result in zip(items, results, strict=True)
    ]


class _VersionSet:
    """Versions of keys, as hashes of 8 bytes. A set of Python would need a gigabyte for 10 million keys."""

    def __init__(self) -> None:
        self._buckets: defaultdict[int, array[int]] = defaultdict(partial(array, "q"))

    def add(self, key: str, version: str) -> None:
        digest = hash((key, version))
        self._buckets[digest % _BUCKETS].append(digest)

    def has(self, key: str, version: str | None) -> bool:
        digest = hash((key, version))
        return digest in self._buckets[digest % _BUCKETS]


def _until_key_repeats(items: Sequence[ImportItem]) -> Sequence[ImportItem]:
    """Return the first items that have different keys."""
    keys = set()
    for index, item in enumerate(items):
        if item.key in keys:
            return items[:index]
        keys.add(item.key)
    return items


def _build_put(item: ImportItem, *, if_absent: bool = False, if_match: str | None = None) -> Put:
    return Put(
        item.key, item.value, item.media_type, expires_at=item.expires_at, if_absent=if_absent, if_match=if_match
    )


def _is_same(item: ImportItem, value: Value) -> bool:
    """Return True if a key has the value, the media type and the expiry of an item."""
    if not _has_same_expiry(item, value) or parse_media_type(item.media_type.encode()) != value.media_type:
        return False
    return item.value == value.data or (value.is_json and _is_same_json(item.value, value.data))


def _has_same_expiry(item: ImportItem, value: Value) -> bool:
    """Return True if a key expires when an item does.

    Each import computes another time from a TTL. So a TTL counts as equal while the key has between half and twice as
    much time left: for an hour, from 30 minutes to 2 hours.
    """
    wanted_ms, stored_ms = to_unix_ms(item.expires_at), to_unix_ms(value.expires_at)
    if not item.has_ttl or wanted_ms is None or stored_ms is None:
        return wanted_ms == stored_ms

    longer_ms = max(wanted_ms, stored_ms) - 1000 * time.time()
    return abs(wanted_ms - stored_ms) <= max(longer_ms / 2, _TTL_PRECISION_MS)


def _is_same_json(first: bytes, second: bytes) -> bool:
    """Return True if two documents differ only in their layout and in the order of their members."""
    # Numbers stay bytes, or they would be rounded, and 1 would equal true.
    parse = partial(json.loads, parse_int=str.encode, parse_float=str.encode)
    try:
        return bool(parse(first) == parse(second))
    except ValueError, RecursionError:
        return False
