"""The history of a key, and the undo of a deletion by prefix."""

from collections.abc import Callable

from kvcore.client._calls.batch_operations import Get, Put, Written, encode_json
from kvcore.client._calls.responses import json_parser, naming_key
from kvcore.client._calls.retry import Call, Steps
from kvcore.client._operations.one_key import OneKeyOperations, parse_value
from kvcore.client._operations.writes import build_write, parse_written, resolve_idempotency_key
from kvcore.client._values.arguments import build_query, to_int, to_key, to_str
from kvcore.errors import RequestError
from kvcore.model import JSON, is_version
from kvcore.wire.history import Deletion, DeletionPage, KeyHistory, SkippedKey, UndoCounts, UndoPage
from kvcore.wire.kv import Data, Value


class HistoryOperations(OneKeyOperations):
    """The operations on earlier versions."""

    def deletions(self, limit: int = 100) -> Steps[list[Deletion]]:
        """Return up to `limit` deletions by prefix that can be undone and that the token may read, newest first."""
        limit = to_int("limit", limit)

        cursor = None
        found: list[Deletion] = []
        while len(found) < limit:
            call = Call(method="GET", target=f"/deletions{build_query(cursor=cursor)}", parse=json_parser(DeletionPage))
            page = yield from self._retrier.run(call)
            found += page.items

            cursor = page.cursor
            if cursor is None:
                break

        return found[:limit]

    def keeps_deletions(self) -> Steps[bool]:
        """Return False if the node keeps no deletions by prefix, because of `history.undo_s` or its store."""
        call = Call(method="GET", target="/deletions?limit=1", parse=json_parser(DeletionPage))
        return (yield from self._retrier.run(call)).enabled

    def deletion(self, deletion_id: str) -> Steps[Deletion]:
        """Return a deletion by prefix.

        Raises:
            NotInHistoryError: the deletion does not exist, has expired, or was erased.
        """
        target = f"/deletions/{_check_deletion_id(deletion_id)}"
        call = Call(method="GET", target=target, parse=json_parser(Data[Deletion]))
        return (yield from self._retrier.run(call)).data

    def undo(
        self, deletion_id: str, *, dry_run: bool = False, progress: Callable[[int], object] | None = None
    ) -> Steps[UndoCounts]:
        """Restore the keys of a deletion by prefix, with their media types and expiry times.

        Keys that were written since, have expired, or are refused by the node are in `skipped_keys`. `dry_run` returns
        the same result, and writes nothing. The client calls `progress` with the number of handled keys after each
        request. If this fails, call it again.

        Raises:
            NotInHistoryError: the deletion does not exist, has expired, or was erased.
        """
        steps = self._undo(_check_deletion_id(deletion_id), bool(dry_run), progress)
        return steps if self._near_cache is None else self._near_cache.track_prefix("", steps, is_undo=True)

    def _undo(self, deletion_id: str, dry_run: bool, progress: Callable[[int], object] | None) -> Steps[UndoCounts]:
        cursor = None
        restored = already_restored = skipped = refused = 0
        skipped_keys: list[SkippedKey] = []

        while True:
            call = Call(
                method="POST",
                target="/undo",
                headers={"Content-Type": JSON},
                body=encode_json(deletion_id, {"id": deletion_id, "cursor": cursor, "dry_run": dry_run}),
                is_write=not dry_run,
                parse=json_parser(UndoPage),
            )
            page = yield from self._retrier.run_part(call, is_first=cursor is None)

            restored += page.data.restored
            already_restored += page.data.already_restored
            skipped += page.data.skipped
            refused += page.data.refused
            skipped_keys += page.data.skipped_keys

            if progress:
                progress(restored + already_restored + skipped)

            cursor = page.cursor
            if cursor is None:
                return UndoCounts(
                    restored=restored,
                    already_restored=already_restored,
                    skipped=skipped,
                    refused=refused,
                    skipped_keys=skipped_keys,
                )

    def history(self, key: str) -> Steps[KeyHistory]:
        """Return the versions of a key with their times and authors, newest first. Deletes are versions too.

        Only keys under the node's setting `history.prefixes` keep earlier versions. `enabled` is True for them.
        """
        key = to_key(key)
        call = Call(method="GET", target=f"/history{build_query(key=key)}", parse=json_parser(KeyHistory))
        return self._tracker.track([Get(key)], self._retrier.run(call))

    def get_version(self, key: str, version: str) -> Steps[Value | None]:
        """Return the value that a key had in a version, or None if that version is a delete.

        Raises:
            NotInHistoryError: the key never had this version, or it is no longer kept.
        """
        target = f"/history/value{build_query(key=to_key(key), version=to_str('version', version))}"
        return self._retrier.run(Call(method="GET", target=target, parse=parse_value))

    def revert(
        self,
        key: str,
        version: str,
        *,
        if_match: str | None = None,
        if_absent: bool = False,
        idempotency_key: str | bool = True,
    ) -> Steps[Written]:
        """Write a version of a key again, as a new version. A value that had a TTL gets the same TTL, from now.

        Reverting to a delete deletes the key. The other parameters are those of `merge`.

        Raises:
            NotInHistoryError: the key never had this version, or it is no longer kept.
            ConditionFailedError: the key has another version than `if_match`.
        """
        key = to_key(key)
        body = encode_json(key, {"key": key, "version": to_str("version", version)})

        # A revert needs an idempotency key, because its first attempt can push `version` out of the history.
        effective_key = resolve_idempotency_key(idempotency_key, is_needed=True)
        parse = naming_key(parse_written, key)
        call = build_write("POST", "/history/revert", parse, body, effective_key, if_match, if_absent)
        return self._tracker.track([Put(key, None)], self._retrier.run(call))


def _check_deletion_id(deletion_id: str) -> str:
    deletion_id = to_str("deletion_id", deletion_id)
    if not is_version(deletion_id):  # other text, such as "..", could name another path
        raise RequestError(f"{deletion_id!r} is not the id of a deletion, which has 24 hex digits")
    return deletion_id
