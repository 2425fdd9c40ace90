"""The types of problems that a node responds with (RFC 9457), and the matching errors."""

from typing import Annotated, Any, Final, Literal

import msgspec
from msgspec import UNSET, Meta, Raw, UnsetType

from kvcore.errors import (
    ClockSkewError,
    ConditionFailedError,
    CounterOverflowError,
    CursorExpiredError,
    DamagedStoreError,
    FailedCondition,
    FailureOutcome,
    ForbiddenError,
    HistoryFullError,
    IdempotencyKeyReusedError,
    InvalidKeyError,
    KeyNotFoundError,
    KeyTooLongError,
    KvcoreError,
    NotInHistoryError,
    OverloadedError,
    RateLimitedError,
    RefusedByPluginError,
    RejectedByStoreError,
    RequestError,
    ResponseTooLargeError,
    TooMuchWorkError,
    UnauthenticatedError,
    UnavailableError,
    UnreadableValueError,
    UnsupportedError,
    ValueTooLargeError,
    VersionNotReachedError,
    WrongTypeError,
)


class ProblemType(msgspec.Struct, frozen=True):
    """A type of problem. `meaning` says what is wrong and what to do.

    A node responds to errors of the class `error` with this problem, and the client raises the same error.
    """

    name: str
    status: int
    title: str
    meaning: str
    error: type[KvcoreError] | None = None

    @property
    def uri(self) -> str:
        """The `type` of the problem document, and the path of its explanation. It is the same on every node."""
        return f"/problems/{self.name}"


_TYPES: Final = (
    ProblemType(
        "malformed-http", 400, "Malformed HTTP", "The request is not valid HTTP/1.1. The node closes the connection."
    ),
    ProblemType(
        "invalid-request",
        400,
        "Invalid request",
        "A parameter, header or member is missing, unknown, repeated or invalid. `detail` names it.",
        RequestError,
    ),
    ProblemType(
        "invalid-json",
        400,
        "Invalid JSON",
        "The body must be valid JSON in UTF-8, without repeated members in an object, and with numbers that fit into a"
        " double. A value may be at most 62 levels deep.",
    ),
    ProblemType(
        "invalid-key",
        400,
        "Invalid key",
        "A key must be valid UTF-8, not empty, and without NUL. It must not begin with four times U+10FFFF.",
        InvalidKeyError,
    ),
    ProblemType(
        "rejected-by-store",
        400,
        "Rejected by the store",
        "The store will never accept this write.",
        RejectedByStoreError,
    ),
    ProblemType(
        "unauthenticated",
        401,
        "Unauthenticated",
        "Send a valid token: `Authorization: Bearer …`, or the password of Basic authentication. The token"
        " is missing, unknown, expired or revoked.",
        UnauthenticatedError,
    ),
    ProblemType(
        "forbidden",
        403,
        "Forbidden",
        "The token does not have the required scope or key prefix. Or the node requires no tokens, and the request may"
        " come from a web page whose origin is not in `http.cors_origins`.",
        ForbiddenError,
    ),
    ProblemType(
        "key-not-found",
        404,
        "Key not found",
        "The key was never written, was deleted, or has expired.",
        KeyNotFoundError,
    ),
    ProblemType(
        "not-in-history",
        404,
        "Not in the history",
        "The version or the deletion is not kept. It never existed, has expired, was erased, or is older than the"
        " last `history.versions` versions of its key.",
        NotInHistoryError,
    ),
    ProblemType(
        "no-such-dead-letter",
        404,
        "No such dead letter",
        "The dead letter does not exist, or is not among the first 1,000 of the queue.",
    ),
    ProblemType("no-such-token", 404, "No such token", "No token has this name. `GET /admin/tokens` lists the tokens."),
    ProblemType("no-such-resource", 404, "No such resource", "This path does not exist."),
    ProblemType("method-not-allowed", 405, "Method not allowed", "`Allow` lists the methods of this path."),
    ProblemType(
        "not-json",
        406,
        "Not a JSON value",
        "`GET /kv` returns JSON only, and this value has another media type. Read it at `/raw?key=…` or `/kv/{key}`.",
    ),
    ProblemType(
        "request-timeout",
        408,
        "Request timeout",
        "The request took too long to arrive. The node closes the connection.",
    ),
    ProblemType(
        "wrong-type",
        409,
        "Wrong type",
        "`increment` needs a key whose value is a JSON integer. `merge` needs a JSON object, both as the value and as"
        " the patch. Nothing was changed.",
        WrongTypeError,
    ),
    ProblemType(
        "counter-overflow",
        409,
        "Counter overflow",
        "The result of an increment does not fit into a signed 64-bit integer. Nothing was changed.",
        CounterOverflowError,
    ),
    ProblemType(
        "history-full",
        409,
        "History full",
        "A deletion by prefix cannot keep its values: they do not fit into `history.max_bytes`, or the disk is full."
        " `reason` says which. If `outcome` is `unknown`, the deletion had begun. To delete the keys for good, send it"
        " with `undo=false`.",
        HistoryFullError,
    ),
    ProblemType(
        "token-conflict",
        409,
        "Token conflict",
        "The tokens were not changed, because the name is in use, the token is in a file, there is no space for more"
        " tokens, or a reset has found no damage. `detail` says what to do.",
    ),
    ProblemType(
        "idempotency-key-reused",
        422,
        "Idempotency key reused",
        "This token has used the `Idempotency-Key` for another request. Nothing was changed. Use a new key for each new"
        " request, and send a retry exactly as before.",
        IdempotencyKeyReusedError,
    ),
    ProblemType(
        "refused-by-plugin",
        422,
        "Refused by a plugin",
        "A plugin refuses this write, or crashed while it checked it. `detail` names the plugin and its reason. The key"
        " was not changed.",
        RefusedByPluginError,
    ),
    ProblemType(
        "cursor-expired",
        410,
        "Cursor expired",
        "The change log does not continue from this cursor. Usual causes are the cursor's age (`store.retention_s`,"
        " `store.retention_changes`), and a failover, restore, move or `VACUUM FULL` of the database. A watcher also gets"
        " this if it keeps missing the same keys for a minute. Start again with `after=beginning`.",
        CursorExpiredError,
    ),
    ProblemType(
        "condition-failed",
        412,
        "Condition failed",
        "The key does not have the version that `If-Match` or `If-None-Match` asks for, or the result of an increment"
        " would be outside its `minimum` and `maximum`. Nothing was changed. `ETag` and `version` have the current"
        " version, if the key exists. For a transaction, `operations` lists the operations that failed.",
        ConditionFailedError,
    ),
    # If several types have the same error, the node uses the first.
    ProblemType(
        "value-too-large",
        413,
        "Value too large",
        "The value has more than `limit_bytes` bytes. To store it, raise `limits.max_value_bytes`.",
        ValueTooLargeError,
    ),
    ProblemType(
        "body-too-large",
        413,
        "Body too large",
        "The body has more than `limit_bytes` bytes. The node closes the connection.",
        ValueTooLargeError,
    ),
    ProblemType(
        "too-many-operations",
        413,
        "Too many operations",
        "The request has more operations or entries than `limits.batch_operations`. None was done. Send several requests,"
        " or raise the limit. A transaction that you split is no longer atomic.",
        ValueTooLargeError,
    ),
    ProblemType(
        "response-too-large",
        413,
        "Response too large",
        "The values that a batch reads have more than `limits.page_bytes` bytes together. Read this key in another request.",
        ResponseTooLargeError,
    ),
    ProblemType(
        "too-much-work",
        413,
        "Too much work",
        "The merges and comparisons of a request need too much work on JSON. Nothing was changed. Use fewer"
        " operations or smaller values, or replace the value with `if_match`.",
        TooMuchWorkError,
    ),
    ProblemType(
        "key-too-long",
        414,
        "Key too long",
        "The key has more than `limit_bytes` bytes in UTF-8. The limit is `limits.max_key_bytes`, or that of the store if it is lower.",
        KeyTooLongError,
    ),
    ProblemType(
        "unsupported-encoding",
        415,
        "Unsupported encoding",
        "Send the body without `Content-Encoding`, and JSON as UTF-8.",
    ),
    ProblemType(
        "unsupported-media-type",
        415,
        "Unsupported media type",
        "Send the body with `Content-Type: application/json`. `PATCH /kv/{key}` needs `application/merge-patch+json`.",
    ),
    ProblemType(
        "range-not-satisfiable",
        416,
        "Range not satisfiable",
        "The value has no byte in the `Range`. `Content-Range` has its size.",
    ),
    ProblemType(
        "unknown-host",
        421,
        "Unknown host",
        "A node that requires no tokens accepts only requests for `localhost`, for IP addresses, and for the names in the"
        " setting `http.hosts`. This keeps web pages from reaching it under a name of their own.",
    ),
    ProblemType(
        "rate-limited",
        429,
        "Rate limited",
        "This token or address has sent too many requests, or the token has too many watchers. Send the request again after `Retry-After`.",
        RateLimitedError,
    ),
    ProblemType(
        "header-too-large",
        431,
        "Header too large",
        "The request line and headers are too large, or there are too many headers. The node closes the connection.",
    ),
    ProblemType("internal", 500, "Internal error", "An error in kvcore. Its log has the details under the request id."),
    ProblemType(
        "unreadable-value",
        500,
        "Unreadable value",
        "The node cannot read stored data that the request needs, because the data is damaged or the node lacks the"
        " encryption key. Nothing was changed, unless `outcome` is `unknown`. `detail` says what to correct. Other keys"
        " work. If only a value is unreadable, you can still replace or delete its key.",
        UnreadableValueError,
    ),
    ProblemType(
        "unsupported",
        501,
        "Unsupported",
        "The node has no backend that supports this. For example, dead letters need a queue. `detail` says what is missing.",
        UnsupportedError,
    ),
    ProblemType(
        "unavailable",
        503,
        "Unavailable",
        "The cache, queue or store that this needs is not available. Send the request again after `Retry-After`. `outcome`"
        " is `not-applied` if the write will never happen, and `unknown` if it may have happened or may still happen."
        " In that case, repeat a conditional write, a patch or a transaction only with its `Idempotency-Key`, or read the"
        " keys first. Everything else is safe to repeat. With `failover: true`, the node only waits until the other servers"
        " have taken over from a lost one, so keep trying for at least 20 seconds.",
        UnavailableError,
    ),
    ProblemType(
        "overloaded",
        503,
        "Overloaded",
        "The node has too many requests. Send this one again after `Retry-After`. `outcome` is as for `unavailable`.",
        OverloadedError,
    ),
    ProblemType(
        "version-not-reached",
        503,
        "Version not reached",
        "The key did not reach `min_version` within `wait`.",
        VersionNotReachedError,
    ),
    ProblemType(
        "clock-skew",
        503,
        "Clock skew",
        "The clock of this node is wrong by more than `clock.max_ahead_s`. It refuses writes until the clock is correct.",
        ClockSkewError,
    ),
    ProblemType("draining", 503, "Not ready", "The node is starting or stopping. Use another one."),
)
PROBLEMS: Final = {type_.name: type_ for type_ in _TYPES}
"""All types of problems, by name."""

_BY_URI: Final = {type_.uri: type_ for type_ in _TYPES}
_BY_ERROR: Final = {type_.error: type_.name for type_ in reversed(_TYPES)} | {DamagedStoreError: "unreadable-value"}

ProblemName = Literal[
    "malformed-http",
    "invalid-request",
    "invalid-json",
    "key-not-found",
    "no-such-dead-letter",
    "no-such-token",
    "token-conflict",
    "no-such-resource",
    "method-not-allowed",
    "not-json",
    "request-timeout",
    "value-too-large",
    "body-too-large",
    "too-many-operations",
    "unsupported-encoding",
    "unsupported-media-type",
    "unknown-host",
    "header-too-large",
    "internal",
    "unavailable",
    "overloaded",
    "draining",
]
"""The problems that the node responds with by name. The others follow from an error."""


class Problem(msgspec.Struct, frozen=True, kw_only=True):
    """An error (RFC 9457). Branch by `type`, which is also the path of an explanation. `detail` says what is wrong."""

    type: str
    title: str
    status: int
    detail: str
    outcome: FailureOutcome | UnsetType = UNSET
    failover: bool | UnsetType = UNSET
    limit_bytes: int | UnsetType = UNSET
    reason: str | UnsetType = UNSET
    version: str | UnsetType = UNSET
    operations: tuple[FailedCondition, ...] | UnsetType = UNSET


EncodedProblem = Annotated[Raw | UnsetType, Meta(extra_json_schema={"$ref": "#/components/schemas/Problem"})]
"""A `Problem` inside another response, already encoded. Decode it with `msgspec.json.decode(…, type=Problem)`."""


def get_problem_name(error: KvcoreError) -> str:
    """Return the name of the problem for an error."""
    return next((_BY_ERROR[error_class] for error_class in type(error).__mro__ if error_class in _BY_ERROR), "internal")


def build_error(problem: Problem, *, version: str | None = None, retry_after_s: float = 1.0) -> KvcoreError:
    """Return the error that a client raises for a problem.

    `version` is used if the problem does not have one. A type that this client does not know becomes a `RequestError`
    if the status is below 500, and an `UnavailableError` otherwise.
    """
    problem_type = _BY_URI.get(problem.type)
    if problem_type is not None and problem_type.error is not None:
        error_class = problem_type.error
    else:
        error_class = UnavailableError if problem.status >= 500 else RequestError

    attributes: dict[str, Any] = {}
    if issubclass(error_class, UnavailableError):
        outcome = problem.outcome or "unknown"
        attributes = {"outcome": outcome, "retry_after_s": retry_after_s, "is_failover": bool(problem.failover)}
    elif issubclass(error_class, ConditionFailedError):
        attributes = {"version": problem.version or version, "operations": problem.operations or ()}
    elif issubclass(error_class, KeyTooLongError | ValueTooLargeError):
        attributes = {"limit_bytes": problem.limit_bytes or 0}
    elif issubclass(error_class, HistoryFullError):
        attributes = {"reason": problem.reason or ""}

    return error_class(problem.detail, **attributes).after(may_have_applied=problem.outcome == "unknown")
