// What program.py does, with the TypeScript client: `node program.mjs URL PREFIX`.

import { once } from "node:events";
import { setTimeout as sleep } from "node:timers/promises";
import { Client, KvcoreError, LockLostError } from "kvcore";

const LOCKS = 50;
const PAUSE_MS = 100;

const [url, prefix] = process.argv.slice(2);
const client = new Client(url);
const [key, longest, problems] = [`${prefix}data/number`, {}, []];
let [written, counted, isStopped] = [0, 0, false];
const stopped = once(process.stdin.resume(), "end").then(() => (isStopped = true));

const now = () => performance.now() / 1000;
const record = (name, seconds) => (longest[name] = Math.max(longest[name] ?? 0, seconds));

const jobs = {
  async read() {
    if (!(await client.get(key))) problems.push("read: the key is missing");
  },
  write: () => client.put(key, ++written),
  async increment() {
    const expected = counted + 1;
    counted = (await client.increment(`${prefix}count`)).json();
    if (counted !== expected) problems.push(`increment: ${counted} instead of ${expected}`);
  },
  async list() {
    const keys = await Array.fromAsync(client.keys(`${prefix}data/`), ({ key }) => key);
    if (keys.join() !== key) problems.push(`list: ${keys}`);
  },
};

async function repeat([name, job]) {
  while (!isStopped) {
    const startedAt = now();
    await job().catch((error) => {
      if (!(error instanceof KvcoreError)) throw error;
      problems.push(`${name} failed after ${(now() - startedAt).toFixed(1)} s: ${error.message}`);
    });
    record(name, now() - startedAt);
    await sleep(PAUSE_MS);
  }
}

async function watch() {
  let changedAt = now();
  for await (const { value } of client.watch(`${prefix}data/`, { after: "beginning", values: true })) {
    record("watch", now() - changedAt);
    changedAt = now();
    if (value.json() === null) return;
  }
}

async function follow(mirror) {
  for (; !isStopped; await sleep(PAUSE_MS)) record("mirror", mirror.ageSeconds);
  mirror.close();
}

await jobs.write();
const watching = watch();
const tasks = [follow(await client.mirror(`${prefix}data/`, { staleIfErrorSeconds: 3600 })), ...Object.entries(jobs).map(repeat)];
for (let number = 0; number < LOCKS; number++) {
  const held = Promise.withResolvers();
  const holding = client.lock(`${prefix}locks/${number}`, () => (held.resolve(), stopped)).catch((error) => {
    if (!(error instanceof LockLostError)) throw error;
    problems.push("a lock was lost");
  });
  tasks.push(holding);
  await Promise.all([held.promise, sleep(PAUSE_MS)]);
}
console.log("running");

await Promise.all(tasks);
await client.put(key, null);
await watching;
const stored = (await client.increment(`${prefix}count`, 0)).json();
if (stored !== counted) problems.push(`the counter ends at ${stored} instead of ${counted}`);
console.log(JSON.stringify({ longest_s: longest, problems }));
