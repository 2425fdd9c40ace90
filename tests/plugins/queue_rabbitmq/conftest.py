"""Each test gets its own queues on the shared cluster."""

import secrets
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager

import aio_pika
import pytest
from aio_pika.abc import AbstractChannel

from deploy.servers import RabbitCluster
from kvcore.system.secret import Secret
from kvcore_queue_rabbitmq import RabbitSettings
from kvcore_queue_rabbitmq.queue import RabbitQueue
from tests.plugins.queue_rabbitmq.queue_operations import connected_queue


@asynccontextmanager
async def open_channel(cluster: RabbitCluster) -> AsyncIterator[AbstractChannel]:
    """Open a channel to the first node."""
    url = f"amqp://{cluster.username}:{cluster.password}@{cluster.hosts[0]}/"
    async with await aio_pika.connect(url, timeout=30) as connection:
        yield await connection.channel()


@pytest.fixture
def cluster(rabbitmq_cluster: RabbitCluster) -> Iterator[RabbitCluster]:
    """Yield the cluster to a test that breaks it, and restore it afterwards."""
    yield rabbitmq_cluster
    rabbitmq_cluster.restore()


@pytest.fixture
async def channel(rabbitmq_cluster: RabbitCluster) -> AsyncIterator[AbstractChannel]:
    """Yield a channel for what the plugin never does."""
    async with open_channel(rabbitmq_cluster) as channel:
        yield channel


@pytest.fixture
async def settings(rabbitmq_cluster: RabbitCluster) -> AsyncIterator[RabbitSettings]:
    """Yield settings with a new prefix, and delete its queues afterwards."""
    settings = RabbitSettings(
        hosts=tuple(rabbitmq_cluster.hosts),
        username=rabbitmq_cluster.username,
        password=Secret(rabbitmq_cluster.password),
        prefix=f"test-{secrets.token_hex(6)}",
    )
    yield settings
    async with open_channel(rabbitmq_cluster) as channel:
        for name in settings.queues():
            await channel.queue_delete(name, timeout=30)


@pytest.fixture
async def queue(settings: RabbitSettings) -> AsyncIterator[RabbitQueue]:
    """Yield a connected queue."""
    async with connected_queue(settings) as queue:
        yield queue
