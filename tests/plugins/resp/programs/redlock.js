// Several clients of redlock protect a counter that they read and write in two steps.
import assert from "node:assert/strict";
import process from "node:process";

import Redis from "ioredis";
import Redlock from "redlock";

const clients = Array.from({ length: 4 }, () => new Redis(process.env.REDIS_URL));

async function count(redis) {
  const redlock = new Redlock([redis], { retryCount: -1, retryDelay: 5, retryJitter: 5 });
  for (let round = 0; round < 10; round++) {
    const lock = await (await redlock.acquire(["lock:a", "lock:b"], 60_000)).extend(60_000);
    await redis.set("count", Number(await redis.get("count")) + 1);
    await lock.release();
  }
}

await Promise.all(clients.map(count));
assert.equal(await clients[0].get("count"), "40");
await Promise.all(clients.map((redis) => redis.quit()));
