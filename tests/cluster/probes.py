"""Asks the servers directly whether they serve, for comparison with kvcore."""

import asyncio
from collections.abc import Callable
from itertools import count
from typing import Final

import aio_pika
from aio_pika.abc import AbstractConnection
from aio_pika.exceptions import AMQPError
from pamqp.common import FieldValue

from deploy.servers import Database, RabbitCluster, RedisServers, ServerError, ServerProcess
from deploy.servers.redis import redis_command

_TIMEOUT_S: Final = 2.0
_queue_ids = count(1)


def redis_master_is_up(redis: RedisServers) -> Callable[[], bool]:
    """Return a condition: the server that the sentinels call the master is one."""

    def is_up() -> bool:
        role = redis_command(redis.current_master().port, "ROLE", password=redis.password)
        return isinstance(role, list) and role[0] == "master"

    return is_up


def master_was_replaced(redis: RedisServers, master: ServerProcess) -> Callable[[], bool]:
    """Return a condition: another server has become the master."""
    is_up = redis_master_is_up(redis)
    return lambda: redis.current_master() is not master and is_up()


def database_is_up(database: Database) -> Callable[[], bool]:
    """Return a condition: the database runs a statement."""
    return lambda: database.execute("SELECT 1") == "1"


def leader_is_elected(rabbit: RabbitCluster, node: ServerProcess) -> Callable[[], bool]:
    """Return a condition: a quorum queue, whose leader is on that node now, takes messages."""
    queue = f"probe-{next(_queue_ids)}"
    asyncio.run(_declare(rabbit, node, queue))
    save_new_queues(rabbit)
    return lambda: asyncio.run(_can_publish(rabbit, queue))


def save_new_queues(rabbit: RabbitCluster) -> None:
    """Make all nodes write the names of their quorum queues to disk, so that new queues survive a kill.

    A node saves a new name only after a delay. If the node is killed earlier, it logs `name_not_registered` when it
    starts again. If that happens on all nodes, the queue takes no more messages.
    """
    rabbit.ctl("eval", "[rpc:multicall(dets, sync, [Table]) || Table <- dets:all()].")


async def _declare(rabbit: RabbitCluster, node: ServerProcess, queue: str) -> None:
    arguments: dict[str, FieldValue] = {"x-queue-type": "quorum", "x-queue-leader-locator": "client-local"}
    async with await _connect(rabbit, node) as connection:
        channel = await connection.channel()
        await channel.declare_queue(queue, durable=True, arguments=arguments)


async def _can_publish(rabbit: RabbitCluster, queue: str) -> bool:
    live_nodes = [node for node in rabbit.nodes if node.is_running and not node.is_paused]
    if not live_nodes:
        return False
    try:
        async with asyncio.timeout(_TIMEOUT_S), await _connect(rabbit, live_nodes[0]) as connection:
            channel = await connection.channel()
            await channel.default_exchange.publish(aio_pika.Message(b"probe"), queue)
    except (AMQPError, OSError, TimeoutError) as error:
        raise ServerError(f"RabbitMQ does not take a message: {error}") from error
    return True


async def _connect(rabbit: RabbitCluster, node: ServerProcess) -> AbstractConnection:
    return await aio_pika.connect(
        host=node.host, port=node.port, login=rabbit.username, password=rabbit.password, timeout=_TIMEOUT_S
    )
