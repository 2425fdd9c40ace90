"""`/admin/…`: settings and plugins of the node, the cache, the store, the queue and its dead letters."""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Final, TypeVar, get_args

import msgspec
from litestar import get, post
from litestar.handlers import HTTPRouteHandler
from litestar.types import ASGIApp
from msgspec import Raw

from kvcore.backends import Channel, DeadLetter, QueueStats
from kvcore.config.settings import LimitSettings
from kvcore.errors import KvcoreError
from kvcore.http.auth import get_grant
from kvcore.http.headers import check_json_headers, parse_read_headers
from kvcore.http.large_bodies import BodyParser
from kvcore.http.openapi import describe_operation
from kvcore.http.problems import InvalidRequestError, problem_response
from kvcore.http.requests import (
    AnyRequest,
    check_json,
    parse_json,
    parse_many,
    parse_path_suffix,
    parse_query,
    read_body,
)
from kvcore.http.responses import NO_STORE, json_response
from kvcore.http.routes.entries import parse_embedded_value, to_datetime, to_unix_ms
from kvcore.model import JSON, PRESENT, ZERO, Entry, Version
from kvcore.node.admin import Administration
from kvcore.node.runtime import Node
from kvcore.node.service import KeyValueService, RestoreStatus
from kvcore.plugins import PluginRegistry
from kvcore.wire import admin as wire
from kvcore.wire.kv import Data, NoQuery, embed_value

__all__ = ("admin_handlers",)

logger = logging.getLogger("kvcore.admin")

Q = TypeVar("Q", bound=msgspec.Struct)

TAGS: Final = ["administration"]

_DEAD_LETTERS_PATH: Final = "/admin/dead-letters"
_DEAD_LETTER_PREFIX: Final = f"{_DEAD_LETTERS_PATH}/"
_EMPTY_DECODER: Final = msgspec.json.Decoder(wire.Nothing)
_ENTRIES_DECODER: Final = msgspec.json.Decoder(wire.RestoreRequest)
_IDS_DECODER: Final = msgspec.json.Decoder(wire.DeadLetterSelection)


def admin_handlers(node: Node, plugins: PluginRegistry) -> list[HTTPRouteHandler]:
    """Return the handlers of `/admin/…`."""
    administration, max_body_bytes = node.administration, node.settings.limits.batch_bytes
    return [
        *_node_handlers(node, plugins),
        *_maintenance_handlers(administration, max_body_bytes),
        *_queue_handlers(administration),
        *_dead_letter_handlers(administration, max_body_bytes),
        *_restore_handlers(node.service, node.settings.limits),
    ]


def _node_handlers(node: Node, plugins: PluginRegistry) -> list[HTTPRouteHandler]:
    @get(
        "/admin/config",
        operation_class=describe_operation({200: Data[list[wire.Setting]]}),
        operation_id="getConfig",
        tags=TAGS,
    )
    async def get_config(request: AnyRequest) -> ASGIApp:
        """Return all settings.

        Each has its value and where the value comes from. The values of secrets are hidden.
        """
        _parse_admin_query(request, NoQuery)
        sources = node.resolved.sources
        settings = [
            wire.Setting(path, value, sources.get(path, "default")) for path, value in node.resolved.flatten().items()
        ]
        return json_response(Data(settings), NO_STORE)

    @get(
        "/admin/plugins", operation_class=describe_operation({200: wire.Plugins}), operation_id="getPlugins", tags=TAGS
    )
    async def get_plugins(request: AnyRequest) -> ASGIApp:
        """Return the installed plugins and their backends."""
        _parse_admin_query(request, NoQuery)
        return json_response(wire.Plugins(plugins.listing(), plugins.broken), NO_STORE)

    return [get_config, get_plugins]


def _maintenance_handlers(administration: Administration, max_body_bytes: int) -> list[HTTPRouteHandler]:
    @post(
        "/admin/cache/clear",
        status_code=200,
        operation_class=describe_operation({200: wire.Cleared}, body=wire.Nothing),
        operation_id="clearCache",
        tags=TAGS,
    )
    async def clear_cache(request: AnyRequest) -> ASGIApp:
        """Clear the cache for all nodes that share it."""
        parse_json(await _read_admin_body(request, max_body_bytes), _EMPTY_DECODER)
        with _audit_log(request, "clear the cache"):
            await administration.clear_cache()
        return json_response(wire.Cleared(), NO_STORE)

    @post(
        "/admin/purge",
        status_code=200,
        operation_class=describe_operation({200: Data[wire.Purged]}, body=wire.Nothing),
        operation_id="purgeStore",
        tags=TAGS,
    )
    async def purge_store(request: AnyRequest) -> ASGIApp:
        """Remove expired values and old tombstones from the store.

        Nodes do this automatically. A deleted or expired key leaves a tombstone, which is kept for
        `store.tombstone_retention_s`. Each request removes a limited number: continue while there are `more`.
        """
        parse_json(await _read_admin_body(request, max_body_bytes), _EMPTY_DECODER)
        with _audit_log(request, "purge the store") as audit:
            purged = await administration.purge()
            audit.result = f"{purged.removed} removed"
        return json_response(Data(wire.Purged(purged.removed, purged.more)), NO_STORE)

    return [clear_cache, purge_store]


def _queue_handlers(administration: Administration) -> list[HTTPRouteHandler]:
    @get(
        "/admin/queue",
        operation_class=describe_operation({200: Data[wire.QueueStats]}),
        operation_id="getQueueStats",
        tags=TAGS,
    )
    async def get_queue_stats(request: AnyRequest) -> ASGIApp:
        """Return the numbers of messages, workers and dead letters."""
        _parse_admin_query(request, NoQuery)
        return json_response(Data(_queue_stats(await administration.queue_stats())), NO_STORE)

    @get(
        "/admin/queue/lag",
        operation_class=describe_operation({200: Data[wire.Lag]}),
        operation_id="measureLag",
        tags=TAGS,
    )
    async def measure_lag(request: AnyRequest) -> ASGIApp:
        """Measure how long a write takes through the queue to the store.

        The node sends a probe, which changes nothing. The response is 503 if the probe does not arrive within 5 seconds.
        """
        _parse_admin_query(request, NoQuery)
        return json_response(Data(wire.Lag(round(await administration.lag_s(), 6))), NO_STORE)

    return [get_queue_stats, measure_lag]


def _dead_letter_handlers(administration: Administration, max_body_bytes: int) -> list[HTTPRouteHandler]:
    @get(
        _DEAD_LETTERS_PATH,
        operation_class=describe_operation({200: Data[list[wire.DeadLetter]]}, query=wire.DeadLettersQuery),
        operation_id="listDeadLetters",
        tags=TAGS,
    )
    async def list_dead_letters(request: AnyRequest) -> ASGIApp:
        """List the writes that the store rejected, oldest first."""
        query = _parse_admin_query(request, wire.DeadLettersQuery)
        if request.scope["raw_path"].startswith(_DEAD_LETTER_PREFIX.encode()):  # an id that has only slashes
            raise _dead_letter_not_found()
        letters = await administration.dead_letters(query.limit)
        return json_response(Data([_dead_letter(letter, with_value=False) for letter in letters]), NO_STORE)

    @get(
        _DEAD_LETTER_PREFIX + "{id:path}",
        operation_class=describe_operation({200: Data[wire.DeadLetter]}, path=wire.DeadLetterPath),
        operation_id="getDeadLetter",
        tags=TAGS,
    )
    async def get_dead_letter(request: AnyRequest) -> ASGIApp:
        """Return a dead letter with its value."""
        id = parse_path_suffix(request.scope["raw_path"], _DEAD_LETTER_PREFIX.encode())  # noqa: A001 - its name in the API
        _parse_admin_query(request, NoQuery)
        letter = await administration.dead_letter(id)
        if letter is None:
            raise _dead_letter_not_found()
        return json_response(Data(_dead_letter(letter, with_value=True)), NO_STORE)

    @post(
        f"{_DEAD_LETTERS_PATH}/replay",
        status_code=200,
        operation_class=describe_operation({200: Data[wire.Replayed]}, body=wire.DeadLetterSelection),
        operation_id="replayDeadLetters",
        tags=TAGS,
    )
    async def replay_dead_letters(request: AnyRequest) -> ASGIApp:
        """Put dead letters back on the queue.

        They do not replace newer writes.
        """
        ids = parse_json(await _read_admin_body(request, max_body_bytes), _IDS_DECODER).ids
        with _audit_log(request, "replay dead letters") as audit:
            count = await administration.replay(ids)
            audit.result = f"{count} of {len(ids)}"
        return json_response(Data(wire.Replayed(count)), NO_STORE)

    @post(
        f"{_DEAD_LETTERS_PATH}/discard",
        status_code=200,
        operation_class=describe_operation({200: Data[wire.Discarded]}, body=wire.DeadLetterSelection),
        operation_id="discardDeadLetters",
        tags=TAGS,
    )
    async def discard_dead_letters(request: AnyRequest) -> ASGIApp:
        """Delete dead letters."""
        ids = parse_json(await _read_admin_body(request, max_body_bytes), _IDS_DECODER).ids
        with _audit_log(request, "discard dead letters") as audit:
            count = await administration.discard(ids)
            audit.result = f"{count} of {len(ids)}"
        return json_response(Data(wire.Discarded(count)), NO_STORE)

    return [list_dead_letters, get_dead_letter, replay_dead_letters, discard_dead_letters]


def _restore_handlers(service: KeyValueService, limits: LimitSettings) -> list[HTTPRouteHandler]:
    """Return the handler of `/admin/restore`."""
    parse_body = BodyParser(lambda body: parse_many(body, _ENTRIES_DECODER, limits, _parse_entry))

    @post(
        "/admin/restore",
        status_code=200,
        operation_class=describe_operation({200: wire.RestoreResults}, body=wire.RestoreRequest),
        operation_id="restoreEntries",
        tags=TAGS,
    )
    async def restore_entries(request: AnyRequest) -> ASGIApp:
        """Restore keys with their old versions.

        The store keeps what is newer. Repeating the request is safe.
        """
        entries = await parse_body(await _read_admin_body(request, limits.batch_bytes))
        with _audit_log(request, "restore entries") as audit:
            results = list(map(_restore_result, entries, await service.restore(entries)))
            audit.result = _summarize(results)
        return json_response(wire.RestoreResults(results), NO_STORE)

    return [restore_entries]


# --- reading and logging requests -------------------------------------------------------------------------------------


def _parse_admin_query(request: AnyRequest, schema: type[Q]) -> Q:
    """Return the query of a GET request.

    Raises:
        InvalidRequestError: there is an invalid parameter, or a condition.
    """
    parse_read_headers(request.scope["headers"])
    return parse_query(request.scope["query_string"], schema)


async def _read_admin_body(request: AnyRequest, limit_bytes: int) -> bytes:
    """Return the body of a POST request.

    Raises:
        InvalidRequestError: the body is not JSON, or there is a query or a condition.
    """
    parse_query(request.scope["query_string"], NoQuery)
    check_json_headers(request.scope["headers"], "a request to /admin")
    return await read_body(request.receive, request.scope["headers"], limit_bytes)


class _AuditRecord:
    """The result of an operation, for the log."""

    result = "done"


@contextmanager
def _audit_log(request: AnyRequest, action: str) -> Iterator[_AuditRecord]:
    """Log who asked for a change, and its result or error."""
    audit = _AuditRecord()
    try:
        yield audit
    except BaseException as error:  # also a cancellation; raised again
        name = type(error).__name__
        audit.result = f"{name}: {error}" if isinstance(error, KvcoreError) else name
        raise
    finally:
        logger.info("%r has asked to %s: %s", get_grant(request.scope).name, action, audit.result)


# --- converting responses -----------------------------------------------------------------------------------------------


def _dead_letter_not_found() -> InvalidRequestError:
    return InvalidRequestError("the queue lists no dead letter with this id", problem="no-such-dead-letter")


def _queue_stats(stats: QueueStats) -> wire.QueueStats:
    unacked = stats.unacked or {}
    channels: dict[str, wire.Channel] = {
        channel: wire.Channel(stats.waiting.get(channel), unacked.get(channel), stats.consumers.get(channel))
        for channel in get_args(Channel)
    }
    return wire.QueueStats(channels, stats.dead_letters)


def _dead_letter(letter: DeadLetter, *, with_value: bool) -> wire.DeadLetter:
    mutation, entry = letter.mutation, letter.mutation.entry
    is_put = entry.value is not None
    value = embed_value(entry.value or b"", as_json=_is_valid_json(entry)) if with_value and is_put else {}
    return wire.DeadLetter(
        id=letter.id,
        key=mutation.key,
        op="put" if is_put else "delete",
        version=entry.version,
        reason=letter.reason,
        size_bytes=len(entry.value or b""),
        media_type=entry.media_type if is_put else None,
        expires_at=to_datetime(entry.expires_at_ms),
        condition=_format_condition(mutation.expected),
        **value,
    )


def _is_valid_json(entry: Entry) -> bool:
    """Return True if a value is what its media type says. Other programs can put messages on the queue too."""
    if entry.media_type != JSON:
        return False
    try:
        check_json(entry.value or b"")
    except InvalidRequestError:
        return False
    return True


def _format_condition(expected: Version | None) -> str | None:
    """Return the condition of a mutation as a header."""
    if expected is None:
        return None
    if expected == ZERO:
        return "If-None-Match: *"
    return "If-Match: *" if expected == PRESENT else f'If-Match: "{expected}"'


def _parse_entry(entry: wire.RestoreEntry) -> Entry:
    value, media_type = parse_embedded_value(entry, entry.media_type)
    return Entry(Version(entry.version), value, media_type, to_unix_ms(entry.expires_at))


def _restore_result(key: str, status: RestoreStatus | KvcoreError) -> wire.RestoreResult:
    if isinstance(status, KvcoreError):
        response = problem_response(status)
        return wire.RestoreResult(status=response.status, key=key, problem=Raw(response.body))
    return wire.RestoreResult(status=200, key=key, version=status.version, detail=status.status)


def _summarize(results: Sequence[wire.RestoreResult]) -> str:
    counts = Counter(result.detail or "failed" for result in results)
    return ", ".join(f"{count} {detail}" for detail, count in counts.items())
