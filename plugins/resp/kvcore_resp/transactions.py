"""`MULTI`, `EXEC`, `DISCARD`, `WATCH` and `UNWATCH`."""

from kvcore.plugin import RequestError
from kvcore_resp.memory import watched_bytes
from kvcore_resp.replies import OK, CommandError, NullArray, Reply
from kvcore_resp.state import Multi, State, authorize
from kvcore_resp.storage import CommandTransaction, RespCaller, WatchError


async def multi(state: State, _: RespCaller) -> Reply:
    """`MULTI`."""
    if state.multi.is_open:
        raise CommandError("MULTI calls can not be nested")
    state.multi.is_open = True
    return OK


async def exec_(state: State, caller: RespCaller) -> Reply:
    """`EXEC`."""
    prepared = state.multi
    if not prepared.is_open:
        raise CommandError("EXEC without MULTI")

    try:
        if prepared.has_failed:
            raise CommandError("Transaction discarded because of previous errors.", "EXECABORT")
        if prepared.has_lost_watch:
            return NullArray()

        for operation, is_write in prepared.queued:  # the grant may have changed since the command was queued
            authorize(caller.grant, operation, is_write)

        operations = [operation for operation, _ in prepared.queued]
        transaction = CommandTransaction(
            operations, state.storage.max_reply_bytes, prepared.watched, prepared.size_bytes
        )
        transaction.may_write = any(is_write for _, is_write in prepared.queued)
        return await state.storage.transact(transaction, caller)
    except WatchError:
        return NullArray()
    finally:
        state.multi = Multi()


async def discard(state: State, _: RespCaller) -> Reply:
    """`DISCARD`."""
    if not state.multi.is_open:
        raise CommandError("DISCARD without MULTI")
    state.multi = Multi()
    return OK


async def watch(state: State, caller: RespCaller, *names: bytes) -> Reply:
    """`WATCH key [key …]`."""
    prepared = state.multi
    if prepared.is_open:
        raise CommandError("WATCH inside MULTI is not allowed")

    state.storage.check_key_count(len(names))
    keys = list(set(map(state.database.key, names)).difference(prepared.watched))
    state.storage.check_key_count(len(prepared.watched) + len(keys))
    for key in keys:
        caller.grant.check("read", key)

    size_bytes = watched_bytes(keys)
    max_bytes = state.storage.max_command_bytes
    if prepared.size_bytes + size_bytes > max_bytes:
        raise RequestError(f"the watched keys may take {max_bytes} bytes of memory (limits.batch_bytes)")
    caller.claim.take(size_bytes)

    prepared.watched |= await state.storage.read_states(keys, caller)
    prepared.size_bytes += size_bytes
    return OK


async def unwatch(state: State, _: RespCaller) -> Reply:
    """`UNWATCH`. Inside `MULTI` it does nothing, because `EXEC` checks the watched keys before it runs any command."""
    if not state.multi.is_open:
        state.multi = Multi()
    return OK
