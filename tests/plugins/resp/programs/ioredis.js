// ioredis with its default options, which include a check of INFO before the first command.
import assert from "node:assert/strict";
import { Buffer } from "node:buffer";
import process from "node:process";

import Redis from "ioredis";

const redis = new Redis(process.env.REDIS_URL);

const bytes = Buffer.from([0, 255, 13, 10]);
assert.equal(await redis.set("bytes", bytes, "EX", 600, "NX"), "OK");
assert.deepEqual(await redis.getBuffer("bytes"), bytes);

assert.deepEqual(await Promise.all([redis.incr("n"), redis.incr("n"), redis.get("n")]), [1, 2, "2"]);
assert.deepEqual(await redis.multi().incr("n").expire("n", 600).exec(), [[null, 3], [null, 1]]);

const pages = await redis.scanStream({ count: 1 }).toArray();
assert.deepEqual(pages.flat().sort(), ["bytes", "n"]);

assert.equal(await redis.quit(), "OK");
