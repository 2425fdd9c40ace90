"""`AsyncClient`, for asyncio."""

from collections.abc import AsyncIterator, Callable, Coroutine, Mapping
from contextlib import suppress
from datetime import timedelta
from functools import partial, wraps
from types import TracebackType
from typing import Any, Concatenate, Self, TypeForm, cast, overload
lazy import asyncio

from msgspec import UNSET

from kvcore.client._calls.retry import Attempt, Steps, Wait, async_method
from kvcore.client._clients.shared import DEFAULT_LOCK_TTL_S, DEFAULT_MIRROR_BYTES, DEFAULT_WAIT_S, BaseClient, OnChange
from kvcore.client._feed.watch import OnRetry, Watch
from kvcore.client._locks.lock import AsyncLock
from kvcore.client._memoize.decorator import AsyncMemoizeDecorator, Memo
from kvcore.client._mirrors.mirror import AsyncMirror
from kvcore.client._operations import Operations
from kvcore.client._operations.admin import AdminOperations, AsyncAdmin
from kvcore.client._transport.connections import AsyncConnections
from kvcore.client._values.decoding import decode_or_default
from kvcore.wire.changes import NOW, Change, ChangePage
from kvcore.wire.keys import ListedKey
from kvcore.wire.kv import Value
lazy from kvcore.client._calls.transaction_types import AsyncTransact


def _async_method_with_hits[**P, T](
    operation: Callable[Concatenate[Any, P], Steps[T]],
) -> Callable[Concatenate[Any, P], Coroutine[Any, Any, T]]:
    """Return `AsyncClient.get`. As in `Client.get`, a hit of the near cache is served without running steps."""
    get: Any = async_method(operation)

    @wraps(get)
    async def method(self: Any, /, key: Any, **options: Any) -> Any:
        # Options and sessions can ask for a newer version than the near cache has, so they take the ordinary way.
        if self._near_cache and not options and not self._is_session:
            entry = self._near_cache.find(key)
            if entry:
                return entry.value
        return await get(self, key, **options)

    return cast("Callable[..., Any]", method)


class AsyncClient(BaseClient[AsyncConnections]):
    """The same as `Client`, for asyncio. Tasks, event loops and forked processes can share it.

    A cancelled write may still be applied. If you run an event loop without `asyncio.run` or `asyncio.Runner`, close
    the client before the loop ends.
    """

    _connections_class = AsyncConnections

    get = _async_method_with_hits(Operations.get)
    head = async_method(Operations.head)
    put = async_method(Operations.put)
    delete = async_method(Operations.delete)
    increment = async_method(Operations.increment)
    merge = async_method(Operations.merge)
    expire = async_method(Operations.expire)
    get_many = async_method(Operations.get_many)
    put_many = async_method(Operations.put_many)
    delete_many = async_method(Operations.delete_many)
    batch = async_method(Operations.batch)
    transaction = cast("AsyncTransact", async_method(Operations.transaction))
    page = async_method(Operations.page)
    delete_prefix = async_method(Operations.delete_prefix)
    changes = async_method(Operations.changes)
    deletions = async_method(Operations.deletions)
    keeps_deletions = async_method(Operations.keeps_deletions)
    deletion = async_method(Operations.deletion)
    undo = async_method(Operations.undo)
    history = async_method(Operations.history)
    get_version = async_method(Operations.get_version)
    revert = async_method(Operations.revert)
    health = async_method(Operations.health)
    is_ready = async_method(Operations.is_ready)
    metrics = async_method(Operations.metrics)
    whoami = async_method(Operations.whoami)
    cache_stats = async_method(Operations.cache_stats)

    @overload
    async def get_json[T](self, key: str, *, type: TypeForm[T], from_store: bool = ...) -> T | None: ...
    @overload
    async def get_json[T, Default](
        self, key: str, *, type: TypeForm[T], default: Default, from_store: bool = ...
    ) -> T | Default: ...
    @overload
    async def get_json(self, key: str, *, default: Any = ..., from_store: bool = ...) -> Any: ...
    async def get_json(self, key: str, *, type: Any = Any, default: Any = None, from_store: bool = False) -> Any:  # noqa: A002 - as in msgspec
        """Return the decoded value of a key, or `default`. See `Client.get_json`."""
        # Only a call without options takes the fast path of the near cache.
        value = await self.get(key, from_store=True) if from_store else await self.get(key)
        return decode_or_default(key, value, type, default)

    @overload
    async def update[T](
        self,
        key: str,
        function: Callable[[T], T],
        *,
        type: TypeForm[T],
        default: T = ...,
        ttl_s: float | timedelta | None = ...,
    ) -> T: ...
    @overload  # `default=[]` says nothing about the items
    async def update[T](
        self,
        key: str,
        function: Callable[[Any], T],
        *,
        default: list[Any] | dict[Any, Any] = ...,
        ttl_s: float | timedelta | None = ...,
    ) -> T: ...
    @overload
    async def update[T](
        self, key: str, function: Callable[[T], T], *, default: T, ttl_s: float | timedelta | None = ...
    ) -> T: ...
    async def update(
        self,
        key: str,
        function: Callable[[Any], Any],
        *,
        type: Any = Any,  # noqa: A002 - as in msgspec
        default: Any = UNSET,
        ttl_s: float | timedelta | None = None,
    ) -> Any:
        """Replace a JSON value with `function(value)`. The function must not be async. See `Client.update`."""
        steps = self._updater.run(self._tracker, key, function, type_=type, default=default, ttl_s=ttl_s)
        return await self._run_steps(steps)

    def memoize(
        self,
        *,
        ttl_s: float | timedelta,
        key: Callable[..., object] | None = None,
        name: str | None = None,
        prefix: str = "memoize/",
    ) -> AsyncMemoizeDecorator:
        """Return a decorator that caches the results of an async function. See `Client.memoize`."""

        def decorate(function: Any) -> Any:
            memo = Memo(self._memoizer, function, ttl_s=ttl_s, key=key, name=name, prefix=prefix)
            return memo.wrap_async(self._run_without_budgets)

        return decorate

    @overload
    async def snapshot(self, prefix: str = ...) -> dict[str, Value]: ...
    @overload
    async def snapshot[T](self, prefix: str = ..., *, type: TypeForm[T]) -> dict[str, T]: ...
    async def snapshot(self, prefix: str = "", *, type: Any = UNSET) -> dict[str, Any]:  # noqa: A002 - as in msgspec
        """Return the keys that begin with a prefix and their values, at one moment. See `Client.snapshot`."""
        return await self._run_steps(self._operations.snapshot(prefix, type))

    @overload
    def mirror(
        self,
        prefix: str = ...,
        *,
        on_change: OnChange[Value] | None = ...,
        stale_if_error_s: float | timedelta | None = ...,
        max_bytes: int = ...,
    ) -> AsyncMirror[Value]: ...
    @overload
    def mirror[T](
        self,
        prefix: str = ...,
        *,
        type: TypeForm[T],
        on_change: OnChange[T] | None = ...,
        stale_if_error_s: float | timedelta | None = ...,
        max_bytes: int = ...,
    ) -> AsyncMirror[T]: ...
    def mirror(
        self,
        prefix: str = "",
        *,
        type: Any = UNSET,  # noqa: A002 - as in msgspec
        on_change: Callable[[str, Any, Any], object] | None = None,
        stale_if_error_s: float | timedelta | None = None,
        max_bytes: int = DEFAULT_MIRROR_BYTES,
    ) -> AsyncMirror[Any]:
        """Return a live copy of a prefix, which `async with` or `await` opens. See `Client.mirror`.

        `on_change` runs in a task of its own. Make it async if it waits, because it must not block the event loop.
        """
        options = self._build_mirror_options(prefix, type, on_change, stale_if_error_s, max_bytes)
        return AsyncMirror(options, self._mirror_closers, self._run_steps, self._run_without_budgets)

    async def keys(
        self,
        prefix: str = "",
        *,
        start: str | None = None,
        end: str | None = None,
        reverse: bool = False,
        values: bool = False,
        page_size: int = 1000,
    ) -> AsyncIterator[ListedKey]:
        """Yield the keys that begin with a prefix. See `Client.keys`."""
        cursor = None
        while True:
            page = await self.page(
                prefix, start=start, end=end, reverse=reverse, values=values, limit=page_size, cursor=cursor
            )
            for entry in page.items:
                yield entry

            cursor = page.cursor
            if cursor is None:
                return

    async def watch(
        self,
        prefix: str = "",
        *,
        after: str = NOW,
        values: bool = False,
        wait_s: float = DEFAULT_WAIT_S,
        on_retry: OnRetry | None = None,
    ) -> AsyncIterator[Change]:
        """Yield the changes of the keys that begin with a prefix. See `Client.watch`."""
        async for page in self.watch_pages(prefix, after=after, values=values, wait_s=wait_s, on_retry=on_retry):
            for change in page.changes:
                yield change

    async def watch_pages(
        self,
        prefix: str = "",
        *,
        after: str = NOW,
        values: bool = False,
        wait_s: float = DEFAULT_WAIT_S,
        on_retry: OnRetry | None = None,
    ) -> AsyncIterator[ChangePage]:
        """Yield pages of changes. See `Client.watch_pages`."""
        watch = Watch(self._retries, prefix, after, values=values, wait_s=wait_s, on_retry=on_retry)
        while page := await self._run_steps(self._read_page(watch)):
            yield page

    def lock(
        self,
        name: str,
        *,
        ttl_s: float | timedelta = DEFAULT_LOCK_TTL_S,
        timeout_s: float | None = None,
        keys: Mapping[str, Any] | None = None,
        owner: str | None = None,
    ) -> AsyncLock:
        """Return a lock for one `async with` block. See `Client.lock`."""
        return AsyncLock(self._build_lock_state(name, ttl_s, timeout_s, keys, owner), self._run_without_budgets)

    @property
    def admin(self) -> AsyncAdmin:
        """The administration of the node."""
        return AsyncAdmin(AdminOperations(self._retrier, self._tracker), self._run_steps)

    async def close(self) -> None:
        """Close the connections and the mirrors, end the watches, and empty the near cache.

        Entering the client opens it again.
        """
        if self._owns_connections:
            self._close_copies()
            await self._connections.close()

    async def __aenter__(self) -> Self:
        return self._reopen()

    async def __aexit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self.close()

    def _start_steps(self, steps: Steps[None]) -> None:
        self._connections.get().start_task(partial(self._run_steps, steps), name="kvcore-near-cache")

    def _carry_out(self, step: Attempt | Wait | float) -> Coroutine[Any, Any, object]:
        return self._connections.get().send(step) if isinstance(step, Attempt) else self._pause(step)

    async def _pause(self, step: Wait | float) -> None:
        if isinstance(step, Wait):
            with suppress(TimeoutError):
                await asyncio.wait_for(asyncio.wrap_future(step.future), step.timeout_s)
        elif self._sleep:
            await self._sleep(step)
        else:
            for part_s in self._divide_pause(step):
                await asyncio.sleep(part_s)  # in parts, so that `close` can end the pause

    def _run_steps[T](self, steps: Steps[T]) -> Coroutine[Any, Any, T]:
        return self._run_without_budgets(self._limit(steps))

    async def _run_without_budgets[T](self, steps: Steps[T]) -> T:
        return await self._drive(steps, self._carry_out)
