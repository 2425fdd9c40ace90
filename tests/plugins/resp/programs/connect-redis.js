// An Express application keeps its sessions with connect-redis.
import assert from "node:assert/strict";
import { once } from "node:events";
import process from "node:process";

import { RedisStore } from "connect-redis";
import express from "express";
import session from "express-session";
import { createClient } from "redis";

const url = process.env.REDIS_URL;
const client = await createClient({ url }).on("error", console.error).connect();
const store = new RedisStore({ client });

const app = express();
app.use(session({ store, secret: "test", resave: false, saveUninitialized: false }));
app.get("/visit", (request, response) => {
  request.session.visits = (request.session.visits ?? 0) + 1;
  response.json(request.session.visits);
});
app.get("/visits", (request, response) => response.json(request.session.visits ?? 0));
const server = app.listen(0, "127.0.0.1");
await once(server, "listening");

let cookie = "";
async function get(path) {
  const response = await fetch(`http://127.0.0.1:${server.address().port}${path}`, { headers: { cookie } });
  cookie = response.headers.get("set-cookie")?.split(";")[0] ?? cookie;
  return response.json();
}

assert.equal(await get("/visit"), 1);
assert.equal(await get("/visit"), 2);
assert.equal(await get("/visits"), 2); // only renews the expiry

const sessions = await store.all();
assert.equal(sessions.length, 1);
assert.ok((await client.ttl(`sess:${sessions[0].id}`)) > 0);

await store.clear();
assert.equal(await get("/visits"), 0);

server.close();
await client.quit();
