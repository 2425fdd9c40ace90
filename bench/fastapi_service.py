"""A conventional FastAPI service with kvcore's architecture: a Redis cache, a RabbitMQ write queue and PostgreSQL.

It uses asynchronous drivers, connection pools, publisher confirms and a quorum queue, and handles each request
separately. `app` is the API. Running the module starts the worker.
"""

import asyncio
import os
import secrets
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Annotated

import aio_pika
import uvloop
from aio_pika.abc import AbstractIncomingMessage, AbstractQueue
from fastapi import Depends, FastAPI, HTTPException
from fastapi.security import HTTPAuthorizationCredentials, HTTPBearer
from psycopg_pool import AsyncConnectionPool
from pydantic import BaseModel
from redis.asyncio import BlockingConnectionPool, Redis

_TTL_S = 3600
_UPSERT = """
    INSERT INTO kv VALUES (%s, %s, %s)
    ON CONFLICT (key) DO UPDATE SET version = excluded.version, value = excluded.value WHERE kv.version < excluded.version
"""


class Item(BaseModel):
    """A key and its value."""

    key: str
    value: str


class Document(BaseModel):
    """The body of a write, and of the response to a read."""

    data: Item


@asynccontextmanager
async def _connect() -> AsyncIterator[tuple[AsyncConnectionPool, AbstractQueue]]:
    async with (
        AsyncConnectionPool(os.environ["DATABASE_URL"], min_size=8, kwargs={"autocommit": True}, open=False) as pool,
        await aio_pika.connect_robust(os.environ["AMQP_URL"]) as broker,
    ):
        channel = await broker.channel(publisher_confirms=True)
        await channel.set_qos(prefetch_count=100)
        yield pool, await channel.declare_queue(os.environ["QUEUE"], durable=True, arguments={"x-queue-type": "quorum"})


@asynccontextmanager
async def _lifespan(app: FastAPI) -> AsyncIterator[None]:
    connections = BlockingConnectionPool.from_url(os.environ["REDIS_URL"], max_connections=64, decode_responses=True)
    async with _connect() as (pool, queue), Redis.from_pool(connections) as cache:
        app.state.pool, app.state.queue, app.state.cache = pool, queue, cache
        yield


async def _authenticate(bearer: Annotated[HTTPAuthorizationCredentials, Depends(HTTPBearer())]) -> None:
    if not secrets.compare_digest(bearer.credentials, os.environ["TOKEN"]):
        raise HTTPException(401)


app = FastAPI(lifespan=_lifespan, dependencies=[Depends(_authenticate)])


@app.get("/kv")
async def read(key: str) -> Document:
    """Read from the cache, or from the database after a miss."""
    value = await app.state.cache.get(key)
    if value is None:
        async with app.state.pool.connection() as connection:
            cursor = await connection.execute("SELECT value FROM kv WHERE key = %s", (key,))
            row = await cursor.fetchone()
        if row is None:
            raise HTTPException(404)
        value = row[0]
        await app.state.cache.set(key, value, ex=_TTL_S, nx=True)
    return Document(data=Item(key=key, value=value))


@app.put("/kv", status_code=202)
async def write(document: Document) -> dict[str, str]:
    """Queue the write, then update the cache."""
    item, queue = document.data, app.state.queue
    headers: aio_pika.abc.HeadersType = {"key": item.key, "version": time.time_ns()}
    message = aio_pika.Message(item.value.encode(), headers=headers, delivery_mode=aio_pika.DeliveryMode.PERSISTENT)
    await queue.channel.default_exchange.publish(message, queue.name)
    await app.state.cache.set(item.key, item.value, ex=_TTL_S)
    return {"detail": "queued"}


async def _work() -> None:
    async with _connect() as (pool, queue):

        async def store(message: AbstractIncomingMessage) -> None:
            row = (message.headers["key"], message.headers["version"], message.body.decode())
            async with message.process(requeue=True), pool.connection() as connection:
                await connection.execute(_UPSERT, row)

        await queue.consume(store)
        await asyncio.Future()


if __name__ == "__main__":
    uvloop.run(_work())
