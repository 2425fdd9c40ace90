"""The table of the commands. Unless scripts are off, a node adds the rows of `scripts`.

To add a command, write its function in a module such as `strings`, and give it a row in `COMMANDS` and a place in the
table of docs/use/redis-clients.md. Then add it to two files in tests/plugins/resp:

* to `READS`, `WRITES` or `REVEALING_WRITES` in test_commands.py, which test the grant that a command on keys needs;
* to the generator in test_comparison.py, which compares the replies with a real Redis.
"""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Final, Literal

import msgspec

from kvcore.plugin import RequestKind
from kvcore_resp import counters, handshake, keys, listings, strings, transactions
from kvcore_resp.operations import KeyOperation
from kvcore_resp.replies import CommandError, Reply
from kvcore_resp.state import State
from kvcore_resp.storage import RespCaller


class KeyCommand(msgspec.Struct, frozen=True):
    """A command on the keys that it names. It can be a part of a transaction.

    Attributes:
        arity: The number of words, with the name. As in Redis, -3 means at least 3.
        kind: How the command counts in the node's metrics. Every kind but "read" writes.
        build: Takes the `Database` and the arguments. It raises `RequestError` if an argument is not valid.
        needs_read_and_write: The command needs the scopes `read` and `write`, even without keys.
        prepare: Takes the `State`, the `RespCaller` and the first argument, and loads what `build` needs.
    """

    arity: int
    kind: RequestKind
    build: Callable[..., KeyOperation]
    needs_read_and_write: bool = False
    prepare: Callable[[State, RespCaller, bytes], Awaitable[object]] | None = None


class SessionCommand(msgspec.Struct, frozen=True):
    """Any other command.

    Attributes:
        arity: As in `KeyCommand`.
        kind: As in `KeyCommand`. None: the command uses no keys, so it counts neither as a request nor for rate limits.
        run: Takes the `State`, the `RespCaller` and the arguments.
        in_multi: What happens after `MULTI`. With "hold-reply", the command runs, and `EXEC` returns its reply.
        is_open: The command needs no token.
        needs_read_and_write: As in `KeyCommand`.
        in_script: Runs the command for a script, and takes only the arguments. None: a script cannot call it.
    """

    arity: int
    kind: RequestKind | None
    run: Callable[..., Awaitable[Reply]]
    in_multi: Literal["reply-now", "hold-reply", "refuse"] = "refuse"
    is_open: bool = False
    needs_read_and_write: bool = False
    in_script: Callable[..., Reply] | None = None


Command = KeyCommand | SessionCommand


def has_arity(command: Command, count: int) -> bool:
    """Return True if a command can have this number of words."""
    return count == command.arity or 0 < -command.arity <= count


def _stateless(arity: int, reply: Callable[..., Reply]) -> SessionCommand:
    async def run(_state: State, _: RespCaller, *words: bytes) -> Reply:
        return reply(*words)

    return SessionCommand(arity, None, run, in_multi="hold-reply", in_script=reply)


async def _describe_commands(state: State, _caller: RespCaller, *words: bytes) -> Reply:
    """`COMMAND [COUNT | LIST]`."""
    match [word.upper() for word in words]:
        case []:
            return []
        case [b"COUNT"]:
            return len(state.metrics.commands)
        case [b"LIST"]:
            return list(state.metrics.commands)
        case [b"DOCS", *_]:  # `redis-cli` tries this at each start, so it is not worth a line in the log
            raise CommandError("unknown subcommand 'DOCS'", "UNSUPPORTED")
    raise handshake.subcommand_error(b"command", words[0])


COMMANDS: Final[dict[bytes, Command]] = {
    b"get": KeyCommand(2, "read", strings.get),
    b"mget": KeyCommand(-2, "read", strings.mget),
    b"strlen": KeyCommand(2, "read", strings.strlen),
    b"getrange": KeyCommand(4, "read", strings.getrange),
    b"substr": KeyCommand(4, "read", strings.getrange),
    b"set": KeyCommand(-3, "write", strings.set_),
    b"setnx": KeyCommand(3, "write", strings.msetnx),
    b"setex": KeyCommand(4, "write", partial(strings.setex, "setex", b"EX")),
    b"psetex": KeyCommand(4, "write", partial(strings.setex, "psetex", b"PX")),
    b"mset": KeyCommand(-3, "write", strings.mset),
    b"msetnx": KeyCommand(-3, "write", strings.msetnx),
    b"msetex": KeyCommand(-4, "write", strings.msetex),
    b"getset": KeyCommand(3, "write", strings.getset),
    b"getdel": KeyCommand(2, "delete", strings.getdel),
    b"getex": KeyCommand(-2, "write", strings.getex),
    b"incr": KeyCommand(2, "write", counters.incrby),
    b"decr": KeyCommand(2, "write", counters.decrby),
    b"incrby": KeyCommand(3, "write", counters.incrby),
    b"decrby": KeyCommand(3, "write", counters.decrby),
    b"incrbyfloat": KeyCommand(3, "write", counters.incrbyfloat),
    b"increx": KeyCommand(-2, "write", counters.increx),
    b"del": KeyCommand(-2, "delete", keys.delete),
    b"unlink": KeyCommand(-2, "delete", keys.delete),
    b"delex": KeyCommand(-2, "delete", keys.delex),
    b"exists": KeyCommand(-2, "read", keys.exists),
    b"touch": KeyCommand(-2, "read", keys.exists),
    b"type": KeyCommand(2, "read", keys.type_),
    b"rename": KeyCommand(3, "write", keys.rename),
    b"renamenx": KeyCommand(3, "write", keys.renamenx),
    b"expire": KeyCommand(-3, "write", partial(keys.expire, "expire", b"EX")),
    b"pexpire": KeyCommand(-3, "write", partial(keys.expire, "pexpire", b"PX")),
    b"expireat": KeyCommand(-3, "write", partial(keys.expire, "expireat", b"EXAT")),
    b"pexpireat": KeyCommand(-3, "write", partial(keys.expire, "pexpireat", b"PXAT")),
    b"ttl": KeyCommand(2, "read", partial(keys.ttl, 1000)),
    b"pttl": KeyCommand(2, "read", partial(keys.ttl, 1)),
    b"expiretime": KeyCommand(2, "read", partial(keys.ttl, 1000, is_absolute=True)),
    b"pexpiretime": KeyCommand(2, "read", partial(keys.ttl, 1, is_absolute=True)),
    b"persist": KeyCommand(2, "write", keys.persist),
    b"keys": SessionCommand(2, "listing", listings.keys),
    b"scan": SessionCommand(-2, "listing", listings.scan),
    b"dbsize": SessionCommand(1, "listing", listings.dbsize),
    b"flushdb": SessionCommand(-1, "delete", listings.flushdb),
    b"multi": SessionCommand(1, None, transactions.multi, in_multi="reply-now"),
    b"exec": SessionCommand(1, "batch", transactions.exec_, in_multi="reply-now"),
    b"discard": SessionCommand(1, None, transactions.discard, in_multi="reply-now", is_open=True),
    b"watch": SessionCommand(-2, "read", transactions.watch, in_multi="reply-now"),
    b"unwatch": SessionCommand(1, None, transactions.unwatch, in_multi="hold-reply"),
    b"auth": SessionCommand(-2, None, handshake.auth, is_open=True),
    b"hello": SessionCommand(-1, None, handshake.hello, is_open=True),
    b"quit": SessionCommand(-1, None, handshake.quit_, in_multi="reply-now", is_open=True),
    b"select": SessionCommand(2, None, handshake.select),
    b"client": SessionCommand(-2, None, handshake.client),
    b"config": SessionCommand(-2, None, handshake.config),
    b"module": SessionCommand(-2, None, handshake.module, in_multi="hold-reply"),
    b"command": SessionCommand(-1, None, _describe_commands),
    b"info": SessionCommand(-1, None, handshake.info, in_multi="hold-reply"),
    b"ping": _stateless(-1, handshake.ping),
    b"time": _stateless(1, handshake.time_),
    b"echo": _stateless(2, handshake.echo),
}
