"""What a client learns from its own calls, so that its later reads never return something older."""

from collections import OrderedDict, UserString
from collections.abc import Sequence
from threading import RLock
from typing import Final

from kvcore.client._calls.batch_operations import Operation, Written
from kvcore.client._calls.retry import Steps
from kvcore.client._near_cache.requests import NearCache
from kvcore.client._per_process import PerProcess
from kvcore.client._values.arguments import to_str
from kvcore.errors import ConditionFailedError, KvcoreError, UnavailableError, ValueGoneError
from kvcore.wire.keys import ListedKey
from kvcore.wire.kv import Value

_INTERRUPTED: Final = UnavailableError("the call was interrupted", outcome="unknown")


class Tracker:
    """Reports the results of calls to the near cache, and remembers versions for a session.

    Every call that names the keys it writes runs through `track`: single writes, patches, batches, transactions,
    reverts, locks and restores. A deletion by prefix and an undo name no keys: see `NearCache.track_prefix`.
    A session remembers `max_keys` keys. For a client that is not a session, `max_keys` is 0.
    """

    def __init__(self, near_cache: NearCache | None = None, max_keys: int = 0) -> None:
        self.near_cache = near_cache
        self._max_keys = max_keys
        self._versions: OrderedDict[str, str] = OrderedDict()
        self._lock = PerProcess(RLock)  # reentrant, because a signal handler may use the client too

    def get_newest_version(self, key: str) -> str:
        """Return the newest version of a key that the session has seen, or an empty string."""
        return self._versions.get(key, "")

    def record_version(self, key: str, version: str | None) -> None:
        """Let the session remember a version, unless it knows a newer one."""
        if version and self._max_keys:
            with self._lock.get():
                self._versions[key] = max(version, self._versions.get(key, ""))
                self._versions.move_to_end(key)
                if len(self._versions) > self._max_keys:
                    self._versions.popitem(last=False)

    def track[T](self, operations: Sequence[Operation], steps: Steps[T], *, from_store: bool = True) -> Steps[T]:
        """Run operations, and record their results. A write that may have been applied invalidates its key.

        `steps` returns a list of results, or the result of the only operation. `from_store` applies to the reads.
        """
        near = self.near_cache
        if self._max_keys or (near and any(operation.key.startswith(near.prefixes) for operation in operations)):
            return self._run_and_record(operations, steps, from_store)
        return steps

    def _run_and_record[T](self, operations: Sequence[Operation], steps: Steps[T], from_store: bool) -> Steps[T]:
        """Run the steps. However they end, report a result for each operation to the session and the near cache."""
        results: Sequence[object] = [_INTERRUPTED] * len(operations)
        try:
            returned = yield from steps
            results = returned if isinstance(returned, list) else [returned]
            return returned  # noqa: TRY300 - `finally` needs the results
        except ValueGoneError as error:
            results = error.results or [error]
            raise
        except ConditionFailedError as error:  # the next read must see the version that has failed the condition
            results = [error] * len(operations)
            for failure in error.operations:
                self.record_version(failure.key, failure.version)
            raise
        except KvcoreError as error:
            results = [error] * len(operations)
            raise
        finally:
            for operation, result in zip(operations, results, strict=True):
                key = to_str("key", operation.key)
                self.record_version(key, _get_version(result))
                if self.near_cache and key.startswith(self.near_cache.prefixes):
                    self.near_cache.record_result(key, operation, result, from_store=from_store)


def _get_version(result: object) -> str | None:
    if isinstance(result, Written | Value | ListedKey | ConditionFailedError | ValueGoneError):
        return result.version

    # If the key is unchanged, `get` returns the version that the caller has passed as `if_none_match`.
    return to_str("if_none_match", result) if isinstance(result, str | UserString) else None
