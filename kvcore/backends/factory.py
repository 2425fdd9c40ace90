"""How a plugin describes a backend to the core."""

from collections.abc import Callable, Coroutine, Sequence
from contextlib import AbstractAsyncContextManager
from pkgutil import resolve_name
from typing import Any, Literal, overload

import msgspec

from kvcore.backends.cache import Cache, Inheritance, Pinning
from kvcore.backends.capabilities import Capability
from kvcore.backends.changelog import ChangeLog
from kvcore.backends.identity import IdentityTracker
from kvcore.backends.queue import Queue, QueueAdministration
from kvcore.backends.reports import Reports
from kvcore.backends.status import Status
from kvcore.backends.store import Listing, PrefixFences, Store
from kvcore.errors import PluginError, UnsupportedError
from kvcore.model import Entry
from kvcore.system.extras import install_hint, require_server
from kvcore.system.places import describe_error

Kind = Literal["cache", "queue", "store"]


class Finding(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """One result of `kvctl doctor`.

    `subject` names what was checked, such as "sentinel 10.0.0.7:26379", and `summary` describes its state. `evidence`
    shows how that is known, such as the server's reply, and `remedy` says what to do. Both are empty if all is well.
    """

    level: Literal["ok", "warning", "error"]
    subject: str
    summary: str
    evidence: str = ""
    remedy: str = ""


class Diagnosis(msgspec.Struct, frozen=True, kw_only=True, gc=False):
    """Findings about the servers of a tier. `ahead_ms` says how far each server's clock is ahead of this machine's."""

    findings: Sequence[Finding]
    ahead_ms: dict[str, int] = {}


class BackendFactory[B: (Cache, Queue, Store)](msgspec.Struct, frozen=True, kw_only=True):
    """How to open a backend. A plugin registers it, and the configuration chooses it by `name`.

    Attributes:
        name: The name, such as "redis".
        backend: The class of the backend. If the class is imported only when it is needed (see `LazyImport`), pass the
            set of its capabilities instead.
        settings: A frozen msgspec Struct. It is the table `[<kind>.<name>]` in the configuration.
        open: Takes the settings and returns an async context manager that yields the backend. It raises `SettingsError`
            if the settings cannot work, but does not raise if the server is down. If both this backend and the store
            have the capability IDENTITY, it gets an `IdentityTracker` as a second argument.
        diagnose: Takes the settings and examines every server, for `kvctl doctor`. It never raises.
        inspect: Replaces `open` when `kvctl doctor` checks whether a process would start, so it must change nothing,
            and must work while a node runs. It takes the settings and an `IdentityTracker`, and returns an async
            context manager. A store yields a `Store` that can read and list, or None if it has no data yet. A cache or
            a queue only compares the store's identity with the one that it has saved, and tells the tracker. Without
            this function, the doctor opens a store with `open`, and asks no cache or queue.
        migrate: Takes the settings, updates the schema of the server, and returns the names of the migrations that it
            has applied. It must be safe to run in several processes at once. If it raises `NotReadyError`,
            `kvctl store migrate` waits and calls it again.
        accept: Implements `kvctl store accept`, by which an operator declares which store is the right one. It takes
            the settings and an `IdentityTracker`, and returns a message that says what it has done. The store is called
            first: it increases its `accepted_at_ms`, if it keeps one, and passes its identity to the tracker. The queue
            is called next, and makes that store its owner.
        read_replaced: Takes the settings of a shared store and a key. It returns the key's entry in the database that a
            restore has replaced, or None. `kvctl store accept` takes the stored tokens from there.
        describe: Takes the settings of a store and says where its data is, such as the path of a file, without a
            password. It does not connect. `kvctl store` prints the result, so that an operator notices a wrong store.
        schemes: The URL schemes that choose this backend in `--cache`, `--queue` or `--store`. The URL becomes its
            setting `url`, a `Secret`.
    """

    name: str
    backend: type[Any] | frozenset[Capability]
    settings: type[msgspec.Struct]
    open: Callable[..., AbstractAsyncContextManager[B]]
    diagnose: Callable[[Any], Coroutine[Any, Any, Diagnosis]] | None = None
    inspect: Callable[[Any, IdentityTracker], AbstractAsyncContextManager[Store | None]] | None = None
    migrate: Callable[[Any], Coroutine[Any, Any, Sequence[str]]] | None = None
    accept: Callable[[Any, IdentityTracker], Coroutine[Any, Any, str]] | None = None
    read_replaced: Callable[[Any, str], Coroutine[Any, Any, Entry | None]] | None = None
    describe: Callable[[Any], str] | None = None
    schemes: tuple[str, ...] = ()

    @property
    def capabilities(self) -> frozenset[Capability]:
        """The capabilities of the backend."""
        return self.backend if isinstance(self.backend, frozenset) else self.backend.capabilities


class LazyImport(msgspec.Struct, frozen=True):
    """A function that is imported when it is needed. `name` is "module:function".

    Every process loads every installed plugin. If a plugin names its functions in this way, only the processes that use
    its backend import its driver. A built-in plugin sets `extra` to the name of the optional dependencies that contain
    the driver, as in `kvcore[postgres]`, so that an error can say what to install.
    """

    name: str
    extra: str | None = None

    def load(self) -> Any:
        """Return the function. Raise `PluginError` if it cannot be imported."""
        try:
            return resolve_name(self.name)
        except (Exception, SystemExit) as error:  # a module can raise anything while it is imported
            if self.extra and isinstance(error, ImportError):
                # If the server's own libraries are missing too, report that, and not only the driver.
                require_server(self.extra)
            reason = describe_error(error)
            remedy = install_hint(self.extra) if self.extra else "reinstall its plugin"
            raise PluginError(f"cannot import {self.name} ({reason}): {remedy}") from error

    def __call__(self, *arguments: Any) -> Any:
        """Call the function."""
        return self.load()(*arguments)


@overload
def require(backend: Cache | Queue | Store, capability: Literal[Capability.STATUS]) -> Status: ...
@overload
def require(backend: Cache | Queue | Store, capability: Literal[Capability.REPORTS]) -> Reports: ...
@overload
def require(backend: Cache, capability: Literal[Capability.PINNING]) -> Pinning: ...
@overload
def require(backend: Cache, capability: Literal[Capability.INHERITANCE]) -> Inheritance: ...
@overload
def require(backend: Queue, capability: Literal[Capability.ADMINISTRATION]) -> QueueAdministration: ...
@overload
def require(backend: Store, capability: Literal[Capability.LISTING]) -> Listing: ...
@overload
def require(backend: Store, capability: Literal[Capability.FENCES]) -> PrefixFences: ...
@overload
def require(backend: Store, capability: Literal[Capability.CHANGES]) -> ChangeLog: ...
def require(backend: Cache | Queue | Store, capability: Capability) -> object:
    """Return the backend as the protocol of a capability, such as `Listing`.

    Raises:
        UnsupportedError: the backend does not have the capability.
    """
    if capability not in backend.capabilities:
        raise UnsupportedError(f"the configured backend lacks the capability '{capability}': choose another backend")
    return backend
