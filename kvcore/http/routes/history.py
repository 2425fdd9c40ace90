"""`/history`, `/deletions` and `/undo`: the versions of a key, and deletions by prefix that can be undone."""

import re
from typing import Final

from litestar import Controller

from kvcore.backends.authenticator import UNRESTRICTED, Grant
from kvcore.backends.operations import ReadResult
from kvcore.errors import NotInHistoryError, outcome_unknown_if
from kvcore.http.auth import set_request_key
from kvcore.http.bodies import Body
from kvcore.http.endpoint import endpoint
from kvcore.http.headers import check_json_headers, check_json_type, parse_read_headers, parse_write_headers
from kvcore.http.requests import AnyRequest
from kvcore.http.responses import Response
from kvcore.http.routes.kv import build_read_response
from kvcore.http.turns import Turns
from kvcore.http.writes import build_write_response
from kvcore.model import Version, to_datetime, version_ms
from kvcore.node.commits.history_rows import DeletionRecord, VersionRecord
from kvcore.node.service import KeyValueService
from kvcore.wire import history as wire
from kvcore.wire.cursors import decode_cursor, encode_cursor
from kvcore.wire.kv import Data, WriteConditions, WriteResponse

_DELETION_ID: Final = re.compile("[0-9a-f]{24}")


class HistoryController(Controller):
    """The versions of a key, and recent deletions by prefix."""

    tags = ("history",)

    @endpoint("GET", "/history", operation_id="listVersions", access="token")
    async def list_versions(
        self, request: AnyRequest, query: wire.HistoryQuery, service: KeyValueService, turns: Turns, grant: Grant
    ) -> wire.KeyHistory:
        """List the versions of a key, newest first.

        Keys under `history.prefixes` keep their versions, including deletes. Other keys have only their stored value.
        """
        _check_read(request, grant, query.key)
        async with turns.listing(keys=1):
            records = await service.versions.list(query.key)
        versions = [_build_version(record, grant) for record in records]
        return wire.KeyHistory(versions, service.versions.are_kept(query.key))

    @endpoint("GET", "/history/value", operation_id="getVersion", access="token", responses={200: bytes})
    async def get_version(
        self, request: AnyRequest, query: wire.VersionQuery, service: KeyValueService, turns: Turns, grant: Grant
    ) -> Response:
        """Read a version of a key.

        The response has the media type of that version. If the version is a delete, the problem is `key-not-found`.
        The example reads the version that the example of `POST /admin/restore` writes.
        """
        _check_read(request, grant, query.key)
        async with turns.listing(keys=1):
            entry = await service.versions.read(query.key, query.version)
        return build_read_response(ReadResult(entry, "bypass"), is_raw=True)

    @endpoint(
        "POST",
        "/history/revert",
        operation_id="revertKey",
        access="token",
        headers=WriteConditions,
        responses={200: WriteResponse, 201: WriteResponse},
    )
    async def revert_key(
        self, request: AnyRequest, body: Body[wire.VersionQuery], service: KeyValueService, turns: Turns, grant: Grant
    ) -> Response:
        """Write a version of a key again.

        This is a new write, with a new version. A value that had a TTL gets the same TTL, from now. The token needs the
        scopes `read` and `write`. An `Idempotency-Key` needs no condition here. The example uses the version that
        the example of `POST /admin/restore` writes.
        """
        headers = parse_write_headers(request.scope["headers"])
        check_json_type(headers.content_type)
        grant.check_scope("write")

        data = await body.parse()
        set_request_key(request.scope, data.key)
        grant.check("read", data.key)
        grant.check("write", data.key)

        async with turns.deletion():
            result = await service.revert(
                data.key,
                data.version,
                condition=headers.condition,
                idempotency_key=headers.idempotency_key,
                caller=grant.name,
            )

        return build_write_response(data.key, headers.condition, result, is_put=True)

    @endpoint("GET", "/deletions", operation_id="listDeletions", access="token")
    async def list_deletions(
        self, request: AnyRequest, query: wire.DeletionsQuery, service: KeyValueService, turns: Turns, grant: Grant
    ) -> wire.DeletionPage:
        """List the deletions by prefix that can be undone, newest first.

        The token sees the deletions whose prefix it may read. A page can be empty. Continue until `cursor` is null.
        """
        # This only refuses headers that a read must not have.
        parse_read_headers(request.scope["headers"])
        grant.check_scope("read")

        before = None if query.cursor is None else decode_cursor("", query.cursor)
        async with turns.listing(query.limit):
            found, next_before = await service.deletions.list(before, query.limit)

        items = [
            _build_deletion(deletion_id, record, grant)
            for deletion_id, record in found
            if record.prefix.startswith(grant.prefixes)
        ]
        cursor = encode_cursor("", next_before) if next_before else None
        return wire.DeletionPage(items, cursor, service.deletions.are_kept)

    @endpoint("GET", "/deletions/{id:path}", operation_id="getDeletion", access="token")
    async def get_deletion(
        self, request: AnyRequest, path: wire.DeletionPath, service: KeyValueService, turns: Turns, grant: Grant
    ) -> Data[wire.Deletion]:
        """Return a deletion by prefix.

        The token must be allowed to read or write its prefix.
        """
        parse_read_headers(request.scope["headers"])
        _check_deletion_id(path.id)

        async with turns.listing(keys=1):
            record = await service.deletions.get(path.id)
        # Either scope is enough, so check the prefix with a scope that the token has.
        grant.check("read" if "read" in grant.scopes else "write", record.prefix)
        return Data(_build_deletion(Version(path.id), record, grant))

    @endpoint("POST", "/undo", operation_id="undoDeletion", access="token")
    async def undo_deletion(
        self, request: AnyRequest, body: Body[wire.UndoRequest], service: KeyValueService, turns: Turns, grant: Grant
    ) -> wire.UndoPage:
        """Bring back the keys of a deletion by prefix.

        Each request brings back one page, with the media types and expiry times that the keys had. Continue until
        `cursor` is null. Keys that were written since are skipped. Repeating a request is safe. Take `id` from
        `GET /deletions`.
        """
        check_json_headers(request.scope["headers"], "an undo")
        grant.check_scope("write")

        data = await body.parse()
        _check_deletion_id(data.id)  # the pattern of the schema allows a final line break
        after = None if data.cursor is None else decode_cursor("", data.cursor, data.id.encode())

        async with turns.deletion():
            # An earlier page may have restored keys. An error must then not say that nothing was changed.
            follows_applied_page = after is not None and not data.dry_run
            with outcome_unknown_if(follows_applied_page):
                record = await service.deletions.get(data.id)
                grant.check_prefix_write(record.prefix)
            result = await service.undo(data.id, after=after, dry_run=data.dry_run, caller=grant.name)

        counts = wire.UndoCounts(
            restored=result.undone,
            already_restored=result.already_undone,
            skipped=len(result.skipped),
            refused=sum(key.reason == "refused" for key in result.skipped),
            skipped_keys=result.skipped if "read" in grant.scopes else [],
        )
        cursor = encode_cursor("", result.after, data.id.encode()) if result.after else result.after
        return wire.UndoPage(counts, cursor)


def _check_read(request: AnyRequest, grant: Grant, key: str) -> None:
    parse_read_headers(request.scope["headers"])
    set_request_key(request.scope, key)
    grant.check("read", key)


def _check_deletion_id(text: str) -> None:
    if not _DELETION_ID.fullmatch(text):
        raise NotInHistoryError("the id of a deletion has 24 hex digits")


def _name_author(author: str, grant: Grant) -> str:
    """Return "" for a client of a node without tokens. On a node with tokens, "anybody" may be the name of a token."""
    return "" if grant is UNRESTRICTED and author == grant.name else author


def _build_version(record: VersionRecord, grant: Grant) -> wire.KeptVersion:
    return wire.KeptVersion(
        version=record.version,
        time=to_datetime(record.at_ms),
        author=record.author and _name_author(record.author, grant),
        deleted=record.is_delete,
        size_bytes=record.size_bytes,
        media_type=record.media_type,
        expires_at=to_datetime(record.expires_at_ms),
    )


def _build_deletion(deletion_id: Version, record: DeletionRecord, grant: Grant) -> wire.Deletion:
    return wire.Deletion(
        id=deletion_id,
        prefix=record.prefix,
        author=_name_author(record.author, grant),
        own=record.author == grant.name,
        time=to_datetime(version_ms(deletion_id)),
        expires_at=to_datetime(record.expires_at_ms),
        keys=record.keys,
        restored=record.undone_keys,
        size_bytes=record.size_bytes,
        complete=record.is_complete,
    )
