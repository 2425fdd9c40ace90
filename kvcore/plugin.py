"""Everything that a plugin needs from kvcore. A plugin imports only this module and `kvcore.client`.

Every process loads every installed plugin, so this module imports neither the server nor Typer until a plugin asks for
a name that needs them: `Settings` and the helpers for commands.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Final

from kvcore.backends import slots
from kvcore.backends.agreement import MUST_AGREE, SHOULD_AGREE
from kvcore.backends.authenticator import Authenticator, AuthenticatorFactory, Grant, Scope
from kvcore.backends.cache import (
    Cache,
    CachePage,
    CacheStats,
    Inheritance,
    InstallRequest,
    Pinning,
    RefreshRequest,
    ReserveRequest,
)
from kvcore.backends.capabilities import Capability
from kvcore.backends.changelog import (
    ChangeLog,
    ChangeRecord,
    ChangeRecordHeader,
    HighWatermarks,
    RecordId,
    StoreView,
    build_change_record,
)
from kvcore.backends.dependency import Dependency, DependencyState
from kvcore.backends.factory import BackendFactory, Diagnosis, Finding, LazyImport, require
from kvcore.backends.gateway import Claim, Gateway, RequestKind
from kvcore.backends.hook_arguments import PluginContext, ProposedWrite
from kvcore.backends.identity import STORE_UNKNOWN, IdentityTracker, StoreIdentity, derive_store_id
from kvcore.backends.key_range import KeyRange
from kvcore.backends.migrations import may_use_schema, read_oldest_version
from kvcore.backends.operations import (
    ABSENT,
    Check,
    Condition,
    DeletionPosition,
    DeletionResult,
    Draft,
    Get,
    Patch,
    ReadResult,
    Requester,
    TransactionRequest,
    Write,
    WriteResult,
)
from kvcore.backends.queue import (
    Channel,
    DeadLetter,
    Delivery,
    Message,
    Queue,
    QueueAdministration,
    QueueStats,
    oldest_write_ms,
)
from kvcore.backends.reports import Reports, SavedReport
from kvcore.backends.service import Service
from kvcore.backends.slots import Reservation, Slot
from kvcore.backends.status import PoolStats, ServerState, Status
from kvcore.backends.store import (
    MAX_KEY_BYTES,
    MAX_READ_BYTES,
    KeyMetadata,
    Listing,
    PrefixFences,
    PurgeResult,
    ScanPage,
    Store,
)
from kvcore.backends.tracer import Span, SpanKind, Tracer, TracerFactory
from kvcore.backends.transactions import Commit, SavedResult, Snapshot, Transaction
from kvcore.backends.wrapper import StoreWrapper, UnreadableEntry, strip_labels, unreadable_result
from kvcore.errors import (
    BackendError,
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
    RateLimitedError,
    ReadOnlyError,
    RefusedByPluginError,
    RejectedByStoreError,
    RequestError,
    ResponseTooLargeError,
    SettingsError,
    UnauthenticatedError,
    UnavailableError,
    UnreadableValueError,
    UnsupportedError,
    ValueTooLargeError,
    unwrap,
)
from kvcore.hookspecs import hookimpl
from kvcore.model import (
    DEPENDENCY_ROWS,
    JSON,
    RESERVED_PREFIX,
    TOKENS_ROW,
    ZERO,
    ApplyResult,
    ApplyStatus,
    Entry,
    Limits,
    Mutation,
    Version,
    change_id,
    evaluate_mutation,
    version_at,
    version_ms,
    version_stamp,
)
from kvcore.system.backoff import exponential_delays
from kvcore.system.certificates import load_tls_context
from kvcore.system.reloading import ReloadedFile, ReloadedFiles
from kvcore.system.secret import Secret
from kvcore.system.urls import parse_url_query
from kvcore.wire.decoding import json_decoder, msgpack_decoder
from kvcore.wire.idempotency import RESULT_TTL_S
from kvcore.wire.validation.entries import detect_media_type
from kvcore.wire.validation.strict_json import check_json

if TYPE_CHECKING:
    from kvcore.cli._connection import Connection, connected
    from kvcore.cli._output import AsJson, format_table, print_message, progress_bar, show
    from kvcore.cli._restored_tokens import can_keep_tokens, print_restored_tokens
    from kvcore.cli.settings import ConfigFile, load_plugin_settings, load_settings
    from kvcore.config.settings import Settings

__all__ = (
    "ABSENT",
    "DEPENDENCY_ROWS",
    "JSON",
    "MAX_KEY_BYTES",
    "MAX_READ_BYTES",
    "MUST_AGREE",
    "RESERVED_PREFIX",
    "RESULT_TTL_S",
    "SHOULD_AGREE",
    "STORE_UNKNOWN",
    "TOKENS_ROW",
    "ZERO",
    "ApplyResult",
    "ApplyStatus",
    "AsJson",
    "Authenticator",
    "AuthenticatorFactory",
    "BackendError",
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
    "Claim",
    "ClockSkewError",
    "Commit",
    "Condition",
    "ConditionFailedError",
    "ConfigFile",
    "Connection",
    "DamagedStoreError",
    "DeadLetter",
    "DeletionPosition",
    "DeletionResult",
    "Delivery",
    "Dependency",
    "DependencyState",
    "Diagnosis",
    "DiskFullError",
    "Draft",
    "Entry",
    "FailureOutcome",
    "Finding",
    "ForbiddenError",
    "Gateway",
    "Get",
    "Grant",
    "HighWatermarks",
    "IdentityTracker",
    "Inheritance",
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
    "Pinning",
    "PluginContext",
    "PoolStats",
    "PrefixFences",
    "ProposedWrite",
    "PurgeResult",
    "Queue",
    "QueueAdministration",
    "QueueStats",
    "RateLimitedError",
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
    "RequestKind",
    "Requester",
    "Reservation",
    "ReserveRequest",
    "ResponseTooLargeError",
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
    "StoreView",
    "StoreWrapper",
    "Tracer",
    "TracerFactory",
    "Transaction",
    "TransactionRequest",
    "UnauthenticatedError",
    "UnavailableError",
    "UnreadableEntry",
    "UnreadableValueError",
    "UnsupportedError",
    "ValueTooLargeError",
    "Version",
    "Write",
    "WriteResult",
    "build_change_record",
    "can_keep_tokens",
    "change_id",
    "check_json",
    "connected",
    "derive_store_id",
    "detect_media_type",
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
    "print_restored_tokens",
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
    "can_keep_tokens": "kvcore.cli._restored_tokens",
    "print_restored_tokens": "kvcore.cli._restored_tokens",
    "ConfigFile": "kvcore.cli.settings",
    "load_plugin_settings": "kvcore.cli.settings",
    "load_settings": "kvcore.cli.settings",
    "Settings": "kvcore.config.settings",
}


def _import_lazily(name: str) -> object:
    if name not in _LAZY:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(_LAZY[name]), name)


if not TYPE_CHECKING:  # a type checker would accept every misspelled name
    __getattr__ = _import_lazily
