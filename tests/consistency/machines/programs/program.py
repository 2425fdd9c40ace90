"""A program with the default settings: `python program.py sync|async URL PREFIX`. `program.mjs` does the same.

It prints a line once it works, and its report when its input closes. It imports only kvcore, so that it also runs with
the client of the previous release.
"""

import asyncio
import json
import sys
import time
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, suppress

from kvcore.client import AsyncClient, Client
from kvcore.errors import KvcoreError, LockLostError

LOCKS = 50
PAUSE_S = 0.1

kind, url, prefix = sys.argv[1:]
client = Client(url) if kind == "sync" else AsyncClient(url)
longest_s, problems = defaultdict(float), []
stopped = asyncio.Event()
written = counted = 0


async def call(function, *arguments):
    return await (asyncio.to_thread(function, *arguments) if kind == "sync" else function(*arguments))


async def iterate(items):
    with suppress(StopAsyncIteration):
        while item := await (call(next, items, None) if kind == "sync" else anext(items)):
            yield item


async def enter(stack, context):
    if kind == "async":
        return await stack.enter_async_context(context)
    stack.push_async_callback(call, context.__exit__, None, None, None)
    return await call(context.__enter__)


def record(name, duration_s):
    longest_s[name] = max(longest_s[name], duration_s)


async def read():
    if await call(client.get, f"{prefix}data/number") is None:
        problems.append("read: the key is missing")


async def write():
    global written
    written += 1
    await call(client.put, f"{prefix}data/number", written)


async def increment():
    global counted
    expected, counted = counted + 1, (await call(client.increment, f"{prefix}count")).json()
    if counted != expected:
        problems.append(f"increment: {counted} instead of {expected}")


async def list_keys():
    keys = [listed.key async for listed in iterate(client.keys(f"{prefix}data/"))]
    if keys != [f"{prefix}data/number"]:
        problems.append(f"list: {keys}")


async def repeat(name, job):
    while not stopped.is_set():
        started_at = time.monotonic()
        try:
            await job()
        except KvcoreError as error:
            problems.append(f"{name} failed after {time.monotonic() - started_at:.1f} s: {error}")
        record(name, time.monotonic() - started_at)
        await asyncio.sleep(PAUSE_S)


async def watch():
    """Record the longest time without a change, until the last write has arrived."""
    changed_at = time.monotonic()
    async for change in iterate(client.watch(f"{prefix}data/", after="beginning", values=True)):
        record("watch", time.monotonic() - changed_at)
        changed_at = time.monotonic()
        if change.value.json() is None:
            return


async def follow(mirror):
    while not stopped.is_set():
        record("mirror", mirror.age_s)
        await asyncio.sleep(PAUSE_S)


async def hold(name, is_held):
    with suppress(LockLostError):
        async with AsyncExitStack() as stack:
            lock = await enter(stack, client.lock(name))
            is_held.set()
            await stopped.wait()
    if lock.lost.is_set():
        problems.append("a lock was lost")


async def main():
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(2 * LOCKS))
    async with AsyncExitStack() as stack:
        await enter(stack, client)
        await write()
        mirror = await enter(stack, client.mirror(f"{prefix}data/", stale_if_error_s=3600))
        watching = asyncio.create_task(watch())

        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(follow(mirror))
            for name, job in {"read": read, "write": write, "increment": increment, "list": list_keys}.items():
                tasks.create_task(repeat(name, job))
            for number in range(LOCKS):  # so that the renewals are spread over their interval
                tasks.create_task(hold(f"{prefix}locks/{number}", is_held := asyncio.Event()))
                await asyncio.gather(is_held.wait(), asyncio.sleep(PAUSE_S))

            print("running", flush=True)
            await asyncio.to_thread(sys.stdin.read)
            stopped.set()

        await call(client.put, f"{prefix}data/number", None)
        await asyncio.wait_for(watching, 60)
        if (stored := await call(client.increment, f"{prefix}count", 0)).json() != counted:
            problems.append(f"the counter ends at {stored.json()} instead of {counted}")
    print(json.dumps({"longest_s": longest_s, "problems": problems}))


asyncio.run(main())
