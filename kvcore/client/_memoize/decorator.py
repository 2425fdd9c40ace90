"""The decorator of `Client.memoize`.

Suppose that a call reads a price from a database, another process changes the price and invalidates the key, and the
call then saves its result. The old price would stay for the whole TTL. To prevent this, a call first writes an empty
value, the *lease*, and saves its result only if the key still has the version of the lease. An invalidation deletes the
lease. Processes that compute at the same time share one lease, and the first result stays.

Within a process, the callers of one key share a *flight*: its leader runs the function, and the others wait.
"""

import inspect
import logging
import re
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import Future
from contextlib import suppress
from contextvars import ContextVar
from datetime import timedelta
from functools import cached_property, partial, update_wrapper
from types import SimpleNamespace
from typing import Any, Concatenate, Final, Protocol, Self, get_args, get_type_hints, overload
from urllib.parse import quote

import msgspec

from kvcore.client._calls.outages import FALLBACK_WAIT_S, Breakers, TimeBudget
from kvcore.client._calls.retry import MAX_ATTEMPT_S, Retrier, Steps, Wait
from kvcore.client._memoize.keys import VARIANT_SEPARATOR, derive_name, digest
from kvcore.client._memoize.results import UNRESOLVED, decode_result, encode_result
from kvcore.client._memoize.spellings import Spellings, passes_arguments_on
from kvcore.client._operations import Operations
from kvcore.client._operations.tracker import Tracker
from kvcore.client._per_process import PerProcess
from kvcore.client._values.arguments import to_str, to_whole_seconds
from kvcore.client._values.state import find_differences
from kvcore.errors import ConditionFailedError, KvcoreError, RequestError, UnavailableError
from kvcore.model import JSON, MAX_TTL_S
from kvcore.system.signatures import get_signature
from kvcore.wire.kv import Value

_MIN_LEASE_TTL_S: Final = 600
_DESCRIPTORS: Final[tuple[type, ...]] = (classmethod, staticmethod, property)
_LEASE: Final = b""
_MISSING: Final = object()

_logger: Final = logging.getLogger("kvcore.client")
_own_flights: Final[ContextVar[frozenset[object]]] = ContextVar("kvcore_flights", default=frozenset())
"""The flights that this thread or task leads. A function that calls itself again must not wait for its own flight."""


# --- types ------------------------------------------------------------------------------------------------------------


class Memoized[**P, Result, Done](Protocol):
    """A function with `@client.memoize`. For an async function, await `invalidate` and `invalidate_all` too.

    Unlike a call of the function, both methods raise `UnavailableError` if kvcore is down.

    If another decorator is below `memoize`, that decorator may change the defaults. So `f(1)` and `f(1, limit=10)` are
    cached separately, and `invalidate(1)` removes the results for every `limit`.
    """

    __name__: str

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> Result: ...

    def invalidate(self, /, *args: P.args, **kwargs: P.kwargs) -> Done:
        """Delete the result for these arguments. For a method, pass the object first: `Shop.price.invalidate(shop)`."""
        ...

    def invalidate_all(self) -> Done:
        """Delete all results of the function."""
        ...

    # A class method, a method on its class, a method on an object, and a static method.
    @overload
    def __get__[Instance, **Q, T](  # type: ignore[misc]  # mypy doubts this type of `self`, but applies it
        self: Callable[Concatenate[type[Instance], Q], T], instance: Instance | None, owner: type[Instance], /
    ) -> Callable[Q, T]: ...
    @overload
    def __get__(self, instance: None, owner: type, /) -> Self: ...
    @overload
    def __get__[Instance, **Q, T](
        self: Callable[Concatenate[Instance, Q], T], instance: Instance, owner: type, /
    ) -> Callable[Q, T]: ...
    @overload
    def __get__(self, instance: object, owner: type, /) -> Self: ...


class MemoizeDecorator(Protocol):
    """What `Client.memoize` returns."""

    def __call__[**P, T](self, function: Callable[P, T], /) -> Memoized[P, T, None]: ...


class AsyncMemoizeDecorator(Protocol):
    """What `AsyncClient.memoize` returns."""

    def __call__[**P, T](
        self, function: Callable[P, Awaitable[T]], /
    ) -> Memoized[P, Coroutine[Any, Any, T], Coroutine[Any, Any, None]]: ...


# --- a client ---------------------------------------------------------------------------------------------------------


class Memoizer:
    """What the memoized functions of a client share."""

    def __init__(self, retrier: Retrier, breakers: Breakers, clock: Callable[[], float]) -> None:
        # These bypass the near cache, which would see the invalidations of other processes late.
        self.operations = Operations(retrier, Tracker())
        self.breakers = breakers
        self.clock = clock

        self.flights: PerProcess[dict[str, Future[_Outcome]]] = PerProcess(dict)


# --- a function -------------------------------------------------------------------------------------------------------


def _find_signature(function: Callable[..., object]) -> tuple[inspect.Signature, bool]:
    """Return the signature of a function, and whether it is certain.

    A wrapper such as `(self, *args, **kwargs)` gets the signature of the function below it. That is a guess,
    because the wrapper may supply an argument or another default.
    """
    inner = get_signature(function)
    try:
        own = get_signature(function, follow_wrapped=False)
    except ValueError:  # a wrapper that is written in C, such as `lru_cache`
        return inner, False

    parameters = own.parameters.values()
    leading_names = [item.name for item in parameters if item.kind < item.VAR_POSITIONAL]
    is_variadic = any(item.kind in (item.VAR_POSITIONAL, item.VAR_KEYWORD) for item in parameters)
    begins_alike = leading_names == list(inner.parameters)[: len(leading_names)]
    has_own_defaults = any(item.default is not item.empty and item.name in inner.parameters for item in parameters)
    if hasattr(function, "__wrapped__") and is_variadic and begins_alike and not has_own_defaults:
        return inner, False
    return own.replace(return_annotation=inner.return_annotation), True


def _accepts(function: Callable[..., object], args: tuple[Any, ...], kwargs: dict[str, Any]) -> bool:
    try:
        get_signature(function).bind(*args, **kwargs)
    except TypeError, ValueError:
        return False
    return True


def _choose_remedy(error: Exception, result_type: object) -> str | None:
    """Return what to do about a result that cannot be encoded or read back, if that is known."""
    if _contains_self(result_type):
        return "Replace `Self` with the exact class of the result, and put the whole annotation in quotes"
    if isinstance(error, msgspec.ValidationError):
        return "Return exactly the declared type. If that is a class such as Counter, declare and return a dict"
    return None


def _contains_self(type_: object) -> bool:
    return type_ is Self or any(map(_contains_self, get_args(type_)))


class Memo:
    """A memoized function. The arguments are those of `Client.memoize`."""

    def __init__(
        self,
        memoizer: Memoizer,
        function: Callable[..., Any],
        *,
        ttl_s: float | timedelta,
        key: Callable[..., object] | None,
        name: str | None,
        prefix: str,
    ) -> None:
        if type(function) in _DESCRIPTORS:
            raise TypeError("memoize needs a function: put it below @classmethod, @staticmethod or @property")
        if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            raise TypeError("a generator cannot be memoized: return a list instead")
        if key is not None and not callable(key):
            raise TypeError("key must be a function of the same arguments, such as `lambda self, user_id: user_id`")

        self.ttl_s = to_whole_seconds("ttl_s", ttl_s)
        if not 1 <= (self.ttl_s or 0) <= MAX_TTL_S:
            raise RequestError("ttl_s must be between 1 second and 100 years")

        self._memoizer = memoizer
        self._function = function
        self._signature, self._is_signature_certain = _find_signature(function)
        self._select_arguments = key
        is_certain = self._is_signature_certain and not passes_arguments_on(function, self._signature)
        self._spellings = None if is_certain or key is not None else Spellings(self._signature)
        self._name = derive_name(function) if name is None else to_str("name", name)
        self._prefix = f"{to_str('prefix', prefix)}{quote(self._name, safe=':')}/"
        self._has_warned = False

    # The wrappers are real functions, because FastAPI, Pydantic and pickle treat other callable objects differently.

    def wrap(self, run_steps: Callable[[Steps[Any]], Any]) -> Any:
        """Return the `Memoized` of a `Client`."""
        if inspect.iscoroutinefunction(self._function):
            raise TypeError("memoize an async function with an AsyncClient, because a Client blocks the event loop")

        def wrapper(*args: Any, **kwargs: Any) -> Any:
            with _MemoCall(self._memoizer, self, self._build_key(args, kwargs)) as call:
                result = run_steps(call.find())
                if result is _MISSING:
                    result = run_steps(call.save(self._function(*args, **kwargs)))
                return result

        return self._add_methods(wrapper, run_steps)

    def wrap_async(self, run_steps: Callable[[Steps[Any]], Awaitable[Any]]) -> Any:
        """Return the `Memoized` of an `AsyncClient`."""
        if not inspect.iscoroutinefunction(inspect.unwrap(self._function, stop=inspect.iscoroutinefunction)):
            raise TypeError("an AsyncClient memoizes only async functions: use a Client for this function")

        async def wrapper(*args: Any, **kwargs: Any) -> Any:
            with _MemoCall(self._memoizer, self, self._build_key(args, kwargs)) as call:
                result = await run_steps(call.find())
                if result is _MISSING:
                    result = await run_steps(call.save(await self._function(*args, **kwargs)))
                return result

        return self._add_methods(wrapper, run_steps)

    def _add_methods(self, wrapper: Any, run_steps: Callable[[Steps[Any]], Any]) -> Any:
        update_wrapper(wrapper, self._function)
        wrapper.invalidate = lambda *args, **kwargs: run_steps(self._invalidate(args, kwargs))
        wrapper.invalidate_all = lambda: run_steps(self._invalidate_prefix(self._prefix))
        return wrapper

    def _check_receiver(self, args: tuple[Any, ...]) -> None:
        """Refuse `shop.price.invalidate("tea")`, which could take "tea" for `self` and silently delete nothing."""
        receiver_name = next(iter(self._signature.parameters), "")
        # `Shop.price` gives the class name `Shop`. A nested function gives `outer.<locals>`, which is no class.
        class_name = getattr(self._function, "__qualname__", "").rpartition(".")[0]
        is_method = receiver_name in ("self", "cls") and class_name and not class_name.endswith("<locals>")
        if not (is_method and args):
            return

        receiver = args[0]
        receiver_class = receiver if isinstance(receiver, type) else type(receiver)
        if all(class_.__qualname__ != class_name for class_ in receiver_class.__mro__):
            raise TypeError(f"to invalidate a method of {class_name}, pass its `{receiver_name}` as the first argument")

    def _invalidate(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Steps[None]:
        self._check_receiver(args)
        key = self._build_key(args, kwargs)

        if self._spellings:
            for prefix in self._spellings.list_prefixes(args, kwargs):
                yield from self._invalidate_prefix(self._prefix + prefix)
            return

        stem, separator, _ = key.removeprefix(self._prefix).partition(VARIANT_SEPARATOR)
        if separator:
            yield from self._invalidate_prefix(self._prefix + stem + separator)
            return

        yield from self._memoizer.operations.delete(key, ack="stored")
        self._memoizer.flights.get().pop(key, None)

    def _invalidate_prefix(self, prefix: str) -> Steps[None]:
        yield from self._memoizer.operations.delete_prefix(prefix, undo=False, ack="stored")

        flights = self._memoizer.flights.get()
        for key in list(flights):
            if key.startswith(prefix):
                flights.pop(key, None)

    def _build_key(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> str:
        """Return the key for the arguments of a call. `f(1)` and `f(x=1)` have the same key."""
        arguments = self._get_deciding_values(args, kwargs)
        try:
            folder = self._spellings.find_folder(args, kwargs) if self._spellings else ""
            return self._prefix + folder + digest(arguments)
        except (TypeError, RecursionError) as error:
            names = (re.split("[:=]", str(parameter))[0] for parameter in self._signature.parameters.values())
            example = f"key=lambda {', '.join(names)}: ..."
            raise TypeError(
                f"{self._name}: {error}. Pass `{example}` to memoize, and return the values that decide the result"
            ) from None

    def _get_deciding_values(self, args: tuple[Any, ...], kwargs: dict[str, Any]) -> object:
        """Return the arguments of a call by name, or what `key` selects from them."""
        select = self._select_arguments
        if not self._is_signature_certain:
            if select is None:
                with suppress(TypeError):
                    return self._signature.bind(*args, **kwargs).arguments
                return [args, kwargs]

            key_needs_no_defaults = _accepts(select, args, kwargs)
            wrapper_changes_arguments = not _accepts(self._function, args, kwargs)
            if key_needs_no_defaults or wrapper_changes_arguments:
                return select(*args, **kwargs)

        try:
            bound = self._signature.bind(*args, **kwargs)
        except TypeError as error:
            raise TypeError(f"{self._name}({', '.join(self._signature.parameters)}): {error}") from None

        bound.apply_defaults()
        return bound.arguments if select is None else select(*bound.args, **bound.kwargs)

    @cached_property  # at the first call, because the annotation may name a class that is defined later
    def _result_type(self) -> Any:
        """The return type of the function, `Any` if it has no annotation, or `UNRESOLVED`."""
        annotation = self._signature.return_annotation
        if annotation is inspect.Signature.empty:
            return Any

        # The types of the parameters are left out, because they may be imported only for the type checker.
        holder = SimpleNamespace(__annotations__={"return": annotation})
        original = inspect.unwrap(self._function)
        while isinstance(original, partial):
            original = inspect.unwrap(original.func)

        global_names = getattr(original, "__globals__", {})
        try:
            local_names = inspect.getclosurevars(original).nonlocals if inspect.isroutine(original) else {}
            hints = get_type_hints(holder, global_names, local_names, include_extras=True)
        except Exception:  # noqa: BLE001 - an annotation can raise anything
            return UNRESOLVED
        return hints["return"]

    def decode(self, data: bytes) -> Any:
        """Return a result, or `_MISSING` for a lease or a result that no longer matches the return type."""
        try:
            return decode_result(data, self._result_type)
        except Exception:  # noqa: BLE001 - the validators of an application can raise anything
            return _MISSING

    def encode(self, result: object) -> tuple[bytes | None, object]:
        """Return the JSON of a result, or None if it must not be cached. Also return the result for the caller."""
        if self._result_type is UNRESOLVED:  # try again, because the function may have imported the type's module
            vars(self).pop("_result_type", None)
        result_type = self._result_type

        try:
            data = encode_result(result, result_type)
            copy = decode_result(data, result_type)
            differences = list(find_differences(result, copy, path="result"))
        except Exception as error:  # noqa: BLE001 - a cache must not fail a call that has succeeded
            remedy = _choose_remedy(error, result_type)
            self.warn(f"{error}. {remedy}" if remedy else error)
            return None, result

        if loss := next((item for item in differences if not item.is_harmless), None):
            self.warn(loss.explain("annotate a return type that exists at run time, and"))
            return None, result

        # Later calls get 0.0 where the function has returned 0 as a `float`, so this call gets 0.0 too.
        return data, copy if differences else result

    def warn(self, reason: object) -> None:
        """Log once why a result is not cached. The breakers log outages."""
        if not self._has_warned and not isinstance(reason, UnavailableError):
            self._has_warned = True
            _logger.warning("A result of %s is not cached: %s", self._name, reason)


# --- a call -----------------------------------------------------------------------------------------------------------


class _Outcome(msgspec.Struct, frozen=True):
    """How a flight has ended. `data` is empty if the result cannot be cached."""

    data: bytes = b""
    error: Exception | None = None
    may_be_invalidated: bool = False
    is_cancelled: bool = False


_CANCELLED: Final = _Outcome(is_cancelled=True)


class _MemoCall:
    """One call of a memoized function. Leaving the context ends the flight that the call leads."""

    def __init__(self, memoizer: Memoizer, memo: Memo, key: str) -> None:
        self._memoizer = memoizer
        self._operations = memoizer.operations
        self._budget = TimeBudget(FALLBACK_WAIT_S, memoizer.clock, memoizer.breakers)
        self._memo = memo
        self._key = key
        self._led_flight: Future[_Outcome] | None = None
        self._outcome = _CANCELLED
        self._lease_version: str | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, exc_type: object, error: BaseException | None, traceback: object) -> None:
        if self._led_flight is None:
            return

        flights = self._memoizer.flights.get()
        if flights.get(self._key) is self._led_flight:
            flights.pop(self._key, None)

        _own_flights.set(_own_flights.get() - {self._led_flight})
        self._led_flight.set_result(_Outcome(error=error) if isinstance(error, Exception) else self._outcome)

    def find(self) -> Steps[Any]:
        """Return the result from kvcore or from another caller. Return `_MISSING` if the function must run."""
        try:
            value = yield from self._budget.run(self._operations.get(self._key))
        except KvcoreError as error:
            self._memo.warn(error)
            return (yield from self._lead_or_wait())

        result = _MISSING if value is None else self._memo.decode(value.data)
        if result is _MISSING:
            result = yield from self._lead_or_wait()
        if self._led_flight is None:
            return result

        try:
            value = yield from self._budget.run(self._take_lease())
        except KvcoreError as error:
            self._memo.warn(error)
            return _MISSING

        result = _MISSING if value is None else self._memo.decode(value.data)
        if value is not None and result is not _MISSING:  # another caller has saved a result since the first read
            self._outcome = _Outcome(value.data)
        return result

    def _lead_or_wait(self) -> Steps[Any]:
        """Start a flight and return `_MISSING`, or return the result of another caller's flight."""
        own_flight: Future[_Outcome] = Future()
        own_flight.set_running_or_notify_cancel()  # so that no waiter can cancel it

        flight_is_older = True
        # `setdefault` makes this call the leader, unless the key has a flight already.
        while (flight := self._memoizer.flights.get().setdefault(self._key, own_flight)) is not own_flight:
            # A function that calls itself with the same arguments must not wait for itself.
            if flight in _own_flights.get():
                return _MISSING
            while not flight.done():
                yield Wait(flight, MAX_ATTEMPT_S)

            # The key may have been invalidated after the flight began, but before this call did. Only the first flight
            # can be that old.
            outcome = flight.result()
            if outcome.is_cancelled or (outcome.may_be_invalidated and flight_is_older):
                flight_is_older = False
                continue
            if outcome.error is not None:
                raise outcome.error
            return self._memo.decode(outcome.data)  # each caller gets its own copy

        self._led_flight = own_flight
        _own_flights.set(_own_flights.get() | {own_flight})
        return _MISSING

    def _take_lease(self) -> Steps[Value | None]:
        """Write a lease. If the key exists, use its version as the lease, and return its value."""
        ttl_s = max(self._memo.ttl_s, _MIN_LEASE_TTL_S)
        with suppress(ConditionFailedError):
            lease = yield from self._operations.put(
                self._key, _LEASE, ttl_s=ttl_s, if_absent=True, idempotency_key=False
            )
            self._lease_version = lease.version
            return None

        value = yield from self._operations.get(self._key, from_store=True)
        self._lease_version = None if value is None else value.version
        return value

    def save(self, result: object) -> Steps[Any]:
        """Cache the result of the function if that is possible, and return the result."""
        data, result = self._memo.encode(result)

        has_lost_lease = False
        # The write succeeds only if the key still has the lease, so it cannot undo an invalidation.
        if data is not None and self._lease_version is not None:
            write = self._operations.put(
                self._key,
                data,
                media_type=JSON,
                ttl_s=self._memo.ttl_s,
                if_match=self._lease_version,
                idempotency_key=False,
            )
            try:
                yield from self._budget.run(write)
            except ConditionFailedError:
                has_lost_lease = True
            except KvcoreError as error:
                self._memo.warn(error)

        # The callers that wait for this run get the outcome when the context ends.
        self._outcome = _Outcome(data or b"", may_be_invalidated=has_lost_lease)
        return result
