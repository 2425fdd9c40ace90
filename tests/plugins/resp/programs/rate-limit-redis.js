// Two Express applications share one limit through rate-limit-redis.
import assert from "node:assert/strict";
import { once } from "node:events";
import process from "node:process";

import express from "express";
import { rateLimit } from "express-rate-limit";
import { RedisStore } from "rate-limit-redis";
import { createClient } from "redis";

async function start() {
  const client = await createClient({ url: process.env.REDIS_URL }).on("error", console.error).connect();
  const store = new RedisStore({ sendCommand: (...words) => client.sendCommand(words) });

  const app = express();
  app.use(rateLimit({ windowMs: 600_000, limit: 20, store }));
  app.get("/", (_request, response) => response.end());
  const server = app.listen(0, "127.0.0.1");
  await once(server, "listening");
  return { client, server };
}

const sites = [await start(), await start()];
const requests = Array.from({ length: 60 }, (_, n) => fetch(`http://127.0.0.1:${sites[n % 2].server.address().port}/`));
const statuses = (await Promise.all(requests)).map((response) => response.status);
assert.deepEqual(statuses.sort(), [...Array(20).fill(200), ...Array(40).fill(429)]);

for (const { client, server } of sites) {
  server.close();
  await client.quit();
}
