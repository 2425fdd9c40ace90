"""The administration of a node: `client.admin`."""

from collections.abc import Awaitable, Callable, Iterable, Sequence
from datetime import datetime
from typing import Any, Final, Literal
from urllib.parse import quote

import msgspec

from kvcore.client._calls.batch_operations import Put
from kvcore.client._calls.responses import (
    ReceivedResponse,
    has_problem,
    json_parser,
    parse_json,
    raise_for_status,
    to_error,
    unexpected_response_error,
)
from kvcore.client._calls.retry import Call, Retrier, Steps, async_method, cover_attempts, sync_method
from kvcore.client._operations.tracker import Tracker
from kvcore.client._values.arguments import build_embedded_value, build_query, to_expiry, to_int, to_str
from kvcore.errors import KvcoreError, RequestError, UnavailableError
from kvcore.model import JSON
from kvcore.wire import admin as wire
from kvcore.wire.admin import DeadLetter, Plugins, QueueStats, ReplayResult, Setting, SkippedLetter
from kvcore.wire.cluster import Cluster
from kvcore.wire.decoding import json_decoder
from kvcore.wire.history import ErasedPage
from kvcore.wire.kv import Data
from kvcore.wire.problems import Problem
from kvcore.wire.tokens import CreatedToken, TokenInfo, TokenList, check_name_is_no_secret, new_token

_PROBE_TIMEOUT_S: Final = 5.0
"""How long a node waits for its probe to return."""
_SLOW_OPERATION_TIMEOUT_S: Final = 60.0
"""The extra time for a request below /admin. An attempt must outlast the timeout of our NGINX, because NGINX counts no
failure of a node that hangs if the client leaves first."""


class EntryToRestore(msgspec.Struct, frozen=True):
    """A key to restore, with the version and expiry that it had."""

    key: str
    value: bytes
    media_type: str
    version: str
    expires_at: datetime | None = None


class RestoreOutcome(msgspec.Struct, frozen=True):
    """The result for a key.

    "newer": the key has a newer version, which is in `version`. "expired": the key has expired.
    """

    key: str
    version: str
    detail: Literal["restored", "newer", "expired"]


class AdminOperations:
    """The operations of `Admin` and `AsyncAdmin`."""

    def __init__(self, retrier: Retrier, tracker: Tracker) -> None:
        self._retrier = retrier
        self._tracker = tracker

    def cluster(self) -> Steps[Cluster]:
        """Return every node, worker and server with its role, version and health, and the cluster's traffic."""
        return self._get("/cluster", Data[Cluster])

    def config(self) -> Steps[list[Setting]]:
        """Return all settings of the node. The values of secrets are hidden."""
        return self._get("/config", Data[list[Setting]])

    def plugins(self) -> Steps[Plugins]:
        """Return the plugins that are installed on the node."""
        return self._retrier.run(Call(method="GET", target="/admin/plugins", parse=json_parser(Plugins)))

    def tokens(self) -> Steps[TokenList]:
        """Return the stored tokens, and those in the node's file and configuration, without their secrets.

        Raises:
            UnsupportedError: the node asks for no tokens, or has another authenticator.
        """
        return self._retrier.run(Call(method="GET", target="/admin/tokens", parse=json_parser(TokenList)))

    def create_token(
        self, name: str, *, scopes: Iterable[str], prefixes: Iterable[str] = ("",), expires_at: datetime | None = None
    ) -> Steps[CreatedToken]:
        """Create a token. Save the result's `token`, because the store keeps only its digest.

        The scopes are "read", "write" and "admin". By default, the token is for all keys and never expires. It works on
        all nodes within 2 seconds. If a response is lost, the client's retry gets the same token.

        Raises:
            ForbiddenError: the token would have more scopes than the client's own token, or would outlast it.
            RequestError: an argument is invalid, the name is in use, or there is no space for more tokens.
            UnavailableError: if `outcome` is "unknown", revoke the name before you use it again.
        """
        body = {
            "name": _to_token_name(name),
            "scopes": _to_strings("scopes", scopes),
            "prefixes": _to_strings("prefixes", prefixes),
            "expires_at": to_expiry(expires_at),
            "token": new_token(),  # the node recognises a retry by this
        }
        return (yield from self._retrier.run(_build_post("/tokens", body, json_parser(Data[CreatedToken])))).data

    def revoke_token(self, name: str) -> Steps[TokenInfo | None]:
        """Revoke a stored token, and return what it allowed. It fails on all nodes within 2 seconds.

        The result is None if a response was lost, and the client's retry has found the token gone.

        Raises:
            RequestError: no token has this name, or the token is in the node's file or configuration.
        """

        def parse(response: ReceivedResponse) -> TokenInfo | None:
            if attempts.may_have_applied and has_problem(response, "no-such-token"):
                return None
            return json_parser(Data[TokenInfo])(response).data

        target = f"/admin/tokens{build_query(name=_to_token_name(name))}"
        call = Call(method="DELETE", target=target, is_write=True, parse=parse)
        attempts = self._retrier.begin(call)
        return (yield from self._retrier.run(call, attempts))

    def reset_tokens(self) -> Steps[None]:
        """Remove all stored tokens if they are damaged.

        Raises:
            RequestError: the stored tokens are intact.
        """
        yield from self.tokens()  # fails unless this is a node. Any server could send the `{}` that confirms a reset.
        yield from self.post("/tokens/reset", {}, wire.Nothing)

    def clear_cache(self) -> Steps[None]:
        """Clear the cache for all nodes that share it. Until it is full again, more reads go to the store."""
        yield from self.post("/cache/clear", {}, wire.Cleared)

    def queue(self) -> Steps[QueueStats]:
        """Return the numbers of messages, workers and dead letters.

        Raises:
            UnsupportedError: the node has no queue.
        """
        return self._get("/queue", Data[QueueStats])

    def lag(self) -> Steps[float]:
        """Measure how many seconds a write takes through the queue to the store, with a probe that changes nothing.

        Raises:
            UnavailableError: the probe did not return within 5 seconds. It is not retried.
            UnsupportedError: the node has no queue.
        """
        call = Call(
            method="GET",
            target="/admin/queue/lag",
            parse=json_parser(Data[wire.Lag]),
            wait_s=_PROBE_TIMEOUT_S,
            no_retry=True,
        )
        return (yield from self._retrier.run(call)).data.lag_s

    def dead_letters(self, limit: int = 100) -> Steps[list[DeadLetter]]:
        """Return up to `limit` (1 to 1000) dead letters without their values, oldest first.

        A dead letter that a replay has not stored moves to the end.

        Raises:
            UnsupportedError: the queue does not keep dead letters.
        """
        return self._get(f"/dead-letters?limit={to_int('limit', limit)}", Data[list[DeadLetter]])

    def dead_letter(self, id: str) -> Steps[DeadLetter | None]:  # noqa: A002 - its name in the API
        """Return a dead letter with its value, or None if it does not exist."""
        id = to_str("id", id)  # noqa: A001 - as above
        if not id.strip("."):
            raise RequestError(f"{id!r} is not the id of a dead letter")  # "." and ".." would name another path

        def parse(response: ReceivedResponse) -> DeadLetter | None:
            if has_problem(response, "no-such-dead-letter"):
                return None
            return json_parser(Data[DeadLetter])(response).data

        target = f"/admin/dead-letters/{quote(id, safe='', errors='replace')}"
        return self._retrier.run(Call(method="GET", target=target, parse=parse, wait_s=_SLOW_OPERATION_TIMEOUT_S))

    def replay(
        self,
        ids: Iterable[str],
        *,
        force: bool = False,
        on_skip: Callable[[SkippedLetter], object] | None = None,
        on_result: Callable[[ReplayResult], object] | None = None,
    ) -> Steps[int]:
        """Write dead letters again, and return how many were stored. All others stay dead letters.

        `on_result` gets the result of each dead letter that exists. A write that could bring back a deleted key is
        skipped, and is also passed to `on_skip`. `force` stores those of them that have `can_force`.

        If a response is lost, the client retries the request, and the dead letters that were removed the first time are
        neither counted nor reported.
        """

        def report(replayed: wire.Replayed) -> int:
            if on_skip is not None:
                for letter in replayed.skipped:
                    on_skip(letter)
            if on_result is not None:
                for result in replayed.results:
                    on_result(result)
            return replayed.replayed

        options = {"force": True} if force else {}
        return self._settle("replay", ids, Data[wire.Replayed], report, **options)

    def discard(self, ids: Iterable[str]) -> Steps[int]:
        """Delete dead letters, and return how many existed. They are counted as in `replay`."""
        return self._settle("discard", ids, Data[wire.Discarded], lambda result: result.discarded)

    def purge(self, progress: Callable[[int], object] | None = None) -> Steps[int]:
        """Remove expired values and old tombstones from the store, and return their number.

        The client sends requests until nothing is left, and calls `progress` with the number so far after each.
        """
        removed = 0
        is_first = True
        while True:
            call = _build_post("/purge", {}, json_parser(Data[wire.Purged]))
            result = (yield from self._retrier.run_part(call, is_first=is_first)).data
            is_first = False

            removed += result.removed
            if progress:
                progress(removed)
            if not result.more:
                return removed

    def erase_history(
        self, *, key: str | None = None, prefix: str | None = None, progress: Callable[[int], object] | None = None
    ) -> Steps[int]:
        """Erase the earlier versions of a key or a prefix, and their values in deletions. Return their number.

        The current values stay. The client calls `progress` with the number so far after each request.

        Raises:
            RequestError: both `key` and `prefix` are given, or neither.
        """
        erased = 0
        cursor = None
        while True:
            call = Call(
                method="DELETE",
                target=f"/admin/history{build_query(key=key, prefix=prefix, cursor=cursor)}",
                is_write=True,
                wait_s=_SLOW_OPERATION_TIMEOUT_S,
                parse=json_parser(ErasedPage),
            )
            page = yield from self._retrier.run_part(call, is_first=cursor is None)

            erased += page.data.erased
            if progress:
                progress(erased)

            cursor = page.cursor
            if cursor is None:
                return erased

    def restore(self, entries: Iterable[EntryToRestore]) -> Steps[Sequence[RestoreOutcome | KvcoreError]]:
        """Write keys with the versions and expiry that they had, in one request. Return the results in order.

        Newer versions in the store are not replaced. An invalid entry has its error as its result. If an entry may
        succeed later, the client retries the whole request. The limits are those of a batch.

        Raises:
            RequestError: an entry or the request is invalid. Nothing was restored.
        """
        wire_entries = [
            wire.RestoreEntry(
                key=to_str("key", entry.key),
                version=to_str("version", entry.version),
                media_type=to_str("media_type", entry.media_type),
                expires_at=entry.expires_at,
                **build_embedded_value(entry.key, entry.value, entry.media_type),
            )
            for entry in entries
        ]

        def parse(response: ReceivedResponse) -> Sequence[RestoreOutcome | KvcoreError]:
            raise_for_status(response)
            items = parse_json(response, wire.RestoreResults).data
            if len(items) != len(wire_entries):
                raise unexpected_response_error(response)

            results = [_parse_restore_result(item, response) for item in items]
            # Raising this error makes the retrier repeat the whole request, which is safe for the other entries too.
            for result in results:
                if isinstance(result, UnavailableError):
                    raise result.after(may_have_applied=any(map(_may_be_restored, results)))
            return results

        call = _build_post("/restore", wire.RestoreRequest(entries=wire_entries), parse)
        attempts = self._retrier.begin(call)

        puts = [Put(entry.key, None) for entry in wire_entries]  # these only tell the tracker which keys are written
        results = yield from self._tracker.track(puts, self._retrier.run(call, attempts))
        # If an earlier attempt may have been applied, the error of an entry must not say that nothing was changed.
        return [cover_attempts(result, is_write=True, may_have_applied=attempts.may_have_applied) for result in results]

    def post[T](self, path: str, body: object, type_: type[T]) -> Steps[T]:
        """Send JSON to the route of a plugin at `/admin` + `path`, and return its response as `type_`.

        The client retries the request, so the route must be safe to repeat.
        """
        return self._retrier.run(_build_post(path, body, json_parser(type_)))

    def _settle[T](
        self, action: str, ids: Iterable[str], type_: type[Data[T]], count: Callable[[T], int], **options: bool
    ) -> Steps[int]:
        """Replay or discard dead letters, in as many requests as needed. Add up the `count` of each response."""
        remaining = [to_str("id", letter_id) for letter_id in ids]
        counts: list[int] = []
        while chunk := remaining[: wire.MAX_DEAD_LETTERS]:
            call = _build_post(f"/dead-letters/{action}", {"ids": chunk, **options}, json_parser(type_))
            response = yield from self._retrier.run_part(call, is_first=not counts)
            counts.append(count(response.data))
            remaining[: len(chunk)] = response.data.remaining if isinstance(response.data, wire.Replayed) else []
        return sum(counts)

    def _get[T](self, path: str, type_: type[Data[T]]) -> Steps[T]:
        call = Call(method="GET", target=f"/admin{path}", parse=json_parser(type_), wait_s=_SLOW_OPERATION_TIMEOUT_S)
        return (yield from self._retrier.run(call)).data


class Admin:
    """The administration of a node: `Client.admin`. The token needs the scope `admin`.

    The methods retry requests and raise errors as those of `Client` do. All of them are safe to repeat.
    """

    def __init__(self, operations: AdminOperations, run_steps: Callable[[Steps[Any]], Any]) -> None:
        self._operations = operations
        self._run_steps = run_steps

    cluster = sync_method(AdminOperations.cluster)
    config = sync_method(AdminOperations.config)
    plugins = sync_method(AdminOperations.plugins)
    tokens = sync_method(AdminOperations.tokens)
    create_token = sync_method(AdminOperations.create_token)
    revoke_token = sync_method(AdminOperations.revoke_token)
    reset_tokens = sync_method(AdminOperations.reset_tokens)
    clear_cache = sync_method(AdminOperations.clear_cache)
    queue = sync_method(AdminOperations.queue)
    lag = sync_method(AdminOperations.lag)
    dead_letters = sync_method(AdminOperations.dead_letters)
    dead_letter = sync_method(AdminOperations.dead_letter)
    replay = sync_method(AdminOperations.replay)
    discard = sync_method(AdminOperations.discard)
    purge = sync_method(AdminOperations.purge)
    erase_history = sync_method(AdminOperations.erase_history)
    restore = sync_method(AdminOperations.restore)
    post = sync_method(AdminOperations.post)


class AsyncAdmin:
    """The same as `Admin`, for asyncio: `AsyncClient.admin`."""

    def __init__(self, operations: AdminOperations, run_steps: Callable[[Steps[Any]], Awaitable[Any]]) -> None:
        self._operations = operations
        self._run_steps = run_steps

    cluster = async_method(AdminOperations.cluster)
    config = async_method(AdminOperations.config)
    plugins = async_method(AdminOperations.plugins)
    tokens = async_method(AdminOperations.tokens)
    create_token = async_method(AdminOperations.create_token)
    revoke_token = async_method(AdminOperations.revoke_token)
    reset_tokens = async_method(AdminOperations.reset_tokens)
    clear_cache = async_method(AdminOperations.clear_cache)
    queue = async_method(AdminOperations.queue)
    lag = async_method(AdminOperations.lag)
    dead_letters = async_method(AdminOperations.dead_letters)
    dead_letter = async_method(AdminOperations.dead_letter)
    replay = async_method(AdminOperations.replay)
    discard = async_method(AdminOperations.discard)
    purge = async_method(AdminOperations.purge)
    erase_history = async_method(AdminOperations.erase_history)
    restore = async_method(AdminOperations.restore)
    post = async_method(AdminOperations.post)


def _build_post[T](path: str, body: Any, parse: Callable[[ReceivedResponse], T]) -> Call[T]:
    """Return a request that changes something. Every such request below /admin is safe to repeat."""
    return Call(
        method="POST",
        target=f"/admin{path}",
        headers={"Content-Type": JSON},
        body=msgspec.json.encode(body),
        is_write=True,
        wait_s=_SLOW_OPERATION_TIMEOUT_S,
        parse=parse,
    )


def _to_token_name(name: str) -> str:
    """Refuse a token in place of its name before it is sent, because proxies log URLs."""
    name = to_str("name", name)
    try:
        check_name_is_no_secret(name)
    except ValueError as error:
        raise RequestError(str(error)) from None
    return name


def _to_strings(name: str, argument: Iterable[str]) -> list[str]:
    if isinstance(argument, str):  # "shop/" would allow all keys that begin with s, h, o, p or /
        raise TypeError(f"{name} must be a list of strings, such as [{argument!r}]")
    return [to_str(name, item) for item in argument]


def _parse_restore_result(item: wire.RestoreResult, response: ReceivedResponse) -> RestoreOutcome | KvcoreError:
    if item.problem:
        return to_error(json_decoder(Problem).decode(item.problem))
    if not item.detail or not item.version:
        raise unexpected_response_error(response)
    return RestoreOutcome(item.key, item.version, item.detail)


def _may_be_restored(result: RestoreOutcome | KvcoreError) -> bool:
    return result.outcome == "unknown" if isinstance(result, UnavailableError) else isinstance(result, RestoreOutcome)
