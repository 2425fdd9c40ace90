"""What the errors of redis-py mean."""

import re
import ssl
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from redis import exceptions

from kvcore.plugin import FailureOutcome, UnavailableError

DRIVER_ERRORS: Final[tuple[type[Exception], ...]] = (
    exceptions.RedisError,
    exceptions.RedisClusterException,
    exceptions.ChildDeadlockedError,
    exceptions.IncorrectPolicyType,
    OSError,  # includes TimeoutError and ssl.SSLError
)
"""All exceptions that redis-py raises."""


_LOGIN: Final = (
    "it rejects the user or password",
    "correct them in cache.redis.url, or cache.redis.username and cache.redis.password, or cache.redis.password_file;"
    " for a Sentinel, cache.redis.sentinel_username and cache.redis.sentinel_password",
)
_REPLICA: Final = ("it is a replica", "set cache.redis.url to the master, or cache.redis.sentinels to find it")
_TIMEOUT: Final = (
    "it did not reply in time, within cache.redis.connect_timeout_s",
    "check that it runs, its firewall, and whether it needs cache.redis.tls",
)
_UNREACHABLE: Final = ("the connection failed", "check that it runs, its address, and whether it needs cache.redis.tls")
_CLUSTER: Final = (
    "it runs in cluster mode, which is not supported, so nodes work without the cache",
    "use a server with `cluster-enabled no`, alone or with Sentinels",
)
_FORBIDDEN: Final = (
    "it forbids scripts, or a command or key that the cache needs",
    "add the ACL rules `~<namespace>* +eval +evalsha +get +getrange +set +del +hget +hset +scan +pttl +zadd +zrem"
    " +zrangebylex +zrevrangebylex` to the user, and do not rename these commands",
)
_DATABASE: Final = ("it refuses to select the database", "use database 0 in cache.redis.url and cache.redis.database")
_NO_WRITES: Final = ("it refuses writes", "check its replicas (min-replicas-to-write) and its disk")
_NO_CONNECTIONS: Final = ("it has no free connection", "raise its `maxclients`, or lower cache.redis.max_connections")

# What each exception means, and what to do. An exception that is not listed has the meaning of its base class.
_EXPLANATIONS: Final[dict[type[BaseException], tuple[str, str]]] = {
    exceptions.AuthenticationError: _LOGIN,
    exceptions.AuthenticationWrongNumberOfArgsError: _LOGIN,
    exceptions.BusyLoadingError: ("it is still loading its data", "wait"),
    exceptions.ReadOnlyError: _REPLICA,
    exceptions.MasterDownError: _REPLICA,
    exceptions.OutOfMemoryError: (
        "its memory is full, and its maxmemory-policy evicts nothing",
        "set `maxmemory-policy volatile-ttl`",
    ),
    ssl.SSLCertVerificationError: (
        "its certificate is not trusted",
        "renew its certificate if that has expired or lacks this host in its subjectAltName, or else set"
        " cache.redis.tls_ca_file to the certificate of its authority",
    ),
    ssl.SSLError: ("the TLS handshake failed", "check cache.redis.tls, cache.redis.tls_cert_file, and its `tls-port`"),
    exceptions.InvalidResponse: ("it does not speak the Redis protocol", "check its port, and cache.redis.tls"),
    exceptions.ResponseError: ("it refused a command", "check its log, and that it is Redis 6.2 or later"),
    exceptions.TimeoutError: _TIMEOUT,
    TimeoutError: _TIMEOUT,
    exceptions.ConnectionError: _UNREACHABLE,
    OSError: _UNREACHABLE,
    Exception: ("the Redis client failed", "report this as a bug in kvcore"),
}


def is_cluster(error: BaseException | None) -> bool:
    """Return True if this error shows that the server runs in cluster mode."""
    cluster_errors = (exceptions.ClusterCrossSlotError, exceptions.ClusterDownError, exceptions.AskError)
    return isinstance(error, cluster_errors) or _reply_matches(error, "in cluster mode|CROSSSLOT")


def is_forbidden(error: BaseException | None) -> bool:
    """Return True if the server does not allow or know a command, in a script or outside."""
    return isinstance(error, exceptions.NoPermissionError) or _reply_matches(
        error, "unknown .*command|user executing the script|ACL failure|not allowed"
    )


def is_timeout(error: BaseException | None) -> bool:
    """Return True if the server did not accept a connection or reply in time."""
    return isinstance(error, TimeoutError | exceptions.TimeoutError)


def _reply_matches(error: BaseException | None, pattern: str) -> bool:
    return isinstance(error, exceptions.ResponseError) and bool(re.search(pattern, describe(error), re.IGNORECASE))


def describe(error: Exception) -> str:
    """Return the type and text of an error, without any command arguments in it, which may include a password."""
    return f"{type(error).__name__}: {str(error).partition(', with args')[0]}"


def explain(error: Exception) -> tuple[str, str]:
    """Return what an exception of redis-py means, and what to do."""
    if is_cluster(error):
        return _CLUSTER
    if _reply_matches(error, "['`]select['`]|DB index"):
        return _DATABASE
    if is_forbidden(error):
        return _FORBIDDEN
    if _reply_matches(error, "NOREPLICAS|MISCONF"):
        return _NO_WRITES
    if "max number of clients" in str(error):
        return _NO_CONNECTIONS

    # redis-py replaces TLS errors by its ConnectionError.
    cause = error.__context__ if isinstance(error.__context__, ssl.SSLError) else error
    # Use the explanation of the most specific class that has one.
    return next(_EXPLANATIONS[kind] for kind in type(cause).__mro__ if kind in _EXPLANATIONS)


def to_unavailable(error: Exception, server: str, outcome: FailureOutcome) -> UnavailableError:
    """Return the error for an exception of redis-py, with the name of the server and the given outcome."""
    explanation, _ = explain(error)
    return UnavailableError(f"{server} is unavailable: {explanation} ({describe(error)})", outcome=outcome)


@contextmanager
def translate_errors(server: str, outcome: FailureOutcome) -> Iterator[None]:
    """Raise the result of `to_unavailable` for each exception of redis-py."""
    try:
        yield
    except DRIVER_ERRORS as error:
        raise to_unavailable(error, server, outcome) from error
