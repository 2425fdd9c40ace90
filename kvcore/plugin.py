"""Everything that a plugin needs from kvcore. A plugin imports only this module and `kvcore.client`.

Every process loads every installed plugin, so this module imports neither the server nor Typer until a plugin asks for
a name that needs them: `PluginContext`, `ReadResult`, `Service`, `Settings`, and the helpers for commands.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Final

from kvcore.backends import (
    MAX_KEY_BYTES,
    MAX_READ_BYTES,
    STORE_UNKNOWN,
    AcceptedWrites,
    BackendFactory,
    Cache,
    CachePage,
    CacheStats,
    Capability,
    ChangeLog,
    ChangeRecord,
    ChangeRecordHeader,
    Channel,
    Commit,
    DeadLetter,
    Delivery,
    Diagnosis,
    Finding,
    HighWatermarks,
    IdentityTracker,
    InstallRequest,
    KeyMetadata,
    KeyRange,
    LazyImport,
    Listing,
    Message,
    PoolStats,
    PrefixFences,
    PurgeResult,
    Queue,
    QueueAdministration,
    QueueStats,
    RecordId,
    RefreshRequest,
    Reports,
    ReserveRequest,
    SavedReport,
    SavedResult,
    ScanPage,
    ServerState,
    Snapshot,
    Status,
    Store,
    StoreIdentity,
    StoreWrapper,
    Transaction,
    build_change_record,
    derive_store_id,
    may_use_schema,
    oldest_write_ms,
    read_oldest_version,
    require,
    slots,
)
from kvcore.backends.agreement import MUST_AGREE, SHOULD_AGREE
from kvcore.backends.authenticator import Authenticator, AuthenticatorFactory, Grant, Scope
from kvcore.backends.slots import Reservation, Slot
from kvcore.backends.tracer import Span, SpanKind, Tracer, TracerFactory
from kvcore.backends.wrapper import UnreadableEntry, strip_labels, unreadable_result
from kvcore.errors import (
    ClockSkewError,
    ConditionFailedError,
    DamagedStoreError,
    DiskFullError,
    FailureOutcome,
    ForbiddenError,
    KeyNotFoundError,
    KvcoreError,
    NotReadyError,
    OverloadedError,
    ReadOnlyError,
    RefusedByPluginError,
    RejectedByStoreError,
    RequestError,
    SettingsError,
    UnavailableError,
    UnreadableValueError,
    UnsupportedError,
    ValueTooLargeError,
    unwrap,
)
from kvcore.hookspecs import hookimpl
from kvcore.model import (
    JSON,
    RESERVED_PREFIX,
    ZERO,
    ApplyResult,
    ApplyStatus,
    Entry,
    Limits,
    Mutation,
    Version,
    evaluate_mutation,
    version_at,
    version_ms,
    version_stamp,
)
from kvcore.node.transactions.operations import Check, Get, Patch
from kvcore.node.writes.checks import ProposedWrite
from kvcore.node.writes.requests import ABSENT, Condition, Write, WriteResult
from kvcore.system.backoff import exponential_delays
from kvcore.system.certificates import load_tls_context
from kvcore.system.reloading import ReloadedFile, ReloadedFiles
from kvcore.system.secret import Secret
from kvcore.system.urls import parse_url_query
from kvcore.wire.decoding import json_decoder, msgpack_decoder
from kvcore.wire.idempotency import RESULT_TTL_S
from kvcore.wire.validation.strict_json import check_json

if TYPE_CHECKING:
    from kvcore.cli._connection import Connection, connected
    from kvcore.cli._output import AsJson, format_table, print_message, progress_bar, show
    from kvcore.cli.settings import ConfigFile, load_plugin_settings, load_settings
    from kvcore.config.settings import Settings
    from kvcore.node.lifespans.runner import PluginContext
    from kvcore.node.plugin_service import Service
    from kvcore.node.reads import ReadResult

__all__ = (
    "ABSENT",
    "JSON",
    "MAX_KEY_BYTES",
    "MAX_READ_BYTES",
    "MUST_AGREE",
    "RESERVED_PREFIX",
    "RESULT_TTL_S",
    "SHOULD_AGREE",
    "STORE_UNKNOWN",
    "ZERO",
    "AcceptedWrites",
    "ApplyResult",
    "ApplyStatus",
    "AsJson",
    "Authenticator",
    "AuthenticatorFactory",
    "BackendFactory",
    "Cache",
    "CachePage",
    "CacheStats",
    "Capability",
    "ChangeLog",
    "ChangeRecord",
    "ChangeRecordHeader",
    "Channel",
    "Check",
    "ClockSkewError",
    "Commit",
    "Condition",
    "ConditionFailedError",
    "ConfigFile",
    "Connection",
    "DamagedStoreError",
    "DeadLetter",
    "Delivery",
    "Diagnosis",
    "DiskFullError",
    "Entry",
    "FailureOutcome",
    "Finding",
    "ForbiddenError",
    "Get",
    "Grant",
    "HighWatermarks",
    "IdentityTracker",
    "InstallRequest",
    "KeyMetadata",
    "KeyNotFoundError",
    "KeyRange",
    "KvcoreError",
    "LazyImport",
    "Limits",
    "Listing",
    "Message",
    "Mutation",
    "NotReadyError",
    "OverloadedError",
    "Patch",
    "PluginContext",
    "PoolStats",
    "PrefixFences",
    "ProposedWrite",
    "PurgeResult",
    "Queue",
    "QueueAdministration",
    "QueueStats",
    "ReadOnlyError",
    "ReadResult",
    "RecordId",
    "RefreshRequest",
    "RefusedByPluginError",
    "RejectedByStoreError",
    "ReloadedFile",
    "ReloadedFiles",
    "Reports",
    "RequestError",
    "Reservation",
    "ReserveRequest",
    "SavedReport",
    "SavedResult",
    "ScanPage",
    "Scope",
    "Secret",
    "ServerState",
    "Service",
    "Settings",
    "SettingsError",
    "Slot",
    "Snapshot",
    "Span",
    "SpanKind",
    "Status",
    "Store",
    "StoreIdentity",
    "StoreWrapper",
    "Tracer",
    "TracerFactory",
    "Transaction",
    "UnavailableError",
    "UnreadableEntry",
    "UnreadableValueError",
    "UnsupportedError",
    "ValueTooLargeError",
    "Version",
    "Write",
    "WriteResult",
    "build_change_record",
    "check_json",
    "connected",
    "derive_store_id",
    "evaluate_mutation",
    "exponential_delays",
    "format_table",
    "hookimpl",
    "json_decoder",
    "load_plugin_settings",
    "load_settings",
    "load_tls_context",
    "may_use_schema",
    "msgpack_decoder",
    "oldest_write_ms",
    "parse_url_query",
    "print_message",
    "progress_bar",
    "read_oldest_version",
    "require",
    "show",
    "slots",
    "strip_labels",
    "unreadable_result",
    "unwrap",
    "version_at",
    "version_ms",
    "version_stamp",
)

_LAZY: Final = {
    "Connection": "kvcore.cli._connection",
    "connected": "kvcore.cli._connection",
    "AsJson": "kvcore.cli._output",
    "format_table": "kvcore.cli._output",
    "print_message": "kvcore.cli._output",
    "progress_bar": "kvcore.cli._output",
    "show": "kvcore.cli._output",
    "ConfigFile": "kvcore.cli.settings",
    "load_plugin_settings": "kvcore.cli.settings",
    "load_settings": "kvcore.cli.settings",
    "PluginContext": "kvcore.node.lifespans.runner",
    "ReadResult": "kvcore.node.reads",
    "Service": "kvcore.node.plugin_service",
    "Settings": "kvcore.config.settings",
}


def _import_lazily(name: str) -> object:
    if name not in _LAZY:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(_LAZY[name]), name)


if not TYPE_CHECKING:  # a type checker would accept every misspelled name
    __getattr__ = _import_lazily
