"""`/admin/…`: settings and plugins of the node, the cache, the store, the queue and its dead letters."""

import asyncio
import logging
from collections import Counter
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from functools import lru_cache
from typing import Any, Final, get_args

import msgspec
from litestar import Controller
from litestar.connection import ASGIConnection
from litestar.handlers import BaseRouteHandler
from msgspec import Raw

from kvcore.backends.authenticator import UNRESTRICTED, Grant
from kvcore.backends.queue import Channel, DeadLetter, QueueStats
from kvcore.config import describe
from kvcore.config.settings import LimitSettings
from kvcore.errors import KvcoreError, UnavailableError, outcome_not_applied
from kvcore.http.bodies import Body
from kvcore.http.endpoint import endpoint
from kvcore.http.headers import check_json_headers, parse_read_headers, parse_write_headers
from kvcore.http.problems import problem_response
from kvcore.http.requests import AnyRequest, convert_many, decode_many
from kvcore.http.turns import Turns
from kvcore.model import JSON, Entry, Version, to_datetime, to_unix_ms
from kvcore.node.admin.operations import Administration
from kvcore.node.admin.scrub import is_scrubbing
from kvcore.node.instance import Node
from kvcore.node.logs import log_fields
from kvcore.node.writes.requests import RestoreStatus
from kvcore.registry import PluginRegistry
from kvcore.wire import admin as wire
from kvcore.wire.cluster import Cluster
from kvcore.wire.cursors import decode_cursor, encode_cursor
from kvcore.wire.decoding import json_decoder
from kvcore.wire.history import ErasedCount, ErasedPage, EraseQuery
from kvcore.wire.kv import Data, embed_value
from kvcore.wire.validation.entries import parse_embedded_value
from kvcore.wire.validation.errors import InvalidRequestError
from kvcore.wire.validation.strict_json import check_json

logger = logging.getLogger("kvcore.admin")

_DEADLINE_S: Final = 30.0
"""What a request with many steps may take beyond `limits.write_deadline_s`. Our NGINX waits longer than both."""


@asynccontextmanager
async def _deadline(node: Node) -> AsyncIterator[None]:
    """Limit the whole of a request. Each of its steps has a deadline too, but their sum has no limit."""
    deadline_s = _DEADLINE_S + node.settings.limits.write_deadline_s
    try:
        async with asyncio.timeout(deadline_s):
            yield
    except TimeoutError:
        raise UnavailableError(
            f"the request did not finish within {deadline_s:g} s: ask for less at once, or raise"
            " limits.write_deadline_s if a tier is slow or far away"
        ) from None


async def _check_headers(connection: ASGIConnection[Any, Any, Any, Any], _: BaseRouteHandler) -> None:
    """Refuse conditions, and bodies that are not JSON."""
    if connection.scope.get("method") == "GET":
        parse_read_headers(connection.scope["headers"])
    elif connection.scope.get("method") == "DELETE":  # it has no body
        parse_write_headers(connection.scope["headers"]).refuse_condition("a request to /admin")
    else:
        check_json_headers(connection.scope["headers"], "a request to /admin")


@lru_cache(maxsize=1)  # describing the settings blocks other requests for 10 ms
def _describe_settings(plugins: PluginRegistry) -> dict[str, tuple[str, str]]:
    return {setting.path: (setting.description, setting.agreement) for setting in describe(plugins)}


class AdminController(Controller):
    """What all routes below `/admin/` have in common."""

    tags = ("administration",)
    guards = (_check_headers,)


class NodeController(AdminController):
    """The settings and plugins of the node."""

    @endpoint("GET", "/admin/config", operation_id="getConfig", access="admin")
    async def get_config(self, node: Node, plugins: PluginRegistry) -> wire.NodeSettings:
        """Return all settings of this node.

        Each has its description, its value and where the value comes from. The values of secrets are hidden.
        """
        sources = node.resolved.sources
        descriptions = _describe_settings(plugins)
        settings = [
            wire.Setting(path, value, sources.get(path, "default"), *descriptions.get(path, ("", "")))
            for path, value in node.resolved.flatten().items()
        ]
        return wire.NodeSettings(settings, node.tag, node.reporter.address)

    @endpoint("GET", "/admin/plugins", operation_id="getPlugins", access="admin")
    async def get_plugins(self, plugins: PluginRegistry) -> wire.Plugins:
        """Return the installed plugins and their backends."""
        return wire.Plugins(plugins.listing())


class ClusterController(AdminController):
    """The state of the whole cluster."""

    @endpoint("GET", "/admin/cluster", operation_id="getCluster", access="admin")
    async def get_cluster(self, node: Node) -> Data[Cluster]:
        """Return every node, worker and server with its role, version and health.

        Any node can respond, also while a tier is down. The status is 200 even if the cluster is unhealthy.
        """
        return Data(await node.cluster.read())


class MaintenanceController(AdminController):
    """Maintenance of the cache and the store."""

    @endpoint("POST", "/admin/cache/clear", operation_id="clearCache", access="admin")
    async def clear_cache(self, data: wire.Nothing, administration: Administration, grant: Grant) -> wire.Cleared:
        """Clear the cache for all nodes that share it."""
        with audit_log(grant, "clear the cache"):
            await administration.clear_cache()
        return wire.Cleared("cleared")

    @endpoint("POST", "/admin/purge", operation_id="purgeStore", access="admin")
    async def purge_store(self, data: wire.Nothing, node: Node, grant: Grant) -> Data[wire.Purged]:
        """Remove expired values and old tombstones from the store.

        Nodes do this automatically. A deleted or expired key leaves a tombstone, which is kept for up to
        `store.retention_s`. Each request removes a limited number: continue while there are `more`.
        """
        with audit_log(grant, "purge the store") as audit:
            purged = await node.retention.purge()
            audit.result = f"{purged.removed} removed"
        return Data(wire.Purged(purged.removed, purged.more))

    @endpoint("DELETE", "/admin/history", operation_id="eraseHistory", access="admin")
    async def erase_history(
        self, query: EraseQuery, node: Node, administration: Administration, turns: Turns, grant: Grant
    ) -> ErasedPage:
        """Erase the versions of a key or prefix, and the values that deletions keep of it.

        The current values stay. Continue until `cursor` is null. Repeating a request is safe.
        """
        if (query.key is None) == (query.prefix is None):
            raise InvalidRequestError("there must be either key or prefix")

        # The cursor has a digest of these parameters, so it cannot continue the erasure of another key or prefix.
        options = msgspec.json.encode((query.key, query.prefix))
        async with turns.deletion(), _deadline(node):
            with audit_log(grant, "erase history") as audit:
                after = None if query.cursor is None else decode_cursor("", query.cursor, options)
                erased = 0
                if not is_scrubbing(after):
                    text = query.key or query.prefix or ""
                    erased, after = await node.service.eraser.erase(text, is_prefix=query.key is None, after=after)
                if after is None or is_scrubbing(after):
                    after = await administration.scrub_store(after)
                audit.result = f"{erased} erased"

        cursor = encode_cursor("", after, options) if after else after
        return ErasedPage(ErasedCount(erased), cursor)

    @endpoint("POST", "/admin/restore", operation_id="restoreEntries", access="admin")
    async def restore_entries(self, body: Body[wire.RestoreRequest], node: Node, grant: Grant) -> wire.RestoreResults:
        """Restore keys with their old versions.

        The store keeps what is newer. Repeating the request is safe.
        """
        async with body.parse_many(_parse_entries) as entries, _deadline(node):
            with audit_log(grant, "restore entries") as audit:
                statuses = await node.service.restore(entries, caller=grant.name)
                results = list(map(_restore_result, entries, statuses, strict=True))
                audit.result = _summarize(results)
        return wire.RestoreResults(results)


class QueueController(AdminController):
    """The state of the queue."""

    @endpoint("GET", "/admin/queue", operation_id="getQueueStats", access="admin")
    async def get_queue_stats(self, administration: Administration) -> Data[wire.QueueStats]:
        """Return the numbers of messages, workers and dead letters."""
        return Data(_queue_stats(await administration.queue_stats()))

    @endpoint("GET", "/admin/queue/lag", operation_id="measureLag", access="admin")
    async def measure_lag(self, administration: Administration) -> Data[wire.Lag]:
        """Measure how long a write takes through the queue to the store.

        The node sends a probe, which changes nothing. The response is 503 if the probe does not arrive within 5
        seconds.
        """
        return Data(wire.Lag(round(await administration.lag_s(), 6)))


class DeadLetterController(AdminController):
    """The writes that the store rejected."""

    @endpoint("GET", "/admin/dead-letters", operation_id="listDeadLetters", access="admin")
    async def list_dead_letters(
        self, request: AnyRequest, query: wire.DeadLettersQuery, node: Node, administration: Administration
    ) -> Data[list[wire.DeadLetter]]:
        """List the writes that the store rejected, oldest first."""
        if request.scope["raw_path"].startswith(b"/admin/dead-letters/"):  # an id of only slashes is routed here
            raise _dead_letter_not_found()
        with outcome_not_applied():
            async with _deadline(node):
                letters = await administration.dead_letters(query.limit)
        return Data([_dead_letter(letter, with_value=False) for letter in letters])

    @endpoint("GET", "/admin/dead-letters/{id:path}", operation_id="getDeadLetter", access="admin")
    async def get_dead_letter(self, path: wire.DeadLetterPath, administration: Administration) -> Data[wire.DeadLetter]:
        """Return a dead letter with its value."""
        letter = await administration.dead_letter(path.id)
        if letter is None:
            raise _dead_letter_not_found()
        return Data(_dead_letter(letter, with_value=True))

    @endpoint("POST", "/admin/dead-letters/replay", operation_id="replayDeadLetters", access="admin")
    async def replay_dead_letters(
        self, data: wire.ReplayRequest, node: Node, administration: Administration, grant: Grant
    ) -> Data[wire.Replayed]:
        """Write dead letters again, and report the result of each.

        They do not replace newer writes. Without `force`, a dead letter that could bring back a deleted key is skipped.
        A dead letter that is not stored stays, and moves to the end of the list. A request works for about 8 seconds:
        continue while there are `remaining` ids.
        """
        with audit_log(grant, "replay dead letters") as audit:
            async with _deadline(node):
                result = await administration.replay(data.ids, node.service, caller=grant.name, force=data.force)
            audit.result = f"{result.replayed} of {len(data.ids)}"
        return Data(result)

    @endpoint("POST", "/admin/dead-letters/discard", operation_id="discardDeadLetters", access="admin")
    async def discard_dead_letters(
        self, data: wire.DeadLetterSelection, administration: Administration, grant: Grant
    ) -> Data[wire.Discarded]:
        """Delete dead letters."""
        with audit_log(grant, "discard dead letters") as audit:
            count = await administration.discard(data.ids)
            audit.result = f"{count} of {len(data.ids)}"
        return Data(wire.Discarded(count))


# --- the audit log ----------------------------------------------------------------------------------------------------


class _AuditRecord:
    """The result of an operation, for the log."""

    result = "done"


@contextmanager
def audit_log(grant: Grant, action: str) -> Iterator[_AuditRecord]:
    """Log who asked for a change, and its result or error."""
    audit = _AuditRecord()
    try:
        yield audit
    except BaseException as error:  # also a cancellation; raised again
        name = type(error).__name__
        audit.result = f"{name}: {error}" if isinstance(error, KvcoreError) else name
        raise
    finally:
        if grant is UNRESTRICTED:
            logger.info("a client has asked to %s: %s", action, audit.result)
        else:
            logger.info("%r has asked to %s: %s", grant.name, action, audit.result, extra=log_fields(token=grant.name))


# --- converting responses ---------------------------------------------------------------------------------------------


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
    mutation = letter.mutation
    entry = mutation.entry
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


def _parse_entries(body: bytes, limits: LimitSettings) -> dict[str, Entry]:
    items = decode_many(body, json_decoder(wire.RestoreRequest), limits).entries
    entries = convert_many("entries", items, _parse_entry, unique_keys=True)
    return {item.key: entry for item, entry in zip(items, entries, strict=True)}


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
