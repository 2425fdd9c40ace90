"""Reading a value as a type, and changing it with a function, without I/O.

A *round* of an update reads the key, calls the function, and writes the result with a condition. Only a failed
condition starts another round. If a response is lost, the client repeats the same write with the same idempotency key,
and the store replies with the result of the first attempt. A new round at that point could apply the function twice.
"""

import inspect
import random
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import ExitStack, contextmanager
from datetime import timedelta
from typing import Any, Final, cast

import msgspec
from msgspec import UNSET
from msgspec.structs import replace

from kvcore.client._calls.batch_operations import Get
from kvcore.client._calls.retry import MAX_ATTEMPT_S, Retrier, Retries, Steps, Wait
from kvcore.client._operations import Operations
from kvcore.client._operations.tracker import Tracker
from kvcore.client._per_process import PerProcess
from kvcore.client._values.arguments import encode_value, to_key, to_whole_seconds
from kvcore.client._values.decoding import choose_type, decode_or_default
from kvcore.client._values.members import apply_changes
from kvcore.client._values.state import find_difference, is_plain_json, is_table
from kvcore.errors import ConditionFailedError, KeyNotFoundError, RequestError
from kvcore.model import JSON
from kvcore.wire.kv import Value
from kvcore.wire.records import decode_value, get_fields, is_model_class

_MIN_ROUND_S: Final = 0.002
_MAX_PAUSE_ROUNDS: Final = 16
"""The longest pause, in durations of a round. With longer pauses, a caller that has lost often would rarely try."""


class Updater:
    """Runs the updates of a client and of its sessions."""

    def __init__(self, retrier: Retrier, retries: Retries, clock: Callable[[], float]) -> None:
        # A caller cannot safely repeat an update whose outcome is unknown. So requests are retried until their
        # deadline, which outlasts the restart of a node. The default of four tries would end within a second.
        self._retrier = retrier.with_retries(replace(retries, tries=None))
        self._retries = retries
        self._clock = clock
        self._last_turns: PerProcess[dict[str, Future[None]]] = PerProcess(dict)

    def run(
        self,
        tracker: Tracker,
        key: str,
        function: Callable[[Any], Any],
        *,
        type_: Any,
        default: Any,
        ttl_s: float | timedelta | None,
    ) -> Steps[Any]:
        """Return the new value. See `Client.update`."""
        if inspect.iscoroutinefunction(function):
            raise TypeError("the function of an update must not be async: await what it needs before the update")

        type_ = choose_type(type_, default)
        if is_table(type_) and not is_model_class(type_):
            raise RequestError(f"SQLAlchemy maps {type_.__name__}. Use a dataclass or model without a table instead")

        key = to_key(key)
        update = _Update(key, function, type_, default, to_whole_seconds("ttl_s", ttl_s))
        operations = Operations(self._retrier, tracker)

        # This deadline never cuts a request short, because the outcome of a write would then be unknown.
        deadline_at = self._clock() + self._retries.deadline_s
        conflicts = 0
        with ExitStack() as stack:
            while True:
                started_at = self._clock()
                result = yield from update.run_round(operations)
                if not isinstance(result, ConditionFailedError):
                    return result

                conflicts += 1
                remaining_s = min(deadline_at - self._clock(), MAX_ATTEMPT_S)
                # At the first conflict, line up behind this process's other updates of the key. `stack` keeps the place
                # in the line until this update ends.
                previous_turn = stack.enter_context(self._take_turn(key)) if conflicts == 1 else None
                if remaining_s <= 0:
                    raise result.with_message(
                        f"{key!r} was not updated, because others kept changing it for {self._retries.deadline_s:g} s:"
                        " try again, or use increment, merge or a lock"
                    )

                if previous_turn is not None:
                    yield Wait(previous_turn, remaining_s)
                else:
                    yield min(self._choose_pause_s(conflicts, self._clock() - started_at), remaining_s)

    def _choose_pause_s(self, conflicts: int, round_s: float) -> float:
        """Return a random pause. It grows with the duration of a round, so a busy node gets fewer attempts."""
        longest_s = max(round_s, _MIN_ROUND_S) * min(2**conflicts, _MAX_PAUSE_ROUNDS)
        return random.uniform(0, min(longest_s, self._retries.max_delay_s))  # noqa: S311 - not a secret

    @contextmanager
    def _take_turn(self, key: str) -> Iterator[Future[None] | None]:
        """Line up behind the other updates of this process that have had a conflict. Yield the one to wait for.

        If 1,000 tasks kept competing for a key, they could need 500,000 rounds. In a line, they need 2,000. The line
        needs no lock, because two threads that take the same place merely compete.
        """
        last_turns = self._last_turns.get()
        turn: Future[None] = Future()
        turn.set_running_or_notify_cancel()  # so that no waiter can cancel it

        previous_turn = last_turns.get(key)
        try:
            last_turns[key] = turn
            yield previous_turn
        finally:
            turn.set_result(None)
            if last_turns.get(key) is turn:
                last_turns.pop(key, None)


class _Update(msgspec.Struct, frozen=True):
    """The arguments of one update."""

    key: str
    function: Callable[[Any], Any]
    type_: Any
    default: Any
    ttl_s: int | None

    def run_round(self, operations: Operations) -> Steps[Any]:
        """Return the new value, or the `ConditionFailedError` of the write."""
        # Read the state that the condition is checked against, because a cache can be stale.
        results = yield from operations.transaction([Get(self.key)])
        current = cast("Value | None", results[0])
        data, new_value = self._call_function(current)

        if current is None:
            write = operations.put(self.key, data, media_type=JSON, ttl_s=self.ttl_s, ack="stored", if_absent=True)
        else:
            write = operations.put(
                self.key,
                data,
                media_type=current.media_type,
                expires_at=current.expires_at,
                ack="stored",
                if_match=current.version,
            )

        try:
            yield from write
        except ConditionFailedError as error:
            return error
        return new_value

    def _call_function(self, current: Value | None) -> tuple[bytes, Any]:
        """Return the new value as JSON, and as a later read would return it."""
        if current is None:
            default = self._copy_default()
            if default is UNSET:
                raise KeyNotFoundError(f"{self.key!r} does not exist: pass `default` to create it")
            new_value = self._compute(default)
            data = encode_value(new_value, is_read_back=True)
            return data, self._read_back(data, new_value, "result")

        # With `default=[Decimal(0)]` and no type, the function would silently get floats. A record declares its types.
        if get_fields(self.default) is None:
            self._copy_default()

        new_value = self._compute(decode_or_default(self.key, current, self.type_, default=None))
        old_value = decode_value(current.data, self.type_)  # again, because the function may have changed its argument

        are_plain = self.type_ is Any and is_plain_json(new_value)
        try:
            data = apply_changes(current.data.strip(), old_value, new_value, are_plain=are_plain)
        except RequestError as error:
            raise error.with_message(f"{self.key!r} was not updated, because {error}") from error.__cause__
        return data, self._decode(data, "result") if are_plain else self._read_back(data, new_value, "result")

    def _copy_default(self) -> Any:
        """Return the default as a read would return it. The function may change its argument, and may run again."""
        if self.default is UNSET or self.default is None:
            return self.default

        data = encode_value(self.default, is_read_back=True)
        survives_json = find_difference(self.default, decode_value(data, Any)) is None
        if survives_json:  # it stands for a stored value, as in `type=Cart, default={}`
            return self._decode(data, "default")
        return self._read_back(data, self.default, "default")

    def _compute(self, old_value: Any) -> Any:
        new_value = self.function(old_value)
        # `lambda items: items.append(1)` would replace the whole list with null.
        if new_value is None and self.type_ is Any and isinstance(old_value, list | dict):
            raise TypeError(
                "the function must return the new value, but has returned None."
                f" To store null, pass a type that allows it: `type={type(old_value).__name__} | None`"
            )
        return new_value

    def _read_back(self, data: bytes, value: Any, name: str) -> Any:
        """Return `data` as the next update would get it. Raise RequestError unless that is the same as `value`."""
        copy = self._decode(data, name)
        if difference := find_difference(value, copy, as_declared=True, path=name):
            reason = difference.explain("pass a `type`")
            raise RequestError(f"{self.key!r} was not updated, because {reason}")
        return copy

    def _decode(self, data: bytes, name: str) -> Any:
        try:
            return decode_value(data, self.type_)
        except msgspec.ValidationError as error:
            raise RequestError(f"the {name} of the update must match the type: {error}") from None
